package wal

import (
	"cmp"
	"errors"
	"fmt"
	"slices"

	"felix/wal/record"
)

// Recovered is the result of recovering a lane. The caller of Open owns it.
type Recovered struct {
	// LogID is a random number chosen when the lane's first segment was created. A changed LogID
	// means that the directory was lost or replaced.
	LogID  uint64       `json:"log"`
	Term   Term         `json:"term"`   // term after Open; offline, the last term in the log
	Index  uint64       `json:"index"`  // index of the last retained Raft entry
	Shards []ShardState `json:"shards"` // sorted by ID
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
	// UnknownEndShards lists the shards whose true end is unknown, because corruption could not be
	// attributed to specific shards and no later group confirms their ends. They reject appends
	// until SetStart moves them past every offset that may have been acknowledged.
	UnknownEndShards []uint64 `json:"unknown_end_shards,omitempty"`
	Segments         int      `json:"segments"`
	LogBytes         int64    `json:"log_bytes"`     // total segment size, including dead data
	ScannedBytes     int64    `json:"scanned_bytes"` // bytes read during recovery
	Groups           int      `json:"groups"`        // number of groups scanned
	Sequence         uint64   `json:"sequence"`      // sequence of the last retained group

	// ReplicaID is the ID of a replicated lane, or 0 for a standalone lane. For a replica, Term and
	// Vote are the last persisted Raft term and vote.
	ReplicaID uint64  `json:"replica_id,omitempty"`
	Vote      uint64  `json:"-"`
	Pending   []Entry `json:"-"` // entries not known to be committed
	// StateLost reports corruption that affects more than records, so that the replica can no
	// longer determine which entries it has acknowledged.
	StateLost bool `json:"-"`
	// Uncertain is set if the replica may have acknowledged entries that its log no longer holds.
	Uncertain *Uncertainty `json:"-"`
}

// A DiscardedTail describes the end of a log that recovery discarded. It is usually a torn write
// that was never acknowledged, but corruption of the last synced groups looks the same.
type DiscardedTail struct {
	Segment  string `json:"segment"`
	Position int64  `json:"byte"`
	Groups   int    `json:"groups"` // discarded groups with a readable header
	Bytes    int64  `json:"bytes"`  // size of the discarded groups
	// SyncedGroups is how many of the discarded groups the END file proves to have been
	// synced. If it is not zero, the tail was corrupt and not torn.
	SyncedGroups uint64 `json:"synced_groups,omitempty"`
}

// ShardState describes a shard as recovery found it.
type ShardState struct {
	Shard          uint64        `json:"shard"`
	Start, End     record.Offset `json:"-"`
	Offsets        string        `json:"offsets"`   // "[start, end)"
	Records        uint64        `json:"records"`   // number of records, excluding lost records
	LastTimeMicros int64         `json:"last_time"` // last append time in Unix microseconds
	Bytes          int64         `json:"bytes"`     // approximate size in the log
	Slots          []uint8       `json:"slots,omitempty"`
}

// A recovery holds the state of reading a lane's directory and rebuilding its index. It does not
// modify any file; Lane.recover applies the result.
type recovery struct {
	fs           FS
	dir          string
	lane         uint64
	logID        uint64 // log ID in the segment headers
	logIDSegment string // name of the segment that logID was read from
	anyLane      bool   // accept any lane ID, for offline tools
	readOnly     bool

	pool        *filePool
	idx         *index
	segments    []*segment // sorted by epoch
	byEpoch     map[uint64]*segment
	spares      []string
	tempFiles   []string // files of unfinished segments
	released    map[uint64]bool
	missing     []string   // names of expected segments that are absent or unreadable
	incomplete  []*segment // truncated or footerless segments, which may explain holes
	checkpoint  *checkpoint
	refs        []groupRef
	intactRefs  int        // number of leading refs replayed before the first break
	discarded   []groupRef // groups in the discarded tail
	unknownEnds map[uint64]struct{}

	end       *durableEnd // nil if the END file is missing, corrupt or from another log
	badHeader *groupRef   // position of an unreadable group header after all readable groups

	offsetsSkipped bool // skipLostOffsets has advanced the shards by lostOffsets

	lastSegment     *segment // segment of the last accepted group, or nil
	lastIsFooter    bool     // that group is a footer, so the segment is sealed
	lastPos         int64    // byte position of that group
	sequence        uint64
	durableSequence uint64
	term            Term // highest term seen, including the discarded tail
	keptTerm        Term // term of the last accepted group
	lastEntry       EntryID
	prevEnds        []shardEnd
	outdated        map[groupPosition]bool // groups to ignore; see checkPredecessor
	result          Recovered
}

// A groupPosition identifies a group by its segment and byte position.
type groupPosition struct {
	epoch uint64
	pos   int64
}

// A groupRef summarizes a group that recovery has scanned.
type groupRef struct {
	seg             *segment
	pos, len        int64
	sequence        uint64
	durableSequence uint64
	prevSum         uint32
	bad             bool
	entryIndex      uint64 // Raft index of a replicated entry, otherwise 0
}

// load recovers the directory into r, starting over whenever it finds an outdated group. The caller
// must close the segment files.
func (r *recovery) load() error {
	outdated := map[groupPosition]bool{}
	for {
		r.outdated = outdated
		if err := r.loadOnce(); err != errOutdated {
			return err
		}
		for _, s := range r.segments {
			s.file.Close()
		}
		*r = recovery{fs: r.fs, dir: r.dir, lane: r.lane, anyLane: r.anyLane, readOnly: r.readOnly}
	}
}

func (r *recovery) loadOnce() error {
	r.idx = newIndex()
	r.pool = &filePool{fs: r.fs, readOnly: r.readOnly}
	r.byEpoch = map[uint64]*segment{}
	r.released = map[uint64]bool{}
	r.unknownEnds = map[uint64]struct{}{}
	// The END file is read first, so that it is never ahead of the scan of a running lane.
	end, err := readDurableEnd(r.fs, r.dir)
	if err != nil {
		return err
	}
	if err := r.openSegments(); err != nil {
		return err
	}
	if end != nil && end.logID == r.logID {
		r.end = end
	}
	// A standalone lane cannot fetch a discarded entry again, so a synced entry that is unreadable
	// must be reported as corruption and keep its offsets.
	r.durableSequence = r.syncedEntry()
	if err := r.checkChain(); err != nil {
		return err
	}
	base, err := r.findCheckpoint()
	if err != nil {
		return err
	}
	if err := r.replayOlder(base); err != nil {
		return err
	}
	if err := r.replayNewer(base); err != nil {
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
		path := r.dir + "/" + name
		if name == lockName || name == durableEndName {
			continue
		}
		if _, ok := parseSegmentName(name, spareSuffix); ok {
			r.spares = append(r.spares, name)
			continue
		}
		if _, ok := parseSegmentName(name, tempSuffix); ok {
			r.tempFiles = append(r.tempFiles, name)
			continue
		}
		epoch, ok := parseSegmentName(name, segmentSuffix)
		if !ok {
			r.warnf("%s is not a file of this lane and is ignored; move it elsewhere", path)
			continue
		}
		if err := r.openSegment(name, path, epoch); err != nil {
			return err
		}
	}
	slices.SortFunc(r.segments, func(a, b *segment) int { return cmp.Compare(a.epoch, b.epoch) })
	r.result.Segments = len(r.segments)
	return nil
}

func (r *recovery) openSegment(name, path string, epoch uint64) error {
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
	case err == errNoSegment:
		f.Close()
		r.missing = append(r.missing, name)
		r.result.Corruption = append(r.result.Corruption, Corruption{Lane: r.lane, Segment: name, Bytes: size,
			Reason: "both segment headers are unreadable"})
		return nil
	case err != nil:
		return reject("read segment %s: %w", path, err)
	case hdr.version < formatVersion:
		return reject("segment %s has format version %d, which this program does not read; consume what you need with "+
			"the version of felix that wrote it, then start this one with an empty data directory", path, hdr.version)
	case hdr.version > replicaFormatVersion:
		return reject("segment %s has format version %d and this program reads version %d; "+
			"start the version of felix that wrote it", path, hdr.version, replicaFormatVersion)
	case hdr.epoch != epoch:
		return reject("segment %s has the header of segment %s; restore its original name", path, segmentName(hdr.epoch))
	case !r.anyLane && hdr.lane != r.lane:
		return reject("segment %s belongs to lane %d and this directory is opened as lane %d; "+
			"move it back to its own directory", path, hdr.lane, r.lane)
	}
	if r.logID != 0 && hdr.logID != r.logID {
		return reject("segments %s and %s belong to different logs; move the foreign segment elsewhere, "+
			"or restore the whole directory from one backup", path, r.logIDSegment)
	}
	r.lane = hdr.lane
	if r.logID == 0 {
		r.logID, r.logIDSegment = hdr.logID, name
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
		r.incomplete = append(r.incomplete, s)
	}
	r.segments = append(r.segments, s)
	r.byEpoch[epoch] = s
	r.result.LogBytes += size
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
		sc.window = sc.window[:min(len(sc.window), 64<<10)]
		g, ok, err := sc.readGroup(segmentDataStart)
		r.result.ScannedBytes += sc.bytesRead
		if err != nil {
			return 0, fmt.Errorf("wal: read segment %s: %w", s.name, err)
		}
		if !ok || len(g.dir) != 1 || g.dir[0].kind != kindCheckpoint || g.badBatches > 0 {
			continue
		}
		var c checkpoint
		err = g.forEachBatch(func(_ int, b *Batch, _ uint32) error { return parseCheckpoint(b.Records, &c) },
			func(int) error { return errBadMetadata })
		if err == nil {
			r.checkpoint = &c
			return i, nil
		}
	}
	return 0, nil
}

// replayOlder adds the segments before r.segments[base] to the index and then applies the
// checkpoint. It uses each segment's footer, and scans the segment if the footer is unreadable.
func (r *recovery) replayOlder(base int) error {
	if r.checkpoint == nil {
		return nil
	}
	live := map[uint64]bool{}
	for _, e := range r.checkpoint.segments {
		live[e] = true
		if e != r.segments[base].epoch && r.byEpoch[e] == nil && !slices.Contains(r.missing, segmentName(e)) {
			r.missing = append(r.missing, segmentName(e))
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
			r.released[s.epoch] = true
			continue
		}
		size, err := s.file.Size()
		if err != nil {
			return fmt.Errorf("wal: size of segment %s: %w", s.name, err)
		}
		if runs, g, ok := readFooter(s.file, &s.segmentHeader, size); ok {
			s.footerPos = g.pos
			s.lastWriteMicros = g.writtenMicros
			s.pos = g.pos + g.diskLen()
			r.result.ScannedBytes += int64(len(g.body))
			s.contentBytes = 0
			for i := range runs {
				if !runs[i].moved {
					s.contentBytes = g.pos - segmentDataStart
					break
				}
				s.contentBytes += runs[i].bytes
			}
			r.idx.applyRuns(s, runs, keep)
			continue
		}
		r.warnf("%s has no readable footer, so the whole segment was scanned; no action is needed", s.name)
		if err := r.scanSealed(s, keep); err != nil {
			return err
		}
	}
	r.idx.applyCheckpoint(r.checkpoint, func(e uint64) *segment { return r.byEpoch[e] })
	r.restoreReplicaState(r.checkpoint.replicaState)
	return nil
}

// scanSealed replays a sealed segment group by group. The whole segment was durable, so any
// unreadable part is corruption. The resulting holes identify the affected shards.
func (r *recovery) scanSealed(s *segment, keep func(uint64) bool) error {
	sc, err := s.newScanner()
	if err != nil {
		return err
	}
	if !slices.Contains(r.incomplete, s) {
		r.incomplete = append(r.incomplete, s)
	}
	defer func() { r.result.ScannedBytes += sc.bytesRead }()
	for pos := int64(segmentDataStart); ; {
		g, err := sc.next(pos)
		if err != nil {
			return fmt.Errorf("wal: read segment %s: %w", s.name, err)
		}
		if g == nil {
			s.pos = pos
			return nil
		}
		if g.skippedBytes > 0 {
			r.result.Corruption = append(r.result.Corruption, r.corruptionBefore(s, pos, g))
		}
		r.result.Groups++
		s.lastWriteMicros = g.writtenMicros
		r.extendEndsForMoved(g, keep)
		r.replayGroup(s, g, keep)
		pos = g.pos + g.diskLen()
	}
}

// extendEndsForMoved raises shard ends to cover the moved batches in g. The original segments may
// have been freed, in which case no earlier group shows that the shards extend this far.
func (r *recovery) extendEndsForMoved(g *scannedGroup, keep func(uint64) bool) {
	for i := range g.dir {
		if e := &g.dir[i]; e.kind.hasOffsets() && e.flags&flagMoved != 0 && keep(e.shard) {
			s := r.idx.ensureShard(e.shard)
			s.end = max(s.end, e.end())
		}
	}
}

// replayNewer replays the segments from r.segments[base] onward, as long as the groups are intact
// and consecutive. After the first break it only scans the remaining groups to find the durable
// sequence, which replayAfterBreak needs to distinguish corruption from a torn write.
func (r *recovery) replayNewer(base int) error {
	intact := true
	for i := base; i < len(r.segments); i++ {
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
			if r.outdated[groupPosition{s.epoch, g.pos}] {
				r.warnf("%s byte %d: found an outdated commit group; the disk has lost a write",
					s.name, g.pos)
				pos = g.pos + g.diskLen()
				continue
			}
			ref := groupRef{s, g.pos, g.diskLen(), g.sequence, g.durableSequence, g.prevSum, g.badBatches > 0, 0}
			if g.replicated && !g.local {
				ref.entryIndex = g.index
			}
			if intact && (ref.bad || !r.isNextGroup(&ref)) {
				intact = false
			}
			r.refs = append(r.refs, ref)
			r.result.Groups++
			r.durableSequence, r.term = max(r.durableSequence, g.durableSequence), max(r.term, g.term)
			if intact {
				if err := r.checkPredecessor(&ref); err != nil {
					return err
				}
				r.intactRefs++
				r.acceptGroup(&r.refs[len(r.refs)-1], g)
			}
			pos = g.pos + ref.len
		}
		r.result.ScannedBytes += sc.bytesRead
	}
	if intact {
		return nil
	}
	return r.replayAfterBreak()
}

// isNextGroup reports whether ref has the sequence and position expected after the last accepted
// group.
func (r *recovery) isNextGroup(ref *groupRef) bool {
	if r.lastSegment == nil {
		return ref.pos == segmentDataStart
	}
	if ref.sequence != r.sequence+1 {
		return false
	}
	return ref.seg == r.lastSegment && ref.pos == r.lastSegment.pos ||
		ref.seg != r.lastSegment && ref.pos == segmentDataStart
}

var errOutdated = errors.New("wal: commit group does not match the chained checksum in its successor")

// checkPredecessor verifies that ref's chained checksum matches the last accepted group. A mismatch
// means that the disk lost the latest write to that position and still holds an older group, which
// was never acknowledged. checkPredecessor then returns errOutdated, and recovery restarts without
// that group and reports its position as corrupt.
func (r *recovery) checkPredecessor(ref *groupRef) error {
	if r.lastSegment == nil || ref.prevSum == r.lastEntry.Sum || ref.entryIndex > 0 && ref.entryIndex <= r.lastEntry.Index {
		return nil
	}
	r.outdated[groupPosition{r.lastSegment.epoch, r.lastPos}] = true
	return errOutdated
}

// acceptGroup replays g and makes it the last group of the recovered log.
func (r *recovery) acceptGroup(ref *groupRef, g *scannedGroup) {
	if r.lastSegment != nil && r.lastSegment != ref.seg {
		r.lastSegment.sealed = true
	}
	r.lastSegment, r.lastPos = ref.seg, ref.pos
	r.sequence = ref.sequence
	r.lastEntry = g.lastEntry()
	ref.seg.pos = ref.pos + ref.len
	ref.seg.lastWriteMicros = g.writtenMicros
	r.lastIsFooter = len(g.dir) > 0 && g.dir[0].kind == kindFooter
	if r.lastIsFooter && g.badBatches == 0 {
		ref.seg.footerPos = g.pos
	}
	r.replayGroup(ref.seg, g, func(uint64) bool { return true })
	r.keptTerm, r.result.Vote = g.term, g.vote
	if g.resetsLastEntry() {
		r.lastEntry = r.idx.lastCommitted()
		r.result.StateLost = g.badBatches > 0
	}
	r.prevEnds = r.idx.appendShardEnds(r.prevEnds[:0], g.dir, g.sequence)
}

// replayGroup applies the batches of g to the index, for the shards that keep accepts. Corrupt
// batches are reported and leave holes.
func (r *recovery) replayGroup(s *segment, g *scannedGroup, keep func(uint64) bool) {
	s.addContent(&g.groupHeader)
	pending := r.idx.beginGroup(&g.groupHeader, s, g.pos)
	_ = g.forEachBatch(func(i int, b *Batch, size uint32) error {
		switch b.Kind {
		case kindReleaseSegment:
			r.released[uint64(b.Base)] = true
		case kindCheckpoint:
			var c checkpoint
			if parseCheckpoint(b.Records, &c) == nil {
				if g.pos != segmentDataStart || r.checkpoint == nil {
					r.idx.applyCheckpoint(&c, nil)
				}
				clear(r.unknownEnds)
			}
		default:
			if keep(b.Shard) {
				r.idx.applyOrDefer(pending, b, size, s, g.pos, i)
			}
			if b.Kind.hasOffsets() && !b.moved {
				delete(r.unknownEnds, b.Shard)
			}
		}
		return nil
	}, func(i int) error {
		r.reportBadBatch(s, g, i, keep)
		return nil
	})
}
