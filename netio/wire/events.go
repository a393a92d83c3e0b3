package wire

import (
	"encoding/binary"
	"fmt"
	"math"
	"slices"
	"unicode/utf8"

	"felix/wal/record"
)

// Events is the body of an event frame, which delivers consecutive records of a shard to a
// subscriber. All subscribers that negotiated the same flags can share an encoded frame. After
// Parse, the slices alias the parsed body.
type Events struct {
	// Flags are the frame's flags, which determine the fields that are present.
	Flags          Flags
	SubscriptionID uint64        // present with the legacy FlagEventBatch, which is only decoded
	BaseOffset     record.Offset // offset of the first event; present with FlagEventOffsets
	// SkippedOffsets is the number of offsets just below BaseOffset that hold no event. It is
	// present with FlagEventSkipped.
	SkippedOffsets uint64
	Publisher      []byte // publisher of all events, in UTF-8; present with FlagEventPublisher

	// Records holds Count events, each encoded as a u32 length and a payload. With
	// FlagEventTimestamps, a u64 append time in Unix microseconds precedes each event. After Parse,
	// Records holds exactly Count complete events and has no spare capacity.
	//
	// With FlagEventCompressed, Records is a compressed section instead. With FlagEventTimestamps too, one
	// append time for all events precedes that section.
	Count   uint32
	Records []byte
}

const (
	// EventsHeadBytes is the number of bytes before the records in a frame with EventsHeadFlags:
	// the frame header, the base offset and the count.
	EventsHeadBytes = HeaderBytes + 8 + 4
	// EventsHeadFlags is the default layout of an event frame: a base offset and no subscription
	// ID.
	EventsHeadFlags = FlagEventBatchShared | FlagEventOffsets
	// MaxPublisherBytes is the maximum length of Events.Publisher.
	MaxPublisherBytes = record.MaxPublisherBytes

	timestampBytes = 8
)

// PutEventsHead turns stored records into an event frame without copying them. It writes the frame
// header, base offset and count into the first EventsHeadBytes bytes of b, which the caller has
// reserved in front of recordBytes bytes of records. flags must be EventsHeadFlags, optionally with
// FlagEventAttributes and FlagEventCompressed. It panics if b is too short.
func PutEventsHead(b []byte, flags Flags, base record.Offset, count uint32, recordBytes int) {
	_ = b[EventsHeadBytes-1]
	PutHeader(b, Header{Flags: flags, Length: frameLength(EventsHeadBytes + recordBytes)})
	binary.BigEndian.PutUint64(b[HeaderBytes:], uint64(base))
	binary.BigEndian.PutUint32(b[HeaderBytes+8:], count)
}

// FrameBytes returns the size of the frame that AppendEvents writes, header included.
func (e *Events) FrameBytes() int {
	flags := e.flagsToEncode()
	n := HeaderBytes + 4 + len(e.Records)
	if flags&FlagEventOffsets != 0 {
		n += 8
	}
	if flags&FlagEventSkipped != 0 {
		n += 8
	}
	if flags&FlagEventPublisher != 0 {
		n += 1 + len(e.Publisher)
	}
	return n
}

// flagsToEncode returns the flags to encode: e.Flags, without FlagEventSkipped if SkippedOffsets is
// 0.
func (e *Events) flagsToEncode() Flags {
	if e.SkippedOffsets == 0 {
		return e.Flags &^ FlagEventSkipped
	}
	return e.Flags
}

// AppendEvents appends e to dst as a complete frame. It allocates only if dst has less than
// e.FrameBytes() of spare capacity.
//
// e.Flags must include FlagEventBatchShared, and Count must match Records. FlagEventSkipped is
// omitted if SkippedOffsets is 0. AppendEvents panics if the flags are invalid or the publisher is
// longer than MaxPublisherBytes.
func AppendEvents(dst []byte, e *Events) []byte {
	flags := e.flagsToEncode()
	if flags.Kind() != FrameEvents || flags.Has(FlagEventBatch) {
		panic(fmt.Sprintf("BUG: wire: AppendEvents with invalid flags %#04x (%s)", uint16(flags), flags))
	}
	dst = AppendHeader(dst, Header{Flags: flags, Length: frameLength(e.FrameBytes())})
	if flags&FlagEventOffsets != 0 {
		dst = binary.BigEndian.AppendUint64(dst, uint64(e.BaseOffset))
	}
	if flags&FlagEventSkipped != 0 {
		dst = binary.BigEndian.AppendUint64(dst, e.SkippedOffsets)
	}
	if flags&FlagEventPublisher != 0 {
		if len(e.Publisher) > MaxPublisherBytes {
			panic(fmt.Sprintf("BUG: wire: publisher of %d bytes exceeds the limit of %d", len(e.Publisher), MaxPublisherBytes))
		}
		dst = append(dst, byte(len(e.Publisher)))
		dst = append(dst, e.Publisher...)
	}
	dst = binary.BigEndian.AppendUint32(dst, e.Count)
	return append(dst, e.Records...)
}

// AppendTimedRecord appends a record to dst in the layout of FlagEventTimestamps. micros is the
// append time in Unix microseconds.
func AppendTimedRecord(dst []byte, micros uint64, payload []byte) []byte {
	dst = binary.BigEndian.AppendUint64(dst, micros)
	return record.Append(dst, payload)
}

// Parse decodes the body of an event frame into e. It validates the whole body without allocating.
// Bytes after the last event are ignored. Errors wrap ErrMalformed and leave the contents of e
// unspecified.
func (e *Events) Parse(flags Flags, body []byte) error {
	*e = Events{Flags: flags}
	if flags.Kind() != FrameEvents {
		return frameKindError(flags, FrameEvents)
	}
	r := binaryReader{unread: body}
	if flags&FlagEventBatch != 0 {
		e.SubscriptionID = r.readUint64("subscription_id")
	}
	if flags&FlagEventOffsets != 0 {
		e.BaseOffset = record.Offset(r.readUint64("base_offset"))
	}
	if flags&FlagEventSkipped != 0 {
		e.SkippedOffsets = r.readUint64("skipped_before")
	}
	if flags&FlagEventPublisher != 0 {
		e.Publisher = r.readBytes8("publisher")
	}
	e.Count = r.readUint32("count")
	if r.truncatedField != "" {
		return r.err()
	}
	if !utf8.Valid(e.Publisher) {
		return fmt.Errorf("%w: publisher %q is not valid UTF-8", ErrMalformed, truncateForError(e.Publisher))
	}
	if uint64(e.BaseOffset) > math.MaxUint64-uint64(e.Count) {
		return fmt.Errorf("%w: %d events at base offset %d overflow the 64-bit offset", ErrMalformed, e.Count, e.BaseOffset)
	}
	if flags&FlagEventCompressed != 0 {
		e.Records = slices.Clip(r.unread)
		return checkCompressed(e.Records, e.Count, e.recordPrefixBytes())
	}
	n, err := record.CheckWithPrefix(r.unread, e.Count, e.recordPrefixBytes())
	if err != nil {
		return err
	}
	e.Records = r.unread[:n:n]
	if flags&FlagEventAttributes != 0 {
		return record.CheckAttributes(e.Records, e.recordPrefixBytes())
	}
	return nil
}

// recordPrefixBytes returns the size of the timestamp before each record, or 0 if there is none.
func (e *Events) recordPrefixBytes() uint64 {
	if e.Flags&FlagEventTimestamps != 0 {
		return timestampBytes
	}
	return 0
}
