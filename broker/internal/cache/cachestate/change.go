package cachestate

import (
	"encoding/binary"
	"fmt"

	"felix/wal/record"
)

var littleEndian = binary.LittleEndian

// An Op is the type of a Change.
type Op uint8

// The values are stored on disk and must not change.
const (
	Put           Op = 1 // sets the key's value
	Delete        Op = 2 // removes the key's value
	SetCounter    Op = 3 // sets the key's counter
	DeleteCounter Op = 4 // removes the key's counter
)

// IsForCounter reports whether op changes a key's counter instead of its value.
func (op Op) IsForCounter() bool { return op == SetCounter || op == DeleteCounter }

func (op Op) isDelete() bool { return op == Delete || op == DeleteCounter }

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
	ExpiresMillis int64 // expiry of a Put or SetCounter in Unix milliseconds; 0 means never
	Counter       int64 // the counter's new value, for SetCounter
	// Version is the version of the value. It equals Offset unless HasVersion is set.
	Version    record.Offset
	HasVersion bool
	// IsRewritten means that a rewrite of the changelog wrote an existing value again. Readers observe no change.
	IsRewritten bool
	// PossiblyStale means that a later change to the key may have been lost (see
	// Store.MarkPartitionStale). It is set only together with IsRewritten.
	PossiblyStale bool
}

// UnixExpiry converts a stored expiry to the Unix time that clients see. The clock of the store's owner is
// clockOffsetMillis ahead of that time. An expiry of 0, which means never, is unchanged.
func UnixExpiry(expiresMillis, clockOffsetMillis int64) int64 {
	if expiresMillis == 0 {
		return 0
	}
	return expiresMillis - clockOffsetMillis
}

// LimitExpiry limits an expiry to February 2106, because a Store keeps its seconds in 32 bits.
func LimitExpiry(expiresMillis int64) int64 { return min(expiresMillis, (neverExpires-1)*1000) }

// MaxKeyBytes is the largest length of a key.
const MaxKeyBytes = 1<<16 - 1

// Bits in the first byte of an encoded change.
const (
	changeOpMask            = 0x07
	changeFlagReserved      = 0x08
	changeFlagExpires       = 0x10
	changeFlagVersion       = 0x20
	changeFlagRewritten     = 0x40
	changeFlagPossiblyStale = 0x80
)

// Append appends the encoding of c to dst.
func (c *Change) Append(dst []byte) []byte {
	head := byte(c.Op)
	for _, f := range [...]struct {
		set bool
		bit byte
	}{
		{c.ExpiresMillis != 0, changeFlagExpires}, {c.HasVersion, changeFlagVersion},
		{c.IsRewritten, changeFlagRewritten},
		{c.PossiblyStale, changeFlagPossiblyStale},
	} {
		if f.set {
			head |= f.bit
		}
	}
	dst = append(dst, head)
	dst = littleEndian.AppendUint16(dst, uint16(len(c.Key)))
	dst = append(dst, c.Key...)
	if c.HasVersion {
		dst = littleEndian.AppendUint64(dst, uint64(c.Version))
	}
	if c.ExpiresMillis != 0 {
		dst = littleEndian.AppendUint64(dst, uint64(c.ExpiresMillis))
	}
	if c.Op == SetCounter {
		return littleEndian.AppendUint64(dst, uint64(c.Counter))
	}
	return append(dst, c.Value...)
}

// CheckChange returns an error that wraps record.ErrUnknownFormat if an encoded change has an unknown op or flag.
func CheckChange(b []byte) error {
	if len(b) > 0 && Op(b[0]&(changeOpMask|changeFlagReserved)) > DeleteCounter {
		return fmt.Errorf("%w of a cache change: op and flags %#x", record.ErrUnknownFormat, b[0])
	}
	return nil
}

// Parse decodes into c the change at the given changelog offset. It returns false if b is
// malformed.
func (c *Change) Parse(offset record.Offset, b []byte) bool {
	if len(b) < 3 || len(b) < 3+int(littleEndian.Uint16(b[1:])) {
		return false
	}
	head, end := b[0], 3+int(littleEndian.Uint16(b[1:]))
	*c = Change{
		Offset: offset, Op: Op(head & changeOpMask), Key: b[3:end:end], Version: offset, HasVersion: head&changeFlagVersion != 0,
		IsRewritten: head&changeFlagRewritten != 0, PossiblyStale: head&changeFlagPossiblyStale != 0,
	}
	b = b[end:]
	word := func() (v uint64) {
		if len(b) < 8 {
			c.Op = 0
			return 0
		}
		v, b = littleEndian.Uint64(b), b[8:]
		return v
	}
	if c.HasVersion {
		c.Version = record.Offset(word())
	}
	if head&changeFlagExpires != 0 {
		c.ExpiresMillis = int64(word())
	}
	switch c.Op {
	case Put:
		c.Value = b
	case SetCounter:
		c.Counter = int64(word())
	}
	return c.Op >= Put && c.Op <= DeleteCounter
}
