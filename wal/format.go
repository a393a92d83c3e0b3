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

// Constants of the on-disk format, which doc.go describes. Changing a value requires a new format
// version.
const (
	// formatVersion is the version in the segment headers. Open accepts no other version.
	formatVersion = 6

	// blockSize is the alignment of groups, in bytes. It is the page size and the largest unit that
	// a torn write is assumed to affect, so writing a group cannot corrupt an acknowledged group.
	blockSize = 4096

	groupMagic          = 0x31475846 // "FXG1"
	groupHeaderSize     = 112        // bytes of the group header before its directory
	entryChecksumStart  = 88         // position in the header where the entry checksum's input starts
	groupFlagLocalOnly  = 1          // see groupHeader.localOnly
	groupFlagReplicated = 2          // see groupHeader.replicated
	dirEntrySize        = 32         // bytes of one directory entry
	shardEndSize        = 16         // bytes of one encoded shardEnd

	// maxGroupBatches limits the batches in a group. Further appends start the next group.
	maxGroupBatches = 4096

	// maxGroupBodyBytes limits the body length that a group header may declare, and thus the memory that
	// a scan allocates.
	maxGroupBodyBytes = 256 << 20
)

var (
	le         = binary.LittleEndian
	castagnoli = crc32.MakeTable(crc32.Castagnoli)
)

func checksum(b []byte) uint32 { return crc32.Checksum(b, castagnoli) }

// alignToBlock rounds n up to a multiple of blockSize.
func alignToBlock(n int64) int64 { return (n + blockSize - 1) &^ (blockSize - 1) }

// A Term is a Raft term. A standalone lane starts a new term each time it is opened.
type Term uint64

// A groupHeader is the decoded header of a commit group. A scanner reuses it for the next group.
type groupHeader struct {
	lane            uint64
	segmentEpoch    uint64 // segment number; excludes old groups in a recycled file
	salt            uint64 // random per segment, so that a payload cannot forge a group
	sequence        uint64 // number of the group in the lane, starting at 1
	durableSequence uint64 // highest sequence known to be on disk when this group was written
	writtenMicros   int64  // write time in Unix microseconds
	bodyLen         uint32

	// The Raft hard state when the group was written.
	term        Term
	vote        uint64 // replica voted for in term; 0 for none or on a standalone lane
	commitIndex uint64 // highest index known to be committed

	// localOnly is set if the group is not replicated, because it holds only this node's
	// bookkeeping: a sync marker, checkpoint, footer, segment release or backfill. Such a
	// group is not a Raft entry, and repeats the index and term of the last entry.
	localOnly         bool
	replicated        bool // the entry takes effect only once it is committed
	entryIndex        uint64
	entryTerm         Term   // term of the entry at entryIndex
	prevEntryChecksum uint32 // checksum of the last entry before this group
	entryChecksum     uint32 // checksum of this group as an entry; computed, not stored

	directory     []dirEntry
	prevShardEnds []shardEnd // ends of the previous group's shards after that group
}

// lastEntry returns the last Raft entry in the log after h is written.
func (h *groupHeader) lastEntry() EntryID {
	if h.localOnly {
		return EntryID{h.entryIndex, h.entryTerm, h.prevEntryChecksum}
	}
	return EntryID{h.entryIndex, h.entryTerm, h.entryChecksum}
}

// replacesEntry reports whether the group overwrites an existing Raft entry in a log that ends at
// lastIndex.
func (h *groupHeader) replacesEntry(lastIndex uint64) bool {
	return h.replicated && !h.localOnly && h.entryIndex <= lastIndex
}

// isFooter reports whether the group is the footer of its segment.
func (h *groupHeader) isFooter() bool {
	return len(h.directory) == 1 && h.directory[0].kind == kindFooter
}

// resetsLastEntry reports whether the group installs a snapshot or turns the lane into a replica.
// The log's last entry after such a group is determined by its body, not by its header.
func (h *groupHeader) resetsLastEntry() bool {
	return len(h.directory) == 1 && h.directory[0].kind >= kindBecomeReplica
}

// dirEntry describes one batch of a group's body.
type dirEntry struct {
	shard       uint64
	baseOffset  record.Offset
	gap         record.Offset // see Batch.Gap
	recordCount uint32
	size        uint32 // encoded size of the batch in the body
	crc         uint32 // CRC-32C of the encoded batch
	kind        Kind
	flags       uint8
}

// end returns the offset after the batch's last record. For a batch without records, it returns
// baseOffset.
func (e *dirEntry) end() record.Offset { return e.baseOffset + e.gap + record.Offset(e.recordCount) }

// A shardEnd is a shard's next offset at some position in the log.
type shardEnd struct {
	shard uint64
	end   record.Offset
}

func groupHeaderLen(entries, prevEnds int) int {
	return groupHeaderSize + entries*dirEntrySize + prevEnds*shardEndSize
}

// encodedLen returns the encoded length of the header, including the directory and prevShardEnds.
func (h *groupHeader) encodedLen() int { return groupHeaderLen(len(h.directory), len(h.prevShardEnds)) }

// diskLen returns the bytes that the group occupies in its segment, including padding.
func (h *groupHeader) diskLen() int64 { return alignToBlock(int64(h.encodedLen()) + int64(h.bodyLen)) }

// groupChecksums returns two checksums of the encoded group header b: the Raft entry checksum (sum)
// and the checksum of the whole header (crc). dirEnd is the position in b at which the directory
// ends. The header checksum continues from the entry checksum, so each byte is read only once.
func groupChecksums(b []byte, dirEnd int) (sum, crc uint32) {
	sum = checksum(b[entryChecksumStart:dirEnd])
	return sum, crc32.Update(crc32.Update(sum, castagnoli, b[8:entryChecksumStart]), castagnoli, b[dirEnd:])
}

// appendGroupHeader appends the encoded header to dst and sets h.entryChecksum. parseGroupHeader
// decodes it.
func appendGroupHeader(dst []byte, h *groupHeader) []byte {
	start := len(dst)
	dst = le.AppendUint32(dst, groupMagic)
	dst = le.AppendUint32(dst, 0)
	dst = le.AppendUint64(dst, h.lane)
	dst = le.AppendUint64(dst, h.segmentEpoch)
	dst = le.AppendUint64(dst, h.salt)
	dst = le.AppendUint64(dst, h.sequence)
	dst = le.AppendUint64(dst, h.durableSequence)
	dst = le.AppendUint64(dst, uint64(h.writtenMicros))
	dst = le.AppendUint32(dst, h.bodyLen)
	dst = le.AppendUint16(dst, uint16(len(h.directory)))
	dst = le.AppendUint16(dst, uint16(len(h.prevShardEnds)))
	dst = le.AppendUint64(dst, uint64(h.term))
	dst = le.AppendUint64(dst, h.vote)
	dst = le.AppendUint64(dst, h.commitIndex)
	dst = le.AppendUint64(dst, h.entryIndex)
	dst = le.AppendUint64(dst, uint64(h.entryTerm))
	dst = le.AppendUint32(dst, h.prevEntryChecksum)
	flags := uint32(0)
	if h.localOnly {
		flags = groupFlagLocalOnly
	}
	if h.replicated {
		flags |= groupFlagReplicated
	}
	dst = le.AppendUint32(dst, flags)
	dst = appendDirectory(dst, h.directory)
	for _, p := range h.prevShardEnds {
		dst = le.AppendUint64(dst, p.shard)
		dst = le.AppendUint64(dst, uint64(p.end))
	}
	var crc uint32
	h.entryChecksum, crc = groupChecksums(dst[start:], groupHeaderLen(len(h.directory), 0))
	le.PutUint32(dst[start+4:], crc)
	return dst
}

// entryChecksum computes the chained checksum of a replicated entry from its encoded directory.
// groupChecksums computes the same value from the entry's group header.
func entryChecksum(index uint64, term Term, prevSum uint32, dir []byte) uint32 {
	b := le.AppendUint64(le.AppendUint64(make([]byte, 0, groupHeaderSize-entryChecksumStart), index), uint64(term))
	return crc32.Update(checksum(le.AppendUint32(le.AppendUint32(b, prevSum), groupFlagReplicated)), castagnoli, dir)
}

// setChecksums stores the checksum of each batch in body in its directory entry.
func setChecksums(dir []dirEntry, body []byte) {
	for i := range dir {
		dir[i].crc = checksum(body[:dir[i].size])
		body = body[dir[i].size:]
	}
}

// appendDirectory appends the encoded directory entries to dst. parseDirEntry decodes a single
// entry.
func appendDirectory(dst []byte, dir []dirEntry) []byte {
	for i := range dir {
		e := &dir[i]
		dst = le.AppendUint64(dst, e.shard)
		dst = le.AppendUint64(dst, uint64(e.baseOffset))
		count := uint64(e.recordCount)
		if e.flags&flagGap != 0 {
			count = uint64(e.gap)
		}
		dst = le.AppendUint32(dst, uint32(count))
		dst = le.AppendUint32(dst, e.size)
		dst = le.AppendUint32(dst, e.crc)
		dst = append(dst, byte(e.kind), e.flags)
		dst = le.AppendUint16(dst, uint16(count>>32))
	}
	return dst
}

func parseDirEntry(b []byte) (e dirEntry, err error) {
	e = dirEntry{
		shard: le.Uint64(b), baseOffset: record.Offset(le.Uint64(b[8:])), recordCount: le.Uint32(b[16:]),
		size: le.Uint32(b[20:]), crc: le.Uint32(b[24:]), kind: Kind(b[28]), flags: b[29],
	}
	if high := le.Uint16(b[30:]); e.flags&flagGap != 0 {
		e.gap = record.Offset(high)<<32 | record.Offset(e.recordCount)
		e.recordCount = 1
	} else if high != 0 {
		return e, unknownFormatf("a batch has %#x in its reserved field", high)
	}
	err = checkBatchFormat(e.kind, e.flags)
	if err == nil && e.end() < e.baseOffset {
		err = errBadGroupHeader
	}
	return e, err
}

// Errors from parsing a group header. A scan treats them alike.
var (
	errBadGroupHeader   = errors.New("wal: invalid commit group header")
	errShortGroupHeader = errors.New("wal: truncated commit group header")
)

// peekGroupHeader reads the fixed part of the group header in b and returns the lengths of the full
// header and of the body. It validates only the magic number and the lengths, and does not
// allocate.
func peekGroupHeader(b []byte) (headLen int, bodyLen uint32, err error) {
	if len(b) < groupHeaderSize {
		return 0, 0, errShortGroupHeader
	}
	if le.Uint32(b) != groupMagic {
		return 0, 0, errBadGroupHeader
	}
	n, m := int(le.Uint16(b[60:])), int(le.Uint16(b[62:]))
	bodyLen = le.Uint32(b[56:])
	if n > maxGroupBatches || m > maxGroupBatches || bodyLen > maxGroupBodyBytes {
		return 0, 0, errBadGroupHeader
	}
	return groupHeaderLen(n, m), bodyLen, nil
}

// parseGroupHeader decodes the header at the start of b into h, reusing h's slices. Encoding an
// accepted header reproduces the same bytes. If the error wraps record.ErrUnknownFormat, the header is intact,
// and h identifies its segment.
func parseGroupHeader(b []byte, h *groupHeader) error {
	n, bodyLen, err := peekGroupHeader(b)
	if err != nil {
		return err
	}
	if len(b) < n {
		return errShortGroupHeader
	}
	b = b[:n]
	entries, prevEnds := int(le.Uint16(b[60:])), int(le.Uint16(b[62:]))
	sum, crc := groupChecksums(b, groupHeaderLen(entries, 0))
	flags := le.Uint32(b[108:])
	if le.Uint32(b[4:]) != crc {
		return errBadGroupHeader
	}
	h.lane, h.segmentEpoch, h.salt = le.Uint64(b[8:]), le.Uint64(b[16:]), le.Uint64(b[24:])
	if flags&^(groupFlagLocalOnly|groupFlagReplicated) != 0 {
		return unknownFormatf("a commit group has flags %#x", flags)
	}
	h.sequence, h.durableSequence = le.Uint64(b[32:]), le.Uint64(b[40:])
	h.writtenMicros, h.bodyLen = int64(le.Uint64(b[48:])), bodyLen
	h.term, h.vote, h.commitIndex = Term(le.Uint64(b[64:])), le.Uint64(b[72:]), le.Uint64(b[80:])
	h.entryIndex, h.entryTerm, h.prevEntryChecksum = le.Uint64(b[88:]), Term(le.Uint64(b[96:])), le.Uint32(b[104:])
	h.localOnly, h.replicated, h.entryChecksum = flags&groupFlagLocalOnly != 0, flags&groupFlagReplicated != 0, sum
	h.directory, h.prevShardEnds = h.directory[:0], h.prevShardEnds[:0]
	b = b[groupHeaderSize:]
	var total uint64
	for range entries {
		e, err := parseDirEntry(b)
		if err != nil {
			return err
		}
		total += uint64(e.size)
		h.directory = append(h.directory, e)
		b = b[dirEntrySize:]
	}
	for range prevEnds {
		h.prevShardEnds = append(h.prevShardEnds, shardEnd{le.Uint64(b), record.Offset(le.Uint64(b[8:]))})
		b = b[shardEndSize:]
	}
	if total != uint64(bodyLen) {
		return errBadGroupHeader
	}
	return nil
}

// A segment starts with two identical headers in separate blocks, so that a single corrupt block
// cannot destroy the salt that identifies the segment's groups.
const (
	segmentMagic      = 0x31535846 // "FXS1"
	segmentHeaderSize = 64
	segmentDataStart  = 2 * blockSize
	// sealMagic starts the last block of a sealed segment, which stores the position of the footer.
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
	defragmented  bool   // the file is a defragmented segment, and epoch is its number
	recycled      bool   // all blocks have been written before, so no zeroing is needed
	createdMicros int64  // creation time in Unix microseconds
	logID         uint64 // random ID shared by all segments of a log
}

// Flags in a segment header.
const (
	segmentFlagRecycled     = 1
	segmentFlagDefragmented = 2
)

func appendSegmentHeader(dst []byte, h *segmentHeader) []byte {
	start := len(dst)
	flags := h.flags &^ (segmentFlagRecycled | segmentFlagDefragmented)
	if h.recycled {
		flags |= segmentFlagRecycled
	}
	if h.defragmented {
		flags |= segmentFlagDefragmented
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

// checkFormat returns an error that wraps record.ErrUnknownFormat unless this build knows the version and the flags.
func (h *segmentHeader) checkFormat() error {
	switch {
	case h.version != formatVersion:
		return unknownFormatf("it has format version %d and this program reads version %d", h.version, formatVersion)
	case h.flags&^(segmentFlagRecycled|segmentFlagDefragmented) != 0:
		return unknownFormatf("its header has flags %#x", h.flags)
	}
	return nil
}

var errBadSegmentHeader = errors.New("wal: invalid segment header")

func parseSegmentHeader(b []byte, h *segmentHeader) error {
	if len(b) < segmentHeaderSize || le.Uint32(b) != segmentMagic {
		return errBadSegmentHeader
	}
	b = b[:segmentHeaderSize]
	if le.Uint32(b[4:]) != checksum(b[8:]) {
		return errBadSegmentHeader
	}
	h.version, h.flags = le.Uint16(b[8:]), le.Uint16(b[10:])
	h.defragmented = h.flags&segmentFlagDefragmented != 0
	h.lane, h.epoch, h.salt = le.Uint64(b[16:]), le.Uint64(b[24:]), le.Uint64(b[32:])
	h.size, h.createdMicros = int64(le.Uint64(b[40:])), int64(le.Uint64(b[48:]))
	h.recycled = h.flags&segmentFlagRecycled != 0
	if h.checkFormat() != nil {
		return nil // the caller rejects the segment; other fields may differ in meaning
	}
	if h.size < segmentDataStart+2*blockSize || h.size%blockSize != 0 || le.Uint32(b[12:]) != 0 {
		return errBadSegmentHeader
	}
	h.logID = le.Uint64(b[56:])
	return nil
}

// A segmentSeal is the decoded last block of a sealed segment, which locates the footer. If it is
// unreadable, recovery scans the segment instead.
type segmentSeal struct {
	epoch, salt  uint64
	footerPos    int64
	lastSequence uint64 // sequence of the footer group, the segment's last
}

func appendSeal(dst []byte, s *segmentSeal) []byte {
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

func parseSeal(b []byte, s *segmentSeal) error {
	if len(b) < sealSize || le.Uint32(b) != sealMagic || le.Uint32(b[4:]) != checksum(b[8:sealSize]) ||
		le.Uint64(b[40:]) != 0 {
		return errors.New("wal: invalid segment seal")
	}
	s.epoch, s.salt = le.Uint64(b[8:]), le.Uint64(b[16:])
	s.footerPos, s.lastSequence = int64(le.Uint64(b[24:])), le.Uint64(b[32:])
	return nil
}

const (
	segmentSuffix      = ".seg"       // a segment of the log
	tempSuffix         = ".new"       // a segment that is being created
	spareSuffix        = ".spare"     // a released segment whose blocks will be reused
	defragmentedSuffix = ".compacted" // a defragmented segment; the suffix is part of the stored format
	indexSuffix        = ".index"     // appended to the name of a sealed segment
	lockFileName       = "LOCK"
)

func segmentName(epoch uint64) string { return fmt.Sprintf("%016x%s", epoch, segmentSuffix) }

func defragmentedName(number uint64) string {
	return fmt.Sprintf("%016x%s", number, defragmentedSuffix)
}

// fileName returns the name that the file with header h must have.
func (h *segmentHeader) fileName() string {
	if h.defragmented {
		return defragmentedName(h.epoch)
	}
	return segmentName(h.epoch)
}

// isIndexName reports whether name is the name of an index file.
func isIndexName(name string) bool {
	_, ofLog := parseSegmentName(name, segmentSuffix+indexSuffix)
	_, ofDefragmented := parseSegmentName(name, defragmentedSuffix+indexSuffix)
	return ofLog || ofDefragmented
}

// parseSegmentName returns the epoch in a file name with the given suffix, and whether the name is
// well formed.
func parseSegmentName(name, suffix string) (uint64, bool) {
	digits, ok := strings.CutSuffix(name, suffix)
	epoch, err := strconv.ParseUint(digits, 16, 64)
	return epoch, ok && err == nil && digits == fmt.Sprintf("%016x", epoch)
}
