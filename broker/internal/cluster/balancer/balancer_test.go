package balancer

import (
	"context"
	"fmt"
	"log/slog"
	"math"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/cache"
	"felix/broker/internal/catalog"
	"felix/broker/internal/cluster"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/inspect"
	"felix/core"
	"felix/fanout"
	"felix/replicate/balance"
	"felix/wal"
	"felix/wal/record"
)

// A fixture is a standalone broker with two cores and no mover, so a move runs until it is cancelled.
type fixture struct {
	*Balancer
	t       *testing.T
	catalog *catalog.Catalog
	lanes   []catalog.Lane
	now     time.Duration
	isOff   bool
}

func (f *fixture) must(err error) {
	f.t.Helper()
	if err != nil {
		f.t.Fatal(err)
	}
}

func newFixture(t *testing.T) *fixture {
	f := &fixture{t: t}
	start := time.Now()
	group, err := core.NewGroup(core.Config{Cores: 2, Now: func() time.Duration { return time.Since(start) }})
	f.must(err)
	slabs, dir := fanout.NewSlabPool(fanout.SlabPoolConfig{}), t.TempDir()
	var hosts []*shard.Host
	for i, l := range group.Loops() {
		host := shard.NewHost(l, shard.HostConfig{Slabs: slabs})
		cache.Register(host)
		log, recovered, err := wal.Open(filepath.Join(dir, fmt.Sprint(i)), wal.Options{
			Lane: uint64(i), Now: time.Now, Notify: l.WakeOffCore, SegmentBytes: 1 << 20, ZeroAheadBytes: -1,
			ReserveBytes: 1, Backend: wal.BackendSync,
		})
		f.must(err)
		host.AddLane(uint64(i), log, recovered)
		f.lanes = append(f.lanes, catalog.Lane{ID: uint64(i), LogID: recovered.LogID})
		l.AddPoller(host.LanePoller())
		l.AddPoller(host)
		hosts = append(hosts, host)
	}
	f.catalog = catalog.New(catalog.Config{Hosts: hosts})
	group.Start()
	t.Cleanup(func() {
		for _, h := range hosts {
			f.must(h.CloseOffCore())
		}
		group.Close()
	})
	f.setRetiring(false)
	node := cluster.NewLocalNode(cluster.LocalConfig{Catalog: f.catalog, Hosts: hosts})
	f.Balancer = New(Config{
		Catalog: f.catalog, Hosts: hosts, Log: slog.New(slog.DiscardHandler),
		Node:    node,
		Disk:    func() (int64, int64, error) { return 1 << 39, 1 << 40, nil },
		Enabled: func() bool { return !f.isOff },
		Elapsed: func() time.Duration { return f.now },
	})
	node.SetHandlers(Method.Handler(f.Handle))
	return f
}

// setRetiring sets the mark of lane 1.
func (f *fixture) setRetiring(retiring bool) {
	second := f.lanes[1]
	second.Retiring = retiring
	f.must(f.catalog.Lanes.Set(f.t.Context(), []catalog.Lane{f.lanes[0], second}))
}

func (f *fixture) createStream() *shard.Stream {
	config := model.StreamConfig{Tenant: "t", Namespace: "n", Name: "s", Shards: 4, Durable: true}
	f.must(f.catalog.CreateStreamWithParents(f.t.Context(), config))
	s, err := f.catalog.Streams.Get("t", "n", "s")
	f.must(err)
	return s
}

// createUnevenStream creates a stream whose four shards are all in lane 0.
func (f *fixture) createUnevenStream() *shard.Stream {
	f.setRetiring(true)
	defer f.setRetiring(false)
	return f.createStream()
}

// wantMovesAfter runs the rounds of the given time, and checks the number of running moves.
func (f *fixture) wantMovesAfter(d time.Duration, want int) {
	f.t.Helper()
	for range d / roundInterval {
		f.now += roundInterval
		f.round(f.t.Context())
	}
	if moves := f.catalog.Moves.Running(); len(moves) != want {
		f.t.Fatalf("at %v the moves are %v, want %d", f.now, moves, want)
	}
}

func (f *fixture) cancelMoves() {
	for _, m := range f.catalog.Moves.Running() {
		_, err := f.catalog.Moves.Cancel(f.t.Context(), m.Stream, m.Shard, m.Generation, "test")
		f.must(err)
	}
}

func TestEvenStreamRestsUntilItsLaneRetires(t *testing.T) {
	f := newFixture(t)
	f.createStream()
	f.wantMovesAfter(time.Minute, 0)
	if s := f.Status(); !s.AtRest || s.Faults != nil {
		t.Errorf("status is %+v", s)
	}
	f.setRetiring(true)
	f.wantMovesAfter(2*time.Second, 2)
}

func TestImbalanceIsReportedWhileTheBalancerIsOff(t *testing.T) {
	f := newFixture(t)
	f.createUnevenStream()
	f.isOff = true
	f.wantMovesAfter(reportAfter+5*time.Second, 0)
	const want = `core 0 leads 4 shards of stream "t/n/s", and core 1 leads 0; no shard moves, because the setting`
	if faults := f.Status().Faults; len(faults) != 1 || !strings.Contains(faults[0].Text, want) {
		t.Errorf("faults are %+v", faults)
	}
	f.isOff = false
	f.wantMovesAfter(time.Minute, 2)
}

func TestPauseStopsNewMovesAndWaitsForRunningMoves(t *testing.T) {
	f := newFixture(t)
	f.createUnevenStream()
	resume := f.Pause(t.Context())
	f.wantMovesAfter(time.Minute, 0)
	resume()
	f.wantMovesAfter(time.Minute, 2)

	ctx, cancel := context.WithTimeout(t.Context(), 2*pausePollInterval)
	defer cancel()
	f.Pause(ctx)
	if ctx.Err() == nil {
		t.Error("Pause has returned while two moves were running")
	}
}

func TestFailedMovesAreRetriedLater(t *testing.T) {
	f := newFixture(t)
	f.createUnevenStream()
	f.wantMovesAfter(2*time.Second, 2)
	f.cancelMoves()
	f.wantMovesAfter(failureBackoff, 0)
	f.wantMovesAfter(3*time.Second, 2)
}

func TestManualMoveHoldsTheStream(t *testing.T) {
	f := newFixture(t)
	_, err := f.catalog.Moves.Start(t.Context(), catalog.MoveRequest{Stream: f.createUnevenStream(), ToLane: 1})
	f.must(err)
	f.wantMovesAfter(time.Minute, 1)
	f.cancelMoves()
	f.wantMovesAfter(manualMoveHold, 0)
	f.wantMovesAfter(5*time.Second, 2)
}

func TestInMemoryShardIsHeldUnlessItIsEmpty(t *testing.T) {
	f := newFixture(t)
	f.wantMovesAfter(2*time.Second, 0)
	stream := shard.NewStream(99, model.StreamConfig{Shards: 3})
	for i := range 2 {
		at := f.now + time.Duration(i)
		f.historyOf(stream).shard(0).update(inspect.Load{}, at)
		f.historyOf(stream).shard(1).update(inspect.Load{HasVolatileData: true}, at)
		f.historyOf(stream).shard(2).update(inspect.Load{Writes: uint64(i)}, at)
	}
	streams := []catalog.StreamLanes{{Stream: stream, LaneIDs: []uint64{0, 0, 0}}}
	for _, isFresh := range []bool{false, true} {
		for i, s := range f.buildInput(streams, nil, isFresh).Streams[0].Shards {
			if isHeld := s.Mobility == balance.Held; isHeld != (i > 0 || !isFresh) {
				t.Errorf("shard %d has mobility %d; fresh measurement: %v", i, s.Mobility, isFresh)
			}
		}
	}
}

func TestTrafficIsSmoothedAndIgnoresOffsetJumps(t *testing.T) {
	var s shardHistory
	const rate = 1000 * (100 + writeOverheadBytes)
	load := inspect.Load{MeanWriteBytes: 100}
	for second := range 300 {
		load.Writes += 1000
		if second == 290 {
			load.Writes += uint64(record.OffsetsPerGeneration)
		}
		s.update(load, time.Duration(second+1)*time.Second)
		if second == 2 && s.traffic > rate/10 {
			t.Errorf("traffic is %.0f after two seconds at %d", s.traffic, rate)
		}
	}
	if math.Abs(s.traffic-rate) > rate/100 {
		t.Errorf("traffic is %.0f, want %d", s.traffic, rate)
	}
}
