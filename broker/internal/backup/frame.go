package backup

import (
	"bufio"
	"bytes"
	"cmp"
	"encoding/binary"
	"fmt"
	"io"
	"slices"

	"felix/wal"
)

// The kinds of frames. FrameFileStart, FrameFileResume and FrameFailure are sent by a broker, but never stored.
const (
	FrameFileStart  = 1 // starts the named file, and discards any earlier frames of that file
	FrameData       = 2 // records or snapshot slots, as wal.Lane.FetchOffCore returns them
	FrameSnapshot   = 3 // the lane's wal.Snapshot at a committed entry; ends the lane's file
	FrameCatalog    = 4 // a snapshot of the catalog; ends the backup
	FrameFailure    = 5 // an error message; aborts the backup
	FrameFileResume = 6 // continues the named file

	firstOptionalFrame = 128
	FrameCA            = 128 // a datadir.PortableCA as JSON
)

// FrameHeaderBytes is the size of a frame without its body.
const FrameHeaderBytes = 5

// A FrameHandler receives a frame. body is valid only during the call. An error ends the iteration.
type FrameHandler func(kind byte, body []byte) error

func appendFrameHeader(dst []byte, kind byte, body []byte) []byte {
	return binary.LittleEndian.AppendUint32(append(dst, kind), uint32(len(body)))
}

// AppendFrame appends a frame to dst.
func AppendFrame(dst []byte, kind byte, body []byte) []byte {
	return append(appendFrameHeader(dst, kind, body), body...)
}

// WriteFrame writes a frame to w without copying body.
func WriteFrame(w io.Writer, kind byte, body []byte) error {
	_, err := w.Write(appendFrameHeader(nil, kind, body))
	if err == nil {
		_, err = w.Write(body)
	}
	return err
}

// WriteSingleFrameFile sends a file that consists of one frame.
func WriteSingleFrameFile(w io.Writer, name string, kind byte, body []byte) error {
	if err := WriteFrame(w, FrameFileStart, []byte(name)); err != nil {
		return err
	}
	return WriteFrame(w, kind, body)
}

// CheckUnknownFrame returns an error unless a reader may skip the frames of a kind.
func CheckUnknownFrame(kind byte) error {
	if kind >= firstOptionalFrame {
		return nil
	}
	return fmt.Errorf("the backup has a required frame of the unknown kind %d; install a newer release of felix", kind)
}

// ForEachFrame calls handle for each frame in r until EOF. An incomplete frame is an error.
func ForEachFrame(r io.Reader, handle FrameHandler) error {
	var body bytes.Buffer
	for r := bufio.NewReader(r); ; body.Reset() {
		var head [FrameHeaderBytes]byte
		if _, err := io.ReadFull(r, head[:]); err == io.EOF {
			return nil
		} else if err != nil {
			return err
		}
		if _, err := io.CopyN(&body, r, int64(binary.LittleEndian.Uint32(head[1:]))); err != nil {
			return err
		}
		if err := handle(head[0], body.Bytes()); err != nil {
			return err
		}
	}
}

// ForEachFrameIn is like ForEachFrame, but the bodies point into frames and stay valid.
func ForEachFrameIn(frames []byte, handle FrameHandler) error {
	for len(frames) > 0 {
		if len(frames) < FrameHeaderBytes {
			return io.ErrUnexpectedEOF
		}
		end := FrameHeaderBytes + int64(binary.LittleEndian.Uint32(frames[1:]))
		if end > int64(len(frames)) {
			return io.ErrUnexpectedEOF
		}
		if err := handle(frames[0], frames[FrameHeaderBytes:end]); err != nil {
			return err
		}
		frames = frames[end:]
	}
	return nil
}

// ContinuesLog reports whether later includes the last entry of earlier, so that it can extend a backup that ends with
// earlier. A recovery from one replica can lose that entry.
func ContinuesLog(later, earlier *wal.Snapshot) bool {
	last := earlier.LastEntry()
	includesLast := func(end wal.EntryID) bool { return end.Term == last.Term && end.Index >= last.Index }
	return last.Index == 0 || slices.ContainsFunc(later.TermEnds, includesLast)
}

// FindLog returns the entry of a storage ID in a snapshot, or nil.
func FindLog(s *wal.Snapshot, id uint64) *wal.SnapshotShard {
	i, found := slices.BinarySearchFunc(s.Shards, id, func(t wal.SnapshotShard, id uint64) int { return cmp.Compare(t.ID, id) })
	if !found {
		return nil
	}
	return &s.Shards[i]
}

// Extends reports whether later is a later state of the same log. It also compares the offsets, because a log that
// replaces a lost log can repeat its terms.
func Extends(later, earlier *wal.Snapshot) bool {
	hasMovedBack := func(old wal.SnapshotShard) bool {
		s := FindLog(later, old.ID)
		return s != nil && (s.Start < old.Start || s.End < old.End)
	}
	return ContinuesLog(later, earlier) && !slices.ContainsFunc(earlier.Shards, hasMovedBack)
}

// NewSlots returns the versions of slots that later lists and earlier does not.
func NewSlots(later, earlier *wal.Snapshot) (slots []wal.MissingRange) {
	for _, s := range later.Shards {
		old := FindLog(earlier, s.ID)
		for _, slot := range s.Slots {
			if old == nil || !slices.Contains(old.Slots, slot) {
				slots = append(slots, wal.MissingRange{Shard: s.ID, From: slot.Offset, Slot: slot.Slot})
			}
		}
	}
	return slots
}

// NewRecords returns the records of later that follow the end of their log in earlier.
func NewRecords(later, earlier *wal.Snapshot) (records []wal.MissingRange) {
	for _, s := range later.Shards {
		from := s.Start
		if old := FindLog(earlier, s.ID); old != nil {
			from = max(from, old.End)
		}
		if from < s.End {
			records = append(records, wal.MissingRange{Shard: s.ID, From: from, To: s.End})
		}
	}
	return records
}
