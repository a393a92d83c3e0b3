package shard

import (
	"encoding/binary"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"go.uber.org/goleak"

	"felix/broker/internal/base/model"
	"felix/core"
	"felix/core/await"
	"felix/fanout"
	"felix/netio/flow"
	"felix/wal/record"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// A broker is a test fixture of event loops, their hosts, and streams.
type broker struct {
	t        testing.TB
	group    *core.Group
	slabs    *fanout.SlabPool
	hosts    []*Host
	catalog  *fakeCatalog
	streams  map[uint64]*Stream
	orphans  []OrphanShard // the result of Recover
	warnings []string
	clock    atomic.Int64 // nanoseconds; advanced by the test
	closed   bool         // only for brokers with lanes
}

// A fakeCatalog holds the stream metadata that survives the restart of a test broker.
type fakeCatalog struct {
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

type options struct {
	cores           int
	host            HostConfig
	memoryLimit     *flow.MemoryLimit
	skipOwnerChecks bool // disables owner checks, which take a microsecond
}

func newBroker(t testing.TB, o options) *broker {
	t.Helper()
	b := &broker{t: t, slabs: fanout.NewSlabPool(fanout.SlabPoolConfig{Limit: o.memoryLimit})}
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
	for _, l := range group.Loops() {
		host := NewHost(l, o.host)
		l.AddPoller(host)
		b.hosts = append(b.hosts, host)
	}
	group.Start()
	t.Cleanup(func() {
		group.Close()
		await.Discard(group)
	})
	return b
}

// stream returns the stream named in cfg, creating it if necessary.
func (b *broker) stream(cfg model.StreamConfig) *Stream {
	b.t.Helper()
	if b.catalog == nil {
		b.catalog = &fakeCatalog{}
	}
	if k := b.catalog.byName[cfg.Name]; k != nil {
		return b.streams[k.id]
	}
	cfg.Shards = max(cfg.Shards, 1)
	b.catalog.lastID++
	k := &catalogEntry{id: b.catalog.lastID, cfg: cfg}
	var lanes []uint64
	for _, h := range b.hosts {
		lanes = append(lanes, h.LaneIDs()...)
	}
	for i := range cfg.Shards {
		if cfg.Durable {
			k.lanes = append(k.lanes, lanes[(int(k.id)+int(i))%len(lanes)])
		}
	}
	if b.catalog.byName == nil {
		b.catalog.byName = make(map[string]*catalogEntry)
	}
	b.catalog.byName[cfg.Name], b.catalog.all = k, append(b.catalog.all, k)
	return b.open(k)
}

func (b *broker) open(k *catalogEntry) *Stream {
	s := NewStream(k.id, k.cfg)
	if k.deleted {
		s.MarkDeleted()
	} else {
		s.Open(b.hosts, k.lanes)
	}
	if b.streams == nil {
		b.streams = make(map[uint64]*Stream)
	}
	b.streams[k.id] = s
	return s
}

// delete deletes a stream and waits for its shards.
func (b *broker) delete(name string) {
	b.t.Helper()
	k := b.catalog.byName[name]
	k.deleted = true
	delete(b.catalog.byName, name)
	b.streams[k.id].MarkDeleted()
	if err := b.streams[k.id].Close(b.t.Context()); err != nil {
		b.t.Fatal(err)
	}
}

// advance moves the clock forward and wakes every loop.
func (b *broker) advance(d time.Duration) {
	b.clock.Add(int64(d))
	for _, l := range b.group.Loops() {
		l.WakeOffCore()
	}
}

// rereadWallClock makes later records of s get the current value of HostConfig.NowMicros. A loop caches that value
// until a pass begins at a new time, and the pass in progress could still accept a publish.
func (b *broker) rereadWallClock(s *Shard) {
	b.t.Helper()
	b.advance(1)
	b.on(s, func(*core.Loop) {})
}

// on runs f on the loop of s and waits for the end of that loop pass, so that records appended by f
// have been delivered.
func (b *broker) on(s *Shard, f func(l *core.Loop)) {
	b.t.Helper()
	done := make(chan struct{})
	post := func(f core.Func) {
		if err := s.host.loop.PostOffCore(f); err != nil {
			b.t.Fatal(err)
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

// append submits a on the shard's loop and returns it after the loop pass.
func (b *broker) append(s *Shard, a *Append) *Append {
	b.t.Helper()
	done := make(completion, 1)
	a.Shard, a.Done = s, done
	b.on(s, func(l *core.Loop) { s.Append(l, a) })
	select {
	case <-done:
	default:
	}
	return a
}

// completion is a Completer that sends completed appends to a channel.
type completion chan *Append

func (c completion) OnAppended(_ *core.Loop, a *Append) { c <- a }

// records returns count encoded records from offset base. Each payload starts with its offset.
func records(base record.Offset, count int) []byte {
	var b []byte
	for i := range count {
		o := base + record.Offset(i)
		b = record.Append(b, append(binary.BigEndian.AppendUint64(nil, uint64(o)), strings.Repeat("y", int(o%50))...))
	}
	return b
}

// payloads returns a batch of the given payloads.
func payloads(list ...string) *Append {
	a := &Append{RecordCount: uint32(len(list))}
	for _, p := range list {
		a.Records = record.Append(a.Records, []byte(p))
	}
	return a
}

func check[T comparable](t testing.TB, what string, got, want T) {
	t.Helper()
	if got != want {
		// not Fatalf, because check also runs on loops
		t.Errorf("%s: got %v, want %v", what, got, want)
	}
}

// fill publishes records up to an offset.
func (b *broker) fill(s *Shard, from, to record.Offset) {
	b.t.Helper()
	for from < to {
		n := min(int(to-from), 1000)
		if a := b.publish(s, &Append{Records: records(from, n), RecordCount: uint32(n)}); a.Outcome != model.Appended || a.BaseOffset != from {
			b.t.Fatalf("publish: %v at %d", a.Outcome, a.BaseOffset)
		}
		from += record.Offset(n)
	}
}
