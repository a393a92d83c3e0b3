package shard

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"felix/broker/internal/logread"
	"felix/broker/internal/meter"
	"felix/broker/internal/model"
	"felix/broker/internal/shard/disktest"
	"felix/core"
	"felix/fanout"
	"felix/wal/record"
)

// readPart returns the encoded records of a collected part, at most maxRecords of them.
func readPart(t *testing.T, p *logread.FetchPart, maxRecords int) (encoded []byte, count int) {
	t.Helper()
	err := p.ReadOffCore(p.MaxBytes, func(b logread.Batch) (taken int, wantsMore bool) {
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
	check(t, "read error", err, nil)
	return encoded, count
}

// startFetch collects the parts on another goroutine, and returns once they wait at their shards.
func (b *broker) startFetch(ctx context.Context, minBytes int, parts ...*logread.FetchPart) (*logread.Fetch, <-chan error) {
	f, done := logread.NewFetch(parts), make(chan error, 1)
	go func() { done <- f.CollectOffCore(ctx, minBytes, 1<<20, time.Minute) }()
	for _, p := range parts {
		s := p.Source.(readSource).Shard
		b.eventually(s, "the fetch waits", func(*core.Loop) bool {
			return slices.Contains(slices.Collect(s.fetches.Waiters), p)
		})
	}
	return f, done
}

func TestFetchWaitsForMinBytesAndReadsTheTailFromMemory(t *testing.T) {
	for _, isDurable := range []bool{false, true} {
		b := openBroker(t, options{cores: 2}, durable{dir: t.TempDir()})
		shards := b.stream(model.StreamConfig{Name: "s", Shards: 2, Durable: isDurable}).Shards()
		b.publish(shards[0], &Append{Records: records(0, 5), RecordCount: 5})
		parts := []*logread.FetchPart{{Source: shards[0].FetchSource(), From: 3, MaxBytes: 1 << 20}, {Source: shards[1].FetchSource(), MaxBytes: 1 << 20}}
		f, done := b.startFetch(t.Context(), 1000, parts...)
		b.publish(shards[1], &Append{Records: records(0, 1), RecordCount: 1})
		b.publish(shards[1], &Append{Records: records(1, 50), RecordCount: 50})
		check(t, "collect", <-done, nil)
		for i, want := range [][]byte{records(3, 2), records(0, 51)} {
			check(t, "needs the disk", parts[i].NeedsDiskRead(), false)
			got, _ := readPart(t, parts[i], 100)
			check(t, "records are equal", bytes.Equal(got, want), true)
		}
		f.CloseOffCore()
		samples, _ := SampleTrafficOffCore(shards, new(meter.LatencyHistogram))
		for i, want := range []uint64{2, 51} {
			check(t, "fetched records", samples[i].FetchedRecords, want)
			b.on(shards[i], func(*core.Loop) { check(t, "waiters", shards[i].fetches.HasWaiters(), false) })
		}
		check(t, "close", b.close(), nil)
		checkNoSlabs(t, b)
	}
}

func TestFetchEndsWithItsContextOrItsStream(t *testing.T) {
	b := newBroker(t, options{})
	s := b.stream(model.StreamConfig{Name: "s"}).Shards()[0]
	ctx, cancel := context.WithCancel(t.Context())
	first, last := &logread.FetchPart{Source: s.FetchSource()}, &logread.FetchPart{Source: s.FetchSource()}
	_, firstDone := b.startFetch(t.Context(), 1, first)
	canceled, canceledDone := b.startFetch(ctx, 1, &logread.FetchPart{Source: s.FetchSource()})
	_, lastDone := b.startFetch(t.Context(), 1, last)
	cancel()
	check(t, "canceled fetch", <-canceledDone, context.Canceled)
	canceled.CloseOffCore()
	b.on(s, func(*core.Loop) {
		check(t, "the others wait", slices.Equal(slices.Collect(s.fetches.Waiters), []*logread.FetchPart{first, last}), true)
	})
	b.delete("s")
	check(t, "collect", errors.Join(<-firstDone, <-lastDone), nil)
	check(t, "first error", first.Err, fanout.ErrDeleted)
	check(t, "last error", last.Err, fanout.ErrDeleted)
}

func TestFetchCatchingUpOnManyShardsLoadsEachBatchOnce(t *testing.T) {
	const batches, batchRecords, recordBytes = 4, 8, 1000
	for _, c := range []struct{ shards, maxBytes, maxRecords int }{
		{2 * logread.MaxIdleReaders, batchRecords * recordBytes * 3 / 2, 100}, // the limit ends within the second batch
		{48, 3 * recordBytes, 100}, // each batch exceeds the limit
		{48, 1 << 20, 5},           // the caller stops within a batch
	} {
		disk := disktest.NewSlowDisk()
		b := openSlow(t, disk, nil)
		shards := b.stream(model.StreamConfig{Name: "s", Shards: uint32(c.shards), Durable: true}).Shards()
		payload := func(o int) string { return fmt.Sprintf("%4d", o) + strings.Repeat("x", recordBytes-4) }
		b.publishPipelined(batches*c.shards, func(i int) *Append {
			a := &Append{Shard: shards[i%c.shards], RecordCount: batchRecords}
			for r := range batchRecords {
				a.Records = record.Append(a.Records, []byte(payload(i/c.shards*batchRecords+r)))
			}
			return a
		})
		for _, s := range shards {
			b.on(s, func(l *core.Loop) {
				s.flush(l)
				s.ring.Free()
			})
		}
		loaded := disk.BytesReadBy(func() {
			for from, count := 0, 0; from < batches*batchRecords; from += count {
				for _, s := range shards {
					p := &logread.FetchPart{Source: s.FetchSource(), From: record.Offset(from), MaxBytes: c.maxBytes}
					f := logread.NewFetch([]*logread.FetchPart{p})
					check(t, "collect", f.CollectOffCore(t.Context(), 1, 1<<20, time.Minute), nil)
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
		b.close()
	}
}

func TestFetchReadsSeveralStepsOfTheLog(t *testing.T) {
	b := openSlow(t, disktest.NewSlowDisk(), nil)
	s := b.stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	for range 8 {
		b.publish(s, payloads(strings.Repeat("x", logread.FetchStepBytes/3)))
	}
	p := &logread.FetchPart{Source: s.FetchSource(), MaxBytes: 2 * logread.FetchStepBytes}
	f := logread.NewFetch([]*logread.FetchPart{p})
	defer f.CloseOffCore()
	check(t, "collect", f.CollectOffCore(t.Context(), 0, p.MaxBytes, 0), nil)
	_, count := readPart(t, p, 100)
	check(t, "records", count, 4)
}
