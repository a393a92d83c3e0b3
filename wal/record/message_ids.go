package record

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"slices"
)

// Adjacent records of a batch with the same value of IDHeader form one message, which a shard stores or
// drops as a whole.

const (
	// MaxIDBytes is the maximum length of a message ID.
	MaxIDBytes = 256
	// MaxBatchIDs is the maximum number of messages with an ID in one batch. It limits the list of
	// duplicates in a response to 16 KiB.
	MaxBatchIDs = 1024
	// IDOverheadBytes is the encoded size of IDHeader without its value.
	IDOverheadBytes = 1 + len(IDHeader) + 2
)

// CheckID returns an error unless a message ID of the given length is valid.
func CheckID(idBytes int) error {
	if idBytes == 0 || idBytes > MaxIDBytes {
		return fmt.Errorf("the message ID has %d bytes; use 1 to %d", idBytes, MaxIDBytes)
	}
	return nil
}

// AppendID appends IDHeader with the given value to h. The caller must have checked the ID.
func AppendID(h Headers, id string) Headers {
	h = append(h, byte(len(IDHeader)))
	h = append(h, IDHeader...)
	h = binary.BigEndian.AppendUint16(h, uint16(len(id)))
	return append(h, id...)
}

// IDOf returns the message ID of a record with an attribute prefix, and whether it has an ID. The ID points
// into b. A record with a malformed prefix has no ID.
func IDOf(b []byte) (id []byte, ok bool) {
	if len(b) == 0 || b[0]&FlagHasHeaders == 0 {
		return nil, false
	}
	_, headers, _ := SplitAttributes(b)
	return headers.Lookup(IDHeader)
}

// CheckIDs reports whether any of the records, which have attribute prefixes, has a message ID. It
// returns an error if an ID is invalid or the batch has more than MaxBatchIDs messages with an ID.
func CheckIDs(records []byte) (hasIDs bool, err error) {
	var previous []byte
	count := 0
	for len(records) > 0 {
		var b []byte
		b, records = Next(records)
		id, ok := IDOf(b)
		if ok {
			if err := CheckID(len(id)); err != nil {
				return false, err
			}
			if !bytes.Equal(id, previous) {
				count++
			}
		}
		previous = id
	}
	if count > MaxBatchIDs {
		return false, fmt.Errorf("the batch has %d message IDs, and the limit is %d; publish smaller batches",
			count, MaxBatchIDs)
	}
	return count > 0, nil
}

// A Duplicate is a range of records in a batch that were not stored, because the stream already had their
// message IDs.
type Duplicate struct {
	Index, Count uint32 // position of the first record in the batch, and number of records
	// Offset locates the originals. The original of a message that starts at position Index+i starts at
	// Offset+i.
	Offset Offset
	// InOtherShard reports that the originals are in the shard Shard instead of the batch's shard, because
	// their key has moved when shards were added.
	InOtherShard bool
	Shard        uint32
}

// Duplicates lists the duplicates of a batch in ascending order, without overlaps. The other records
// of the batch have consecutive offsets.
type Duplicates []Duplicate

// duplicateBytes is the encoded size of a Duplicate: u16 other shard plus 1 or else 0, u16 low bits of the
// index, u8 high bits of the index, u24 count and u64 offset, big-endian. A frame of 16 MiB has fewer than
// 2^22 records.
const duplicateBytes = 16

// Add returns ds with d added at the end. It extends the last range if d continues it.
func (ds Duplicates) Add(d Duplicate) Duplicates {
	if len(ds) > 0 {
		last := &ds[len(ds)-1]
		hasSameShard := d.InOtherShard == last.InOtherShard && d.Shard == last.Shard
		if hasSameShard && d.Index == last.Index+last.Count && d.Offset == last.Offset+Offset(last.Count) {
			last.Count += d.Count
			return ds
		}
	}
	return append(ds, d)
}

// RecordCount returns the number of records that were not stored.
func (ds Duplicates) RecordCount() (n uint32) {
	for _, d := range ds {
		n += d.Count
	}
	return n
}

// Locate returns the offset of the message that starts at the given position of the batch, and whether
// it is a duplicate. base is the offset of the first record that the batch has stored.
func (ds Duplicates) Locate(base Offset, index uint32) (offset Offset, isDuplicate bool) {
	offset = base + Offset(index)
	for _, d := range ds {
		if index < d.Index {
			break
		}
		if index-d.Index < d.Count {
			return d.Offset + Offset(index-d.Index), true
		}
		offset -= Offset(d.Count)
	}
	return offset, false
}

// ShardAt returns the shard to which the result of Locate refers. batchShard is the shard of the batch.
func (ds Duplicates) ShardAt(batchShard, index uint32) uint32 {
	for _, d := range ds {
		if d.InOtherShard && index >= d.Index && index-d.Index < d.Count {
			return d.Shard
		}
	}
	return batchShard
}

// HasOtherShard reports whether any original is in another shard than the batch.
func (ds Duplicates) HasOtherShard() bool {
	return slices.ContainsFunc(ds, func(d Duplicate) bool { return d.InOtherShard })
}

// AppendEncoded appends the encoding of ds to dst.
func (ds Duplicates) AppendEncoded(dst []byte) []byte {
	for _, d := range ds {
		var shard uint16
		if d.InOtherShard {
			shard = uint16(d.Shard + 1)
		}
		dst = binary.BigEndian.AppendUint16(dst, shard)
		dst = binary.BigEndian.AppendUint16(dst, uint16(d.Index))
		dst = binary.BigEndian.AppendUint32(dst, d.Index>>16<<24|d.Count)
		dst = binary.BigEndian.AppendUint64(dst, uint64(d.Offset))
	}
	return dst
}

// ParseDuplicates decodes the output of AppendEncoded for a batch of at most maxRecords records. The
// error wraps ErrMalformed.
func ParseDuplicates(b []byte, maxRecords uint32) (Duplicates, error) {
	if len(b)%duplicateBytes != 0 || len(b) > MaxBatchIDs*duplicateBytes {
		return nil, fmt.Errorf("%w: list of duplicates has %d bytes", ErrMalformed, len(b))
	}
	var ds Duplicates
	for end := uint64(0); len(b) > 0; b = b[duplicateBytes:] {
		be := binary.BigEndian
		d := Duplicate{
			Index:  uint32(b[4])<<16 | uint32(be.Uint16(b[2:])),
			Count:  be.Uint32(b[4:]) & (1<<24 - 1),
			Offset: Offset(be.Uint64(b[8:])),
		}
		if shard := be.Uint16(b); shard != 0 {
			d.InOtherShard, d.Shard = true, uint32(shard-1)
		}
		previousEnd := end
		end = uint64(d.Index) + uint64(d.Count)
		if d.Count == 0 || uint64(d.Index) < previousEnd || end > uint64(maxRecords) {
			return nil, fmt.Errorf("%w: invalid range of duplicates [%d, %d)", ErrMalformed, d.Index, end)
		}
		ds = append(ds, d)
	}
	return ds, nil
}
