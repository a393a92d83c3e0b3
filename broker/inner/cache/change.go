package cache

import (
	"encoding/binary"

	"felix/wal/record"
)

var le = binary.LittleEndian

// Op is what a change does.
type Op uint8

const (
	Put    Op = iota + 1 // the key has this value
	Delete               // the key has no value
	SetSum               // the counter under the key has this sum
)

// A Change is one change of a store as its log keeps it. It says what the key has from then on, not by how much that
// differs, so that it can be applied again onto a later state.
//
//	u8 op and flags  u16 key bytes  key  [u64 version]  [i64 expires]  value, or i64 sum
type Change struct {
	At  record.Offset // where it is in the log, which its bytes do not say
	Op  Op
	Key []byte // at most MaxKeyBytes
	// Value is what is put. Of a change that was parsed it is a view, as is Key.
	Value   []byte
	Expires int64 // Put: milliseconds since 1970; 0 is never
	Sum     int64 // SetSum
	// Version is that of the value. Without HasVersion it is At.
	Version    record.Offset
	HasVersion bool
	// Copied: compaction has written a live value again. Nothing has changed for readers.
	Copied bool
	// Doubtful: the value may be an old one, see Store.Lost. Only with Copied.
	Doubtful bool
}

// MaxKeyBytes is the longest key of a store.
const MaxKeyBytes = 1<<16 - 1

const (
	changeOp       = 0x07
	changeExpires  = 0x10
	changeVersion  = 0x20
	changeCopied   = 0x40
	changeDoubtful = 0x80
)

// Append appends the bytes of c to dst.
func (c *Change) Append(dst []byte) []byte {
	head := byte(c.Op)
	for _, f := range [...]struct {
		set bool
		bit byte
	}{
		{c.Expires != 0, changeExpires}, {c.HasVersion, changeVersion}, {c.Copied, changeCopied},
		{c.Doubtful, changeDoubtful},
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
	if c.Expires != 0 {
		dst = le.AppendUint64(dst, uint64(c.Expires))
	}
	if c.Op == SetSum {
		return le.AppendUint64(dst, uint64(c.Sum))
	}
	return append(dst, c.Value...)
}

// Parse reads the bytes of the change at an offset. It returns false when they are none.
func (c *Change) Parse(at record.Offset, b []byte) bool {
	if len(b) < 3 || len(b) < 3+int(le.Uint16(b[1:])) {
		return false
	}
	head, end := b[0], 3+int(le.Uint16(b[1:]))
	*c = Change{
		At: at, Op: Op(head & changeOp), Key: b[3:end:end], Version: at, HasVersion: head&changeVersion != 0,
		Copied: head&changeCopied != 0, Doubtful: head&changeDoubtful != 0,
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
		c.Expires = int64(word())
	}
	switch c.Op {
	case Put:
		c.Value = b
	case SetSum:
		c.Sum = int64(word())
	}
	return c.Op >= Put && c.Op <= SetSum
}
