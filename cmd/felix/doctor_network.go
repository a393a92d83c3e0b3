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

// This file is what only a client can find out: whether TCP and UDP reach the broker, and its certificate is trusted.

// trialTimeout bounds a handshake. QUIC sends its first packet four times in it.
const trialTimeout = 2 * time.Second

// A trial is a handshake over each transport with one port. It sends no credential, so it takes any certificate.
type trial struct {
	address          string
	tcpErr, udpErr   error
	tcpTime, udpTime time.Duration
	chain            []*x509.Certificate
}

func (t *trial) run(ctx context.Context) {
	config := &tls.Config{InsecureSkipVerify: true, NextProtos: []string{"felix/1"}}
	dialer, start := tls.Dialer{NetDialer: &net.Dialer{Timeout: trialTimeout}, Config: config}, time.Now()
	address, timeout := t.address, trialTimeout
	conn, err := dialer.DialContext(ctx, "tcp", address)
	if t.tcpErr, t.tcpTime = err, time.Since(start); err == nil {
		t.chain, address = conn.(*tls.Conn).ConnectionState().PeerCertificates, conn.RemoteAddr().String()
		timeout += 4 * t.tcpTime // a broker that is far or busy is not taken for a firewall
		conn.Close()
	}
	start = time.Now()
	t.udpErr = t.overUDP(ctx, address, config, timeout)
	t.udpTime = time.Since(start)
}

func (t *trial) overUDP(ctx context.Context, address string, config *tls.Config, timeout time.Duration) error {
	to, err := net.ResolveUDPAddr("udp", address)
	if err != nil {
		return err
	}
	socket, err := net.ListenUDP("udp", nil)
	if err != nil {
		return err
	}
	defer socket.Close()
	conn, err := quic.Dial(ctx, smallSocket{socket}, to, config, &quic.Config{HandshakeIdleTimeout: timeout})
	if refused, ok := errors.AsType[*quic.TransportError](err); ok && refused.Remote {
		return nil // a refusal has come over UDP, too
	} else if err != nil {
		return err
	}
	t.chain = conn.ConnectionState().TLS.PeerCertificates
	return conn.CloseWithError(0, "")
}

// A smallSocket keeps its buffers. quic-go would ask for large ones, and complain on standard error.
type smallSocket struct{ net.PacketConn }

func (smallSocket) SetReadBuffer(int) error  { return nil }
func (smallSocket) SetWriteBuffer(int) error { return nil }

func (t trial) blocked() bool { return t.tcpErr == nil && t.udpErr != nil }

// tryNetwork tries the broker's ports, and tells it whether UDP gets through where TCP does.
func (d *doctor) tryNetwork(ctx context.Context) {
	note, _, _ := d.development(reads)
	address := cmp.Or(d.servers()[0], note.Listen)
	if address == "" && d.failure == nil {
		address = d.advertised(ctx)
	}
	host, port, err := net.SplitHostPort(address)
	if err != nil {
		d.miss("whether TCP and UDP reach the broker", errors.New("give --server HOST:PORT"))
		return
	}
	trials := []trial{{address: address}}
	for _, b := range d.status.Brokers {
		// Behind a port mapping the broker's own numbers mean nothing.
		if ports := strings.Split(b.UDP.Ports, ","); b.Name == d.status.Self && slices.Contains(ports, port) {
			for _, own := range slices.DeleteFunc(ports, func(p string) bool { return p == port }) {
				trials = append(trials, trial{address: net.JoinHostPort(host, own)})
			}
		}
	}
	var running sync.WaitGroup
	for i := range trials {
		running.Go(func() { trials[i].run(ctx) })
	}
	running.Wait()
	t := trials[max(slices.IndexFunc(trials, trial.blocked), 0)]
	d.Network = []machine.Check{
		handshakeCheck("TCP", t.address, t.tcpTime, t.tcpErr), handshakeCheck("UDP", t.address, t.udpTime, t.udpErr),
	}
	if t.tcpErr != nil && t.udpErr != nil {
		d.Network[0].Remedy = ""
		d.Network[1].Remedy = "The broker has ended, stands still or is cut off. On its machine: systemctl status felixd"
	}
	if len(t.chain) > 0 {
		d.Network = append(d.Network, certificateCheck(t.chain, host, cmp.Or(d.ca, note.CAFile)))
	}
	if d.failure == nil && t.tcpErr == nil {
		d.miss("to the broker, whether UDP reaches it", d.reportUDP(ctx, t.blocked()))
	}
}

// advertised returns where the broker says that clients find it, "" if it does not.
func (d *doctor) advertised(ctx context.Context) string {
	var view api.NodeView
	if _, err := d.broker.do(ctx, http.MethodGet, "/v1/nodes/"+url.PathEscape(d.status.Self), nil, &view); err != nil {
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
		c.Value = address + ": no answer"
	} else if err != nil {
		c.Value = address + ": " + deepest(err).Error()
	}
	return c.Evaluate(err == nil, "Open the port for "+transport+" in every firewall on the way.")
}

// certificateCheck verifies a chain as a client on this machine does.
func certificateCheck(chain []*x509.Certificate, host, ca string) machine.Check {
	leaf, options := chain[0], x509.VerifyOptions{DNSName: host, Intermediates: x509.NewCertPool()}
	c := machine.Check{Name: "certificate", Value: leaf.NotAfter.Format("until 2 Jan 2006 15:04 UTC"), Limit: "trusted"}
	for _, cert := range chain[1:] {
		options.Intermediates.AddCert(cert)
	}
	var err error
	if ca != "" {
		if options.Roots, err = readCA(ca); err != nil {
			return c.Evaluate(false, err.Error())
		}
	}
	remedy := "Give --ca FILE, and in --server a name that the certificate has."
	if time.Now().After(leaf.NotAfter) {
		remedy = "On its machine replace the files tls_cert and tls_key, then: felixd reload"
	}
	if _, err = leaf.Verify(options); err != nil {
		remedy = "No client connects from here: " + cmp.Or(distrust(err), err.Error()) + ". " + remedy
	}
	return c.Evaluate(err == nil, remedy)
}

// reportUDP tells the broker, and waits until its status agrees. It may never, where another client is blocked.
func (d *doctor) reportUDP(ctx context.Context, blocked bool) error {
	code, err := d.broker.do(ctx, http.MethodPost, "/v1/udp-probes", api.UDPProbe{Reachable: !blocked}, nil)
	if code == http.StatusForbidden && !blocked {
		return nil
	}
	said := func(p health.Problem) bool { return p.Code == health.UDPBlocked && p.Broker == d.status.Self }
	end, ticks := time.Now().Add(3*health.Interval), time.Tick(health.Interval/10)
	for err == nil && slices.ContainsFunc(d.status.Problems, said) != blocked && (<-ticks).Before(end) {
		var status *health.Status
		if status, err = d.broker.status(ctx, top.Request{}); err == nil {
			d.status = status
		}
	}
	return err
}

// publicProblems returns what /ready tells anybody, nil without an answer. It sends no credential, and so it can accept
// a certificate whose only fault is that it has expired.
func (d *doctor) publicProblems(ctx context.Context) []health.Problem {
	ctx, cancel := context.WithTimeout(ctx, trialTimeout)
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
