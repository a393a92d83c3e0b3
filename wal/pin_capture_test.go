package wal

import (
	"bytes"
	"errors"
	"math/rand/v2"
	"runtime"
	"sync"
	"testing"

	"felix/wal/record"
)

// changeReplicaIndex commits, replaces or adds a random entry, as the writer of a replica does.
func changeReplicaIndex(x *index, seg *segment, rng *rand.Rand, shards uint64) {
	x.mu.Lock()
	defer x.mu.Unlock()
	next := x.lastCommitted().Index + uint64(len(x.pendingEntries)) + 1
	b := Batch{Shard: rng.Uint64N(shards)}
	if s := x.shards[b.Shard]; s != nil {
		b.Base = s.end
	}
	switch rng.IntN(10) {
	case 0, 1:
		x.commit(next - 1 - rng.Uint64N(min(next, 3)))
		return
	case 2:
		x.rollBack(next - 1)
		return
	case 3:
		b.Kind = kindSetStart
	case 4:
		b.Kind = kindDelete
	case 5:
		b.Kind = KindSnapshotSlot
		b.Slot = 1
	default:
		b.Kind = KindRecords
		b.Count = 3
	}
	h := groupHeader{replicated: true, sequence: rng.Uint64(), entryIndex: next, entryTerm: 1,
		directory: []dirEntry{{shard: b.Shard, baseOffset: b.Base, kind: b.Kind}}}
	x.applyOrDefer(x.beginGroup(&h, seg, 0), &b, seg, batchLocation{size: 100})
}

func TestCaptureIgnoresLaterChanges(t *testing.T) {
	for shards, rounds := range map[uint64]int{6: 500, 2 * captureStepItems: 10} {
		x, seg, rng := newIndex(), new(segment), rand.New(rand.NewPCG(shards, 0))
		change := func() {
			for range shards {
				changeReplicaIndex(x, seg, rng, shards)
			}
		}
		for round := range rounds {
			want := x.snapshot()
			c := x.newCapture(nil)
			x.beginCapture(c)
			change()
			var writer sync.WaitGroup
			writer.Go(change)
			x.finishCapture(c)
			writer.Wait()
			if !bytes.Equal(c.snapshot.Append(nil), want.Append(nil)) {
				t.Fatalf("round %d: captured %v, want %v", round, c.snapshot, want)
			}
		}
	}
}

// BenchmarkPin measures one round of a backup of 10,000 shards, each of which has eight new records.
func BenchmarkPin(b *testing.B) {
	const shards, records = 10_000, 8
	opts := testOptions()
	opts.SegmentBytes = 64 << 20
	opts.FirstSegmentBytes = opts.SegmentBytes
	owner := openTestOwner(b, b.TempDir(), opts)
	defer owner.close()
	for offset := range record.Offset(records) {
		for _, shard := range rand.Perm(shards) {
			batch := testBatch(uint64(shard), offset, 1, 100)
			_, err := owner.lane.Append(batch, None, 0)
			for errors.Is(err, ErrBusy) {
				runtime.Gosched()
				owner.lane.Drain(owner)
				_, err = owner.lane.Append(batch, None, 0)
			}
		}
	}
	owner.publish(shards, 1, 100, OnCommit)
	pin := func(b *testing.B) *Pin {
		p, err := owner.lane.PinOffCore(nil)
		if err != nil {
			b.Fatal(err)
		}
		return p
	}
	b.Run("create", func(b *testing.B) {
		for b.Loop() {
			pin(b).Release()
		}
	})
	b.Run("fetch", func(b *testing.B) {
		p := pin(b)
		defer p.Release()
		ranges := make([]MissingRange, 500) // fits into one result
		for b.Loop() {
			for first := 0; first < shards; first += len(ranges) {
				for i := range ranges {
					ranges[i] = MissingRange{Shard: uint64(first + i), To: records}
				}
				if data, err := p.Fetch(ranges); err != nil || int(le.Uint32(data)) != records*len(ranges) {
					b.Fatalf("fetched %d bytes with error %v", len(data), err)
				}
			}
		}
	})
}
