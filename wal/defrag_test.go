package wal_test

import (
	"errors"
	"fmt"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"felix/wal"
	"felix/wal/faultfs"
	"felix/wal/record"
)

// checkStats compares the lane's figures of disk use with its files.
func (s *scenario) checkStats() wal.Stats {
	s.t.Helper()
	synctest.Wait()
	stats := s.lane.StatsOffCore()
	sum := stats.LiveBytes + stats.ReclaimableBytes + stats.PreallocatedBytes
	isNegative := min(stats.LiveBytes, stats.ReclaimableBytes, stats.PreallocatedBytes) < 0
	if want := s.diskBytes(); sum != want || stats.DiskBytes != want || isNegative {
		s.t.Fatalf("the files %v have %d bytes, but the lane reports %+v", s.disk.FileNames(), want, stats)
	}
	if want := len(s.files(".compacted")); stats.DefragmentedSegments != want {
		s.t.Fatalf("the lane reports %d defragmented segments, want %d", stats.DefragmentedSegments, want)
	}
	return stats
}

// fixedBytes returns the disk space that a lane needs besides its live data: the active and the next
// segment, the RESERVE file, a segment of tolerated dead data, and a segment that is being emptied.
func (s *scenario) fixedBytes() int64 { return 5 * s.opts.SegmentBytes }

func TestDeletionFreesSpace(t *testing.T) {
	runScenario(t, 1<<30, wal.Options{}, func(t *testing.T, s *scenario) {
		const large = 999
		for i := range 800 {
			s.add(uint64(i%100+1), 1, 1400)
			s.add(large, 1, 8600)
		}
		s.flush()
		before := s.checkStats()
		s.atMost("live bytes before the deletion", before.LiveBytes, s.publishedBytes*11/10)
		s.atMost("published bytes", s.publishedBytes, before.LiveBytes)

		read := s.measureReads(func() {
			s.delete(large)
			advance(time.Minute)
		})
		live := s.check()
		after := s.checkStats()
		s.atMost("disk bytes", s.diskBytes(), live*3/2+s.fixedBytes())
		s.atMost("bytes copied", int64(after.DefragReadBytes), live*11/10)
		const indexBytes = 8192 // of each source
		s.atMost("bytes read", read, live*11/10+int64(before.Segments)*indexBytes)
		s.atMost("live bytes after the deletion", after.LiveBytes, live*3/2)
		s.atMost("payload bytes", live, after.LiveBytes)

		s.restart()
		s.check()
		s.checkStats()
	})
}

func TestShortRetentionBesideKeptShard(t *testing.T) {
	runScenario(t, 1<<30, wal.Options{}, func(t *testing.T, s *scenario) {
		const retainedBatches, shortBytes, keptBytes = 60, 8600, 1400
		var peakExcess int64
		for i := 1; i <= 1200; i++ {
			s.add(1, 1, shortBytes)
			s.add(2, 1, keptBytes)
			if i%20 != 0 || i < retainedBatches {
				continue
			}
			s.trim(1, record.Offset(i-retainedBatches))
			advance(time.Second)
			live := int64(retainedBatches*shortBytes + i*keptBytes)
			spares := int64(len(s.files(".spare"))) * s.opts.SegmentBytes
			peakExcess = max(peakExcess, s.checkStats().DiskBytes-spares-live*3/2)
		}
		// The peak varies by a segment with the order in which the lane's goroutines run.
		s.atMost("disk bytes beyond 1.5 times the live data", peakExcess, s.fixedBytes()+2*s.opts.SegmentBytes)
		stats := s.lane.StatsOffCore()
		s.atMost("bytes written", int64(stats.LogBytes+stats.DefragWrittenBytes), s.publishedBytes*3/2)
		s.atMost("bytes copied", int64(stats.DefragReadBytes), 1200*keptBytes*2)
		s.check()
	})
}

func TestSmallDefragmentedSegmentsAreMerged(t *testing.T) {
	runScenario(t, 1<<30, wal.Options{}, func(t *testing.T, s *scenario) {
		const rounds, size = 100, 1000
		most := 0
		for i := range uint64(rounds) {
			s.add(1, 1, size)
			s.add(100+i, 1, size)
			s.delete(100 + i)
			s.defragment()
			most = max(most, len(s.files(".compacted")))
		}
		// Each of three size classes may have seven files, and a record is copied once per class.
		s.atMost("defragmented segments", int64(most), 3*7)
		s.atMost("bytes copied", int64(s.checkStats().DefragReadBytes), 3*rounds*size*11/10)
		s.restart()
		s.check()
	})
}

func TestSavedBytesSurviveDefragAndRestart(t *testing.T) {
	runScenario(t, 1<<30, wal.Options{SegmentBytes: 64 << 10}, func(t *testing.T, s *scenario) {
		var want int64
		add := func() {
			for i := range 60 {
				base, _ := s.lane.End(1)
				b := &wal.Batch{Kind: wal.KindRecords, Shard: 1, Base: base, Count: 1,
					Records: records(1, base, 1, 3000)}
				if i%3 > 0 {
					want += int64(len(b.Records) - 500)
					b.SetOpaqueBody(make([]byte, 500), 255, 0)
				}
				_, err := s.lane.Append(b, wal.OnCommit, 0)
				s.must(err)
				s.flush()
				s.add(2, 1, 100)
				s.flush()
			}
		}
		for i, step := range []func(){add, s.restart, func() { s.delete(2) }, s.defragment, add, s.restart} {
			step()
			if got := s.lane.ContentsOffCore(1).SavedBytes; got < want-100 || got > want+100 {
				t.Fatalf("step %d: %d bytes are saved, want about %d", i, got, want)
			}
		}
	})
}

func TestDefragIsPaced(t *testing.T) {
	const rate = 64 << 10
	runScenario(t, 1<<30, wal.Options{DefragBytesPerSec: rate}, func(t *testing.T, s *scenario) {
		s.addRounds(250, 3, 4000)
		s.delete(1, 2)
		advance(5 * time.Second)
		// The pause follows each group, and the appended bytes pay for some more.
		copied := int64(s.lane.StatsOffCore().DefragReadBytes)
		s.atMost("bytes copied", copied, 5*rate+3*(64<<10))
		s.atMost("bytes that the rate allows", 4*rate, copied)
	})
}

func TestFailingDefragDoesNotKeepTheDiskBusy(t *testing.T) {
	runScenario(t, 1<<30, wal.Options{SegmentBytes: 16 << 20}, func(t *testing.T, s *scenario) {
		s.addRounds(30, 5, 200_000)
		s.disk.InjectFaults(func(op faultfs.Op) error {
			if op.Kind == faultfs.OpRename && strings.HasSuffix(op.Path, ".new") {
				return syscall.EIO
			}
			return nil
		})
		s.delete(1, 2, 3, 4)
		const seconds = 60
		advance(seconds * time.Second)
		read := int64(s.lane.StatsOffCore().DefragReadBytes)
		s.atMost("bytes read", read, (seconds+10)<<20)
		s.atMost("bytes of several attempts", 10<<20, read)
	})
}

func TestFullDiskRecoversAfterDeletion(t *testing.T) {
	for _, tc := range []struct{ restart, otherFiles bool }{{false, false}, {true, false}, {false, true}, {true, true}} {
		t.Run(fmt.Sprintf("%+v", tc), func(t *testing.T) {
			runScenario(t, 3<<20, wal.Options{}, func(t *testing.T, s *scenario) {
				var err error
				for i := 0; err == nil; i++ {
					// Shard 1 takes 5 % of every segment, so the deletion alone frees none.
					err = s.tryAdd(uint64(1+i%2), 1, []int{200, 3800}[i%2])
				}
				if !errors.Is(err, wal.ErrDiskFull) {
					t.Fatal(err)
				}
				s.flush()
				advance(time.Minute)
				if tc.otherFiles {
					takeFreeSpace(s.disk)
				}
				if tc.restart {
					s.restart()
				}
				s.delete(2)
				advance(time.Minute)
				for range 250 {
					s.add(3, 1, 4000)
				}
				s.flush()
				s.restart()
				s.check()
				s.checkStats()
			})
		})
	}
}

func TestPaddingIsDefragmentedLate(t *testing.T) {
	for _, tc := range []struct {
		name           string
		recordBytes    int
		freeBytes      int64
		after          time.Duration
		isDefragmented bool
	}{
		{"young", 2000, 1 << 29, 8 * time.Minute, false},
		{"old", 2000, 1 << 29, 10 * time.Minute, true},
		{"filling disk", 2000, 2 << 20, 15 * time.Second, true},
		{"mostly padding", 500, 1 << 29, 0, true},
	} {
		t.Run(tc.name, func(t *testing.T) {
			runScenario(t, 1<<30, wal.Options{}, func(t *testing.T, s *scenario) {
				s.addGroups(500, tc.recordBytes)
				advance(time.Minute)
				takeFreeSpace(s.disk)
				s.disk.ConsumeSpace(-tc.freeBytes)
				advance(tc.after)
				if n := s.checkStats().Defrags; (n > 0) != tc.isDefragmented {
					t.Errorf("the lane made %d defragmentations", n)
				}
				s.check()
			})
		})
	}
}
