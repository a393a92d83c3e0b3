package wal

import (
	"errors"
	"testing"

	"felix/wal/record"
)

// appendLetters appends n one-letter records to shard 1 without committing them.
func (r *testOwner) appendLetters(base record.Offset, letter string, n int) {
	r.t.Helper()
	b := &Batch{Kind: KindRecords, Shard: 1, Base: base, Count: uint32(n)}
	for range n {
		b.Records = record.Append(b.Records, []byte(letter))
	}
	if _, err := r.lane.Append(b, OnCommit, 0); err != nil {
		r.t.Fatal(err)
	}
}

func (r *testOwner) truncate(end record.Offset) {
	r.t.Helper()
	if err := r.lane.Truncate(1, end, OnCommit, 0); err != nil {
		r.t.Fatal(err)
	}
}

// flush writes the open group and waits for its completion.
func (r *testOwner) flush() {
	r.t.Helper()
	r.lane.Commit()
	r.until(func() bool { return r.lane.groupsInFlight == 0 })
}

// letters reads to the visible end.
func letters(t *testing.T, reader *Reader) (text string) {
	t.Helper()
	for {
		batches, err := reader.Read(ReadLimits{Records: 2})
		if err != nil {
			t.Fatal(err)
		}
		if len(batches) == 0 {
			return text
		}
		for _, b := range batches {
			for p := range record.All(b.Records) {
				text += string(p)
			}
		}
	}
}

// TestTruncateWithinAGroup appends, truncates and replaces records within a single group, as a
// follower may do while catching up.
func TestTruncateWithinAGroup(t *testing.T) {
	dir := t.TempDir()
	r := openTestOwner(t, dir, testOptions())
	r.appendLetters(0, "a", 5)
	r.appendLetters(5, "b", 5)
	r.truncate(5)
	r.appendLetters(5, "c", 2)
	r.appendLetters(7, "d", 2)
	r.truncate(8)
	r.appendLetters(8, "e", 1)
	r.flush()
	if groups := r.lane.StatsOffCore().Groups; groups != 2 {
		t.Fatalf("%d groups, want the checkpoint of the open and one more", groups)
	}
	const want = "aaaaaccde"
	for range 2 {
		reader := r.lane.NewReaderOffCore(1, 0)
		for from := range want {
			reader.Seek(record.Offset(from))
			if got := letters(t, reader); got != want[from:] {
				t.Errorf("from %d reads %q, want %q", from, got, want[from:])
			}
		}
		reader.Close()
		r.close()
		r = openTestOwner(t, dir, testOptions())
	}
	r.close()
}

// TestTruncateUnderAReader truncates the records that a positioned Reader would read next.
func TestTruncateUnderAReader(t *testing.T) {
	r := openTestOwner(t, t.TempDir(), testOptions())
	defer r.close()
	r.appendLetters(0, "a", 5)
	r.flush()
	r.appendLetters(5, "b", 5)
	r.flush()
	reader := r.lane.NewReaderOffCore(1, 0)
	defer reader.Close()
	if _, err := reader.Read(ReadLimits{Records: 5}); err != nil {
		t.Fatal(err)
	}
	r.truncate(5)
	r.appendLetters(5, "c", 2)
	r.flush()
	if got := letters(t, reader); got != "cc" {
		t.Errorf("reads %q, want the records that replaced the others", got)
	}
	// A truncation between looking up the end and reading must not be reported as corruption.
	r.appendLetters(7, "d", 5)
	r.flush()
	_, end, truncations, _ := r.lane.rangeAndTruncations(1)
	reader.releaseSegment()
	reader.truncationCount = truncations
	r.truncate(7)
	r.flush()
	if err := reader.collectBatches(end, ReadLimits{Bytes: 1000, Records: 1000}); err != errTruncatedDuringRead {
		t.Errorf("a read up to %d of a shard that ends at 7 by now: %v", end, err)
	}
	if batches, err := reader.Read(ReadLimits{}); err != nil || len(batches) > 0 {
		t.Errorf("the next one: %v, %v", batches, err)
	}
}

// TestRevertToSyncedUnderAReader poisons the lane during a read. Records that were never synced
// must not be reported as corrupt.
func TestRevertToSyncedUnderAReader(t *testing.T) {
	r := openTestOwner(t, t.TempDir(), testOptions())
	r.publish(1, 5, 10, OnCommit)
	r.publish(1, 5, 10, None)
	_, end, truncations, _ := r.lane.rangeAndTruncations(1)
	reader := r.lane.NewReaderOffCore(1, 5)
	defer reader.Close()
	reader.truncationCount = truncations
	_ = r.lane.poison(errors.New("test"))
	if err := reader.collectBatches(end, ReadLimits{Bytes: 1000, Records: 1000}); err != errTruncatedDuringRead {
		t.Errorf("a read up to %d: %v", end, err)
	}
	if err := r.lane.Close(); !errors.Is(err, ErrPoisoned) {
		t.Error(err)
	}
}

// TestReadUpToTheMiddleOfAGroup stops between two batches of a group. The next read must not skip
// the rest of that group.
func TestReadUpToTheMiddleOfAGroup(t *testing.T) {
	r := openTestOwner(t, t.TempDir(), testOptions())
	defer r.close()
	r.appendLetters(0, "a", 2)
	r.appendLetters(2, "b", 2)
	r.flush()
	r.appendLetters(4, "c", 2)
	r.flush()
	reader := r.lane.NewReaderOffCore(1, 0)
	defer reader.Close()
	if batches, err := reader.Read(ReadLimits{To: 2}); err != nil || len(batches) != 1 {
		t.Fatal(batches, err)
	}
	if reader.seg != nil {
		t.Errorf("the reader stands at byte %d, behind the group that it needs", reader.nextGroupPos)
	}
	if got := letters(t, reader); got != "bbcc" {
		t.Errorf("then reads %q", got)
	}
}
