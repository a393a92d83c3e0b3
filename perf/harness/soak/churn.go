package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"io"
	"math/rand/v2"
	"net"
	"net/netip"
	"os"
	"runtime"
	"strings"
	"time"

	"github.com/quic-go/quic-go"

	"felix/broker"
	"felix/broker/unstable"
	"felix/netio/udp"
	"felix/netio/wire"
	"felix/perf/harness/internal/scenario"
	"felix/wal/record"
)

const (
	churnWorkers = 8
	churnStream  = "churn"
	// churnIdleTimeout is the time after which the broker drops a silent client.
	churnIdleTimeout = 2 * time.Second
)

// These are the ways in which a client disconnects.
const (
	closeConnection     = iota // closes the connection with code 0
	closeSocketSilently        // closes its socket without notifying the broker
	resetStreams               // resets every stream, then closes the connection
	sendHalfFrame              // sends half a frame, then closes its socket silently
	disconnectModeCount        // number of modes
)

// resourceUsage holds the counts that must return to their baseline after all clients have left.
type resourceUsage struct {
	Goroutines, Files                     int
	Connections, Unauthenticated, Streams int64
	// Ingress counts the bytes of publishes in flight. Slots and Waiting count the
	// slots that are in use and waiting. Bytes counts the event frames that only subscribers still
	// hold.
	Subscriptions, Ingress, Slots, Waiting, Bytes int64
}

func (b embeddedBroker) resourceUsage() resourceUsage {
	s := unstable.ReadStats(b)
	return resourceUsage{
		Goroutines: runtime.NumGoroutine(), Files: countOpenFiles(b.DataDir()),
		Connections: s.Connections, Unauthenticated: s.Unauthenticated, Streams: s.Streams,
		Subscriptions: s.Subscriptions,
		Ingress:       s.IngressBytes, Slots: s.SlotsInUse, Waiting: s.SlotsWaiting, Bytes: s.HeldBytes - s.RingBytes,
	}
}

// countOpenFiles returns the number of file descriptors of this process. It excludes files below
// excludedDir, because the number of log files depends on the data written.
func countOpenFiles(excludedDir string) (n int) {
	const descriptors = "/proc/self/fd"
	entries, _ := os.ReadDir(descriptors)
	for _, e := range entries {
		target, err := os.Readlink(descriptors + "/" + e.Name())
		// Readlink fails for ReadDir's own descriptor
		if err == nil && !strings.HasPrefix(target, excludedDir) {
			n++
		}
	}
	return n
}

// runConnectionChurn has -clients clients connect, publish, subscribe and disconnect in random ways, and
// checks that the broker releases all their resources. A client that vanishes holds its resources
// until the idle timeout.
func runConnectionChurn(sc *scenario.Run) {
	withBroker(sc, broker.StreamConfig{Name: churnStream, Durable: true, OnSlow: broker.CatchUp}, checkChurn)
}

func checkChurn(b embeddedBroker) {
	sc, n := b.run, *churnClients
	// A warm-up round allocates the rings, pools and runtime goroutines that the process keeps.
	runChurnRound(b, 4*disconnectModeCount)
	// Take the baseline once the counts have been stable for a second, so that pending timers have
	// fired.
	baseline := b.resourceUsage()
	same := 0
	sc.Must(await(sc.Context(), "stable resource usage", func() bool {
		if now := b.resourceUsage(); now != baseline {
			baseline, same = now, 0
		}
		same++
		return same > 200 && baseline.Connections == 0
	}))
	start := time.Now()
	runChurnRound(b, n)
	took := time.Since(start)
	isIdle := func() bool { return b.resourceUsage() == baseline }
	if err := await(sc.Context(), "resource usage to return to the baseline", isIdle); err != nil {
		sc.Fatalf("%v\n have %+v\n want %+v", err, b.resourceUsage(), baseline)
	}
	sc.Logf("%d clients at %.0f/s; resource usage is back at %+v", n, float64(n)/took.Seconds(), baseline)
	if s := unstable.ReadStats(b); s.Subscribes < uint64(n) {
		sc.Errorf("broker counted %d subscriptions for %d clients", s.Subscribes, n)
	}
}

func runChurnRound(b embeddedBroker, n int) {
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(b.CertificatePEM())
	// An idle timeout means that the client was starved of CPU.
	_, err := share[*quic.IdleTimeoutError](b.run.Context(), n, churnWorkers, func(ctx context.Context, _ int) error {
		return runChurnClient(ctx, b.Addr(), roots)
	})
	b.run.Must(err)
}

// runChurnClient runs one client directly on QUIC, so that it can misbehave.
func runChurnClient(ctx context.Context, addr netip.AddrPort, roots *x509.CertPool) error {
	socket, err := udp.Listen(netip.MustParseAddrPort("127.0.0.1:0"), udp.Options{})
	if err != nil {
		return err
	}
	defer socket.Close()
	endpoint := &quic.Transport{Conn: socket}
	defer endpoint.Close()
	conn, err := endpoint.Dial(ctx, net.UDPAddrFromAddrPort(addr),
		&tls.Config{RootCAs: roots, ServerName: "localhost", NextProtos: []string{"felix/1"}},
		&quic.Config{HandshakeIdleTimeout: time.Minute, MaxIdleTimeout: churnIdleTimeout, MaxIncomingUniStreams: 16})
	if err != nil {
		return err
	}
	stream, err := conn.OpenStreamSync(ctx)
	if err != nil {
		return err
	}
	scope := wire.Scope{TenantID: broker.DefaultName, Namespace: broker.DefaultName, Stream: churnStream}
	b := wire.AppendMessage(nil, &wire.Auth{TenantID: scope.TenantID, ClientFlags: wire.DefaultClientFlags,
		HasClientFlags: true})
	if _, err := stream.Write(wire.AppendMessage(b, &wire.Subscribe{Scope: scope})); err != nil {
		return err
	}
	events, err := conn.AcceptUniStream(ctx)
	if err != nil {
		return err
	}
	publish := wire.AppendPublish(nil, &wire.Publish{
		Flags: wire.FlagPublishBatch | wire.FlagPublishAcked, RequestID: 1, AckMode: wire.AckPerBatch,
		Tenant: []byte(scope.TenantID), Namespace: []byte(scope.Namespace), Stream: []byte(scope.Stream),
		Count: 1, Records: record.Append(nil, make([]byte, 1+rand.IntN(8<<10))),
	})
	if _, err := stream.Write(publish); err != nil {
		return err
	}
	// Wait for the first frame header of the event stream.
	if _, err := io.ReadFull(events, make([]byte, wire.HeaderBytes)); err != nil {
		return err
	}
	switch rand.IntN(disconnectModeCount) {
	case resetStreams:
		events.CancelRead(0)
		stream.CancelRead(0)
		stream.CancelWrite(0)
		fallthrough
	case closeConnection:
		return conn.CloseWithError(0, "")
	case sendHalfFrame:
		_, err = stream.Write(publish[:len(publish)/2])
	}
	return err // the deferred calls close the transport without notifying the broker
}
