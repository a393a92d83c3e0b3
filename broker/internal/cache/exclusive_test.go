package cache

import (
	"fmt"
	"math"
	"slices"
	"testing"

	"felix/broker/internal/base/model"
	"felix/broker/internal/cache/cachestate"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/shardtest"
	"felix/core"
	"felix/wal"
	"felix/wal/faultfs"
)

func openExclusive(t *testing.T, s *shard.Shard) *ExclusiveCache {
	t.Helper()
	x, err := OpenExclusiveOffCore(s)
	shardtest.Check(t, "open", err, nil)
	return x
}

func (x *ExclusiveCache) write(t *testing.T, w *ExclusiveWrite) model.Outcome {
	x.Submit(w)
	return w.Wait(t.Context())
}

func exclusivePut(key string, valueBytes int) *ExclusiveWrite {
	return &ExclusiveWrite{Changes: []cachestate.Change{{Op: cachestate.Put, Key: []byte(key),
		Value: make([]byte, valueBytes)}}}
}

func TestExclusiveCacheScansValuesOnDisk(t *testing.T) {
	d := shardtest.Durable{Dir: t.TempDir(), Streams: &shardtest.Catalog{}}
	config := model.StreamConfig{Name: "c", Kind: model.KindCache, Durable: true}
	b := Open(t, shardtest.Options{}, d)
	s := b.Stream(config).Shards()[0]
	const keys = 2000
	all := new(ExclusiveWrite)
	for i := range keys {
		key := fmt.Append(nil, i)
		all.Changes = append(all.Changes, cachestate.Change{Op: cachestate.Put, Key: key, Value: key})
	}
	x := openExclusive(t, s)
	overwritten := slices.Clone(all.Changes[500:1000])
	shardtest.Check(t, "write", x.write(t, all), model.Succeeded)
	shardtest.Check(t, "write to another key", x.write(t, exclusivePut("", 0)), model.Succeeded)
	shardtest.Check(t, "overwrite", x.write(t, &ExclusiveWrite{Changes: overwritten}), model.Succeeded)
	b.On(s, func(*core.Loop) { s.Changelog().WriteFullCheckpoint() }) // a checkpoint has no values
	b.Close()

	b = Open(t, shardtest.Options{}, d)
	s = b.Stream(config).Shards()[0]
	b.On(s, func(*core.Loop) {
		entry := storeOf(s).Lookup(false, []byte("7"), 0)
		if _, inMemory := storeOf(s).Value(&entry); inMemory {
			t.Error("the values are in memory")
		}
	})
	found := make(map[string]bool)
	possiblyStale, err := openExclusive(t, s).Scan(t.Context(), func(key, value []byte) {
		shardtest.Check(t, "value", string(value), string(key))
		found[string(key)] = true
	})
	shardtest.Check(t, "scan", err, nil)
	shardtest.Check(t, "possibly stale", possiblyStale, false)
	shardtest.Check(t, "keys", len(found), keys+1)
}

func TestExclusiveCacheEndsWithItsServingPeriod(t *testing.T) {
	b := Open(t, shardtest.Options{}, shardtest.Durable{Dir: t.TempDir()})
	s := b.Stream(model.StreamConfig{Name: "c", Kind: model.KindCache, Durable: true}).Shards()[0]
	x := openExclusive(t, s)
	shardtest.Check(t, "write", x.write(t, exclusivePut("k", 1)), model.Succeeded)
	b.On(s, func(l *core.Loop) { shard.RestartServingForTest(l, s) })
	shardtest.Check(t, "serves again", s.ServedLocally(), true)
	shardtest.Check(t, "write of the earlier period", x.write(t, exclusivePut("k", 1)), model.NotLeader)
	shardtest.Check(t, "write of a new writer", openExclusive(t, s).write(t, exclusivePut("k", 1)), model.Succeeded)
}

func TestExclusiveCacheOnFullDisk(t *testing.T) {
	log := wal.Options{FS: faultfs.New(8 << 20), SegmentBytes: 512 << 10, ReserveBytes: 1 << 20, SpareSegments: -1}
	b := Open(t, shardtest.Options{}, shardtest.Durable{Dir: "d", WAL: log})
	s := b.Stream(model.StreamConfig{Name: "c", Kind: model.KindCache, Durable: true}).Shards()[0]
	b.On(s, func(*core.Loop) { s.Changelog().SetNextCheckpoint(math.MaxUint64) })
	x := openExclusive(t, s)
	outcome := model.Succeeded
	for i := 0; outcome == model.Succeeded; i++ {
		outcome = x.write(t, exclusivePut(fmt.Sprint(i), 20_000))
	}
	shardtest.Check(t, "last write", outcome, model.DiskFull)
	shardtest.Check(t, "write after a failure", x.write(t, new(ExclusiveWrite)), model.NotLeader)

	x = openExclusive(t, s)
	shardtest.Check(t, "probe", x.write(t, &ExclusiveWrite{IsProbe: true}), model.DiskFull)
	shardtest.Check(t, "read barrier", x.write(t, new(ExclusiveWrite)), model.Succeeded)
}
