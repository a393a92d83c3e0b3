package wal

import (
	"errors"
	"math"
	"slices"

	"felix/wal/record"
)

// A checkpoint lists a lane's shards, segments and snapshot slots. Each segment normally starts
// with a checkpoint, so that recovery has to replay only the groups after the newest checkpoint.
type checkpoint struct {
	shards        []checkpointShard
	segmentEpochs []uint64 // epochs of the log's segments, oldest first
	slots         []storedSlot
	replicaState  []byte // see index.appendReplicaState; empty on a standalone lane
}

// A checkpointShard is a shard's offset range and last append time in a checkpoint.
type checkpointShard struct {
	id               uint64
	start, end       record.Offset
	lastAppendMicros int64
}

// A storedSlot is the location of a snapshot slot's value in a checkpoint or a footer.
type storedSlot struct {
	shard uint64
	slot  uint8
	// segmentEpoch is the log segment that holds the value. It is 0 if the value is in a defragmented
	// segment or is missing.
	segmentEpoch uint64
	offset       record.Offset
	batchLocation
}

func (r *storedSlot) location(seg *segment) slotLocation {
	return slotLocation{r.slot, r.offset, seg, r.batchLocation}
}

func appendStoredSlots(dst []byte, slots []storedSlot) []byte {
	for i := range slots {
		r := &slots[i]
		dst = le.AppendUint64(dst, r.shard)
		dst = le.AppendUint64(dst, r.segmentEpoch)
		dst = le.AppendUint64(dst, uint64(r.offset))
		dst = le.AppendUint32(dst, r.pos)
		dst = le.AppendUint32(dst, r.size)
		dst = le.AppendUint32(dst, r.crc)
		dst = append(dst, r.slot, 0, 0, 0)
	}
	return dst
}

// parseStoredSlots decodes p, whose length is a multiple of storedSlotSize.
func parseStoredSlots(p []byte) ([]storedSlot, error) {
	slots := make([]storedSlot, 0, len(p)/storedSlotSize)
	for b := range slices.Chunk(p, storedSlotSize) {
		if b[37]|b[38]|b[39] != 0 {
			return nil, errBadMetadata
		}
		slots = append(slots, storedSlot{
			shard: le.Uint64(b), segmentEpoch: le.Uint64(b[8:]), offset: record.Offset(le.Uint64(b[16:])),
			batchLocation: batchLocation{le.Uint32(b[24:]), le.Uint32(b[28:]), le.Uint32(b[32:])}, slot: b[36],
		})
	}
	return slots, nil
}

const (
	checkpointHeaderSize = 16
	checkpointShardSize  = 32
	storedSlotSize       = 40
)

var errBadMetadata = errors.New("wal: malformed checkpoint, footer or snapshot")

func appendCheckpoint(dst []byte, c *checkpoint) []byte {
	dst = le.AppendUint32(dst, uint32(len(c.shards)))
	dst = le.AppendUint32(dst, uint32(len(c.segmentEpochs)))
	dst = le.AppendUint32(dst, uint32(len(c.slots)))
	dst = le.AppendUint32(dst, uint32(len(c.replicaState)))
	for i := range c.shards {
		s := &c.shards[i]
		dst = le.AppendUint64(dst, s.id)
		dst = le.AppendUint64(dst, uint64(s.start))
		dst = le.AppendUint64(dst, uint64(s.end))
		dst = le.AppendUint64(dst, uint64(s.lastAppendMicros))
	}
	for _, e := range c.segmentEpochs {
		dst = le.AppendUint64(dst, e)
	}
	dst = appendStoredSlots(dst, c.slots)
	return append(dst, c.replicaState...)
}

// parseCheckpoint decodes p, which must contain exactly one checkpoint, into c. It allocates memory
// in proportion to len(p).
func parseCheckpoint(p []byte, c *checkpoint) error {
	if len(p) < checkpointHeaderSize {
		return errBadMetadata
	}
	shards, segments, slots := uint64(le.Uint32(p)), uint64(le.Uint32(p[4:])), uint64(le.Uint32(p[8:]))
	lists := shards*checkpointShardSize + segments*8 + slots*storedSlotSize
	if uint64(len(p)) != checkpointHeaderSize+lists+uint64(le.Uint32(p[12:])) {
		return errBadMetadata
	}
	p = p[checkpointHeaderSize:]
	*c = checkpoint{
		shards:        make([]checkpointShard, 0, shards),
		segmentEpochs: make([]uint64, 0, segments),
	}
	for range shards {
		s := checkpointShard{le.Uint64(p), record.Offset(le.Uint64(p[8:])), record.Offset(le.Uint64(p[16:])),
			int64(le.Uint64(p[24:]))}
		if s.start > s.end {
			return errBadMetadata
		}
		c.shards = append(c.shards, s)
		p = p[checkpointShardSize:]
	}
	for range segments {
		c.segmentEpochs = append(c.segmentEpochs, le.Uint64(p))
		p = p[8:]
	}
	var err error
	c.slots, err = parseStoredSlots(p[:slots*storedSlotSize])
	c.replicaState = append(c.replicaState, p[slots*storedSlotSize:]...)
	return err
}

// A footer summarizes a sealed segment, so that recovery does not have to scan it.
type footer struct {
	dataBytes, dataBatches int64        // see segment
	runs                   []offsetRun  // the extents that the segment had when it was sealed
	slots                  []storedSlot // only in a defragmented segment; checkpoints list the others
}

// An offsetRun is an extent in a footer.
type offsetRun struct {
	shard              uint64
	from               record.Offset
	count, bytes       uint32
	maxTimestampMillis int64
	saving             savingRate
}

func (r *offsetRun) extent(seg *segment) ratedExtent {
	return ratedExtent{extent{r.from, r.count, r.bytes, seg, r.maxTimestampMillis}, r.saving}
}

const (
	footerHeaderSize = 24
	offsetRunSize    = 36
)

// footerGroupBytes returns the size of a footer's group, without the shard ends in its header.
func footerGroupBytes(runs, slots int) int64 {
	body := batchHeaderSize + footerHeaderSize + runs*offsetRunSize + slots*storedSlotSize
	return alignToBlock(int64(groupHeaderLen(1, 0) + body))
}

func appendFooter(dst []byte, f *footer) []byte {
	dst = le.AppendUint32(dst, uint32(len(f.runs)))
	dst = le.AppendUint32(dst, uint32(len(f.slots)))
	dst = le.AppendUint64(dst, uint64(f.dataBytes))
	dst = le.AppendUint64(dst, uint64(f.dataBatches))
	for i := range f.runs {
		r := &f.runs[i]
		dst = le.AppendUint64(dst, r.shard)
		dst = le.AppendUint64(dst, uint64(r.from))
		dst = le.AppendUint32(dst, r.count)
		dst = le.AppendUint32(dst, r.bytes)
		dst = le.AppendUint64(dst, uint64(r.maxTimestampMillis))
		dst = le.AppendUint32(dst, math.Float32bits(float32(r.saving)))
	}
	return appendStoredSlots(dst, f.slots)
}

// parseFooter decodes p, which must contain exactly one footer.
func parseFooter(p []byte) (*footer, error) {
	if len(p) < footerHeaderSize {
		return nil, errBadMetadata
	}
	runs, slots := uint64(le.Uint32(p)), uint64(le.Uint32(p[4:]))
	f := &footer{dataBytes: int64(le.Uint64(p[8:])), dataBatches: int64(le.Uint64(p[16:]))}
	p = p[footerHeaderSize:]
	if uint64(len(p)) != runs*offsetRunSize+slots*storedSlotSize || f.dataBytes < 0 || f.dataBatches < 0 {
		return nil, errBadMetadata
	}
	f.runs = make([]offsetRun, 0, runs)
	for b := range slices.Chunk(p[:runs*offsetRunSize], offsetRunSize) {
		r := offsetRun{le.Uint64(b), record.Offset(le.Uint64(b[8:])), le.Uint32(b[16:]), le.Uint32(b[20:]),
			int64(le.Uint64(b[24:])), savingRate(math.Float32frombits(le.Uint32(b[32:])))}
		isRateValid := r.saving >= 0 && r.saving <= math.MaxUint32 // false for NaN
		if !hasValidOffsets(r.from, r.count, r.maxTimestampMillis) || r.bytes == 0 || !isRateValid {
			return nil, errBadMetadata
		}
		f.runs = append(f.runs, r)
	}
	var err error
	f.slots, err = parseStoredSlots(p[runs*offsetRunSize:])
	return f, err
}
