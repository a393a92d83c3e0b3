package wire

import (
	"encoding/binary"
	"errors"
	"iter"
	"math"
	"strings"
	"testing"

	"felix/wal/record"
)

// sampleEvents returns events with every optional part that can be encoded, except attributes.
func sampleEvents() *Events {
	e := &Events{Flags: EventFlags &^ (FlagEventBatch | FlagEventAttributes | FlagEventCompressed),
		BaseOffset: 100, SkippedOffsets: 2,
		Publisher: []byte("user:ann"), Count: 2}
	e.Records = AppendTimedRecord(e.Records, 1700000000000001, []byte("hello"))
	e.Records = AppendTimedRecord(e.Records, 1700000000000002, nil)
	return e
}

// eventsWithAttributes returns events that have timestamps and attributes.
func eventsWithAttributes() *Events {
	e := &Events{Flags: EventsHeadFlags | FlagEventTimestamps | FlagEventAttributes, BaseOffset: 7, Count: 2}
	for r := range record.All(recordsWithAttributes()) {
		e.Records = AppendTimedRecord(e.Records, 1700000000000001, r)
	}
	return e
}

// recordsWithAttributes returns two records. The second has an empty key and a header.
func recordsWithAttributes() []byte {
	headers, err := record.AddHeader(nil, "trace", "7")
	if err != nil {
		panic(err)
	}
	return record.AppendWithAttributes(record.AppendWithAttributes(nil, "", false, nil, []byte("hello")), "", true, headers, nil)
}

func TestEventsRejectsTruncatedBody(t *testing.T) {
	plain := &Events{Flags: FlagEventBatchShared, Count: 2, Records: recordsOf("hello", "x")}
	for _, e := range []*Events{sampleEvents(), plain, eventsWithAttributes()} {
		body := AppendEvents(nil, e)[HeaderBytes:]
		for n := range len(body) {
			if err := new(Events).Parse(e.Flags, body[:n:n]); !errors.Is(err, ErrMalformed) {
				t.Errorf("flags %v, %d bytes of %d: %v", e.Flags, n, len(body), err)
			}
		}
		var got Events
		if err := got.Parse(e.Flags, append(body, "trailing"...)); err != nil {
			t.Fatal(err)
		}
		checkEqual(t, got, *e)
	}
}

func TestEventsErrors(t *testing.T) {
	e := sampleEvents()
	body := AppendEvents(nil, e)[HeaderBytes:]
	for _, flags := range []Flags{0, FlagPublishBatch, 0x0006, 0x0804, 0x8014, e.Flags | FlagPublishAck} {
		if err := new(Events).Parse(flags, body); !errors.Is(err, ErrMalformed) {
			t.Errorf("flags %#04x: %v", uint16(flags), err)
		}
	}
	last := &Events{Flags: EventsHeadFlags, BaseOffset: math.MaxUint64 - 1, Count: 1, Records: recordsOf("x")}
	if err := new(Events).Parse(last.Flags, AppendEvents(nil, last)[HeaderBytes:]); err != nil {
		t.Errorf("the last event: %v", err)
	}
	last.Count, last.Records = 2, recordsOf("x", "y")
	if err := new(Events).Parse(last.Flags, AppendEvents(nil, last)[HeaderBytes:]); !errors.Is(err, ErrMalformed) {
		t.Errorf("an event beyond the last offset: %v", err)
	}
	e.Publisher = []byte("\xff")
	if err := new(Events).Parse(e.Flags, AppendEvents(nil, e)[HeaderBytes:]); !errors.Is(err, ErrMalformed) {
		t.Errorf("publisher that is not UTF-8: %v", err)
	}
	// The body has space for two 4-byte length prefixes, but not for two 12-byte prefixes with
	// timestamps.
	timed := &Events{Flags: FlagEventBatchShared | FlagEventTimestamps, Count: 2, Records: make([]byte, 16)}
	if err := new(Events).Parse(timed.Flags, AppendEvents(nil, timed)[HeaderBytes:]); !errors.Is(err, ErrMalformed) {
		t.Errorf("timed events: %v", err)
	}
}

func TestAppendEventsOmitsZeroSkipped(t *testing.T) {
	e := &Events{Flags: EventsHeadFlags | FlagEventSkipped, BaseOffset: 1, Count: 1, Records: recordsOf("x")}
	frame := AppendEvents(nil, e)
	h, err := ParseHeader(frame)
	if err != nil || h.Flags != EventsHeadFlags || len(frame) != e.FrameBytes() {
		t.Errorf("header %+v, %v, %d bytes, FrameBytes %d", h, err, len(frame), e.FrameBytes())
	}
}

func TestAppendEventsPanics(t *testing.T) {
	for name, change := range map[string]func(*Events){
		"subscription id layout":  func(e *Events) { e.Flags = FlagEventBatch },
		"no layout":               func(e *Events) { e.Flags = FlagEventOffsets },
		"skipped without offsets": func(e *Events) { e.Flags &^= FlagEventOffsets },
		"publisher too long":      func(e *Events) { e.Publisher = []byte(strings.Repeat("p", MaxPublisherBytes+1)) },
	} {
		e := sampleEvents()
		change(e)
		checkPanics(t, name, func() { AppendEvents(nil, e) })
	}
}

func TestEventsAllStopsOnBreak(t *testing.T) {
	for e := range sampleEvents().All() {
		if e.Offset != 100 || string(e.Payload) != "hello" || e.TimestampMicros != 1700000000000001 {
			t.Errorf("first event %+v", e)
		}
		break
	}
	broken := &Events{Flags: EventsHeadFlags | FlagEventTimestamps, Count: 1, Records: make([]byte, 9)}
	for e := range broken.All() {
		t.Errorf("unvalidated records yielded %+v", e)
	}
}

// EventRecord is one record of an event frame.
type EventRecord struct {
	Offset          record.Offset // index within the frame if the frame has no offsets
	TimestampMicros uint64        // append time in microseconds since 1970; 0 without FlagEventTimestamps
	Payload         []byte        // aliases Events.Records
}

// All iterates over the events of a parsed frame, with or without timestamps. The payloads alias
// e.Records.
func (e *Events) All() iter.Seq[EventRecord] {
	return func(yield func(EventRecord) bool) {
		records, timed := e.Records, e.Flags&FlagEventTimestamps != 0
		for offset := e.BaseOffset; len(records) > 0; offset++ {
			event := EventRecord{Offset: offset}
			if timed && len(records) >= timestampBytes {
				event.TimestampMicros = binary.BigEndian.Uint64(records)
				records = records[timestampBytes:]
			}
			event.Payload, records = record.Next(records)
			if event.Payload == nil || !yield(event) {
				return
			}
		}
	}
}
