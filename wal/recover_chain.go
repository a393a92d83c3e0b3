package wal

import (
	"fmt"
	"time"
)

// checkChain refuses a directory in which a segment does not follow the one before it: a file of an older copy of the
// log. (Those of other logs are told by their headers.) Folding it would take its checkpoint for the truth, and free
// what that does not list. It reads two group headers and the seal of each segment; what does not read back is left to
// the rest of recovery.
func (r *recovery) checkChain() error {
	var last, first, footer groupHeader
	var prev *segment // the newest one so far whose end is known
	for _, s := range r.segments {
		if r.readHeaderAt(s, segmentDataStart, &first) && prev != nil {
			follows := first.sequence > last.sequence && first.writtenMicros >= last.writtenMicros
			if prev.epoch+1 == s.epoch {
				follows = follows && first.sequence == last.sequence+1 &&
					(first.prevSum == last.prevSum || first.replacesEntry(footer.index))
			}
			if !follows {
				return fmt.Errorf("wal: segment %s/%s begins with group %d of %s and %s ends with group %d of %s, so "+
					"one of the two is from an older copy of the log; move that one elsewhere, or restore the whole "+
					"directory from one backup", r.dir, s.name, first.sequence, formatMicros(first.writtenMicros),
					prev.name, last.sequence, formatMicros(last.writtenMicros))
			}
		}
		var b [sealSize]byte
		var end seal
		if _, err := s.file.ReadAt(b[:], s.size-blockSize); err != nil || parseSeal(b[:], &end) != nil ||
			end.epoch != s.epoch || end.salt != s.salt {
			continue
		}
		if r.readHeaderAt(s, end.footerPos, &footer) && footer.sequence == end.lastSequence {
			prev = s
			last.sequence, last.writtenMicros, last.prevSum = footer.sequence, footer.writtenMicros, footer.prevSum
		}
	}
	return nil
}

// formatMicros spells a time of the log for people.
func formatMicros(us int64) string { return time.UnixMicro(us).UTC().Format(time.RFC3339Nano) }

// readHeaderAt reads the group header at pos of s. It returns false when there is none that belongs to the segment.
func (r *recovery) readHeaderAt(s *segment, pos int64, h *groupHeader) bool {
	if pos < segmentDataStart || pos%blockSize != 0 || pos >= s.size-blockSize {
		return false
	}
	b := make([]byte, blockSize)
	if _, err := s.file.ReadAt(b, pos); err != nil {
		return false
	}
	n, _, err := peekGroupHeader(b)
	if err != nil {
		return false
	}
	if n > len(b) {
		b = make([]byte, n)
		if _, err := s.file.ReadAt(b, pos); err != nil {
			return false
		}
	}
	return parseGroupHeader(b, h) == nil && h.lane == s.lane && h.epoch == s.epoch && h.salt == s.salt
}
