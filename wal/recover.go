package wal

import (
	"cmp"
	"errors"
	"fmt"
	"slices"

	"felix/wal/record"
)

// Recovered is what Open found. It belongs to the caller.
type Recovered struct {
	// LogID is a random number, drawn when the lane's first segment was made. Another one means another log: the
	// directory was lost, or replaced by a foreign one.
	LogID  uint64       `json:"log"`
	Term   Term         `json:"term"`   // of this opening; offline the last one's
	Index  uint64       `json:"index"`  // of the newest consensus entry kept
	Shards []ShardState `json:"shards"` // sorted by id
	// LastWriteMicros is when the newest group was written, in microseconds since 1970; 0 without one.
	LastWriteMicros int64 `json:"-"`
	// Corruption is what was durable and does not read back. The shards in it refuse the named offsets and serve the rest.
	Corruption []Corruption `json:"damage,omitempty"`
	// Warnings are things an operator should know and that harm nothing: foreign files, a damaged copy.
	Warnings []string `json:"notices,omitempty"`
	// DiscardedTail is the torn end that was cut off, nil when the log ended cleanly.
	DiscardedTail *DiscardedTail `json:"cut,omitempty"`
	// UnknownEndShards names shards whose true end is not known, because damage could not be attributed and nothing later
	// vouches for them. They refuse appends until SetStart moves them past anything that can have been acknowledged.
	UnknownEndShards []uint64 `json:"suspect,omitempty"`
	Segments         int      `json:"segments"`
	LogBytes         int64    `json:"log_bytes"`     // in segments, including what is dead
	ScannedBytes     int64    `json:"scanned_bytes"` // read to get here
	Groups           int      `json:"groups"`        // scanned
	Sequence         uint64   `json:"sequence"`      // of the last group kept

	// ReplicaID is the id of a lane that is one copy of several, else 0. Its Term is the last one that it has answered in.
	ReplicaID uint64  `json:"copy,omitempty"`
	Vote      uint64  `json:"-"`
	Pending   []Entry `json:"-"` // not known to be committed
	// StateLost reports damage to more than records: the copy no longer knows what it has acknowledged.
	StateLost bool `json:"-"`
	// Uncertain is set if the replica may have acknowledged entries that its log no longer holds.
	Uncertain *Uncertainty `json:"-"`
}

// DiscardedTail describes a discarded log tail. It is usually a torn write that was never acknowledged, but
// corruption of the last synced groups looks the same.
type DiscardedTail struct {
	Segment  string `json:"segment"`
	Position int64  `json:"byte"`
	Groups   int    `json:"groups"` // whole groups behind the torn one, from writes that were never synced
	Bytes    int64  `json:"bytes"`  // of these
	// SyncedGroups is how many of the discarded groups the END file proves to have been
	// synced. If it is not zero, the tail was corrupt and not torn.
	SyncedGroups uint64 `json:"synced_groups,omitempty"`
}

// ShardState is one shard as the log has it.
type ShardState struct {
	Shard          uint64        `json:"shard"`
	Start, End     record.Offset `json:"-"`
	Offsets        string        `json:"offsets"`   // "[start, end)"
	Records        uint64        `json:"records"`   // of these, without those that are lost
	LastTimeMicros int64         `json:"last_time"` // microseconds since 1970
	Bytes          int64         `json:"bytes"`     // in the log, about
	Slots          []uint8       `json:"slots,omitempty"`
}

// recovery reads a lane's directory. It changes nothing; Open carries out what it found (finish).
type recovery struct {
	fs           FS
	dir          string
	lane         uint64
	logID        uint64 // of the segments that name one
	logIDSegment string // the first segment that did
	anyLane      bool   // offline tools take the lane from the files
	readOnly     bool

	pool        *filePool
	idx         *index
	segments    []*segment // by epoch
	byEpoch     map[uint64]*segment
	spares      []string
	tempFiles   []string // unfinished files of ours
	released    map[uint64]bool
	missing     []string   // names of segments that the checkpoint lists and the directory lacks or cannot read
	incomplete  []*segment // older segments without a footer or cut short: holes may stem from them
	checkpoint  *checkpoint
	refs        []groupRef
	intactRefs  int        // leading refs folded while the log was intact
	discarded   []groupRef // groups behind the cut, whose headers are cleared
	unknownEnds map[uint64]struct{}

	end       *durableEnd // content of the END file; nil if it is missing, corrupt or of another log
	badHeader *groupRef   // position of an unreadable group header after all readable groups

	offsetsSkipped bool // skipLostOffsets has moved the shards ahead by lostOffsets

	lastSegment     *segment // holds the last kept group, nil when there is none
	lastIsFooter    bool     // that group is a footer, so the segment is sealed
	lastPos         int64    // where that group is
	sequence        uint64
	durableSequence uint64
	term            Term // newest one seen, also behind the cut
	keptTerm        Term // of the last kept group
	lastEntry       EntryID
	prevEnds        []shardEnd
	outdated        map[groupPosition]bool // groups that are read as if they were not there, see behind
	result          Recovered
}

type groupPosition struct {
	epoch uint64
	pos   int64
}

// groupRef is a group of the scanned part of the log.
type groupRef struct {
	seg             *segment
	pos, len        int64
	sequence        uint64
	durableSequence uint64
	prevSum         uint32
	bad             bool
	entryIndex      uint64 // index of an entry that may replace others, else 0
}

// load reads the directory into r. The caller closes the segments' files.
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
	r.byEpoch, r.released, r.unknownEnds = map[uint64]*segment{}, map[uint64]bool{}, map[uint64]struct{}{}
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

// openSegments opens every segment and refuses what cannot be a lane's directory.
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
			r.warnf("%s is not a file of this lane and is left alone; move it elsewhere", path)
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
			Reason: "both copies of the segment header are unreadable"})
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
		return reject("segment %s says inside that it is %s; rename it back", path, segmentName(hdr.epoch))
	case !r.anyLane && hdr.lane != r.lane:
		return reject("segment %s belongs to lane %d and this directory is opened as lane %d; "+
			"move it back to its own directory", path, hdr.lane, r.lane)
	}
	if r.logID != 0 && hdr.logID != r.logID {
		return reject("segments %s and %s are of two logs; move the one that does not belong here elsewhere, "+
			"or restore the whole directory from one backup", path, r.logIDSegment)
	}
	r.lane = hdr.lane
	if r.logID == 0 {
		r.logID, r.logIDSegment = hdr.logID, name
	}
	if bad > 0 {
		r.warnf("%s: one of two copies of the segment header is unreadable; the other is used", path)
	}
	if size < hdr.size {
		r.warnf("%s is %d bytes and was %d; what the rest held is reported as damage if it held anything", path,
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

func (r *recovery) warnf(format string, args ...any) {
	r.result.Warnings = append(r.result.Warnings, fmt.Sprintf(format, args...))
}

// findCheckpoint returns the index of the newest segment that opens with a readable checkpoint, 0 without one, and keeps the
// checkpoint.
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

// replayOlder folds the segments before base, from their footers where these read back.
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
			s.footerPos, s.lastWriteMicros, s.pos = g.pos, g.writtenMicros, g.pos+g.diskLen()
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
		r.warnf("%s has no readable footer and was scanned; it is made new when the segment is rewritten", s.name)
		if err := r.scanSealed(s, keep); err != nil {
			return err
		}
	}
	r.idx.applyCheckpoint(r.checkpoint, func(e uint64) *segment { return r.byEpoch[e] })
	r.restoreReplicaState(r.checkpoint.replicaState)
	return nil
}

// scanSealed folds one sealed segment group by group. All of it is durable, so what does not parse is damage; the holes
// that it leaves name the shards.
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

// extendEndsForMoved makes room in the index for the moved batches of an older segment. The segments they came from may be
// gone, so nothing before them tells that their shards reach this far.
func (r *recovery) extendEndsForMoved(g *scannedGroup, keep func(uint64) bool) {
	for i := range g.dir {
		if e := &g.dir[i]; e.kind.hasOffsets() && e.flags&flagMoved != 0 && keep(e.shard) {
			s := r.idx.ensureShard(e.shard)
			s.end = max(s.end, e.end())
		}
	}
}

// replayNewer folds the log from base on. Groups are folded while each follows the one before; at the first that does
// not, the rest is read for the durable mark, which tells damage from a torn end.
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
				r.warnf("%s byte %d: an older group stands there than was written last; the disk has lost a write",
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

// isNextGroup says whether ref is the group after the last kept one, at the place where that must be.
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

var errOutdated = errors.New("wal: a group is not the one that the next was written behind")

// checkPredecessor checks that ref, which follows the last kept group, was written behind that very group. If not, the disk lost
// the last write to that place, and an older group stands there whose records were never acknowledged. Recovery then
// starts over without it, so that the place is reported as damage.
func (r *recovery) checkPredecessor(ref *groupRef) error {
	if r.lastSegment == nil || ref.prevSum == r.lastEntry.Sum || ref.entryIndex > 0 && ref.entryIndex <= r.lastEntry.Index {
		return nil
	}
	r.outdated[groupPosition{r.lastSegment.epoch, r.lastPos}] = true
	return errOutdated
}

// acceptGroup folds a group and makes it the last.
func (r *recovery) acceptGroup(ref *groupRef, g *scannedGroup) {
	if r.lastSegment != nil && r.lastSegment != ref.seg {
		r.lastSegment.sealed = true
	}
	r.lastSegment, r.lastPos, r.sequence, r.lastEntry = ref.seg, ref.pos, ref.sequence, g.lastEntry()
	ref.seg.pos, ref.seg.lastWriteMicros = ref.pos+ref.len, g.writtenMicros
	r.lastIsFooter = len(g.dir) > 0 && g.dir[0].kind == kindFooter
	if r.lastIsFooter && g.badBatches == 0 {
		ref.seg.footerPos = g.pos
	}
	r.replayGroup(ref.seg, g, func(uint64) bool { return true })
	r.keptTerm, r.result.Vote = g.term, g.vote
	if g.resetsLastEntry() {
		r.lastEntry, r.result.StateLost = r.idx.lastCommitted(), g.badBatches > 0
	}
	r.prevEnds = r.idx.appendShardEnds(r.prevEnds[:0], g.dir, g.sequence)
}

// replayGroup applies the batches of g. Entries that do not read back leave holes and are reported.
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
