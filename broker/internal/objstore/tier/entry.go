package tier

import (
	"cmp"
	"fmt"
	"hash/crc32"
	"math"
	"sort"

	"felix/wal/record"
)

const (
	// formatVersion is the first byte of a block and of a list.
	formatVersion = 1
	// maxNodeBytes limits the size of a node. It is about twice the size of the largest batch of package wal.
	maxNodeBytes = 128 << 20
	// maxKeyBytes limits the length of a stored key. The keys of package bucket are less than half as long.
	maxKeyBytes = 255
)

// A Level is the height of a node in the tree. The values are stored.
type Level uint8

// Every level from LevelPage on consists of pages.
const (
	LevelBlock  Level = 0
	LevelObject Level = 1
	LevelPage   Level = 2
)

// A Size is an amount of tiered data.
type Size struct {
	Records      int64 // without markers and aborted records
	StoredBytes  int64 // of the blocks
	DecodedBytes int64 // see wal.Batch.DecodedBytes
}

func (s *Size) add(other Size) {
	s.Records += other.Records
	s.StoredBytes += other.StoredBytes
	s.DecodedBytes += other.DecodedBytes
}

// A Ref locates and identifies a node. It is comparable.
type Ref struct {
	key              string
	Position, Length int64 // in bytes, within the object
	checksum         uint32
}

// Key returns the key of the object that contains the node.
func (r Ref) Key() string { return r.key }

// ObjectBytes returns the size of the object that contains an index or a page.
func (r Ref) ObjectBytes() int64 { return r.Position + r.Length }

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// newRef returns the reference to a node that extends from position to the end of object.
func newRef(key string, object []byte, position int) Ref {
	node := object[position:]
	return Ref{key, int64(position), int64(len(node)), crc32.Checksum(node, castagnoli)}
}

// An Entry describes a node that holds the offsets [From, To). Times are Unix times.
type Entry struct {
	From, To record.Offset
	Size
	FirstAppendMicros, LastAppendMicros int64 // 0 if all offsets are lost
	MaxTimestampMillis                  int64 // an upper bound; see record.Timestamps
	Level                               Level
	Ref
}

// extend adds the summary of the following offsets to e.
func (e *Entry) extend(next Entry) {
	e.To = next.To
	e.add(next.Size)
	e.FirstAppendMicros = cmp.Or(e.FirstAppendMicros, next.FirstAppendMicros)
	e.LastAppendMicros = max(e.LastAppendMicros, next.LastAppendMicros)
	e.MaxTimestampMillis = max(e.MaxTimestampMillis, next.MaxTimestampMillis)
}

// shareBefore returns the fraction of the entry's offsets that are below offset, which must be below e.To.
func (e *Entry) shareBefore(offset record.Offset) float64 {
	return float64(max(offset, e.From)-e.From) / float64(e.To-e.From)
}

// clip returns an entry for the offsets [from, to) of e. Its sizes are estimates, and its times are those of e.
func (e Entry) clip(from, to record.Offset) Entry {
	if from == e.From && to == e.To {
		return e
	}
	share := float64(to-from) / float64(e.To-e.From)
	part := func(total int64) int64 { return int64(math.Ceil(share * float64(total))) }
	e.Size = Size{part(e.Records), part(e.StoredBytes), part(e.DecodedBytes)}
	e.From, e.To = from, to
	return e
}

// isPartOf reports whether e equals whole, or has been clipped from it.
func (e *Entry) isPartOf(whole Entry) bool {
	isClipped := whole.From <= e.From && e.To <= whole.To && e.To-e.From < whole.To-whole.From
	return *e == whole || isClipped
}

// parentOf returns the entry of a node that lists the given entries.
func parentOf(entries []Entry, ref Ref) Entry {
	parent := entries[0]
	for _, e := range entries[1:] {
		parent.extend(e)
	}
	parent.Level++
	parent.Ref = ref
	return parent
}

// EntriesFrom returns the entries of a list that end after offset.
func EntriesFrom(entries []Entry, offset record.Offset) []Entry {
	return entries[sort.Search(len(entries), func(i int) bool { return entries[i].To > offset }):]
}

// appendList appends the encoding of consecutive entries to dst.
func appendList(dst []byte, entries []Entry) []byte {
	var start record.Offset
	if len(entries) > 0 {
		start = entries[0].From
	}
	dst = record.AppendUvarints(dst, formatVersion, uint64(start), uint64(len(entries)))
	var previous Entry
	for _, e := range entries {
		shared := 0
		for shared < min(len(e.key), len(previous.key)) && e.key[shared] == previous.key[shared] {
			shared++
		}
		dst = record.AppendUvarints(dst, uint64(e.Level), uint64(e.To-e.From),
			uint64(e.Records), uint64(e.StoredBytes), uint64(e.DecodedBytes),
			uint64(e.FirstAppendMicros-previous.LastAppendMicros), uint64(e.LastAppendMicros-e.FirstAppendMicros),
			uint64(e.MaxTimestampMillis), uint64(e.Position), uint64(e.Length), uint64(e.checksum), uint64(shared))
		dst = record.AppendBytes(dst, e.key[shared:])
		previous = e
	}
	return dst
}

// parseList decodes the output of appendList. It accepts untrusted input, and the result does not refer to data.
func parseList(data []byte) ([]Entry, error) {
	const minEntryBytes = 13 // one for each field
	f := record.NewDecoder(data)
	number := func() int64 { return int64(f.Uvarint()) }
	if err := readVersion(&f); err != nil {
		return nil, err
	}
	previous := Entry{To: f.Offset()}
	count := f.ListLen()
	entries := make([]Entry, 0, min(count, len(data)/minEntryBytes))
	for i := range count {
		e := Entry{Level: Level(f.Uvarint()), From: previous.To, To: previous.To + f.Offset()}
		e.Size = Size{number(), number(), number()}
		e.FirstAppendMicros = previous.LastAppendMicros + number()
		e.LastAppendMicros = e.FirstAppendMicros + number()
		e.MaxTimestampMillis = number()
		e.Ref = Ref{Position: number(), Length: number(), checksum: uint32(f.Uvarint())}
		if shared, rest := f.Uvarint(), f.Bytes(); shared <= uint64(len(previous.key)) {
			e.key = previous.key[:shared] + string(rest)
		}
		if !e.isValid() {
			return nil, fmt.Errorf("%w: entry %d of a list is malformed", ErrCorrupt, i)
		}
		entries = append(entries, e)
		previous = e
	}
	if !f.Done() {
		return nil, fmt.Errorf("%w: a list of %d entries has the wrong length of %d bytes", ErrCorrupt, count, len(data))
	}
	return entries, nil
}

func (e *Entry) isValid() bool {
	return e.From < e.To && min(e.Records, e.StoredBytes, e.DecodedBytes, e.Position) >= 0 &&
		e.Length > 0 && e.Length <= min(maxNodeBytes, math.MaxInt64-e.Position) &&
		e.key != "" && len(e.key) <= maxKeyBytes
}

// readVersion reads the first field of a block or a list.
func readVersion(f *record.Decoder) error {
	switch version := f.Uvarint(); {
	case version > formatVersion:
		return fmt.Errorf("%w of tiered records: version %d; start the version of felix that wrote them",
			record.ErrUnknownFormat, version)
	case version < formatVersion:
		return fmt.Errorf("%w: the format version is missing", ErrCorrupt)
	}
	return nil
}
