package queuestate

import (
	"maps"
	"slices"
	"unsafe"
)

const (
	// EntryBytes is the memory of one record in flight or one dead letter.
	EntryBytes = int64(unsafe.Sizeof(entry{}))
	// DeferredRecordBytes is the approximate memory of one deferred record without a key.
	DeferredRecordBytes = 48
	// groupOverheadBytes covers a group's Config and the rounding of its allocations.
	groupOverheadBytes = 112
	// mapSlotBytes is the memory of one element of State.groups, in a map that has just grown.
	mapSlotBytes = 56
)

// NewGroupBytes returns the memory of an empty group with the given name.
func NewGroupBytes(name string) int64 {
	return int64(unsafe.Sizeof(Group{})) + groupOverheadBytes + int64(len(name))
}

// MemoryBytes returns the allocated memory of the groups and of the undo records. It takes constant
// time.
func (s *State) MemoryBytes() int64 {
	return s.totals.bytes + s.deferredBytes + s.UndoBytes() + int64(s.peakGroups)*mapSlotBytes
}

// UndoBytes returns the part of MemoryBytes that Shrink frees once all changes are committed.
func (s *State) UndoBytes() int64 { return int64(cap(s.undoLog)) * int64(unsafe.Sizeof(undoRecord{})) }

// RecordsInFlight returns the number of delivered but unsettled records of all groups, not counting records in
// a retry delay. It takes constant time.
func (s *State) RecordsInFlight() int64 { return s.totals.recordsInFlight }

// DeadLetterBytes returns the sum of DeadLetterQuotaBytes over the dead letters of all groups. It takes constant
// time.
func (s *State) DeadLetterBytes() int64 { return s.totals.deadLetterBytes }

// groupTotals is the size of one group, or the sum over several groups.
type groupTotals struct{ bytes, recordsInFlight, deadLetterBytes int64 }

// updateTotals includes the current size of g, which must be part of s, in s.totals.
func (s *State) updateTotals(g *Group) {
	entries := int64(cap(g.inFlight.entries) + cap(g.deadLetters.entries))
	delayBytes := 8 * int64(cap(g.Config.RetryDelays))
	otherBytes := delayBytes + g.index.memoryBytes() + g.pins.memoryBytes()
	s.setTotals(g, groupTotals{
		bytes:           NewGroupBytes(g.Name) + entries*EntryBytes + otherBytes,
		recordsInFlight: int64(g.Delivered() - g.inFlight.countsByState[stateRetryDelay]),
		deadLetterBytes: g.deadLetters.deadLetterBytes,
	})
}

// updateDeferredBytes includes the current size of d in s.deferredBytes.
func (s *State) updateDeferredBytes(d *deferredSet) {
	bytes := d.memoryBytes()
	s.deferredBytes += bytes - d.chargedBytes
	d.chargedBytes = bytes
}

// setTotals replaces the contribution of g to s.totals.
func (s *State) setTotals(g *Group, totals groupTotals) {
	s.totals.bytes += totals.bytes - g.totals.bytes
	s.totals.recordsInFlight += totals.recordsInFlight - g.totals.recordsInFlight
	s.totals.deadLetterBytes += totals.deadLetterBytes - g.totals.deadLetterBytes
	g.totals = totals
}

// Shrink frees the capacity that earlier bursts have left unused. It visits every group, and must
// not be called during an iteration over Groups.
func (s *State) Shrink() {
	if pending := s.uncommittedUndos(); cap(s.undoLog) > 4*len(pending) {
		s.undoLog = append([]undoRecord(nil), pending...)
		s.firstUncommitted = 0
	}
	if s.peakGroups > 2*len(s.groups) { // a Go map never shrinks
		s.groups = maps.Collect(maps.All(s.groups))
		s.peakGroups = len(s.groups)
	}
	for _, g := range s.groups {
		g.inFlight.shrink()
		g.deadLetters.shrink()
		g.pins = g.pins.clone()
		if g.index != nil {
			g.index = g.index.shrink()
		}
		s.updateTotals(g)
	}
	for name, d := range s.deferredSets {
		isChanging := func(u undoRecord) bool { return u.set == d }
		if d.count == 0 && !slices.ContainsFunc(s.uncommittedUndos(), isChanging) {
			s.deferredBytes -= d.chargedBytes
			delete(s.deferredSets, name)
		}
	}
	if len(s.deferredSets) == 0 {
		s.deferredSets = nil
	}
}

// shrink reallocates the list if less than a third of its capacity holds live entries.
func (l *entryList) shrink() {
	if cap(l.entries) > 3*l.len() {
		l.dropTombstones()
		l.entries = slices.Concat(l.entries)
	}
}
