package tiering_test

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/base/txn"
	"felix/broker/internal/objstore/bucket"
	"felix/broker/internal/objstore/storetest"
	"felix/broker/internal/objstore/tiercache"
	"felix/broker/internal/reclaim/compaction/compactiontest"
	"felix/broker/internal/reclaim/tiering"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/history"
	"felix/broker/internal/shard/shardtest"
	"felix/core"
	"felix/core/await"
	"felix/netio/kafkabatch"
	"felix/wal"
	"felix/wal/faultfs"
	"felix/wal/record"
)

const objectBytes = 16 << 10

// An owner is a Bucket whose state a test controls.
type owner struct {
	takeOvers    atomic.Uint32
	isSuperseded atomic.Bool
}

func (o *owner) Record() bucket.Record {
	return bucket.Record{Timeline: bucket.Timeline{Number: 1 + o.takeOvers.Load(), Random: 1}}
}

func (o *owner) Writable() (bucket.Timeline, error) {
	if o.isSuperseded.Load() {
		return bucket.Timeline{}, bucket.ErrNotOwner
	}
	return o.Record().Timeline, nil
}

// A published is a record that readers should see.
type published struct {
	offset  record.Offset
	payload string
}

// A fixture is a tiered shard together with the records that it should have. Its clock stands still, so the offloader
// works only in flush and await.
type fixture struct {
	*shardtest.Broker
	t              *testing.T
	disk           shardtest.Durable
	store          *storetest.Store
	settings       bucket.Settings
	owner          owner
	pressure       atomic.Int32
	hasGoodReplica atomic.Bool // of corrupt records
	offloader      *tiering.Offloader
	stop           func()
	shard          *shard.Shard
	want           []published
}

func newFixture(t *testing.T, settings model.Tiering, options ...func(*fixture)) *fixture {
	t.Parallel()
	f := &fixture{t: t, disk: shardtest.OnSimulatedDisk(), store: storetest.Dir(t)}
	f.disk.WAL.SegmentBytes = 256 << 10
	f.settings = bucket.Settings{TierObjectBytes: objectBytes, TierUploadAfter: 1000 * time.Hour}
	for _, apply := range options {
		apply(f)
	}
	settings.IsEnabled = true
	f.open(settings)
	return f
}

func (f *fixture) open(settings model.Tiering) {
	cache := tiercache.New(f.store, 32<<20, time.Now)
	f.t.Cleanup(cache.Close)
	options := shardtest.Options{Cores: 2, SkipOwnerChecks: testing.Short(), Host: shard.HostConfig{Tier: cache}}
	b := shardtest.Open(f.t, options, f.disk)
	f.Broker = b
	f.shard = f.Stream(model.StreamConfig{Name: "events", Durable: true, Tiering: settings}).Shards()[0]
	o := tiering.New(tiering.Config{
		Hosts: b.Hosts, Bucket: &f.owner, Store: f.store, Settings: f.settings, Random: rand.Uint64,
		IsUnrecoverable: func(uint64, wal.MissingRange) bool { return !f.hasGoodReplica.Load() },
		Pressure:        func(uint64) int { return int(f.pressure.Load()) },
		Elapsed:         func() time.Duration { return time.Duration(b.Clock.Load()) },
	})
	ctx, cancel := context.WithCancel(context.Background())
	var running sync.WaitGroup
	running.Go(func() { o.Run(ctx) })
	f.offloader = o
	f.stop = func() {
		cancel()
		running.Wait()
	}
	f.t.Cleanup(f.stop)
}

func (f *fixture) files() *faultfs.Disk { return f.disk.WAL.FS.(*faultfs.Disk) }

func (f *fixture) crash() { f.restartFrom(f.files().CrashProcess()) }

func (f *fixture) restartFrom(image *faultfs.Disk) {
	now := time.Duration(f.Clock.Load())
	f.stop()
	f.Close()
	f.disk.WAL.FS = image
	f.open(model.Tiering{}) // the catalog has the stream
	f.Advance(now)
}

func (f *fixture) must(err error) {
	f.t.Helper()
	if err != nil {
		f.t.Fatal(err)
	}
}

func (f *fixture) change(update func(*model.Settings)) {
	settings := f.shard.Stream().Settings()
	update(&settings)
	f.shard.Stream().SetSettings(settings)
	f.must(f.shard.Stream().ApplyRetention(f.t.Context()))
}

// batch returns records of about the given sizes, whose payloads name their future offsets.
func (f *fixture) batch(sizes ...int) *shard.Append {
	var payloads []string
	base := int(f.shard.Log().Contents().End)
	for i, size := range sizes {
		payloads = append(payloads, fmt.Sprintf("<record %d>%s", base+i, strings.Repeat("x", size)))
	}
	return shardtest.Payloads(payloads...)
}

func (f *fixture) send(a *shard.Append) {
	f.t.Helper()
	if f.Publish(f.shard, a).Outcome != model.Appended {
		f.t.Fatalf("a publish has the outcome %v", a.Outcome)
	}
	offset := a.BaseOffset
	for payload := range record.All(a.Records) {
		f.want = append(f.want, published{offset, string(payload)})
		offset++
	}
	f.On(f.shard, func(*core.Loop) {})
}

func (f *fixture) put(sizes ...int) { f.send(f.batch(sizes...)) }

func (f *fixture) putCompressed(sizes ...int) {
	a := f.batch(sizes...)
	a.Compressed, _ = kafkabatch.Compress(nil, kafkabatch.CodecSnappy, a.Records, false)
	f.send(a)
}

// begin publishes a batch in a transaction, and returns the function that ends that transaction.
func (f *fixture) begin(d txn.Decision, sizes ...int) (end func()) {
	id := txn.ID{Producer: txn.Producer{ID: 1}, Number: uint64(f.shard.Log().Contents().End) + 1}
	compactiontest.Join(f.t, f.shard, id)
	a := f.batch(sizes...)
	a.Transaction = id
	f.send(a)
	if d != txn.Commit {
		f.want = f.want[:len(f.want)-len(sizes)]
	}
	return func() {
		compactiontest.End(f.t, f.shard, id, d)
		f.On(f.shard, func(*core.Loop) {})
	}
}

func (f *fixture) tryFlush() error { return f.offloader.Flush(f.t.Context(), f.shard) }

func (f *fixture) flush() {
	f.t.Helper()
	f.must(f.tryFlush())
}

// flushWithin is like flush, but calls during while the first object is being uploaded.
func (f *fixture) flushWithin(during func()) error {
	arrived, proceed, result := make(chan struct{}), make(chan struct{}), make(chan error, 1)
	announce := sync.OnceFunc(func() { close(arrived) })
	f.store.Intercept(func(ctx context.Context, op storetest.Op, _ string) error {
		if op == storetest.Put {
			announce()
			select {
			case <-proceed:
			case <-ctx.Done():
			}
		}
		return nil
	})
	go func() { result <- f.tryFlush() }()
	<-arrived
	during()
	close(proceed)
	return <-result
}

func (f *fixture) wantFlushError(text string) {
	f.t.Helper()
	if err := f.tryFlush(); err == nil || !strings.Contains(err.Error(), text) {
		f.t.Fatalf("the flush has the error %v, want %q", err, text)
	}
}

func (f *fixture) trim(start record.Offset) {
	f.t.Helper()
	f.Trim(f.shard, start)
	f.forgetBelow(start)
}

func (f *fixture) forgetBelow(start record.Offset) {
	f.want = slices.DeleteFunc(f.want, func(p published) bool { return p.offset < start })
}

func (f *fixture) bounds() history.Bounds { return f.shard.Log().HistoryBounds() }

// offsets returns the logical start, the start of the live log, and the uploaded end.
func (f *fixture) offsets() string {
	b := f.bounds()
	return fmt.Sprint(b.Start, b.LiveStart, b.End)
}

func (f *fixture) wantOffsets(want string) {
	f.t.Helper()
	shardtest.Check(f.t, "the start, the live start and the uploaded end", f.offsets(), want)
}

// await lets time pass in steps of a second until the condition holds.
func (f *fixture) await(what string, condition func() bool) {
	f.t.Helper()
	await.Poller{Timeout: 2 * time.Minute, Interval: 2 * time.Millisecond}.Until(f.t, what, func() bool {
		f.Advance(time.Second)
		return condition()
	})
}

func (f *fixture) awaitOffsets(want string) {
	f.t.Helper()
	f.await("the offsets are "+want, func() bool { return f.offsets() == want })
}

// verify reads the shard from the start that its loop reports.
func (f *fixture) verify() {
	f.t.Helper()
	var start record.Offset
	f.On(f.shard, func(*core.Loop) { start, _ = f.shard.Bounds() })
	f.verifyFrom(start)
}

func (f *fixture) verifyFrom(from record.Offset) {
	f.t.Helper()
	var got []published
	for log := f.shard.Log(); from < log.StableEnd(); {
		page, next, err := log.Read(from, 0, 0, 0)
		if err != nil || next <= from {
			f.t.Fatalf("a read from %d ended at %d with the offsets %s: %v", from, next, f.offsets(), err)
		}
		for _, r := range page {
			got = append(got, published{r.Offset, string(r.Payload)})
		}
		from = next
	}
	if !slices.Equal(got, f.want) {
		f.t.Fatalf("with the offsets %s, the shard has %d records that differ from the %d expected records",
			f.offsets(), len(got), len(f.want))
	}
}
