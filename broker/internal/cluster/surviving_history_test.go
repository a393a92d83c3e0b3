package cluster

import (
	"testing"

	"felix/broker/internal/model"
	"felix/wal"
	"felix/wal/record"
)

func TestRecoveryTakesTieredHistoryOnlyWithItsDirectory(t *testing.T) {
	tiered := func(revision, liveStart, uploadedEnd record.Offset, missing ...wal.MissingRange) storedCopy {
		slots := []wal.SnapshotSlot{
			{Slot: model.SlotHistoryStart},
			{Slot: model.SlotTierDirectory, Offset: revision},
			{Slot: model.SlotHistoryEnd, Offset: uploadedEnd},
		}
		return storedCopy{Missing: missing, records: wal.SnapshotShard{Start: liveStart, End: 100, Slots: slots}}
	}
	directory := wal.MissingRange{From: 2, Slot: model.SlotTierDirectory}
	for _, test := range []struct {
		name               string
		source, incomplete storedCopy
		isTaken, isLost    bool
	}{
		{"an empty copy", tiered(2, 40, 60), storedCopy{}, true, false},
		{"an older copy", tiered(2, 40, 60), tiered(1, 10, 30), true, false},
		{"a newer copy", tiered(2, 40, 60), tiered(3, 70, 90), false, false},
		{"no directory", tiered(2, 40, 60, directory), storedCopy{}, false, true},
		{"no directory, but the copy reaches the live log", tiered(2, 20, 60, directory), tiered(1, 10, 30), false, false},
	} {
		test.source.fitHistory(test.incomplete)
		_, isTaken := model.FindSlot(test.source.records, model.SlotTierDirectory)
		if isTaken != test.isTaken || test.source.losesHistory != test.isLost {
			t.Errorf("%s: the source is reduced to %+v", test.name, test.source)
		}
	}
}
