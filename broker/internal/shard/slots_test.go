package shard

import (
	"testing"
	"testing/synctest"
	"time"

	"felix/broker/internal/model"
	"felix/core"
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

func TestFirstDeletionAfterPurgeChangesSlotOffset(t *testing.T) {
	f := newPurgeFixture(t, 64<<20)
	s := f.cache("c")
	f.put(s, "k", "first", 0)
	f.put(s, "k", "second", 0)
	f.pass(s, testPurgeAfter)
	withoutDeletions := slotOffset(t, s, model.SlotOldestDeletion)
	f.on(s, func(*core.Loop) { // A checkpoint can save the time of a deletion that is not committed yet.
		s.changelog.compaction.recordDeletion(f.wallMicros.Load())
		check(t, "error of the write", s.changelog.saveOldestDeletion(), nil)
	})
	f.put(s, "other", "waits for the earlier writes", 0)
	check(t, "offset has changed", slotOffset(t, s, model.SlotOldestDeletion) != withoutDeletions, true)
}
