package wal

import (
	"cmp"
	"errors"
	"fmt"
	"iter"
	"slices"
	"strings"

	"felix/wal/record"
)

// Recovered is the result of recovering a lane. The caller of Open owns it.
type Recovered struct {
	// LogID is a random number chosen when the lane's first segment was created. A changed LogID
	// means that the directory was lost or replaced.
	LogID     uint64       `json:"log"`
	Term      Term         `json:"term"`   // term after Open; offline, the last term in the log
	LastIndex uint64       `json:"index"`  // index of the last retained Raft entry
	Shards    []ShardState `json:"shards"` // sorted by ID
	// LastWriteMicros is the write time of the last group in Unix microseconds, or 0 if the log is
	// empty.
	LastWriteMicros int64 `json:"-"`
	// Corruption lists the regions that were durable and are now unreadable. Reads of the affected
	// offsets fail, and all other offsets remain readable.
	Corruption []Corruption `json:"corruption,omitempty"`
	// Warnings describes problems that lose no data, such as unknown files or a corrupt duplicate
	// header.
	Warnings []string `json:"warnings,omitempty"`
	// DiscardedTail describes the torn tail that was discarded. It is nil if the log ended cleanly.
	DiscardedTail *DiscardedTail `json:"discarded_tail,omitempty"`
	// UnknownEndShards lists the shards whose end offset is unknown, because they may have had
	// records in a corrupt part of the log. These shards reject appends until SetStart moves them
	// past every offset that may have been acknowledged.
	UnknownEndShards []uint64 `json:"unknown_end_shards,omitempty"`
	SegmentCount     int      `json:"segments"`
	LogBytes         int64    `json:"log_bytes"`     // total segment size, including dead data
	ScannedBytes     int64    `json:"scanned_bytes"` // bytes read during recovery
	ScannedGroups    int      `json:"groups"`        // number of groups scanned
	LastSequence     uint64   `json:"sequence"`      // sequence of the last retained group

	// ReplicaID is the ID of a replicated lane, or 0 for a standalone lane. For a replica, Term and
	// Vote are the last persisted Raft term and vote.
	ReplicaID      uint64  `json:"replica_id,omitempty"`
	Vote           uint64  `json:"-"`
	PendingEntries []Entry `json:"-"` // entries not known to be committed
	// RaftStateLost reports that corruption has destroyed Raft metadata, so that the replica can no
	// longer determine which entries it has acknowledged.
	RaftStateLost bool `json:"-"`
	// UncertainTail is set if the replica may have acknowledged entries that its log no longer holds.
	UncertainTail *UncertainTail `json:"-"`
}

// A DiscardedTail describes the end of a log that recovery discarded. It is usually a torn write
// that was never acknowledged, but corruption of the last synced groups looks the same.
type DiscardedTail struct {
	Segment    string `json:"segment"`
	Position   int64  `json:"byte"`
	GroupCount int    `json:"groups"` // discarded groups with a readable header
	Bytes      int64  `json:"bytes"`  // size of the discarded groups
	// SyncedGroupCount is the number of discarded groups that had been synced, according to the END
	// file. If it is not zero, the tail was lost to corruption and not to a torn write.
	SyncedGroupCount uint64 `json:"synced_groups,omitempty"`
}

// ShardState describes a shard as recovery found it.
type ShardState struct {
	Shard          uint64        `json:"shard"`
	Start, End     record.Offset `json:"-"`
	OffsetsText    string        `json:"offsets"`   // "[start, end)"
	RecordCount    uint64        `json:"records"`   // number of records, excluding lost records
	LastTimeMicros int64         `json:"last_time"` // last append time in Unix microseconds
	Bytes          int64         `json:"bytes"`     // approximate size in the log
	Slots          []uint8       `json:"slots,omitempty"`
}

// A recovery holds the state of reading a lane's directory and rebuilding its index. It does not
// modify any file; Lane.recover applies the result.
type recovery struct {
	fs                    FS
	dir                   string
	lane                  uint64
	logID                 uint64 // log ID in the segment headers
	logIDSegmentName      string // segment from which logID was read
	acceptAnyLaneID       bool   // accept any lane ID, for offline tools
	readOnly              bool
	progress              func(done, total int) error // see Options.Progress; may be nil
	stepsDone, stepsTotal int

	pool                   *filePool
	idx                    *index
	segments               []*segment // sorted by epoch
	defragmentedSegments   []*segment // sorted by number
	lastDefragmentedNumber uint64     // includes unreadable files
	indexFiles             []string
	segmentsByEpoch        map[uint64]*segment
	spareFiles             []string
	tempFiles              []string // files of unfinished segments
	releasedEpochs         map[uint64]bool
	missingSegments        []string   // names of expected segments that are absent or unreadable
	incompleteSegments     []*segment // truncated or footerless segments, which may explain holes
	checkpoint             *checkpoint
	checkpointEpoch        uint64 // segment that starts with checkpoint
	// shardListLost is set if the index may lack shards, because a part of the log that recovery needs
	// is unreadable or has been freed, and no later checkpoint makes up for it.
	shardListLost    bool
	scannedGroups    []groupSummary
	intactGroupCount int            // leading scannedGroups that are valid and consecutive
	discardedGroups  []groupSummary // groups in the discarded tail
	unknownEndShards map[uint64]struct{}

	endRecord         *endFileRecord // nil if the END file is missing, corrupt or from another log
	corruptTailHeader *groupSummary  // position of an unreadable group header after all readable groups

	minEnds        iter.Seq2[uint64, record.Offset] // Options.MinEnds
	offsetsSkipped bool                             // skipLostOffsets has advanced the shards by lostOffsets

	lastSegment       *segment // segment of the last accepted group, or nil
	lastGroupIsFooter bool     // that group is a footer, so the segment is sealed
	lastGroupPos      int64    // byte position of that group
	lastSequence      uint64
	durableSequence   uint64
	maxTerm           Term // highest term seen, including the discarded tail
	lastGroupTerm     Term // term of the last accepted group
	lastEntry         EntryID
	prevShardEnds     []shardEnd
	outdatedGroups    map[groupPosition]bool // groups to ignore; see checkPredecessor
	result            Recovered
}

// A groupPosition identifies a group by its segment and byte position.
type groupPosition struct {
	epoch uint64
	pos   int64
}

// A groupSummary summarizes a group that recovery has scanned.
type groupSummary struct {
	seg               *segment
	pos, len          int64
	sequence          uint64
	prevEntryChecksum uint32
	hasCorruptBatch   bool
	entryIndex        uint64 // Raft index of a replicated entry, otherwise 0
}

// load reads the lane's directory and rebuilds the index in r. If it finds a stale commit group
// left by a lost disk write, it starts over and ignores that group. The caller must close the
// segment files.
func (r *recovery) load() error {
	outdated := map[groupPosition]bool{}
	for {
		r.outdatedGroups = outdated
		if err := r.loadOnce(); err != errOutdatedGroup {
			return err
		}
		r.closeFiles()
		*r = recovery{fs: r.fs, dir: r.dir, lane: r.lane, acceptAnyLaneID: r.acceptAnyLaneID, readOnly: r.readOnly,
			progress: r.progress, minEnds: r.minEnds}
	}
}

// allSegments returns the defragmented segments, followed by the segments of the log.
func (r *recovery) allSegments() []*segment { return slices.Concat(r.defragmentedSegments, r.segments) }

func (r *recovery) closeFiles() {
	for _, s := range r.allSegments() {
		s.closeFiles()
	}
}

// progressStepsPerSegment is the number of passes that recovery makes over the segments: it opens them,
// checks their order, and replays them.
const progressStepsPerSegment = 3

// reportProgress counts one step for a segment and calls Options.Progress.
func (r *recovery) reportProgress() error {
	if r.progress == nil {
		return nil
	}
	err := r.progress(min(r.stepsDone, r.stepsTotal), r.stepsTotal)
	r.stepsDone++
	if err != nil {
		return fmt.Errorf("wal: recovery of %s stopped: %w", r.dir, err)
	}
	return nil
}

func (r *recovery) loadOnce() error {
	r.idx = newIndex()
	r.pool = &filePool{fs: r.fs, readOnly: r.readOnly}
	r.segmentsByEpoch = map[uint64]*segment{}
	r.releasedEpochs = map[uint64]bool{}
	r.unknownEndShards = map[uint64]struct{}{}
	// The END file is read first, so that it is never ahead of the scan of a running lane.
	end, err := readEndFile(r.fs, r.dir)
	if err != nil {
		return err
	}
	if err := r.openSegments(); err != nil {
		return err
	}
	if end != nil && end.logID == r.logID {
		r.endRecord = end
	}
	// A standalone lane cannot fetch a discarded entry again, so a synced entry that is unreadable
	// must be reported as corruption and keep its offsets.
	r.durableSequence = r.syncedEntrySequence()
	if err := r.checkSegmentContinuity(); err != nil {
		return err
	}
	base, err := r.findCheckpoint()
	if err != nil {
		return err
	}
	if err := r.replayBeforeCheckpoint(base); err != nil {
		return err
	}
	if err := r.replayFromCheckpoint(base); err != nil {
		return err
	}
	if err := r.applyDefragmentedSegments(); err != nil {
		return err
	}
	r.skipLostOffsets()
	r.buildResult()
	r.markCorruptSegments()
	if err := r.reportReplicaState(); err != nil {
		return err
	}
	return r.inspectTail()
}

// openSegments lists the directory and opens every segment. It fails if the segments do not all
// belong to the same log of this lane.
func (r *recovery) openSegments() error {
	names, err := r.fs.ReadDir(r.dir)
	if err != nil {
		return fmt.Errorf("wal: read directory %s: %w", r.dir, err)
	}
	for _, name := range names {
		if strings.HasSuffix(name, segmentSuffix) {
			r.stepsTotal += progressStepsPerSegment
		} else if strings.HasSuffix(name, defragmentedSuffix) {
			r.stepsTotal += progressStepsPerSegment - 1 // it has no place in the order of the log
		}
	}
	for _, name := range names {
		path := r.dir + "/" + name
		if name == lockFileName || name == endFileName || name == reserveFileName || name == scrubFileName {
			continue
		}
		if isIndexName(name) {
			r.indexFiles = append(r.indexFiles, name)
			continue
		}
		if _, ok := parseSegmentName(name, spareSuffix); ok {
			r.spareFiles = append(r.spareFiles, name)
			continue
		}
		if _, ok := parseSegmentName(name, tempSuffix); ok {
			r.tempFiles = append(r.tempFiles, name)
			continue
		}
		epoch, ok := parseSegmentName(name, segmentSuffix)
		if number, isDefragmented := parseSegmentName(name, defragmentedSuffix); isDefragmented {
			epoch, ok = number, true
			r.lastDefragmentedNumber = max(r.lastDefragmentedNumber, number)
		}
		if !ok {
			r.warnf("%s is not a file of this lane and is ignored; move it elsewhere", path)
			continue
		}
		if err := r.openSegment(name, path, epoch); err != nil {
			return err
		}
	}
	byEpoch := func(a, b *segment) int { return cmp.Compare(a.epoch, b.epoch) }
	slices.SortFunc(r.segments, byEpoch)
	slices.SortFunc(r.defragmentedSegments, byEpoch)
	r.result.SegmentCount = len(r.segments) + len(r.defragmentedSegments)
	return nil
}

func (r *recovery) openSegment(name, path string, epoch uint64) error {
	if err := r.reportProgress(); err != nil {
		return err
	}
	h, err := r.fs.Open(path, r.readOnly)
	if err != nil {
		return fmt.Errorf("wal: open segment %s: %w", path, err)
	}
	f := r.pool.adopt(path, h, false)
	reject := func(format string, args ...any) error {
		f.Close()
		return fmt.Errorf("wal: "+format, args...)
	}
	hdr, bad, err := readSegmentHeader(f)
	size, serr := f.Size()
	switch {
	case serr != nil:
		return reject("size of segment %s: %w", path, serr)
	case err == errBadSegmentHeader:
		f.Close()
		r.missingSegments = append(r.missingSegments, name)
		r.result.Corruption = append(r.result.Corruption, Corruption{Lane: r.lane, Segment: name, Bytes: size,
			Reason: "both segment headers are unreadable"})
		return nil
	case err != nil:
		return reject("read segment %s: %w", path, err)
	case hdr.checkFormat() != nil:
		return reject("segment %s: %w", path, hdr.checkFormat())
	case hdr.fileName() != name:
		return reject("segment %s has the header of segment %s; restore its original name", path, hdr.fileName())
	case !r.acceptAnyLaneID && hdr.lane != r.lane:
		return reject("segment %s belongs to lane %d and this directory is opened as lane %d; "+
			"move it back to its own directory", path, hdr.lane, r.lane)
	}
	if r.logID != 0 && hdr.logID != r.logID {
		return reject("segments %s and %s belong to different logs; move the foreign segment elsewhere, "+
			"or restore the whole directory from one backup", path, r.logIDSegmentName)
	}
	r.lane = hdr.lane
	if r.logID == 0 {
		r.logID, r.logIDSegmentName = hdr.logID, name
	}
	if bad > 0 {
		r.warnf("%s: one of the two segment headers is unreadable; the other is used", path)
	}
	if size < hdr.size {
		r.warnf("%s is truncated to %d of %d bytes; any lost records are reported as corruption", path,
			size, hdr.size)
	}
	s := newSegment(hdr, name, f)
	if size < hdr.size {
		r.incompleteSegments = append(r.incompleteSegments, s)
	}
	r.result.LogBytes += size
	if s.defragmented {
		r.defragmentedSegments = append(r.defragmentedSegments, s)
		return nil
	}
	r.segments = append(r.segments, s)
	r.segmentsByEpoch[epoch] = s
	return nil
}

// warnf adds a message to Recovered.Warnings.
func (r *recovery) warnf(format string, args ...any) {
	r.result.Warnings = append(r.result.Warnings, fmt.Sprintf(format, args...))
}

// findCheckpoint finds the newest segment that starts with a readable checkpoint. It stores the
// checkpoint in r and returns the segment's position in r.segments, or 0 if there is no such
// segment.
func (r *recovery) findCheckpoint() (int, error) {
	for i := len(r.segments) - 1; i >= 0; i-- {
		s := r.segments[i]
		sc, err := s.newScanner()
		if err != nil {
			return 0, err
		}
		sc.buf = sc.buf[:min(len(sc.buf), 64<<10)]
		g, ok, err := sc.readGroup(segmentDataStart)
		r.result.ScannedBytes += sc.bytesRead
		if err != nil {
			return 0, fmt.Errorf("wal: read segment %s: %w", s.name, err)
		}
		if !ok || len(g.directory) != 1 || g.directory[0].kind != kindCheckpoint || g.corruptBatchCount > 0 {
			continue
		}
		var c checkpoint
		err = g.forEachBatch(func(_ int, b *Batch, _ batchLocation) error { return parseCheckpoint(b.Records, &c) },
			func(int) error { return errBadMetadata })
		if err == nil {
			r.checkpoint, r.checkpointEpoch = &c, s.epoch
			return i, nil
		}
	}
	return 0, nil
}

// replayBeforeCheckpoint adds the segments that precede the checkpoint to the index, and then
// applies the checkpoint. base is the position of the checkpoint's segment in r.segments. Each
// segment's footer is used if it is readable, and otherwise the segment is scanned.
func (r *recovery) replayBeforeCheckpoint(base int) error {
	if r.checkpoint == nil {
		r.shardListLost = true
		return nil
	}
	live := map[uint64]bool{}
	for _, e := range r.checkpoint.segmentEpochs {
		live[e] = true
		if e != r.segments[base].epoch && r.segmentsByEpoch[e] == nil &&
			!slices.Contains(r.missingSegments, segmentName(e)) {
			r.missingSegments = append(r.missingSegments, segmentName(e))
		}
	}
	kept := make(map[uint64]bool, len(r.checkpoint.shards))
	for i := range r.checkpoint.shards {
		kept[r.checkpoint.shards[i].id] = true
	}
	keep := func(shard uint64) bool { return kept[shard] }
	for _, s := range r.segments[:base] {
		s.sealed = true
		if !live[s.epoch] {
			r.releasedEpochs[s.epoch] = true
			continue
		}
		content, err := r.readFooter(s)
		if err != nil {
			return err
		}
		if content != nil {
			r.idx.applyFooterRuns(s, content.runs, keep)
			continue
		}
		if err := r.scanSealedSegment(s, keep); err != nil {
			return err
		}
		s.batchRefs = nil // the index file is used instead, which limits the memory
	}
	r.idx.applyCheckpoint(r.checkpoint, r.segmentByEpoch)
	r.restoreReplicaState(r.checkpoint.replicaState)
	return nil
}

func (r *recovery) segmentByEpoch(epoch uint64) *segment { return r.segmentsByEpoch[epoch] }

// scanSealedSegment replays a sealed segment group by group. The whole segment was durable, so any
// unreadable part is corruption, and leaves missing offsets in the affected shards.
func (r *recovery) scanSealedSegment(s *segment, includeShard func(uint64) bool) error {
	sc, err := s.newScanner()
	if err != nil {
		return err
	}
	if !slices.Contains(r.incompleteSegments, s) {
		r.incompleteSegments = append(r.incompleteSegments, s)
	}
	defer func() { r.result.ScannedBytes += sc.bytesRead }()
	for pos := int64(segmentDataStart); ; {
		g, err := sc.next(pos)
		if err != nil {
			return fmt.Errorf("wal: read segment %s: %w", s.name, err)
		}
		if g == nil {
			s.writePos = pos
			return nil
		}
		if g.skippedBytes > 0 {
			r.result.Corruption = append(r.result.Corruption, r.corruptionBefore(s, pos, g))
		}
		r.result.ScannedGroups++
		s.lastWriteMicros = g.writtenMicros
		r.extendEndsForBackfill(g, includeShard)
		r.replayGroup(s, g, includeShard)
		pos = g.pos + g.diskLen()
	}
}

// extendEndsForBackfill raises the end offsets of shards so that they include the batches in g
// that were backfilled. The segment with the snapshot may have been freed, in which case no earlier
// group shows that the shards extend this far.
func (r *recovery) extendEndsForBackfill(g *scannedGroup, includeShard func(uint64) bool) {
	for i := range g.directory {
		if e := &g.directory[i]; e.kind.hasOffsets() && e.flags&flagBackfilled != 0 && includeShard(e.shard) {
			s := r.idx.ensureShard(e.shard)
			s.end = max(s.end, e.end())
		}
	}
}

// replayFromCheckpoint replays the checkpoint's segment, r.segments[base], and all later segments.
// It stops applying commit groups at the first corrupt or missing group, but scans the rest to
// learn how much of the log had been synced. replayFromFirstBadGroup needs that to distinguish
// corruption from a torn write.
func (r *recovery) replayFromCheckpoint(base int) error {
	intact := true
	for i := base; i < len(r.segments); i++ {
		if err := r.reportProgress(); err != nil {
			return err
		}
		s := r.segments[i]
		sc, err := s.newScanner()
		if err != nil {
			return err
		}
		for pos := int64(segmentDataStart); ; {
			g, err := sc.next(pos)
			if err != nil {
				return fmt.Errorf("wal: read segment %s: %w", s.name, err)
			}
			if g == nil {
				break
			}
			if r.outdatedGroups[groupPosition{s.epoch, g.pos}] {
				r.warnf("%s byte %d: found an outdated commit group; the disk has lost a write",
					s.name, g.pos)
				pos = g.pos + g.diskLen()
				continue
			}
			ref := groupSummary{s, g.pos, g.diskLen(), g.sequence, g.prevEntryChecksum, g.corruptBatchCount > 0, 0}
			if g.replicated && !g.localOnly {
				ref.entryIndex = g.entryIndex
			}
			if intact && (ref.hasCorruptBatch || !r.isNextGroup(&ref)) {
				intact = false
			}
			r.scannedGroups = append(r.scannedGroups, ref)
			r.result.ScannedGroups++
			r.durableSequence, r.maxTerm = max(r.durableSequence, g.durableSequence), max(r.maxTerm, g.term)
			if intact {
				if err := r.checkPredecessor(&ref); err != nil {
					return err
				}
				r.intactGroupCount++
				r.acceptGroup(&r.scannedGroups[len(r.scannedGroups)-1], g)
			}
			pos = g.pos + ref.len
		}
		r.result.ScannedBytes += sc.bytesRead
	}
	if intact {
		return nil
	}
	return r.replayFromFirstBadGroup()
}

// isNextGroup reports whether ref has the sequence and position expected after the last accepted
// group.
func (r *recovery) isNextGroup(ref *groupSummary) bool {
	if r.lastSegment == nil {
		return ref.pos == segmentDataStart
	}
	if ref.sequence != r.lastSequence+1 {
		return false
	}
	return ref.seg == r.lastSegment && ref.pos == r.lastSegment.writePos ||
		ref.seg != r.lastSegment && ref.pos == segmentDataStart
}

var errOutdatedGroup = errors.New("wal: commit group does not match the chained checksum in its successor")

// checkPredecessor verifies that the previous-entry checksum stored in ref matches the last
// accepted group. A mismatch means that the disk lost a write, and that the last accepted group is
// stale data that was never acknowledged. checkPredecessor then returns errOutdatedGroup, and
// recovery restarts and treats the stale group as corrupt.
func (r *recovery) checkPredecessor(ref *groupSummary) error {
	if r.lastSegment == nil || ref.prevEntryChecksum == r.lastEntry.Checksum ||
		ref.entryIndex > 0 && ref.entryIndex <= r.lastEntry.Index {
		return nil
	}
	r.outdatedGroups[groupPosition{r.lastSegment.epoch, r.lastGroupPos}] = true
	return errOutdatedGroup
}

// acceptGroup replays g and makes it the last group of the recovered log.
func (r *recovery) acceptGroup(ref *groupSummary, g *scannedGroup) {
	if r.lastSegment != nil && r.lastSegment != ref.seg {
		r.lastSegment.sealed = true
	}
	r.lastSegment, r.lastGroupPos = ref.seg, ref.pos
	r.lastSequence = ref.sequence
	r.lastEntry = g.lastEntry()
	ref.seg.writePos = ref.pos + ref.len
	ref.seg.lastWriteMicros = g.writtenMicros
	r.lastGroupIsFooter = g.isFooter()
	if r.lastGroupIsFooter && g.corruptBatchCount == 0 {
		ref.seg.markSealed(g.pos)
	}
	r.replayGroup(ref.seg, g, func(uint64) bool { return true })
	r.lastGroupTerm, r.result.Vote = g.term, g.vote
	if g.resetsLastEntry() {
		r.lastEntry = r.idx.lastCommitted()
		r.result.RaftStateLost = g.corruptBatchCount > 0
	}
	r.prevShardEnds = r.idx.appendShardEnds(r.prevShardEnds[:0], g.directory, g.sequence)
}

// replayGroup applies the batches of g to the index, skipping shards for which includeShard returns
// false. Corrupt batches are reported, and their offsets are treated as missing.
func (r *recovery) replayGroup(s *segment, g *scannedGroup, includeShard func(uint64) bool) {
	s.countData(g.directory)
	pending := r.idx.beginGroup(&g.groupHeader, s, g.pos)
	_ = g.forEachBatch(func(_ int, b *Batch, at batchLocation) error {
		switch b.Kind {
		case kindReleaseSegment:
			r.releasedEpochs[uint64(b.Base)] = true
		case kindCheckpoint:
			var c checkpoint
			if parseCheckpoint(b.Records, &c) == nil {
				switch {
				case r.shardListLost:
					r.idx.applyCheckpoint(&c, r.segmentByEpoch)
				case g.pos != segmentDataStart:
					r.idx.applyCheckpoint(&c, nil)
				}
				r.shardListLost = false
				clear(r.unknownEndShards)
			}
		default:
			if includeShard(b.Shard) {
				r.idx.applyOrDefer(pending, b, s, at)
			}
			if b.Kind.hasOffsets() && !b.backfilled {
				delete(r.unknownEndShards, b.Shard)
			}
		}
		return nil
	}, func(i int) error {
		r.reportBadBatch(s, g, i, includeShard)
		return nil
	})
}
