package main

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"net"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/quic-go/quic-go"

	"felix/affinity/machine"
	"felix/broker/api"
	"felix/broker/health"
	"felix/cmd/felix/top"
)

// This file contains the checks that only a client can run: whether the broker is reachable over
// TCP and UDP, and whether its certificate is trusted.

// probeTimeout limits each handshake. It is long enough for QUIC to send its first packet four
// times.
const probeTimeout = 2 * time.Second

// A portProbe performs a TCP and a QUIC handshake with one port. It sends no credential, so it
// accepts any certificate.
type portProbe struct {
	address          string
	tcpErr, udpErr   error
	tcpTime, udpTime time.Duration
	chain            []*x509.Certificate
}

func (t *portProbe) run(ctx context.Context) {
	config := &tls.Config{InsecureSkipVerify: true, NextProtos: []string{"felix/1"}}
	dialer := tls.Dialer{NetDialer: &net.Dialer{Timeout: probeTimeout}, Config: config}
	start := time.Now()
	address, timeout := t.address, probeTimeout
	conn, err := dialer.DialContext(ctx, "tcp", address)
	t.tcpErr, t.tcpTime = err, time.Since(start)
	if err == nil {
		t.chain = conn.(*tls.Conn).ConnectionState().PeerCertificates
		address = conn.RemoteAddr().String()
		timeout += 4 * t.tcpTime // do not mistake a distant or busy broker for a firewall
		conn.Close()
	}
	start = time.Now()
	t.udpErr = t.probeUDP(ctx, address, config, timeout)
	t.udpTime = time.Since(start)
}

func (t *portProbe) probeUDP(ctx context.Context, address string, config *tls.Config, timeout time.Duration) error {
	to, err := net.ResolveUDPAddr("udp", address)
	if err != nil {
		return err
	}
	socket, err := net.ListenUDP("udp", nil)
	if err != nil {
		return err
	}
	defer socket.Close()
	conn, err := quic.Dial(ctx, fixedBufferConn{socket}, to, config, &quic.Config{HandshakeIdleTimeout: timeout})
	if rejected, ok := errors.AsType[*quic.TransportError](err); ok && rejected.Remote {
		return nil // a rejection also proves that UDP gets through
	} else if err != nil {
		return err
	}
	t.chain = conn.ConnectionState().TLS.PeerCertificates
	return conn.CloseWithError(0, "")
}

// A fixedBufferConn ignores requests to resize its socket buffers. Otherwise quic-go would request
// large buffers and print a warning to standard error if it cannot get them.
type fixedBufferConn struct{ net.PacketConn }

func (fixedBufferConn) SetReadBuffer(int) error  { return nil }
func (fixedBufferConn) SetWriteBuffer(int) error { return nil }

// udpBlocked reports whether the port is reachable over TCP but not over UDP.
func (t portProbe) udpBlocked() bool { return t.tcpErr == nil && t.udpErr != nil }

// probeNetwork probes the broker's ports, and reports to the broker whether UDP is blocked while
// TCP works.
func (d *doctor) probeNetwork(ctx context.Context) {
	ready, _, _ := d.findLocalBroker(readAccess)
	address := cmp.Or(d.servers()[0], ready.Listen)
	if address == "" && d.statusErr == nil {
		address = d.advertisedAddr(ctx)
	}
	host, port, err := net.SplitHostPort(address)
	if err != nil {
		d.recordSkipped("whether TCP and UDP reach the broker", errors.New("set --server HOST:PORT"))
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
	d.Network = []machine.Check{
		handshakeCheck("TCP", t.address, t.tcpTime, t.tcpErr), handshakeCheck("UDP", t.address, t.udpTime, t.udpErr),
	}
	if t.tcpErr != nil && t.udpErr != nil {
		d.Network[0].Remedy = ""
		d.Network[1].Remedy = "The broker is stopped, hung or unreachable. On its machine, run: systemctl status felixd"
	}
	if len(t.chain) > 0 {
		d.Network = append(d.Network, certificateCheck(t.chain, host, cmp.Or(d.ca, ready.CAFile)))
	}
	if d.statusErr == nil && t.tcpErr == nil {
		d.recordSkipped("reporting the UDP result to the broker", d.reportUDP(ctx, t.udpBlocked()))
	}
}

// advertisedAddr returns the client address that the broker advertises, or "" if it is unavailable.
func (d *doctor) advertisedAddr(ctx context.Context) string {
	var view api.NodeView
	if _, err := d.broker.do(ctx, http.MethodGet, "/v1/nodes/"+url.PathEscape(d.status.ReportingBroker), nil, &view); err != nil {
		return ""
	}
	host, port, _ := net.SplitHostPort(view.Node.Spec.ClientAddr)
	if base, err := url.Parse(d.broker.client.BaseURL); err == nil && net.ParseIP(host).IsUnspecified() {
		return net.JoinHostPort(base.Hostname(), port)
	}
	return view.Node.Spec.ClientAddr
}

func handshakeCheck(transport, address string, took time.Duration, err error) machine.Check {
	c := machine.Check{Name: transport, Value: address + " in " + health.SecondsOf(took).String(), Limit: "a handshake"}
	if timeout, ok := errors.AsType[net.Error](err); ok && timeout.Timeout() {
		c.Value = address + ": no response"
	} else if err != nil {
		c.Value = address + ": " + rootCause(err).Error()
	}
	return c.Evaluate(err == nil, "Open the port for "+transport+" in every firewall on the path.")
}

// certificateCheck verifies a certificate chain in the same way as a client on this machine.
func certificateCheck(chain []*x509.Certificate, host, ca string) machine.Check {
	leaf, options := chain[0], x509.VerifyOptions{DNSName: host, Intermediates: x509.NewCertPool()}
	c := machine.Check{Name: "certificate", Value: leaf.NotAfter.Format("until 2 Jan 2006 15:04 UTC"), Limit: "trusted"}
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
		remedy = "Clients cannot connect from this machine: " + cmp.Or(certificateFailure(err), err.Error()) + ". " + remedy
	}
	return c.Evaluate(err == nil, remedy)
}

// reportUDP sends the probe result to the broker and waits up to three health intervals for the
// status to reflect it. The status may never do so if UDP is blocked for another client.
func (d *doctor) reportUDP(ctx context.Context, blocked bool) error {
	code, err := d.broker.do(ctx, http.MethodPost, "/v1/udp-probes", api.UDPProbe{Reachable: !blocked}, nil)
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
		status, err = d.broker.status(ctx, top.Request{})
		if err == nil {
			d.status = status
		}
	}
	return err
}

// publicProblems returns the problems that /ready reports to anonymous callers, or nil if the
// request fails. It sends no credential, so it can safely accept a certificate that has expired but
// is otherwise valid.
func (d *doctor) publicProblems(ctx context.Context) []health.Problem {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	transport := d.broker.transport.Clone()
	anonymous := api.Client{BaseURL: d.broker.client.BaseURL, Transport: transport}
	ready, err := anonymous.Readiness(ctx)
	if invalid, ok := errors.AsType[x509.CertificateInvalidError](err); ok && invalid.Reason == x509.Expired {
		transport.TLSClientConfig = cmp.Or(transport.TLSClientConfig, new(tls.Config))
		transport.TLSClientConfig.Time = func() time.Time { return invalid.Cert.NotAfter }
		ready, err = anonymous.Readiness(ctx)
	}
	if err != nil {
		return nil
	}
	return ready.Problems
}
