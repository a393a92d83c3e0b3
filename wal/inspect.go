package wal

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"math"
	"slices"
	"time"

	"felix/wal/record"
)

// This file implements the offline tools behind `felix wal`. They do not modify or lock the
// directory, so on a running lane their findings about the tail are provisional.

// SegmentInfo describes a segment file.
type SegmentInfo struct {
	Name         string `json:"name"`
	Bytes        int64  `json:"bytes"`
	Sealed       bool   `json:"sealed"`
	Defragmented bool   `json:"compacted,omitempty"`
	HasFooter    bool   `json:"footer"` // the footer is readable
	UsedBytes    int64  `json:"used_bytes"`
	ShardCount   int    `json:"shards"`
	CreatedAt    string `json:"created"` // RFC 3339
}

// An Inspection describes a lane's directory as recovery would find it.
type Inspection struct {
	Dir               string        `json:"dir"`
	Lane              uint64        `json:"lane"`
	FormatVersion     int           `json:"format_version"`
	Segments          []SegmentInfo `json:"segment_files"`
	SpareSegmentCount int           `json:"spare_segments"`
	*Recovered
}

// Inspect performs a read-only recovery of the lane in dir and returns the result. If fsys is nil,
// it uses OSFS.
func Inspect(fsys FS, dir string) (*Inspection, error) {
	r, done, err := loadOffline(fsys, dir)
	if err != nil {
		return nil, err
	}
	defer done()
	out := &Inspection{Dir: dir, Lane: r.lane, FormatVersion: formatVersion,
		SpareSegmentCount: len(r.spareFiles), Recovered: &r.result}
	shardCounts := countShardsBySegment(r.idx)
	for _, s := range r.allSegments() {
		size, err := s.file.Size()
		if err != nil {
			return nil, fmt.Errorf("wal: size of %s: %w", s.name, err)
		}
		_, _, ok := readFooter(s.file, &s.segmentHeader, size)
		out.Segments = append(out.Segments, SegmentInfo{Name: s.name, Bytes: size, Sealed: s.sealed, HasFooter: ok,
			UsedBytes: s.writePos, ShardCount: shardCounts[s], Defragmented: s.defragmented,
			CreatedAt: time.UnixMicro(s.createdMicros).UTC().Format(time.RFC3339)})
	}
	return out, nil
}

// countShardsBySegment returns the number of shards that have live records in each segment.
func countShardsBySegment(x *index) map[*segment]int {
	counts := map[*segment]int{}
	for _, s := range x.shards {
		seen := map[*segment]bool{}
		for _, e := range s.extents {
			if !seen[e.seg] {
				seen[e.seg] = true
				counts[e.seg]++
			}
		}
	}
	return counts
}

// loadOffline performs a read-only recovery of dir. The returned function closes the segment files.
func loadOffline(fsys FS, dir string) (*recovery, func(), error) {
	if fsys == nil {
		fsys = OSFS{}
	}
	r := &recovery{fs: fsys, dir: dir, acceptAnyLaneID: true, readOnly: true}
	if err := r.load(); err != nil {
		r.closeFiles()
		return nil, nil, err
	}
	return r, r.closeFiles, nil
}

// A Verification is the result of Verify.
type Verification struct {
	Dir           string         `json:"dir"`
	Lane          uint64         `json:"lane"`
	SegmentCount  int            `json:"segments"`
	GroupCount    int            `json:"groups"`
	BatchCount    int            `json:"batches"`
	BytesRead     int64          `json:"bytes_read"`
	Corruption    []Corruption   `json:"corruption,omitempty"`
	Warnings      []string       `json:"warnings,omitempty"`
	DiscardedTail *DiscardedTail `json:"discarded_tail,omitempty"`
}

// Verify reads every segment in dir completely. It checks both segment headers, every group, batch,
// footer and seal, the order of the groups, and that no shard has missing offsets. A corrupt index file
// is only a warning, because it is rebuilt. If fsys is nil, Verify uses OSFS.
func Verify(fsys FS, dir string) (*Verification, error) {
	r, done, err := loadOffline(fsys, dir)
	if err != nil {
		return nil, err
	}
	defer done()
	v := &Verification{Dir: dir, Lane: r.lane, SegmentCount: r.result.SegmentCount, Corruption: r.result.Corruption,
		Warnings: r.result.Warnings, DiscardedTail: r.result.DiscardedTail}
	for _, s := range r.allSegments() {
		_, bad, err := readSegmentHeader(s.file)
		if err != nil {
			return nil, fmt.Errorf("wal: read %s: %w", s.name, err)
		}
		if bad > 0 {
			v.addCorruption(Corruption{Lane: r.lane, Segment: s.name, Bytes: segmentDataStart,
				Reason: "one of the two segment headers is unreadable; no data is lost"})
		}
		if err := v.verifySegment(r, s); err != nil {
			return nil, err
		}
		if !s.sealed {
			continue
		}
		if _, err := readIndexFile(s.indexFile, &s.segmentHeader); err != nil && !errors.Is(err, fs.ErrNotExist) {
			v.Warnings = append(v.Warnings, fmt.Sprintf("%s%s: %v; no data is lost, and the index is rebuilt "+
				"when it is needed", s.name, indexSuffix, err))
		}
	}
	return v, nil
}

// addCorruption adds d to the result unless corruption at the same position has already been
// reported.
func (v *Verification) addCorruption(d Corruption) {
	for _, o := range v.Corruption {
		if o.Segment == d.Segment && o.Position == d.Position {
			return
		}
	}
	v.Corruption = append(v.Corruption, d)
}

// verifySegment checks all groups of s and, unless s is the last segment, its footer.
func (v *Verification) verifySegment(r *recovery, s *segment) error {
	sc, err := s.newScanner()
	if err != nil {
		return err
	}
	later := s.defragmented || r.lastSegment != nil && s.epoch < r.lastSegment.epoch
	var sequence uint64
	var newest EntryID
	end := int64(segmentDataStart)
	for pos := end; ; {
		g, err := sc.next(pos)
		if err != nil {
			return fmt.Errorf("wal: read %s: %w", s.name, err)
		}
		if g == nil || r.isDiscarded(s, g.pos) {
			break
		}
		if g.skippedBytes > 0 {
			v.addCorruption(r.corruptionBefore(s, pos, g))
		}
		chained := g.prevEntryChecksum == newest.Checksum || g.replacesEntry(newest.Index)
		if sequence > 0 && g.skippedBytes == 0 && (g.sequence != sequence+1 || !chained) {
			v.addCorruption(Corruption{Lane: r.lane, Segment: s.name, Position: g.pos,
				Reason: fmt.Sprintf("commit group %d is not the successor of the preceding group %d",
					g.sequence, sequence)})
		}
		sequence, newest = g.sequence, g.lastEntry()
		if g.resetsLastEntry() {
			sequence = 0
		}
		v.GroupCount++
		_ = g.forEachBatch(func(_ int, b *Batch, _ batchLocation) error {
			v.BatchCount++
			if b.Kind.hasOffsets() && !b.IsOpaque {
				if _, err := record.Check(b.Records, b.Count); err != nil {
					v.addCorruption(Corruption{Lane: r.lane, Segment: s.name, Position: g.pos,
						Reason: "malformed records in a batch",
						Shards: []ShardRange{newShardRange(b.Shard, b.Base, b.End())}})
				}
			}
			return nil
		}, func(i int) error {
			e := &g.directory[i]
			d := Corruption{Lane: r.lane, Segment: s.name, Position: g.pos + g.batchPosition(i), Bytes: int64(e.size),
				Reason: "batch checksum mismatch"}
			if e.kind.hasOffsets() {
				d.Shards = []ShardRange{newShardRange(e.shard, e.baseOffset, e.end())}
			}
			v.addCorruption(d)
			return nil
		})
		pos = g.pos + g.diskLen()
		end = pos
	}
	v.BytesRead += sc.bytesRead
	// Every segment but the last has a footer, unless there was no space for it.
	if _, _, ok := readFooter(s.file, &s.segmentHeader, sc.endPos+blockSize); later && !ok &&
		(s.defragmented || end+s.maxFooterBytes(0) <= s.size-blockSize) {
		v.addCorruption(Corruption{Lane: r.lane, Segment: s.name, Position: end, Bytes: s.size - end,
			Reason: "unreadable segment footer or seal; no data is lost, and the segment is scanned instead"})
	}
	return nil
}

// batchPosition returns the byte position of batch i relative to the start of its group.
func (g *scannedGroup) batchPosition(i int) int64 {
	off := int64(g.encodedLen())
	for k := range i {
		off += int64(g.directory[k].size)
	}
	return off
}

// isDiscarded reports whether the group at position pos of s is part of the discarded tail.
func (r *recovery) isDiscarded(s *segment, pos int64) bool {
	return slices.ContainsFunc(r.discardedGroups, func(g groupSummary) bool { return g.seg == s && g.pos <= pos })
}

// DumpOptions selects the batches that Dump prints, and the output format.
type DumpOptions struct {
	Shard           uint64        // 0 means every shard
	From, To        record.Offset // offset range within Shard; To 0 means no limit
	JSON            bool          // print one JSON object per line
	IncludePayloads bool          // include the record bytes (base64 in JSON)
	// Decode, if not nil, converts the whole body of an opaque batch to records. Otherwise the body is printed.
	Decode func(*Batch) ([]byte, error)
}

// recordsOf returns the payloads that Dump prints for b.
func (o *DumpOptions) recordsOf(b *Batch) ([]byte, error) {
	if !b.IsOpaque || o.Decode == nil {
		return b.Records, nil
	}
	records, err := o.Decode(b)
	if err != nil {
		return nil, err
	}
	whole := Batch{Count: math.MaxUint32, Records: records}
	err = whole.clipToOffsets(record.Offset(b.Skip), record.Offset(b.Skip)+record.Offset(b.Count))
	return whole.Records, err
}

// dumpLine is one batch as Dump prints it in JSON.
type dumpLine struct {
	Segment          string `json:"segment"`
	Position         int64  `json:"byte"`
	GroupSequence    uint64 `json:"group"`
	DurableSequence  uint64 `json:"durable"`
	EntryIndex       uint64 `json:"index,omitempty"` // omitted if the group is not a Raft entry
	Term             Term   `json:"term,omitempty"`
	Kind             string `json:"kind,omitempty"`
	Shard            uint64 `json:"shard,omitempty"`
	BaseOffset       uint64 `json:"base"`
	RecordCount      uint32 `json:"count"`
	Bytes            int    `json:"bytes"`
	Time             string `json:"time,omitempty"`
	Producer         uint64 `json:"producer,omitempty"`
	ProducerSequence uint64 `json:"producer_sequence,omitempty"`
	Backfilled       bool   `json:"backfilled,omitempty"`
	IsTransactional  bool   `json:"transactional,omitempty"`
	IsMarker         bool   `json:"marker,omitempty"`
	DecodedBytes     int    `json:"decoded_bytes,omitempty"` // omitted unless the batch is opaque
	Corruption       string `json:"bad,omitempty"`
	Records          []byte `json:"records,omitempty"`
}

// Dump writes a line to w for each selected batch in dir, first from the defragmented segments and then
// in log order. If fsys is nil, it uses OSFS.
func Dump(fsys FS, dir string, w io.Writer, o DumpOptions) error {
	r, done, err := loadOffline(fsys, dir)
	if err != nil {
		return err
	}
	defer done()
	enc := json.NewEncoder(w)
	put := func(d dumpLine) error {
		if o.JSON {
			return enc.Encode(d)
		}
		if d.Corruption != "" {
			_, err = fmt.Fprintf(w, "%s byte %d group %d: %s\n", d.Segment, d.Position, d.GroupSequence, d.Corruption)
			return err
		}
		_, err = fmt.Fprintf(w, "%s byte %d group %d %s shard %d [%d, %d) %d bytes %s\n", d.Segment,
			d.Position, d.GroupSequence,
			d.Kind, d.Shard, d.BaseOffset, d.BaseOffset+uint64(d.RecordCount), d.Bytes, d.Time)
		if err == nil && o.IncludePayloads {
			_, err = fmt.Fprintf(w, "%q\n", d.Records)
		}
		return err
	}
	for _, s := range r.allSegments() {
		sc, err := s.newScanner()
		if err != nil {
			return err
		}
		for pos := int64(segmentDataStart); ; {
			g, err := sc.next(pos)
			if err != nil {
				return fmt.Errorf("wal: read %s: %w", s.name, err)
			}
			if g == nil {
				break
			}
			if g.skippedBytes > 0 {
				if err := put(dumpLine{Segment: s.name, Position: pos, GroupSequence: g.sequence,
					Corruption: fmt.Sprintf("preceded by %d bytes without a readable commit group",
						g.skippedBytes)}); err != nil {
					return err
				}
			}
			pos = g.pos + g.diskLen()
			line := dumpLine{Segment: s.name, Position: g.pos, GroupSequence: g.sequence,
				DurableSequence: g.durableSequence}
			if !g.localOnly {
				line.EntryIndex, line.Term = g.entryIndex, g.entryTerm
			}
			if len(g.directory) == 0 {
				line.Kind = "mark"
				if err := put(line); err != nil {
					return err
				}
			}
			err = g.forEachBatch(func(_ int, b *Batch, at batchLocation) error {
				if o.Shard != 0 && (b.Shard != o.Shard || b.End() < o.From || o.To > 0 && b.Base >= o.To) {
					return nil
				}
				d := line
				d.Kind, d.Shard, d.BaseOffset, d.RecordCount, d.Bytes =
					b.Kind.String(), b.Shard, uint64(b.Base), b.Count, int(at.size)
				d.Time = time.UnixMicro(b.Time).UTC().Format(time.RFC3339Nano)
				d.Producer, d.ProducerSequence, d.Backfilled = b.Producer, b.Sequence, b.backfilled
				d.IsTransactional, d.IsMarker = b.IsTransactional, b.IsMarker
				if b.IsOpaque {
					d.DecodedBytes = b.DecodedBytes()
				}
				if o.IncludePayloads {
					records, err := o.recordsOf(b)
					if err != nil {
						d.Corruption = err.Error()
					}
					d.Records = records
				}
				return put(d)
			}, func(i int) error {
				d := line
				e := &g.directory[i]
				d.Shard, d.BaseOffset, d.RecordCount = e.shard, uint64(e.baseOffset), e.recordCount
				d.Corruption = "batch checksum mismatch"
				return put(d)
			})
			if err != nil {
				return err
			}
		}
	}
	return nil
}

// String returns the name of the kind as printed by Dump.
func (k Kind) String() string {
	names := map[Kind]string{
		KindRecords: "records", KindSnapshotSlot: "snapshot_slot",
		kindSetStart: "start", kindDelete: "delete", kindReleaseSegment: "release",
		kindCheckpoint: "checkpoint", kindFooter: "footer",
		kindMembers: "members", kindBecomeReplica: "become_replica", kindInstallSnapshot: "install_snapshot",
	}
	if n, ok := names[k]; ok {
		return n
	}
	return fmt.Sprintf("kind-%d", uint8(k))
}
