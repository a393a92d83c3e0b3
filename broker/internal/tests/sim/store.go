package sim

import (
	"cmp"
	"context"
	"math"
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
	Settings       bucket.Settings
	SweptObjects   atomic.Int64  // requests to delete tiered objects
	DiskPressure   atomic.Int64  // of all machines, in percent
	LocalMaxAge    time.Duration // of new tiered streams
	ReadKeys       sync.Map      // has the keys that any process has requested
	CorruptObjects atomic.Int64
}

// WithObjectStore derives its times from the grace period. With a few seconds, points expire, bases start and objects
// are deleted during the faults.
func WithObjectStore(grace time.Duration) func(*World) {
	return func(w *World) {
		w.Store = &simStore{Store: storetest.Memory(w.T), LocalMaxAge: time.Second, Settings: bucket.Settings{
			Grace: grace, BackupInterval: grace / 4, BackupRetention: grace, SweepInterval: grace / 2,
			TierObjectBytes: 1 << 10, TierUploadAfter: time.Second,
		}}
	}
}

// storeUsers holds the components of a process that use the object store. They are nil in a world without a store.
type storeUsers struct {
	StoreView *storetest.Store // has the faults of this process
	Bucket    *bucket.Bucket
	tierCache *tiercache.Cache
	Cuts      *cut.Service
	Archiver  *continuous.Archiver
}

// newRandom returns a source of keys that depends on the seed, and that is safe for concurrent use.
func (p *Process) newRandom(component string) func() uint64 {
	var counter atomic.Uint64
	counter.Store(uint64(p.World.Jitter(p.Machine.Name+component, math.MaxInt64)))
	return func() uint64 { return model.Mix64(counter.Add(1)) }
}

// openStore creates the components that the hosts need.
func (p *Process) openStore() {
	w := p.World
	if w.Store == nil {
		return
	}
	p.StoreView = w.Store.View(w.T)
	p.StoreView.Intercept(func(ctx context.Context, op storetest.Op, key string) error {
		if op == storetest.Delete && strings.Contains(key, "/tier/") {
			w.Store.SweptObjects.Add(1)
		}
		if op == storetest.Get {
			w.Store.ReadKeys.Store(key, true)
		}
		pace.Sleep(ctx, time.Millisecond+w.Jitter(p.Machine.Name+key, 20*time.Millisecond))
		return cmp.Or(ctx.Err(), p.Ctx.Err())
	})
	p.Bucket = bucket.New(bucket.Config{
		Store: p.StoreView.Client(), Settings: w.Store.Settings, Random: p.newRandom("bucket"),
		Elapsed: p.Group.NowOffCore, Log: p.logger(),
	})
	p.tierCache = tiercache.New(p.Bucket.Store(), 256<<10, p.Now)
}

// newStoreUsers creates the components that need the catalog, and returns their tasks.
func (p *Process) newStoreUsers() []func(context.Context) {
	if p.World.Store == nil {
		return nil
	}
	p.Bucket.Attach(p.Catalog, &p.Catalog.Bucket)
	store, settings, elapsed, log := p.Bucket.Store(), p.Bucket.Settings(), p.Group.NowOffCore, p.logger()
	offloader := tiering.New(tiering.Config{
		Hosts: p.Hosts, Bucket: p.Bucket, Store: store, Settings: settings,
		IsUnrecoverable: p.local.IsUnrecoverable,
		Pressure:        func(uint64) int { return int(p.World.Store.DiskPressure.Load()) },
		Random:          p.newRandom("offload"), Elapsed: elapsed, Log: log,
	})
	p.Cuts = cut.New(cut.Config{
		Catalog: p.Catalog, Hosts: p.Hosts, Node: p.local, Random: p.newRandom("cut"), Elapsed: elapsed,
	})
	p.Archiver = continuous.New(continuous.Config{
		Store: store, Settings: settings, Ownership: p.Bucket, Catalog: p.Catalog, ObjectBytes: 64 << 10,
		Node: p.local, Cuts: p.Cuts,
		Now:    time.Now, // without the machine's skew, so that a point can be compared with the acknowledgements
		Random: p.newRandom("archiver"), Elapsed: elapsed, Log: log,
	})
	sweeps := sweeper.New(sweeper.Config{
		Store: store, Settings: settings, Confirm: p.Bucket.Confirm, Record: p.Bucket.Record, Lanes: storedLanes{p},
		IsResponsible: func() bool {
			_, err := p.Bucket.Writable()
			_, leads := p.local.LeadsCatalog()
			return err == nil && leads
		},
		BackupCorruption:  func() string { return p.Archiver.Status().Corruption },
		RepairBackup:      p.Archiver.ReportCorruption,
		UnreadableObjects: func() []string { return nil }, // these scenarios lose no record
		Random:            p.newRandom("sweeper"), Elapsed: elapsed, Log: log,
	})
	closeStore := func(ctx context.Context) {
		<-ctx.Done()
		p.tierCache.Close()
		store.Close()
	}
	return []func(context.Context){p.Bucket.Run, offloader.Run, p.Archiver.Run, sweeps.Run, closeStore}
}

// storedLanes implements sweeper.Lanes.
type storedLanes struct{ *Process }

func (p storedLanes) ShardName(id uint64) string { return p.Catalog.LogShardName(id) }

func (p storedLanes) Repair(ctx context.Context, id uint64, corrupt []tier.Entry) error {
	streamID, index, _ := model.ParseStorageID(id)
	if stream := p.Catalog.LiveStreamByID(streamID); stream != nil {
		return tiering.Repair(ctx, stream.Shards()[index], corrupt)
	}
	return nil
}

func (p storedLanes) Locations(ctx context.Context) (map[uint64]uint64, error) {
	err := p.Catalog.CatchUp(ctx)
	return p.Catalog.Lanes.OfDurableShards(), err
}

func (p storedLanes) Snapshot(ctx context.Context, lane uint64) (*wal.Snapshot, sweeper.Fetch, error) {
	return p.local.FetchSnapshot(ctx, lane)
}

// CreateTiered creates a tiered stream and returns its ID.
func CreateTiered(w *World, name string, retention model.Retention) uint64 {
	p := w.Running()[0]
	w.Eventually("the prefix is claimed", func() bool {
		_, err := p.Bucket.Writable()
		return err == nil
	})
	w.Must(p.Catalog.CreateStreamWithParents(p.Ctx, model.StreamConfig{
		Tenant: "t", Namespace: "n", Name: name, Durable: true, Retention: retention,
		Tiering: model.Tiering{IsEnabled: true, LocalMaxAge: w.Store.LocalMaxAge},
	}))
	Sleep(100 * time.Millisecond)
	return p.Stream(name).ID
}

// NeededKeys returns the keys to which the directory of a tiered stream's leader refers.
func NeededKeys(w *World, stream string) (keys []string) {
	leader, _ := w.AwaitLeader(stream)
	bounds, d, err := leader.Process.Shard(stream, 0).Log().TierDirectory()
	w.Must(err)
	w.Must(d.Walk(tier.StoreLoader(w.T.Context(), w.Store), bounds.Start, func(e tier.Entry) error {
		keys = append(keys, e.Key())
		return nil
	}))
	return keys
}
