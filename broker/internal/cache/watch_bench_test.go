package cache

import (
	"fmt"
	"testing"

	"felix/broker/internal/base/model"
	"felix/broker/internal/cache/cachestate"
	"felix/broker/internal/shard/shardtest"
	"felix/core"
	"felix/fanout"
)

// BenchmarkWatchEvent measures the loop time to queue one committed change for n matching watches,
// with 1,000 other watches registered.
func BenchmarkWatchEvent(b *testing.B) {
	for _, n := range []int{0, 1, 50, 500} {
		b.Run(fmt.Sprintf("watches=%d", n), func(b *testing.B) {
			br := Open(b, shardtest.Options{SkipOwnerChecks: true}, shardtest.Durable{Lanes: -1})
			s := br.Stream(model.StreamConfig{Name: "c", Kind: model.KindCache}).Shards()[0]
			var matching []*watcher
			br.On(s, func(l *core.Loop) {
				for i := range 1000 {
					watchFor(l, s, &Watch{Key: fmt.Sprint("user/", i*7919), IsPrefix: i%2 == 0})
				}
				for range n {
					matching = append(matching, watchFor(l, s, &Watch{Key: "order/", IsPrefix: true}))
				}
			})
			value := make([]byte, 256)
			b.ReportAllocs()
			br.On(s, func(*core.Loop) {
				var frames []*fanout.Frame
				c := cachestate.Change{Op: cachestate.Put, Key: []byte("order/12345"), Value: value}
				for b.Loop() {
					c.Offset++
					storeOf(s).watches.onCommitted(&c)
					storeOf(s).watches.deliver()
					for _, w := range matching {
						frames = w.queue.TakeFrames(frames[:0], 1<<20)
						fanout.ReleaseAll(frames)
					}
				}
			})
		})
	}
}
