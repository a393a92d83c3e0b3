package main

import (
	"cmp"
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"slices"
	"strings"
	"time"

	"felix/broker"
	"felix/broker/api"
	"felix/client"
)

// dialTimeout bounds how long a command tries to reach its broker.
const dialTimeout = 10 * time.Second

// access says what a command does to its broker.
type access bool

const (
	reads  access = false
	writes access = true
)

// development returns the note of the development broker of this user that the command talks to: the one that --server or --admin
// names, and without both the only one. Of several a reading command takes the one started last and says so; a writing one refuses.
func (a *app) development(how access) (note broker.ReadyInfo, ok bool, err error) {
	notes, _ := broker.FindContexts() // none can be read: none is there
	for i := range notes {
		notes[i].Listen = fromHere(notes[i].Listen)
	}
	if a.server != "" {
		for _, server := range a.servers() {
			i := slices.IndexFunc(notes, func(n broker.ReadyInfo) bool { return sameAddress(server, n.Listen) })
			if i >= 0 {
				return notes[i], true, nil
			}
		}
		return broker.ReadyInfo{}, false, nil
	}
	if a.admin != "" {
		i := slices.IndexFunc(notes, func(n broker.ReadyInfo) bool {
			return sameAddress(a.admin, n.Admin) || a.admin == n.AdminSocket
		})
		if i < 0 {
			return broker.ReadyInfo{}, false, nil
		}
		return notes[i], true, nil
	}
	if len(notes) == 0 {
		return broker.ReadyInfo{}, false, nil
	}
	if len(notes) > 1 {
		var addresses []string
		for _, n := range notes {
			addresses = append(addresses, n.Listen)
		}
		if how == writes {
			return broker.ReadyInfo{}, false, &problem{
				exitUsage, "it is not clear which broker is meant", "--server is not given, and brokers of this user run at " + strings.Join(addresses, ", "),
				"the same command with `--server " + addresses[0] + "`, or another of them",
			}
		}
		a.which.Do(func() {
			fmt.Fprintf(a.stderr, "felix: this is the broker at %s; without --server it is the one started last, and others "+
				"run at %s\n", addresses[0], strings.Join(addresses[1:], ", "))
		})
	}
	return notes[0], true, nil
}

// servers returns the addresses in the comma-separated value of --server. It has at least one
// element, which is empty if the flag is not set.
func (a *app) servers() []string {
	servers := strings.Split(a.server, ",")
	for i := range servers {
		servers[i] = strings.TrimSpace(servers[i])
	}
	return servers
}

// fromHere returns the address at which this machine reaches a listener of its own.
func fromHere(listen string) string {
	if addr, err := netip.ParseAddrPort(listen); err == nil && addr.Addr().IsUnspecified() {
		return fmt.Sprintf("127.0.0.1:%d", addr.Port())
	}
	return listen
}

// sameAddress compares host:port texts, with localhost for 127.0.0.1.
func sameAddress(a, b string) bool {
	normal := func(text string) string {
		host, port, err := net.SplitHostPort(fromHere(text))
		if err != nil {
			return text
		}
		if host == "localhost" {
			host = "127.0.0.1"
		}
		return net.JoinHostPort(host, port)
	}
	return normal(a) == normal(b)
}

// dial connects to the broker. From then on a.server is the address that it has reached.
func (a *app) dial(ctx context.Context) (*client.Client, error) {
	server, ca := a.server, a.ca
	note, ok, err := a.development(writes) // a subscription may make its stream
	if err != nil {
		return nil, err
	}
	if ok {
		ca = cmp.Or(ca, note.CAFile)
	}
	if ok && len(a.servers()) == 1 {
		server = note.Listen
	}
	if server == "" {
		return nil, &problem{
			exitUnavailable, "there is no broker to talk to",
			"--server is not given, FELIX_SERVER is not set, and no development broker of this user is running",
			"`felixd` in another terminal, or the same command with `--server HOST:PORT --ca FILE`: HOST:PORT is where a broker listens, FILE its certificate",
		}
	}
	a.server = server
	for _, address := range a.servers() {
		if _, _, err := net.SplitHostPort(address); err != nil {
			return nil, &problem{exitUsage, "there is no broker to talk to", fmt.Sprintf("server is %q; give HOST:PORT such as 127.0.0.1:5000", server), "the same command with `--server HOST:PORT`"}
		}
	}
	options := []client.Option{
		client.WithTenant(a.tenant), client.WithNamespace(a.namespace), client.WithTransport(a.over),
		client.WithTokenFunc(func(ctx context.Context) (string, error) { return a.tokenFor(ctx, api.AudienceBroker) }),
	}
	if ca != "" {
		if _, err := readCA(ca); err != nil {
			return nil, err
		}
		options = append(options, client.WithCAFile(ca))
	}
	dialCtx, cancel := context.WithTimeout(ctx, dialTimeout)
	defer cancel()
	c, err := client.Dial(dialCtx, server, options...)
	if err == nil && len(a.servers()) > 1 {
		a.server = c.Stats()[0].Addr
	}
	if err != nil && ctx.Err() == nil {
		if p := explainClient(err); p != nil && p.code == exitUnavailable && distrust(err) == "" {
			p.why = server + " does not answer: " + strings.TrimPrefix(p.why, server+": ")
			p.next = "`felixd`, if no broker runs there; otherwise the same command with another --server"
			return nil, p
		}
	}
	return c, err
}

// readCA reads the certificates to trust. The error is a *problem.
func readCA(file string) (*x509.CertPool, error) {
	pool := x509.NewCertPool()
	content, err := os.ReadFile(file)
	if err == nil && !pool.AppendCertsFromPEM(content) {
		err = errors.New("it holds no certificate in PEM")
	}
	if err != nil {
		return nil, &problem{
			exitFailure, "the broker cannot be trusted", fmt.Sprintf("ca is %q: %v", file, deepest(err)), giveCA,
		}
	}
	return pool, nil
}
