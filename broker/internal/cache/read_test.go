package cache

import (
	"errors"
	"fmt"
	"strings"
	"syscall"
	"testing"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/disktest"
	"felix/broker/internal/shard/shardtest"
	"felix/core"
	"felix/wal/faultfs"
)

// pointReadOverheadBytes is how much a read of one value may read in addition to its batch.
const pointReadOverheadBytes = 16 << 10

func TestPointReadsReadOnlyTheirBatch(t *testing.T) {
	const jobs, jobBytes, valueBytes = 1200, 4 << 10, 100
	disk := disktest.NewSlowDisk()
	b := &Broker{shardtest.OpenSlow(t, disk, nil, Register)}
	queue := b.Stream(model.StreamConfig{Name: "jobs", Durable: true}).Shards()[0]
	cache := b.Stream(model.StreamConfig{Name: "kv", Kind: model.KindCache, Durable: true}).Shards()[0]
	for i := range 20 {
		b.Put(cache, fmt.Sprint("k", i), strings.Repeat("v", valueBytes), 0)
		b.PublishPipelined(jobs/20, func(int) *shard.Append {
			a := shardtest.Payloads(strings.Repeat("j", jobBytes))
			a.Shard = queue
			return a
		})
	}
	b.Close()
	b = &Broker{shardtest.OpenSlow(t, disk, b.Catalog, Register)}
	cache = b.Stream(model.StreamConfig{Name: "kv"}).Shards()[0]

	for _, c := range []struct {
		name       string
		batchBytes int64
		read       func()
	}{
		{"cache value", valueBytes, func() { shardtest.Check(t, "value", len(b.Get(cache, "k3").Result), valueBytes) }},
		{"initial value of a watch", valueBytes, func() {
			list, err := b.Watch(cache, &Watch{Key: "k7", SendCurrentValues: true}).Initial(t)
			shardtest.Check(t, "events", fmt.Sprint(list, err), "[k7=vvvvvvvv] <nil>")
		}},
	} {
		if read := disk.BytesReadBy(c.read); read < c.batchBytes || read > c.batchBytes+pointReadOverheadBytes {
			t.Errorf("%s: read %d bytes for a batch of %d", c.name, read, c.batchBytes)
		}
	}
}

func TestWatchReadsABatchOfValuesOnce(t *testing.T) {
	const keys, valueBytes = 40, 2 << 10
	disk := disktest.NewSlowDisk()
	b := &Broker{shardtest.OpenSlow(t, disk, nil, Register)}
	s := b.Stream(model.StreamConfig{Name: "kv", Kind: model.KindCache, Durable: true}).Shards()[0]
	done := make(Responses, keys)
	b.On(s, func(l *core.Loop) { // the changes of one loop pass form one batch
		for i := range keys {
			Submit(l, s, &Request{Op: PutValue, Key: fmt.Append(nil, i%2, i), Value: make([]byte, valueBytes), Done: done})
		}
	})
	for range keys {
		shardtest.Check(t, "outcome", (<-done).Outcome, model.Succeeded)
	}
	b.Close()
	b = &Broker{shardtest.OpenSlow(t, disk, b.Catalog, Register)}
	s = b.Stream(model.StreamConfig{Name: "kv"}).Shards()[0]
	read := disk.BytesReadBy(func() {
		list, err := b.Watch(s, &Watch{Key: "1", IsPrefix: true, SendCurrentValues: true}).Initial(t)
		shardtest.Check(t, "error", err, nil)
		shardtest.Check(t, "values", len(list), keys/2)
	})
	if read < keys*valueBytes || read > keys*valueBytes+pointReadOverheadBytes {
		t.Errorf("read %d bytes for %d bytes of values", read, keys*valueBytes)
	}
}

// OpenColdCache returns a cache with the keys a, b and c, whose values are only on the disk.
func OpenColdCache(t *testing.T) (*Broker, *shard.Shard, *faultfs.Disk) {
	d := shardtest.OnSimulatedDisk()
	config := model.StreamConfig{Name: "c", Kind: model.KindCache, Durable: true}
	b := Open(t, shardtest.Options{Cores: 2}, d)
	s := b.Stream(config).Shards()[0]
	for _, key := range []string{"a", "b", "c"} {
		b.Put(s, key, "value of "+key, 0)
	}
	b.On(s, func(*core.Loop) { s.Changelog().WriteFullCheckpoint() }) // a checkpoint has no values
	b.Close()
	b = Open(t, shardtest.Options{Cores: 2}, d)
	return b, b.Stream(config).Shards()[0], d.WAL.FS.(*faultfs.Disk)
}

func TestCacheGetDistinguishesReadErrorsFromCorruption(t *testing.T) {
	b, s, disk := OpenColdCache(t)
	disk.InjectFaults(disktest.FailReads)
	shardtest.Check(t, "outcome of a failed read", b.Get(s, "a").Outcome, model.StorageFailed)
	disk.InjectFaults(nil)
	disktest.CorruptText(t, disk, "value of b")
	shardtest.Check(t, "outcome of a corrupt value", b.Get(s, "b").Outcome, model.PossiblyStale)
	shardtest.Check(t, "value after the failed read", string(b.Get(s, "a").Result), "value of a")
}

func TestExclusiveCacheScanSkipsOnlyLostValues(t *testing.T) {
	_, s, disk := OpenColdCache(t)
	disk.InjectFaults(disktest.FailReads)
	if _, err := openExclusive(t, s).Scan(t.Context(), func(_, _ []byte) {}); !errors.Is(err, syscall.ENOMEM) {
		t.Errorf("a scan with a failed read returned %v", err)
	}
	disk.InjectFaults(nil)
	disktest.CorruptText(t, disk, "value of b")
	var values []string
	possiblyStale, err := openExclusive(t, s).Scan(t.Context(), func(_, value []byte) {
		values = append(values, string(value))
	})
	shardtest.Check(t, "error", err, nil)
	shardtest.Check(t, "possibly stale", possiblyStale, true)
	shardtest.Check(t, "values", strings.Join(values, ", "), "value of a, value of c")
}
