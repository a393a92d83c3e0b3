package tiercache

import (
	"context"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"felix/broker/internal/objstore"
	"felix/broker/internal/objstore/bucket"
	"felix/broker/internal/objstore/storetest"
	"felix/broker/internal/objstore/tier"
	"felix/wal"
	"felix/wal/record"
)

const (
	// blockBytes stands for a block of 1 MiB, so the tests count all sizes and rates in blocks.
	blockBytes = 16 << 10
	latency    = 50 * time.Millisecond
)

type fixture struct {
	*testing.T
	store  *storetest.Store
	cache  *Cache
	shards uint64
}

// runTest runs a test in a bubble, and then checks that the cache frees everything without being closed.
func runTest(t *testing.T, limitBlocks int64, test func(*fixture)) {
	synctest.Test(t, func(t *testing.T) {
		f := &fixture{T: t, store: storetest.Memory(t)}
		f.store.Inject(storetest.Fault{Ops: storetest.Get, Latency: latency})
		f.cache = New(f.store, limitBlocks*blockBytes, time.Now)
		defer f.cache.Close()
		f.store.Intercept(func(context.Context, storetest.Op, string) error {
			s := f.cache.Status()
			f.expect(s.UsedBytes <= s.LimitBytes && s.InFlight <= maxRequests, "a limit is exceeded: %+v", s)
			return nil
		})
		test(f)

		advance(5 * time.Second)
		c := f.cache
		c.mu.Lock()
		defer c.mu.Unlock()
		isEmpty := c.status.UsedBytes == 0 && c.heldBytes == 0 && c.status.InFlight == 0 && c.status.Queued == 0
		f.expect(isEmpty && f.store.Hanging() == 0 && (c.timer == nil || c.isClosed), "not idle: %+v", c.status)
	})
}

func advance(d time.Duration) {
	<-time.After(d)
	synctest.Wait()
}

func (f *fixture) expect(condition bool, format string, args ...any) {
	if !condition {
		f.Helper()
		f.Errorf(format, args...)
	}
}

// newShard uploads a shard that has one block for each offset.
func (f *fixture) newShard(blocks, blocksPerObject, bytes int) *tier.Directory {
	f.shards++
	w := tier.Writer{Store: f.store.Backend(), Shard: f.shards, Random: bucket.Random}
	d, builder := &tier.Directory{}, tier.Builder{BlockBytes: 1}
	batch := wal.Batch{Count: 1, IsOpaque: true, Records: make([]byte, bytes)}
	for range blocks / blocksPerObject {
		builder.Grow(blocksPerObject * (bytes + 200))
		for range blocksPerObject {
			f.expect(builder.Add(&batch, nil) == nil, "a batch was rejected")
			batch.Base++
		}
		var err error
		d, err = w.Upload(f.Context(), d, &builder)
		f.expect(err == nil, "upload: %v", err)
	}
	return d
}

func (f *fixture) read(tenant string, d *tier.Directory, offset record.Offset) error {
	for {
		block, err := f.cache.Peek(tenant, d, offset, 0) // as package logread waits for a block
		if err == nil {
			block, err = f.cache.Block(tenant, d, offset, math.MaxUint64)
		}
		f.expect(err != nil || block.From == offset, "offset %d is in the wrong block", offset)
		pending, isPending := errors.AsType[*PendingError](err)
		if !isPending {
			return err
		}
		<-pending.Ready
	}
}

// scan reads the offsets below end, each in two halves after a pause. It returns the blocks per second.
func (f *fixture) scan(tenant string, d *tier.Directory, end record.Offset, pause time.Duration) float64 {
	start := time.Now()
	for half := range 2 * end {
		<-time.After(pause)
		err := f.read(tenant, d, half/2)
		f.expect(err == nil, "read offset %d: %v", half/2, err)
	}
	return float64(end) / time.Since(start).Seconds()
}

func (f *fixture) checkFetched(deliveredBlocks int, maxRatio float64) {
	f.Helper()
	advance(time.Second)
	ratio := float64(f.store.Bytes(storetest.Get)) / float64(deliveredBlocks*blockBytes)
	f.Logf("%.2f bytes fetched per byte", ratio)
	f.expect(ratio <= maxRatio, "fetched %.2f bytes per byte, want at most %.2f", ratio, maxRatio)
}

func TestReadAheadHidesLatency(t *testing.T) {
	// An object with a single block needs two requests in sequence.
	for blocksPerObject, minRate := range map[int]float64{32: 140, 4: 100, 1: 70} {
		runTest(t, 32, func(f *fixture) {
			rate := f.scan("a", f.newShard(256, blocksPerObject, blockBytes), 256, time.Millisecond)
			f.Logf("%d blocks per object: %.0f blocks/s", blocksPerObject, rate)
			f.expect(rate >= minRate, "%d blocks per object: read %.0f blocks/s", blocksPerObject, rate)
			f.checkFetched(256, 1.02)
		})
	}
}

// The blocks behind a late index must not take the memory that the blocks of that index need.
func TestReadAheadRecoversFromALateIndex(t *testing.T) {
	runTest(t, 32, func(f *fixture) {
		d := f.newShard(256, 16, blockBytes)
		f.store.Inject(storetest.Fault{Key: d.Entries[8].Key(), Times: 1, Latency: 6 * latency})
		rate := f.scan("a", d, 256, time.Millisecond)
		f.Logf("%.0f blocks/s", rate)
		f.expect(rate >= 120, "read %.0f blocks/s", rate)
		f.checkFetched(256, 1.02)
	})
}

func TestReaderThatStopsWastesAtMostHalf(t *testing.T) {
	for _, blocks := range []int{1, 3, 9, 20} {
		runTest(t, 256, func(f *fixture) {
			f.scan("a", f.newShard(40, 8, blockBytes), record.Offset(blocks), 0)
			f.checkFetched(blocks, 1.5)
		})
	}
}

func TestSlowReadersFetchEachBlockOnce(t *testing.T) {
	for _, pause := range []time.Duration{100 * time.Millisecond, time.Second, 3 * time.Second} {
		runTest(t, 32, func(f *fixture) {
			f.scan("a", f.newShard(48, 16, blockBytes), 48, pause)
			f.checkFetched(48, 1.02)
		})
	}
}

func TestConcurrentReadersKeepTheirBlocks(t *testing.T) {
	runTest(t, 32, func(f *fixture) {
		const shards, blocks = 20, 24
		var readers sync.WaitGroup
		for i := range shards {
			d := f.newShard(blocks, 8, blockBytes)
			readers.Go(func() { f.scan(fmt.Sprint(i%3), d, blocks, time.Duration(5+i)*10*time.Millisecond) })
		}
		readers.Wait()
		f.checkFetched(shards*blocks, 1.1)
	})
}

func TestReadersOfOneBlockShareItsRequest(t *testing.T) {
	runTest(t, 32, func(f *fixture) {
		d := f.newShard(1, 1, blockBytes)
		var readers sync.WaitGroup
		for range 10 {
			readers.Go(func() { f.scan("a", d, 1, 0) })
		}
		readers.Wait()
		f.expect(f.store.Count(storetest.Get) == 2, "got %+v, want one index and one block", f.cache.Status())
	})
}

func TestHangingTenantDoesNotDelayAnother(t *testing.T) {
	for _, bytes := range []int{1, blockBytes} { // the requests or the memory run out first
		runTest(t, 16, func(f *fixture) {
			hanging, healthy := f.newShard(100, 100, bytes), f.newShard(1, 1, blockBytes)
			f.scan("a", hanging, 1, 0)
			f.store.Inject(storetest.Fault{Key: hanging.Entries[0].Key(), Effect: storetest.Hang})
			for offset := range hanging.End() {
				_, _ = f.cache.Block("a", hanging, offset, 0) // runTest checks that abandoned requests end
			}
			f.expect(f.cache.Status().Queued > 0, "the tenant has not reached its share")
			start := time.Now()
			f.scan("b", healthy, 1, 0)
			f.expect(time.Since(start) == 2*latency, "the other tenant waited for %v", time.Since(start))
		})
	}
}

func TestWaitingIsLimited(t *testing.T) {
	runTest(t, 1024, func(f *fixture) {
		const accepted = maxRequests/2 + maxUnchargedNodes
		d := f.newShard(accepted+2, accepted+2, 1)
		f.scan("a", d, 1, 0)
		f.store.Inject(storetest.Fault{Effect: storetest.Hang})
		for offset := range d.End() {
			_, err := f.cache.Block("a", d, offset, 0)
			f.expect(errors.Is(err, ErrBusy) == (offset > accepted), "offset %d: %v", offset, err)
		}
		var readers sync.WaitGroup
		for i := range record.Offset(maxRequests / 2) {
			readers.Go(func() { f.expect(errors.Is(f.read("a", d, 1+i), ErrClosed), "Close did not end a read") })
		}
		f.expect(errors.Is(f.read("a", d, accepted), ErrBusy), "a queued read did not expire")
		f.cache.Close()
		readers.Wait()
	})
}

func TestFailuresAreReportedAndRetried(t *testing.T) {
	runTest(t, 32, func(f *fixture) {
		d := f.newShard(2, 1, blockBytes)
		f.store.Inject(storetest.Fault{Effect: storetest.Fail, Times: 1})
		_, _ = f.cache.Block("a", d, 0, 0)
		advance(3 * time.Second) // a reader that polls must still see the error
		for range 2 {
			f.expect(errors.Is(f.read("a", d, 0), storetest.ErrInjected), "the failure was not remembered")
		}
		f.expect(f.cache.Status().Unreadable == nil, "an outage counts as an unreadable object")

		advance(2 * time.Second)
		f.store.CorruptObject(d.Entries[0].Key())
		f.expect(errors.Is(f.read("a", d, 0), tier.ErrCorrupt), "the corruption was not returned")
		f.expect(f.cache.Status().Unreadable.Key == d.Entries[0].Key(), "the corruption was not reported")
		f.store.CorruptObject(d.Entries[0].Key())
		advance(2 * time.Second)
		f.expect(f.read("a", d, 0) == nil && f.cache.Status().Unreadable == nil, "the repair had no effect")

		f.expect(f.store.Delete(f.Context(), d.Entries[1].Key()) == nil, "the deletion failed")
		f.expect(errors.Is(f.read("a", d, 1), objstore.ErrNotFound), "the missing object was not returned")
		advance(unreadableNotice)
		s := f.cache.Status()
		f.expect(s.Unreadable == nil && s.UnreadableReads == 2 && s.FailedRequests == 3, "got %+v", s)
	})
}

func TestMixedSizesProgressInATinyCache(t *testing.T) {
	runTest(t, 2, func(f *fixture) {
		var readers sync.WaitGroup
		for i, bytes := range []int{1, 1, 100, 5000, blockBytes, blockBytes, 5 * blockBytes} {
			d, rng := f.newShard(36, 1+i%3, bytes), rand.New(rand.NewPCG(uint64(i), 0))
			readers.Go(func() {
				for range 3 {
					f.scan(fmt.Sprint(i%3), d, record.Offset(rng.IntN(37)), time.Duration(rng.IntN(20))*time.Millisecond)
				}
			})
		}
		readers.Wait()
	})
}

func TestAwaitedBlockStaysUntilItIsRead(t *testing.T) {
	for _, tenants := range []int{1, 4} {
		runTest(t, 1, func(f *fixture) {
			var readers sync.WaitGroup
			for i := range 12 {
				tenant, d := fmt.Sprint(i%tenants), f.newShard(1, 1, blockBytes>>(i%3))
				readers.Go(func() {
					for {
						_, err := f.cache.Peek(tenant, d, 0, 0)
						pending, isPending := errors.AsType[*PendingError](err)
						if !isPending {
							break
						}
						<-pending.Ready
					}
					<-time.After(3 * latency) // the reader waits for its turn
					_, err := f.cache.Block(tenant, d, 0, 0)
					f.expect(err == nil, "reader %d has lost its block: %v", i, err)
				})
			}
			readers.Wait()
			f.expect(f.store.Count(storetest.Get) == 2*12, "got %+v, want one request per node", f.cache.Status())
		})
	}
}
