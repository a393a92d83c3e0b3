package wal

import (
	"flag"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"testing"
	"time"

	"felix/wal/record"
)

var largeGiB = flag.Int64("large.gib", 16, "GiB of log in sparse files for TestIndexOfLargeLane; 1024 for the nightly run")

// TestIndexOfLargeLane opens a lane in which every segment holds records of 256 shards. The index and a
// full page cache must fit into 160 MiB per TiB of log. The files are sparse: they contain headers,
// checkpoints, seals and footers, but no records. The test also logs the duration of the slowest
// operation that holds the index lock.
func TestIndexOfLargeLane(t *testing.T) {
	if raceEnabled {
		t.Skip("the race detector changes the heap")
	}
	const shards, segmentBytes, maxHeapBytes = 256, 64 << 20, 160 << 20
	segments := *largeGiB << 30 / segmentBytes
	dir := t.TempDir()
	writeSparseLog(t, dir, segments, segmentBytes, shards)
	heap := func() int64 {
		var m runtime.MemStats
		runtime.GC()
		runtime.GC() // collect objects freed by finalizers
		runtime.ReadMemStats(&m)
		return int64(m.HeapAlloc)
	}
	opts := testOptions()
	opts.SegmentBytes, opts.Lane = segmentBytes, 1
	before := heap()
	r := openTestOwner(t, dir, opts)
	defer r.close()
	if len(r.rec.Corruption) > 0 || len(r.rec.Warnings) > 0 || r.rec.SegmentCount != int(segments)+1 ||
		len(r.rec.Shards) != shards {
		t.Fatalf("%d segments, %d shards, corruption %v, warnings %.500v", r.rec.SegmentCount, len(r.rec.Shards),
			r.rec.Corruption, r.rec.Warnings)
	}
	used := heap() - before
	cacheBytes := r.lane.indexCache.limitBytes
	const fixedBytes = 600 << 10 // the heap that does not grow with the log: shards, open files and buffers
	if perTiB := (used - fixedBytes) * 1024 / *largeGiB; perTiB+cacheBytes > maxHeapBytes {
		t.Errorf("%d GiB take %d bytes of heap, which is %d per TiB", *largeGiB, used, perTiB)
	}
	t.Logf("heap_bytes=%d longest_lock_hold_us=%d", used+cacheBytes, longestLockHold(t, r.lane).Microseconds())
}

// longestLockHold times the operations that hold the index lock, and returns the median duration of the
// slowest. The median excludes the interruptions of a busy machine. It deletes some of the shards.
func longestLockHold(t *testing.T, l *Lane) (longest time.Duration) {
	x := l.idx
	locked := func(f func()) {
		x.mu.Lock()
		defer x.mu.Unlock()
		f()
	}
	operations := map[string]func(shard uint64){
		"summarize":  func(shard uint64) { l.ContentsOffCore(shard) },
		"retention":  func(shard uint64) { l.RetentionStartOffCore(shard, Retention{MaxBytes: 1 << 50}, time.Now()) },
		"find holes": func(uint64) { l.MissingRangesOffCore() },
		"checkpoint": func(uint64) { locked(func() { x.buildCheckpoint() }) },
		"trim half":  func(shard uint64) { locked(func() { x.shards[shard].setStart(x.shards[shard].end / 2) }) },
		"delete":     func(shard uint64) { locked(func() { x.deleteShard(shard + 10) }) },
		"split an old extent": func(shard uint64) {
			locked(func() { x.shards[shard+20].removeRange(1, 2) })
		},
	}
	for name, operation := range operations {
		var durations []time.Duration
		for shard := range uint64(9) {
			start := time.Now()
			operation(shard + 1)
			durations = append(durations, time.Since(start))
		}
		slices.Sort(durations)
		t.Logf("%s: median %v, maximum %v", name, durations[4], durations[8])
		longest = max(longest, durations[4])
	}
	return longest
}

// writeSparseLog creates a log for lane 1 with the given number of sealed segments, followed by an
// active segment. Each sealed segment indexes records of every shard, starting at shard 1.
func writeSparseLog(t *testing.T, dir string, segments, segmentBytes int64, shards int) {
	t.Helper()
	now := time.Now().UnixMicro()
	const recordsPerRun = 1000
	runBytes := uint32(segmentBytes / int64(shards))
	var table checkpoint
	var sequence uint64
	group := func(h *segmentHeader, batches ...*Batch) []byte {
		sequence++
		g := groupHeader{lane: h.lane, segmentEpoch: h.epoch, salt: h.salt, sequence: sequence,
			durableSequence: sequence - 1, writtenMicros: now}
		var body []byte
		for _, b := range batches {
			from := len(body)
			body = appendBatch(body, b)
			g.directory = append(g.directory, dirEntry{kind: b.Kind, size: uint32(len(body) - from), crc: checksum(body[from:])})
		}
		g.bodyLen = uint32(len(body))
		out := append(appendGroupHeader(nil, &g), body...)
		return append(out, make([]byte, alignToBlock(int64(len(out)))-int64(len(out)))...)
	}
	for epoch := uint64(1); epoch <= uint64(segments)+1; epoch++ {
		now++
		h := segmentHeader{version: formatVersion, lane: 1, epoch: epoch, salt: epoch * 0x9e3779b97f4a7c15,
			size: segmentBytes, createdMicros: now, logID: 77}
		f, err := os.Create(filepath.Join(dir, segmentName(epoch)))
		if err != nil {
			t.Fatal(err)
		}
		write := func(b []byte, at int64) {
			t.Helper()
			if _, err := f.WriteAt(b, at); err != nil {
				t.Fatal(err)
			}
		}
		if err := f.Truncate(segmentBytes); err != nil {
			t.Fatal(err)
		}
		write(appendSegmentHeader(nil, &h), 0)
		write(appendSegmentHeader(nil, &h), blockSize)
		base := record.Offset(epoch-1) * recordsPerRun
		table.segmentEpochs = append(table.segmentEpochs, epoch)
		table.shards = table.shards[:0]
		for shard := range uint64(shards) {
			table.shards = append(table.shards, checkpointShard{id: shard + 1, end: base, lastAppendMicros: now})
		}
		var first []*Batch
		if epoch > uint64(segments) { // recovery reads only the last checkpoint
			first = append(first, &Batch{Kind: kindCheckpoint, Time: now, Records: appendCheckpoint(nil, &table)})
		}
		write(group(&h, first...), segmentDataStart)
		if epoch <= uint64(segments) {
			content := footer{dataBytes: segmentBytes, dataBatches: int64(shards)}
			for shard := range uint64(shards) {
				content.runs = append(content.runs, offsetRun{shard + 1, base, recordsPerRun, runBytes, now / 1000, 0})
			}
			footer := group(&h, &Batch{Kind: kindFooter, Time: now, Records: appendFooter(nil, &content)})
			at := segmentBytes - blockSize - int64(len(footer))
			write(footer, at)
			write(appendSeal(nil, &segmentSeal{epoch: epoch, salt: h.salt, footerPos: at, lastSequence: sequence}),
				segmentBytes-blockSize)
		}
		if err := f.Close(); err != nil {
			t.Fatal(err)
		}
	}
}
