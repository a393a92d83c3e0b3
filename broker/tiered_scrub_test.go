package broker

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"felix/broker/internal/objstore/storetest"
	"felix/netio/memnet"
)

func TestScrubberFindsACorruptTieredObjectWithoutAReader(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		f := newRestoreFixture(t, storetest.Memory(t))
		for _, name := range []string{"a", "b", "c"} {
			f.config(name).ObjectStore.SweepInterval = 4 * time.Second
			f.config(name).Log.ScrubInterval = 5 * time.Second
		}
		f.addNodes("a", "b", "c")
		f.moveLeadersTo("a")
		b, c := f.brokers["a"], f.dial("a")
		f.createTieredStream(c)
		f.publishEvents(c, "abcdef")
		f.offloadEvents()
		f.takePoint()
		key := f.store.Keys(b.objects.bucket.Record().Timeline.TierPrefix())[0]
		isReported := func() bool {
			memnet.Advance(time.Second)
			return strings.Contains(fmt.Sprintf("%#v", b.monitor.LatestStatus().Problems), key)
		}
		f.store.CorruptObject(key)
		f.await("a problem names the object", isReported)
		f.store.CorruptObject(key) // the second call undoes the first
		f.await("the problem has ended", func() bool { return !isReported() })
	})
}
