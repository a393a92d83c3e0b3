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
	"felix/cmd/internal/contexts"
)

// dialTimeout limits how long a command tries to connect to its broker.
const dialTimeout = 10 * time.Second

// An accessMode states whether a command modifies the broker. If several local brokers are running,
// a modifying command requires the user to select a broker.
type accessMode bool

const (
	readAccess  accessMode = false
	writeAccess accessMode = true
)

// findLocalBroker returns the discovery information of the user's local broker that --server or
// --admin names. If neither flag is set, it returns the only local broker. If there are several, a
// read-only command uses the most recently started broker and prints a notice, and a writing
// command gets an error.
func (a *app) findLocalBroker(mode accessMode) (ready broker.ReadyInfo, ok bool, err error) {
	localBrokers, _ := contexts.Find() // treat an unreadable directory as empty
	for i := range localBrokers {
		localBrokers[i].Listen = dialableAddr(localBrokers[i].Listen)
	}
	if a.serverAddrList != "" {
		for _, server := range a.serverAddrs() {
			i := slices.IndexFunc(localBrokers, func(n broker.ReadyInfo) bool { return sameAddress(server, n.Listen) })
			if i >= 0 {
				return localBrokers[i], true, nil
			}
		}
		return broker.ReadyInfo{}, false, nil
	}
	if a.adminAddr != "" {
		i := slices.IndexFunc(localBrokers, func(n broker.ReadyInfo) bool {
			return sameAddress(a.adminAddr, n.Admin) || a.adminAddr == n.AdminSocket
		})
		if i < 0 {
			return broker.ReadyInfo{}, false, nil
		}
		return localBrokers[i], true, nil
	}
	if len(localBrokers) == 0 {
		return broker.ReadyInfo{}, false, nil
	}
	if len(localBrokers) > 1 {
		var addresses []string
		for _, n := range localBrokers {
			addresses = append(addresses, n.Listen)
		}
		if mode == writeAccess {
			return broker.ReadyInfo{}, false, &userError{
				exitUsage, "several local brokers are running",
				"--server is not set, and your brokers listen at " + strings.Join(addresses, ", "),
				"select a broker, for example with `--server " + addresses[0] + "`",
			}
		}
		a.chosenBrokerNoticeOnce.Do(func() {
			fmt.Fprintf(a.stderr, "felix: using the most recently started broker at %s; others run at %s\n",
				addresses[0], strings.Join(addresses[1:], ", "))
		})
	}
	return localBrokers[0], true, nil
}

// serverAddrs returns the addresses in the comma-separated value of --server. It has at least one
// element, which is empty if the flag is not set.
func (a *app) serverAddrs() []string {
	servers := strings.Split(a.serverAddrList, ",")
	for i := range servers {
		servers[i] = strings.TrimSpace(servers[i])
	}
	return servers
}

// dialableAddr replaces an unspecified host in a listen address, such as 0.0.0.0, with 127.0.0.1.
func dialableAddr(listen string) string {
	if addr, err := netip.ParseAddrPort(listen); err == nil && addr.Addr().IsUnspecified() {
		return fmt.Sprintf("127.0.0.1:%d", addr.Port())
	}
	return listen
}

// sameAddress reports whether two HOST:PORT addresses are equal. It treats localhost and
// unspecified hosts as 127.0.0.1.
func sameAddress(a, b string) bool {
	normal := func(text string) string {
		host, port, err := net.SplitHostPort(dialableAddr(text))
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

// dial connects to the broker and sets a.server to the address that it connected to.
func (a *app) dial(ctx context.Context) (*client.Client, error) {
	server, ca := a.serverAddrList, a.caFile
	ready, ok, err := a.findLocalBroker(writeAccess) // even a subscription may create its stream
	if err != nil {
		return nil, err
	}
	if ready.Starting && (server == "" || ca == "") && len(a.serverAddrs()) == 1 {
		return nil, a.explainIfStarting(ctx, startingError("the broker is starting"))
	}
	if ok {
		ca = cmp.Or(ca, ready.CAFile)
	}
	if ok && len(a.serverAddrs()) == 1 {
		server = ready.Listen
	}
	if server == "" {
		return nil, &userError{
			exitUnavailable, "no broker was found",
			"neither --server nor FELIX_SERVER is set, and no local broker is running",
			"run `felixd` in another terminal, or add `--server HOST:PORT --ca FILE`, " +
				"where HOST:PORT is a broker's address and FILE its certificate",
		}
	}
	a.serverAddrList = server
	for _, address := range a.serverAddrs() {
		if _, _, err := net.SplitHostPort(address); err != nil {
			return nil, &userError{
				exitUsage, "invalid broker address",
				fmt.Sprintf("--server is %q; use HOST:PORT, such as 127.0.0.1:5000", server),
				"retry with `--server HOST:PORT`",
			}
		}
	}
	options := []client.Option{
		client.WithTenant(a.tenant), client.WithNamespace(a.namespace), client.WithTransport(a.clientTransport),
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
	if err == nil && len(a.serverAddrs()) > 1 {
		a.serverAddrList = c.Stats()[0].Addr
	}
	if err != nil && ctx.Err() == nil {
		if p := explainClientError(err); p != nil && p.exitCode == exitUnavailable && describeCertificateError(err) == "" {
			p.cause = server + " does not respond: " + strings.TrimPrefix(p.cause, server+": ")
			p.hint = "start a broker with `felixd`, or retry with a different --server"
			return nil, a.explainIfStarting(ctx, p)
		}
	}
	return c, err
}

// readCA reads CA certificates from a PEM file. The error is a *userError.
func readCA(file string) (*x509.CertPool, error) {
	pool := x509.NewCertPool()
	content, err := os.ReadFile(file)
	if err == nil && !pool.AppendCertsFromPEM(content) {
		err = errors.New("the file contains no PEM certificate")
	}
	if err != nil {
		return nil, &userError{
			exitFailure, "cannot load the CA certificates", fmt.Sprintf("--ca %q: %v", file, rootCause(err)), hintSetCA,
		}
	}
	return pool, nil
}
