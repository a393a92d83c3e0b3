package cache_test

import (
	"errors"
	"testing"

	"felix/broker/internal/base/model"
	"felix/broker/internal/cache"
	"felix/broker/internal/cluster/mover/movetest"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/shardtest"
	"felix/core"
	"felix/fanout"
)

func TestCacheGetThatWaitsForTheDiskOutlivesItsLog(t *testing.T) {
	for name, want := range map[string]model.Outcome{"moved": model.Succeeded, "deleted": model.StreamDeleted} {
		t.Run(name, func(t *testing.T) {
			b, s, _ := cache.OpenColdCache(t)
			release := shardtest.HoldReads(s)
			done := make(cache.Responses, 1)
			b.On(s, func(l *core.Loop) {
				cache.Submit(l, s, &cache.Request{Op: cache.GetValue, Key: []byte("a"), Done: done})
			})
			if want == model.Succeeded {
				movetest.MoveToOtherCore(b.Broker, s)
			} else {
				b.Delete("c")
				movetest.AwaitLogRemoval(b.Broker, s)
			}
			release()
			b.Eventually(s, "the response", func(*core.Loop) bool { return len(done) > 0 })
			r := <-done
			shardtest.Check(t, "outcome", r.Outcome, want)
			if want == model.Succeeded {
				shardtest.Check(t, "value", string(r.Result), "value of a")
			}
		})
	}
}

// A read can wait for its turn until the lane has deleted the shard's log. It must not take the shard for empty.
func TestReadsOfRemovedLogReportTheCause(t *testing.T) {
	for name, want := range map[string]error{"moved": model.ErrNotLeader, "deleted": fanout.ErrDeleted} {
		t.Run(name, func(t *testing.T) {
			b := cache.Open(t, shardtest.Options{Cores: 2}, shardtest.OnSimulatedDisk())
			stream := b.Stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
			b.Fill(stream, 0, 10)
			keys := b.Stream(model.StreamConfig{Name: "c", Kind: model.KindCache, Durable: true}).Shards()[0]
			b.Put(keys, "k", "v", 0)
			w := b.Watch(keys, &cache.Watch{Key: "k", HasFromVersion: true})
			for _, s := range []*shard.Shard{stream, keys} {
				if want == model.ErrNotLeader {
					movetest.MoveToOtherCore(b.Broker, s)
				} else {
					b.Delete(s.Stream().Config.Name)
					movetest.AwaitLogRemoval(b.Broker, s)
				}
			}
			expect := func(read string, err error) {
				if !errors.Is(err, want) {
					t.Fatalf("%s: got %v, want %v", read, err, want)
				}
			}
			_, _, err := stream.Log().Read(0, 0, 0, 0)
			expect("the first page", err)
			_, _, err = stream.Log().Read(5, 0, 0, 0)
			expect("a later page", err)
			_, _, err = stream.Log().OffsetForTime(0)
			expect("the offset for a time", err)
			_, err = stream.Log().EncodeFrames(5, 10, fanout.Format{}, 1, 1)
			expect("a subscriber's frames", err)
			_, err = w.Initial(t)
			expect("a watch's history", err)
		})
	}
}
