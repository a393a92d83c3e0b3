// Package shardtest runs event loops, hosts, lanes and streams for the tests of package shard and of the
// packages around it.
package shardtest

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/changelog"
	"felix/broker/internal/shard/disktest"
	"felix/broker/internal/shard/logread"
	"felix/core"
	"felix/core/await"
	"felix/core/pace"
	"felix/fanout"
	"felix/netio/flow"
	"felix/wal"
	"felix/wal/faultfs"
	"felix/wal/record"
)

// A Broker is a test fixture of event loops, their hosts, and streams.
type Broker struct {
	T        testing.TB
	Group    *core.Group
	Slabs    *fanout.SlabPool
	Hosts    []*shard.Host
	Catalog  *Catalog
	Streams  map[uint64]*shard.Stream
	Orphans  []shard.OrphanShard // the result of shard.Recover
	Warnings []string
	Clock    atomic.Int64 // nanoseconds; advanced by the test
	closed   bool
}

// A Catalog holds the stream metadata that survives the restart of a test broker.
type Catalog struct {
	lastID uint64
	byName map[string]*catalogEntry
	all    []*catalogEntry
}

type catalogEntry struct {
	id      uint64
	cfg     model.StreamConfig
	lanes   []uint64
	deleted bool
}

// Options configures the loops and hosts of a Broker.
type Options struct {
	Cores           int
	Host            shard.HostConfig
	MemoryLimit     *flow.MemoryLimit
	SkipOwnerChecks bool              // disables owner checks, which take a microsecond
	Setup           func(*shard.Host) // registers the services of each host; may be nil
}

// Durable configures the lanes of a test broker.
type Durable struct {
	Dir     string
	Lanes   int // per core; 0 means 1, and a negative number means none
	WAL     wal.Options
	Streams *Catalog
}

// OnSimulatedDisk returns a configuration whose lanes are in memory, so that CrashImage can copy them.
func OnSimulatedDisk() Durable {
	return Durable{Dir: "d", Streams: &Catalog{}, WAL: wal.Options{FS: faultfs.New(1 << 30)}}
}

// CrashImage returns d with a copy of its simulated disk, as a crash of the process at this moment would
// leave it. A copy of real files is no substitute, because a lane creates, renames and writes files in the
// background.
func (d Durable) CrashImage() Durable {
	d.WAL.FS = d.WAL.FS.(*faultfs.Disk).CrashProcess()
	return d
}

// New starts a broker without lanes, which stops at the end of the test.
func New(t testing.TB, o Options) *Broker {
	t.Helper()
	return Open(t, o, Durable{Lanes: -1})
}

// Open is like New, but opens lanes and recovers the streams of a Catalog.
func Open(t testing.TB, o Options, d Durable) *Broker {
	t.Helper()
	b := &Broker{T: t, Slabs: fanout.NewSlabPool(fanout.SlabPoolConfig{Limit: o.MemoryLimit}), Catalog: d.Streams}
	b.Clock.Store(int64(time.Second))
	group, err := core.NewGroup(core.Config{
		Cores: max(o.Cores, 1), CheckLoopOwnership: !o.SkipOwnerChecks,
		Now: func() time.Duration { return time.Duration(b.Clock.Load()) },
	})
	if err != nil {
		t.Fatal(err)
	}
	b.Group = group
	o.Host.Slabs = b.Slabs
	lane := uint64(0)
	for _, l := range group.Loops() {
		host := shard.NewHost(l, o.Host)
		if o.Setup != nil {
			o.Setup(host)
		}
		for range cmp.Or(d.Lanes, 1) {
			w := d.WAL
			w.Lane, w.Notify = lane, l.WakeOffCore
			if w.Now == nil {
				w.Now = time.Now
			}
			if w.SegmentBytes == 0 {
				w.SegmentBytes = 4 << 20
			}
			w.ZeroAheadBytes, w.Backend = -1, wal.BackendSync
			opened, recovered, err := wal.Open(filepath.Join(d.Dir, fmt.Sprint("lane-", lane)), w)
			if err != nil {
				t.Fatal(err)
			}
			host.AddLane(lane, opened, recovered)
			lane++
		}
		l.AddPoller(host.LanePoller())
		l.AddPoller(host)
		b.Hosts = append(b.Hosts, host)
	}
	if b.Catalog == nil {
		b.Catalog = &Catalog{}
	}
	for _, k := range b.Catalog.all {
		b.open(k)
	}
	b.Orphans, b.Warnings, _ = shard.Recover(b.Hosts, func(id uint64) *shard.Stream { return b.Streams[id] }, nil)
	group.Start()
	t.Cleanup(func() {
		b.Close()
		await.Discard(group)
	})
	return b
}

// Close shuts the broker down cleanly and returns the lanes' errors. It is idempotent.
func (b *Broker) Close() (err error) {
	if b.closed {
		return nil
	}
	b.closed = true
	for _, h := range b.Hosts {
		err = errors.Join(err, h.CloseOffCore())
	}
	b.Group.Close()
	return err
}

// Publish submits a on the shard's loop and waits for the response.
func (b *Broker) Publish(s *shard.Shard, a *shard.Append) *shard.Append {
	b.T.Helper()
	done := make(Completion, 1)
	a.Shard, a.Done = s, done
	if err := s.Host().Loop().PostOffCore(core.Func(func(l *core.Loop) { s.Append(l, a) })); err != nil {
		b.T.Fatal(err)
	}
	return b.Wait(done)
}

// Wait returns the next completed append.
func (b *Broker) Wait(done Completion) *shard.Append {
	b.T.Helper()
	select {
	case a := <-done:
		return a
	case <-time.After(30 * time.Second):
		b.T.Fatal("no response within 30 s")
		return nil
	}
}

// Eventually polls f on the loop of s until it returns true.
func (b *Broker) Eventually(s *shard.Shard, what string, f func(l *core.Loop) bool) {
	b.T.Helper()
	await.Poller{Timeout: 30 * time.Second}.Until(b.T, what, func() (ok bool) {
		b.On(s, func(l *core.Loop) { ok = f(l) })
		return ok
	})
}

// CheckNoSlabs frees the rings of a closed broker and checks that no slab has leaked.
func CheckNoSlabs(t testing.TB, b *Broker) {
	t.Helper()
	for _, s := range b.Streams {
		for _, sh := range s.Shards() {
			sh.Ring().Free()
		}
	}
	if held := b.Slabs.InUseBytes(); held != 0 {
		t.Errorf("%d bytes of slabs are held", held)
	}
}

// Stream returns the stream named in cfg, creating it if necessary.
func (b *Broker) Stream(cfg model.StreamConfig) *shard.Stream {
	b.T.Helper()
	if k := b.Catalog.byName[cfg.Name]; k != nil {
		return b.Streams[k.id]
	}
	cfg.Shards = max(cfg.Shards, 1)
	b.Catalog.lastID++
	k := &catalogEntry{id: b.Catalog.lastID, cfg: cfg}
	var lanes []uint64
	for _, h := range b.Hosts {
		lanes = append(lanes, h.LaneIDs()...)
	}
	for i := range cfg.Shards {
		if cfg.Durable {
			k.lanes = append(k.lanes, lanes[(int(k.id)+int(i))%len(lanes)])
		}
	}
	if b.Catalog.byName == nil {
		b.Catalog.byName = make(map[string]*catalogEntry)
	}
	b.Catalog.byName[cfg.Name], b.Catalog.all = k, append(b.Catalog.all, k)
	return b.open(k)
}

func (b *Broker) open(k *catalogEntry) *shard.Stream {
	s := shard.NewStream(k.id, k.cfg)
	if k.deleted {
		s.MarkDeleted()
	} else {
		s.Open(b.Hosts, k.lanes)
	}
	if b.Streams == nil {
		b.Streams = make(map[uint64]*shard.Stream)
	}
	b.Streams[k.id] = s
	return s
}

// Delete deletes a stream and waits for its shards.
func (b *Broker) Delete(name string) {
	b.T.Helper()
	k := b.Catalog.byName[name]
	k.deleted = true
	delete(b.Catalog.byName, name)
	b.Streams[k.id].MarkDeleted()
	if err := b.Streams[k.id].Close(b.T.Context()); err != nil {
		b.T.Fatal(err)
	}
}

// Advance moves the clock forward and wakes every loop.
func (b *Broker) Advance(d time.Duration) {
	b.Clock.Add(int64(d))
	for _, l := range b.Group.Loops() {
		l.WakeOffCore()
	}
}

// On runs f on the loop of s and waits for the end of that loop pass, so that records appended by f
// have been delivered.
func (b *Broker) On(s *shard.Shard, f func(l *core.Loop)) {
	b.T.Helper()
	done := make(chan struct{})
	post := func(f core.Func) {
		if err := s.Host().Loop().PostOffCore(f); err != nil {
			b.T.Fatal(err)
		}
	}
	post(func(l *core.Loop) { f(l); done <- struct{}{} })
	<-done
	post(func(*core.Loop) { done <- struct{}{} })
	<-done
	// the second task may have run in the same pass as the first
	post(func(*core.Loop) { done <- struct{}{} })
	<-done
}

// Append submits a on the shard's loop and returns it after the loop pass.
func (b *Broker) Append(s *shard.Shard, a *shard.Append) *shard.Append {
	b.T.Helper()
	done := make(Completion, 1)
	a.Shard, a.Done = s, done
	b.On(s, func(l *core.Loop) { s.Append(l, a) })
	select {
	case <-done:
	default:
	}
	return a
}

// Completion is a Completer that sends completed appends to a channel.
type Completion chan *shard.Append

func (c Completion) OnAppended(_ *core.Loop, a *shard.Append) { c <- a }

// Records returns count encoded records from offset base. Each payload starts with its offset.
func Records(base record.Offset, count int) []byte {
	var b []byte
	for i := range count {
		o := base + record.Offset(i)
		b = record.Append(b, append(binary.BigEndian.AppendUint64(nil, uint64(o)), strings.Repeat("y", int(o%50))...))
	}
	return b
}

// Payloads returns a batch of the given payloads.
func Payloads(list ...string) *shard.Append {
	a := &shard.Append{RecordCount: uint32(len(list))}
	for _, p := range list {
		a.Records = record.Append(a.Records, []byte(p))
	}
	return a
}

// Check reports an error unless got equals want.
func Check[T comparable](t testing.TB, what string, got, want T) {
	t.Helper()
	if got != want {
		// not Fatalf, because Check also runs on loops
		t.Errorf("%s: got %v, want %v", what, got, want)
	}
}

// Iterations returns the number of iterations for a randomized test: short with the -short flag,
// long with FELIX_TEST_LONG=1, and normal otherwise.
func Iterations(short, normal, long uint64) uint64 {
	switch {
	case testing.Short():
		return short
	case os.Getenv("FELIX_TEST_LONG") == "1":
		return long
	}
	return normal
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

// Stuck stalls the lane's disk writes until the returned gate is closed.
func Stuck(o *wal.Options) (gate chan struct{}) {
	gate = make(chan struct{})
	o.WrapBackend = func(b wal.Backend) wal.Backend { return &stuckBackend{b, gate} }
	return gate
}

// Fill publishes records up to an offset.
func (b *Broker) Fill(s *shard.Shard, from, to record.Offset) {
	b.T.Helper()
	for from < to {
		n := min(int(to-from), 1000)
		a := b.Publish(s, &shard.Append{Records: Records(from, n), RecordCount: uint32(n)})
		if a.Outcome != model.Appended || a.BaseOffset != from {
			b.T.Fatalf("publish: %v at %d", a.Outcome, a.BaseOffset)
		}
		from += record.Offset(n)
	}
}

// PublishPipelined appends the batches that next returns without waiting between them, so that they
// share commit groups.
func (b *Broker) PublishPipelined(batches int, next func(i int) *shard.Append) {
	b.T.Helper()
	done := make(Completion, batches)
	err := b.Hosts[0].Loop().PostOffCore(core.Func(func(l *core.Loop) {
		for i := range batches {
			a := next(i)
			a.Done = done
			a.Shard.Append(l, a)
		}
	}))
	Check(b.T, "post", err, nil)
	for range batches {
		Check(b.T, "outcome", b.Wait(done).Outcome, model.Appended)
	}
}

// OpenSlow starts a broker on the disk. Its rings are small, so nearly all records are read from the log.
func OpenSlow(t *testing.T, d *disktest.SlowDisk, streams *Catalog, setup func(*shard.Host)) *Broker {
	o := Options{SkipOwnerChecks: true, Host: shard.HostConfig{NowMicros: func() int64 { return time.Now().UnixMicro() }}}
	o.Host.Limits = fanout.Limits{RingRecords: 1, MinRecords: 1, RingBytes: 4096}
	o.Setup = setup
	b := Open(t, o, Durable{Dir: "data", WAL: wal.Options{FS: d.Disk}, Streams: streams})
	t.Cleanup(d.ReleaseAll)
	return b
}

// HoldReads keeps the small disk reads of s waiting until release is called.
func HoldReads(s *shard.Shard) (release func()) {
	var turns []func()
	for range logread.Small.Limits().SlotsPerOwner {
		turns = append(turns, s.Log().Acquire(logread.Small))
	}
	return func() {
		for _, endTurn := range turns {
			endTurn()
		}
	}
}

// TenantStream returns a durable stream or cache whose writes wait for no fsync.
func (b *Broker) TenantStream(tenant, name string, kind model.Kind, shards uint32) *shard.Stream {
	return b.Stream(model.StreamConfig{
		Tenant: tenant, Name: name, Kind: kind, Shards: shards, Durable: true, FsyncMode: wal.Periodic,
	})
}

// Shrink waits until the changelog of s has freed its unused capacity.
func (b *Broker) Shrink(s *shard.Shard) {
	b.T.Helper()
	b.On(s, func(*core.Loop) {})
	b.Advance(changelog.ShrinkInterval)
	b.Eventually(s, "the changelog shrinks", func(*core.Loop) bool { return !s.Changelog().Stats().AwaitsShrink })
}

// FillBatch publishes count records in one batch and waits until groups can claim them.
func (b *Broker) FillBatch(s *shard.Shard, count int) {
	b.T.Helper()
	a := b.Publish(s, &shard.Append{Records: Records(0, count), RecordCount: uint32(count)})
	b.Eventually(s, "the records are delivered", func(*core.Loop) bool {
		return s.Stats().Delivered == a.BaseOffset+record.Offset(count)
	})
}

// IdleDurable returns a host with one lane whose loop never runs. pass runs one loop pass; with
// wait, it first waits for a notification from the lane.
func IdleDurable(
	t testing.TB, cfg shard.HostConfig, mode wal.Mode, shards uint32,
) (h *shard.Host, s *shard.Stream, pass func(wait bool)) {
	t.Helper()
	group, err := core.NewGroup(core.Config{Cores: 1, Now: func() time.Duration { return 0 }})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(group.Close)
	cfg.Slabs = fanout.NewSlabPool(fanout.SlabPoolConfig{})
	l := group.Loop(0)
	h = shard.NewHost(l, cfg)
	notified := make(chan struct{}, 1)
	lane, recovered, err := wal.Open(t.TempDir(), wal.Options{Now: time.Now, SegmentBytes: 256 << 20, Notify: func() {
		pace.Wake(notified)
	}})
	if err != nil {
		t.Fatal(err)
	}
	h.AddLane(0, lane, recovered)
	t.Cleanup(func() {
		if err := h.CloseLanes(l); err != nil {
			t.Error(err)
		}
		h.Reads().Wait()
	})
	s = shard.NewStream(1, model.StreamConfig{Shards: shards, Durable: true, FsyncMode: mode})
	s.Open([]*shard.Host{h}, make([]uint64, shards))
	lanes := h.LanePoller()
	return h, s, func(wait bool) {
		if wait {
			<-notified
		}
		lanes.Poll(l)
		h.Poll(l)
	}
}

// Trim moves the start of the log of s. Like TrimOffCore, it returns once disk reads see the new start.
func (b *Broker) Trim(s *shard.Shard, start record.Offset) {
	b.T.Helper()
	b.Eventually(s, "the start of the log moves", func(l *core.Loop) bool {
		shard.TrimForTest(l, s, start)
		visibleStart := s.Log().HistoryBounds().Start
		return visibleStart == start
	})
}
