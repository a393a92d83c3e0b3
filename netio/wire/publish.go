package wire

import (
	"encoding/binary"
	"fmt"
	"slices"
	"unicode/utf8"

	"felix/wal/record"
)

// AckMode selects whether the broker acknowledges a publish. AckPerMessage and AckPerBatch behave
// identically: the broker sends a single ack for the frame.
type AckMode uint8

const (
	// AckNone requests no ack. A JSON publish omits the field, and a binary publish omits
	// FlagPublishAcked.
	AckNone       AckMode = 0
	AckPerMessage AckMode = 1
	AckPerBatch   AckMode = 2
)

var ackModeNames = []string{"none", "per_message", "per_batch"}

// String returns the mode's name in JSON messages.
func (m AckMode) String() string { return record.EnumName(ackModeNames, m) }

// ParseAckMode returns the mode with the given JSON name, and false if the name is unknown.
func ParseAckMode(name string) (AckMode, bool) { return record.ParseEnum[AckMode](ackModeNames, name) }

// MaxKeyBytes is the maximum length of the routing key in a binary publish.
const MaxKeyBytes = 1<<16 - 1

// These bits of the encoded routing byte carry Publish.HasAttributes and Publish.IsCompressed.
const hasAttributesBit, isCompressedBit = 0x80, 0x40

// Publish is the body of a binary publish frame: a batch of records for a single shard. After
// Parse, its slices alias the parsed body.
type Publish struct {
	// Flags are the frame's flags, which determine the fields that are present. AppendPublish
	// always adds FlagPublishBatch.
	Flags      Flags
	RequestID  uint64  // present with FlagPublishAcked
	AckMode    AckMode // present with FlagPublishAcked: AckPerMessage or AckPerBatch
	ProducerID uint64  // present with FlagPublishIdempotent
	Sequence   uint64  // present with FlagPublishIdempotent
	Key        []byte  // routing key of the whole batch, possibly empty; present with FlagPublishKeyed

	// The following fields are present with FlagPublishShard. Shard is the target shard and
	// overrides Key. Shards and Routing are the shard count and the algorithm that the client used
	// to choose it.
	Shard, Shards uint32
	Routing       record.Routing
	HasAttributes bool // every record starts with its key and headers (see record.SplitAttributes)
	IsCompressed  bool // Records is a compressed section (see SplitCompressed), whose batch Parse does not validate

	Tenant, Namespace, Stream []byte // UTF-8

	// Records holds Count records, each encoded as a u32 length and a payload. After Parse, it
	// holds exactly Count complete records and has no spare capacity.
	Count   uint32
	Records []byte
}

// Acked reports whether the client expects an ack for this publish.
func (p *Publish) Acked() bool { return p.Flags.Has(FlagPublishAcked) }

// Idempotent reports whether the publish has a ProducerID and a Sequence.
func (p *Publish) Idempotent() bool { return p.Flags.Has(FlagPublishIdempotent) }

// HasShard reports whether the publish has the Shard, Shards and Routing fields.
func (p *Publish) HasShard() bool { return p.Flags.Has(FlagPublishShard) }

// HasKey reports whether the publish has a routing key, which may be empty.
func (p *Publish) HasKey() bool { return p.Flags.Has(FlagPublishKeyed) }

// PublishRequestID returns the request ID of a publish body that has FlagPublishAcked, without
// validating the rest, so that the rejection of a malformed publish can carry its ID. It returns
// false if the body is too short to contain the ID.
func PublishRequestID(body []byte) (uint64, bool) {
	if len(body) < 8 {
		return 0, false
	}
	return binary.BigEndian.Uint64(body), true
}

// Parse decodes the body of a publish frame into p. It validates the whole body, including every
// record length, without allocating. Bytes after the last record are ignored. Errors wrap
// ErrMalformed and leave the contents of p unspecified.
func (p *Publish) Parse(flags Flags, body []byte) error {
	*p = Publish{Flags: flags}
	if flags.Kind() != FramePublish {
		return frameKindError(flags, FramePublish)
	}
	r := binaryReader{unread: body}
	r.readPublishPrefix(p)
	validAckMode := p.AckMode == AckPerMessage || p.AckMode == AckPerBatch
	if flags&FlagPublishAcked != 0 && r.truncatedField == "" && !validAckMode {
		return fmt.Errorf("%w: ack_mode %d, want 1 (per_message) or 2 (per_batch)", ErrMalformed, p.AckMode)
	}
	if r.truncatedField != "" {
		return r.err()
	}
	if !utf8.Valid(p.Tenant) || !utf8.Valid(p.Namespace) || !utf8.Valid(p.Stream) {
		return fmt.Errorf("%w: stream name %q/%q/%q is not valid UTF-8", ErrMalformed,
			truncateForError(p.Tenant), truncateForError(p.Namespace), truncateForError(p.Stream))
	}
	if p.IsCompressed {
		p.Records = slices.Clip(r.unread)
		return checkCompressed(p.Records, p.Count, 0)
	}
	n, err := record.CheckWithPrefix(r.unread, p.Count, 0)
	if err != nil {
		return err
	}
	p.Records = r.unread[:n:n]
	if p.HasAttributes {
		return record.CheckAttributes(p.Records, 0)
	}
	return nil
}

// ParsePublishPrefix decodes the fields that precede the records of a publish frame, so body may be
// incomplete. ok is false if the fields are truncated or flags do not describe a publish. The
// names and Key alias body, and Records is nil.
func ParsePublishPrefix(flags Flags, body []byte) (p Publish, ok bool) {
	p = Publish{Flags: flags}
	r := binaryReader{unread: body}
	r.readPublishPrefix(&p)
	return p, r.truncatedField == "" && flags.Kind() == FramePublish
}

// readPublishPrefix decodes the fields that precede the records into p, according to p.Flags.
func (r *binaryReader) readPublishPrefix(p *Publish) {
	if p.Flags&FlagPublishAcked != 0 {
		p.RequestID = r.readUint64("request_id")
		p.AckMode = AckMode(r.readUint8("ack_mode"))
	}
	if p.Flags&FlagPublishIdempotent != 0 {
		p.ProducerID = r.readUint64("producer_id")
		p.Sequence = r.readUint64("sequence")
	}
	if p.Flags&FlagPublishKeyed != 0 {
		p.Key = r.readBytes16("key")
	}
	if p.Flags&FlagPublishShard != 0 {
		p.Shard = r.readUint32("shard")
		p.Shards = r.readUint32("shards")
		routing := r.readUint8("routing")
		p.Routing = record.Routing(routing &^ (hasAttributesBit | isCompressedBit))
		p.IsCompressed = routing&isCompressedBit != 0
		p.HasAttributes = routing&hasAttributesBit != 0
	}
	p.Tenant = r.readBytes16("tenant_id")
	p.Namespace = r.readBytes16("namespace")
	p.Stream = r.readBytes16("stream")
	p.Count = r.readUint32("count")
}

// FrameBytes returns the size of the frame that AppendPublish writes, header included.
func (p *Publish) FrameBytes() int {
	n := HeaderBytes + 3*2 + len(p.Tenant) + len(p.Namespace) + len(p.Stream) + 4 + len(p.Records)
	if p.Flags&FlagPublishAcked != 0 {
		n += 8 + 1
	}
	if p.Flags&FlagPublishIdempotent != 0 {
		n += 8 + 8
	}
	if p.Flags&FlagPublishKeyed != 0 {
		n += 2 + len(p.Key)
	}
	if p.Flags&FlagPublishShard != 0 {
		n += 4 + 4 + 1
	}
	return n
}

// AppendPublish appends p to dst as a complete frame. It allocates only if dst has less than
// p.FrameBytes() of spare capacity.
//
// The caller must keep the names within their limits, the key within MaxKeyBytes and the frame
// within the peer's size limit, and Count must match Records. AppendPublish panics if the flags are
// invalid or a name or key is too long to encode.
func AppendPublish(dst []byte, p *Publish) []byte {
	flags := p.Flags | FlagPublishBatch
	if flags.Kind() != FramePublish {
		panic(fmt.Sprintf("BUG: wire: AppendPublish with invalid flags %#04x (%s)", uint16(flags), flags))
	}
	dst = AppendHeader(dst, Header{Flags: flags, Length: frameLength(p.FrameBytes())})
	if flags&FlagPublishAcked != 0 {
		dst = binary.BigEndian.AppendUint64(dst, p.RequestID)
		dst = append(dst, byte(p.AckMode))
	}
	if flags&FlagPublishIdempotent != 0 {
		dst = binary.BigEndian.AppendUint64(dst, p.ProducerID)
		dst = binary.BigEndian.AppendUint64(dst, p.Sequence)
	}
	if flags&FlagPublishKeyed != 0 {
		dst = appendBytes16(dst, "key", p.Key)
	}
	if flags&FlagPublishShard != 0 {
		dst = binary.BigEndian.AppendUint32(dst, p.Shard)
		dst = binary.BigEndian.AppendUint32(dst, p.Shards)
		dst = append(dst, byte(p.Routing))
		if p.HasAttributes {
			dst[len(dst)-1] |= hasAttributesBit
		}
		if p.IsCompressed {
			dst[len(dst)-1] |= isCompressedBit
		}
	}
	dst = appendBytes16(dst, "tenant", p.Tenant)
	dst = appendBytes16(dst, "namespace", p.Namespace)
	dst = appendBytes16(dst, "stream", p.Stream)
	dst = binary.BigEndian.AppendUint32(dst, p.Count)
	return append(dst, p.Records...)
}
