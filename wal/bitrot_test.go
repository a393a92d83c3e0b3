package wal_test

import (
	"bytes"
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"path"
	"slices"
	"strings"
	"testing"
	"time"

	"felix/wal"
	"felix/wal/faultfs"
	"felix/wal/record"
)

var bitRotTrials = flag.Int("bitrot.trials", 300, "bit rot trials; 10000 for a thorough run")

// TestBitRot flips 1 to 8 bits in regions that hold data. Corrupt records must never be served,
// every lost acknowledged record must be reported, no shard's end may decrease, and Verify must
// detect the corruption.
func TestBitRot(t *testing.T) {
	trials := *bitRotTrials
	if wal.RaceEnabled && trials <= 300 {
		trials /= 5
	}
	t.Run("log", func(t *testing.T) { bitRotInLog(t, trials) })
	t.Run("defragmented segments", func(t *testing.T) { bitRotInDefragmentedSegments(t, trials/4) })
	t.Run("index files", func(t *testing.T) { bitRotInIndexFiles(t, trials/10) })
}

// flipBits flips 1 to 8 different bits of place.
func flipBits(d *faultfs.Disk, place wal.DataRange, rng *rand.Rand) {
	bits := map[[2]int64]bool{}
	for range 1 + rng.IntN(8) {
		bits[[2]int64{place.From + rng.Int64N(place.To-place.From), rng.Int64N(8)}] = true
	}
	for b := range bits {
		d.FlipBit("l/"+place.Name, b[0], uint(b[1]))
	}
}

func bitRotInLog(t *testing.T, trials int) {
	d := faultfs.New(8 << 20)
	opts := diskOptions(d)
	opts.CheckpointBytes = 32 << 10
	o := openOwner(t, "l", opts)
	o.opaqueEvery = 3
	for i := range 120 {
		o.mustPublish(uint64(i%4+1), 1+i%5, 700)
		if i%20 == 0 {
			b := &wal.Batch{Kind: wal.KindSnapshotSlot, Slot: 1, Shard: uint64(i%4 + 1), Records: le64(uint64(i))}
			if err := o.do(func(token uint64) error {
				_, err := o.lane.Append(b, wal.OnCommit, token)
				return err
			}); err != nil {
				t.Fatal(err)
			}
		}
	}
	ends := map[uint64]record.Offset{}
	for shard := range uint64(4) {
		_, ends[shard+1], _ = o.lane.RangeOffCore(shard + 1)
	}
	o.mustClose()
	ranges := wal.DataRanges(d, "l")
	byWhat := map[string][]wal.DataRange{}
	var kinds []string
	for _, r := range ranges {
		if byWhat[r.Description] == nil {
			kinds = append(kinds, r.Description)
		}
		byWhat[r.Description] = append(byWhat[r.Description], r)
	}
	t.Logf("kinds of places: %v", kinds)
	rng := rand.New(rand.NewPCG(1, 2))
	for trial := range trials {
		image := d.Crash(faultfs.KeepUnsynced, rng)
		list := byWhat[kinds[trial%len(kinds)]]
		place := list[rng.IntN(len(list))]
		flipBits(image, place, rng)
		if err := checkCorruptImage(t, image, opts, place, ends); err != nil {
			t.Fatalf("trial %d, %+v: %v", trial, place, err)
		}
	}
}

func checkCorruptImage(t *testing.T, image *faultfs.Disk, opts wal.Options, place wal.DataRange,
	ends map[uint64]record.Offset) error {
	v, err := wal.Verify(image, "l")
	if err != nil {
		return err
	}
	if len(v.Corruption) == 0 && !place.Last {
		return errors.New("verify sees nothing")
	}
	opts.FS, opts.SyncMarkerDelay = image, time.Hour
	o, err := tryOpen(t, "l", opts)
	if err != nil {
		return err
	}
	defer o.mustClose()
	if o.rec.DiscardedTail != nil && !place.Last {
		return errors.New("taken for a torn end")
	}
	for shard, want := range ends {
		good, errs := readAll(t, o.lane, shard, 700, wal.ReadLimits{})
		lost := map[record.Offset]bool{}
		for _, e := range errs {
			var d *wal.CorruptionError
			if !errors.As(e, &d) {
				return e
			}
			for off := d.From; off < d.To; off++ {
				lost[off] = true
			}
		}
		for _, off := range good {
			lost[off] = true
		}
		for off := range want {
			if !lost[off] {
				return errors.New("a record is neither served nor reported as corrupt")
			}
		}
		if end, _ := o.lane.End(shard); end < want {
			return errors.New("an end moved back")
		}
	}
	return nil
}

// runOnDefragmentedLane calls fn with a lane that has defragmented, sealed and active segments. Shard 1 and
// its slot are only in defragmented segments, and shard 3 is in all kinds. All batches have two records.
func runOnDefragmentedLane(t *testing.T, fn func(t *testing.T, s *scenario)) {
	runScenario(t, 1<<30, wal.Options{SegmentBytes: 64 << 10}, func(t *testing.T, s *scenario) {
		s.opaqueEvery = 2
		s.setSlot(1, "slot of the quiet shard")
		for i := range uint64(90) {
			s.add(i%3+1, 2, 600)
		}
		s.trim(1, 4)
		s.delete(2)
		s.defragment()
		for range 50 {
			s.add(3, 2, 600)
		}
		s.flush()
		if files := s.filesWith(shardMarker(1), ".seg"); len(files) > 0 || len(s.files(".seg.index")) == 0 {
			t.Fatalf("the quiet shard is in %v of %v", files, s.disk.FileNames())
		}
		fn(t, s)
	})
}

func bitRotInDefragmentedSegments(t *testing.T, trials int) {
	runOnDefragmentedLane(t, func(t *testing.T, s *scenario) {
		intact := s.stop()
		places := map[string][]wal.DataRange{}
		for _, r := range wal.DataRanges(intact, "l") {
			if strings.HasSuffix(r.Name, ".compacted") {
				places[r.Description] = append(places[r.Description], r)
			}
		}
		kinds := []string{"segment header", "segment header copy", "group header", "directory", "records",
			"snapshot_slot", "footer", "seal"}
		rng := rand.New(rand.NewPCG(1, 2))
		for trial := range trials {
			kind := kinds[trial%len(kinds)]
			place := places[kind][rng.IntN(len(places[kind]))]
			image := copyDisk(intact)
			flipBits(image, place, rng)
			hasIndex := trial/len(kinds)%2 == 0
			if !hasIndex {
				s.must(image.Remove("l/" + place.Name + ".index"))
			}
			v, err := wal.Verify(image, "l")
			if err != nil || len(v.Corruption) == 0 {
				t.Fatalf("%+v: Verify returned %+v and error %v", place, v, err)
			}

			// Only the corrupt batch is lost, or a whole group if nothing else locates its batches.
			minLost := map[string]int{"records": 2, "snapshot_slot": 1}[kind]
			maxLost := minLost
			if !hasIndex && (kind == "group header" || kind == "directory") {
				maxLost = 2 * (16 << 10) / 1200
			}
			s.open(image)
			if _, lost := s.replayAll(); lost < minLost || lost > maxLost {
				t.Fatalf("%+v, index %v: %d records or slots are lost, want %d to %d", place, hasIndex, lost, minLost, maxLost)
			}
			s.stop()
		}
	})
}

func bitRotInIndexFiles(t *testing.T, trials int) {
	runOnDefragmentedLane(t, func(t *testing.T, s *scenario) {
		intact := s.stop()
		names := s.files(".index")
		rng := rand.New(rand.NewPCG(1, 2))
		for trial := range trials {
			name := names[trial%len(names)]
			place := wal.DataRange{Name: path.Base(name), To: int64(len(intact.ReadFile(name)))}
			image := copyDisk(intact)
			flipBits(image, place, rng)
			v, err := wal.Verify(image, "l")
			if err != nil || len(v.Corruption) > 0 || len(v.Warnings) != 1 {
				t.Fatalf("%s: Verify returned %+v and error %v, want one warning", name, v, err)
			}
			checkIndexIsRebuilt(s, image, name, intact.ReadFile(name))
		}
	})
}

// checkIndexIsRebuilt opens a disk with a single bad index file. All records must be readable, and the
// file must get its original content.
func checkIndexIsRebuilt(s *scenario, image *faultfs.Disk, name string, want []byte) {
	s.t.Helper()
	s.open(image)
	s.check()
	rebuilds := s.checkStats().IndexRebuilds
	if !bytes.Equal(image.ReadFile(name), want) || rebuilds != 1 || len(s.rec.Corruption) > 0 {
		s.t.Fatalf("%s is not restored after %d rebuilds; corruption: %v", name, rebuilds, s.rec.Corruption)
	}
	s.stop()
}

func TestBadIndexFileIsRebuilt(t *testing.T) {
	runOnDefragmentedLane(t, func(t *testing.T, s *scenario) {
		intact := s.stop()
		names := []string{s.files(".compacted.index")[0], s.files(".seg.index")[0]}
		for i, name := range names {
			content := intact.ReadFile(name)
			foreign := intact.ReadFile(names[1-i])
			swappedPages := slices.Concat(content[4096:], content[:4096])
			for _, bad := range [][]byte{nil, {}, content[:4096], content[:5000], foreign, swappedPages} {
				image := copyDisk(intact)
				image.WriteFile(name, bad)
				if bad == nil {
					s.must(image.Remove(name))
				}
				checkIndexIsRebuilt(s, image, name, content)
			}
		}
	})
}

func TestDefragWithoutIndexFiles(t *testing.T) {
	runOnDefragmentedLane(t, func(t *testing.T, s *scenario) {
		disk := s.stop()
		for _, name := range s.files(".index") {
			s.must(disk.Remove(name))
		}
		s.open(disk)
		s.trim(1, 5)
		s.trim(3, 61)
		s.defragment()
		s.restart()
		s.check()
	})
}

// TestCorruptFirstCheckpoint destroys the only checkpoint that starts a segment, so that no record in the
// log may mention the shard that lives in a defragmented segment.
func TestCorruptFirstCheckpoint(t *testing.T) {
	for _, kind := range []string{"checkpoint", "group header"} {
		for _, hasLaterCheckpoint := range []bool{false, true} {
			t.Run(fmt.Sprintf("%s, later checkpoint %v", kind, hasLaterCheckpoint), func(t *testing.T) {
				runOnDefragmentedLane(t, func(t *testing.T, s *scenario) {
					s.delete(3)
					s.defragment()
					s.add(4, 2, 600)
					s.flush()
					if hasLaterCheckpoint {
						s.restart()
					}
					disk := s.stop()
					ranges := wal.DataRanges(disk, "l")
					first := ranges[slices.IndexFunc(ranges, func(r wal.DataRange) bool {
						return r.Description == kind && strings.HasSuffix(r.Name, ".seg")
					})]
					if last := ranges[len(ranges)-1]; first.Name != last.Name {
						t.Fatalf("the log has more than one segment: %v", disk.FileNames())
					}
					flipBits(disk, first, rand.New(rand.NewPCG(1, 2)))

					s.open(disk)
					if len(s.rec.Corruption) == 0 {
						t.Error("the corruption is not reported")
					}
					s.check()
					s.open(s.stop())
					s.check()
					s.add(1, 2, 600)
					s.delete(4)
					s.defragment()
					s.restart()
					s.check()
				})
			})
		}
	}
}

// TestCorruptCheckpointAfterFreedSegments makes recovery fall back to the checkpoint of an old segment.
// The segments in between, in which a quiet shard was created, have been defragmented.
func TestCorruptCheckpointAfterFreedSegments(t *testing.T) {
	for _, kind := range []string{"checkpoint", "group header"} {
		t.Run(kind, func(t *testing.T) {
			runScenario(t, 1<<30, wal.Options{}, func(t *testing.T, s *scenario) {
				s.addRounds(100, 1, 4000)
				s.setSlot(1, "old value")
				for range 80 {
					s.add(2, 1, 1000)
					s.add(3, 1, 4000)
				}
				s.setSlot(1, "new value")
				s.setSlot(2, "slot of the quiet shard")
				s.delete(3)
				s.defragment()
				disk := s.stop()
				ranges := wal.DataRanges(disk, "l")
				active := ranges[len(ranges)-1].Name
				first := ranges[slices.IndexFunc(ranges, func(r wal.DataRange) bool {
					return r.Description == kind && r.Name == active
				})]
				if len(s.filesWith(shardMarker(1), ".seg")) == 0 || len(s.filesWith(shardMarker(2), ".seg")) > 0 {
					t.Fatalf("unexpected files %v", disk.FileNames())
				}
				flipBits(disk, first, rand.New(rand.NewPCG(1, 2)))

				s.open(disk)
				s.check()
				s.open(s.stop())
				s.check()
			})
		})
	}
}
