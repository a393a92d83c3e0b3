package wal_test

import (
	"math/rand/v2"
	"testing"
	"time"

	"felix/wal"
	"felix/wal/faultfs"
)

// A slow lane with padded groups, whose retention frees three segments at a time, needs neither zeros nor
// defragmentation.
func TestSteadyRetentionWritesEachByteOnce(t *testing.T) {
	runScenario(t, 1<<30, wal.Options{ZeroAheadBytes: 128 << 10}, func(t *testing.T, s *scenario) {
		const groupsPerRound, retainedRounds = 90, 5
		var before wal.Stats
		for round := range 14 {
			s.addGroups(groupsPerRound, 5000)
			if round >= retainedRounds {
				s.trim(1, s.shard(1).end()-retainedRounds*groupsPerRound)
			}
			advance(time.Minute)
			if round == retainedRounds+2 {
				before = s.checkStats()
			}
		}
		after := s.checkStats()
		written := int64(after.LogBytes - before.LogBytes)
		s.atMost("bytes zeroed", int64(after.ZeroedBytes-before.ZeroedBytes), written/10)
		s.atMost("bytes copied", int64(after.DefragWrittenBytes-before.DefragWrittenBytes), written/10)
		s.check()
	})
}

// Defragmentation on a full disk writes into the RESERVE file. It stalls if a freed segment remains a spare.
func TestSparesDoNotStallDefragOnAFullDisk(t *testing.T) {
	runScenario(t, 1<<30, wal.Options{}, func(t *testing.T, s *scenario) {
		s.addRounds(200, 3, 10000)
		advance(time.Second)
		takeFreeSpace(s.disk)
		before := s.diskBytes()
		s.delete(2)
		advance(20 * time.Second)
		s.atMost("bytes on the disk", s.diskBytes(), before*17/20)
		s.check()
	})
}

func TestSparesAreRemoved(t *testing.T) {
	for _, tc := range []struct {
		name      string
		change    func(s *scenario)
		maxSpares int64
	}{
		{"after an hour", func(*scenario) { advance(time.Hour) }, 0},
		{"on a full disk", func(s *scenario) { takeFreeSpace(s.disk) }, 0},
		{"with the live data", func(s *scenario) { s.delete(1) }, 1},
	} {
		t.Run(tc.name, func(t *testing.T) {
			runScenario(t, 1<<30, wal.Options{}, func(t *testing.T, s *scenario) {
				s.addGroups(300, 20000)
				advance(time.Second)
				s.trim(1, 80)
				advance(10 * time.Minute)
				if spares := s.files(".spare"); len(spares) != 4 {
					t.Fatalf("the spares are %v, want four", spares)
				}
				tc.change(s)
				advance(time.Minute) // a defragmentation may leave a new spare, which stays for 30 s
				s.atMost("spares", int64(len(s.files(".spare"))), tc.maxSpares)
				s.checkStats()
			})
		})
	}
}

func TestLightLoadReusesSmallSegments(t *testing.T) {
	opts := wal.Options{SegmentBytes: 16 << 20, ZeroAheadBytes: 1 << 20, DefragDelay: 15 * time.Second}
	runScenario(t, 1<<40, opts, func(t *testing.T, s *scenario) {
		publishFor := func(seconds int) wal.Stats {
			for range seconds {
				s.addGroups(100, 256)
				advance(time.Second)
			}
			return s.lane.StatsOffCore()
		}
		before, after := publishFor(100), publishFor(40)
		written := int64(after.LogBytes - before.LogBytes)
		s.atMost("bytes zeroed", int64(after.ZeroedBytes-before.ZeroedBytes), written/10)
		s.atMost("disk bytes", after.DiskBytes, 48<<20)

		// The power fails while a reused segment still holds old groups behind the end of the log.
		crashed := s.disk.Crash(faultfs.KeepRandomSectors, rand.New(rand.NewPCG(1, 1)))
		s.stop()
		s.open(crashed)
		if len(s.rec.Corruption) > 0 {
			t.Fatalf("corruption after a power failure: %v", s.rec.Corruption)
		}
		s.restart()
		s.addGroups(400, 50_000)
		advance(time.Second)
		if sizes := segmentSizes(s.disk); sizes[len(sizes)-1] != 16<<20 {
			t.Errorf("after a heavy load, the segments have %v bytes", sizes)
		}
		s.check()
	})
}
