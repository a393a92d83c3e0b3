package route

import "felix/wal/record"

// MaxListEntries limits the total length of the lists that one Decoder reads, and thereby the memory of a
// decoded frame. A sender stays below it, because it starts a new frame at frameBytes, and the requests of
// clients hold far shorter lists.
const MaxListEntries = 1 << 18

// A Decoder is a record.Decoder that also checks the range of numbers.
type Decoder struct {
	record.Decoder
	listEntries int
}

// NewDecoder returns a decoder that reads b.
func NewDecoder(b []byte) *Decoder { return &Decoder{Decoder: record.NewDecoder(b)} }

// Fail marks the input as malformed. All further reads return zero values.
func (f *Decoder) Fail() {
	f.Decoder = record.NewDecoder(nil)
	f.Uvarint() // fails at the end of the input
}

// UpTo reads a number that must not exceed limit.
func (f *Decoder) UpTo(limit uint64) uint64 {
	n := f.Uvarint()
	if n > limit {
		f.Fail()
		return 0
	}
	return n
}

// List reads the length of a list that has at most limit entries.
func (f *Decoder) List(limit int) int {
	n := int(f.UpTo(uint64(min(limit, MaxListEntries-f.listEntries, len(f.Rest())))))
	f.listEntries += n
	return n
}
