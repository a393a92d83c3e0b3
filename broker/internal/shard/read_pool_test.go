package shard

import (
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"felix/broker/internal/logread"
	"felix/broker/internal/model"
	"felix/broker/internal/shard/disktest"
	"felix/core"
	"felix/fanout"
	"felix/wal"
	"felix/wal/record"
)

// openSlow starts a broker on the disk. Its rings are small, so nearly all records are read from the log.
func openSlow(t *testing.T, d *disktest.SlowDisk, streams *fakeCatalog) *broker {
	o := options{skipOwnerChecks: true, host: HostConfig{NowMicros: func() int64 { return time.Now().UnixMicro() }}}
	o.host.Limits = fanout.Limits{RingRecords: 1, MinRecords: 1, RingBytes: 4096}
	b := openBroker(t, o, durable{dir: "data", wal: wal.Options{FS: d.Disk}, streams: streams})
	t.Cleanup(d.ReleaseAll)
	return b
}

// replay starts a subscription at each of the first n offsets of s, and returns a counter of the
// completed reads.
func (b *broker) replay(s *Shard, n record.Offset) *atomic.Int64 {
	completed := new(atomic.Int64)
	b.on(s, func(l *core.Loop) {
		for from := range n {
			s.ReadArchive(l, from, false, 1, 1, func(_ *core.Loop, frames []*fanout.Frame, err error) {
				if err != nil {
					b.t.Error(err)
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
		b := openSlow(t, disk, nil)
		var shards []*Shard
		for _, tenant := range []string{"a", "b", "c"} {
			b.fill(b.stream(model.StreamConfig{Tenant: tenant, Name: tenant, Durable: true}).Shards()[0], 0, 1000)
		}
		b.put(b.stream(model.StreamConfig{Tenant: "a", Name: "kv", Kind: model.KindCache, Durable: true}).Shards()[0], "k", "v", 0)
		b.close()
		b = openSlow(t, disk, b.catalog)
		for _, name := range []string{"a", "b", "c", "kv"} {
			shards = append(shards, b.stream(model.StreamConfig{Name: name}).Shards()[0])
		}

		limit := logread.Bulk.Limits()
		var flood, late *atomic.Int64
		check(t, "reads of one tenant", disk.Hold(func() { flood = b.replay(shards[0], 1000) }), limit.SlotsPerOwner)
		other := b.replay(shards[1], 10)
		synctest.Wait()
		check(t, "completed reads of another tenant", other.Load(), 10)

		check(t, "reads of two tenants", disk.Hold(func() { b.replay(shards[2], 10) }), limit.Slots)
		late = b.replay(shards[1], 1)
		check(t, "cache value", string(b.get(shards[3], "k").Result), "v")
		check(t, "cache reads from disk", b.hosts[0].cacheCounters.DiskReads.Load(), 1)
		b.must(shards[0], GroupRequest{Op: GroupSeek, Start: record.Start{Kind: record.StartEarliest}})
		check(t, "backlog", b.poll(shards[0], 2), "0/1 1/1")
		b.must(shards[0], GroupRequest{Op: GroupNack, Offset: 1})
		check(t, "retried job", b.poll(shards[0], 1), "1/2")
		check(t, "completed bulk reads", flood.Load()+late.Load(), 0)

		disk.ReleaseAll()
		synctest.Wait()
		check(t, "completed bulk reads", flood.Load()+late.Load(), 1001)
	})
}

func TestBlockedBacklogReadDoesNotBlockOtherGroups(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := disktest.NewSlowDisk()
		b := openSlow(t, disk, nil)
		s := b.stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
		b.fill(s, 0, 3000)
		var polls sync.WaitGroup
		for from := range record.Offset(3) {
			held := disk.Hold(func() {
				polls.Go(func() {
					if page, err := s.ReadAhead().Read(s.Log(), from, from+1); len(page) != 1 || page[0].Offset != from {
						t.Errorf("read offset %d: %v, %v", from, page, err)
					}
				})
			})
			check(t, "reads for neighbouring claims", held, 1)
		}
		if page, err := s.ReadAhead().Read(s.Log(), 1000, 1001); len(page) != 1 {
			t.Fatal(err)
		}
		disk.ReleaseAll()
		polls.Wait()
	})
}
