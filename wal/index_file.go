package wal

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"math"
	"slices"
	"sort"

	"felix/wal/record"
)

// An index file is a static B-tree of a sealed segment's batch references, in pages of blockSize
// bytes. Page 0 is the root, which is always an inner page. The leaves follow in key order, and then
// any other inner pages. A leaf holds about 280 references, so a lookup reads two pages in a segment
// of up to 57,000 batches, and three pages in a segment of up to 11 million.
//
//	page         0 u32 crc  4 u8 level (0 for a leaf)  5 u8 flags (1 last leaf)  6 u16 entries
//	inner entry  shard, first offset, u32 page number of the child
//	leaf entry   varints: shard, first offset, records, time, position, bytes, largest timestamp; u32 crc of the batch
//
// In a leaf entry, the shard, both times and the position are differences from the previous entry of
// the page; the position is relative to the end of that entry's batch. The offset is relative to that
// entry's end if the shard is the same. Differences of times and positions are signed.
//
// The page's checksum covers the segment's epoch and salt, the page number and bytes 4 to 4095, so a
// page of another segment or from another position is rejected.
const (
	indexPageHeaderSize = 8
	indexChildSize      = 20
	maxIndexChildren    = (blockSize - indexPageHeaderSize) / indexChildSize
	indexFlagLastLeaf   = 1
)

var errBadIndexPage = errors.New("index page is corrupt")

// An indexPage is a decoded page of an index file. It is immutable.
type indexPage struct {
	level      uint8
	isLastLeaf bool
	children   []indexChild // of an inner page
	refs       []batchRef   // of a leaf
}

// An indexChild is an entry of an inner page: the lowest key below a child, and the child's page.
type indexChild struct {
	shard uint64
	from  record.Offset
	page  uint32
}

// childFor returns the child under which a search for an offset starts. The page must have children.
func (p *indexPage) childFor(shard uint64, offset record.Offset) uint32 {
	i := sort.Search(len(p.children), func(i int) bool {
		c := &p.children[i]
		return c.shard > shard || c.shard == shard && c.from > offset
	})
	return p.children[max(i-1, 0)].page
}

func indexPageChecksum(h *segmentHeader, number uint32, page []byte) uint32 {
	seed := le.AppendUint32(le.AppendUint64(le.AppendUint64(nil, h.epoch), h.salt), number)
	return crc32.Update(checksum(seed), castagnoli, page[4:])
}

// encodeIndexFile returns the index file of the segment with header h. refs must be sorted by shard
// and offset.
func encodeIndexFile(h *segmentHeader, refs []batchRef) []byte {
	const typicalLeafEntryBytes = 15
	file := make([]byte, blockSize, 2*blockSize+len(refs)*typicalLeafEntryBytes)
	fillPage := func(number uint32, level, flags uint8, count int, entries []byte) {
		page := file[int(number)*blockSize:][:blockSize]
		page[4], page[5] = level, flags
		le.PutUint16(page[6:], uint16(count))
		copy(page[indexPageHeaderSize:], entries)
		le.PutUint32(page, indexPageChecksum(h, number, page))
	}
	addPage := func(level, flags uint8, count int, entries []byte) uint32 {
		number := uint32(len(file) / blockSize)
		file = append(file, zeros[:blockSize]...)
		fillPage(number, level, flags, count, entries)
		return number
	}

	var children []indexChild
	var entries []byte
	for len(refs) > 0 {
		var count int
		entries, count = appendLeafEntries(entries[:0], refs)
		flags := uint8(0)
		if count == len(refs) {
			flags = indexFlagLastLeaf
		}
		children = append(children, indexChild{refs[0].shard, refs[0].from, addPage(0, flags, count, entries)})
		refs = refs[count:]
	}
	level := uint8(1)
	for ; len(children) > maxIndexChildren; level++ {
		var parents []indexChild
		for group := range slices.Chunk(children, maxIndexChildren) {
			page := addPage(level, 0, len(group), appendIndexChildren(nil, group))
			parents = append(parents, indexChild{group[0].shard, group[0].from, page})
		}
		children = parents
	}
	fillPage(0, level, 0, len(children), appendIndexChildren(nil, children))
	return file
}

func appendIndexChildren(dst []byte, children []indexChild) []byte {
	for _, c := range children {
		dst = le.AppendUint64(dst, c.shard)
		dst = le.AppendUint64(dst, uint64(c.from))
		dst = le.AppendUint32(dst, c.page)
	}
	return dst
}

// appendLeafEntries appends as many of refs to the empty slice dst as fit into a leaf, and returns
// their number.
func appendLeafEntries(dst []byte, refs []batchRef) ([]byte, int) {
	var prev batchRef
	for i, ref := range refs {
		before := len(dst)
		from := ref.from
		if ref.shard == prev.shard {
			from -= prev.to()
		}
		dst = record.AppendUvarints(dst, ref.shard-prev.shard, uint64(from), uint64(ref.count))
		dst = binary.AppendVarint(dst, ref.timeMicros-prev.timeMicros)
		dst = binary.AppendVarint(dst, int64(ref.pos)-prev.end())
		dst = binary.AppendUvarint(dst, uint64(ref.size))
		dst = binary.AppendVarint(dst, ref.maxTimestampMillis-prev.maxTimestampMillis)
		dst = le.AppendUint32(dst, ref.crc)
		if len(dst) > blockSize-indexPageHeaderSize {
			return dst[:before], i
		}
		prev = ref
	}
	return dst, len(refs)
}

// parseIndexPage verifies and decodes a page of blockSize bytes. It treats unknown flags like corruption, so that
// the file is rebuilt from its segment.
func parseIndexPage(h *segmentHeader, number uint32, b []byte) (*indexPage, error) {
	if le.Uint32(b) != indexPageChecksum(h, number, b) || b[5]&^indexFlagLastLeaf != 0 {
		return nil, errBadIndexPage
	}
	page := &indexPage{level: b[4], isLastLeaf: b[5]&indexFlagLastLeaf != 0}
	count := int(le.Uint16(b[6:]))
	b = b[indexPageHeaderSize:]
	if page.level == 0 {
		var err error
		page.refs, err = parseLeafEntries(b, count)
		return page, err
	}
	if count > maxIndexChildren {
		return nil, errBadIndexPage
	}
	page.children = make([]indexChild, 0, count)
	for c := range slices.Chunk(b[:count*indexChildSize], indexChildSize) {
		page.children = append(page.children, indexChild{le.Uint64(c), record.Offset(le.Uint64(c[8:])), le.Uint32(c[16:])})
	}
	return page, nil
}

func parseLeafEntries(b []byte, count int) ([]batchRef, error) {
	const minEntryBytes = 7 + 4
	if count > len(b)/minEntryBytes {
		return nil, errBadIndexPage
	}
	refs := make([]batchRef, count)
	var prev batchRef
	for i := range refs {
		var fields [7]uint64
		for k := range fields {
			value, n := binary.Uvarint(b)
			if n <= 0 {
				return nil, errBadIndexPage
			}
			fields[k], b = value, b[n:]
		}
		shardStep, from, records, size := fields[0], record.Offset(fields[1]), fields[2], fields[5]
		if shardStep == 0 {
			from += prev.to()
		}
		pos := prev.end() + unzigzag(fields[4])
		if len(b) < 4 || records > math.MaxUint32 || size > maxGroupBodyBytes ||
			pos < 0 || pos > math.MaxUint32 {
			return nil, errBadIndexPage
		}
		prev = batchRef{prev.shard + shardStep, from, prev.timeMicros + unzigzag(fields[3]),
			prev.maxTimestampMillis + unzigzag(fields[6]), uint32(records),
			batchLocation{uint32(pos), uint32(size), le.Uint32(b)}}
		if !hasValidOffsets(prev.from, prev.count, prev.maxTimestampMillis) {
			return nil, errBadIndexPage
		}
		refs[i] = prev
		b = b[4:]
	}
	return refs, nil
}

// unzigzag converts the unsigned form of a signed varint to its value.
func unzigzag(u uint64) int64 { return int64(u>>1) ^ -int64(u&1) }

// readIndexFile reads and verifies a whole index file, and returns its references.
func readIndexFile(file File, h *segmentHeader) ([]batchRef, error) {
	size, err := file.Size()
	if err != nil {
		return nil, err
	}
	if size < blockSize || size%blockSize != 0 || size > h.size {
		return nil, fmt.Errorf("index file has the invalid size %d", size)
	}
	content := make([]byte, size)
	if _, err := file.ReadAt(content, 0); err != nil {
		return nil, err
	}
	var refs []batchRef
	complete := false
	for number := range uint32(size / blockSize) {
		page, err := parseIndexPage(h, number, content[int(number)*blockSize:][:blockSize])
		if err != nil {
			return nil, fmt.Errorf("page %d: %w", number, err)
		}
		refs = append(refs, page.refs...)
		complete = complete || page.isLastLeaf || number == 0 && len(page.children) == 0
	}
	if !complete {
		return nil, errors.New("index file is truncated")
	}
	return refs, nil
}
