package shard

import (
	"fmt"
	"strings"
	"testing"

	"felix/broker/internal/model"
	"felix/broker/internal/shard/disktest"
	"felix/core"
	"felix/fanout"
	"felix/wal/record"
)

// pointReadOverheadBytes is how much a read of one record may read in addition to its batch.
const pointReadOverheadBytes = 16 << 10

// publishPipelined appends the batches that next returns without waiting between them, so that they
// share commit groups.
func (b *broker) publishPipelined(batches int, next func(i int) *Append) {
	b.t.Helper()
	done := make(completion, batches)
	err := b.hosts[0].loop.PostOffCore(core.Func(func(l *core.Loop) {
		for i := range batches {
			a := next(i)
			a.Done = done
			a.Shard.Append(l, a)
		}
	}))
	check(b.t, "post", err, nil)
	for range batches {
		check(b.t, "outcome", b.wait(done).Outcome, model.Appended)
	}
}

func TestPointReadsReadOnlyTheirBatch(t *testing.T) {
	const jobs, jobBytes, valueBytes = 1200, 4 << 10, 100
	disk := disktest.NewSlowDisk()
	b := openSlow(t, disk, nil)
	queue := b.stream(model.StreamConfig{Name: "jobs", Durable: true}).Shards()[0]
	kv := b.stream(model.StreamConfig{Name: "kv", Kind: model.KindCache, Durable: true}).Shards()[0]
	for i := range 20 {
		b.put(kv, fmt.Sprint("k", i), strings.Repeat("v", valueBytes), 0)
		b.publishPipelined(jobs/20, func(int) *Append {
			a := payloads(strings.Repeat("j", jobBytes))
			a.Shard = queue
			return a
		})
	}
	b.close()
	b = openSlow(t, disk, b.catalog)
	kv = b.stream(model.StreamConfig{Name: "kv"}).Shards()[0]

	for _, c := range []struct {
		name       string
		batchBytes int64
		read       func()
	}{
		{"cache value", valueBytes, func() { check(t, "value", len(b.get(kv, "k3").Result), valueBytes) }},
		{"initial value of a watch", valueBytes, func() {
			list, err := b.watch(kv, &Watch{Key: "k7", SendCurrentValues: true}).initial(t)
			check(t, "events", fmt.Sprint(list, err), "[k7=vvvvvvvv] <nil>")
		}},
	} {
		if read := disk.BytesReadBy(c.read); read < c.batchBytes || read > c.batchBytes+pointReadOverheadBytes {
			t.Errorf("%s: read %d bytes for a batch of %d", c.name, read, c.batchBytes)
		}
	}
}

func TestScansReadALargeBatchOnce(t *testing.T) {
	const count = 40000
	disk := disktest.NewSlowDisk()
	b := openSlow(t, disk, nil)
	batch := records(0, count)
	b.publish(b.stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0], &Append{Records: batch, RecordCount: count})
	b.close()
	b = openSlow(t, disk, b.catalog)
	s := b.stream(model.StreamConfig{Name: "s"}).Shards()[0]

	for name, scan := range map[string]func(){
		"pages": func() { checkReads(t, s, 0, count) },
		"replay": func() {
			for at := record.Offset(0); at < count; {
				frames, err := s.Log().EncodeFrames(at, count, false, 4, 16<<10)
				check(t, "error", err, nil)
				at = frames[len(frames)-1].End()
				fanout.ReleaseAll(frames)
			}
		},
		"backlog": func() {
			for at := record.Offset(0); at < count; {
				page, err := s.ReadAhead().Read(s.Log(), at, at+10)
				check(t, "error", err, nil)
				at += record.Offset(len(page))
			}
		},
	} {
		if read := disk.BytesReadBy(scan); read > int64(len(batch))+pointReadOverheadBytes {
			t.Errorf("%s: read %d bytes for a batch of %d", name, read, len(batch))
		}
	}
}

func TestWatchReadsABatchOfValuesOnce(t *testing.T) {
	const keys, valueBytes = 40, 2 << 10
	disk := disktest.NewSlowDisk()
	b := openSlow(t, disk, nil)
	s := b.stream(model.StreamConfig{Name: "kv", Kind: model.KindCache, Durable: true}).Shards()[0]
	done := make(cacheResponses, keys)
	b.on(s, func(l *core.Loop) { // the changes of one loop pass form one batch
		for i := range keys {
			s.SubmitCache(l, &CacheRequest{Op: PutValue, Key: fmt.Append(nil, i%2, i), Value: make([]byte, valueBytes), Done: done})
		}
	})
	for range keys {
		check(t, "outcome", (<-done).Outcome, model.Succeeded)
	}
	b.close()
	b = openSlow(t, disk, b.catalog)
	s = b.stream(model.StreamConfig{Name: "kv"}).Shards()[0]
	read := disk.BytesReadBy(func() {
		list, err := b.watch(s, &Watch{Key: "1", IsPrefix: true, SendCurrentValues: true}).initial(t)
		check(t, "error", err, nil)
		check(t, "values", len(list), keys/2)
	})
	if read < keys*valueBytes || read > keys*valueBytes+pointReadOverheadBytes {
		t.Errorf("read %d bytes for %d bytes of values", read, keys*valueBytes)
	}
}

func TestRecoveryOfManyShardsReadsTheTailOnce(t *testing.T) {
	const shards, rounds, recordBytes = 1000, 3, 1 << 10
	disk := disktest.NewSlowDisk()
	b := openSlow(t, disk, nil)
	stream := b.stream(model.StreamConfig{Name: "s", Durable: true, Shards: shards})
	b.publishPipelined(shards*rounds, func(i int) *Append {
		a := payloads(strings.Repeat("r", recordBytes))
		a.Shard = stream.Shards()[i%shards]
		a.Idempotent = true
		a.ProducerID = 1
		a.Sequence = uint64(i / shards)
		return a
	})
	// Opening the log reads its tail once, and searches the rest of the segment for torn writes.
	logOnly := disktest.NewSlowDiskFrom(disk.CrashProcess())
	crashed := disktest.NewSlowDiskFrom(disk.CrashProcess())
	openSlow(t, logOnly, nil)
	b = openSlow(t, crashed, b.catalog)
	check(t, "warnings", len(b.warnings), 0)
	const tailBytes = shards * rounds * recordBytes
	if read := crashed.ReadBytes.Load() - logOnly.ReadBytes.Load(); read < tailBytes || read > tailBytes*5/4 {
		t.Errorf("the shards read %d bytes for a tail of %d", read, tailBytes)
	}
}
