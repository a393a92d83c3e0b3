package flx

import (
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"felix/core"
	"felix/fanout"
	"felix/netio/memnet"
	"felix/netio/wire"
	"felix/wal"
	"felix/wal/record"
)

// A publish that its shard blocks for too long fails as unacknowledged, but is still appended.
func TestBlockedPublishTimesOutAsUnacknowledged(t *testing.T) {
	memnet.Test(t, testBlockedPublishTimesOutAsUnacknowledged)
}

func testBlockedPublishTimesOutAsUnacknowledged(t *testing.T) {
	f := startServer(t, fixtureOptions{change: func(c *testConfig) { c.Limits.AckWait = 100 * time.Millisecond }})
	f.createStream("updates", 1, fanout.Block)
	p := f.connect()
	sub := p.openAuthenticated()
	m := subscribeTo("updates", 0, record.Start{})
	m.QueueCapacity, m.HasQueueCapacity = 1, true
	sub.send(m)
	sub.readMessage()
	e := p.acceptEvents() // never read
	k := p.openAuthenticated()
	payload := strings.Repeat("x", 64<<10)
	sent, timeout := uint64(0), false
	for !timeout {
		sent++
		if sent > 1000 {
			t.Fatal("the subscriber held nothing back")
		}
		start := time.Now()
		k.publish(batch(sent, "updates", "", payload))
		a := k.readAck()
		if a.RequestID != sent {
			t.Fatalf("ack %+v, want request %d", a, sent)
		}
		if a.Failed {
			if a.Code != wire.CodeUnacknowledged || a.Retry != wire.RetryOutcomeUnknown {
				t.Fatalf("ack %+v", a)
			}
			memnet.CheckElapsed(t, "the publish timed out", start, 100*time.Millisecond)
			timeout = true
		}
	}
	for next := record.Offset(0); next < record.Offset(sent); {
		ev := e.next()
		if ev.BaseOffset != next {
			t.Fatalf("frame at %d, want %d", ev.BaseOffset, next)
		}
		next += record.Offset(ev.Count)
	}
	waitFor(t, "the books to balance", func() bool {
		s := f.stats()
		return s.SlotsInUse == 0 && s.IngressBytes == 0 && s.Rejected == 1
	})
	k.publish(batch(sent+1, "updates", "", "after"))
	if a := k.readAck(); a.Failed || a.Offset != record.Offset(sent) {
		t.Fatalf("ack %+v, want offset %d", a, sent)
	}
}

// A hungDisk blocks every write while its gate is set.
type hungDisk struct {
	wal.Backend
	gate *atomic.Pointer[chan struct{}]
}

func (d hungDisk) Write(file wal.File, bufs [][]byte, off int64, sync bool) error {
	if gate := d.gate.Load(); gate != nil {
		<-*gate
	}
	return d.Backend.Write(file, bufs, off, sync)
}

// Cache, group and commit requests time out on a hung disk, with an error that names the affected
// object. Their changes are applied later.
func TestHungDisk(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testHungDisk)
}

func testHungDisk(t *testing.T) {
	var gate atomic.Pointer[chan struct{}]
	f := startServer(t, fixtureOptions{log: true, cores: 1, disk: func(b wal.Backend) wal.Backend { return hungDisk{b, &gate} },
		change: func(c *testConfig) { c.Limits.AckWait = 200 * time.Millisecond }})
	f.createCache()
	f.createDurable("s", 1)
	k := f.connect().openAuthenticated()
	g := wire.GroupScope{Scope: scopeOf("s"), Group: "g"}
	k.publish(batch(1, "s", "", "x"))
	k.readAck()
	k.send(&wire.GroupPoll{GroupScope: g, MaxRecords: 1, RequestID: 1})
	if m, ok := k.readMessage().(*wire.GroupRecords); !ok || len(m.Records) != 1 {
		t.Fatalf("%+v", m)
	}
	hangs := make(chan struct{})
	gate.Store(&hangs)
	open := sync.OnceFunc(func() { gate.Store(nil); close(hangs) })
	t.Cleanup(open)
	for _, test := range []struct {
		ask   wire.Message
		name  string
		retry wire.Retry
	}{
		{&wire.CounterAdd{CacheKey: cacheKey("k"), Delta: 1, RequestID: 1}, "cache t1/default/c", wire.RetryOutcomeUnknown},
		{&wire.CounterGet{CacheKey: cacheKey("k"), RequestID: 1}, "cache t1/default/c", wire.RetryRetry},
		{&wire.CachePutIf{CacheKey: cacheKey("k"), IfAbsent: true, RequestID: 1}, "cache t1/default/c", wire.RetryOutcomeUnknown},
		{&wire.CacheGet{CacheKey: cacheKey("k"), RequestID: 1, HasRequestID: true}, "cache t1/default/c", wire.RetryRetry},
		{&wire.GroupSettle{GroupScope: g, Type: wire.TypeGroupAck, RequestID: 1}, "t1/default/s", wire.RetryOutcomeUnknown},
		{&wire.Commit{Scope: scopeOf("s"), RequestID: 1}, "", wire.RetryOutcomeUnknown},
	} {
		start := time.Now()
		k.send(test.ask)
		e, ok := k.readMessage().(*wire.Error)
		memnet.CheckElapsed(t, test.ask.MessageType()+" timed out", start, 200*time.Millisecond)
		if !ok || e.Code != wire.CodeUnacknowledged || e.Retry != test.retry || !strings.Contains(e.Message, test.name) {
			t.Errorf("%s: %+v", test.ask.MessageType(), e)
		}
	}
	open()
	k.send(&wire.CounterGet{CacheKey: cacheKey("k"), RequestID: 2})
	if m, ok := k.readMessage().(*wire.CounterValue); !ok || m.Value != 1 {
		t.Errorf("the counter after the disk has recovered: %+v", m)
	}
}

// occupySlots takes every slot of core 0, and returns a function that frees them.
func (f *fixture) occupySlots() (free func()) { return f.occupyCoreSlots(0) }

func (f *fixture) occupyCoreSlots(id int) (free func()) {
	f.t.Helper()
	slots, loop := f.service.Dispatcher(core.ID(id)).Slots, core.ID(id)
	n := f.service.Limits().Slots
	f.runOnCore(loop, func(l *core.Loop) {
		for range n {
			if !slots().Acquire(l, &core.SlotWaiter{}) {
				f.t.Error("a slot was taken already")
			}
		}
	})
	free = sync.OnceFunc(func() { f.runOnCore(loop, func(l *core.Loop) { slots().Release(l, n) }) })
	f.t.Cleanup(free) // before Close, which would wait for the blocked publishes
	return free
}

// runOnCore runs a function on a core's loop and waits for it.
func (f *fixture) runOnCore(id core.ID, run func(*core.Loop)) {
	f.t.Helper()
	done := make(chan struct{})
	if err := f.group.Loop(id).PostOffCore(core.Func(func(l *core.Loop) { run(l); close(done) })); err != nil {
		f.t.Fatal(err)
	}
	<-done
}

func (f *fixture) awaitSlotWaiters(n int64) {
	f.t.Helper()
	waitFor(f.t, "publishes to wait for a slot", func() bool { return f.stats().SlotsWaiting == n })
}

func idempotent(id, producer, sequence uint64) *wire.Publish {
	b := batch(id, "updates", "", "x")
	b.Flags |= wire.FlagPublishIdempotent
	b.ProducerID, b.Sequence = producer, sequence
	return b
}

// Acknowledged publishes wait for a slot for QueueWait and are then rejected without being stored.
// Unacknowledged publishes keep waiting.
func TestQueueWait(t *testing.T) { memnet.Test(t, testQueueWait) }

func testQueueWait(t *testing.T) {
	f := startServer(t, fixtureOptions{cores: 1, change: func(c *testConfig) { c.Limits.Slots, c.Limits.QueueWait = 2, 50*time.Millisecond }})
	f.createStream("updates", 1, fanout.DropNew)
	free := f.occupySlots()
	k := f.connect().openAuthenticated()
	plain := batch(0, "updates", "", "without ack")
	plain.Flags = wire.FlagPublishBatch
	start := time.Now()
	k.publish(batch(1, "updates", "", "x"))
	k.publish(plain)
	k.publish(batch(2, "updates", "", "x"))
	for id := range uint64(2) {
		a := k.readAck()
		if a.RequestID != id+1 || !a.Failed || a.Code != wire.CodeOverloaded || a.Retry != wire.RetryAfter || a.Reason != wire.ReasonPublishQueueFull || !strings.Contains(a.Message, "queue full") {
			t.Fatalf("ack %+v", a)
		}
	}
	memnet.CheckElapsed(t, "the publishes were rejected", start, 50*time.Millisecond)
	f.awaitSlotWaiters(1)
	free()
	k.publish(batch(3, "updates", "", "after"))
	if a := k.readAck(); a.Failed || a.RequestID != 3 || a.Offset != 1 {
		t.Fatalf("ack %+v, want offset 1: behind the one without ack", a)
	}
	s := f.stats()
	if s.Rejected != 2 || s.Records != 2 || s.SlotsInUse != 0 || s.SlotsWaiting != 0 || s.WaitersAdmitted != s.SlotsFreedWhileWaiting {
		t.Errorf("stats %+v", s)
	}
	// The timer serves later waits as well.
	free = f.occupySlots()
	start = time.Now()
	k.publish(batch(4, "updates", "", "x"))
	if a := k.readAck(); !a.Failed || a.Reason != wire.ReasonPublishQueueFull {
		t.Fatalf("ack %+v", a)
	}
	memnet.CheckElapsed(t, "the later publish was rejected", start, 50*time.Millisecond)
	free()
}

// The error distinguishes a stalled queue from a queue that is making progress.
func TestQueueStalled(t *testing.T) { memnet.Test(t, testQueueStalled) }

func testQueueStalled(t *testing.T) {
	f := startServer(t, fixtureOptions{cores: 1})
	f.createStream("updates", 1, fanout.DropNew)
	free := f.occupySlots()
	before := f.service.QueueStats()[0]
	k := f.connect().openAuthenticated()
	k.publish(batch(1, "updates", "", "x"))
	f.awaitSlotWaiters(1)
	first := f.service.QueueStats()[0]
	if first.WaitingPublishes != 1 || first.SlotsInUse != 512 || first.StalledSince(before) || !f.service.QueueStats()[0].StalledSince(first) {
		t.Errorf("%+v, then %+v", before, first)
	}
	free()
	k.readAck()
	if now := f.service.QueueStats()[0]; now.StalledSince(first) || now.WaitingPublishes != 0 || now.SlotsInUse != 0 {
		t.Errorf("%+v", now)
	}
}

// When an idempotent batch is rejected for lack of a slot, all later batches get the same error
// until it is resent. None gets sequence_gap.
func TestQueueWaitKeepsSequences(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testQueueWaitKeepsSequences)
}

func testQueueWaitKeepsSequences(t *testing.T) {
	f := startServer(t, fixtureOptions{cores: 1, change: func(c *testConfig) { c.Limits.Slots, c.Limits.QueueWait = 1, time.Second }})
	f.createStream("updates", 1, fanout.DropNew)
	k := f.connect().openAuthenticated()
	rejected := func(id uint64) {
		t.Helper()
		if e, ok := k.readMessage().(*wire.PublishError); !ok || e.RequestID != id || e.Code != wire.CodeOverloaded || e.Retry != wire.RetryAfter || e.Reason != wire.ReasonPublishQueueFull {
			t.Fatalf("request %d: %+v", id, e)
		}
	}
	appended := func(id uint64, at record.Offset) {
		t.Helper()
		if m, ok := k.readMessage().(*wire.PublishOK); !ok || m.RequestID != id || m.Offset != at {
			t.Fatalf("request %d: %+v, want offset %d", id, m, at)
		}
	}
	free := f.occupySlots()
	k.publish(idempotent(1, 7, 0))
	f.awaitSlotWaiters(1)
	k.publish(idempotent(2, 7, 1))
	k.publish(idempotent(3, 8, 0)) // another producer is unaffected
	k.publish(idempotent(4, 7, 2))
	for id := range uint64(4) {
		rejected(id + 1)
	}
	free()
	k.publish(idempotent(5, 7, 3))
	rejected(5)
	k.publish(idempotent(6, 8, 0))
	appended(6, 0)
	k.publish(idempotent(7, 7, 0))
	appended(7, 1)
	k.publish(idempotent(20, 7, 2)) // sent before the client saw the rejection of 1
	rejected(20)
	for i := uint64(1); i < 4; i++ {
		k.publish(idempotent(7+i, 7, i))
		appended(7+i, record.Offset(1+i))
	}
	if s := f.stats(); s.SlotsInUse != 0 || s.SlotsWaiting != 0 || s.Records != 5 {
		t.Errorf("stats %+v", s)
	}
}

// A batch that a slow subscriber blocks is also rejected after QueueWait, as are later batches in
// flight from another core.
func TestQueueWaitAtTheShard(t *testing.T) { memnet.Test(t, testQueueWaitAtTheShard) }

func testQueueWaitAtTheShard(t *testing.T) {
	f := startServer(t, fixtureOptions{cores: 2, change: func(c *testConfig) { c.Limits.QueueWait = 50 * time.Millisecond }})
	f.createStream("updates", 2, fanout.Block) // one shard is not on the connection's core
	p := f.connect()
	for shard := range uint32(2) {
		sub := p.openAuthenticated()
		m := subscribeTo("updates", shard, record.Start{})
		m.QueueCapacity, m.HasQueueCapacity = 1, true
		sub.send(m)
		sub.readMessage()
		e := p.acceptEvents() // not read until a batch is rejected
		k := p.openAuthenticated()
		payload := strings.Repeat("x", 64<<10)
		key := ""
		for i := 0; key == "" || shardOfKey(f, key) != shard; i++ {
			key = strings.Repeat("k", i+1)
		}
		publish := func(sequence uint64) {
			b := batch(sequence, "updates", key, payload)
			b.Flags |= wire.FlagPublishIdempotent
			b.ProducerID, b.Sequence = 7, sequence
			k.publish(b)
		}
		const inFlight = 20
		sent, next, first := uint64(0), uint64(0), uint64(0)
		for ; sent < inFlight; sent++ {
			publish(sent)
		}
		responses := 0
		// flow control determines how many the broker has received
		for held := true; held; responses++ {
			switch m := k.readMessage().(type) {
			case *wire.PublishOK:
				if next++; sent > 5000 {
					t.Fatal("the subscriber held nothing back")
				}
				publish(sent)
				sent++
			case *wire.PublishError:
				if m.Code != wire.CodeOverloaded || m.Reason != wire.ReasonPublishQueueFull || m.RequestID != next {
					t.Fatalf("%+v, want a rejection of %d", m, next)
				}
				first, held = next, false
			default:
				t.Fatalf("%#v", m)
			}
		}
		// The shard has capacity again, but later batches must not overtake the rejected batch.
		read := make(chan record.Offset, 1)
		go func() {
			at := record.Offset(0)
			for at < record.Offset(sent) {
				h, body, err := readFrame(e.s)
				var ev wire.Events
				if err != nil || ev.Parse(h.Flags, body) != nil || ev.BaseOffset != at {
					break
				}
				at += record.Offset(ev.Count)
			}
			read <- at
		}()
		for id := first + 1; id < sent; id++ {
			if m, ok := k.readMessage().(*wire.PublishError); !ok || m.RequestID != id || m.Code != wire.CodeOverloaded {
				t.Fatalf("request %d: %#v", id, m)
			}
		}
		for id := first; id < sent; { // resend one at a time, until each is accepted
			publish(id)
			switch m := k.readMessage().(type) {
			case *wire.PublishOK:
				if m.Offset != record.Offset(id) {
					t.Fatalf("%+v, want offset %d", m, id)
				}
				id++
			case *wire.PublishError:
				if m.Code != wire.CodeOverloaded {
					t.Fatalf("%+v", m)
				}
			default:
				t.Fatalf("%#v", m)
			}
		}
		if at := <-read; at != record.Offset(sent) {
			t.Fatalf("the subscriber has [0, %d) of %d", at, sent)
		}
	}
}

// shardOfKey returns the shard of a key in the stream updates.
func shardOfKey(f *fixture, key string) uint32 {
	stream := f.catalog.Streams.Resolve([]byte("t1"), []byte("default"), []byte("updates"))
	return stream.ShardFor([]byte(key), true).Index()
}

// A publish that waits for memory proceeds as soon as the limit is raised, even though nothing is
// released.
func TestRaisedLimitEndsTheWait(t *testing.T) { memnet.Test(t, testRaisedLimitEndsTheWait) }

func testRaisedLimitEndsTheWait(t *testing.T) {
	f := startServer(t, fixtureOptions{})
	f.createStream("updates", 1, fanout.DropNew)
	k, limits := f.connect().openAuthenticated(), *f.service.Limits()
	shares := f.server.connections()[0].sharesFor(f.server.service.Tenants().Tenant("t1"), nil)
	taken := limits.IngressBytes
	shares.Requests.ForceReserve(taken)
	defer shares.Requests.Release(taken)
	k.publish(batch(1, "updates", "", "x"))
	waitFor(t, "the publish to wait", shares.Requests.HasWaiters)
	limits.IngressBytes, limits.ConnectionBytes = 8*taken, 8*taken
	f.service.SetLimits(limits)
	if a := k.readAck(); a.Failed {
		t.Fatalf("%+v", a)
	}
}
