package offload_test

import (
	"testing"
	"time"

	"felix/broker/internal/model"
	"felix/broker/internal/objstore/storetest"
	"felix/broker/internal/tier"
	"felix/wal/record"
)

// loseObject deletes the object that has an offset, and lets the trust in it expire.
func (f *fixture) loseObject(offset record.Offset) {
	_, d, err := f.shard.Log().TierDirectory()
	f.must(err)
	block, err := d.FindBlock(tier.StoreLoader(f.t.Context(), f.store), offset)
	f.must(err)
	f.must(f.store.Delete(f.t.Context(), block.Key()))
	f.Advance(time.Hour)
}

func TestLostObjectsAreReplacedBeforeTheirCopiesAreDropped(t *testing.T) {
	f := newFixture(t, keepLastBatch, func(f *fixture) {
		f.settings.TierObjectBytes = 1
		f.store = storetest.Memory(t)
	})
	f.put(1)
	f.put(2)
	f.flush()
	f.change(func(s *model.Settings) { s.Tiering.LocalMaxBytes = 0 })
	for i := range 38 {
		f.put(i * i)
	}
	f.flush()
	f.wantOffsets("0 1 40")
	for _, offset := range []record.Offset{1, 7, 38} { // in a page and in the root
		f.loseObject(offset)
	}
	f.change(func(s *model.Settings) { s.Tiering.LocalMaxBytes = 1 })
	f.awaitOffsets("0 39 40")
	f.crash()
	f.verify()
}

func TestOutageUnderPressureKeepsTheCopyOfALostObject(t *testing.T) {
	f := newFixture(t, keepAll)
	f.put(1)
	f.put(2)
	f.flush()
	f.loseObject(0)
	f.store.Inject(storetest.Fault{Ops: storetest.Put, Effect: storetest.Fail})
	f.change(func(s *model.Settings) { s.Tiering.LocalMaxBytes = 1 })
	f.wantFlushError("replace the lost object")
	f.store.Inject(storetest.Fault{Effect: storetest.Fail})
	f.pressure.Store(100)
	f.await("the outage has lasted", func() bool { return f.offloader.Status().FailingFor > 10*time.Second })
	f.wantOffsets("0 0 2")
	f.store.Clear()
	f.awaitOffsets("0 2 2")
	f.verify()
}
