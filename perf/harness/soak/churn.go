package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/netip"
	"os"
	"runtime"
	"strings"
	"sync/atomic"
	"time"

	"github.com/quic-go/quic-go"

	"felix/broker"
	"felix/netio/udp"
	"felix/netio/wire"
	"felix/wal/record"
)

const (
	churners    = 8
	churnStream = "churn"
	churnIdle   = 2 * time.Second // after which the broker gives up a client that vanished
)

// The ways to go.
const (
	closeConnection = iota // with code 0
	vanish                 // the socket is gone, nobody is told
	resetStreams           // every stream is given up first
	halfRequest            // in the middle of a frame, then like vanish
	vanishings             // their number
)

// books are counts that must come back to where they were.
type books struct {
	Goroutines, Files                             int
	Connections, Unauthenticated, Streams         int64
	Subscriptions, Ingress, Slots, Waiting, Bytes int64 // Bytes: of event frames that only subscribers hold
}

func (b bench) books() books {
	s := b.Stats()
	return books{
		Goroutines: runtime.NumGoroutine(), Files: openFiles(b.DataDir()),
		Connections: s.Connections, Unauthenticated: s.Unauthenticated, Streams: s.Streams,
		Subscriptions: s.Subscriptions,
		Ingress:       s.IngressBytes, Slots: s.SlotsInUse, Waiting: s.SlotsWaiting, Bytes: s.HeldBytes - s.RingBytes,
	}
}

// openFiles is how many descriptors this process has open, besides those of the log, which depend on what was written.
func openFiles(besides string) (n int) {
	const descriptors = "/proc/self/fd"
	entries, _ := os.ReadDir(descriptors)
	for _, e := range entries {
		target, err := os.Readlink(descriptors + "/" + e.Name())
		if err == nil && !strings.HasPrefix(target, besides) { // an error: it was what read the directory
			n++
		}
	}
	return n
}

// churn has n clients connect, publish, subscribe and go in every way there is. Those that vanish are there for the
// broker until the idle timeout.
func churn(ctx context.Context, logf logFunc, n int) (err error) {
	b, err := startBench(ctx, broker.StreamConfig{Name: churnStream, Durable: true, OnSlow: broker.CatchUp}, nil)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, b.Close()) }()
	// The first round leaves what a process keeps: rings, pools, and goroutines of the runtime.
	if err := churnRound(ctx, b, 4*vanishings); err != nil {
		return err
	}
	// Timers that are about to end goroutines have done so once the books stay as they are.
	baseline, same := b.books(), 0
	err = await(ctx, "books that stay the same", func() bool {
		if now := b.books(); now != baseline {
			baseline, same = now, 0
		}
		same++
		return same > 200 && baseline.Connections == 0
	})
	if err != nil {
		return err
	}
	begun := time.Now()
	if err := churnRound(ctx, b, n); err != nil {
		return err
	}
	took := time.Since(begun)
	now := baseline
	if err := await(ctx, "the books to balance", func() bool { now = b.books(); return now == baseline }); err != nil {
		return fmt.Errorf("%w\n have %+v\n want %+v", err, now, baseline)
	}
	logf("%d clients at %.0f/s; back at %+v", n, float64(n)/took.Seconds(), baseline)
	if s := b.Stats(); s.Subscribes < uint64(n) {
		return fmt.Errorf("%d subscriptions of %d clients", s.Subscribes, n)
	}
	return nil
}

func churnRound(ctx context.Context, b bench, n int) error {
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(b.CertificatePEM())
	group := newCrew(ctx)
	var left atomic.Int64
	left.Store(int64(n))
	for range churners {
		group.do(func(ctx context.Context) error {
			for left.Add(-1) >= 0 {
				err := churnClient(ctx, b.Addr(), roots)
				for errors.As(err, new(*quic.IdleTimeoutError)) { // nobody had time for so long: one more way to vanish
					err = churnClient(ctx, b.Addr(), roots)
				}
				if err != nil {
					return err
				}
			}
			return nil
		})
	}
	return group.wait()
}

// churnClient is one client by hand.
func churnClient(ctx context.Context, addr netip.AddrPort, roots *x509.CertPool) error {
	socket, err := udp.Listen(netip.MustParseAddrPort("127.0.0.1:0"), udp.Options{})
	if err != nil {
		return err
	}
	defer socket.Close()
	endpoint := &quic.Transport{Conn: socket}
	defer endpoint.Close()
	conn, err := endpoint.Dial(ctx, net.UDPAddrFromAddrPort(addr),
		&tls.Config{RootCAs: roots, ServerName: "localhost", NextProtos: []string{"felix/1"}},
		&quic.Config{HandshakeIdleTimeout: time.Minute, MaxIdleTimeout: churnIdle, MaxIncomingUniStreams: 16})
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
	// The hello, and what has been published by now.
	if _, err := io.ReadFull(events, make([]byte, wire.HeaderBytes)); err != nil {
		return err
	}
	switch rand.IntN(vanishings) {
	case resetStreams:
		events.CancelRead(0)
		stream.CancelRead(0)
		stream.CancelWrite(0)
		fallthrough
	case closeConnection:
		return conn.CloseWithError(0, "")
	case halfRequest:
		_, err = stream.Write(publish[:len(publish)/2])
	}
	return err // the deferred calls take the socket first: nothing is sent any more
}
