// Package wire encodes and decodes FLX1, the protocol between clients and brokers.
//
// The package defines the frame header, the flags and features, the binary frame bodies, the JSON
// messages, and the error codes with their retry classes. Package record defines the layout of a
// record. Package wire does no network I/O, reads no clock and keeps no state between calls.
//
// FLX1 predates this implementation and has published Python and Rust clients, called the
// "published clients" in this package. Their bytes must not change. Anything that felix adds to the
// protocol is marked as a "felix extension".
//
// # Threading and ownership
//
// Functions may be called concurrently, but each value may be used by only one goroutine at a time.
// This includes encoding a JSON message, which may write to its fields.
//
// After a binary body is parsed, the byte slices in the result alias the input: they are valid as
// long as the caller keeps the buffer, and the package never writes to them. Strings and all fields
// of JSON messages are copies. Unless documented otherwise, an Append function appends a complete
// frame, including its header, to dst and returns the extended slice.
//
// # Framing
//
// FLX1 runs over QUIC streams or, as a felix extension, over TLS on TCP, where a connection acts as
// a single stream. A stream is a sequence of frames. Integers are unsigned and big-endian.
//
//	offset  type  field
//	0       u32   magic, 0x464C5831 ("FLX1")
//	4       u16   version, 1
//	6       u16   flags, which select the layout of the body
//	8       u32   length of the body in bytes
//	12            body, also called the frame's payload
//
// After a wrong magic number or version, the rest of the stream cannot be trusted. After a
// malformed body, the stream is still at a frame boundary and can continue.
//
// Flags.Kind derives the layout of the body from the flags. A part in brackets is present exactly
// when its flag is set. Strings and keys have a u16 length prefix, and the publisher a u8 prefix.
//
//	message   a JSON object (flags 0)
//	publish   [u64 request ID, u8 ack mode] [u64 producer ID, u64 sequence] [key]
//	          [u32 shard, u32 shard count, u8 routing] tenant, namespace, stream,
//	          u32 count, (u32 length, payload)*
//	ack       u8 status, u64 request ID, message, [u16 code, u8 retry class]
//	          [reason, u64 retry delay in ms] [node ID, address, u64 generation] [u64 offset]
//	events    [u64 subscription ID] [u64 base offset] [u64 skipped offsets] [publisher]
//	          u32 count, ([u64 append time] u32 length, payload)*
//	call      see Call
//	consumer  see AppendSettles and AppendConsumerHeader
//
// Records have the same encoding in a publish frame and in an event frame without timestamps. A
// broker can therefore store and deliver them without re-encoding (see PutEventsHead).
//
// A JSON message is a UTF-8 object whose "type" field selects the struct. Unknown fields are
// ignored, and field order is free. Byte strings are standard base64 with padding. Integers have up
// to 64 bits and are never parsed as floating point. An absent optional field is omitted, and null
// is read as absent. An optional field of a struct either has a Has field beside it, or is omitted
// when it has its zero value.
//
// # Negotiation
//
// Every client stream starts with an Auth message, in which the client offers two bit sets. Flags
// are the binary layouts that it understands. Features are the messages, fields and behaviours that
// it understands. The broker responds with AuthOK, which holds the offered flags that the broker
// implements and the features that the broker advertises. A client that sends no flags receives OK
// instead. Absent flags mean OriginalV1Flags, and absent features mean none.
//
// A client never sends a request whose feature the broker has not advertised. A broker never sends
// a layout, message or field that the client has not offered.
//
// Features are sent as two 32-bit words. The top bit of the first word, FeatureSecondWord, marks
// the presence of the second. A receiver ignores a second word without the marker, and a broker
// sends its second word only to a client that set the marker.
//
// # Felix extensions
//
// The published protocol uses flags 0x0001 to 0x4000, the first feature word, and the low four bits
// of the second word. The extensions are:
//
//   - Flag 0x8000, which the published protocol reserves. Its meaning depends on the other flags:
//     see FlagPublishShard, FlagEventAttributes, FlagCall, FlagConsumer and FlagCache.
//   - All other features of the second word, which are allocated from the top bit downwards, and
//     the fields that they enable. The broker never advertises them to a client that did not offer
//     them.
//   - Call frames, consumer frames, cache frames, heartbeat frames and binary cache events.
//   - The messages StreamList, StreamPage and StreamListWait.
//   - The messages StreamCreate, StreamGrow, StreamDelete, GroupConsume, Deliver,
//     SubscriptionEnded and Goodbye.
//   - The messages NamedRequest, NamedPosition, NamedList and NamedPage.
//   - The TCP transport, and the SessionSecret and ClientName fields of the handshake.
//   - ReasonNoServer, ReasonWrongBroker, ReasonGroupDeleted, ReasonUpgradeRequired and ReasonIncarnationMismatch.
//   - Record attributes.
//
// # Record attributes
//
// A record may have attributes: a key, headers, a producer timestamp and a null value (see
// record.SplitAttributes and record.Meta). They precede the payload inside the record, so code that
// stores, splits, compresses, checksums or resends records preserves them without knowing about them.
// Either every record of a batch has an attribute prefix, if only the byte that marks it as empty, or no
// record has. A single bit distinguishes the two cases:
//
//	publish frame   the top bit of the routing byte, which published clients do not send
//	log             a batch extension without a value
//	event frame     FlagEventAttributes
//	publish_if      the field "attributed"
//
// A record without attributes therefore has no overhead, unless it shares a batch with records that
// have them. An 8-byte key adds 11 bytes, and a batch repeats its key in every record. For a client
// that did not offer FeatureRecordAttributes, the broker re-encodes frames with only the payloads.
//
// The routing key of a publish frame (Publish.Key), which published clients also send, is separate
// from the attributes. Before storing a batch that has no attributes, the broker copies the routing
// key into the attributes of each record.
//
// # Invariants
//
//  1. A declared count or length is checked against the available bytes before it sizes an
//     allocation.
//  2. Parsing a publish, ack, event or call body allocates only for an error, and for the strings
//     and the owner of an ack.
//  3. Parsing a JSON message allocates at most 4 times its length plus 64 KiB. FuzzParseMessage
//     checks this.
//  4. Parsing an encoded value returns the same value. Encoding a parsed value returns the same
//     bytes, except for trailing bytes, an unknown retry class (read as fatal) and a skipped count
//     of 0 in binary bodies, and for field order, white space, nulls and unknown fields in JSON.
//  5. A frame with a flag that is not valid for its kind is rejected. Flags are never masked.
//
// # Limits
//
//	frame body                    MaxFrameBytes (16 MiB) by default; SplitFrame checks the header
//	ack message, reason, node ID  65,535 bytes; longer text is truncated at a character boundary
//	key, name                     65,535 bytes; the caller must check this before encoding
//	publisher of an event frame   255 bytes
//	JSON string                   MaxStringBytes, except for base64 and the field "message"; more are an error
//	fields of a JSON object       64; more are an error
//	JSON nesting                  32 levels; more are an error
//
// # Decisions
//
//   - The package has its own JSON codec, in which each message lists its fields once for both
//     encoding and decoding. Unmarshalling would turn a 16 MiB "payloads" array of empty strings into
//     5.6 million slice headers, about 20 times the input.
//   - The package also has its own scanner. With a pooled jsontext.Decoder in its place, ParseMessage took
//     1.35 times as long for an Auth and 1.25 times for a batch of 64 records (Go 1.27).
//   - The payloads of a JSON batch are decoded into the record layout of a binary publish, so that
//     the broker handles both in the same way.
//   - An optional value is a value and a Has field instead of a pointer. This avoids allocations,
//     and the zero message has the shortest encoding.
//   - A MessageError carries the type and request ID of a malformed message, so that the client can
//     match the rejection to its request.
//   - Attributes are inside the records instead of in a parallel list. Otherwise, all code that
//     splits or joins batches would have to keep two lists aligned.
//
// # Where to start
//
// Read header.go and flags.go, then publish.go. For JSON, read message.go and json_fields.go; the
// message types are in messages_*.go.
package wire
