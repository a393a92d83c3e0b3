package wal

import (
	"errors"
	"fmt"
	"io"
	"math"
)

// An Uncertainty reports that a replica has discarded a log tail that it may have acknowledged.
// Recovery cannot distinguish a torn write from corruption of the last synced groups; only the
// other replicas can. Every Open reports it again until Lane.ResolveUncertainty is called or the
// log reaches Limit.
type Uncertainty struct {
	// Limit is an upper bound on the last entry that the log may have held. Its Index is
	// UnknownIndex if only the term is known, and its Term is UnknownTerm if nothing is known. Its
	// Sum is not set.
	Limit EntryID
	// Nonce is a random number that identifies this opening of the lane.
	Nonce uint64
}

// UnknownIndex is the Index of Uncertainty.Limit if the lost tail may have reached any index in the
// term.
const UnknownIndex = math.MaxUint64

// UnknownTerm is the Term of Uncertainty.Limit if the lost tail may have reached any term.
const UnknownTerm Term = math.MaxUint64

// Before reports whether a log that ends at id is less up to date than a log that ends at other,
// by Raft's rule: the term decides first, then the index.
func (id EntryID) Before(other EntryID) bool {
	return id.Term < other.Term || id.Term == other.Term && id.Index < other.Index
}

// syncedEntry returns the sequence of the newest entry that a standalone lane's END file proves to
// have been synced. It returns 0 for a replica, or if there is no valid END file.
func (r *recovery) syncedEntry() uint64 {
	if r.end == nil || r.end.flags&endStandalone == 0 {
		return 0
	}
	return r.end.sequence
}

// inspectTail completes the report of the discarded tail. replayAfterBreak has already reported the
// groups with readable headers. inspectTail adds a last group with an unreadable header, and groups
// that are missing although the END file lists them. It then decides whether a replica is
// uncertain.
func (r *recovery) inspectTail() error {
	if r.lastSegment == nil {
		return nil
	}
	next := groupPosition{r.lastSegment.epoch, r.lastSegment.pos}
	lastSeen := r.sequence
	if n := len(r.discarded); n > 0 {
		last := &r.discarded[n-1]
		next = groupPosition{last.seg.epoch, last.pos + last.len}
		lastSeen = last.sequence
	}
	if err := r.findBadHeader(next); err != nil {
		return err
	}
	if r.badHeader != nil {
		r.ensureDiscardedTail().Bytes += blockSize
	}

	if r.end == nil {
		if r.result.ReplicaID != 0 || r.lastEntry.Index > 0 {
			r.warnf("%s/%s is missing or corrupt, so this start cannot verify that the log is complete; "+
				"the file is created again", r.dir, durableEndName)
		}
		// A zeroed tail may have held any number of terms, so the log's own term is no limit.
		r.end = &durableEnd{limit: EntryID{Index: UnknownIndex, Term: UnknownTerm}}
	}
	if r.end.sequence > r.sequence {
		r.ensureDiscardedTail().SyncedGroups = r.end.sequence - r.sequence
	}
	if r.result.ReplicaID == 0 {
		return nil
	}
	if r.end.flags&endOffsetsSkipped != 0 {
		r.result.StateLost = true
		r.offsetsSkipped = true
	}
	bounded := r.badHeader == nil && r.end.sequence <= lastSeen
	return r.reportUncertainty(bounded)
}

// ensureDiscardedTail returns the report of the discarded tail, creating it if necessary.
func (r *recovery) ensureDiscardedTail() *DiscardedTail {
	if r.result.DiscardedTail == nil {
		r.result.DiscardedTail = &DiscardedTail{Segment: r.lastSegment.name, Position: r.lastSegment.pos}
	}
	return r.result.DiscardedTail
}

// findBadHeader looks for the remains of a group header where the next group would start: at next,
// or at the start of a later segment. Recycled segments hold arbitrary old bytes, so a block counts
// only if it has the segment's salt, or the group magic and the segment's epoch.
func (r *recovery) findBadHeader(next groupPosition) error {
	for _, s := range r.segments {
		pos := int64(segmentDataStart)
		if s.epoch == next.epoch {
			pos = next.pos
		}
		if s.epoch < next.epoch || pos >= s.size-blockSize || r.outdated[groupPosition{s.epoch, pos}] {
			continue
		}
		var b [32]byte
		if _, err := s.file.ReadAt(b[:], pos); err != nil && !errors.Is(err, io.EOF) {
			return fmt.Errorf("wal: read segment %s byte %d: %w", s.name, pos, err)
		}
		hasSalt := s.salt != 0 && le.Uint64(b[24:]) == s.salt
		hasEpoch := le.Uint32(b[0:]) == groupMagic && le.Uint64(b[16:]) == s.epoch
		if hasSalt || hasEpoch {
			r.badHeader = &groupRef{seg: s, pos: pos}
			return nil
		}
	}
	return nil
}

// reportUncertainty restores a replica's term and vote from the END file and the discarded groups,
// and sets Recovered.Uncertain if the log may have reached further than it does now. bounded means
// that the header of the last discarded group, if there is one, shows where the log ended.
func (r *recovery) reportUncertainty(bounded bool) error {
	r.restoreVote(r.end.term, r.end.vote)
	limit := r.end.limit
	raiseLimit := func(id EntryID) {
		if limit.Before(id) {
			limit = EntryID{Index: id.Index, Term: id.Term}
		}
	}
	for i := range r.discarded {
		var h groupHeader
		if ref := &r.discarded[i]; !r.readHeaderAt(ref.seg, ref.pos, &h) {
			return fmt.Errorf("wal: segment %s byte %d could not be read a second time; check the disk",
				ref.seg.name, ref.pos)
		}
		r.restoreVote(h.term, h.vote)
		raiseLimit(h.lastEntry())
		if h.resetsLastEntry() {
			bounded = false // the position of a snapshot is in the body
		}
	}
	if !bounded {
		raiseLimit(EntryID{Index: UnknownIndex, Term: r.result.Term})
	}
	if r.lastEntry.Before(limit) {
		r.result.Uncertain = &Uncertainty{Limit: limit}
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

// persistTail writes the result of inspectTail to a replica's END file. The file must be durable
// before the tail is discarded, because discarding destroys the evidence.
func (l *Lane) persistTail(r *recovery) error {
	if r.result.ReplicaID == 0 {
		return nil
	}
	record := durableEnd{
		logID:    r.logID,
		sequence: min(r.sequence, max(r.durableSequence, r.end.sequence)),
		term:     r.result.Term,
		vote:     r.result.Vote,
	}
	if r.offsetsSkipped {
		// Open extends a truncated segment, so without the flag the next Open would consider the
		// replica intact.
		record.flags = endOffsetsSkipped
	}
	if u := r.result.Uncertain; u != nil {
		u.Nonce = l.opts.Rand()
		record.limit = u.Limit
	}
	if err := l.openDurableEnd(record); err != nil {
		return fmt.Errorf("wal: %w", err)
	}
	return nil
}

// openStandaloneEnd opens a standalone lane's END file. It runs after the opening checkpoint, because
// the file is the only evidence of a lost tail until a checkpoint has stored the skipped offsets.
func (l *Lane) openStandaloneEnd(r *recovery) error {
	if r.result.ReplicaID != 0 {
		return nil
	}
	sequence := r.syncedEntry()
	if checkpointed := l.w.sequence > r.sequence; checkpointed {
		sequence = min(sequence, r.sequence)
	}
	l.w.lastEntrySequence = sequence
	l.endFile.syncedEntry.Store(sequence)
	err := l.openDurableEnd(durableEnd{logID: r.result.LogID, sequence: sequence, flags: endStandalone})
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
