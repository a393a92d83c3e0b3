package logread_test

import (
	"bytes"
	"runtime"
	"sync"
	"testing"
	"time"
	"weak"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/logread"
	"felix/broker/internal/shard/shardtest"
	"felix/core"
	"felix/netio/kafkabatch"
	"felix/wal"
	"felix/wal/record"
)

func compressedAppend(codec kafkabatch.Codec, base record.Offset, count int) *shard.Append {
	a := &shard.Append{Records: shardtest.Records(base, count), RecordCount: uint32(count)}
	a.Compressed, _ = kafkabatch.Compress(nil, codec, a.Records, false)
	return a
}

func TestReadersShareOneDecompression(t *testing.T) {
	b := shardtest.Open(t, shardtest.Options{}, shardtest.OnSimulatedDisk())
	s := b.Stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	const batches, batchRecords, start = 10, 700, 1000
	for i := range record.Offset(batches) {
		b.Publish(s, compressedAppend(kafkabatch.Codec(i%5), i*batchRecords, batchRecords))
	}
	b.Trim(s, start)
	var readers sync.WaitGroup
	for _, limits := range []wal.ReadLimits{{Records: 37, Bytes: 1 << 20}, {Bytes: 3000}, {Bytes: 40_000},
		{Bytes: 1 << 20}} {
		readers.Go(func() {
			for from := record.Offset(start); from < batches*batchRecords; {
				page, next, err := s.Log().Read(from, 0, limits.Records, limits.Bytes)
				var got []byte
				for _, r := range page {
					got = record.Append(got, r.Payload)
				}
				if len(got) == 0 || len(got) > limits.Bytes ||
					!bytes.Equal(got, shardtest.Records(from, int(next-from))) {
					t.Errorf("%+v: a wrong page of %d bytes at %d: %v", limits, len(got), from, err)
					return
				}
				from = next
			}
		})
	}
	readers.Wait()
	scheduler := s.Log().Scheduler
	shardtest.Check(t, "decompressions", scheduler.DecodedBatches(), 8)

	for range 3 {
		b.On(s, func(*core.Loop) {})
		b.Advance(2 * time.Second)
	}
	b.Eventually(s, "the cache is empty", func(*core.Loop) bool { return scheduler.DecodeCacheBytes() == 0 })
}

// Monitoring asks for the time at each group's position at every scrape.
func TestAppendTimeNeedsNoDecompression(t *testing.T) {
	b := shardtest.Open(t, shardtest.Options{}, shardtest.OnSimulatedDisk())
	s := b.Stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	b.Advance(time.Second)
	b.Publish(s, compressedAppend(kafkabatch.CodecZstd, 0, 700))
	micros := s.Log().AppendMicros(300)
	shardtest.Check(t, "time at the end", s.Log().AppendMicros(700), 0)
	shardtest.Check(t, "decompressions", s.Log().Scheduler.DecodedBatches(), 0)
	page, _, err := s.Log().Read(300, 0, 1, 1)
	shardtest.Check(t, "error", err, nil)
	shardtest.Check(t, "time", micros, page[0].AppendMicros)
}

func TestDecodedRecordsAreChargedAndLimited(t *testing.T) {
	options := shardtest.Options{Host: shard.HostConfig{Reads: logread.NewBudget(64 << 20)}}
	b := shardtest.Open(t, options, shardtest.OnSimulatedDisk())
	s := b.Stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	const batches, recordBytes = 7, 3 << 20
	records := record.Append(nil, make([]byte, recordBytes))
	body, _ := kafkabatch.Compress(nil, kafkabatch.CodecZstd, records, false)
	for range batches {
		b.Publish(s, &shard.Append{Records: records, RecordCount: 1, Compressed: body})
	}
	log, memory := s.Log(), s.Tenant().Memory
	for offset := range record.Offset(batches) {
		before := memory.ConnectionBytes()
		c := log.Open(offset)
		shardtest.Check(t, "error", c.Load(wal.ReadLimits{}), nil)
		shardtest.Check(t, "next offset", c.Offset(), offset+1)
		shardtest.Check(t, "the tenant is charged", memory.ConnectionBytes()-before >= recordBytes, true)
		c.Close()
		shardtest.Check(t, "memory after the read", memory.ConnectionBytes(), before)
		shardtest.Check(t, "the cache is within its limit", log.Scheduler.DecodeCacheBytes() <= 16<<20, true)
	}
}

func TestTailFetchOfCompressedBatchNeedsLittleMemory(t *testing.T) {
	b := shardtest.Open(t, shardtest.Options{}, shardtest.OnSimulatedDisk())
	s := b.Stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	b.FillBatch(s, 500)
	p := &logread.FetchPart{Source: s.FetchSource(), From: 500, MaxBytes: 1 << 20}
	f, done := startFetch(t.Context(), b, []*shard.Shard{s}, 1, p)
	defer f.CloseOffCore()
	a := b.Publish(s, compressedAppend(kafkabatch.CodecZstd, 500, 100))
	shardtest.Check(t, "collect", <-done, nil)
	if size, _ := p.SizeBound(); size < len(a.Compressed) || size > len(a.Compressed)+100 {
		t.Errorf("the bound is %d bytes for a body of %d", size, len(a.Compressed))
	}
}

func TestResentBatchIsRecognizedWithAnyCodecAfterACrash(t *testing.T) {
	d := shardtest.OnSimulatedDisk()
	config := model.StreamConfig{Name: "s", Durable: true, FsyncMode: wal.OnCommit}
	b := shardtest.Open(t, shardtest.Options{}, d)
	publish := func(codec kafkabatch.Codec, count int) model.Outcome {
		a := compressedAppend(codec, 0, count)
		a.Idempotent, a.ProducerID = true, 7
		return b.Publish(b.Stream(config).Shards()[0], a).Outcome
	}
	shardtest.Check(t, "first attempt", publish(kafkabatch.CodecZstd, 100), model.Appended)
	b = shardtest.Open(t, shardtest.Options{}, d.CrashImage())
	shardtest.Check(t, "plain", publish(kafkabatch.CodecNone, 100), model.Duplicate)
	shardtest.Check(t, "another codec", publish(kafkabatch.CodecLZ4, 100), model.Duplicate)
	shardtest.Check(t, "other records", publish(kafkabatch.CodecZstd, 101), model.SequenceReused)
}

func TestIdleReadersKeepNoDecodedRecords(t *testing.T) {
	b := shardtest.Open(t, shardtest.Options{}, shardtest.OnSimulatedDisk())
	s := b.Stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	const batches = 3
	records := record.Append(nil, make([]byte, 9<<20)) // The cache has space for one such batch.
	body, _ := kafkabatch.Compress(nil, kafkabatch.CodecZstd, records, false)
	for range batches {
		b.Publish(s, &shard.Append{Records: records, RecordCount: 1, Compressed: body})
	}
	var decoded []weak.Pointer[byte]
	for i := range record.Offset(batches) {
		c := s.Log().Open(batches - 1 - i) // Reading backward takes a new reader each time.
		shardtest.Check(t, "error", c.Load(wal.ReadLimits{}), nil)
		for batch := range c.Batches {
			decoded = append(decoded, weak.Make(&batch.Records[0]))
		}
		c.Suspend()
	}
	runtime.GC()
	for i, p := range decoded[:batches-1] {
		if p.Value() != nil {
			t.Errorf("the records of read %d are still in memory", i)
		}
	}
}
