package wal

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"strconv"
	"strings"

	"felix/wal/record"
)

// Sizes and marks of the on-disk format. doc.go draws the layouts; a change here is a new format version.
const (
	// formatVersion is written into every segment header. From version 2 on, each version reads the one before; others
	// refuse the lane.
	formatVersion = 2
	// replicaFormatVersion is the format version of replicated lanes only, so that a standalone broker can still be downgraded.
	replicaFormatVersion = 3

	// blockSize is the alignment of groups. It is the page size of the page cache and the largest unit a
	// disk is assumed to tear, so no group shares such a unit with an acknowledged one.
	blockSize = 4096

	groupMagic          = 0x31475846 // "FXG1"
	groupHeaderSize     = 112        // bytes of the group header before its directory
	groupSumOffset      = 88         // where in the header begins what a group's sum covers, up to the end of the directory
	groupFlagLocal      = 1          // flag: see groupHeader.local
	groupFlagReplicated = 2          // flag: see groupHeader.replicated
	dirEntrySize        = 32         // bytes of one directory entry
	prevEndSize         = 16         // bytes of one entry of the previous group's ends

	// maxGroupEntries bounds the batches of one group; later appends start the next group.
	maxGroupEntries = 4096

	// maxBodyBytes bounds what a group header may claim, so that a scan never allocates more.
	maxBodyBytes = 256 << 20
)

var (
	le         = binary.LittleEndian
	castagnoli = crc32.MakeTable(crc32.Castagnoli)
)

func checksum(b []byte) uint32 { return crc32.Checksum(b, castagnoli) }

func alignUp(n int64) int64 { return (n + blockSize - 1) &^ (blockSize - 1) }

// A Term counts the openings of a lane, and leaders once a lane has several members.
type Term uint64

// groupHeader is the decoded header of one group. A scan owns it until it moves to the next group.
type groupHeader struct {
	lane            uint64
	epoch           uint64 // number of the segment, so that a recycled file's old groups are foreign
	salt            uint64 // random per segment use; a payload cannot forge a group without knowing it
	sequence        uint64 // from 1, one more per group over the life of the lane
	durableSequence uint64 // highest sequence known to be on disk when this group was written
	writtenMicros   int64  // microseconds since 1970
	bodyLen         uint32

	// Hard state of consensus when the group was written.
	term   Term
	vote   uint64 // copy that got this one's vote in term; 0 is none, as in a lane of one member
	commit uint64 // highest index known to be committed

	// local says that the lane wrote the group for itself: marks, checkpoints, footers, moved batches, releases. It is
	// no consensus entry and repeats index and term of the newest one.
	local      bool
	replicated bool // the lane is one copy of several: an entry counts once a later commit covers it
	index      uint64
	entryTerm  Term   // term of the entry at index
	prevSum    uint32 // sum of the newest entry before this group
	sum        uint32 // of this group; derived

	dir      []dirEntry
	prevEnds []shardEnd // ends after the previous group of the shards it touched
}

// lastEntry is the newest entry once h is written.
func (h *groupHeader) lastEntry() EntryID {
	if h.local {
		return EntryID{h.index, h.entryTerm, h.prevSum}
	}
	return EntryID{h.index, h.entryTerm, h.sum}
}

// replacesEntry says that h is an entry in the place of one up to the index newest.
func (h *groupHeader) replacesEntry(newest uint64) bool {
	return h.replicated && !h.local && h.index <= newest
}

// resetsLastEntry says that the lane is at another entry behind h, which is none itself.
func (h *groupHeader) resetsLastEntry() bool {
	return len(h.dir) == 1 && h.dir[0].kind >= kindBecomeReplica
}

// dirEntry describes one batch of a group's body.
type dirEntry struct {
	shard uint64
	base  record.Offset
	count uint32
	size  uint32 // encoded bytes of the batch in the body
	crc   uint32 // CRC-32C of these bytes
	kind  Kind
	flags uint8
}

// end is the offset after the batch. Invariant: kinds without offsets have count 0.
func (e *dirEntry) end() record.Offset { return e.base + record.Offset(e.count) }

// shardEnd is one shard's next offset at a moment of the log.
type shardEnd struct {
	shard uint64
	end   record.Offset
}

func groupHeadLen(entries, prevEnds int) int {
	return groupHeaderSize + entries*dirEntrySize + prevEnds*prevEndSize
}

// headLen is the encoded length of the header with its directory and echo.
func (h *groupHeader) headLen() int { return groupHeadLen(len(h.dir), len(h.prevEnds)) }

// diskLen is the room the group takes in its segment, padding included.
func (h *groupHeader) diskLen() int64 { return alignUp(int64(h.headLen()) + int64(h.bodyLen)) }

// groupSums returns the sum of the group and the checksum of its header b, whose directory ends at dirEnd. Every byte
// is read once for both.
func groupSums(b []byte, dirEnd int) (sum, crc uint32) {
	sum = checksum(b[groupSumOffset:dirEnd])
	return sum, crc32.Update(crc32.Update(sum, castagnoli, b[8:groupSumOffset]), castagnoli, b[dirEnd:])
}

// appendGroupHeader appends the encoded header to dst and sets h.sum. parseGroupHeader reads it back.
func appendGroupHeader(dst []byte, h *groupHeader) []byte {
	start := len(dst)
	dst = le.AppendUint32(dst, groupMagic)
	dst = le.AppendUint32(dst, 0)
	dst = le.AppendUint64(dst, h.lane)
	dst = le.AppendUint64(dst, h.epoch)
	dst = le.AppendUint64(dst, h.salt)
	dst = le.AppendUint64(dst, h.sequence)
	dst = le.AppendUint64(dst, h.durableSequence)
	dst = le.AppendUint64(dst, uint64(h.writtenMicros))
	dst = le.AppendUint32(dst, h.bodyLen)
	dst = le.AppendUint16(dst, uint16(len(h.dir)))
	dst = le.AppendUint16(dst, uint16(len(h.prevEnds)))
	dst = le.AppendUint64(dst, uint64(h.term))
	dst = le.AppendUint64(dst, h.vote)
	dst = le.AppendUint64(dst, h.commit)
	dst = le.AppendUint64(dst, h.index)
	dst = le.AppendUint64(dst, uint64(h.entryTerm))
	dst = le.AppendUint32(dst, h.prevSum)
	flags := uint32(0)
	if h.local {
		flags = groupFlagLocal
	}
	if h.replicated {
		flags |= groupFlagReplicated
	}
	dst = le.AppendUint32(dst, flags)
	dst = appendDirectory(dst, h.dir)
	for _, p := range h.prevEnds {
		dst = le.AppendUint64(dst, p.shard)
		dst = le.AppendUint64(dst, uint64(p.end))
	}
	var crc uint32
	h.sum, crc = groupSums(dst[start:], groupHeadLen(len(h.dir), 0))
	le.PutUint32(dst[start+4:], crc)
	return dst
}

// entrySum returns what groupSums finds for an entry of a shared lane with an encoded directory.
func entrySum(index uint64, term Term, prevSum uint32, dir []byte) uint32 {
	b := le.AppendUint64(le.AppendUint64(make([]byte, 0, groupHeaderSize-groupSumOffset), index), uint64(term))
	return crc32.Update(checksum(le.AppendUint32(le.AppendUint32(b, prevSum), groupFlagReplicated)), castagnoli, dir)
}

// setChecksums gives each entry of a directory that of its batch.
func setChecksums(dir []dirEntry, body []byte) {
	for i := range dir {
		dir[i].crc, body = checksum(body[:dir[i].size]), body[dir[i].size:]
	}
}

// appendDirectory appends the entries to dst. parseDirEntry reads one back.
func appendDirectory(dst []byte, dir []dirEntry) []byte {
	for i := range dir {
		e := &dir[i]
		dst = le.AppendUint64(dst, e.shard)
		dst = le.AppendUint64(dst, uint64(e.base))
		dst = le.AppendUint32(dst, e.count)
		dst = le.AppendUint32(dst, e.size)
		dst = le.AppendUint32(dst, e.crc)
		dst = append(dst, byte(e.kind), e.flags, 0, 0)
	}
	return dst
}

func parseDirEntry(b []byte) (e dirEntry, ok bool) {
	e = dirEntry{
		shard: le.Uint64(b), base: record.Offset(le.Uint64(b[8:])), count: le.Uint32(b[16:]),
		size: le.Uint32(b[20:]), crc: le.Uint32(b[24:]), kind: Kind(b[28]), flags: b[29],
	}
	return e, b[30] == 0 && b[31] == 0 && e.end() >= e.base
}

// Reasons why bytes are not a group header. A scan treats all of them alike.
var (
	errNoGroup    = errors.New("wal: no group header here")
	errShortGroup = errors.New("wal: group header cut short")
)

// peekGroupHeader reads the fixed part of a header in b and returns the length of the whole header. It allocates
// nothing and checks only what it needs to know how much to read.
func peekGroupHeader(b []byte) (headLen int, bodyLen uint32, err error) {
	if len(b) < groupHeaderSize {
		return 0, 0, errShortGroup
	}
	if le.Uint32(b) != groupMagic {
		return 0, 0, errNoGroup
	}
	n, m := int(le.Uint16(b[60:])), int(le.Uint16(b[62:]))
	bodyLen = le.Uint32(b[56:])
	if n > maxGroupEntries || m > maxGroupEntries || bodyLen > maxBodyBytes {
		return 0, 0, errNoGroup
	}
	return groupHeadLen(n, m), bodyLen, nil
}

// parseGroupHeader decodes the header at the front of b into h, reusing h's slices. What parses appends back to the
// same bytes.
func parseGroupHeader(b []byte, h *groupHeader) error {
	n, bodyLen, err := peekGroupHeader(b)
	if err != nil {
		return err
	}
	if len(b) < n {
		return errShortGroup
	}
	b = b[:n]
	entries, prevEnds := int(le.Uint16(b[60:])), int(le.Uint16(b[62:]))
	sum, crc := groupSums(b, groupHeadLen(entries, 0))
	flags := le.Uint32(b[108:])
	if le.Uint32(b[4:]) != crc || flags&^(groupFlagLocal|groupFlagReplicated) != 0 {
		return errNoGroup
	}
	h.lane, h.epoch, h.salt = le.Uint64(b[8:]), le.Uint64(b[16:]), le.Uint64(b[24:])
	h.sequence, h.durableSequence = le.Uint64(b[32:]), le.Uint64(b[40:])
	h.writtenMicros, h.bodyLen = int64(le.Uint64(b[48:])), bodyLen
	h.term, h.vote, h.commit = Term(le.Uint64(b[64:])), le.Uint64(b[72:]), le.Uint64(b[80:])
	h.index, h.entryTerm, h.prevSum = le.Uint64(b[88:]), Term(le.Uint64(b[96:])), le.Uint32(b[104:])
	h.local, h.replicated, h.sum = flags&groupFlagLocal != 0, flags&groupFlagReplicated != 0, sum
	h.dir, h.prevEnds = h.dir[:0], h.prevEnds[:0]
	b = b[groupHeaderSize:]
	var total uint64
	for range entries {
		e, ok := parseDirEntry(b)
		if !ok {
			return errNoGroup
		}
		total += uint64(e.size)
		h.dir = append(h.dir, e)
		b = b[dirEntrySize:]
	}
	for range prevEnds {
		h.prevEnds = append(h.prevEnds, shardEnd{le.Uint64(b), record.Offset(le.Uint64(b[8:]))})
		b = b[prevEndSize:]
	}
	if total != uint64(bodyLen) {
		return errNoGroup
	}
	return nil
}

// Segment headers stand twice at the front of a segment, a block each, so that one damaged block does not hide the
// salt that the segment's groups are recognised by.
const (
	segmentMagic      = 0x31535846 // "FXS1"
	segmentHeaderSize = 64
	segmentDataStart  = 2 * blockSize
	// sealMagic marks the last block of a sealed segment, which says where the footer is.
	sealMagic = 0x31455846 // "FXE1"
	sealSize  = 48
)

// segmentHeader is the decoded header of a segment file.
type segmentHeader struct {
	version       uint16
	flags         uint16
	lane          uint64
	epoch         uint64
	salt          uint64
	size          int64  // bytes of the file, a multiple of blockSize
	recycled      bool   // every block was written before, so the file needs no zeroing
	createdMicros int64  // microseconds since 1970
	logID         uint64 // the same in all segments of a log and drawn when its first one is made
}

const segmentRecycled = 1 // flag: blocks were all written by an earlier use

func appendSegmentHeader(dst []byte, h *segmentHeader) []byte {
	start := len(dst)
	flags := h.flags &^ segmentRecycled
	if h.recycled {
		flags |= segmentRecycled
	}
	dst = le.AppendUint32(dst, segmentMagic)
	dst = le.AppendUint32(dst, 0)
	dst = le.AppendUint16(dst, h.version)
	dst = le.AppendUint16(dst, flags)
	dst = le.AppendUint32(dst, 0)
	dst = le.AppendUint64(dst, h.lane)
	dst = le.AppendUint64(dst, h.epoch)
	dst = le.AppendUint64(dst, h.salt)
	dst = le.AppendUint64(dst, uint64(h.size))
	dst = le.AppendUint64(dst, uint64(h.createdMicros))
	dst = le.AppendUint64(dst, h.logID)
	le.PutUint32(dst[start+4:], checksum(dst[start+8:]))
	return dst
}

var errNoSegment = errors.New("wal: no segment header here")

func parseSegmentHeader(b []byte, h *segmentHeader) error {
	if len(b) < segmentHeaderSize || le.Uint32(b) != segmentMagic {
		return errNoSegment
	}
	b = b[:segmentHeaderSize]
	if le.Uint32(b[4:]) != checksum(b[8:]) {
		return errNoSegment
	}
	h.version, h.flags = le.Uint16(b[8:]), le.Uint16(b[10:])
	h.lane, h.epoch, h.salt = le.Uint64(b[16:]), le.Uint64(b[24:]), le.Uint64(b[32:])
	h.size, h.createdMicros = int64(le.Uint64(b[40:])), int64(le.Uint64(b[48:]))
	h.recycled = h.flags&segmentRecycled != 0
	if h.version != formatVersion && h.version != replicaFormatVersion {
		return nil // the caller refuses it by number; other fields may mean something else
	}
	if h.size < segmentDataStart+2*blockSize || h.size%blockSize != 0 || le.Uint32(b[12:]) != 0 {
		return errNoSegment
	}
	h.logID = le.Uint64(b[56:])
	return nil
}

// seal is the decoded last block of a sealed segment. It is derived: without it the segment is scanned.
type seal struct {
	epoch, salt  uint64
	footerPos    int64
	lastSequence uint64 // sequence of the footer group, the segment's last
}

func appendSeal(dst []byte, s *seal) []byte {
	start := len(dst)
	dst = le.AppendUint32(dst, sealMagic)
	dst = le.AppendUint32(dst, 0)
	dst = le.AppendUint64(dst, s.epoch)
	dst = le.AppendUint64(dst, s.salt)
	dst = le.AppendUint64(dst, uint64(s.footerPos))
	dst = le.AppendUint64(dst, s.lastSequence)
	dst = le.AppendUint64(dst, 0)
	le.PutUint32(dst[start+4:], checksum(dst[start+8:]))
	return dst
}

func parseSeal(b []byte, s *seal) error {
	if len(b) < sealSize || le.Uint32(b) != sealMagic || le.Uint32(b[4:]) != checksum(b[8:sealSize]) ||
		le.Uint64(b[40:]) != 0 {
		return errors.New("wal: no seal here")
	}
	s.epoch, s.salt = le.Uint64(b[8:]), le.Uint64(b[16:])
	s.footerPos, s.lastSequence = int64(le.Uint64(b[24:])), le.Uint64(b[32:])
	return nil
}

const (
	segmentSuffix = ".seg"   // holds log
	tempSuffix    = ".new"   // being made; holds nothing
	spareSuffix   = ".spare" // holds nothing; its blocks wait for reuse
	lockName      = "LOCK"
)

func segmentName(epoch uint64) string { return fmt.Sprintf("%016x%s", epoch, segmentSuffix) }

// parseSegmentName returns the epoch that a file name with the given suffix carries.
func parseSegmentName(name, suffix string) (uint64, bool) {
	digits, ok := strings.CutSuffix(name, suffix)
	epoch, err := strconv.ParseUint(digits, 16, 64)
	return epoch, ok && err == nil && digits == fmt.Sprintf("%016x", epoch)
}
