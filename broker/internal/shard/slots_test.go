package shard

import (
	"testing"
	"testing/synctest"
	"time"

	"felix/broker/internal/base/model"
	"felix/wal/record"
)

// A replica that installs a Raft snapshot keeps its own value of a slot whose offset is unchanged. These tests cover
// the slots whose outdated value would hide state.

func slotOffset(t *testing.T, s *Shard, slot uint8) record.Offset {
	t.Helper()
	_, offset, found, err := s.log.lane.Log().ReadSnapshotSlotOffCore(s.log.id, slot)
	if err != nil || !found {
		t.Fatalf("read slot %d: found %v, error %v", slot, found, err)
	}
	return offset
}

func TestFirstIDAfterExpiryChangesSlotOffset(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newIDFixture(t, model.StreamConfig{Name: "s", Durable: true}, HostConfig{})
		f.expect("a", "0")
		f.pass(time.Hour)
		withoutIDs := slotOffset(t, f.shard, model.SlotMessageIDs)
		f.expect("b", "1")
		check(t, "offset has changed", slotOffset(t, f.shard, model.SlotMessageIDs) != withoutIDs, true)
	})
}
