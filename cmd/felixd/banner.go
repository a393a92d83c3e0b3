package main

import (
	"fmt"
	"io"
	"strings"

	"felix/broker"
)

// printBanner tells a person where the broker is and what to type next, in at most 12 lines. found says that the
// felix command finds the broker by itself.
func printBanner(w io.Writer, server *broker.Broker, discoverable bool) {
	ready := server.ReadyInfo()
	listen := ready.Listen
	if len(ready.Ports) > 0 {
		listen += ", own ports " + strings.Trim(fmt.Sprint(ready.Ports), "[]")
	}
	admin := "off"
	if ready.Admin != "" {
		admin = "http://" + ready.Admin
		if !server.AdminAddr().Addr().IsLoopback() {
			admin = "https://" + ready.Admin
		}
		admin += "\n  console      " + admin + "/console/"
	}
	cores, pinned := server.Cores()
	kind := "cores"
	if pinned {
		kind = "pinned cores"
	}
	target := ""
	if !discoverable {
		target = fmt.Sprintf(" --server %s --ca %s", ready.Listen, ready.CAFile)
	} else if running, _ := broker.FindContexts(); len(running) > 1 {
		target = " --server " + ready.Listen // the felix command does not guess
	}
	if server.RequiresAuth() {
		target += " --key-file FILE"
	}
	fmt.Fprintf(w, `felixd %s
  listen       %s (%d %s)
  admin        %s
  durability   %s
  data         %s
  certificate  %s
               %s
  tokens       %s
  subscribe    felix sub orders --from earliest%s
  publish      felix pub orders hello%s
`, broker.Version(), listen, cores, kind, admin, server.DurabilitySummary(), server.DataDir(), server.CertificateSummary(),
		ready.CAFile, server.AuthSummary(), target, target)
}
