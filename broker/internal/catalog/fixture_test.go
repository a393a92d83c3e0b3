package catalog

import (
	"errors"
	"fmt"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"go.uber.org/goleak"

	"felix/broker/internal/base/model"
	"felix/broker/internal/cache"
	"felix/broker/internal/shard"
	"felix/core"
	"felix/fanout"
	"felix/wal"
	"felix/wal/record"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// A memoryJournal is an in-memory Journal that survives restarts of a fixture.
type memoryJournal struct {
	mu      sync.Mutex
	entries [][]byte
	fail    error
}

func (j *memoryJournal) Append(_ uint64, entry []byte) error {
	j.mu.Lock()
	defer j.mu.Unlock()
	if j.fail != nil {
		return j.fail
	}
	j.entries = append(j.entries, entry)
	return nil
}

// A fixture wires up event loops, hosts and a catalog, as package broker does.
type fixture struct {
	t       testing.TB
	dir     string // directory of the lanes; empty means no write-ahead log
	fs      wal.FS // nil means the real file system
	lanes   int    // per core; 0 means 1
	cores   int
	journal *memoryJournal

	*Catalog
	group *core.Group
	hosts []*shard.Host
}

// start starts the fixture. It may be called again after stop to simulate a restart.
func (f *fixture) start(cfg Config) *fixture {
	f.t.Helper()
	started := time.Now()
	group, err := core.NewGroup(core.Config{Cores: max(f.cores, 1), CheckLoopOwnership: true, Now: func() time.Duration { return time.Since(started) }})
	if err != nil {
		f.t.Fatal(err)
	}
	if f.journal != nil {
		cfg.Journal = f.journal
		if cfg.State, err = Replay(f.journal.entries); err != nil {
			f.t.Fatal(err)
		}
	}
	f.group, f.hosts = group, nil
	slabs := fanout.NewSlabPool(fanout.SlabPoolConfig{})
	var lanes []Lane
	for _, l := range group.Loops() {
		host := shard.NewHost(l, shard.HostConfig{Slabs: slabs})
		cache.Register(host)
		for range max(f.lanes, 1) {
			if f.dir == "" {
				continue
			}
			id := uint64(len(lanes))
			lane, recovered, err := wal.Open(filepath.Join(f.dir, fmt.Sprint(id)), wal.Options{
				Lane: id, Now: time.Now, Notify: l.WakeOffCore, SegmentBytes: 1 << 20, ZeroAheadBytes: -1, Backend: wal.BackendSync,
				FS: f.fs,
			})
			if err != nil {
				f.t.Fatal(err)
			}
			host.AddLane(id, lane, recovered)
			lanes = append(lanes, Lane{ID: id, LogID: recovered.LogID})
		}
		l.AddPoller(host.LanePoller())
		l.AddPoller(host)
		f.hosts = append(f.hosts, host)
	}
	cfg.Hosts = f.hosts
	f.Catalog = New(cfg)
	if f.journal != nil && len(cfg.State.Lanes()) == 0 {
		if err := f.Lanes.Set(f.t.Context(), lanes); err != nil {
			f.t.Fatal(err)
		}
	}
	group.Start()
	f.t.Cleanup(f.stop)
	return f
}

func (f *fixture) stop() {
	if f.group == nil {
		return
	}
	for _, h := range f.hosts {
		if err := h.CloseOffCore(); err != nil {
			f.t.Error(err)
		}
	}
	f.group.Close()
	f.group = nil
}

// createStream creates a stream in tenant t and namespace n.
func (f *fixture) createStream(cfg model.StreamConfig) *shard.Stream {
	f.t.Helper()
	cfg.Tenant, cfg.Namespace = "t", "n"
	return f.createStreamIn(cfg)
}

func (f *fixture) createStreamIn(cfg model.StreamConfig) *shard.Stream {
	f.t.Helper()
	_, _, err1 := f.CreateTenant(f.t.Context(), cfg.Tenant, "")
	_, _, err2 := f.CreateNamespace(f.t.Context(), cfg.Tenant, cfg.Namespace, "")
	s, _, err3 := f.CreateStream(f.t.Context(), cfg)
	if err := errors.Join(err1, err2, err3); err != nil {
		f.t.Fatal(err)
	}
	return s
}

// runOnLoop runs g on the event loop that owns s and waits for it.
func (f *fixture) runOnLoop(s *shard.Shard, g func(l *core.Loop)) {
	f.t.Helper()
	done := make(chan struct{})
	if err := f.group.Loop(s.Owner()).PostOffCore(core.Func(func(l *core.Loop) { g(l); close(done) })); err != nil {
		f.t.Fatal(err)
	}
	<-done
}

type completion chan *shard.Append

func (c completion) OnAppended(_ *core.Loop, a *shard.Append) { c <- a }

// publish appends n records and returns the outcome.
func (f *fixture) publish(s *shard.Shard, n int) model.Outcome {
	f.t.Helper()
	done := make(completion, 1)
	a := &shard.Append{Shard: s, RecordCount: uint32(n), Done: done}
	for range n {
		a.Records = record.Append(a.Records, []byte("x"))
	}
	f.runOnLoop(s, func(l *core.Loop) { s.Append(l, a) })
	return (<-done).Outcome
}

// endOffset returns the offset after the last committed record of s.
func (f *fixture) endOffset(s *shard.Shard) (end record.Offset) {
	f.runOnLoop(s, func(*core.Loop) { end = s.Stats().Committed })
	return end
}

func check[T comparable](t testing.TB, label string, got, want T) {
	t.Helper()
	if got != want {
		// Not Fatalf, because check also runs on event loops.
		t.Errorf("%s: got %v, want %v", label, got, want)
	}
}
