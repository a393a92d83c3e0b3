package flx

import (
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"strings"
	"testing"
	"time"

	"felix/fanout"
	"felix/netio"
	"felix/netio/memnet"
	"felix/netio/tcp"
	"felix/netio/wire"
	"felix/wal/record"
)

// TestOverTCP runs tests that are not about QUIC itself a second time, with peers that connect over TCP.
func TestOverTCP(t *testing.T) {
	for name, test := range map[string]func(*testing.T){
		"BadInput":                                TestBadInput,
		"ClientCertificateAuthentication":         TestClientCertificateAuthentication,
		"PublishAndSubscribe":                     TestPublishAndSubscribe,
		"StreamCompressesPipelinedRecords":        TestStreamCompressesPipelinedRecords,
		"LargeFrames":                             TestLargeFrames,
		"PublishesAroundAnOversizedPublish":       TestPublishesAroundAnOversizedPublishAreStored,
		"PartialFrames":                           TestPartialFrames,
		"IncompleteFrameTimesOut":                 TestIncompleteFrameTimesOut,
		"PartialLargeFramesDoNotBlockSmallFrames": TestPartialLargeFramesDoNotBlockSmallFrames,
		"FullPublishWindowPausesTheReader":        TestFullPublishWindowPausesTheReader,
		"UnreadResponsesResetTheStream":           TestUnreadResponsesResetTheStream,
		"VanishedPeerLeaksNothing":                TestVanishedPeerLeaksNothing,
		"SubscriptionLagged":                      TestSubscriptionLagged,
		"Watches":                                 TestWatches,
		"WatchLagged":                             TestWatchLagged,
		"CallsThatFail":                           TestCallsThatFail,
		"RespondersLeaveOnDeleteAndDrain":         TestRespondersLeaveOnDeleteAndDrain,
		"CallsToStalledResponderAreLimited":       TestCallsToStalledResponderAreLimited,
		"PeerThatDoesNotReadIsNoStall":            TestPeerThatDoesNotReadIsNoStall,
		"QueueWaitAtTheShard":                     TestQueueWaitAtTheShard,
		"QuotaThrottlesReaders":                   TestQuotaThrottlesReaders,
		"MemoryIsBounded":                         TestMemoryIsBounded,
		"RequestsRarelyWriteSharedCounters":       TestRequestsRarelyWriteSharedCounters,
		"ListWaitEndsWithItsConnection":           TestListWaitEndsWithItsConnection,
		"BlockedSubscriptionsAreClosed":           TestBlockedSubscriptionsAreClosedAtTheMemoryBudget,
		"ReceiveWindowsAreReleased":               TestReceiveWindowsAreReleased,
		"DrainRespondsToAcceptedPublishes":        TestDrainRespondsToAcceptedPublishes,
		"DrainRejectsNewStreams":                  TestDrainRejectsNewStreams,
		"DrainDoesNotWaitForAPeerThatDoesNotRead": TestDrainDoesNotWaitForAPeerThatDoesNotRead,
		"EveryRequestIsAuthorized":                TestEveryRequestIsAuthorized,
		"EveryMessageNeedsAToken":                 TestEveryMessageNeedsAToken,
		"RevokedPermissionEndsRunningOperations":  TestRevokedPermissionEndsRunningOperations,
		"PermissionsOnSubresources":               TestPermissionsOnSubresources,
		"IdempotentWriteSequences":                TestIdempotentWriteSequences,
		"CallsAreDistributedRoundRobin":           TestCallsAreDistributedRoundRobin,
		"TooManyCalls":                            TestTooManyCalls,
		"RejectedResponderGetsBackpressure":       TestRejectedResponderGetsBackpressure,
		"CallExpiryScanIsRateLimited":             TestCallExpiryScanIsRateLimited,
		"StalledFramesYieldMemoryToWaiters":       TestStalledFramesYieldMemoryToWaiters,
		"UnreadResponsesYieldMemoryToWaiters":     TestUnreadResponsesYieldMemoryToWaiters,
		"CommitRequests":                          TestCommitRequests,
		"InvalidConsumerRequestsAreRejected":      TestInvalidConsumerRequestsAreRejected,
		"ConsumerReadsTheLog":                     TestConsumerReadsTheLog,
		"GroupRequests":                           TestGroupRequests,
		"EventsDoNotInterruptPollResponses":       TestEventsDoNotInterruptPollResponses,
		"GroupBadInput":                           TestGroupBadInput,
		"LateAck":                                 TestLateAck,
		"StreamDeletedEndsSubscription":           TestStreamDeletedEndsSubscription,
		"ReaderRejectionPropagatesToLaterBatches": TestReaderRejectionPropagatesToLaterBatches,
		"MutatedFrames":                           TestMutatedFrames,
		"QuotaRejectsAckedPublishes":              TestQuotaRejectsAckedPublishes,
		"QuotaDrain":                              TestQuotaDrain,
		"DrainDoesNotResumeAPausedReader":         TestDrainDoesNotResumeAPausedReader,
		"QuotaSheds":                              TestQuotaSheds,
		"ConnectionAndSubscriptionQuotas":         TestConnectionAndSubscriptionQuotas,
		"DeliveryQuota":                           TestDeliveryQuota,
		"StorageQuota":                            TestStorageQuota,
		"RequestsPerConnection":                   TestRequestsPerConnection,
		"DiskFails":                               TestDiskFails,
		"FreedSlotsWakeNoExtraWaiters":            TestFreedSlotsWakeNoExtraWaiters,
		"StalledStreamDoesNotBlockItsConnection":  TestStalledStreamDoesNotBlockItsConnection,
		"ShutdownDoesNotWaitForever":              TestShutdownDoesNotWaitForever,
		"PublishToRecreatedStream":                TestPublishToRecreatedStream,
		"ShedWithoutASlot":                        TestShedWithoutASlot,
		"ShedWithoutBytes":                        TestShedWithoutBytes,
		"TokenRenewal":                            TestTokenRenewal,
		"BlockedPublishTimesOutAsUnacknowledged":  TestBlockedPublishTimesOutAsUnacknowledged,
		"HungDisk":                                TestHungDisk,
		"QueueWait":                               TestQueueWait,
		"QueueStalled":                            TestQueueStalled,
		"QueueWaitKeepsSequences":                 TestQueueWaitKeepsSequences,
		"StalledSubscriber":                       TestStalledSubscriber,
	} {
		t.Run(name, test)
	}
}

// startOverTCP starts a broker whose peers connect over TCP.
func startOverTCP(t *testing.T, change func(*testConfig)) *fixture {
	f := startServer(t, fixtureOptions{change: change})
	f.tcp = true
	return f
}

// wantGoodbye reads a connection to its end, and checks that the last frame is a goodbye with the
// given code.
func (k *testStream) wantGoodbye(want netio.CloseCode) {
	k.t.Helper()
	b, err := io.ReadAll(k.s) // an error would mean that the connection was reset
	var h wire.Header
	if err == nil && len(b) > wire.HeaderBytes {
		h, err = wire.ParseHeader(b)
	}
	if err != nil || int(h.Length) != len(b)-wire.HeaderBytes {
		k.t.Fatalf("%q, %v where a goodbye was expected", b, err)
	}
	if m, _ := wire.ParseMessage(b[wire.HeaderBytes:]); m == nil || m.MessageType() != wire.TypeGoodbye || m.(*wire.Goodbye).CloseCode != uint64(want) {
		k.t.Fatalf("%s, want a goodbye with code %d", b, want)
	}
	k.s.(tcpLink).Conn.Close()
}

func TestGoodbye(t *testing.T) { memnet.Test(t, testGoodbye) }

func testGoodbye(t *testing.T) {
	f := startOverTCP(t, nil)
	f.createStream("updates", 1, fanout.DropNew)
	p := f.connect()
	idle := p.openAuthenticated()
	p.subscribe(subscribeTo("updates", 0, record.Start{}))
	subscriber := p.lastSubscriber
	drained := make(chan error, 1)
	go func() { drained <- f.server.Drain(t.Context()) }()
	idle.mustEnd() // a clean end, since no response is pending
	subscriber.wantGoodbye(netio.CloseShutdown)
	if err := <-drained; err != nil {
		t.Error(err)
	}

	f = startOverTCP(t, func(c *testConfig) { c.Limits.AuthTimeout = time.Second })
	silent, err := f.network.DialContext(t.Context(), "tcp", f.listener.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer silent.Close()
	start := time.Now()
	f.connect().open().wantGoodbye(netio.CloseAuthTimeout)
	if _, err := silent.Read(make([]byte, 1)); err == nil {
		t.Error("a connection without a handshake got a response")
	}
	memnet.CheckElapsed(t, "both connections were closed", start, time.Second)
	waitFor(t, "both to be counted", func() bool { s := f.stats(); return s.AuthTimeouts == 2 && s.Unauthenticated == 0 })
}

// A broker that closes with a pending response resets the stream. A clean end would imply that the
// publish was not applied.
func TestAbandonedStreamIsLost(t *testing.T) { memnet.Test(t, testAbandonedStreamIsLost) }

func testAbandonedStreamIsLost(t *testing.T) {
	f := startServer(t, fixtureOptions{cores: 1, change: func(c *testConfig) {
		c.Limits.QueueWait, c.Limits.AckWait = time.Hour, 10*time.Millisecond
	}})
	f.tcp = true
	f.createStream("updates", 1, fanout.DropNew)
	free := f.occupySlots()
	k := f.connect().openAuthenticated()
	k.publish(batch(1, "updates", "", "x"))
	f.awaitSlotWaiters(1)
	if err := f.closeServer(); err != nil {
		t.Error(err)
	}
	free()
	if b, err := io.ReadAll(k.s); err == nil {
		t.Errorf("the connection ended well, with %q", b)
	}
}

// A client that keeps sending after a rejected frame can still read the error.
func TestRejectedPeerCanReadTheError(t *testing.T) {
	k := startOverTCP(t, nil).connect().openAuthenticated()
	k.writeRaw(wire.AppendHeader(nil, wire.Header{Length: 16<<20 + 1}))
	sent := make(chan struct{})
	go func() {
		defer close(sent)
		io.CopyN(k.s, zeros{}, 4<<20)
	}()
	k.wantError(wire.CodeInvalidRequest)
	<-sent
	k.mustEnd()
}

type zeros struct{}

func (zeros) Read(b []byte) (int, error) { return len(b), nil }

// TestHandshakesThatFail connects with other protocols and invalid handshakes. Each is logged.
func TestHandshakesThatFail(t *testing.T) {
	var log bytes.Buffer
	f := startServer(t, fixtureOptions{change: func(c *testConfig) { c.Logger = slog.New(slog.NewTextHandler(&log, nil)) }})
	dial := func(first string) {
		c, err := f.network.DialContext(t.Context(), "tcp", f.listener.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()
		io.WriteString(c, first)
		if first == "" {
			return // a port scan
		}
		if b, _ := io.ReadAll(c); !bytes.Contains(b, []byte("requires TLS")) {
			t.Errorf("%q got the response %q", first, b)
		}
	}
	dial("")
	dial("GET / HTTP/1.1\r\nHost: felix\r\n\r\n")
	dial("hello\n\n")
	for _, config := range []*tls.Config{{MaxVersion: tls.VersionTLS12}, {NextProtos: []string{"h2", "http/1.1"}}} {
		config.RootCAs, config.ServerName = f.roots, "localhost"
		if c, err := tls.Dial("tcp", f.listener.Addr().String(), config); err == nil {
			c.Close()
			t.Errorf("%+v was let in", config)
		}
	}
	waitFor(t, "them to go", func() bool { return f.stats().Unauthenticated == 0 })
	f.close()
	for want, lines := range map[string]int{"does not speak TLS": 2, "unsupported versions": 1, "unsupported application protocols": 1, "handshake failed": 4} {
		if n := strings.Count(log.String(), want); n != lines {
			t.Errorf("the log says %q %d times, want %d:\n%s", want, n, lines, log.String())
		}
	}
}

// The connection limits count clients, each of which may have many TCP connections.
func TestConnectionLimitsCountClients(t *testing.T) {
	f := startOverTCP(t, func(c *testConfig) { c.Limits.Connections, c.Limits.ConnectionsPerIP = 3, 2 })
	first, second := f.connect(), f.connect()
	for range netio.MaxConnsPerClient + 1 { // one too many for one client
		first.openAuthenticated()
	}
	if n := f.stats().Clients; n != 2 {
		t.Fatalf("%d clients", n)
	}
	k := second.open()
	k.send(authMessage())
	if e, ok := k.readMessage().(*wire.Error); !ok || e.Code != wire.CodeOverloaded || e.Retry != wire.RetryAfter {
		t.Fatalf("a third client got the response %#v", e)
	}
	k.mustEnd()
	secret := first.secret
	first.close()
	waitFor(t, "the clients to go", func() bool { return f.stats().Clients == 0 })
	second.secret = secret // no longer valid
	if second.openAuthenticated(); second.secret == secret {
		t.Error("a secret outlived its client")
	}
	otherClient := f.connect()
	otherClient.secret = second.secret
	k = otherClient.open()
	a := authMessage()
	a.TenantID = "t2"
	k.send(a)
	k.readMessage()
	if otherClient.secret == second.secret || f.stats().Clients != 2 {
		t.Error("another tenant joined a client")
	}
}

// Silent connections evict each other, but neither a new client nor a client that has completed its
// TLS handshake and is slow to authenticate.
func TestConnectionFlood(t *testing.T) {
	f := startOverTCP(t, func(c *testConfig) { c.Limits.Unauthenticated, c.Limits.AuthTimeout = 20, 10*time.Minute })
	slow := f.connect().open()
	for range 200 {
		c, err := f.network.DialContext(t.Context(), "tcp", f.listener.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()
	}
	waitFor(t, "the oldest connections to be closed", func() bool {
		s := f.stats()
		return s.EvictedUnauthenticated == 181 && s.Unauthenticated == 20
	})
	slow.send(authMessage())
	if e, failed := slow.readMessage().(*wire.Error); failed {
		t.Errorf("the slow client got %v", e)
	}
	f.connect().assertAlive()
}

// TestTruncatedFrames ends a connection after each byte of a frame, half of the time with a clean
// close.
func TestTruncatedFrames(t *testing.T) {
	f := startOverTCP(t, nil)
	f.createStream("updates", 1, fanout.DropNew)
	frame := wire.AppendPublish(nil, batch(1, "updates", "", "x"))
	p := f.connect()
	for i := range frame {
		k := p.openAuthenticated()
		k.writeRaw(frame[:i])
		if i%2 == 0 {
			k.s.Close()
			k.mustEnd()
		} else {
			p.close()
		}
	}
	waitFor(t, "the books to balance", func() bool {
		s := f.stats()
		return s.Clients == 0 && s.Streams == 0 && s.IngressBytes == 0
	})
	if n := f.stats().Batches; n != 0 {
		t.Errorf("%d frames were appended", n)
	}
}

// Two subscriptions share a connection. Their events wait for the deliver message, are marked with
// their subscription, and end with the connection.
func TestSharedEvents(t *testing.T) {
	f := startOverTCP(t, nil)
	f.createStream("updates", 2, fanout.DropNew)
	p := f.connect()
	k := p.openAuthenticated()
	next := func() wire.Message {
		t.Helper()
		h, body, err := readFrame(k.s.(tcpLink).Conn)
		if err != nil {
			t.Fatal(err)
		}
		if h.Flags != 0 {
			return nil // events
		}
		m, err := wire.ParseMessage(body)
		if err != nil {
			t.Fatal(err)
		}
		return m
	}
	pub := p.openAuthenticated()
	publish := func(shard uint32) {
		t.Helper()
		pub.send(&wire.PublishBatch{Scope: scopeOf("updates"), Count: 1, Records: record.Append(nil, []byte("x")), Shard: shard,
			HasShard: true, RequestID: 1, HasRequestID: true, Ack: wire.AckPerBatch})
		if m, ok := pub.readMessage().(*wire.PublishOK); !ok {
			t.Fatalf("%#v", m)
		}
	}
	var ids []uint64
	for shard := range uint32(2) {
		publish(shard)
		k.send(subscribeTo("updates", shard, record.Start{Kind: record.StartEarliest}))
		m, ok := next().(*wire.Subscribed) // precedes every event
		if !ok {
			t.Fatalf("%#v", m)
		}
		ids = append(ids, m.SubscriptionID)
	}
	k.send(&wire.Deliver{})
	seen := make(map[uint64]bool)
	for range ids {
		hello, ok := next().(*wire.EventStreamHello)
		if !ok || next() != nil {
			t.Fatalf("%#v where events were announced", hello)
		}
		seen[hello.SubscriptionID] = true
	}
	if !seen[ids[0]] || !seen[ids[1]] {
		t.Errorf("events of %v, subscribed were %v", seen, ids)
	}
	k.s.Close()
	waitFor(t, "the subscriptions to end", func() bool { return f.stats().Subscriptions == 0 })
}

// Connections to the shared port are spread over all cores, and connections to a dedicated port go
// to its core.
func TestTCPConnectionsSpreadOverCores(t *testing.T) {
	f := startOverTCP(t, nil)
	config := &tls.Config{RootCAs: f.roots, ServerName: "localhost"}
	for _, port := range []uint16{f.listener.Addr().Port(), f.listener.Addr().Port(), f.listener.DedicatedPorts()[1]} {
		c, err := tcp.Dial(t.Context(), f.network, fmt.Sprintf("127.0.0.1:%d", port), config)
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()
	}
	waitFor(t, "the connections", func() bool { return f.stats().ConnectionsAccepted == 3 })
	if n := f.stats().AcceptedPerCore; n[0] != 1 || n[1] != 2 {
		t.Errorf("connections per core: %v", n)
	}
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	if _, err := tcp.Dial(ctx, f.network, f.listener.Addr().String(), config); !errors.Is(err, context.Canceled) {
		t.Error(err)
	}
}

// On one connection, publish acks and the events of two subscriptions interleave only at frame
// boundaries.
func TestResponsesInterleaveWithEvents(t *testing.T) {
	f := startOverTCP(t, nil)
	f.createStream("updates", 2, fanout.Block)
	k := f.connect().openAuthenticated()
	shards := make(map[uint64]uint32) // by subscription
	for shard := range uint32(2) {
		k.send(subscribeTo("updates", shard, record.Start{}))
		shards[k.readMessage().(*wire.Subscribed).SubscriptionID] = shard
	}
	k.send(&wire.Deliver{})
	const n = 400
	go func() {
		for i := range uint64(n) {
			b := batch(i, "updates", "", strings.Repeat("x", int(i*i%50_000)))
			b.Flags |= wire.FlagPublishKeyed
			b.Key = fmt.Append(nil, i)
			k.publish(b)
		}
	}()
	var from uint32
	next := make([]record.Offset, 2)
	for responses, events := uint64(0), 0; responses < n || events < n; {
		h, body, err := readFrame(k.s.(tcpLink).Conn)
		if err != nil {
			t.Fatal(err)
		}
		switch h.Flags.Kind() {
		case wire.FrameAck:
			var a wire.Ack
			if err := a.Parse(h.Flags, body); err != nil || a.Failed || a.RequestID != responses {
				t.Fatalf("ack %+v, %v, want %d", a, err, responses)
			}
			responses++
		case wire.FrameMessage:
			m, err := wire.ParseMessage(body)
			hello, ok := m.(*wire.EventStreamHello)
			if err != nil || !ok {
				t.Fatalf("%s", body)
			}
			from = shards[hello.SubscriptionID]
		default:
			var ev wire.Events
			if err := ev.Parse(h.Flags, body); err != nil || ev.BaseOffset != next[from] {
				t.Fatalf("events at %d of shard %d, want %d: %v", ev.BaseOffset, from, next[from], err)
			}
			next[from] += record.Offset(ev.Count)
			events += int(ev.Count)
		}
	}
}
