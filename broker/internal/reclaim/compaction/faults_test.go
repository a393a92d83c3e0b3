package compaction_test

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/reclaim/compaction/compactiontest"
	"felix/broker/internal/shard/shardtest"
	"felix/core/await"
	"felix/netio/kafkabatch"
	"felix/wal"
	"felix/wal/faultfs"
)

const faultKeys = 40

// newDirtyTable returns a table on a small disk. It has a history of several steps with an expired tombstone, and
// dirty values and tombstones.
func newDirtyTable(t *testing.T) *table {
	tb := &table{disk: shardtest.OnSimulatedDisk(), memoryBytes: 1 << 20}
	tb.settings = model.Compaction{Policy: model.CleanupCompact, DeleteRetention: -1}
	tb.disk.WAL = wal.Options{
		FS: faultfs.New(8 << 20), SegmentBytes: 256 << 10, ReserveBytes: 1, DefragDelay: 10 * time.Millisecond,
	}
	tb.open(t)
	tb.put(kafkabatch.CodecNone, append(allKeys("old", 1), "5", "")...)
	tb.compact()
	tb.put(kafkabatch.CodecNone, append(allKeys("new", 7), "1", "", "38", "")...)
	return tb
}

func allKeys(version string, stride int) (keysAndValues []string) {
	for key := 0; key < faultKeys; key += stride {
		keysAndValues = append(keysAndValues, fmt.Sprint(key), fmt.Sprintf("%s value of %-900d", version, key))
	}
	return keysAndValues
}

func (tb *table) files() *faultfs.Disk { return tb.disk.WAL.FS.(*faultfs.Disk) }

func latestValues(updates []update) map[string]update {
	latest := map[string]update{}
	for _, u := range updates {
		latest[u.key] = u
	}
	maps.DeleteFunc(latest, func(_ string, u update) bool { return u.value == "" })
	return latest
}

// checkReplay checks that the shard gives the same table as all updates, and returns its number of records.
func (tb *table) checkReplay() int {
	tb.T.Helper()
	stored := tb.read(tb.want[0].offset, tb.shard.Log().Contents().End, 0, 0)
	if got, want := latestValues(stored), latestValues(tb.want); !maps.Equal(got, want) {
		tb.T.Fatalf("the table is %.8v, want %.8v", got, want)
	}
	return len(stored)
}

// checkCompactsFully checks that further passes leave only the latest values.
func (tb *table) checkCompactsFully() {
	tb.T.Helper()
	for range 3 { // the interrupted pass, the dirty records, and the tombstones
		tb.checkReplay()
		tb.compact()
	}
	shardtest.Check(tb.T, "records", tb.checkReplay(), len(latestValues(tb.want)))
}

// unusedChunks returns the number of stored chunks that the directory does not list.
func (tb *table) unusedChunks() int {
	log := tb.shard.Log()
	_, d, err := log.Directory()
	if err != nil {
		tb.T.Fatal(err)
	}
	return int(log.WAL().ContentsOffCore(log.CleanedID()).RecordCount) - len(d.Chunks)
}

// powerCuts runs a pass, and returns the disks that a power cut after each of its operations could leave.
func (tb *table) powerCuts(mode faultfs.CrashMode) []*faultfs.Disk {
	var mu sync.Mutex
	var images []*faultfs.Disk
	disk, rng := tb.files(), rand.New(rand.NewPCG(1, 0))
	disk.OnOp(func(faultfs.Op) {
		mu.Lock()
		defer mu.Unlock()
		images = append(images, disk.Crash(mode, rng))
	})
	tb.compact()
	disk.OnOp(nil)
	mu.Lock()
	defer mu.Unlock()
	return images
}

func (tb *table) reopen(disk *faultfs.Disk) {
	tb.Close()
	tb.disk.WAL.FS = disk
	tb.open(tb.T)
}

func TestPowerCutAtEachOperationKeepsTheTable(t *testing.T) {
	for mode := range faultfs.CrashMode(shardtest.Iterations(1, 5, 5)) {
		t.Run(fmt.Sprint(mode), func(t *testing.T) {
			tb := newDirtyTable(t)
			revisions := map[uint64]bool{}
			for _, image := range tb.powerCuts(mode) {
				tb.reopen(image)
				revisions[tb.shard.Log().HistoryBounds().Revision] = true
				tb.checkCompactsFully()
				shardtest.Check(t, "unused chunks", tb.unusedChunks(), 0)
			}
			if len(revisions) < 3 {
				t.Errorf("the power cuts left only the revisions %v", revisions)
			}
		})
	}
}

func TestRepeatedInterruptionsLeaveLimitedGarbage(t *testing.T) {
	tb := newDirtyTable(t)
	for round := range 20 {
		tb.put(kafkabatch.CodecNone, "0", fmt.Sprint(round))
		before := tb.shard.Log().HistoryBounds().Revision
		images := tb.powerCuts(faultfs.KeepUnsynced)
		firstCommit := slices.IndexFunc(images, func(image *faultfs.Disk) bool {
			tb.reopen(image.CrashProcess())
			return tb.shard.Log().HistoryBounds().Revision > before
		})
		tb.reopen(images[min(firstCommit+4, len(images)-1)]) // at most two chunks later
		tb.checkReplay()
		if unused := tb.unusedChunks(); unused > 12 {
			t.Fatalf("%d chunks are unused after %d interruptions", unused, round+1)
		}
	}
	tb.checkCompactsFully()
}

// corrupt changes every occurrence of text on the disk.
func (tb *table) corrupt(text []byte) {
	found := false
	for _, name := range tb.files().FileNames() {
		content := tb.files().ReadFile(name)
		for _, rest, ok := bytes.Cut(content, text); ok; _, rest, ok = bytes.Cut(rest, text) {
			tb.files().FlipBit(name, int64(len(content)-len(rest)-1), 0)
			found = true
		}
	}
	shardtest.Check(tb.T, "the text is stored", found, true)
}

func TestCorruptChunkStopsOnlyItsShard(t *testing.T) {
	tb := newDirtyTable(t)
	tb.corrupt([]byte("old value of 10 "))
	var corrupt *wal.CorruptionError
	for range 5 {
		err := tb.cleaner.Compact(t.Context(), tb.shard)
		if !errors.As(err, &corrupt) || corrupt.From > 10 || corrupt.To <= 10 {
			t.Fatalf("the pass returns %v, want corruption of offset 10", err)
		}
	}
	shardtest.Check(t, "unused chunks", tb.unusedChunks(), 0)

	other := &table{Broker: tb.Broker, cleaner: tb.cleaner}
	other.shard = tb.Stream(model.StreamConfig{Name: "other", Durable: true, Compaction: tb.settings}).Shards()[0]
	other.put(kafkabatch.CodecNone, "a", "1", "a", "2")
	other.checkCompactsFully()

	tb.Trim(tb.shard, corrupt.To)
	tb.want = tb.want[corrupt.To:]
	tb.checkCompactsFully()
}

func (tb *table) corruptDirectory() {
	_, d, _ := tb.shard.Log().Directory()
	tb.corrupt(d.Append(nil))
}

func TestCorruptDirectoryIsRebuilt(t *testing.T) {
	for passes := range 3 {
		for _, restarts := range []bool{false, true} {
			t.Run(fmt.Sprint(passes, " passes, restart=", restarts), func(t *testing.T) {
				tb := newDirtyTable(t)
				for range passes {
					tb.compact()
				}
				tb.reopen(tb.files())
				tb.corruptDirectory()
				if restarts {
					tb.reopen(tb.files())
				}
				tb.compact()
				shardtest.Check(t, "reported corruptions", len(tb.Hosts[0].Reads().Corruptions()), 0)
				tb.reopen(tb.files())
				tb.checkCompactsFully()
			})
		}
	}
}

func TestCorruptEndSlotDoesNotVoidTheHistory(t *testing.T) {
	tb := newDirtyTable(t)
	tb.compact()
	header := binary.LittleEndian.AppendUint64([]byte{model.SlotHistoryEnd}, tb.shard.ID())
	header = binary.LittleEndian.AppendUint64(header, uint64(tb.shard.Log().HistoryBounds().End))
	tb.Close()
	flips := 0
	for _, name := range tb.files().FileNames() {
		if at := bytes.LastIndex(tb.files().ReadFile(name), header); at >= 0 {
			tb.files().FlipBit(name, int64(at), 0)
			flips++
		}
	}
	shardtest.Check(t, "the slot is stored", flips > 0, true)
	tb.reopen(tb.files())
	tb.checkCompactsFully()
}

func TestDirectoryOfInterruptedPassIsNotGuessed(t *testing.T) {
	tb := newDirtyTable(t)
	for _, image := range tb.powerCuts(faultfs.KeepUnsynced) {
		tb.reopen(image)
		if _, d, _ := tb.shard.Log().Directory(); d.FirstWritten > 0 {
			break
		}
	}
	tb.corruptDirectory()
	tb.shard.Log().History.Clear()
	if err := tb.cleaner.Compact(t.Context(), tb.shard); !strings.Contains(fmt.Sprint(err), "cannot be rebuilt") {
		t.Fatalf("the pass returns %v", err)
	}
	end := tb.shard.Log().HistoryBounds().End
	tb.Trim(tb.shard, end)
	tb.want = tb.want[end:]
	tb.checkCompactsFully()
}

// The free space is half of the history. Without any, a pass may fail, but must lose nothing.
func TestCompactionFreesANearlyFullDisk(t *testing.T) {
	const freeBytes = 600 << 10
	for name, startsWhenFull := range map[string]bool{"nearly full": false, "full at first": true} {
		t.Run(name, func(t *testing.T) {
			tb := newDirtyTable(t)
			for i := range 40 {
				tb.put(kafkabatch.CodecNone, fmt.Sprint("cold ", i), strings.Repeat("c", 30<<10))
			}
			tb.compact()
			publish := func() bool {
				value := strings.Repeat("h", 30<<10)
				a := tb.Publish(tb.shard, compactiontest.Updates("hot", value))
				if a.Outcome == model.Appended {
					tb.want = append(tb.want, update{a.BaseOffset, "hot", value})
				}
				return a.Outcome == model.Appended
			}
			tb.files().ConsumeSpace(freeBytes)
			for publish() {
			}
			if startsWhenFull {
				if err := tb.cleaner.Compact(t.Context(), tb.shard); err != nil && !errors.Is(err, wal.ErrDiskFull) {
					t.Fatal(err)
				}
				tb.checkReplay()
			}
			tb.files().ConsumeSpace(-freeBytes)
			poller := await.Poller{Timeout: 30 * time.Second, Interval: time.Millisecond}
			var err error
			if !poller.Poll(func() bool {
				err = tb.cleaner.Compact(t.Context(), tb.shard)
				return err == nil
			}) {
				t.Fatalf("no pass completes: %v; %+v", err, tb.shard.Log().WAL().StatsOffCore())
			}
			for range 60 {
				poller.Until(t, "publishes resume", publish)
			}
			tb.checkReplay()
		})
	}
}
