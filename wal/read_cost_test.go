package wal_test

import (
	"bytes"
	"fmt"
	"slices"
	"testing"

	"felix/wal"
	"felix/wal/record"
)

func TestReplayReadsOnlyItsShard(t *testing.T) {
	runScenario(t, 1<<30, wal.Options{SegmentBytes: 1 << 20}, func(t *testing.T, s *scenario) {
		const shards, sparse = 48, 99
		for range 8 {
			s.addRounds(2, shards, 4096)
			s.add(sparse, 1, 4096)
		}
		s.flush()
		s.restart()
		var delivered int64
		read := s.measureReads(func() { delivered, _ = s.replay(sparse, wal.ReadLimits{}) })
		s.atMost("bytes read for a shard of 1 %", read, 3*delivered)

		s.restart()
		read = s.measureReads(func() { delivered = s.check() })
		s.atMost("bytes read for all shards", read, delivered*11/10)
	})
}

func TestPointReadCost(t *testing.T) {
	runScenario(t, 1<<30, wal.Options{}, func(t *testing.T, s *scenario) {
		s.addRounds(1000, 5, 100)
		for _, place := range []string{"log", "defragmented segment"} {
			for _, offset := range []record.Offset{0, 500, 999} {
				s.restart()
				read := s.measureReads(func() {
					got, err := s.lane.ReadRecordOffCore(3, offset, nil)
					if err != nil || !bytes.Equal(got, markedPayload(3, offset, 100)) {
						t.Fatalf("offset %d is %q with error %v", offset, got, err)
					}
				})
				s.atMost("bytes read for a record in the "+place, read, 200+2*4096)
			}
			s.delete(1)
			s.defragment()
		}
	})
}

func TestLargeBatchIsReadOnce(t *testing.T) {
	runScenario(t, 1<<30, wal.Options{SegmentBytes: 1 << 20}, func(t *testing.T, s *scenario) {
		for range 6 {
			s.add(1, 200, 1000)
		}
		s.flush()
		for _, lim := range []wal.ReadLimits{{Bytes: 4096}, {Records: 1}, {Bytes: 150_000}} {
			var delivered int64
			read := s.measureReads(func() { delivered, _ = s.replay(1, lim) })
			s.atMost(fmt.Sprintf("bytes read with %+v", lim), read, delivered*21/20)
		}
	})
}

func TestFetchReadsTheLaneOnce(t *testing.T) {
	for _, shards := range []int{1, 32, 1024} {
		t.Run(fmt.Sprint(shards, " shards"), func(t *testing.T) {
			runScenario(t, 1<<30, wal.Options{SegmentBytes: 512 << 10}, func(t *testing.T, s *scenario) {
				s.addRounds(3072/shards, shards, 500)
				s.restart()
				var ranges []wal.MissingRange
				for id := range uint64(shards) {
					ranges = append(ranges, wal.MissingRange{Shard: id + 1, To: s.shards[id+1].end()})
				}
				var calls int64
				read := s.measureReads(func() {
					for ; len(ranges) > 0; calls++ {
						ranges = fetchOnce(s, ranges)
					}
				})
				s.atMost("bytes read", read, s.publishedBytes*5/4)
				s.atMost("calls", calls, 2*s.publishedBytes/(128<<10))
			})
		})
	}
}

// fetchOnce calls FetchOffCore, checks the result, and returns the ranges that remain.
func fetchOnce(s *scenario, ranges []wal.MissingRange) []wal.MissingRange {
	data, err := s.lane.FetchOffCore(ranges)
	if err != nil || data == nil {
		s.t.Fatalf("fetch returned %d bytes and error %v", len(data), err)
	}
	for b := range wal.Batches(data) {
		i := slices.IndexFunc(ranges, func(r wal.MissingRange) bool { return r.Shard == b.Shard })
		if b.Base != ranges[i].From {
			s.t.Fatalf("shard %d continues at %d, want %d", b.Shard, b.Base, ranges[i].From)
		}
		s.checkRecords(b)
		ranges[i].From = b.End()
	}
	return slices.DeleteFunc(ranges, func(r wal.MissingRange) bool { return r.From == r.To })
}
