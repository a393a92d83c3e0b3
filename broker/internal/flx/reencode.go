package flx

import (
	"context"
	"encoding/binary"
	"sync"

	"felix/core/poison"
	"felix/fanout"
	"felix/netio/flow"
	"felix/netio/wire"
	"felix/wal/record"
)

// This file re-encodes event frames for clients whose frame layout differs from the stored layout.
// A subscriber that does not read holds its re-encoded frame indefinitely, so every encoding is
// sized first, charged before it is allocated, and shared between subscriptions if it is large.

const (
	// maxIdleEncodingBytes is the largest encoding that uses the subscription's own buffer, which is
	// part of subscriptionBytes.
	maxIdleEncodingBytes = 2 << 10
	// maxPrivateEncodingBytes is the largest encoding that uses a pooled buffer. A larger frame is
	// re-encoded once for all subscriptions.
	maxPrivateEncodingBytes = 32 << 10

	// eventTimestampBytes is the size of the timestamp before a record.
	eventTimestampBytes = 8
	// skippedCountBytes is the size of the field of wire.FlagEventSkipped.
	skippedCountBytes = 8
)

// privateEncodingPool holds the buffers that a subscription's writer borrows for one write.
var privateEncodingPool = sync.Pool{New: func() any { return new([maxPrivateEncodingBytes]byte) }}

// sharedEncodings holds the encodings of large frames while subscriptions write them. It is safe for
// concurrent use.
type sharedEncodings struct {
	mu    sync.Mutex
	byKey map[encodingKey]*sharedEncoding
}

// An encodingKey identifies a stored frame and the layout into which it is re-encoded. The frame
// pointer is a stable key, because every user of the encoding holds a reference to the frame.
type encodingKey struct {
	frame           *fanout.Frame
	layout          wire.Flags
	withAttributes  bool
	keepsCompressed bool
	skippedOffsets  uint64
}

type sharedEncoding struct {
	key       encodingKey
	tenant    *flow.Meter // is charged sizeBytes
	sizeBytes int
	refCount  int // guarded by sharedEncodings.mu
	once      sync.Once
	bytes     []byte
}

// acquire returns the shared encoding for key. If none exists, it waits until the tenant is within
// the limit, and then charges sizeBytes for an empty encoding, which the first caller fills in.
// Every caller must call release, unless ctx ends first and acquire returns its error.
func (s *sharedEncodings) acquire(
	ctx context.Context, key encodingKey, sizeBytes int, tenant *flow.Meter, limit *flow.MemoryLimit,
) (*sharedEncoding, error) {
	for {
		s.mu.Lock()
		e := s.byKey[key]
		if e == nil && !limit.IsExceeded(tenant) {
			if s.byKey == nil {
				s.byKey = make(map[encodingKey]*sharedEncoding)
			}
			e = &sharedEncoding{key: key, tenant: tenant, sizeBytes: sizeBytes}
			s.byKey[key] = e
			tenant.Add(flow.MemoryDeliveries, int64(sizeBytes))
			limit.Check(tenant)
		}
		if e != nil {
			e.refCount++
			s.mu.Unlock()
			return e, nil
		}
		s.mu.Unlock()
		if err := limit.Await(ctx, tenant); err != nil {
			return nil, err
		}
	}
}

// release drops one reference to e. It must be called before the stored frame is released.
func (s *sharedEncodings) release(e *sharedEncoding) {
	s.mu.Lock()
	defer s.mu.Unlock()
	e.refCount--
	if e.refCount == 0 {
		delete(s.byKey, e.key)
		e.tenant.Add(flow.MemoryDeliveries, -int64(e.sizeBytes))
	}
}

// writeReencoded writes a prefix of frames in the client's layout, and returns the number of frames
// in that prefix. It blocks while the tenant exceeds the memory limit.
func (sub *subscription) writeReencoded(ctx context.Context, frames []*fanout.Frame) (n int, err error) {
	size := 0
	for n < len(frames) && size+sub.maxEncodedBytes(frames[n]) <= maxPrivateEncodingBytes {
		size += sub.maxEncodedBytes(frames[n])
		n++
	}
	if n > 0 && size <= maxIdleEncodingBytes {
		sub.reencodeBuffer = sub.encode(sub.reencodeBuffer[:0], frames[:n])
		return n, sub.write(sub.reencodeBuffer)
	}
	server, tenant := sub.conn.server, sub.clientStream.session.Account.Usage.Memory
	limit := server.service.Tenants().MemoryLimit
	if n > 0 {
		if err := limit.Await(ctx, tenant); err != nil {
			return 0, err
		}
		sub.Memory.Add(flow.MemoryDeliveries, maxPrivateEncodingBytes)
		defer sub.Memory.Add(flow.MemoryDeliveries, -maxPrivateEncodingBytes)
		buffer := privateEncodingPool.Get().(*[maxPrivateEncodingBytes]byte)
		defer privateEncodingPool.Put(buffer)
		encoded := sub.encode(buffer[:0], frames[:n])
		defer poison.Fill(encoded)
		return n, sub.write(encoded)
	}
	key := encodingKey{
		frames[0], sub.frameLayout, sub.supportsAttributes, sub.KeepsCompressed, sub.skips.countFor(frames[0]),
	}
	shared, err := server.sharedEncodings.acquire(ctx, key, sub.maxEncodedBytes(frames[0]), tenant, limit)
	if err != nil {
		return 0, err
	}
	defer server.sharedEncodings.release(shared)
	shared.once.Do(func() { shared.bytes = sub.encode(make([]byte, 0, shared.sizeBytes), frames[:1]) })
	return 1, sub.write(shared.bytes)
}

// maxEncodedBytes returns an upper bound on the size of f in the client's layout.
func (sub *subscription) maxEncodedBytes(f *fanout.Frame) int {
	size, headBytes := len(f.Records()), wire.EventsHeadBytes+skippedCountBytes+1+len(f.Publisher())
	if sub.KeepsCompressed && f.Compressed() != nil {
		return headBytes + eventTimestampBytes + len(f.Compressed())
	}
	if sub.frameLayout.Has(wire.FlagEventTimestamps) {
		size += eventTimestampBytes * int(f.RecordCount)
	}
	return size + headBytes*(1+size/eventWriteBytes)
}

// encode appends frames to b in the client's layout, which differs from the stored layout. It
// allocates only if b has less capacity than maxEncodedBytes requires.
func (sub *subscription) encode(b []byte, frames []*fanout.Frame) []byte {
	for _, f := range frames {
		e := wire.Events{Flags: sub.frameLayout, BaseOffset: f.BaseOffset, Publisher: f.Publisher()}
		e.SkippedOffsets = sub.skips.countFor(f)
		if e.SkippedOffsets > 0 {
			e.Flags |= wire.FlagEventSkipped
		}
		if len(e.Publisher) == 0 {
			e.Flags &^= wire.FlagEventPublisher
		}
		if f.HasAttributes() && sub.supportsAttributes {
			e.Flags |= wire.FlagEventAttributes
		}
		if sub.KeepsCompressed && f.Compressed() != nil {
			b = appendCompressedEvents(b, e, f)
			continue
		}
		stripsAttributes := f.HasAttributes() && !sub.supportsAttributes
		if stripsAttributes || e.Flags.Has(wire.FlagEventTimestamps) && f.RecordCount > 0 {
			b = appendConvertedEvents(b, e, f, stripsAttributes)
			continue
		}
		e.Count, e.Records = f.RecordCount, f.Records()
		b = wire.AppendEvents(b, &e)
	}
	return b
}

// appendCompressedEvents appends the compressed section of f to b, in a frame with the head of e, which has no
// records.
func appendCompressedEvents(b []byte, e wire.Events, f *fanout.Frame) []byte {
	e.Flags |= wire.FlagEventCompressed
	e.Count = f.RecordCount
	start := len(b)
	b = wire.AppendEvents(b, &e)
	if e.Flags.Has(wire.FlagEventTimestamps) {
		b = binary.BigEndian.AppendUint64(b, uint64(max(f.AppendMicros, 0)))
	}
	b = append(b, f.Compressed()...)
	wire.PutHeader(b[start:], wire.Header{Flags: e.Flags, Length: uint32(len(b) - start - wire.HeaderBytes)})
	return b
}

// appendConvertedEvents appends the records of f to b one by one, in frames with the head of e,
// which has no records. With timestamps it splits f into several frames, because the timestamps of
// many small records could exceed the client's frame limit.
func appendConvertedEvents(b []byte, e wire.Events, f *fanout.Frame, stripsAttributes bool) []byte {
	const countBytes = 4 // the last field of the head
	hasTimestamps := e.Flags.Has(wire.FlagEventTimestamps)
	for left := f.Records(); len(left) > 0; {
		start := len(b)
		b = wire.AppendEvents(b, &e)
		recordsStart, count := len(b), uint32(0)
		for len(left) > 0 && (!hasTimestamps || len(b)-recordsStart < eventWriteBytes) {
			payload, rest := record.Next(left)
			if hasTimestamps && count > 0 && len(payload) > wire.MaxFrameBytes/2 {
				break // The timestamps of the earlier records may not fit beside this record.
			}
			left = rest
			if stripsAttributes {
				_, _, payload = record.SplitAttributes(payload)
			}
			if hasTimestamps {
				b = wire.AppendTimedRecord(b, uint64(max(f.AppendMicros, 0)), payload)
			} else {
				b = record.Append(b, payload)
			}
			count++
		}
		binary.BigEndian.PutUint32(b[recordsStart-countBytes:], count)
		wire.PutHeader(b[start:], wire.Header{Flags: e.Flags, Length: uint32(len(b) - start - wire.HeaderBytes)})
		e.BaseOffset += record.Offset(count)
		e.Flags &^= wire.FlagEventSkipped
	}
	return b
}
