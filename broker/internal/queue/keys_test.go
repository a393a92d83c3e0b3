package queue

import (
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/cache"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/disktest"
	"felix/broker/internal/shard/logread"
	"felix/broker/internal/shard/shardtest"
	"felix/core"
	"felix/fanout"
	"felix/wal/record"
)

// replay starts a subscription at each of the first n offsets of s, and returns a counter of the
// completed reads.
func (b *broker) replay(s *shard.Shard, n record.Offset) *atomic.Int64 {
	completed := new(atomic.Int64)
	archive := s.FetchSource().(fanout.Archive)
	b.On(s, func(l *core.Loop) {
		for from := range n {
			archive.ReadArchive(l, from, fanout.Format{}, 1, 1, func(_ *core.Loop, frames []*fanout.Frame, err error) {
				if err != nil {
					b.T.Error(err)
				}
				fanout.ReleaseAll(frames)
				completed.Add(1)
			})
		}
	})
	return completed
}

func TestBlockedReplaysDoNotBlockOtherReads(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := disktest.NewSlowDisk()
		b := &broker{shardtest.OpenSlow(t, disk, nil, withLimits(Limits{}).Setup)}
		var shards []*shard.Shard
		for _, tenant := range []string{"a", "b", "c"} {
			b.Fill(b.Stream(model.StreamConfig{Tenant: tenant, Name: tenant, Durable: true}).Shards()[0], 0, 1000)
		}
		b.put(b.Stream(model.StreamConfig{Tenant: "a", Name: "kv", Kind: model.KindCache, Durable: true}).Shards()[0], "k", "v", 0)
		b.Close()
		b = &broker{shardtest.OpenSlow(t, disk, b.Catalog, withLimits(Limits{}).Setup)}
		for _, name := range []string{"a", "b", "c", "kv"} {
			shards = append(shards, b.Stream(model.StreamConfig{Name: name}).Shards()[0])
		}

		limit := logread.Bulk.Limits()
		var flood, late *atomic.Int64
		shardtest.Check(t, "reads of one tenant", disk.Hold(func() { flood = b.replay(shards[0], 1000) }), limit.SlotsPerOwner)
		other := b.replay(shards[1], 10)
		synctest.Wait()
		shardtest.Check(t, "completed reads of another tenant", other.Load(), 10)

		shardtest.Check(t, "reads of two tenants", disk.Hold(func() { b.replay(shards[2], 10) }), limit.Slots)
		late = b.replay(shards[1], 1)
		shardtest.Check(t, "cache value", string(b.get(shards[3], "k").Result), "v")
		shardtest.Check(t, "cache reads from disk", cache.CountersOf(b.Hosts[0]).DiskReads.Load(), 1)
		must(b.T, shards[0], &Admin{Op: Seek, Start: record.Start{Kind: record.StartEarliest}})
		shardtest.Check(t, "backlog", b.poll(shards[0], 2), "0/1 1/1")
		must(b.T, shards[0], &Settle{Op: Nack, Offset: 1})
		shardtest.Check(t, "retried job", b.poll(shards[0], 1), "1/2")
		shardtest.Check(t, "completed bulk reads", flood.Load()+late.Load(), 0)

		disk.ReleaseAll()
		synctest.Wait()
		shardtest.Check(t, "completed bulk reads", flood.Load()+late.Load(), 1001)
	})
}

type cacheResponses chan *cache.Request

func (c cacheResponses) OnCacheResponse(_ *core.Loop, r *cache.Request) { c <- r }

// doCache submits r to a cache shard and waits for the response.
func (b *broker) doCache(s *shard.Shard, r *cache.Request) *cache.Request {
	done := make(cacheResponses, 1)
	r.Done = done
	if err := s.Host().Loop().PostOffCore(core.Func(func(l *core.Loop) { cache.Submit(l, s, r) })); err != nil {
		b.T.Error(err)
		return r
	}
	return <-done
}

func (b *broker) put(s *shard.Shard, key, value string, ttl time.Duration) record.Offset {
	r := b.doCache(s, &cache.Request{Op: cache.PutValue, Key: []byte(key), Value: []byte(value), TTL: ttl})
	shardtest.Check(b.T, "outcome of a put", r.Outcome, model.Succeeded)
	return r.CurrentVersion
}

func (b *broker) get(s *shard.Shard, key string) *cache.Request {
	return b.doCache(s, &cache.Request{Op: cache.GetValue, Key: []byte(key)})
}
