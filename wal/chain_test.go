package wal

import (
	"bytes"
	"os"
	"path/filepath"
	"testing"
)

// groupsOf reads the headers of a closed lane, in order.
func groupsOf(t *testing.T, dir string) (list []groupHeader, names []string, at []int64) {
	t.Helper()
	r, done, err := loadOffline(nil, dir)
	if err != nil {
		t.Fatal(err)
	}
	defer done()
	for _, s := range r.segments {
		sc, err := s.newScanner()
		if err != nil {
			t.Fatal(err)
		}
		for pos := int64(segmentDataStart); ; {
			g, err := sc.next(pos)
			if err != nil {
				t.Fatal(err)
			}
			if g == nil {
				break
			}
			h := g.groupHeader
			h.directory, h.prevShardEnds = append([]dirEntry(nil), g.directory...), append([]shardEnd(nil), g.prevShardEnds...)
			list, names, at = append(list, h), append(names, s.name), append(at, g.pos)
			pos = g.pos + g.diskLen()
		}
	}
	return list, names, at
}

// Each Open starts a new term, whose first group is durable before any other. Entries have
// consecutive indexes and chained sums across segments, reopens and local groups.
func TestTermsAndIndexes(t *testing.T) {
	dir := t.TempDir()
	opts := testOptions()
	opts.SegmentBytes, opts.DisableDefrag = 64<<10, true
	published := uint64(0)
	for opening := range Term(12) {
		r := openTestOwner(t, dir, opts)
		if r.rec.Term != opening+1 || r.rec.LastIndex != published {
			t.Errorf("opening %d: term %d, index %d of %d", opening, r.rec.Term, r.rec.LastIndex, published)
		}
		if opening == 0 {
			// enough shards that a checkpoint often does not fit
			for shard := range uint64(150) {
				if _, err := r.lane.Append(testBatch(shard+2, 0, 1, 1), None, 0); err != nil {
					t.Fatal(err)
				}
			}
		}
		for range 17 {
			r.publish(1, 1, 1000, None)
			published++
		}
		r.close()
	}
	groups, names, _ := groupsOf(t, dir)
	var last EntryID
	indexes := []uint64{0} // last entry index after each group
	fresh := []uint64{1}   // groups that began a term
	for i, h := range groups {
		own := len(h.directory) > 0 && h.directory[0].kind == KindRecords
		if own {
			last.Index, last.Term = last.Index+1, h.term
		}
		if h.localOnly == own || h.entryIndex != last.Index || h.entryTerm != last.Term || h.prevEntryChecksum != last.Checksum {
			t.Fatalf("group %d of %s: %+v behind %+v", i, names[i], h, last)
		}
		last = h.lastEntry()
		indexes = append(indexes, last.Index)
		if h.sequence != uint64(i+1) || h.commitIndex != indexes[h.durableSequence] {
			t.Fatalf("group %d of %s: %+v, and %d was durable", i, names[i], h, indexes[h.durableSequence])
		}
		if i > 0 && h.term != groups[i-1].term {
			fresh = append(fresh, h.sequence)
		}
		if n := len(fresh); h.term != Term(n) || h.sequence > fresh[n-1] && h.durableSequence < fresh[n-1] {
			t.Fatalf("group %d of %s: %+v, terms began with the groups %d", i, names[i], h, fresh)
		}
	}
	if last.Index != published || len(fresh) != 12 || names[0] == names[len(names)-1] {
		t.Errorf("%d groups end at %+v, terms began with the groups %d", len(groups), last, fresh)
	}
}

// TestLostWrite replaces an acknowledged group with an older group, as a disk does when it loses a
// write. Both are valid and have the same sequence, so only the next group distinguishes them. The
// older group must not be served, and the loss must be reported.
func TestLostWrite(t *testing.T) {
	dir := t.TempDir()
	r := openTestOwner(t, dir, testOptions())
	for shard := range uint64(4) {
		r.publish(shard+1, 2, 100, OnCommit)
	}
	r.close()
	groups, names, at := groupsOf(t, dir)
	const lost = 2 // the checkpoint is 0, shard 1 is 1
	h := groups[lost]
	older := testBatch(9, 0, 2, 100)
	body := appendBatch(nil, older)
	h.bodyLen = uint32(len(body))
	h.directory = []dirEntry{{9, 0, 0, 2, uint32(len(body)), checksum(body), KindRecords, 0}}
	f, err := os.OpenFile(filepath.Join(dir, names[lost]), os.O_RDWR, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	if _, err := f.WriteAt(append(appendGroupHeader(nil, &h), body...), at[lost]); err != nil {
		t.Fatal(err)
	}
	if v, err := Verify(nil, dir); err != nil || len(v.Corruption) == 0 {
		t.Errorf("verify: %+v, %v", v, err)
	}
	r = openTestOwner(t, dir, testOptions())
	defer r.close()
	if d := r.rec.Corruption; len(d) != 1 || len(d[0].Shards) != 1 || d[0].Shards[0] != newShardRange(2, 0, 2) ||
		d[0].Position != at[lost] || r.rec.DiscardedTail != nil || len(r.rec.Warnings) != 1 {
		t.Errorf("corruption %+v, cut %+v, warnings %q", d, r.rec.DiscardedTail, r.rec.Warnings)
	}
	if _, _, ok := r.lane.RangeOffCore(9); ok {
		t.Error("the older group is served")
	}
	for _, shard := range []uint64{1, 3, 4} {
		reader := r.lane.NewReaderOffCore(shard, 0)
		if got, err := reader.Read(ReadLimits{}); err != nil || len(got) != 1 ||
			!bytes.Equal(got[0].Records, testBatch(shard, 0, 2, 100).Records) {
			t.Errorf("shard %d: %v, %v", shard, got, err)
		}
		reader.Close()
	}
}
