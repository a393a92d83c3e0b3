package wal

import (
	"encoding/json"
	"fmt"
	"io"
	"time"

	"felix/wal/record"
)

// The functions here read a lane's directory offline: they change nothing and take no lock, so on a running lane what
// they say about the tail is provisional. They are what `felix wal` prints.

// SegmentInfo is one segment file.
type SegmentInfo struct {
	Name      string `json:"name"`
	Bytes     int64  `json:"bytes"`
	Sealed    bool   `json:"sealed"`
	Footer    bool   `json:"footer"` // its footer reads back
	UsedBytes int64  `json:"used_bytes"`
	Shards    int    `json:"shards"`
	Created   string `json:"created"` // RFC 3339
}

// Inspection is a lane's directory as recovery would take it.
type Inspection struct {
	Dir      string        `json:"dir"`
	Lane     uint64        `json:"lane"`
	Version  int           `json:"format_version"`
	Segments []SegmentInfo `json:"segment_files"`
	Spares   int           `json:"spare_segments"`
	*Recovered
}

// Inspect reads what recovery reads. Nil fsys means OSFS.
func Inspect(fsys FS, dir string) (*Inspection, error) {
	r, done, err := loadOffline(fsys, dir)
	if err != nil {
		return nil, err
	}
	defer done()
	out := &Inspection{Dir: dir, Lane: r.lane, Version: formatVersion, Spares: len(r.spares), Recovered: &r.result}
	for _, s := range r.segments {
		size, err := s.file.Size()
		if err != nil {
			return nil, fmt.Errorf("wal: size of %s: %w", s.name, err)
		}
		_, _, ok := readFooter(s.file, &s.segmentHeader, size)
		out.Segments = append(out.Segments, SegmentInfo{Name: s.name, Bytes: size, Sealed: s.sealed, Footer: ok,
			UsedBytes: s.pos, Shards: len(s.shards),
			Created: time.UnixMicro(s.createdMicros).UTC().Format(time.RFC3339)})
	}
	return out, nil
}

func loadOffline(fsys FS, dir string) (*recovery, func(), error) {
	if fsys == nil {
		fsys = OSFS{}
	}
	r := &recovery{fs: fsys, dir: dir, anyLane: true, readOnly: true}
	done := func() {
		for _, s := range r.segments {
			s.file.Close()
		}
	}
	if err := r.load(); err != nil {
		done()
		return nil, nil, err
	}
	return r, done, nil
}

// Verification is the result of reading every byte that means something.
type Verification struct {
	Dir           string         `json:"dir"`
	Lane          uint64         `json:"lane"`
	Segments      int            `json:"segments"`
	Groups        int            `json:"groups"`
	Batches       int            `json:"batches"`
	Bytes         int64          `json:"bytes_read"`
	Corruption    []Corruption   `json:"damage,omitempty"`
	Warnings      []string       `json:"notices,omitempty"`
	DiscardedTail *DiscardedTail `json:"cut,omitempty"`
}

// Verify reads every segment from front to back: both header copies, every group, batch, footer and seal, the order of
// the groups, and whether every shard's offsets are there. Nil fsys means OSFS.
func Verify(fsys FS, dir string) (*Verification, error) {
	r, done, err := loadOffline(fsys, dir)
	if err != nil {
		return nil, err
	}
	defer done()
	v := &Verification{Dir: dir, Lane: r.lane, Segments: len(r.segments), Corruption: r.result.Corruption,
		Warnings: r.result.Warnings, DiscardedTail: r.result.DiscardedTail}
	for _, s := range r.segments {
		_, bad, err := readSegmentHeader(s.file)
		if err != nil {
			return nil, fmt.Errorf("wal: read %s: %w", s.name, err)
		}
		if bad > 0 {
			v.addCorruption(Corruption{Lane: r.lane, Segment: s.name, Bytes: segmentDataStart,
				Reason: "one of two copies of the segment header is unreadable; nothing is lost"})
		}
		if err := v.verifySegment(r, s); err != nil {
			return nil, err
		}
	}
	return v, nil
}

// addCorruption adds a place of damage unless recovery has named it.
func (v *Verification) addCorruption(d Corruption) {
	for _, o := range v.Corruption {
		if o.Segment == d.Segment && o.Position == d.Position {
			return
		}
	}
	v.Corruption = append(v.Corruption, d)
}

func (v *Verification) verifySegment(r *recovery, s *segment) error {
	sc, err := s.newScanner()
	if err != nil {
		return err
	}
	later := r.lastSegment != nil && s.epoch < r.lastSegment.epoch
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
		chained := g.prevSum == newest.Sum || g.replacesEntry(newest.Index)
		if sequence > 0 && g.skippedBytes == 0 && (g.sequence != sequence+1 || !chained) {
			v.addCorruption(Corruption{Lane: r.lane, Segment: s.name, Position: g.pos,
				Reason: fmt.Sprintf("group %d was not written behind this group %d", g.sequence, sequence)})
		}
		if sequence, newest = g.sequence, g.lastEntry(); g.resetsLastEntry() {
			sequence = 0
		}
		v.Groups++
		_ = g.forEachBatch(func(_ int, b *Batch, _ uint32) error {
			v.Batches++
			if b.Kind.hasOffsets() {
				if _, err := record.Check(b.Records, b.Count); err != nil {
					v.addCorruption(Corruption{Lane: r.lane, Segment: s.name, Position: g.pos,
						Reason: "records of a batch do not parse",
						Shards: []ShardRange{newShardRange(b.Shard, b.Base, b.End())}})
				}
			}
			return nil
		}, func(i int) error {
			e := &g.dir[i]
			d := Corruption{Lane: r.lane, Segment: s.name, Position: g.pos + g.entryOffset(i), Bytes: int64(e.size),
				Reason: "checksum of a batch does not match"}
			if e.kind.hasOffsets() {
				d.Shards = []ShardRange{newShardRange(e.shard, e.base, e.end())}
			}
			v.addCorruption(d)
			return nil
		})
		pos = g.pos + g.diskLen()
		end = pos
	}
	v.Bytes += sc.bytesRead
	// A segment before the last was sealed, unless its footer found no room.
	if _, _, ok := readFooter(s.file, &s.segmentHeader, sc.end+blockSize); later && !ok &&
		end+s.maxFooterBytes(0) <= s.size-blockSize {
		v.addCorruption(Corruption{Lane: r.lane, Segment: s.name, Position: end, Bytes: s.size - end,
			Reason: "footer or seal of a full segment does not read back; nothing is lost, it is scanned instead"})
	}
	return nil
}

// entryOffset is where directory entry i starts in its group.
func (g *scannedGroup) entryOffset(i int) int64 {
	off := int64(g.headLen())
	for k := range i {
		off += int64(g.dir[k].size)
	}
	return off
}

// isDiscarded says whether the group at pos is behind the torn end.
func (r *recovery) isDiscarded(s *segment, pos int64) bool {
	for _, g := range r.discarded {
		if g.seg == s && g.pos <= pos {
			return true
		}
	}
	return false
}

// DumpOptions choose what Dump prints.
type DumpOptions struct {
	Shard    uint64        // 0 means every shard
	From, To record.Offset // of that shard; To 0 means no end
	JSON     bool          // one object a line
	Payloads bool          // with the record bytes, in JSON as base64
}

// dumpLine is one batch as Dump prints it in JSON.
type dumpLine struct {
	Segment          string `json:"segment"`
	Position         int64  `json:"byte"`
	Sequence         uint64 `json:"group"`
	Durable          uint64 `json:"durable"`
	Index            uint64 `json:"index,omitempty"` // none in groups that the lane wrote for itself
	Term             Term   `json:"term,omitempty"`
	Kind             string `json:"kind,omitempty"`
	Shard            uint64 `json:"shard,omitempty"`
	Base             uint64 `json:"base"`
	Count            uint32 `json:"count"`
	Bytes            int    `json:"bytes"`
	Time             string `json:"time,omitempty"`
	Producer         uint64 `json:"producer,omitempty"`
	ProducerSequence uint64 `json:"producer_sequence,omitempty"`
	Moved            bool   `json:"moved,omitempty"`
	Problem          string `json:"bad,omitempty"`
	Records          []byte `json:"records,omitempty"`
}

// Dump prints every batch in log order. Nil fsys means OSFS.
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
		if d.Problem != "" {
			_, err = fmt.Fprintf(w, "%s byte %d group %d: %s\n", d.Segment, d.Position, d.Sequence, d.Problem)
			return err
		}
		_, err = fmt.Fprintf(w, "%s byte %d group %d %s shard %d [%d, %d) %d bytes %s\n", d.Segment, d.Position, d.Sequence,
			d.Kind, d.Shard, d.Base, d.Base+uint64(d.Count), d.Bytes, d.Time)
		if err == nil && o.Payloads {
			_, err = fmt.Fprintf(w, "%q\n", d.Records)
		}
		return err
	}
	for _, s := range r.segments {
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
				if err := put(dumpLine{Segment: s.name, Position: pos, Sequence: g.sequence,
					Problem: fmt.Sprintf("%d bytes before it hold no readable group", g.skippedBytes)}); err != nil {
					return err
				}
			}
			pos = g.pos + g.diskLen()
			line := dumpLine{Segment: s.name, Position: g.pos, Sequence: g.sequence, Durable: g.durableSequence}
			if !g.local {
				line.Index, line.Term = g.index, g.entryTerm
			}
			if len(g.dir) == 0 {
				line.Kind = "mark"
				if err := put(line); err != nil {
					return err
				}
			}
			err = g.forEachBatch(func(_ int, b *Batch, size uint32) error {
				if o.Shard != 0 && (b.Shard != o.Shard || b.End() < o.From || o.To > 0 && b.Base >= o.To) {
					return nil
				}
				d := line
				d.Kind, d.Shard, d.Base, d.Count, d.Bytes = b.Kind.String(), b.Shard, uint64(b.Base), b.Count, int(size)
				d.Time = time.UnixMicro(b.Time).UTC().Format(time.RFC3339Nano)
				d.Producer, d.ProducerSequence, d.Moved = b.Producer, b.Sequence, b.moved
				if o.Payloads {
					d.Records = b.Records
				}
				return put(d)
			}, func(i int) error {
				d := line
				e := &g.dir[i]
				d.Shard, d.Base, d.Count, d.Problem = e.shard, uint64(e.base), e.count, "checksum does not match"
				return put(d)
			})
			if err != nil {
				return err
			}
		}
	}
	return nil
}

// String names the kind as Dump prints it.
func (k Kind) String() string {
	names := map[Kind]string{KindRecords: "records", KindSnapshotSlot: "register", kindSetStart: "start",
		kindTruncate: "truncate", kindDelete: "delete",
		kindReleaseSegment: "release", kindCheckpoint: "checkpoint", kindFooter: "footer", kindIndex: "index"}
	if n, ok := names[k]; ok {
		return n
	}
	return fmt.Sprintf("kind-%d", uint8(k))
}
