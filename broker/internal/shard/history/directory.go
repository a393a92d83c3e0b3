package history

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"sort"

	"felix/wal/record"
)

// The first byte of a chunk and of a directory is its version.
const (
	formatVersion = 1
	// expiryVersion is the version of a directory whose ExpiredEnd is set.
	expiryVersion = 2
)

var errMalformed = errors.New("the compacted data is malformed")

// readVersion reads the first field of a chunk or directory. The error for a version above latest wraps
// record.ErrUnknownFormat.
func readVersion(f *record.Decoder, latest uint64) (uint64, error) {
	version := f.Uvarint()
	switch {
	case version > latest:
		return 0, fmt.Errorf("%w of compacted records: version %d; start the version of felix that wrote them",
			record.ErrUnknownFormat, version)
	case version < formatVersion || f.Done():
		return 0, errMalformed
	}
	return version, nil
}

// A Chunk describes one chunk. Times are Unix times.
type Chunk struct {
	From, To record.Offset // the offset of the first record, and the offset after the last record
	Position record.Offset // in the cleaned log
	Size
	LastAppendMicros   int64
	MaxTimestampMillis int64 // see record.Timestamps
	OldestKeptMicros   int64 // the lowest Run.KeptMicros other than 0, or 0
}

// A Size is an amount of compacted data.
type Size struct{ Records, StoredBytes, DecodedBytes int64 }

// A Directory lists the chunks of a history. It is immutable, and takes about 100 bytes of memory per chunk. It may
// include chunks that a trim has deleted since.
type Directory struct {
	Chunks     []Chunk       // sorted by offset
	End        record.Offset // at least Bounds.End
	PassMicros int64         // Unix time at which the last complete pass ended, or 0
	// ExpiredEnd is the offset after the last tombstone that has expired, or 0. No record is at ExpiredEnd-1.
	ExpiredEnd record.Offset
	// OldestKeptMicros is the lowest such value of all chunks.
	OldestKeptMicros int64
	// FirstWritten is the index of the chunk with the lowest position. It is 0 unless a pass is incomplete.
	FirstWritten int

	sizeFrom []Size // element i is the total of Chunks[i:]
}

// NewDirectory returns a directory that takes ownership of chunks.
func NewDirectory(chunks []Chunk, end record.Offset, passMicros int64) *Directory {
	d := &Directory{Chunks: chunks, End: end, PassMicros: passMicros, sizeFrom: make([]Size, len(chunks)+1)}
	for i := len(chunks) - 1; i >= 0; i-- {
		c, rest := &chunks[i], d.sizeFrom[i+1]
		d.sizeFrom[i] = Size{rest.Records + c.Records, rest.StoredBytes + c.StoredBytes,
			rest.DecodedBytes + c.DecodedBytes}
		d.OldestKeptMicros = olderTime(d.OldestKeptMicros, c.OldestKeptMicros)
		if c.Position < chunks[d.FirstWritten].Position {
			d.FirstWritten = i
		}
	}
	return d
}

// olderTime returns the lower of two times, of which 0 means none.
func olderTime(a, b int64) int64 { return min(cmp.Or(a, b), cmp.Or(b, a)) }

// Find returns the index of the first chunk that has a record at or after offset, or len(d.Chunks).
func (d *Directory) Find(offset record.Offset) int {
	return sort.Search(len(d.Chunks), func(i int) bool { return d.Chunks[i].To > offset })
}

// SizeFrom returns the size of the records at and after offset. Within a chunk, it assumes that they are evenly
// spread. The result is zero only if there are no such records.
func (d *Directory) SizeFrom(offset record.Offset) Size {
	i := d.Find(offset)
	size := d.sizeFrom[i]
	if i < len(d.Chunks) && d.Chunks[i].From < offset {
		c := &d.Chunks[i]
		passed := float64(offset-c.From) / float64(c.To-c.From)
		size.Records -= int64(passed * float64(c.Records))
		size.StoredBytes -= int64(passed * float64(c.StoredBytes))
		size.DecodedBytes -= int64(passed * float64(c.DecodedBytes))
	}
	return size
}

// FirstPosition returns the lowest position of the chunks that have records at or after start, or the highest
// possible position if there is no such chunk.
func (d *Directory) FirstPosition(start record.Offset) record.Offset {
	if i := d.Find(start); i < len(d.Chunks) {
		return d.Chunks[max(i, d.FirstWritten)].Position
	}
	return math.MaxUint64
}

// Append appends the encoding of d to dst.
func (d *Directory) Append(dst []byte) []byte {
	if d.ExpiredEnd == 0 {
		dst = record.AppendUvarints(dst, formatVersion)
	} else {
		dst = record.AppendUvarints(dst, expiryVersion, uint64(d.ExpiredEnd))
	}
	dst = record.AppendUvarints(dst, uint64(d.End), uint64(d.PassMicros), uint64(len(d.Chunks)))
	var previous record.Offset
	for _, c := range d.Chunks {
		dst = record.AppendUvarints(dst, uint64(c.From-previous), uint64(c.To-c.From), uint64(c.Position),
			uint64(c.Records), uint64(c.StoredBytes), uint64(c.DecodedBytes),
			uint64(c.LastAppendMicros), uint64(c.MaxTimestampMillis), uint64(c.OldestKeptMicros))
		previous = c.To
	}
	return dst
}

// ParseDirectory decodes the output of Directory.Append. The result does not refer to data.
func ParseDirectory(data []byte) (*Directory, error) {
	f := record.NewDecoder(data)
	number := func() int64 { return int64(f.Uvarint()) }
	version, err := readVersion(&f, expiryVersion)
	if err != nil {
		return nil, err
	}
	var expiredEnd record.Offset
	if version == expiryVersion {
		expiredEnd = f.Offset()
	}
	end, passMicros := f.Offset(), number()
	var chunks []Chunk
	var previous record.Offset
	for range f.ListLen() {
		c := Chunk{From: previous + f.Offset()}
		c.To = c.From + f.Offset()
		c.Position = f.Offset()
		c.Size = Size{number(), number(), number()}
		c.LastAppendMicros, c.MaxTimestampMillis, c.OldestKeptMicros = number(), number(), number()
		if c.From < previous || c.To <= c.From || c.To > end || c.Records <= 0 || c.Records > math.MaxInt32 {
			return nil, errMalformed
		}
		chunks = append(chunks, c)
		previous = c.To
	}
	if !f.Done() || expiredEnd > end {
		return nil, errMalformed
	}
	d := NewDirectory(chunks, end, passMicros)
	d.ExpiredEnd = expiredEnd
	return d, nil
}
