package cluster_test

import (
	"cmp"
	"context"
	"math"
	"math/rand/v2"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"felix/broker/internal/backup/continuous"
	"felix/broker/internal/backup/cut"
	"felix/broker/internal/backup/sweeper"
	"felix/broker/internal/base/model"
	"felix/broker/internal/objstore/bucket"
	"felix/broker/internal/objstore/storetest"
	"felix/broker/internal/objstore/tier"
	"felix/broker/internal/objstore/tiercache"
	"felix/broker/internal/reclaim/tiering"
	"felix/core/pace"
	"felix/wal"
)

// This file adds an object store to the simulation, together with the components that package broker runs for it.

// A simStore gives the checks access to the objects, without faults or latency.
type simStore struct {
	*storetest.Store
	settings       bucket.Settings
	sweptObjects   atomic.Int64  // requests to delete tiered objects
	diskPressure   atomic.Int64  // of all machines, in percent
	localMaxAge    time.Duration // of new tiered streams
	readKeys       sync.Map      // has the keys that any process has requested
	corruptObjects atomic.Int64
}

// withObjectStore derives its times from the grace period. With a few seconds, points expire, bases start and objects
// are deleted during the faults.
func withObjectStore(grace time.Duration) func(*world) {
	return func(w *world) {
		w.store = &simStore{Store: storetest.Memory(w.t), localMaxAge: time.Second, settings: bucket.Settings{
			Grace: grace, BackupInterval: grace / 4, BackupRetention: grace, SweepInterval: grace / 2,
			TierObjectBytes: 1 << 10, TierUploadAfter: time.Second,
		}}
	}
}

// storeUsers holds the components of a process that use the object store. They are nil in a world without a store.
type storeUsers struct {
	storeView *storetest.Store // has the faults of this process
	bucket    *bucket.Bucket
	tierCache *tiercache.Cache
	cuts      *cut.Service
	archiver  *continuous.Archiver

	standaloneLogs []*wal.Lane // by lane ID
}

// newRandom returns a source of keys that depends on the seed, and that is safe for concurrent use.
func (p *process) newRandom(component string) func() uint64 {
	var counter atomic.Uint64
	counter.Store(uint64(p.w.jitter(p.m.name+component, math.MaxInt64)))
	return func() uint64 { return model.Mix64(counter.Add(1)) }
}

// openStore creates the components that the hosts need.
func (p *process) openStore() {
	w := p.w
	if w.store == nil {
		return
	}
	p.storeView = w.store.View(w.t)
	p.storeView.Intercept(func(ctx context.Context, op storetest.Op, key string) error {
		if op == storetest.Delete && strings.Contains(key, "/tier/") {
			w.store.sweptObjects.Add(1)
		}
		if op == storetest.Get {
			w.store.readKeys.Store(key, true)
		}
		pace.Sleep(ctx, time.Millisecond+w.jitter(p.m.name+key, 20*time.Millisecond))
		return cmp.Or(ctx.Err(), p.ctx.Err())
	})
	p.bucket = bucket.New(bucket.Config{
		Store: p.storeView.Client(), Settings: w.store.settings, Random: p.newRandom("bucket"),
		Elapsed: p.group.NowOffCore, Log: p.logger(),
	})
	p.tierCache = tiercache.New(p.bucket.Store(), 256<<10, p.now)
}

// newStoreUsers creates the components that need the catalog, and returns their tasks.
func (p *process) newStoreUsers() []func(context.Context) {
	if p.w.store == nil {
		return nil
	}
	p.bucket.Attach(p.catalog, &p.catalog.Bucket)
	store, settings, elapsed, log := p.bucket.Store(), p.bucket.Settings(), p.group.NowOffCore, p.logger()
	offloader := tiering.New(tiering.Config{
		Hosts: p.hosts, Bucket: p.bucket, Store: store, Settings: settings, Version: p.catalog.Version,
		IsUnrecoverable: func(lane uint64, r wal.MissingRange) bool {
			node := p.startedNode()
			return node == nil || node.IsUnrecoverable(lane, r)
		},
		Pressure: func(uint64) int { return int(p.w.store.diskPressure.Load()) },
		Random:   p.newRandom("offload"), Elapsed: elapsed, Log: log,
	})
	p.cuts = cut.New(cut.Config{
		Catalog: p.catalog, Hosts: p.hosts, Node: p.startedNode, Random: p.newRandom("cut"), Elapsed: elapsed,
	})
	p.archiver = continuous.New(continuous.Config{
		Store: store, Settings: settings, Ownership: p.bucket, Catalog: p.catalog, ObjectBytes: 64 << 10,
		Node: p.startedNode, Standalone: storedLanes{p}, Cuts: p.cuts,
		Now:    time.Now, // without the machine's skew, so that a point can be compared with the acknowledgements
		Random: p.newRandom("archiver"), Elapsed: elapsed, Log: log,
	})
	sweeps := sweeper.New(sweeper.Config{
		Store: store, Settings: settings, Confirm: p.bucket.Confirm, Record: p.bucket.Record, Lanes: storedLanes{p},
		IsResponsible: func() bool {
			_, err := p.bucket.Writable()
			return err == nil && (p.catalog.Layout() == nil || p.catalog.StreamByID(0).Shards()[0].Lane().Link().LeadsOffCore())
		},
		BackupCorruption:  func() string { return p.archiver.Status().Corruption },
		RepairBackup:      p.archiver.ReportCorruption,
		UnreadableObjects: func() []string { return nil }, // these scenarios lose no record
		Random:            p.newRandom("sweeper"), Elapsed: elapsed, Log: log,
	})
	closeStore := func(ctx context.Context) {
		<-ctx.Done()
		p.tierCache.Close()
		store.Close()
	}
	return []func(context.Context){p.bucket.Run, offloader.Run, p.archiver.Run, sweeps.Run, closeStore}
}

// storedLanes implements continuous.StandaloneLanes and sweeper.Lanes.
type storedLanes struct{ *process }

func (p storedLanes) StandaloneLaneIDs() (ids []uint64) {
	for id := range p.standaloneLogs {
		ids = append(ids, uint64(id))
	}
	return ids
}

func (p storedLanes) StandaloneLane(id uint64) *wal.Lane { return p.standaloneLogs[id] }

func (p storedLanes) ShardName(id uint64) string { return p.catalog.LogShardName(id) }

func (p storedLanes) Repair(ctx context.Context, id uint64, corrupt []tier.Entry) error {
	streamID, index, _ := model.ParseStorageID(id)
	if stream := p.catalog.LiveStreamByID(streamID); stream != nil {
		return tiering.Repair(ctx, stream.Shards()[index], corrupt)
	}
	return nil
}

func (p storedLanes) Locations(ctx context.Context) (map[uint64]uint64, error) {
	err := p.catalog.CatchUp(ctx)
	return p.catalog.Lanes.OfDurableShards(), err
}

func (p storedLanes) Snapshot(ctx context.Context, lane uint64) (*wal.Snapshot, sweeper.Fetch, error) {
	node := p.startedNode()
	if node == nil {
		return p.StandaloneLane(lane).SnapshotOffCore(), p.StandaloneLane(lane).FetchOffCore, nil
	}
	return node.FetchSnapshot(ctx, lane, true)
}

// startStoreFaults keeps disturbing the requests of one process or of all processes, and varies the disk pressure.
func (b *history) startStoreFaults() {
	w := b.w
	b.runClient(func(p *process, rng *rand.Rand) bool {
		fault := storetest.Fault{
			Ops:     storetest.Op(rng.IntN(16)),
			Key:     []string{"", "", "/tier/", "/lanes/", "/points/"}[rng.IntN(5)],
			Times:   []int{0, 0, 1, 3}[rng.IntN(4)],
			Latency: time.Duration(rng.Int64N(int64(time.Millisecond) << rng.IntN(13))),
			Effect:  []storetest.Effect{0, storetest.Fail, storetest.Hang, storetest.LateSuccess}[rng.IntN(4)],
		}
		victims := [][]*process{{p}, w.running()}[rng.IntN(2)]
		duration := time.Duration(rng.Int64N(int64(time.Second) << rng.IntN(5)))
		w.store.diskPressure.Store([]int64{0, 0, 20, 100}[rng.IntN(4)])
		w.logf("%d machines including %s have the store fault %+v for %v", len(victims), p.m.name, fault, duration)
		for _, victim := range victims {
			defer victim.storeView.Inject(fault)()
		}
		sleep(duration)
		return true
	})
}
