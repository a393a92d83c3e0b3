package logread_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"felix/broker/internal/base/meter"
	"felix/broker/internal/base/model"
	"felix/broker/internal/queue"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/disktest"
	"felix/broker/internal/shard/logread"
	"felix/broker/internal/shard/shardtest"
	"felix/core"
	"felix/fanout"
	"felix/wal/record"
)

// readPart returns the encoded records of a collected part, at most maxRecords of them.
func readPart(t *testing.T, p *logread.FetchPart, maxRecords int) (encoded []byte, count int) {
	t.Helper()
	err := p.ReadOffCore(p.MaxBytes, nil, func(b logread.Batch) (taken int, wantsMore bool) {
		for payload := range record.All(b.Records) {
			if count == maxRecords {
				return taken, false
			}
			encoded = record.Append(encoded, payload)
			taken++
			count++
		}
		return taken, true
	})
	shardtest.Check(t, "read error", err, nil)
	return encoded, count
}

// startFetch collects the parts on another goroutine, and returns once they wait at their shards.
func startFetch(
	ctx context.Context, b *shardtest.Broker, shards []*shard.Shard, minBytes int, parts ...*logread.FetchPart,
) (*logread.Fetch, <-chan error) {
	f, done := logread.NewFetch(parts), make(chan error, 1)
	go func() { done <- f.CollectOffCore(ctx, minBytes, 1<<20, time.Minute) }()
	for i, p := range parts {
		s := shards[i]
		b.Eventually(s, "the fetch waits", func(*core.Loop) bool {
			return slices.Contains(s.FetchSource().Fetches().Waiters(), p)
		})
	}
	return f, done
}

func TestFetchWaitsForMinBytesAndReadsTheTailFromMemory(t *testing.T) {
	for _, isDurable := range []bool{false, true} {
		b := shardtest.Open(t, shardtest.Options{Cores: 2}, shardtest.Durable{Dir: t.TempDir()})
		shards := b.Stream(model.StreamConfig{Name: "s", Shards: 2, Durable: isDurable}).Shards()
		earlier := logread.NewFetch([]*logread.FetchPart{{Source: shards[0].FetchSource()}})
		shardtest.Check(t, "earlier fetch", earlier.CollectOffCore(t.Context(), 0, 0, 0), nil)
		earlier.CloseOffCore()
		b.Publish(shards[0], &shard.Append{Records: shardtest.Records(0, 5), RecordCount: 5})
		parts := []*logread.FetchPart{
			{Source: shards[0].FetchSource(), From: 3, MaxBytes: 1 << 20},
			{Source: shards[1].FetchSource(), MaxBytes: 1 << 20},
		}
		f, done := startFetch(t.Context(), b, shards, 1000, parts...)
		b.Publish(shards[1], &shard.Append{Records: shardtest.Records(0, 1), RecordCount: 1})
		b.Publish(shards[1], &shard.Append{Records: shardtest.Records(1, 50), RecordCount: 50})
		shardtest.Check(t, "collect", <-done, nil)
		for i, want := range [][]byte{shardtest.Records(3, 2), shardtest.Records(0, 51)} {
			shardtest.Check(t, "needs the disk", parts[i].NeedsDiskRead(), false)
			readPart(t, parts[i], 100) // a discarded read does not count
			got, _ := readPart(t, parts[i], 100)
			parts[i].CountDelivery()
			shardtest.Check(t, "records are equal", bytes.Equal(got, want), true)
		}
		f.CloseOffCore()
		samples, _ := queue.SampleTrafficOffCore(shards, new(meter.LatencyHistogram))
		for i, want := range []uint64{2, 51} {
			shardtest.Check(t, "fetched records", samples[i].DeliveredRecords, want)
			b.On(shards[i], func(*core.Loop) {
				shardtest.Check(t, "waiters", shards[i].FetchSource().Fetches().HasWaiters(), false)
			})
		}
		shardtest.Check(t, "close", b.Close(), nil)
		shardtest.CheckNoSlabs(t, b)
	}
}

func TestFetchEndsWithItsContextOrItsStream(t *testing.T) {
	b := shardtest.New(t, shardtest.Options{})
	shards := b.Stream(model.StreamConfig{Name: "s"}).Shards()
	s := shards[0]
	ctx, cancel := context.WithCancel(t.Context())
	first, last := &logread.FetchPart{Source: s.FetchSource()}, &logread.FetchPart{Source: s.FetchSource()}
	_, firstDone := startFetch(t.Context(), b, shards, 1, first)
	canceled, canceledDone := startFetch(ctx, b, shards, 1, &logread.FetchPart{Source: s.FetchSource()})
	_, lastDone := startFetch(t.Context(), b, shards, 1, last)
	cancel()
	shardtest.Check(t, "canceled fetch", <-canceledDone, context.Canceled)
	canceled.CloseOffCore()
	b.On(s, func(*core.Loop) {
		waiters := s.FetchSource().Fetches().Waiters()
		shardtest.Check(t, "the others wait", slices.Equal(waiters, []*logread.FetchPart{first, last}), true)
	})
	b.Delete("s")
	shardtest.Check(t, "collect", errors.Join(<-firstDone, <-lastDone), nil)
	shardtest.Check(t, "first error", first.Err, fanout.ErrDeleted)
	shardtest.Check(t, "last error", last.Err, fanout.ErrDeleted)
}

func TestFetchCatchingUpOnManyShardsLoadsEachBatchOnce(t *testing.T) {
	const batches, batchRecords, recordBytes = 4, 8, 1000
	for _, c := range []struct{ shards, maxBytes, maxRecords int }{
		{2 * logread.MaxIdleReaders, batchRecords * recordBytes * 3 / 2, 100}, // the limit ends within the second batch
		{48, 3 * recordBytes, 100}, // each batch exceeds the limit
		{48, 1 << 20, 5},           // the caller stops within a batch
	} {
		disk := disktest.NewSlowDisk()
		b := shardtest.OpenSlow(t, disk, nil, nil)
		shards := b.Stream(model.StreamConfig{Name: "s", Shards: uint32(c.shards), Durable: true}).Shards()
		payload := func(o int) string { return fmt.Sprintf("%4d", o) + strings.Repeat("x", recordBytes-4) }
		b.PublishPipelined(batches*c.shards, func(i int) *shard.Append {
			a := &shard.Append{Shard: shards[i%c.shards], RecordCount: batchRecords}
			for r := range batchRecords {
				a.Records = record.Append(a.Records, []byte(payload(i/c.shards*batchRecords+r)))
			}
			return a
		})
		for _, s := range shards {
			b.Eventually(s, "the delivery", func(*core.Loop) bool {
				return s.Stats().Delivered == batches*batchRecords
			})
			b.On(s, func(*core.Loop) { s.Ring().Free() })
		}
		loaded := disk.BytesReadBy(func() {
			for from, count := 0, 0; from < batches*batchRecords; from += count {
				for _, s := range shards {
					p := &logread.FetchPart{Source: s.FetchSource(), From: record.Offset(from), MaxBytes: c.maxBytes}
					f := logread.NewFetch([]*logread.FetchPart{p})
					shardtest.Check(t, "collect", f.CollectOffCore(t.Context(), 1, 1<<20, time.Minute), nil)
					var encoded []byte
					encoded, count = readPart(t, p, c.maxRecords)
					f.CloseOffCore()
					if first, _ := record.Next(encoded); string(first) != payload(from) {
						t.Fatalf("%+v: offset %d has the record %.4s", c, from, first)
					}
				}
			}
		})
		if stored := int64(c.shards * batches * batchRecords * recordBytes); loaded < stored || loaded > stored*11/10 {
			t.Errorf("%+v: loaded %d bytes for %d bytes of records", c, loaded, stored)
		}
		b.Close()
	}
}

func TestFetchReadsSeveralStepsOfTheLog(t *testing.T) {
	b := shardtest.OpenSlow(t, disktest.NewSlowDisk(), nil, nil)
	s := b.Stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	for range 8 {
		b.Publish(s, shardtest.Payloads(strings.Repeat("x", logread.FetchStepBytes/3)))
	}
	p := &logread.FetchPart{Source: s.FetchSource(), MaxBytes: 2 * logread.FetchStepBytes}
	f := logread.NewFetch([]*logread.FetchPart{p})
	defer f.CloseOffCore()
	shardtest.Check(t, "collect", f.CollectOffCore(t.Context(), 0, p.MaxBytes, 0), nil)
	_, count := readPart(t, p, 100)
	shardtest.Check(t, "records", count, 4)
}
