package logread

import (
	"cmp"
	"errors"
	"fmt"

	"felix/netio/flow"
	"felix/netio/kafkabatch"
	"felix/wal"
	"felix/wal/record"
)

// recordsPerPosition is the distance between the records whose position a decodedBody remembers.
const recordsPerPosition = 256

// A decodedBody holds all records of a compressed batch. It is immutable, and the garbage collector frees it.
type decodedBody struct {
	records   []byte
	positions []uint32
}

// hasKnownEncoding reports whether this build knows the encoding and the codec of the opaque batch b.
func hasKnownEncoding(b *wal.Batch) bool {
	value, _ := b.Extension(wal.ExtEncoding)
	return len(value) >= 2 && value[0] == wal.EncodingKafkaBatch && value[1] <= uint8(kafkabatch.CodecZstd)
}

// checkOpaque returns an error unless the header of the opaque batch b matches its body.
func checkOpaque(b *wal.Batch) error {
	if !hasKnownEncoding(b) {
		encoding, _ := b.Extension(wal.ExtEncoding)
		return fmt.Errorf("%w: the batch at offset %d has the encoding %x; start the version of felix that wrote it",
			record.ErrUnknownFormat, b.Base, encoding)
	}
	size, count := b.DecodedBytes(), kafkabatch.RecordCount(b.Records)
	if size > maxDecodedBytes || uint64(b.Skip)+uint64(b.Count) > uint64(count) {
		return fmt.Errorf("a compressed batch of %d records and %d bytes does not match its header", count, size)
	}
	return nil
}

// maxDecodedBytes protects against a forged size in a backup. No publish is nearly as large.
const maxDecodedBytes = 256 << 20

func decodeBody(b *wal.Batch) (body decodedBody, err error) {
	size := b.DecodedBytes()
	body.records, err = kafkabatch.Expand(make([]byte, 0, size), b.Records, size)
	for rest := body.records; len(rest) > 0; rest = skipRecords(rest, recordsPerPosition) {
		body.positions = append(body.positions, uint32(len(body.records)-len(rest)))
	}
	return body, err
}

// slice returns up to maxCount records from the given index on, within maxBytes. If keepOne is set, it returns at least
// one record.
func (d decodedBody) slice(index, maxCount uint32, maxBytes int, keepOne bool) (records []byte, count uint32) {
	records = d.records[d.positions[index/recordsPerPosition]:]
	records = skipRecords(records, record.Offset(index%recordsPerPosition))
	size := 0
	for ; count < maxCount; count++ {
		payload, _ := record.Next(records[size:])
		next := size + record.LengthPrefixBytes + len(payload)
		if next > maxBytes && (count > 0 || !keepOne) {
			break
		}
		size = next
	}
	return records[:size:size], count
}

// decodeLoaded replaces the opaque batches in c.loaded with their records, except for those that c.KeepCompressed
// accepts. The lane has applied maxBytes to the stored sizes, so decodeLoaded applies it again, and leaves the
// excess to the next Load. It also leaves an error to the next Load, unless no batch precedes it.
func (c *Cursor) decodeLoaded(maxBytes int) (err error) {
	maxBytes = cmp.Or(max(maxBytes, 0), wal.DefaultReadBytes)
	maxHeldBytes := max(maxBytes, wal.DefaultReadBytes)
	for i := range c.loaded {
		b := &c.loaded[i]
		end := b.End()
		isWanted := b.IsOpaque && b.Skip == 0 && c.KeepCompressed != nil && hasKnownEncoding(b) &&
			c.KeepCompressed(b.Records)
		needsDecoding := b.IsOpaque && (!isWanted || b.Count != kafkabatch.RecordCount(b.Records))
		switch {
		case i > 0 && len(b.Records) > maxBytes:
			b.Count = 0
		case i > 0 && isWanted && needsDecoding:
			b.Count = 0 // a limit has cut the batch, which may be whole in the next Load
		case i > 0 && needsDecoding && c.decodedBytes+b.DecodedBytes() > maxHeldBytes:
			b.Count = 0 // the cursor would hold large bodies while it waits for the Budget
		case needsDecoding:
			err = c.decode(b, maxBytes, i == 0)
		}
		if err != nil {
			if !errors.Is(err, record.ErrUnknownFormat) { // readers skip corrupt records
				err = &wal.CorruptionError{Shard: b.Shard, From: b.Base, To: end, Reason: err.Error()}
			}
			b.Count = 0
		}
		if b.End() < end {
			c.Seek(b.End())
			c.loaded = c.loaded[:i+int(min(b.Count, 1))]
			return err
		}
		maxBytes -= len(b.Records)
	}
	return nil
}

// decode turns the opaque batch b into a plain batch; see decodedBody.slice for the limits.
func (c *Cursor) decode(b *wal.Batch, maxBytes int, keepOne bool) error {
	if err := checkOpaque(b); err != nil {
		return err
	}
	size := b.DecodedBytes()
	heldBytes := int(c.reader.BufferBytes()) + c.decodedBytes + size
	// Rounding up saves most of the reservations for a series of small batches.
	steps := (heldBytes+kafkabatch.ScratchBytes(b.Records, size))/unbudgetedReadBytes + 1
	c.reserveBudget(steps * unbudgetedReadBytes)
	c.chargeDecoded(c.decodedBytes + size)
	body, wasCached, err := c.log.Scheduler.decoded.get(c.lane, b)
	if err != nil {
		return err
	}
	if !wasCached {
		c.loadedBytes += max(size-len(b.Records), 0)
	}
	b.Records, b.Count = body.slice(b.Skip, b.Count, maxBytes, keepOne)
	b.IsOpaque = false
	return nil
}

// dropDecoded ends the use of the decoded bodies. The array of c.loaded belongs to the reader, which would otherwise
// keep them in memory while it is pooled or idle.
func (c *Cursor) dropDecoded() {
	if c.decodedBytes > 0 {
		clear(c.loaded[:cap(c.loaded)])
		c.chargeDecoded(0)
	}
}

// chargeDecoded sets c.decodedBytes, and adjusts the tenant's memory.
func (c *Cursor) chargeDecoded(bytes int) {
	if bytes != c.decodedBytes {
		c.log.Tenant.Memory.Add(flow.MemoryResponses, int64(bytes-c.decodedBytes))
		c.decodedBytes = bytes
	}
}
