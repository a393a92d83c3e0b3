package main

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"log/slog"
	"net"
	"net/http"
	"net/netip"
	"net/url"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/quic-go/quic-go"

	"felix/affinity/machine"
	"felix/broker/api"
	"felix/broker/health"
	"felix/broker/rest"
	"felix/cmd/felix/top"
	"felix/netio/udp"
)

// This file contains the checks that only a client can run: whether the broker is reachable over
// TCP and UDP, and whether its certificate is trusted.

// portProbeTimeout limits each handshake. It is long enough for QUIC to send its first packet four
// times.
const portProbeTimeout = 2 * time.Second

// A portProbe performs a TCP and a QUIC handshake with one port. It sends no credential, so it
// accepts any certificate.
type portProbe struct {
	address                            string
	tcpErr, udpErr                     error
	tcpHandshakeTime, udpHandshakeTime time.Duration
	certChain                          []*x509.Certificate
}

func (t *portProbe) run(ctx context.Context) {
	config := &tls.Config{InsecureSkipVerify: true, NextProtos: []string{"felix/1"}}
	dialer := tls.Dialer{NetDialer: &net.Dialer{Timeout: portProbeTimeout}, Config: config}
	start := time.Now()
	address, timeout := t.address, portProbeTimeout
	conn, err := dialer.DialContext(ctx, "tcp", address)
	t.tcpErr, t.tcpHandshakeTime = err, time.Since(start)
	if err == nil {
		t.certChain = conn.(*tls.Conn).ConnectionState().PeerCertificates
		address = conn.RemoteAddr().String()
		timeout += 4 * t.tcpHandshakeTime // do not mistake a distant or busy broker for a firewall
		conn.Close()
	}
	start = time.Now()
	t.udpErr = t.probeUDP(ctx, address, config, timeout)
	t.udpHandshakeTime = time.Since(start)
}

func (t *portProbe) probeUDP(ctx context.Context, address string, config *tls.Config, timeout time.Duration) error {
	to, err := net.ResolveUDPAddr("udp", address)
	if err != nil {
		return err
	}
	local := netip.IPv6Unspecified()
	if to.IP == nil || to.IP.To4() != nil {
		local = netip.IPv4Unspecified()
	}
	// Like a client's socket, this socket does not fragment packets.
	socket, err := udp.Listen(netip.AddrPortFrom(local, 0), udp.Options{Logger: slog.New(slog.DiscardHandler)})
	if err != nil {
		return err
	}
	defer socket.Close()
	os.Setenv("QUIC_GO_DISABLE_RECEIVE_BUFFER_WARNING", "true") // Another check covers the buffer sizes.
	quicConfig := &quic.Config{HandshakeIdleTimeout: timeout, InitialPacketSize: udp.MinPacketBytes}
	conn, err := quic.Dial(ctx, socket, to, config, quicConfig)
	if rejected, ok := errors.AsType[*quic.TransportError](err); ok && rejected.Remote {
		return nil // a rejection also proves that UDP gets through
	} else if err != nil {
		return err
	}
	t.certChain = conn.ConnectionState().TLS.PeerCertificates
	return conn.CloseWithError(0, "")
}

// udpBlocked reports whether the port is reachable over TCP but not over UDP.
func (t portProbe) udpBlocked() bool { return t.tcpErr == nil && t.udpErr != nil }

// probeNetwork probes the broker's ports, and reports to the broker whether UDP is blocked while
// TCP works.
func (d *doctor) probeNetwork(ctx context.Context) {
	ready, _, _ := d.findLocalBroker(readAccess)
	address := cmp.Or(d.serverAddrs()[0], ready.Listen)
	if address == "" && d.statusErr == nil {
		address = d.fetchAdvertisedAddr(ctx)
	}
	host, port, err := net.SplitHostPort(address)
	if err != nil {
		d.recordSkippedCheck("whether TCP and UDP reach the broker", errors.New("set --server HOST:PORT"))
		return
	}
	probes := []portProbe{{address: address}}
	for _, b := range d.status.Brokers {
		// Probe the other ports only if the dialed port is among them. Behind a port mapping, the
		// broker's port numbers are not valid from here.
		if ports := strings.Split(b.UDP.Ports, ","); b.Name == d.status.ReportingBroker && slices.Contains(ports, port) {
			for _, own := range slices.DeleteFunc(ports, func(p string) bool { return p == port }) {
				probes = append(probes, portProbe{address: net.JoinHostPort(host, own)})
			}
		}
	}
	var running sync.WaitGroup
	for i := range probes {
		running.Go(func() { probes[i].run(ctx) })
	}
	running.Wait()
	t := probes[max(slices.IndexFunc(probes, portProbe.udpBlocked), 0)]
	d.NetworkChecks = []machine.Check{
		handshakeCheck("TCP", t.address, t.tcpHandshakeTime, t.tcpErr),
		handshakeCheck("UDP", t.address, t.udpHandshakeTime, t.udpErr),
	}
	if t.tcpErr != nil && t.udpErr != nil {
		d.NetworkChecks[0].Remedy = ""
		d.NetworkChecks[1].Remedy = "The broker is stopped, hung or unreachable. On its machine, run: systemctl status felixd"
	}
	if len(t.certChain) > 0 {
		d.NetworkChecks = append(d.NetworkChecks, certificateCheck(t.certChain, host, cmp.Or(d.caFile, ready.CAFile)))
	}
	if d.statusErr == nil && t.tcpErr == nil {
		d.recordSkippedCheck("reporting the UDP result to the broker", d.reportUDPProbeResult(ctx, t.udpBlocked()))
	}
}

// fetchAdvertisedAddr returns the client address that the broker advertises, or "" if it is
// unavailable.
func (d *doctor) fetchAdvertisedAddr(ctx context.Context) string {
	view, err := d.brokerAdmin.call(ctx, rest.GetNode.At(d.status.ReportingBroker), nil)
	if err != nil {
		return ""
	}
	host, port, _ := net.SplitHostPort(view.Node.Spec.ClientAddr)
	if base, err := url.Parse(d.brokerAdmin.client.BaseURL); err == nil && net.ParseIP(host).IsUnspecified() {
		return net.JoinHostPort(base.Hostname(), port)
	}
	return view.Node.Spec.ClientAddr
}

func handshakeCheck(transport, address string, took time.Duration, err error) machine.Check {
	c := machine.Check{Name: transport, Observed: address + " in " + health.SecondsOf(took).String(), Recommended: "a handshake"}
	if timeout, ok := errors.AsType[net.Error](err); ok && timeout.Timeout() {
		c.Observed = address + ": no response"
	} else if err != nil {
		c.Observed = address + ": " + rootCause(err).Error()
	}
	return c.Evaluate(err == nil, "Open the port for "+transport+" in every firewall on the path.")
}

// certificateCheck verifies a certificate chain in the same way as a client on this machine.
func certificateCheck(chain []*x509.Certificate, host, ca string) machine.Check {
	leaf, options := chain[0], x509.VerifyOptions{DNSName: host, Intermediates: x509.NewCertPool()}
	c := machine.Check{Name: "certificate", Observed: leaf.NotAfter.Format("until 2 Jan 2006 15:04 UTC"), Recommended: "trusted"}
	for _, cert := range chain[1:] {
		options.Intermediates.AddCert(cert)
	}
	var err error
	if ca != "" {
		options.Roots, err = readCA(ca)
		if err != nil {
			return c.Evaluate(false, err.Error())
		}
	}
	remedy := "Set --ca FILE, and use a host name in --server that the certificate covers."
	if time.Now().After(leaf.NotAfter) {
		remedy = "Replace the broker's tls_cert and tls_key files, then run: felixd reload"
	}
	_, err = leaf.Verify(options)
	if err != nil {
		remedy = "Clients cannot connect from this machine: " + cmp.Or(describeCertificateError(err), err.Error()) + ". " + remedy
	}
	return c.Evaluate(err == nil, remedy)
}

// reportUDPProbeResult sends the probe result to the broker and waits up to three health intervals
// for the status to reflect it. The status may never do so if UDP is blocked for another client.
func (d *doctor) reportUDPProbeResult(ctx context.Context, blocked bool) error {
	code, err := d.brokerAdmin.send(ctx, rest.ReportUDPProbe.At().Target, api.UDPProbe{Reachable: !blocked}, nil)
	if code == http.StatusForbidden && !blocked {
		return nil
	}
	isUDPProblem := func(p health.Problem) bool {
		return p.Code == health.UDPBlocked && p.Broker == d.status.ReportingBroker
	}
	end := time.Now().Add(3 * health.EvaluationInterval)
	ticks := time.Tick(health.EvaluationInterval / 10)
	for err == nil && slices.ContainsFunc(d.status.Problems, isUDPProblem) != blocked && (<-ticks).Before(end) {
		var status *health.Status
		status, err = d.brokerAdmin.fetchStatus(ctx, top.StatusRequest{})
		if err == nil {
			d.status = status
		}
	}
	return err
}

// fetchProblemsAnonymously returns the problems that /ready reports to anonymous callers, or nil if
// the request fails. It sends no credential, so it can safely accept a certificate that has expired
// but is otherwise valid.
func (d *doctor) fetchProblemsAnonymously(ctx context.Context) []health.Problem {
	ctx, cancel := context.WithTimeout(ctx, portProbeTimeout)
	defer cancel()
	transport := d.brokerAdmin.transport.Clone()
	anonymous := api.Client{BaseURL: d.brokerAdmin.client.BaseURL, Transport: transport}
	ready, err := anonymous.Readiness(ctx)
	if invalid, ok := errors.AsType[x509.CertificateInvalidError](err); ok && invalid.Reason == x509.Expired {
		transport.TLSClientConfig = cmp.Or(transport.TLSClientConfig, new(tls.Config))
		transport.TLSClientConfig.Time = func() time.Time { return invalid.Cert.NotAfter }
		ready, err = anonymous.Readiness(ctx)
	}
	if err != nil {
		return nil
	}
	if ready.Startup != nil {
		d.Startup = ready.Startup
		return nil // a starting broker has not looked for problems yet
	}
	return ready.Problems
}
