package wal

import (
	"math"

	"felix/wal/record"
)

// ExtTimestamps is the extension that holds a record.Timestamps: u8 flags, followed by the largest producer
// timestamp as an i64 if there is any.
const ExtTimestamps uint8 = 8

// Flags of ExtTimestamps. The values are stored on disk.
const (
	timestampsFlagProducerTime  = 1
	timestampsFlagAppendTime    = 2
	timestampsFlagLogAppendTime = 4
)

// unknownTimestamp is the largest timestamp of a batch that cannot be read. No search skips such a batch.
const unknownTimestamp = math.MaxInt64

// AppendTimestamps appends the extension ExtTimestamps to dst. A batch without attributes needs it only for
// IsLogAppendTime.
func AppendTimestamps(dst []byte, t record.Timestamps) []byte {
	value := make([]byte, 1, 1+record.TimestampBytes)
	if t.UsesProducerTime {
		value[0] |= timestampsFlagProducerTime
		value = le.AppendUint64(value, uint64(t.MaxProducerMillis))
	}
	if t.UsesAppendTime {
		value[0] |= timestampsFlagAppendTime
	}
	if t.IsLogAppendTime {
		value[0] |= timestampsFlagLogAppendTime
	}
	return AppendExtension(dst, ExtTimestamps, value)
}

// Timestamps returns the value of ExtTimestamps, or the zero value if the extension is absent or truncated.
func (b *Batch) Timestamps() (t record.Timestamps) {
	value, _ := b.Extension(ExtTimestamps)
	if len(value) == 0 {
		return t
	}
	if value[0]&timestampsFlagProducerTime != 0 {
		if len(value) < 1+record.TimestampBytes {
			return t
		}
		t.UsesProducerTime = true
		t.MaxProducerMillis = int64(le.Uint64(value[1:]))
	}
	t.UsesAppendTime = value[0]&timestampsFlagAppendTime != 0
	t.IsLogAppendTime = value[0]&timestampsFlagLogAppendTime != 0
	return t
}

// maxTimestampMillis returns an upper bound of the timestamps of b's records.
func (b *Batch) maxTimestampMillis() int64 {
	t := b.Timestamps()
	if _, hasAttributes := b.Extension(ExtAttributes); hasAttributes && t == (record.Timestamps{}) {
		return unknownTimestamp
	}
	return t.MaxMillis(b.Time)
}

// ProbeTimestampsOffCore runs one step of a search by timestamp; p.From must be below p.End. The candidate is a
// single batch, or a range that is missing or trimmed, for which a Reader returns the error. The call reads no
// records, but may block on reads of the index.
func (l *Lane) ProbeTimestampsOffCore(shard uint64, p *record.TimestampProbe) error {
	seg := l.idx.probeExtents(shard, p)
	if seg == nil {
		return nil
	}
	defer seg.release()
	unknownTo, wantsMore := p.To, true
	err := l.visitRefs(seg, shard, p.From, p.To, func(ref batchRef) bool {
		if ref.from > p.From {
			unknownTo = ref.from
			return false
		}
		wantsMore = p.Visit(ref.to(), indexedTimestamp(ref.count, ref.maxTimestampMillis))
		return wantsMore
	})
	if wantsMore && p.From < unknownTo {
		p.VisitUnknown(unknownTo) // the header of their commit group is unreadable
	}
	return err
}

// probeExtents passes the shard's extents to p. If the candidate is an extent, it returns a reference to its segment.
func (x *index) probeExtents(shard uint64, p *record.TimestampProbe) *segment {
	x.mu.RLock()
	defer x.mu.RUnlock()
	var extents []extent
	if s := x.shards[shard]; s != nil {
		extents = s.overlappingExtents(p.From, p.End)
	}
	for _, e := range extents {
		if e.from > p.From {
			p.VisitUnknown(e.from)
			return nil
		}
		if p.Visit(e.to(), indexedTimestamp(e.count, e.maxTimestampMillis)) {
			continue
		}
		if p.From == p.To {
			return nil
		}
		e.seg.acquire()
		return e.seg
	}
	p.VisitUnknown(p.End)
	return nil
}
