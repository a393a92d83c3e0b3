package wal_test

import (
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"felix/wal"
	"felix/wal/record"
)

const batchHeaderBytes, recordHeaderBytes = 32, 4

// A timedBatch is a batch of the shard that runOnTimedShard creates.
type timedBatch struct {
	from, to record.Offset
	time     time.Time
	bytes    int64 // encoded size
}

// runOnTimedShard calls fn with the readable batches of shard 1, which is spread over defragmented, sealed
// and active segments. It calls fn again after one segment of each sealed kind has been lost.
func runOnTimedShard(t *testing.T, fn func(t *testing.T, s *scenario, batches []timedBatch)) {
	runScenario(t, 1<<30, wal.Options{SegmentBytes: 64 << 10, DefragDelay: time.Hour}, func(t *testing.T, s *scenario) {
		rng := rand.New(rand.NewPCG(1, 2))
		var batches []timedBatch
		for i := range 300 {
			count, size := 1+rng.IntN(4), 100+rng.IntN(600)
			from, now := s.shard(1).end(), time.Now()
			s.add(1, count, size)
			batches = append(batches, timedBatch{from, s.shard(1).end(), now,
				int64(batchHeaderBytes + count*(recordHeaderBytes+size))})
			if rng.IntN(3) == 0 {
				advance(time.Second)
			}
			if i < 150 {
				s.add(2, 1, 20)
			} else if i == 150 {
				s.delete(2)
				s.defragment()
			}
		}
		s.trim(1, batches[3].from)
		batches = batches[3:]
		fn(t, s, batches)

		disk := s.stop()
		for _, suffix := range []string{".compacted", ".seg"} {
			lost := s.filesWith(shardMarker(1), suffix)[1]
			content := string(disk.ReadFile(lost))
			batches = slices.DeleteFunc(batches, func(b timedBatch) bool { return strings.Contains(content, marker(1, b.from)) })
			s.must(disk.Remove(lost))
		}
		s.open(disk)
		if holes := s.lane.MissingRangesOffCore(); len(holes) != 2 {
			t.Fatalf("the holes are %v, want two", holes)
		}
		fn(t, s, batches)
	})
}

func TestOffsetForTimeAcrossSegmentsAndHoles(t *testing.T) {
	runOnTimedShard(t, func(t *testing.T, s *scenario, batches []timedBatch) {
		for _, near := range batches {
			for _, delta := range []time.Duration{-time.Microsecond, 0, time.Microsecond} {
				at := near.time.Add(delta)
				want := s.shard(1).end()
				if i := slices.IndexFunc(batches, func(b timedBatch) bool { return !b.time.Before(at) }); i >= 0 {
					want = batches[i].from
				}
				if got, err := s.lane.OffsetForTimeOffCore(1, at.UnixMicro()); got != want || err != nil {
					t.Fatalf("the offset for %v is %d with error %v, want %d", at, got, err, want)
				}
			}
		}
	})
}

func TestRetentionByAgeIsExact(t *testing.T) {
	runOnTimedShard(t, func(t *testing.T, s *scenario, batches []timedBatch) {
		const maxAge, slack = 32 * time.Second, 2 * time.Second
		first := batches[0]
		for cutoff := first.time; cutoff.Before(time.Now().Add(time.Second)); cutoff = cutoff.Add(time.Second / 2) {
			want := first.from
			for _, b := range batches {
				if b.time.Before(cutoff) && cutoff.Sub(first.time) > slack {
					want = b.to
				}
			}
			got, err := s.lane.RetentionStartOffCore(1, wal.Retention{MaxAge: maxAge}, cutoff.Add(maxAge))
			if got != want || err != nil {
				t.Fatalf("the start for the cutoff %v is %d with error %v, want %d", cutoff, got, err, want)
			}
		}
	})
}

func TestRetentionBySizeIsExact(t *testing.T) {
	runOnTimedShard(t, func(t *testing.T, s *scenario, batches []timedBatch) {
		checkRetentionBySize(t, s.lane, batches)
	})
}

// checkRetentionBySize checks the start of shard 1, which consists of batches, for limits at every batch.
func checkRetentionBySize(t *testing.T, lane *wal.Lane, batches []timedBatch) {
	t.Helper()
	var keptBytes int64
	for _, b := range slices.Backward(batches) {
		// The batch is the oldest that is needed for any limit from one byte of it to all of it.
		for _, maxBytes := range []int64{keptBytes + 1, keptBytes + b.bytes} {
			got, err := lane.RetentionStartOffCore(1, wal.Retention{MaxBytes: maxBytes}, time.Now())
			if got != b.from || err != nil {
				t.Fatalf("the start for %d bytes is %d with error %v, want %d", maxBytes, got, err, b.from)
			}
		}
		keptBytes += b.bytes
	}
}

// Trims and rollbacks cut extents whose records differ in size, in the active segment and in sealed segments.
func TestRetentionBySizeIsExactAfterTrimsAndRollbacks(t *testing.T) {
	for seed := range uint64(4) {
		synctest.Test(t, func(t *testing.T) {
			m := newReplicaModel(t, seed)
			m.withOptions(func(o *wal.Options) { o.DefragDelay, o.PurgeAfter = time.Hour, time.Hour })
			check := func() {
				t.Helper()
				m.commit(m.last().Index)
				var batches []timedBatch
				s := m.last().shards[1]
				for at := s.start; at < s.end(); at++ {
					const timestampsBytes = 3 + 1 + 8
					bytes := batchHeaderBytes + timestampsBytes + recordHeaderBytes + len(s.records[at].payload)
					batches = append(batches, timedBatch{from: at, bytes: int64(bytes)})
				}
				checkRetentionBySize(t, m.lane, batches)
			}
			for round := range 12 {
				for range 4 + m.rng.IntN(8) {
					m.storeRecord()
				}
				m.changeLeader(m.last().Index - 3)
				m.store(&wal.RaftWrite{Entry: m.addEntry(func(shards map[uint64]modelShard) []wal.Batch {
					s := shards[1]
					s.start = record.Offset(round)
					shards[1] = s
					return []wal.Batch{{Kind: wal.KindSetStart, Shard: 1, Base: s.start}}
				})})
				m.storeRecord()
				check()
				if round%3 == 2 {
					m.reopen(m.disk)
					check()
				}
			}
			m.mustDefragment()
			check()
			m.reopen(m.disk)
			check()
		})
	}
}

func TestRetentionCheckOfUnchangedShardReadsNothing(t *testing.T) {
	runScenario(t, 1<<30, wal.Options{IndexCacheBytes: 1}, func(t *testing.T, s *scenario) {
		s.addRounds(100, 1, 4000)
		s.restart()
		check := func() {
			_, err := s.lane.RetentionStartOffCore(1, wal.Retention{MaxAge: time.Hour, MaxBytes: 300_000}, time.Now())
			s.must(err)
		}
		if first, second := s.measureReads(check), s.measureReads(check); first == 0 || second > 0 {
			t.Errorf("the first check read %d bytes, and the second %d", first, second)
		}
	})
}
