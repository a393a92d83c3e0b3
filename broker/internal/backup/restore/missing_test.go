package restore

import (
	"testing"

	"felix/broker/internal/objstore/bucket"
	"felix/broker/internal/objstore/storetest"
	"felix/broker/internal/objstore/tier"
	"felix/wal"
	"felix/wal/record"
)

func TestRecordsThatWereLostBeforeTheirUploadAreMissing(t *testing.T) {
	ctx, store := t.Context(), storetest.Memory(t)
	directory := new(tier.Directory)
	for i := range record.Offset(100) { // enough for pages
		var object tier.Builder
		if i%50 == 0 {
			must(t, object.AddLost(10*i, 10*i+10))
		} else {
			must(t, object.Add(new(recordsAt(10*i, 10*i+10)), nil))
		}
		var err error
		w := tier.Writer{Store: store, Timeline: bucket.Timeline{Number: 1}, Random: bucket.Random}
		directory, err = w.Upload(ctx, directory, &object)
		must(t, err)
	}
	s := &tieredShard{log: wal.SnapshotShard{Start: 3}, directory: directory.Append(nil)}
	must(t, s.check(ctx, store, true))
	var b Backup
	if b.countMissingRecords([]*tieredShard{s}); b.MissingRecords != 17 {
		t.Errorf("%d records are missing, want 17; the notes are %q", b.MissingRecords, b.Notes)
	}
}
