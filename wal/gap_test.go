package wal_test

import (
	"math"
	"slices"
	"testing"

	"felix/wal"
	"felix/wal/record"
)

func TestGapIsNoHole(t *testing.T) {
	const gapEnd = 1<<45 + 1
	runScenario(t, 1<<30, wal.Options{}, func(t *testing.T, s *scenario) {
		var ends []record.Offset
		for i, gap := range []record.Offset{0, 0, gapEnd - 3, 0, 1, 0} {
			end, _ := s.lane.End(9)
			b := &wal.Batch{Kind: wal.KindRecords, Shard: 9, Base: end, Gap: gap, IsMarker: gap > 0, Count: 1,
				Time: int64(1000 * (i + 1)), Records: record.Append(nil, make([]byte, i*i*100))}
			s.must(s.do(func(token uint64) error {
				_, err := s.lane.Append(b, wal.OnCommit, token)
				return err
			}))
			ends = append(ends, b.End())
		}
		var start record.Offset
		check := func() {
			t.Helper()
			for _, from := range []record.Offset{start, max(start, 50), gapEnd - 1, gapEnd} {
				for _, limits := range []wal.ReadLimits{{}, {Records: 1}, {Bytes: 1}} {
					var got []record.Offset
					for r, next := s.lane.NewReaderOffCore(9, from), from; next < ends[len(ends)-1]; {
						batches, err := r.Read(limits)
						if s.must(err); len(batches) == 0 {
							t.Fatalf("%+v: no batch at offset %d", limits, next)
						}
						for _, b := range batches {
							if b.Base != next {
								t.Fatalf("%+v: a batch starts at %d instead of %d", limits, b.Base, next)
							}
							next = b.End()
							got = append(got, next)
						}
					}
					if i, _ := slices.BinarySearch(ends, from+1); !slices.Equal(got, ends[i:]) {
						t.Fatalf("%+v from %d: the batches end at %v, want %v", limits, from, got, ends[i:])
					}
				}
			}
			if missing := s.lane.MissingRangesOffCore(); len(missing) > 0 {
				t.Fatalf("the lane lacks %v", missing)
			}
			if got, err := s.lane.OffsetForTimeOffCore(9, 3500); got != gapEnd || err != nil {
				t.Errorf("the search by time has found offset %d (%v)", got, err)
			}
		}
		seal := func() { s.addRounds(40, 2, 8000) }
		trimInsideGap := func() {
			start = 1 << 33
			s.must(s.do(func(token uint64) error { return s.lane.SetStart(9, start, wal.OnCommit, token) }))
		}
		repairInsideGap := func() {
			data, err := s.lane.FetchOffCore([]wal.MissingRange{{Shard: 9, From: 1 << 34, To: math.MaxUint64}})
			s.must(err)
			s.must(s.lane.BackfillOffCore(data))
			ends = slices.Insert(ends, 2, 1<<34)
		}
		deleteOthers := func() { s.delete(1, 2) }
		for _, step := range []func(){s.flush, s.restart, seal, s.restart, deleteOthers, s.defragment, s.restart,
			trimInsideGap, s.restart, repairInsideGap, s.restart, s.defragment, s.restart} {
			step()
			check()
		}
	})
}
