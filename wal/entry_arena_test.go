package wal

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"felix/wal/record"
)

type ignoredCompletions struct{}

func (ignoredCompletions) OnDurable(uint64, record.Offset, uint64, error) {}

// newDisklessLeader returns a replicated lane that can append and propose, but not store.
func newDisklessLeader(t testing.TB) *Lane {
	opts, err := Options{Now: time.Now}.withDefaults()
	if err != nil {
		t.Fatal(err)
	}
	l := &Lane{opts: opts, shardTails: map[uint64]*shardTail{}}
	l.activeSegmentFreeBytes.Store(1 << 60)
	l.becomeReplica()
	return l
}

func appendToLeader(t testing.TB, l *Lane, records []byte) Batch {
	base, _ := l.End(1)
	b := Batch{Kind: KindRecords, Shard: 1, Base: base, Count: 1, Records: records}
	if _, err := l.Append(&b, OnCommit, 0); err != nil {
		t.Fatal(err)
	}
	return b
}

// Groups outgrow their chunk and the space for their directory, and some are discarded.
func TestProposalsNeverChange(t *testing.T) {
	l := newDisklessLeader(t)
	rng := rand.New(rand.NewPCG(1, 2))
	var got, want [][]byte
	for i := range 300 {
		count, size := 1+rng.IntN(1<<rng.IntN(8)), rng.IntN(1<<rng.IntN(13))
		if i%100 == 99 {
			count, size = 1, l.opts.MaxGroupBytes+1
		}
		var batches []Batch
		for range count {
			batches = append(batches, appendToLeader(t, l, record.Append(nil, bytes.Repeat([]byte{byte(i)}, size))))
		}
		got = append(got, l.TakeProposal(true))
		want = append(want, EntryData(batches...))
		if i%7 == 0 {
			appendToLeader(t, l, record.Append(nil, []byte("discarded")))
			l.DiscardUncommitted()
		} else {
			l.CompleteProposal(ignoredCompletions{})
		}
	}
	for i := range got {
		if !bytes.Equal(got[i], want[i]) {
			t.Fatalf("entry %d differs from its batches", i)
		}
	}
}

func TestSteadyProposalsAreNotCopied(t *testing.T) {
	for _, size := range []int{10, 4 << 10, 50 << 10} {
		l := newDisklessLeader(t)
		records := record.Append(nil, make([]byte, size))
		for i := range 3 * groupsPerChunk {
			appendToLeader(t, l, records)
			appendedAt := &l.openGroup.body[0]
			for range 19 {
				appendToLeader(t, l, records)
			}
			_, body := splitBatches(l.TakeProposal(true))
			l.CompleteProposal(ignoredCompletions{})
			if i > 0 && &body[0] != appendedAt {
				t.Errorf("group %d with records of %d bytes was copied", i, size)
			}
		}
	}
}

func BenchmarkProposal(b *testing.B) {
	for _, size := range []int{256, 4 << 10, 60 << 10} {
		b.Run(fmt.Sprintf("16x%d", size), func(b *testing.B) {
			l := newDisklessLeader(b)
			records := record.Append(nil, make([]byte, size))
			b.SetBytes(int64(16 * size))
			b.ReportAllocs()
			for b.Loop() {
				for range 16 {
					appendToLeader(b, l, records)
				}
				l.TakeProposal(true)
				l.CompleteProposal(ignoredCompletions{})
			}
		})
	}
}
