package wal

import (
	"errors"
	"fmt"
	"io"
	"math"
)

// An UncertainTail reports that a replica has discarded entries at the end of its log that it may
// have acknowledged. Recovery cannot distinguish a torn write from corruption of the last synced
// groups; only the other replicas can. Every Open reports it again until Lane.ClearUncertainTail is
// called or the log reaches MaxLastEntry.
type UncertainTail struct {
	// MaxLastEntry is an upper bound on the last entry that the log may have held. Its Index is
	// UnknownIndex if only the term is known, and its Term is UnknownTerm if nothing is known. Its
	// Checksum is not set.
	MaxLastEntry EntryID
	// Nonce is a random number that differs each time the lane is opened.
	Nonce uint64
}

// UnknownIndex is the Index of UncertainTail.MaxLastEntry if the lost tail may have reached any
// index in the term.
const UnknownIndex = math.MaxUint64

// UnknownTerm is the Term of UncertainTail.MaxLastEntry if the lost tail may have reached any term.
const UnknownTerm Term = math.MaxUint64

// Before reports whether a log that ends at id is less up to date than a log that ends at other,
// by Raft's rule: the term decides first, then the index.
func (id EntryID) Before(other EntryID) bool {
	return id.Term < other.Term || id.Term == other.Term && id.Index < other.Index
}

// syncedEntrySequence returns the sequence number of the last synced entry, as recorded in a
// standalone lane's END file. It returns 0 for a replica, or if there is no valid END file.
func (r *recovery) syncedEntrySequence() uint64 {
	if r.endRecord == nil || r.endRecord.flags&endFlagStandalone == 0 {
		return 0
	}
	return r.endRecord.syncedSequence
}

// inspectTail completes the report of the discarded tail, which so far lists only groups with
// readable headers. It adds a final group with a corrupt header, and groups that the END file
// records as synced but that are missing. For a replica, it then determines whether acknowledged
// entries may have been lost.
func (r *recovery) inspectTail() error {
	if r.lastSegment == nil {
		return nil
	}
	next := groupPosition{r.lastSegment.epoch, r.lastSegment.writePos}
	lastSeen := r.lastSequence
	if n := len(r.discardedGroups); n > 0 {
		last := &r.discardedGroups[n-1]
		next = groupPosition{last.seg.epoch, last.pos + last.len}
		lastSeen = last.sequence
	}
	if err := r.findCorruptTailHeader(next); err != nil {
		return err
	}
	if r.corruptTailHeader != nil {
		r.ensureDiscardedTail().Bytes += blockSize
	}

	if r.endRecord == nil {
		if r.result.ReplicaID != 0 || r.lastEntry.Index > 0 {
			r.warnf("%s/%s is missing or corrupt, so this start cannot verify that the log is complete; "+
				"the file is created again", r.dir, endFileName)
		}
		// A zeroed tail may have held any number of terms, so the log's own term is no limit.
		r.endRecord = &endFileRecord{lostTailLimit: EntryID{Index: UnknownIndex, Term: UnknownTerm}}
	}
	if r.endRecord.syncedSequence > r.lastSequence {
		r.ensureDiscardedTail().SyncedGroupCount = r.endRecord.syncedSequence - r.lastSequence
	}
	if r.result.ReplicaID == 0 {
		return nil
	}
	if r.endRecord.flags&endFlagOffsetsSkipped != 0 {
		r.result.RaftStateLost = true
		r.offsetsSkipped = true
	}
	bounded := r.corruptTailHeader == nil && r.endRecord.syncedSequence <= lastSeen
	return r.reportUncertainTail(bounded)
}

// ensureDiscardedTail returns the report of the discarded tail, creating it if necessary.
func (r *recovery) ensureDiscardedTail() *DiscardedTail {
	if r.result.DiscardedTail == nil {
		r.result.DiscardedTail = &DiscardedTail{Segment: r.lastSegment.name, Position: r.lastSegment.writePos}
	}
	return r.result.DiscardedTail
}

// findCorruptTailHeader looks for a corrupt group header after the last readable group: at
// expectedPos, or at the start of a later segment. Recycled segments hold arbitrary old bytes, so a
// block is taken for a header only if it has the segment's salt, or the group magic and the
// segment's epoch.
func (r *recovery) findCorruptTailHeader(expectedPos groupPosition) error {
	for _, s := range r.segments {
		pos := int64(segmentDataStart)
		if s.epoch == expectedPos.epoch {
			pos = expectedPos.pos
		}
		if s.epoch < expectedPos.epoch || pos >= s.size-blockSize || r.outdatedGroups[groupPosition{s.epoch, pos}] {
			continue
		}
		var b [32]byte
		if _, err := s.file.ReadAt(b[:], pos); err != nil && !errors.Is(err, io.EOF) {
			return fmt.Errorf("wal: read segment %s byte %d: %w", s.name, pos, err)
		}
		hasSalt := s.salt != 0 && le.Uint64(b[24:]) == s.salt
		hasEpoch := le.Uint32(b[0:]) == groupMagic && le.Uint64(b[16:]) == s.epoch
		if hasSalt || hasEpoch {
			r.corruptTailHeader = &groupSummary{seg: s, pos: pos}
			return nil
		}
	}
	return nil
}

// reportUncertainTail sets Recovered.UncertainTail if the replica may have lost entries from the
// end of its log. It also restores the term and vote from the END file and from the headers of the
// discarded commit groups.
//
// endKnown is true if recovery has established that nothing was written after the last readable
// commit group header. If it is false, the number of lost entries is unknown.
func (r *recovery) reportUncertainTail(endKnown bool) error {
	r.restoreVote(r.endRecord.term, r.endRecord.vote)
	limit := r.endRecord.lostTailLimit
	raiseLimit := func(id EntryID) {
		if limit.Before(id) {
			limit = EntryID{Index: id.Index, Term: id.Term}
		}
	}
	for i := range r.discardedGroups {
		var h groupHeader
		if ref := &r.discardedGroups[i]; !r.readHeaderAt(ref.seg, ref.pos, &h) {
			return fmt.Errorf("wal: segment %s byte %d could not be read a second time; check the disk",
				ref.seg.name, ref.pos)
		}
		r.restoreVote(h.term, h.vote)
		raiseLimit(h.lastEntry())
		if h.resetsLastEntry() {
			endKnown = false // the position of a snapshot is in the body
		}
	}
	if !endKnown {
		raiseLimit(EntryID{Index: UnknownIndex, Term: r.result.Term})
	}
	if r.lastEntry.Before(limit) {
		r.result.UncertainTail = &UncertainTail{MaxLastEntry: limit}
	}
	return nil
}

// restoreVote adopts a term and vote if they are newer than those recovered so far. Adopting a
// vote that was never sent is safe.
func (r *recovery) restoreVote(term Term, vote uint64) {
	if term > r.result.Term || term == r.result.Term && r.result.Vote == 0 {
		r.result.Term, r.result.Vote = term, vote
	}
}

// persistTailState writes a replica's term, vote and UncertainTail to its END file and syncs the
// file. It must run before the torn tail is erased, because these values cannot be recovered from
// the log afterwards.
func (f *endFile) persistTailState(r *recovery) error {
	if r.result.ReplicaID == 0 {
		return nil
	}
	record := endFileRecord{
		logID:          r.logID,
		syncedSequence: min(r.lastSequence, max(r.durableSequence, r.endRecord.syncedSequence)),
		term:           r.result.Term,
		vote:           r.result.Vote,
	}
	if r.offsetsSkipped {
		// Open extends a truncated segment, so without the flag the next Open would consider the
		// replica intact.
		record.flags = endFlagOffsetsSkipped
	}
	if u := r.result.UncertainTail; u != nil {
		u.Nonce = f.lane.opts.Rand()
		record.lostTailLimit = u.MaxLastEntry
	}
	if err := f.open(record); err != nil {
		return fmt.Errorf("wal: %w", err)
	}
	return nil
}

// openStandaloneEndFile opens and updates a standalone lane's END file. It must run after Open has
// written a checkpoint. Until the checkpoint stores any skipped offsets, only the old END file
// shows that the end of the log was lost.
func (l *Lane) openStandaloneEndFile(r *recovery) error {
	if r.result.ReplicaID != 0 {
		return nil
	}
	sequence := r.syncedEntrySequence()
	if checkpointed := l.writer.lastSequence > r.lastSequence; checkpointed {
		sequence = min(sequence, r.lastSequence)
	}
	l.writer.lastEntrySequence = sequence
	l.endFile.syncedEntrySequence.Store(sequence)
	err := l.endFile.open(endFileRecord{logID: r.result.LogID, syncedSequence: sequence, flags: endFlagStandalone})
	if IsOutOfSpace(err) {
		// The lane must open on a full disk, so that records can be read and deleted.
		r.warnf("%v; the next start cannot verify that the log is complete; free disk space and restart", err)
		return nil
	}
	if err != nil {
		return fmt.Errorf("wal: %w", err)
	}
	return nil
}
