package main

import (
	"fmt"
	"io"
	"strings"

	"felix/broker"
	"felix/broker/unstable"
	"felix/cmd/internal/contexts"
)

// printBanner prints the broker's addresses and example commands, in at most 12 lines. discoverable
// reports whether the felix CLI can find the broker through its context file. The publish comes
// before the subscribe because it creates the stream.
func printBanner(w io.Writer, server *broker.Broker, discoverable bool) {
	ready := server.ReadyInfo()
	listen := ready.Listen
	if len(ready.Ports) > 0 {
		listen += ", per-core ports " + strings.Trim(fmt.Sprint(ready.Ports), "[]")
	}
	admin := "off"
	if ready.Admin != "" {
		admin = "http://" + ready.Admin
		if !server.AdminAddr().Addr().IsLoopback() {
			admin = "https://" + ready.Admin
		}
		admin += "\n  console      " + admin + "/console/"
	}
	summary := unstable.Summarize(server)
	cores, pinned := server.Cores()
	kind := "core"
	if pinned {
		kind = "pinned core"
	}
	if cores != 1 {
		kind += "s"
	}
	if ready.Kafka != "" {
		admin += "\n  kafka        " + ready.Kafka
	}
	target := ""
	if !discoverable {
		target = fmt.Sprintf(" --server %s --ca %s", ready.Listen, ready.CAFile)
	} else if running, _ := contexts.Find(); len(running) > 1 {
		target = " --server " + ready.Listen // with several brokers, the CLI requires a choice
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
  publish      felix pub orders hello%s
  subscribe    felix sub orders --from earliest%s
`, broker.Version(), listen, cores, kind, admin, summary.Durability, server.DataDir(), summary.Certificate,
		ready.CAFile, summary.Auth, target, target)
}
