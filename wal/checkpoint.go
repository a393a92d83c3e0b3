package wal

import (
	"errors"

	"felix/wal/record"
)

// A checkpoint lists a lane's shards, segments and snapshot slots. Each segment normally starts
// with a checkpoint, so that recovery has to replay only the groups after the newest checkpoint.
type checkpoint struct {
	shards        []checkpointShard
	segmentEpochs []uint64 // epochs of the log's segments, oldest first
	slots         []checkpointSlot
	replicaState  []byte // see index.appendReplicaState; empty on a standalone lane
}

// A checkpointShard is a shard's offset range and last append time in a checkpoint.
type checkpointShard struct {
	id               uint64
	start, end       record.Offset
	lastAppendMicros int64
}

// A checkpointSlot is the location of a snapshot slot's latest value in a checkpoint.
type checkpointSlot struct {
	shard             uint64
	snapshotSlotIndex uint8
	dirIndex          uint16 // position in the group's directory
	segmentEpoch      uint64
	groupPos          int64
	offset            record.Offset
}

const (
	checkpointHeaderSize = 16
	checkpointShardSize  = 32
	checkpointSlotSize   = 40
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
	for i := range c.slots {
		r := &c.slots[i]
		dst = le.AppendUint64(dst, r.shard)
		dst = le.AppendUint64(dst, r.segmentEpoch)
		dst = le.AppendUint64(dst, uint64(r.groupPos))
		dst = le.AppendUint64(dst, uint64(r.offset))
		dst = le.AppendUint16(dst, r.dirIndex)
		dst = append(dst, r.snapshotSlotIndex, 0, 0, 0, 0, 0)
	}
	return append(dst, c.replicaState...)
}

// parseCheckpoint decodes p, which must contain exactly one checkpoint, into c. It allocates memory
// in proportion to len(p).
func parseCheckpoint(p []byte, c *checkpoint) error {
	if len(p) < checkpointHeaderSize {
		return errBadMetadata
	}
	shards, segments, slots := uint64(le.Uint32(p)), uint64(le.Uint32(p[4:])), uint64(le.Uint32(p[8:]))
	lists := shards*checkpointShardSize + segments*8 + slots*checkpointSlotSize
	if uint64(len(p)) != checkpointHeaderSize+lists+uint64(le.Uint32(p[12:])) {
		return errBadMetadata
	}
	p = p[checkpointHeaderSize:]
	*c = checkpoint{
		shards:        make([]checkpointShard, 0, shards),
		segmentEpochs: make([]uint64, 0, segments),
		slots:         make([]checkpointSlot, 0, slots),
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
	for range slots {
		if p[35]|p[36]|p[37]|p[38]|p[39] != 0 {
			return errBadMetadata
		}
		c.slots = append(c.slots, checkpointSlot{shard: le.Uint64(p), segmentEpoch: le.Uint64(p[8:]),
			groupPos: int64(le.Uint64(p[16:])), offset: record.Offset(le.Uint64(p[24:])),
			dirIndex: le.Uint16(p[32:]), snapshotSlotIndex: p[34]})
		p = p[checkpointSlotSize:]
	}
	c.replicaState = append(c.replicaState, p...)
	return nil
}

// An offsetRun is a range of a shard's offsets whose batches are stored in order in a single
// segment. A footer lists the runs that its segment had when it was sealed.
type offsetRun struct {
	shard                        uint64
	from, to                     record.Offset
	encodedBytes                 int64 // encoded bytes of its batches
	minTimeMicros, maxTimeMicros int64
	relocated                    bool // copied by compaction or backfill; may overlap older segments
	indexEntryCount              uint32
}

// An indexEntry is an entry of a sparse index. It maps the base offset of a batch to the group that
// contains the batch.
type indexEntry struct {
	offset         record.Offset
	timeMicros     int64  // append time of that batch
	groupBlock     uint32 // position of the group, in units of blockSize
	runBytesBefore uint32 // bytes of the run before that batch
}

const (
	offsetRunSize  = 56
	indexEntrySize = 24
)

func appendOffsetRuns(dst []byte, runs []offsetRun) []byte {
	dst = le.AppendUint32(dst, uint32(len(runs)))
	dst = le.AppendUint32(dst, 0)
	for i := range runs {
		r := &runs[i]
		dst = le.AppendUint64(dst, r.shard)
		dst = le.AppendUint64(dst, uint64(r.from))
		dst = le.AppendUint64(dst, uint64(r.to))
		dst = le.AppendUint64(dst, uint64(r.encodedBytes))
		dst = le.AppendUint64(dst, uint64(r.minTimeMicros))
		dst = le.AppendUint64(dst, uint64(r.maxTimeMicros))
		moved := uint32(0)
		if r.relocated {
			moved = 1
		}
		dst = le.AppendUint32(dst, moved)
		dst = le.AppendUint32(dst, r.indexEntryCount)
	}
	return dst
}

func parseOffsetRuns(p []byte) ([]offsetRun, error) {
	if len(p) < 8 || le.Uint32(p[4:]) != 0 || uint64(len(p)) != 8+uint64(le.Uint32(p))*offsetRunSize {
		return nil, errBadMetadata
	}
	runs := make([]offsetRun, le.Uint32(p))
	p = p[8:]
	for i := range runs {
		r := &runs[i]
		*r = offsetRun{shard: le.Uint64(p), from: record.Offset(le.Uint64(p[8:])), to: record.Offset(le.Uint64(p[16:])),
			encodedBytes: int64(le.Uint64(p[24:])), minTimeMicros: int64(le.Uint64(p[32:])),
			maxTimeMicros: int64(le.Uint64(p[40:])),
			relocated:     le.Uint32(p[48:]) == 1, indexEntryCount: le.Uint32(p[52:])}
		if r.from >= r.to || le.Uint32(p[48:]) > 1 || r.encodedBytes < 0 {
			return nil, errBadMetadata
		}
		p = p[offsetRunSize:]
	}
	return runs, nil
}

func appendIndexEntries(dst []byte, entries []indexEntry) []byte {
	for i := range entries {
		e := &entries[i]
		dst = le.AppendUint64(dst, uint64(e.offset))
		dst = le.AppendUint64(dst, uint64(e.timeMicros))
		dst = le.AppendUint32(dst, e.groupBlock)
		dst = le.AppendUint32(dst, e.runBytesBefore)
	}
	return dst
}

func parseIndexEntries(p []byte) ([]indexEntry, error) {
	if len(p)%indexEntrySize != 0 {
		return nil, errBadMetadata
	}
	entries := make([]indexEntry, len(p)/indexEntrySize)
	for i := range entries {
		entries[i] = indexEntry{record.Offset(le.Uint64(p)), int64(le.Uint64(p[8:])),
			le.Uint32(p[16:]), le.Uint32(p[20:])}
		p = p[indexEntrySize:]
	}
	return entries, nil
}
