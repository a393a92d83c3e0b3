package wal_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"felix/wal"
	"felix/wal/faultfs"
)

// segmentSizes returns the sizes of the log's segments in bytes, oldest first.
func segmentSizes(disk *faultfs.Disk) (sizes []int) {
	for _, name := range disk.FileNames() {
		if strings.HasSuffix(name, ".seg") {
			sizes = append(sizes, len(disk.ReadFile(name)))
		}
	}
	return sizes
}

func TestQuietLaneStaysSmall(t *testing.T) {
	runScenario(t, 1<<40, wal.Options{SegmentBytes: wal.DefaultSegmentBytes}, func(t *testing.T, s *scenario) {
		for range 3 {
			s.atMost("disk bytes of an empty lane", s.checkStats().DiskBytes, 2560<<10)
			s.restart()
		}
		for shard := range uint64(6) { // each purge seals a nearly empty segment
			s.add(shard, 1, 100)
			s.delete(shard)
			s.defragment()
		}
		s.atMost("disk bytes after the purges", s.checkStats().DiskBytes, 8<<20)
	})
}

func TestSegmentsAndReserveGrowWithUse(t *testing.T) {
	for _, restarts := range []bool{false, true} {
		t.Run(fmt.Sprintf("restarts=%v", restarts), func(t *testing.T) {
			opts := wal.Options{FirstSegmentBytes: 256 << 10, SegmentBytes: 3 << 20}
			runScenario(t, 1<<30, opts, func(t *testing.T, s *scenario) {
				var sizes []int
				for segments := 2; segments <= 5; segments++ {
					for s.lane.StatsOffCore().Segments < segments {
						s.addGroups(1, 20000)
					}
					if restarts {
						s.restart()
					}
					sizes = segmentSizes(s.disk)
					if reserve := len(s.disk.ReadFile("l/RESERVE")); reserve != sizes[segments-1] {
						t.Errorf("the reserve has %d bytes beside segments of %v", reserve, sizes)
					}
				}
				isGrowing := slices.IsSorted(sizes) && len(slices.Compact(slices.Clone(sizes))) == 5
				if !isGrowing || sizes[0] != 256<<10 || sizes[4] != 3<<20 {
					t.Errorf("the segments have %v bytes", sizes)
				}
				s.checkStats()
				s.check()
			})
		})
	}
}

// The simulated disk takes no time, so any delay is a wait for one of the lane's timers.
func TestNewLaneAcceptsBurst(t *testing.T) {
	for name, sizes := range map[string][]int{
		"full groups":   slices.Repeat([]int{1<<20 - 100}, 10),
		"mixed":         {100, 900 << 10, 2 << 20, 100, 1400 << 10, 12 << 20, 100},
		"largest batch": {65<<20 - 100, 100},
	} {
		t.Run(name, func(t *testing.T) {
			runScenario(t, 1<<40, wal.Options{SegmentBytes: wal.DefaultSegmentBytes}, func(t *testing.T, s *scenario) {
				start := time.Now()
				for _, size := range sizes {
					s.add(1, 1, size)
				}
				s.flush()
				s.atMost("simulated milliseconds", time.Since(start).Milliseconds(), 30)
				s.restart()
				s.check()
			})
		})
	}
}

func TestGrowingLaneDefragmentsOnFullDisk(t *testing.T) {
	runScenario(t, 1<<40, wal.Options{SegmentBytes: wal.DefaultSegmentBytes}, func(t *testing.T, s *scenario) {
		s.addRounds(100, 2, 20000)
		takeFreeSpace(s.disk)
		s.delete(2)
		s.defragment()
		if files := s.filesWith(shardMarker(2), ""); len(files) > 0 {
			t.Errorf("the deleted shard is still in %v", files)
		}
		s.check()
	})
}

func TestStoreOfflineWaitsForLargerSegment(t *testing.T) {
	const shards = 5000
	runScenario(t, 1<<30, wal.Options{SegmentBytes: 1 << 20}, func(t *testing.T, s *scenario) {
		s.addRounds(1, shards, 10)
		snapshot := s.lane.SnapshotOffCore()
		opts := s.opts
		opts.FirstSegmentBytes = 64 << 10
		s.must(wal.StoreOffline("copy", opts, &wal.RaftWrite{Term: 1, Snapshot: snapshot.Append(nil)}))
		restored := openOwner(t, "copy", opts)
		defer restored.mustClose()
		if got := len(restored.rec.Shards); got != shards {
			t.Errorf("the new lane has %d shards, want %d", got, shards)
		}
	})
}
