package wal_test

import (
	"bytes"
	"errors"
	"maps"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"felix/wal"
	"felix/wal/record"
)

// These tests imitate the data of later builds. doc.go has the byte positions.

const firstSegmentName = "0000000000000001.seg"

var smallSegments = wal.Options{Lane: 1, Now: time.Now, SegmentBytes: 64 << 10, ZeroAheadBytes: -1, SpareSegments: -1}

// newClosedLane returns the directory of a lane that holds the given number of single records in shard 1.
func newClosedLane(t *testing.T, count int) string {
	dir := t.TempDir()
	o := openOwner(t, dir, smallSegments)
	for range count {
		o.mustPublish(1, 1, 100)
	}
	o.mustClose()
	return dir
}

// readLaneFiles returns the contents of a lane's files by name, except for the lock.
func readLaneFiles(t *testing.T, dir string) map[string][]byte {
	files := map[string][]byte{}
	entries, err := os.ReadDir(dir)
	for i := 0; i < len(entries) && err == nil; i++ {
		files[entries[i].Name()], err = os.ReadFile(filepath.Join(dir, entries[i].Name()))
	}
	if err != nil {
		t.Fatal(err)
	}
	delete(files, "LOCK")
	return files
}

func editLaneFiles(t *testing.T, dir string, edit func(files map[string][]byte)) {
	files := readLaneFiles(t, dir)
	edit(files)
	for name, content := range files {
		if err := os.WriteFile(filepath.Join(dir, name), content, 0o600); err != nil {
			t.Fatal(err)
		}
	}
}

func inLastGroup(edit func(head, batch []byte)) func(map[string][]byte) {
	return func(files map[string][]byte) { wal.EditLastRecords(files[firstSegmentName], edit) }
}

func TestLaterFormatIsNeitherTornNorCorrupt(t *testing.T) {
	for name, edit := range map[string]func(map[string][]byte){
		"group flag":      inLastGroup(func(head, _ []byte) { head[108] |= 4 }),
		"directory field": inLastGroup(func(head, _ []byte) { head[112+30] = 1 }),
		"batch kind":      inLastGroup(func(_, batch []byte) { batch[0] = 2 }),
		"batch flag":      inLastGroup(func(_, batch []byte) { batch[1] |= 64 }),
		"segment flag": func(files map[string][]byte) {
			files[firstSegmentName][10] |= 4
			wal.SetChecksum(files[firstSegmentName][:64])
		},
		"END flag": func(files map[string][]byte) {
			files["END"][56] |= 4
			wal.SetChecksum(files["END"])
		},
	} {
		t.Run(name, func(t *testing.T) {
			dir := newClosedLane(t, 2)
			editLaneFiles(t, dir, edit)
			before := readLaneFiles(t, dir)
			if _, err := tryOpen(t, dir, smallSegments); !errors.Is(err, record.ErrUnknownFormat) {
				t.Errorf("Open returned %v", err)
			}
			if !maps.EqualFunc(readLaneFiles(t, dir), before, bytes.Equal) {
				t.Error("the files were changed")
			}
		})
	}
}

func TestLaterFormatWithAnotherSaltDoesNotStopRecovery(t *testing.T) {
	dir := newClosedLane(t, 2)
	editLaneFiles(t, dir, inLastGroup(func(head, _ []byte) {
		head[24]++
		head[108] |= 4
	}))
	openOwner(t, dir, smallSegments).mustClose()
}

func TestLaterFormatInSealedSegmentIsNeitherSkippedNorDropped(t *testing.T) {
	dir := newClosedLane(t, 40)
	editLaneFiles(t, dir, func(files map[string][]byte) {
		setFlag := func(_, batch []byte) { batch[1] |= 64 }
		files[firstSegmentName+".index"] = wal.EditLastRecords(files[firstSegmentName], setFlag)
	})
	o := openOwner(t, dir, smallSegments)
	defer o.mustClose()
	if err := o.do(func(token uint64) error { return o.lane.SetStart(1, 1, wal.OnCommit, token) }); err != nil {
		t.Fatal(err)
	}
	if err := o.lane.DefragmentOffCore(t.Context()); !errors.Is(err, record.ErrUnknownFormat) {
		t.Errorf("the defragmentation returned %v", err)
	}
	r := o.lane.NewReaderOffCore(1, 1)
	defer r.Close()
	batches, err := r.Read(wal.ReadLimits{})
	for len(batches) > 0 {
		batches, err = r.Read(wal.ReadLimits{})
	}
	if !errors.Is(err, record.ErrUnknownFormat) || r.Offset() == 1 || o.lane.HasCorruptionOffCore() {
		t.Errorf("the read ended at offset %d with %v", r.Offset(), err)
	}
}

func TestLaterOptionalDataSurvivesDefragAndRestart(t *testing.T) {
	dir, extension := newClosedLane(t, 2), wal.AppendExtension(nil, 100, "later")
	o := openOwner(t, dir, smallSegments)
	var err error
	for _, b := range []wal.Batch{
		{Kind: wal.KindRecords, Shard: 1, Base: 2, Count: 1, Extensions: extension, Records: records(1, 2, 1, 100)},
		{Kind: wal.KindSnapshotSlot, Shard: 1, Slot: 100, Extensions: extension, Records: []byte("later")},
	} {
		err = errors.Join(err, wal.CheckBatches(wal.EntryData(b)), o.do(func(token uint64) error {
			_, err := o.lane.Append(&b, wal.OnCommit, token)
			return err
		}))
	}
	trim := func(token uint64) error { return o.lane.SetStart(1, 2, wal.OnCommit, token) }
	if err := errors.Join(err, o.do(trim), o.lane.DefragmentOffCore(t.Context())); err != nil {
		t.Fatal(err)
	}
	o.mustClose()

	o = openOwner(t, dir, smallSegments)
	defer o.mustClose()
	r := o.lane.NewReaderOffCore(1, 2)
	defer r.Close()
	if batches, err := r.Read(wal.ReadLimits{}); len(batches) != 1 || !bytes.Equal(batches[0].Extensions, extension) {
		t.Errorf("read %+v, %v", batches, err)
	}
	value, _, _, err := o.lane.ReadSnapshotSlotOffCore(1, 100)
	if file := o.lane.SlotFileName(1, 100); string(value) != "later" || !strings.HasSuffix(file, ".compacted") {
		t.Errorf("the slot in %s holds %q, %v", file, value, err)
	}
}
