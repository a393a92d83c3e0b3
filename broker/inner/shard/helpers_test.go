package shard

import (
	"encoding/binary"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"go.uber.org/goleak"

	"felix/core"
	"felix/fanout"
	"felix/wal/record"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// A broker is loops, hosts and the streams on them.
type broker struct {
	t       testing.TB
	group   *core.Group
	slabs   *fanout.SlabPool
	hosts   []*Host
	shelf   *shelf
	streams map[uint64]*Stream
	orphans []Orphan // what Recover returned
	notices []string
	clock   atomic.Int64 // nanoseconds; moved by the test
	closed  bool         // of brokers with lanes
}

// A shelf is what a catalog would know of streams. It outlives brokers.
type shelf struct {
	lastID uint64
	byName map[string]*kept
	all    []*kept
}

type kept struct {
	id      uint64
	cfg     StreamConfig
	lanes   []uint64
	deleted bool
}

type options struct {
	cores   int
	host    HostConfig
	unowned bool // no owner checks: they take a microsecond
}

func newBroker(t testing.TB, o options) *broker {
	t.Helper()
	b := &broker{t: t, slabs: fanout.NewSlabPool(fanout.SlabPoolConfig{})}
	b.clock.Store(int64(time.Second))
	group, err := core.NewGroup(core.Config{
		Cores: max(o.cores, 1), CheckOwner: !o.unowned,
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
	t.Cleanup(group.Close)
	return b
}

// stream returns the stream of that name, created where there is none.
func (b *broker) stream(cfg StreamConfig) *Stream {
	b.t.Helper()
	if b.shelf == nil {
		b.shelf = &shelf{}
	}
	if k := b.shelf.byName[cfg.Name]; k != nil {
		return b.streams[k.id]
	}
	cfg.Shards = max(cfg.Shards, 1)
	b.shelf.lastID++
	k := &kept{id: b.shelf.lastID, cfg: cfg}
	var lanes []uint64
	for _, h := range b.hosts {
		lanes = append(lanes, h.LaneIDs()...)
	}
	for i := range cfg.Shards {
		if cfg.Durable {
			k.lanes = append(k.lanes, lanes[(int(k.id)+int(i))%len(lanes)])
		}
	}
	if b.shelf.byName == nil {
		b.shelf.byName = make(map[string]*kept)
	}
	b.shelf.byName[cfg.Name], b.shelf.all = k, append(b.shelf.all, k)
	return b.open(k)
}

func (b *broker) open(k *kept) *Stream {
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
	k := b.shelf.byName[name]
	k.deleted = true
	delete(b.shelf.byName, name)
	b.streams[k.id].MarkDeleted()
	if err := b.streams[k.id].Close(b.t.Context()); err != nil {
		b.t.Fatal(err)
	}
}

// advance moves the clock and has every loop look at it.
func (b *broker) advance(d time.Duration) {
	b.clock.Add(int64(d))
	for _, l := range b.group.Loops() {
		l.WakeOffCore()
	}
}

// on runs f on the loop of s and returns when the pass it ran in is over, so that what it appended has been offered.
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
	post(func(*core.Loop) { done <- struct{}{} }) // the second may have been in the same pass as the first
	<-done
}

// append appends on the shard's loop and returns the answer.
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

// completion is a Completer that hands on what is done.
type completion chan *Append

func (c completion) OnAppended(_ *core.Loop, a *Append) { c <- a }

// records returns count records that begin with their offset, the first of which is base.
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
	a := &Append{Count: uint32(len(list))}
	for _, p := range list {
		a.Records = record.Append(a.Records, []byte(p))
	}
	return a
}

func check[T comparable](t testing.TB, what string, got, want T) {
	t.Helper()
	if got != want {
		t.Errorf("%s: got %v, want %v", what, got, want) // not Fatalf: it is called on loops, too
	}
}
