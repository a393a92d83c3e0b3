package shard

import (
	"fmt"
	"math"
	"slices"
	"testing"

	"felix/broker/internal/cache"
	"felix/broker/internal/model"
	"felix/core"
	"felix/wal"
	"felix/wal/faultfs"
)

func openExclusive(t *testing.T, s *Shard) *ExclusiveCache {
	t.Helper()
	x, err := s.OpenExclusiveOffCore()
	check(t, "open", err, nil)
	return x
}

func (x *ExclusiveCache) write(t *testing.T, w *ExclusiveWrite) model.Outcome {
	x.Submit(w)
	return w.Wait(t.Context())
}

func exclusivePut(key string, valueBytes int) *ExclusiveWrite {
	return &ExclusiveWrite{Changes: []cache.Change{{Op: cache.Put, Key: []byte(key), Value: make([]byte, valueBytes)}}}
}

func TestExclusiveCacheScansValuesOnDisk(t *testing.T) {
	d := durable{dir: t.TempDir(), streams: &fakeCatalog{}}
	config := model.StreamConfig{Name: "c", Kind: model.KindCache, Durable: true}
	b := openBroker(t, options{}, d)
	s := b.stream(config).Shards()[0]
	const keys = 2000
	all := new(ExclusiveWrite)
	for i := range keys {
		key := fmt.Append(nil, i)
		all.Changes = append(all.Changes, cache.Change{Op: cache.Put, Key: key, Value: key})
	}
	x := openExclusive(t, s)
	overwritten := slices.Clone(all.Changes[500:1000])
	check(t, "write", x.write(t, all), model.Succeeded)
	check(t, "write to another key", x.write(t, exclusivePut("", 0)), model.Succeeded)
	check(t, "overwrite", x.write(t, &ExclusiveWrite{Changes: overwritten}), model.Succeeded)
	b.on(s, func(*core.Loop) { s.changelog.WriteFullCheckpoint() }) // a checkpoint has no values
	b.close()

	b = openBroker(t, options{}, d)
	s = b.stream(config).Shards()[0]
	b.on(s, func(*core.Loop) {
		entry := s.cacheStore.Lookup(false, []byte("7"), 0)
		if _, inMemory := s.cacheStore.Value(&entry); inMemory {
			t.Error("the values are in memory")
		}
	})
	found := make(map[string]bool)
	possiblyStale, err := openExclusive(t, s).Scan(t.Context(), func(key, value []byte) {
		check(t, "value", string(value), string(key))
		found[string(key)] = true
	})
	check(t, "scan", err, nil)
	check(t, "possibly stale", possiblyStale, false)
	check(t, "keys", len(found), keys+1)
}

func TestExclusiveCacheEndsWithItsServingPeriod(t *testing.T) {
	b := openBroker(t, options{}, durable{dir: t.TempDir()})
	s := b.stream(model.StreamConfig{Name: "c", Kind: model.KindCache, Durable: true}).Shards()[0]
	x := openExclusive(t, s)
	check(t, "write", x.write(t, exclusivePut("k", 1)), model.Succeeded)
	b.on(s, func(l *core.Loop) {
		s.notServing.Store(true)
		s.startServing(l)
	})
	check(t, "serves again", s.ServedLocally(), true)
	check(t, "write of the earlier period", x.write(t, exclusivePut("k", 1)), model.NotLeader)
	check(t, "write of a new writer", openExclusive(t, s).write(t, exclusivePut("k", 1)), model.Succeeded)
}

func TestExclusiveCacheOnFullDisk(t *testing.T) {
	log := wal.Options{FS: faultfs.New(8 << 20), SegmentBytes: 512 << 10, ReserveBytes: 1 << 20, SpareSegments: -1}
	b := openBroker(t, options{}, durable{dir: "d", wal: log})
	s := b.stream(model.StreamConfig{Name: "c", Kind: model.KindCache, Durable: true}).Shards()[0]
	b.on(s, func(*core.Loop) { s.Changelog().SetNextCheckpoint(math.MaxUint64) })
	x := openExclusive(t, s)
	outcome := model.Succeeded
	for i := 0; outcome == model.Succeeded; i++ {
		outcome = x.write(t, exclusivePut(fmt.Sprint(i), 20_000))
	}
	check(t, "last write", outcome, model.DiskFull)
	check(t, "write after a failure", x.write(t, new(ExclusiveWrite)), model.NotLeader)

	x = openExclusive(t, s)
	check(t, "probe", x.write(t, &ExclusiveWrite{IsProbe: true}), model.DiskFull)
	check(t, "read barrier", x.write(t, new(ExclusiveWrite)), model.Succeeded)
}
