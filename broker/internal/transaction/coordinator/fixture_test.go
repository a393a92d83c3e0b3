package coordinator

import (
	"context"
	"errors"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"felix/broker/internal/base/quota"
	"felix/broker/internal/base/txn"
	"felix/broker/internal/cache"
	"felix/broker/internal/catalog"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/shardtest"
	"felix/core"
	"felix/netio/memnet"
	"felix/wal/faultfs"
)

const testTimeout = 80 * time.Second

var testKey = keyNamed("app")

func keyNamed(name string) txn.Key { return txn.Key{Tenant: "t", Namespace: "n", Name: name} }

func shards(indexes ...uint32) (list []txn.Participant) {
	for _, i := range indexes {
		list = append(list, txn.Participant{Kind: txn.Records, Stream: 1, Shard: i})
	}
	return list
}

// A fakeResource records markers, and fails the test if a transaction gets both decisions.
type fakeResource struct {
	t       *testing.T
	isStuck atomic.Bool // shard 0 does not respond

	mu      sync.Mutex
	markers map[txn.ID]map[uint32]txn.Decision
	open    []txn.Open
}

func (r *fakeResource) End(ctx context.Context, _ txn.Key, p txn.Participant, m txn.Marker) error {
	for p.Shard == 0 && r.isStuck.Load() {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(100 * time.Millisecond):
		}
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.markers[m.ID] == nil {
		r.markers[m.ID] = map[uint32]txn.Decision{}
	}
	if earlier := r.markers[m.ID][p.Shard]; earlier != txn.Undecided && earlier != m.Decision {
		r.t.Errorf("%+v follows the decision to %v", m, earlier)
	}
	r.markers[m.ID][p.Shard] = m.Decision
	r.open = slices.DeleteFunc(r.open, func(o txn.Open) bool { return o.ID == m.ID && o.Participant == p })
	return nil
}

func (r *fakeResource) ListOpen(context.Context) ([]txn.Open, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Clone(r.open), nil
}

// A fixture runs a Coordinator on a simulated disk and a virtual clock.
type fixture struct {
	*Coordinator
	t        *testing.T
	ctx      context.Context
	broker   *shardtest.Broker
	disk     *faultfs.Disk
	resource *fakeResource
	tenant   *quota.Tenant
	stop     func()
	// skipped is added to both clocks, and wallError only to the wall clock. Both are in nanoseconds.
	skipped, wallError atomic.Int64
}

func withFixture(t *testing.T, test func(*fixture)) {
	synctest.Test(t, func(t *testing.T) {
		f := &fixture{t: t, ctx: t.Context()}
		f.resource = &fakeResource{t: t, markers: map[txn.ID]map[uint32]txn.Decision{}}
		tenants := quota.NewTable(256 << 20)
		f.tenant = tenants.Tenant(testKey.Tenant)
		durable := shardtest.OnSimulatedDisk()
		f.disk = durable.WAL.FS.(*faultfs.Disk)
		f.broker = shardtest.Open(t, shardtest.Options{
			Host: shard.HostConfig{Tenants: tenants}, Setup: cache.Register, SkipOwnerChecks: true,
		}, durable)
		synctest.Wait() // The catalog examines the hosts, whose loops must be idle.
		names := catalog.New(catalog.Config{Hosts: f.broker.Hosts, Tenants: tenants})
		start := time.Now()
		f.start(Config{
			Settings: DefaultSettings(), Catalog: names, Hosts: f.broker.Hosts, Tenants: tenants,
			Now:     func() time.Time { return time.Now().Add(time.Duration(f.skipped.Load() + f.wallError.Load())) },
			Elapsed: func() time.Duration { return time.Since(start) + time.Duration(f.skipped.Load()) },
			Log:     slog.New(slog.DiscardHandler),
		})
		defer func() { f.stop() }()
		f.createNamespace()
		test(f)
	})
}

func (f *fixture) createNamespace() {
	_, _, err := f.config.Catalog.CreateTenant(f.ctx, testKey.Tenant, "")
	f.must(err)
	_, _, err = f.config.Catalog.CreateNamespace(f.ctx, testKey.Tenant, testKey.Namespace, "")
	f.must(err)
}

func (f *fixture) start(config Config) {
	c := New(config)
	c.Register(txn.Records, f.resource)
	ctx, cancel := context.WithCancel(f.ctx)
	var wg sync.WaitGroup
	wg.Go(func() { c.Run(ctx) })
	f.Coordinator = c
	f.stop = func() {
		cancel()
		wg.Wait()
		equal(f, "IDs after the stop", f.tenant.Used(quota.TransactionalIDs), 0)
		equal(f, "memory after the stop", f.tenant.Memory.StateBytes(), 0)
		equal(f, "open transactions after the stop", c.Stats().Open, 0)
	}
	synctest.Wait()
}

// failOver replaces the coordinator by one that knows only the stored state.
func (f *fixture) failOver() {
	f.stop()
	f.start(f.config)
}

// skip lets d pass, of which the last sweepInterval runs the background work.
func (f *fixture) skip(d time.Duration) {
	synctest.Wait()
	f.skipped.Add(int64(d - sweepInterval))
	memnet.Advance(sweepInterval)
}

func (f *fixture) must(err error) {
	f.t.Helper()
	f.wantErr(err, nil)
}

func (f *fixture) wantErr(err, want error) {
	f.t.Helper()
	if !errors.Is(err, want) {
		f.t.Fatalf("got the error %v, want %v", err, want)
	}
}

func equal[T comparable](f *fixture, what string, got, want T) {
	f.t.Helper()
	shardtest.Check(f.t, what, got, want)
}

func errorOf[T any](_ T, err error) error { return err }

// A testClient is a Kafka producer. A copy of it keeps the earlier epoch.
type testClient struct {
	f        *fixture
	key      txn.Key
	producer txn.Producer
}

func (f *fixture) newClient(key txn.Key) testClient {
	f.t.Helper()
	c := testClient{f: f, key: key}
	f.must(c.init())
	return c
}

func (c *testClient) update(next txn.Producer, err error) error {
	if err == nil {
		c.producer = next
	}
	return err
}

func (c *testClient) init() error {
	return c.update(c.f.Init(c.f.ctx, InitRequest{Key: c.key, Principal: "ann", Timeout: testTimeout, Current: c.producer}))
}

func (c *testClient) enlist(mayAdd bool, indexes ...uint32) (txn.ID, error) {
	r := txn.Enlistment{Key: c.key, Producer: c.producer, Participants: shards(indexes...), MayAdd: mayAdd}
	return c.f.Enlist(c.f.ctx, r)
}

func (c *testClient) add(indexes ...uint32) txn.ID {
	c.f.t.Helper()
	id, err := c.enlist(true, indexes...)
	c.f.must(err)
	return id
}

func (c *testClient) end(d txn.Decision, bumpsEpoch bool) error {
	return c.update(c.f.End(c.f.ctx, EndRequest{Key: c.key, Producer: c.producer, Decision: d, BumpsEpoch: bumpsEpoch}))
}

// wantMarkers checks that exactly the given shards have a marker for id, with the decision d.
func (f *fixture) wantMarkers(id txn.ID, d txn.Decision, indexes ...uint32) {
	f.t.Helper()
	synctest.Wait()
	want := map[uint32]txn.Decision{}
	for _, i := range indexes {
		want[i] = d
	}
	f.resource.mu.Lock()
	defer f.resource.mu.Unlock()
	if got := f.resource.markers[id]; !maps.Equal(got, want) {
		f.t.Fatalf("got the markers %v, want %v", got, want)
	}
}

func (f *fixture) wantState(key txn.Key, want State) {
	f.t.Helper()
	synctest.Wait()
	d, err := f.Describe(f.ctx, key)
	f.must(err)
	equal(f, "state", d.State, want)
}

// storedKeys returns the number of keys in the cache. It causes a failover.
func (f *fixture) storedKeys() (count int) {
	f.stop()
	for _, s := range f.tables.Store().Shards() {
		store, err := cache.OpenExclusiveOffCore(s)
		f.must(err)
		f.must(errorOf(store.Scan(f.ctx, func(_, _ []byte) { count++ })))
	}
	f.start(f.config)
	return count
}

// storedChanges returns the end of the changelog that stores testKey.
func (f *fixture) storedChanges() (end int) {
	s := f.tables.Store().Shards()[shardIndex(testKey)]
	f.broker.On(s, func(*core.Loop) { end = int(s.Changelog().NextOffset()) })
	return end
}
