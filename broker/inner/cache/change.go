package cache

import (
	"encoding/binary"

	"felix/wal/record"
)

var le = binary.LittleEndian

// An Op is the type of a Change.
type Op uint8

// The values are stored on disk and must not change.
const (
	Put    Op = 1 // sets the key's value
	Delete Op = 2 // removes the key's value
	SetSum Op = 3 // sets the key's counter
)

// A Change is one record of a store's changelog. It holds the key's new value instead of an
// increment, so that replaying it is idempotent. Numbers are encoded in little-endian order:
//
//	u8 op and flags, u16 key length, key, [u64 version], [i64 expiry], value or i64 sum
type Change struct {
	Offset record.Offset // position in the changelog; not part of the encoding
	Op     Op
	Key    []byte // at most MaxKeyBytes
	// Value is the value of a Put. After Parse, Key and Value alias the parsed bytes.
	Value         []byte
	ExpiresMillis int64 // expiry of a Put in Unix milliseconds; 0 means never
	Sum           int64 // the counter's new value, for SetSum
	// Version is the version of the value. It equals Offset unless HasVersion is set.
	Version    record.Offset
	HasVersion bool
	// Rewritten means that compaction wrote an existing value again. Readers observe no change.
	Rewritten bool
	// PossiblyStale means that a later change to the key may have been lost (see Store.Lose). It is
	// set only together with Rewritten.
	PossiblyStale bool
}

// MaxKeyBytes is the largest length of a key.
const MaxKeyBytes = 1<<16 - 1

// Bits in the first byte of an encoded change.
const (
	changeOpMask        = 0x07
	changeExpires       = 0x10
	changeVersion       = 0x20
	changeRewritten     = 0x40
	changePossiblyStale = 0x80
)

// Append appends the encoding of c to dst.
func (c *Change) Append(dst []byte) []byte {
	head := byte(c.Op)
	for _, f := range [...]struct {
		set bool
		bit byte
	}{
		{c.ExpiresMillis != 0, changeExpires}, {c.HasVersion, changeVersion}, {c.Rewritten, changeRewritten},
		{c.PossiblyStale, changePossiblyStale},
	} {
		if f.set {
			head |= f.bit
		}
	}
	dst = append(dst, head)
	dst = le.AppendUint16(dst, uint16(len(c.Key)))
	dst = append(dst, c.Key...)
	if c.HasVersion {
		dst = le.AppendUint64(dst, uint64(c.Version))
	}
	if c.ExpiresMillis != 0 {
		dst = le.AppendUint64(dst, uint64(c.ExpiresMillis))
	}
	if c.Op == SetSum {
		return le.AppendUint64(dst, uint64(c.Sum))
	}
	return append(dst, c.Value...)
}

// Parse decodes into c the change at the given changelog offset. It returns false if b is
// malformed.
func (c *Change) Parse(offset record.Offset, b []byte) bool {
	if len(b) < 3 || len(b) < 3+int(le.Uint16(b[1:])) {
		return false
	}
	head, end := b[0], 3+int(le.Uint16(b[1:]))
	*c = Change{
		Offset: offset, Op: Op(head & changeOpMask), Key: b[3:end:end], Version: offset, HasVersion: head&changeVersion != 0,
		Rewritten: head&changeRewritten != 0, PossiblyStale: head&changePossiblyStale != 0,
	}
	b = b[end:]
	word := func() (v uint64) {
		if len(b) < 8 {
			c.Op = 0
			return 0
		}
		v, b = le.Uint64(b), b[8:]
		return v
	}
	if c.HasVersion {
		c.Version = record.Offset(word())
	}
	if head&changeExpires != 0 {
		c.ExpiresMillis = int64(word())
	}
	switch c.Op {
	case Put:
		c.Value = b
	case SetSum:
		c.Sum = int64(word())
	}
	return c.Op >= Put && c.Op <= SetSum
}
