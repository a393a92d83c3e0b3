package wire

import (
	"bytes"
	"encoding/json"
	"errors"
	"reflect"
	"testing"

	"felix/wal/record"
)

// Each fuzz target checks that parsing does not panic, that allocations are proportional to the
// input, and that a parsed value encodes back to the same bytes.

func FuzzParseHeader(f *testing.F) {
	f.Add([]byte("\x00\x00\x00\x00"))
	f.Add([]byte("0000"))
	f.Add([]byte("\x00\x00\x000"))
	f.Add([]byte("FLX1\x00\x01000000"))
	f.Add([]byte("FLX1 0"))
	f.Add([]byte("FLX1\x000"))
	f.Add([]byte("FLX100"))
	f.Add([]byte("\x01000"))
	f.Add([]byte("\x00000"))
	f.Add([]byte("FLX1\x00\x0100\x00\x0000"))
	for _, v := range loadVectors(f) {
		f.Add(v.frame)
	}
	f.Add([]byte{})
	f.Add([]byte("FLX1\x00\x02"))
	f.Fuzz(func(t *testing.T, b []byte) {
		h, err := ParseHeader(b)
		if err != nil {
			if !errors.Is(err, ErrShortHeader) && !errors.Is(err, ErrBadMagic) && !errors.Is(err, ErrBadVersion) {
				t.Fatalf("untyped error %v", err)
			}
		} else {
			checkBytes(t, AppendHeader(nil, h), b[:HeaderBytes])
		}
		_, body, rest, ok, err := SplitFrame(b, 1<<16)
		if ok && (err != nil || HeaderBytes+len(body)+len(rest) != len(b)) || err != nil && ok {
			t.Fatalf("SplitFrame: ok %v, %d + %d of %d bytes, %v", ok, len(body), len(rest), len(b), err)
		}
		if !ok && len(rest) != len(b) {
			t.Fatalf("SplitFrame consumed %d bytes without returning a frame", len(b)-len(rest))
		}
	})
}

// addSeedBodies seeds a fuzz target with the test vectors of the given kind, both complete and
// truncated.
func addSeedBodies(f *testing.F, kind FrameKind) {
	for _, v := range loadVectors(f) {
		if v.header.Flags.Kind() == kind {
			f.Add(uint16(v.header.Flags), v.body)
			f.Add(uint16(v.header.Flags), v.body[:len(v.body)/2])
		}
	}
}

func FuzzParsePublish(f *testing.F) {
	addSeedBodies(f, FramePublish)
	p := Publish{Flags: FlagPublishBatch | FlagPublishShard, HasAttributes: true, Count: 2, Records: recordsWithAttributes()}
	f.Add(uint16(p.Flags), AppendPublish(nil, &p)[HeaderBytes:])
	p.IsCompressed = true
	p.Records = AppendCompressed(nil, 100, []byte("batch"))
	f.Add(uint16(p.Flags), AppendPublish(nil, &p)[HeaderBytes:])
	f.Add(uint16(65), []byte("\x00\x0200\x00\x0200\x00\a\xff000000\x00\x0400000000"))
	f.Add(uint16(255), []byte("0"))
	f.Add(uint16(86), []byte("0"))
	f.Add(uint16(1), []byte("\x00\x00\x00\x00\x00\a0\xe2\xe2\xe2\xe2\xe200000"))
	f.Add(uint16(1), []byte("\x00\x00\x00\x0200\x00\a\xe8\x03000000000"))
	f.Add(uint16(65), []byte("\x00\x0200\x00\a00000\xeb\xeb\x00\a0000000\x00\x000000"))
	f.Add(uint16(265), []byte("00000000\x0200000000"))
	f.Add(uint16(1), []byte("\x00\x00\x00\x00\x00\a\xe20000000000"))
	f.Add(uint16(265), []byte("0"))
	f.Add(uint16(73), []byte("00000000\x02\x00\x0200\x00\x0200\x00\a0000000\x00\x0400\x02\x810000"))
	f.Add(uint16(1), []byte("\x00\x020\xff\x00\a000000\t\x00\x000000"))
	f.Add(uint16(7), []byte("0"))
	f.Fuzz(func(t *testing.T, flags uint16, body []byte) {
		var p Publish
		var err error
		checkAllocated(t, "Publish.Parse", len(body), func() { err = p.Parse(Flags(flags), body) })
		if err != nil {
			if !errors.Is(err, ErrMalformed) {
				t.Fatalf("untyped error %v", err)
			}
			return
		}
		checkReencoded(t, flags, body, AppendPublish(nil, &p))
		if id, ok := PublishRequestID(body); p.Acked() && (!ok || id != p.RequestID) {
			t.Fatalf("PublishRequestID %d, %v, want %d", id, ok, p.RequestID)
		}
		if p.IsCompressed {
			checkCompressedSection(t, p.Records, p.Count)
			return
		}
		n := uint32(0)
		for range record.All(p.Records) {
			n++
		}
		if n != p.Count {
			t.Fatalf("%d records, count %d", n, p.Count)
		}
	})
}

// checkCompressedSection checks that a parsed section has a batch, and declares a size that can hold count records
// and that the receiver may allocate.
func checkCompressedSection(t *testing.T, section []byte, count uint32) {
	t.Helper()
	size, batch := SplitCompressed(section)
	if len(batch) == 0 || count == 0 || size < int(count)*record.LengthPrefixBytes || size > MaxFrameBytes {
		t.Fatalf("a batch of %d bytes declares %d records in %d bytes", len(batch), count, size)
	}
}

func FuzzParseAck(f *testing.F) {
	addSeedBodies(f, FrameAck)
	f.Add(uint16(528), []byte("\x0000000000\x00\x0500000"))
	f.Add(uint16(1727), []byte("0"))
	f.Add(uint16(321), []byte("0"))
	f.Add(uint16(1604), []byte("0"))
	f.Add(uint16(528), []byte("000000000\x00\x0500000"))
	f.Add(uint16(528), []byte("\x0100000000\x00\x100000000000000000"))
	f.Add(uint16(61), []byte("0"))
	f.Add(uint16(32), []byte("0"))
	f.Add(uint16(0), []byte("0"))
	f.Add(uint16(16), []byte("\x0100000000\x00\x010"))
	f.Add(uint16(7), []byte("0"))
	f.Add(uint16(1655), []byte("0"))
	f.Fuzz(func(t *testing.T, flags uint16, body []byte) {
		var a Ack
		var err error
		checkAllocated(t, "Ack.Parse", len(body), func() { err = a.Parse(Flags(flags), body) })
		if err != nil {
			if !errors.Is(err, ErrMalformed) {
				t.Fatalf("untyped error %v", err)
			}
			return
		}
		if a.HasCode {
			// The retry class is the only byte that may change: an unknown class is decoded as
			// fatal.
			body = bytes.Clone(body)
			body[minAckBytes+len(a.Message)+2] = byte(a.Retry)
		}
		checkReencoded(t, flags, body, AppendAck(nil, &a))
	})
}

func FuzzParseEvents(f *testing.F) {
	addSeedBodies(f, FrameEvents)
	f.Add(uint16(eventsWithAttributes().Flags), AppendEvents(nil, eventsWithAttributes())[HeaderBytes:])
	compressed := Events{Flags: FlagEventBatchShared | FlagEventOffsets | FlagEventTimestamps | FlagEventCompressed,
		Count: 2, Records: AppendCompressed(make([]byte, timestampBytes), 100, []byte("batch"))}
	f.Add(uint16(compressed.Flags), AppendEvents(nil, &compressed)[HeaderBytes:])
	f.Add(uint16(2082), []byte("0000000000000000"))
	f.Add(uint16(26660), []byte("0000000000000000\b00000\xd3\xd3\xd30000"))
	f.Add(uint16(26679), []byte("0"))
	f.Add(uint16(26660), []byte("0000000000000000\b\xeb\xeb0000000000"))
	f.Add(uint16(26660), []byte("0000000000000000\b000\xc800000000"))
	f.Add(uint16(8228), []byte("00000000\b000\xf6000\f0000"))
	f.Add(uint16(26660), []byte("0000000000000000\x01\xbd0000"))
	f.Add(uint16(16381), []byte("0"))
	f.Add(uint16(1), []byte("0"))
	f.Add(uint16(329), []byte("0"))
	f.Add(uint16(7), []byte("0"))
	f.Add(uint16(8228),
		[]byte("00000000\b00000\xda\xbe\x860000"))
	f.Fuzz(func(t *testing.T, flags uint16, body []byte) {
		var e Events
		var err error
		checkAllocated(t, "Events.Parse", len(body), func() { err = e.Parse(Flags(flags), body) })
		if err != nil {
			if !errors.Is(err, ErrMalformed) {
				t.Fatalf("untyped error %v", err)
			}
			return
		}
		if e.Flags.Has(FlagEventCompressed) {
			checkCompressedSection(t, e.Records[e.recordPrefixBytes():], e.Count)
		} else {
			checkEventOffsets(t, &e)
		}
		if e.Flags.Has(FlagEventBatch) {
			// The legacy layout cannot be encoded. After the subscription ID, it equals the shared
			// layout.
			e.Flags ^= FlagEventBatch | FlagEventBatchShared
			flags ^= uint16(FlagEventBatch | FlagEventBatchShared)
			body = body[8:]
		}
		if e.Flags.Has(FlagEventSkipped) && e.SkippedOffsets == 0 {
			// The skipped count is encoded only if it is nonzero.
			flags &^= uint16(FlagEventSkipped)
			body = append(bytes.Clone(body[:8]), body[16:]...)
		}
		checkReencoded(t, flags, body, AppendEvents(nil, &e))
	})
}

// checkEventOffsets checks that e has e.Count events with consecutive offsets.
func checkEventOffsets(t *testing.T, e *Events) {
	t.Helper()
	n := uint32(0)
	for event := range e.All() {
		if event.Offset != e.BaseOffset+record.Offset(n) {
			t.Fatalf("event %d of base %d has offset %d", n, e.BaseOffset, event.Offset)
		}
		n++
	}
	if n != e.Count {
		t.Fatalf("%d events, count %d", n, e.Count)
	}
}

// checkReencoded checks that frame is a header followed by a prefix of body. The parser ignored the
// rest of body.
func checkReencoded(t *testing.T, flags uint16, body, frame []byte) {
	t.Helper()
	h, written, rest, ok, err := SplitFrame(frame, 1<<32-1)
	if !ok || err != nil || len(rest) != 0 || h.Flags != Flags(flags) {
		t.Fatalf("header %+v, flags %#04x, ok %v, %d bytes more, %v", h, flags, ok, len(rest), err)
	}
	if !bytes.HasPrefix(body, written) {
		t.Fatalf("parsed  %x\nwritten %x", body, written)
	}
}

func FuzzParseMessage(f *testing.F) {
	for _, v := range loadVectors(f) {
		if v.header.Flags == 0 {
			f.Add(v.body)
		}
	}
	f.Add([]byte("{\"\":0."))
	f.Add([]byte("{\"type\":\"\\b00000000\"}"))
	f.Add([]byte("{\"00"))
	f.Add([]byte("0"))
	f.Add([]byte("{}"))
	f.Add([]byte("{\"\": n"))
	f.Add([]byte("{\"\":\"\", "))
	f.Add([]byte("{\"\t               "))
	f.Add([]byte("{\"\\ux000"))
	f.Add([]byte("\xdd"))
	f.Add([]byte("{\"\\0"))
	f.Add([]byte("{\"type\":\"\",\"\":1E700}"))
	f.Add([]byte("\xd1\xac\xdd\xdf"))
	f.Fuzz(func(t *testing.T, body []byte) {
		var m Message
		var err error
		checkAllocated(t, "ParseMessage", len(body), func() { m, err = ParseMessage(body) })
		if err != nil {
			if _, ok := errors.AsType[*MessageError](err); !ok {
				t.Fatalf("untyped error %v", err)
			}
			return
		}
		// encoding/json is more lenient, so it must accept every message that this package accepts.
		// Numbers are kept as text because they may overflow a float64.
		var plain map[string]json.RawMessage
		var name string
		err = json.Unmarshal(body, &plain)
		if err == nil {
			err = json.Unmarshal(plain["type"], &name)
		}
		if err != nil || name != m.MessageType() {
			t.Fatalf("%q is not a JSON object of type %q: %v", body, m.MessageType(), err)
		}
		frame := AppendMessage(nil, m)
		again, err := ParseMessage(frame[HeaderBytes:])
		if err != nil {
			t.Fatalf("%q was written as %q: %v", body, frame[HeaderBytes:], err)
		}
		if !reflect.DeepEqual(m, again) {
			t.Fatalf("%q\nread  %+v\nagain %+v", body, m, again)
		}
		checkBytes(t, AppendMessage(nil, again), frame)
	})
}

func FuzzParseChange(f *testing.F) {
	for _, e := range []CacheEvent{
		{Key: "k", Offset: 5},
		{Key: "", Value: []byte{}, HasValue: true, Offset: 1 << 53},
		{Key: "k\u00e4", Value: []byte("value"), HasValue: true, ExpiresAtMillis: 7},
	} {
		frame := e.AppendFrame([]byte("before"))[len("before"):]
		h, body, rest, ok, err := SplitFrame(frame, MaxFrameBytes)
		var got CacheEvent
		if err := errors.Join(err, got.ParseFrame(h.Flags, body)); err != nil || !ok || len(rest) > 0 ||
			!reflect.DeepEqual(got, e) {
			f.Fatalf("%+v was read as %+v, %v", e, got, err)
		}
		f.Add(uint16(h.Flags), body)
		f.Add(uint16(h.Flags), body[:len(body)-1])
	}
	f.Fuzz(func(t *testing.T, flags uint16, body []byte) {
		var e CacheEvent
		if err := e.ParseFrame(Flags(flags), body); err != nil {
			if !errors.Is(err, ErrMalformed) {
				t.Fatalf("untyped error %v", err)
			}
			return
		}
		var again CacheEvent
		if err := again.ParseFrame(Flags(flags), e.AppendFrame(nil)[HeaderBytes:]); err != nil || !reflect.DeepEqual(again, e) {
			t.Fatalf("%+v was read again as %+v, %v", e, again, err)
		}
	})
}
