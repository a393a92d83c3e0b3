package continuous

import (
	"context"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"felix/broker/internal/backup"
	"felix/broker/internal/backup/cut"
	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
	"felix/broker/internal/cluster"
	"felix/broker/internal/objstore/bucket"
	"felix/broker/internal/objstore/storetest"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/shardtest"
	"felix/core"
	"felix/fanout"
	"felix/wal"
	"felix/wal/faultfs"
	"felix/wal/record"
)

// testInterval is the time between two rounds of a fixture.
const testInterval = 10 * time.Second

// A fixture runs the Archiver of a standalone broker on the virtual clock. The broker has two lanes on a simulated
// disk, each with one shard of a stream. The fixture implements Ownership.
type fixture struct {
	*Archiver
	t      *testing.T
	ctx    context.Context // ends a test that makes no progress
	store  *storetest.Store
	hosts  []*shard.Host
	names  *catalog.Catalog
	shards []*shard.Shard // by lane
	stop   func()

	lacksLeader [2]atomic.Bool // by lane

	mu       sync.Mutex
	timeline bucket.Timeline
	ownerErr error
}

func withFixture(t *testing.T, test func(*fixture)) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), 2*time.Hour)
		defer cancel()
		f := &fixture{t: t, ctx: ctx, store: storetest.Memory(t), timeline: testTimeline}
		f.openBroker()
		f.start()
		defer func() { f.stop() }()
		test(f)
	})
}

func newMonotonicClock() func() time.Duration {
	start := time.Now()
	return func() time.Duration { return time.Since(start) }
}

// openBroker creates a broker without records.
func (f *fixture) openBroker() {
	group, err := core.NewGroup(core.Config{Cores: 2, Now: newMonotonicClock()})
	f.must(err)
	slabs, disk := fanout.NewSlabPool(fanout.SlabPoolConfig{}), faultfs.New(1<<30)
	var hosts []*shard.Host
	var lanes []catalog.Lane
	for i, l := range group.Loops() {
		id := uint64(i)
		log, recovered, err := wal.Open(fmt.Sprint("lane-", id), wal.Options{
			Lane: id, FS: disk, Now: time.Now, Notify: l.WakeOffCore, SegmentBytes: 4 << 20, ZeroAheadBytes: -1,
			Backend: wal.BackendSync,
		})
		f.must(err)
		host := shard.NewHost(l, shard.HostConfig{Slabs: slabs})
		host.AddLane(id, log, recovered)
		l.AddPoller(host.LanePoller())
		l.AddPoller(host)
		hosts = append(hosts, host)
		lanes = append(lanes, catalog.Lane{ID: id, LogID: recovered.LogID})
	}
	f.hosts = hosts
	f.names = catalog.New(catalog.Config{Hosts: hosts})
	group.Start()
	f.t.Cleanup(func() {
		for _, host := range hosts {
			f.must(host.CloseOffCore())
		}
		group.Close()
	})
	f.must(f.names.Lanes.Set(f.ctx, lanes))
	config := model.StreamConfig{Tenant: "t", Namespace: "n", Name: "orders", Durable: true, Shards: 2}
	f.must(f.names.CreateStreamWithParents(f.ctx, config))
	f.shards = make([]*shard.Shard, len(lanes))
	for _, s := range f.names.Streams.Resolve([]byte("t"), []byte("n"), []byte("orders")).Shards() {
		f.shards[s.LaneID()] = s
	}
}

// start runs a new Archiver, and waits until its first round has ended or is blocked.
func (f *fixture) start() {
	elapsed := newMonotonicClock()
	node := cluster.NewLocalNode(cluster.LocalConfig{Catalog: f.names, Hosts: f.hosts})
	cuts := cut.New(cut.Config{
		Catalog: f.names, Hosts: f.hosts, Node: node, Random: rand.Uint64, Elapsed: elapsed,
	})
	node.SetHandlers(cuts.Handlers()...)
	a := New(Config{
		Settings: bucket.Settings{BackupInterval: testInterval, BackupRetention: time.Hour}.WithDefaults(),
		Store:    f.store, Ownership: f, Catalog: f.names, Node: node, Cuts: cuts,
		ObjectBytes: 1 << 10, Random: rand.Uint64, Now: time.Now, Elapsed: elapsed, Log: slog.New(slog.DiscardHandler),
	})
	a.uploader.findLeaderLog = func(ctx context.Context, lane uint64) *wal.Lane {
		if f.lacksLeader[lane].Load() {
			return nil
		}
		return node.LeaderLog(ctx, lane)
	}
	ctx, cancel := context.WithCancel(f.ctx)
	var running sync.WaitGroup
	running.Go(func() { a.Run(ctx) })
	f.Archiver = a
	f.stop = func() {
		cancel()
		running.Wait()
	}
	f.advance(time.Second)
}

func (f *fixture) Record() bucket.Record {
	timeline, _ := f.Writable()
	return bucket.Record{Timeline: timeline}
}

func (f *fixture) Writable() (bucket.Timeline, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.timeline, f.ownerErr
}

func (f *fixture) Confirm(context.Context) (bucket.Timeline, error) { return f.Writable() }

func (f *fixture) EndTimeline(_ context.Context, ended bucket.Timeline) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.timeline.Number = ended.Number + 1
	return nil
}

func (f *fixture) Changed() <-chan struct{} { return nil }

func (f *fixture) setOwnerError(err error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.ownerErr = err
}

func (f *fixture) must(err error) {
	f.t.Helper()
	if err != nil {
		f.t.Fatal(err)
	}
}

func (f *fixture) advance(d time.Duration) {
	<-time.After(d)
	synctest.Wait()
}

// publish stores one record in a lane.
func (f *fixture) publish(lane int, payload string) {
	f.t.Helper()
	outcome, err := f.shards[lane].AppendOffCore(shardtest.Payloads(payload))
	f.must(err)
	shardtest.Check(f.t, "the outcome of a publish", <-outcome, model.Appended)
}

// backUp requests a point, and returns it.
func (f *fixture) backUp(base bool) *backup.Point {
	f.t.Helper()
	_, err := f.BackUp(f.ctx, base)
	f.must(err)
	return f.newestPoint()
}

func (f *fixture) wantBackupError(want string) {
	f.t.Helper()
	if _, err := f.BackUp(f.ctx, false); err == nil || !strings.Contains(err.Error(), want) {
		f.t.Fatalf("got %v, want an error with %q", err, want)
	}
}

func (f *fixture) pointKeys() []string { return f.store.Keys(f.Record().Timeline.PointsPrefix()) }

// newestPoint reads the last point of either kind from the store.
func (f *fixture) newestPoint() *backup.Point {
	f.t.Helper()
	var key string
	for info, err := range backup.ListAllPoints(f.ctx, f.store.Backend(), f.Record().Timeline) {
		f.must(err)
		key = info.Key
	}
	point, err := backup.GetPoint(f.ctx, f.store.Backend(), key)
	f.must(err)
	return point
}

func chainKeys(p *backup.Point, lane uint64) []string {
	return slices.Collect(p.Lane(lane).Chain.Keys(p.Timeline, lane))
}

// wantRecords checks the payloads that a restore of p would find in each lane, and that the chains have each of them
// only once.
func (f *fixture) wantRecords(p *backup.Point, wantByLane ...string) {
	f.t.Helper()
	ctx, store := f.ctx, f.store.Backend()
	_, err := backup.GetCatalog(ctx, store, p.Catalog)
	f.must(err)
	for lane, want := range wantByLane {
		snapshot, err := backup.LastSnapshot(ctx, store, p.Timeline, p.Lane(uint64(lane)))
		f.must(err)
		log := backup.FindLog(snapshot, f.shards[lane].ID())
		var got []byte
		collect := func(kind byte, body []byte) error {
			if kind != backup.FrameData || log == nil {
				return nil
			}
			for b := range wal.Batches(body) {
				if b.Shard == log.ID && b.Kind == wal.KindRecords && log.Start < b.End() && b.End() <= log.End {
					got = append(got, slices.Concat(slices.Collect(record.All(b.Records))...)...)
				}
			}
			return nil
		}
		for _, key := range chainKeys(p, uint64(lane)) {
			frames, err := backup.Get(ctx, store, key)
			f.must(err)
			f.must(backup.ForEachFrameIn(frames, collect))
		}
		if string(got) != want {
			f.t.Errorf("lane %d of point %d has %.40q (%d bytes), want %.40q (%d bytes)",
				lane, p.Sequence, got, len(got), want, len(want))
		}
	}
}
