package shard

import (
	"errors"
	"fmt"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard/lane"
	"felix/core"
	"felix/core/await"
	"felix/fanout"
	"felix/wal"
	"felix/wal/faultfs"
	"felix/wal/record"
)

// durable configures the lanes of a test broker.
type durable struct {
	dir     string
	lanes   int // per core; 0 means 1
	wal     wal.Options
	streams *fakeCatalog
}

// onSimulatedDisk returns a configuration whose lanes are in memory, so that crashImage can copy them.
func onSimulatedDisk() durable {
	return durable{dir: "d", streams: &fakeCatalog{}, wal: wal.Options{FS: faultfs.New(1 << 30)}}
}

// crashImage returns d with a copy of its simulated disk, as a crash of the process at this moment would
// leave it. A copy of real files is no substitute, because a lane creates, renames and writes files in the
// background.
func (d durable) crashImage() durable {
	d.wal.FS = d.wal.FS.(*faultfs.Disk).CrashProcess()
	return d
}

// openBroker is like newBroker, but opens lanes and recovers the streams of a fakeCatalog.
func openBroker(t testing.TB, o options, d durable) *broker {
	t.Helper()
	b := &broker{t: t, slabs: fanout.NewSlabPool(fanout.SlabPoolConfig{Limit: o.memoryLimit}), catalog: d.streams}
	b.clock.Store(int64(time.Second))
	group, err := core.NewGroup(core.Config{
		Cores: max(o.cores, 1), CheckLoopOwnership: !o.skipOwnerChecks,
		Now: func() time.Duration { return time.Duration(b.clock.Load()) },
	})
	if err != nil {
		t.Fatal(err)
	}
	b.group = group
	o.host.Slabs = b.slabs
	lane := uint64(0)
	for _, l := range group.Loops() {
		host := NewHost(l, o.host)
		for range max(d.lanes, 1) {
			w := d.wal
			w.Lane, w.Notify = lane, l.WakeOffCore
			if w.Now == nil {
				w.Now = time.Now
			}
			if w.SegmentBytes == 0 {
				w.SegmentBytes = 4 << 20
			}
			w.ZeroAheadBytes, w.Backend = -1, wal.BackendSync
			opened, recovered, err := wal.Open(filepath.Join(d.dir, fmt.Sprint("lane-", lane)), w)
			if err != nil {
				t.Fatal(err)
			}
			host.AddLane(lane, opened, recovered)
			lane++
		}
		l.AddPoller(host.LanePoller())
		l.AddPoller(host)
		b.hosts = append(b.hosts, host)
	}
	if b.catalog == nil {
		b.catalog = &fakeCatalog{}
	}
	for _, k := range b.catalog.all {
		b.open(k)
	}
	b.orphans, b.warnings, _ = Recover(b.hosts, func(id uint64) *Stream { return b.streams[id] }, nil)
	group.Start()
	t.Cleanup(func() { b.close() })
	return b
}

// close shuts the broker down cleanly and returns the lanes' errors. It is idempotent.
func (b *broker) close() (err error) {
	if b.closed {
		return nil
	}
	b.closed = true
	for _, h := range b.hosts {
		err = errors.Join(err, h.CloseOffCore())
	}
	b.group.Close()
	return err
}

// publish submits a on the shard's loop and waits for the response.
func (b *broker) publish(s *Shard, a *Append) *Append {
	b.t.Helper()
	done := make(completion, 1)
	a.Shard, a.Done = s, done
	if err := s.host.loop.PostOffCore(core.Func(func(l *core.Loop) { s.Append(l, a) })); err != nil {
		b.t.Fatal(err)
	}
	return b.wait(done)
}

func (b *broker) wait(done completion) *Append {
	b.t.Helper()
	select {
	case a := <-done:
		return a
	case <-time.After(30 * time.Second):
		b.t.Fatal("no response within 30 s")
		return nil
	}
}

// eventually polls f on the loop of s until it returns true.
func (b *broker) eventually(s *Shard, what string, f func(l *core.Loop) bool) {
	b.t.Helper()
	await.Poller{Timeout: 30 * time.Second}.Until(b.t, what, func() (ok bool) {
		b.on(s, func(l *core.Loop) { ok = f(l) })
		return ok
	})
}

// checkNoSlabs frees the rings of a closed broker and checks that no slab has leaked.
func checkNoSlabs(t testing.TB, b *broker) {
	t.Helper()
	for _, s := range b.streams {
		for _, shard := range s.Shards() {
			shard.ring.Free()
		}
	}
	if held := b.slabs.InUseBytes(); held != 0 {
		t.Errorf("%d bytes of slabs are held", held)
	}
}

func TestLaneFailure(t *testing.T) {
	disk := faultfs.New(64 << 20)
	d := durable{dir: "d", streams: &fakeCatalog{}, wal: wal.Options{FS: disk}}
	b := openBroker(t, options{}, d)
	s := b.stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	sub := &fanout.Subscription{Policy: fanout.CatchUp}
	b.on(s, func(l *core.Loop) { subscribe(t, l, s, sub, record.StartLatest) })
	check(t, "outcome", b.publish(s, &Append{Records: records(0, 2), RecordCount: 2}).Outcome, model.Appended)
	disk.InjectFaults(func(op faultfs.Op) error {
		if op.Kind == faultfs.OpSync {
			return syscall.EIO
		}
		return nil
	})
	idem := &Append{Records: records(2, 1), RecordCount: 1, Idempotent: true, ProducerID: 3}
	check(t, "outcome", b.publish(s, idem).Outcome, model.OutcomeUnknown)
	check(t, "outcome of the same again", b.publish(s, idem).Outcome, model.OutcomeUnknown)
	check(t, "outcome after", b.publish(s, &Append{Records: records(3, 1), RecordCount: 1}).Outcome, model.StorageFailed)
	idem2 := &Append{Records: records(3, 1), RecordCount: 1, Idempotent: true, ProducerID: 3, Sequence: 1}
	check(t, "outcome after", b.publish(s, idem2).Outcome, model.StorageFailed)
	check(t, "outcome after, not remembered", b.publish(s, idem2).Outcome, model.StorageFailed)
	b.on(s, func(*core.Loop) {
		_, end := s.Bounds()
		check(t, "end", end, 2)
		check(t, "pending", s.Stats().AppendsAwaitingDisk, 0)
	})
	check(t, "records delivered", drain(sub), 2)
	b.on(s, func(l *core.Loop) { s.Topic().Unsubscribe(l, sub) })
	if err := b.close(); !errors.Is(err, wal.ErrPoisoned) {
		t.Fatal(err)
	}
	disk.InjectFaults(nil)
	d.wal.FS = disk.CrashProcess()
	b = openBroker(t, options{}, d)
	s = b.stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	a := b.publish(s, &Append{Records: records(0, 1), RecordCount: 1})
	check(t, "outcome after the restart", a.Outcome, model.Appended)
	if a.BaseOffset < 2 {
		t.Fatalf("offset %d again", a.BaseOffset)
	}
}

func TestFullDisk(t *testing.T) {
	disk := faultfs.New(16 << 20)
	d := durable{dir: "d", streams: &fakeCatalog{}, wal: wal.Options{FS: disk, SegmentBytes: 1 << 20, ReserveBytes: 1 << 20}}
	b := openBroker(t, options{}, d)
	s := b.stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	payload := func() *Append { return &Append{Records: record.Append(nil, make([]byte, 100<<10)), RecordCount: 1} }
	check(t, "outcome", b.publish(s, payload()).Outcome, model.Appended)
	free, _ := disk.FreeBytes("d")
	disk.ConsumeSpace(free)
	n, outcome := record.Offset(1), model.Appended
	for outcome == model.Appended && n < 1000 {
		a := payload()
		a.Idempotent, a.ProducerID, a.Sequence = true, 1, uint64(n-1)
		if outcome = b.publish(s, a).Outcome; outcome == model.Appended {
			check(t, "base", a.BaseOffset, n)
			n++
		}
	}
	check(t, "outcome on a full disk", outcome, model.DiskFull)
	a := payload()
	a.Idempotent, a.ProducerID, a.Sequence = true, 1, uint64(n-1)
	check(t, "outcome on a full disk", b.publish(s, a).Outcome, model.DiskFull)
	check(t, "full", s.log.lane.Log().StatsOffCore().IsDiskFull, true)
	b.eventually(s, "retention makes room, also without a snapshot of the producers", func(l *core.Loop) bool {
		_ = s.log.advanceStartOffset(l, n-1, wal.Periodic)
		return s.log.startOffset == n-1
	})
	disk.ConsumeSpace(-free)
	deadline := time.Now().Add(30 * time.Second)
	for outcome = model.DiskFull; outcome == model.DiskFull; {
		a := payload()
		a.Idempotent, a.ProducerID, a.Sequence = true, 1, uint64(n-1)
		outcome = b.publish(s, a).Outcome
		if time.Now().After(deadline) {
			t.Fatal("not resumed within 30 s")
		}
		if outcome == model.Appended {
			check(t, "base", a.BaseOffset, n)
		}
	}
	check(t, "outcome with room again", outcome, model.Appended)
	b.eventually(s, "no longer full", func(*core.Loop) bool { return !s.log.lane.Log().StatsOffCore().IsDiskFull })
}

// A stuckBackend blocks writes until its gate is closed.
type stuckBackend struct {
	wal.Backend
	gate chan struct{}
}

func (b *stuckBackend) Write(f wal.File, bufs [][]byte, off int64, sync bool) error {
	<-b.gate
	return b.Backend.Write(f, bufs, off, sync)
}

// stuck stalls the lane's disk writes until the returned gate is closed.
func stuck(o *wal.Options) (gate chan struct{}) {
	gate = make(chan struct{})
	o.WrapBackend = func(b wal.Backend) wal.Backend { return &stuckBackend{b, gate} }
	return gate
}

func TestBusyLaneHoldsAppendsInOrder(t *testing.T) {
	d := durable{dir: t.TempDir(), wal: wal.Options{MaxGroupBytes: 4 << 10, GroupBuffers: 2}}
	gate := stuck(&d.wal)
	b := openBroker(t, options{host: HostConfig{MaxBlockedRequests: 20}}, d)
	stream := b.stream(model.StreamConfig{Name: "s", Durable: true, Shards: 2})
	one, two := stream.Shards()[0], stream.Shards()[1]
	done := make(completion, 100)
	refused := 0
	b.on(one, func(l *core.Loop) {
		for i := range 40 {
			one.Append(l, &Append{Records: record.Append(nil, make([]byte, 1000)), RecordCount: 1, Done: done, Shard: one, Sequence: uint64(i)})
			two.Append(l, &Append{Records: record.Append(nil, make([]byte, 1000)), RecordCount: 1, Done: done, Shard: two, Sequence: uint64(i)})
		}
		check(t, "held", one.Stats().BlockedAppends, 20)
		check(t, "held", two.Stats().BlockedAppends, 20)
	})
	for len(done) > 0 {
		check(t, "outcome before anything is written", (<-done).Outcome, model.Overloaded)
		refused++
	}
	close(gate)
	next := map[*Shard]record.Offset{}
	for range 80 - refused {
		a := b.wait(done)
		check(t, "outcome", a.Outcome, model.Appended)
		check(t, "base", a.BaseOffset, next[a.Shard])
		next[a.Shard]++
	}
	check(t, "records", next[one]+next[two], record.Offset(80-refused))
	if refused == 0 {
		t.Fatal("nothing was refused")
	}
}

// Deleting a stream completes its appends at every stage, and writes the deletion to the lane.
func TestDeletedDurableStream(t *testing.T) {
	d := durable{dir: t.TempDir(), streams: &fakeCatalog{}, wal: wal.Options{MaxGroupBytes: 4 << 10, GroupBuffers: 2}}
	gate := stuck(&d.wal)
	b := openBroker(t, options{}, d)
	s := b.stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	done := make(completion, 100)
	b.on(s, func(l *core.Loop) {
		for range 40 {
			s.Append(l, &Append{Records: record.Append(nil, make([]byte, 1000)), RecordCount: 1, Done: done})
		}
	})
	b.delete("s")
	check(t, "responses", len(done), 40)
	for range 40 {
		check(t, "outcome", (<-done).Outcome, model.StreamDeleted)
	}
	close(gate)
	b.eventually(s, "deleted in the lane", func(*core.Loop) bool { return s.stream.unpurgedShards.Load() == 0 })
	b.on(s, func(*core.Loop) {
		_, known := s.log.lane.Log().End(s.log.id)
		check(t, "known to the lane", known, false)
		next := lane.Writer{Lane: s.log.lane.Lane}
		check(t, "token of the next shard, which reuses index 0", next.Token(lane.TokenAppend), 0)
	})
}
