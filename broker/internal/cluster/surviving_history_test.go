package cluster

import (
	"testing"

	"felix/broker/internal/base/model"
	"felix/wal"
	"felix/wal/record"
)

func TestRecoveredCopyKeepsLocalCopiesOfTieredRecords(t *testing.T) {
	const id, liveStart, uploadedEnd, end = 1, 10, 50, 60
	gap := []wal.MissingRange{{Shard: id, From: 20, To: 30}}
	for name, test := range map[string]struct {
		directorySlot        uint8
		missing              []wal.MissingRange
		copiedEnd, wantStart record.Offset
	}{
		"intact":              {model.SlotTierDirectory, nil, 0, liveStart},
		"gap":                 {model.SlotTierDirectory, gap, 15, uploadedEnd},
		"gap that was copied": {model.SlotTierDirectory, gap, 30, liveStart},
		"compacted":           {model.SlotHistoryDirectory, nil, 0, uploadedEnd},
	} {
		c := storedCopy{ID: id, Missing: test.missing, records: wal.SnapshotShard{
			ID: id, Start: liveStart, End: end,
			Slots: []wal.SnapshotSlot{{Slot: test.directorySlot, Offset: 1}, {Slot: model.SlotHistoryEnd, Offset: uploadedEnd}},
		}}
		c.fitHistory(storedCopy{records: wal.SnapshotShard{End: test.copiedEnd}})
		if c.records.Start != test.wantStart || c.records.End != end || c.losesHistory {
			t.Errorf("%s: got %+v, want the offsets [%d, %d)", name, c, test.wantStart, end)
		}
	}
}
