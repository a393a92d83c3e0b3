package wal

import (
	"bytes"
	"os"
	"path/filepath"
	"testing"
	"time"

	"felix/wal/record"
)

// TestDefragmentedSegmentWithoutFooter destroys the seals of all segments after the original segment of a
// quiet shard has been freed. Recovery must then derive its extents from the scanned groups alone.
func TestDefragmentedSegmentWithoutFooter(t *testing.T) {
	dir := t.TempDir()
	opts := testOptions()
	opts.SegmentBytes, opts.SpareSegments = 64<<10, -1
	opts.DefragDelay = time.Millisecond
	r := openTestOwner(t, dir, opts)
	r.publish(9, 2, 50, OnCommit) // quiet from here on
	r.publish(9, 3, 50, OnCommit)
	home := func() *segment {
		r.lane.idx.mu.RLock()
		defer r.lane.idx.mu.RUnlock()
		e, ok := r.lane.idx.shards[9].extentAtOrAfter(0)
		if !ok {
			t.Fatal("the quiet shard has no place")
		}
		return e.seg
	}
	first := home()
	busy := func() {
		r.publish(1, 2, 1000, OnCommit)
		end, _ := r.lane.End(1)
		if err := r.lane.SetStart(1, end-1, None, 0); err != nil && err != ErrBusy {
			t.Fatal(err)
		}
	}
	for deadline := time.After(time.Minute); home() == first; busy() {
		select {
		case <-deadline:
			t.Fatal("the quiet shard is not moved")
		default:
		}
	}
	for fileExists(filepath.Join(dir, first.name)) {
		busy()
	}
	defragmented := home()
	r.close()

	names, err := filepath.Glob(filepath.Join(dir, "*"+segmentSuffix))
	if err != nil {
		t.Fatal(err)
	}
	for _, name := range append(names, filepath.Join(dir, defragmented.name)) {
		f, err := os.OpenFile(name, os.O_RDWR, 0)
		if err != nil {
			t.Fatal(err)
		}
		info, err := f.Stat()
		if err != nil {
			t.Fatal(err)
		}
		if _, err := f.WriteAt(make([]byte, blockSize), info.Size()-blockSize); err != nil {
			t.Fatal(err)
		}
		f.Close()
	}

	r = openTestOwner(t, dir, opts)
	defer r.close()
	if len(r.rec.Corruption) > 0 || len(r.rec.Warnings) == 0 {
		t.Errorf("corruption %v, warnings %v", r.rec.Corruption, r.rec.Warnings)
	}
	reader := r.lane.NewReaderOffCore(9, 0)
	defer reader.Close()
	got, err := reader.Read(ReadLimits{})
	if err != nil || len(got) != 2 {
		t.Fatalf("the quiet shard reads %v, %v", got, err)
	}
	next := record.Offset(0)
	for _, b := range got {
		if b.Base != next || !bytes.Equal(b.Records, testBatch(9, b.Base, int(b.Count), 50).Records) {
			t.Errorf("%d records at %d, want %d", b.Count, b.Base, next)
		}
		next = b.End()
	}
	if next != 5 {
		t.Errorf("the quiet shard reads up to %d", next)
	}
}

func fileExists(path string) bool {
	_, err := os.Stat(path)
	return err == nil
}
