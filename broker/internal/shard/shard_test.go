package shard

import (
	"runtime"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/core"
	"felix/core/await"
	"felix/fanout"
	"felix/wal/record"
)

func TestAppendGivesOffsetsWithoutGaps(t *testing.T) {
	b := newBroker(t, options{})
	s := b.stream(model.StreamConfig{Name: "s"}).Shards()[0]
	next := record.Offset(0)
	for _, n := range []int{1, 3, 0, 200, 0, 1} {
		a := b.append(s, &Append{Records: records(next, n), RecordCount: uint32(n)})
		check(t, "outcome", a.Outcome, model.Appended)
		check(t, "base", a.BaseOffset, next)
		next += record.Offset(n)
	}
	b.on(s, func(*core.Loop) {
		st := s.Stats()
		check(t, "appended", st.Appended, next)
		check(t, "committed", st.Committed, next)
		check(t, "delivered", st.Delivered, next)
		start, end := s.Bounds()
		check(t, "start", start, 0)
		check(t, "end", end, next)
	})
}

func TestAppendsOfOnePassShareATimestamp(t *testing.T) {
	now, asked := int64(1000), 0
	b := newBroker(t, options{host: HostConfig{NowMicros: func() int64 { asked++; return now }}})
	s := b.stream(model.StreamConfig{Name: "s"}).Shards()[0]
	b.on(s, func(l *core.Loop) {
		for range 100 {
			s.Append(l, &Append{Records: records(0, 1), RecordCount: 1, Done: make(completion, 1)})
		}
		check(t, "clock readings", asked, 1)
	})
	b.on(s, func(*core.Loop) {
		frames := s.Log().ReadFrames(nil, 0, 10, 1<<20)
		check(t, "append time", frames[0].AppendMicros, 1000)
		fanout.ReleaseAll(frames)
	})
}

// Records appended after Host.Poll in a loop pass are delivered without another wakeup of the loop.
func TestAppendAfterPollIsDelivered(t *testing.T) {
	group, err := core.NewGroup(core.Config{Cores: 1, Now: func() time.Duration { return 0 }})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(group.Close)
	l := group.Loop(0)
	host := NewHost(l, HostConfig{Slabs: fanout.NewSlabPool(fanout.SlabPoolConfig{})})
	l.AddPoller(host)
	late := &latePoller{}
	l.AddPoller(late) // after the host
	group.Start()
	b := &broker{t: t, group: group, hosts: []*Host{host}}
	s := b.stream(model.StreamConfig{Name: "s"}).Shards()[0]
	sub := &fanout.Subscription{}
	b.on(s, func(l *core.Loop) { subscribe(t, l, s, sub, record.StartLatest) })
	if err := l.PostOffCore(core.Func(func(*core.Loop) { late.shard = s })); err != nil {
		t.Fatal(err)
	}
	if err := sub.Wait(t.Context()); err != nil {
		t.Fatal(err)
	}
	drain(sub)
}

type latePoller struct{ shard *Shard }

func (a *latePoller) Poll(l *core.Loop) int {
	if s := a.shard; s != nil {
		a.shard = nil
		s.Append(l, &Append{Records: records(0, 1), RecordCount: 1, Done: make(completion, 1)})
	}
	return 0
}

func subscribe(t testing.TB, l *core.Loop, s *Shard, sub *fanout.Subscription, kind record.StartKind) {
	if _, _, err := s.Topic().Subscribe(l, sub, record.Start{Kind: kind}); err != nil {
		t.Error(err)
		return
	}
	s.Topic().Start(l, sub)
}

// drain takes and releases the queued frames and returns the number of records.
func drain(sub *fanout.Subscription) (records int) {
	frames := sub.TakeFrames(nil, 1<<30)
	for _, f := range frames {
		records += int(f.RecordCount)
	}
	fanout.ReleaseAll(frames)
	return records
}

func TestHeldAppendsResumeInOrder(t *testing.T) {
	b := newBroker(t, options{host: HostConfig{MaxBlockedRequests: 50}})
	s := b.stream(model.StreamConfig{Name: "s", OnSlow: fanout.Block}).Shards()[0]
	sub := &fanout.Subscription{QueueFrames: 4, Policy: fanout.Block}
	b.on(s, func(l *core.Loop) { subscribe(t, l, s, sub, record.StartLatest) })
	for i := range 5 { // one frame each; the fifth does not fit
		check(t, "outcome", b.append(s, &Append{Records: records(record.Offset(i), 1), RecordCount: 1}).Outcome, model.Appended)
	}
	done := make(completion, 100)
	b.on(s, func(l *core.Loop) {
		for i := range 51 {
			s.Append(l, &Append{Records: records(record.Offset(5+i), 1), RecordCount: 1, Done: done})
		}
		check(t, "held", s.Stats().BlockedAppends, 50)
	})
	check(t, "outcome of the one too many", (<-done).Outcome, model.Overloaded)
	check(t, "responses while held", len(done), 0)
	if n := drain(sub); n != 4 || !sub.NeedsRefill() {
		t.Fatalf("%d records", n)
	}
	b.on(s, func(l *core.Loop) { s.Topic().Refill(l, sub) })
	for i := range 50 {
		a := <-done
		check(t, "outcome", a.Outcome, model.Appended)
		check(t, "base", a.BaseOffset, record.Offset(5+i))
	}
	// All 50 were appended in one pass: one frame.
	b.on(s, func(*core.Loop) { check(t, "held", s.Stats().BlockedAppends, 0) })
	check(t, "records", drain(sub), 51)
}

func TestHeldAppendsResumeAfterMaxBlock(t *testing.T) {
	b := newBroker(t, options{})
	s := b.stream(model.StreamConfig{Name: "s", OnSlow: fanout.Block}).Shards()[0]
	sub := &fanout.Subscription{QueueFrames: 1, Policy: fanout.Block}
	b.on(s, func(l *core.Loop) { subscribe(t, l, s, sub, record.StartLatest) })
	for i := range 2 {
		b.append(s, &Append{Records: records(record.Offset(i), 1), RecordCount: 1})
	}
	a := b.append(s, &Append{Records: records(2, 1), RecordCount: 1})
	check(t, "outcome", a.Outcome, model.Pending)
	b.advance(5*time.Second - 1)
	b.on(s, func(*core.Loop) {})
	check(t, "outcome just before", a.Outcome, model.Pending)
	b.advance(1)
	b.on(s, func(*core.Loop) {})
	b.on(s, func(*core.Loop) { check(t, "outcome", a.Outcome, model.Appended) })
	st := sub.Stats()
	check(t, "dropped", st.DroppedRecords, 2)
	check(t, "records", drain(sub), 1)
	check(t, "expired", b.hosts[0].Fanout.Counters.BackpressureTimeouts.Load(), 1)
}

// Backpressure ends when the slow subscription is unsubscribed or deleted.
func TestHeldAppendsResumeWhenSubscriberLeaves(t *testing.T) {
	b := newBroker(t, options{})
	s := b.stream(model.StreamConfig{Name: "s", OnSlow: fanout.Block}).Shards()[0]
	sub := &fanout.Subscription{QueueFrames: 1, Policy: fanout.Block}
	b.on(s, func(l *core.Loop) { subscribe(t, l, s, sub, record.StartLatest) })
	for i := range 2 {
		b.append(s, &Append{Records: records(record.Offset(i), 1), RecordCount: 1})
	}
	a := b.append(s, &Append{Records: records(2, 1), RecordCount: 1})
	check(t, "outcome", a.Outcome, model.Pending)
	b.on(s, func(l *core.Loop) { s.Topic().Unsubscribe(l, sub) })
	b.on(s, func(*core.Loop) {})
	check(t, "outcome", a.Outcome, model.Appended)
}

func TestDeletedStream(t *testing.T) {
	for _, cores := range []int{1, 2, 4} {
		b := newBroker(t, options{cores: cores})
		stream := b.stream(model.StreamConfig{Name: "s", Shards: 8, OnSlow: fanout.Block})
		var subs []*fanout.Subscription
		held := make(completion, 8)
		for _, s := range stream.Shards() {
			sub := &fanout.Subscription{QueueFrames: 1, Policy: fanout.Block}
			subs = append(subs, sub)
			b.on(s, func(l *core.Loop) { subscribe(t, l, s, sub, record.StartLatest) })
			b.append(s, &Append{Records: records(0, 1), RecordCount: 1, Idempotent: true, ProducerID: 7})
			b.append(s, &Append{Records: records(1, 1), RecordCount: 1})
			b.on(s, func(l *core.Loop) { s.Append(l, &Append{Records: records(2, 1), RecordCount: 1, Done: held}) })
		}
		check(t, "responses while held", len(held), 0)
		b.delete("s")
		check(t, "responses", len(held), 8)
		for range 8 {
			check(t, "outcome", (<-held).Outcome, model.StreamDeleted)
		}
		check(t, "gone", stream.Deleted(), true)
		for i, s := range stream.Shards() {
			if reason, ended := subs[i].Finished(); reason != fanout.Deleted || ended {
				t.Fatalf("%v %v with a frame queued", reason, ended)
			}
			check(t, "records queued before", drain(subs[i]), 1)
			if _, ended := subs[i].Finished(); !ended {
				t.Fatal("not ended")
			}
			check(t, "outcome", b.append(s, &Append{Records: records(0, 1), RecordCount: 1}).Outcome, model.StreamDeleted)
			b.on(s, func(l *core.Loop) { s.Topic().Unsubscribe(l, subs[i]) })
			check(t, "producers", s.Stats().Producers, 0)
		}
		check(t, "bytes held", b.slabs.InUseBytes(), 0)
		for _, h := range b.hosts {
			check(t, "producers of the core", h.Producers.TenantCount(), 0)
		}
	}
}

// Records acknowledged in the loop pass that deletes the stream are still delivered.
func TestDeletedStreamDeliversAcknowledgedRecords(t *testing.T) {
	b := newBroker(t, options{})
	s := b.stream(model.StreamConfig{Name: "s"}).Shards()[0]
	sub := &fanout.Subscription{}
	b.on(s, func(l *core.Loop) {
		subscribe(t, l, s, sub, record.StartLatest)
		s.Append(l, &Append{Records: records(0, 3), RecordCount: 3, Done: make(completion, 1)})
		s.close(l)
	})
	check(t, "records", drain(sub), 3)
	if reason, ended := sub.Finished(); reason != fanout.Deleted || !ended {
		t.Fatal(reason, ended)
	}
}

// However much is appended in one loop pass, the ring exceeds its limit by at most one slab.
func TestMemoryIsBoundedWithinAPass(t *testing.T) {
	const bound = 1 << 20
	b := newBroker(t, options{host: HostConfig{Limits: fanout.Limits{RingBytes: bound}}})
	s := b.stream(model.StreamConfig{Name: "s"}).Shards()[0]
	b.on(s, func(l *core.Loop) {
		for range 1000 {
			s.Append(l, &Append{Records: record.Append(nil, make([]byte, 20_000)), RecordCount: 1, Done: make(completion, 1)})
			if held := b.slabs.InUseBytes(); held > bound+320<<10 {
				t.Errorf("%d bytes held", held)
				return
			}
		}
	})
}

func TestRetentionByAge(t *testing.T) {
	b := newBroker(t, options{})
	stream := b.stream(model.StreamConfig{Name: "s", Retention: model.Retention{MaxAge: 10 * time.Second}})
	s := stream.Shards()[0]
	kept := func() (n record.Offset) {
		b.on(s, func(*core.Loop) {})
		b.on(s, func(*core.Loop) { n = s.committed - s.ring.Start() })
		return n
	}
	for i := range 20 {
		b.append(s, &Append{Records: records(record.Offset(i), 1), RecordCount: 1})
		b.advance(time.Second)
	}
	check(t, "kept", kept(), 10)
	for range 12 {
		b.advance(time.Second)
		b.on(s, func(*core.Loop) {})
	}
	check(t, "kept at the end", kept(), 0)
	check(t, "bytes held", b.slabs.InUseBytes(), 0)
	check(t, "shards to look at", len(b.hosts[0].retention.shards), 0)

	// A limit that is added later also applies to existing records.
	other := b.stream(model.StreamConfig{Name: "other"})
	s = other.Shards()[0]
	b.append(s, &Append{Records: records(0, 1), RecordCount: 1})
	b.advance(time.Hour)
	check(t, "kept without a bound", kept(), 1)
	other.SetSettings(model.Settings{Retention: model.Retention{MaxAge: 2 * time.Hour}})
	if err := other.ApplyRetention(t.Context()); err != nil {
		t.Fatal(err)
	}
	check(t, "kept", kept(), 1)
	b.advance(2 * time.Hour)
	check(t, "kept", kept(), 0)
}

func TestRetentionBySize(t *testing.T) {
	b := newBroker(t, options{})
	s := b.stream(model.StreamConfig{Name: "s", Retention: model.Retention{MaxSizeBytes: 5000}}).Shards()[0]
	for range 50 {
		b.append(s, &Append{Records: record.Append(nil, make([]byte, 972)), RecordCount: 1})
	}
	b.on(s, func(*core.Loop) { check(t, "kept", s.committed-s.ring.Start(), 5) })
}

// The test measures 1,000 streams that are created and never used.
func TestIdleStreamsAreSmall(t *testing.T) {
	await.Garbage(t)
	b := newBroker(t, options{})
	b.stream(model.StreamConfig{Name: "first"})
	const streams = 1000
	names := make([]string, streams)
	for i := range names {
		names[i] = "stream-" + string(rune('a'+i%26)) + string(rune('a'+i/26%26)) + string(rune('a'+i/676))
	}
	var before, after runtime.MemStats
	runtime.GC()
	runtime.ReadMemStats(&before)
	for _, name := range names {
		b.stream(model.StreamConfig{Name: name})
	}
	runtime.GC()
	runtime.ReadMemStats(&after)
	per := (int64(after.HeapAlloc) - int64(before.HeapAlloc)) / streams
	t.Logf("%d bytes per idle stream", per)
	if per > 4096 && !raceEnabled {
		t.Fatalf("%d bytes per idle stream", per)
	}
	runtime.KeepAlive(b)
}

func TestShardForFollowsTheRouting(t *testing.T) {
	b := newBroker(t, options{})
	for _, routing := range []record.Routing{record.RoutingModulo, record.RoutingJumpHash} {
		s := b.stream(model.StreamConfig{Name: "s" + routing.String(), Shards: 12, Routing: routing})
		check(t, "without a key", s.ShardFor(nil, false).Index(), 0)
		for _, key := range []string{"", "a", "k0", "customer-1"} {
			check(t, key, s.ShardFor([]byte(key), true).Index(), record.ShardOf(routing, []byte(key), true, 12))
		}
	}
}
