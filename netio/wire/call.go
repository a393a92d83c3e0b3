package wire

import (
	"encoding/binary"
	"fmt"
	"unicode/utf8"

	"felix/wal/record"
)

// MaxCallBytes is the maximum size of Call.Payload in a request, a reply or a failure.
const MaxCallBytes = 1 << 20

// MaxCallHeadersBytes is the maximum encoded size of Call.Headers.
const MaxCallHeadersBytes = 16 << 10

// CheckCallHeaders returns an error if h is invalid or exceeds MaxCallHeadersBytes.
func CheckCallHeaders(h record.Headers) error {
	if len(h) > MaxCallHeadersBytes {
		return fmt.Errorf("headers have %d bytes; the limit is %d", len(h), MaxCallHeadersBytes)
	}
	return h.Validate()
}

// CallKind is the type of a request-reply frame.
type CallKind uint8

const (
	// CallRequest is a request, which the broker forwards to a client that serves the stream.
	CallRequest CallKind = 1
	CallReply   CallKind = 2 // a successful response
	CallFailure CallKind = 3 // an error response
	CallServe   CallKind = 4 // registers the sender to serve the stream's requests
)

// callHasHeaders is the bit of the kind byte that marks a request or reply with headers.
const callHasHeaders = 0x80

// A Call is the body of a request-reply frame (FlagCall), a felix extension. After Parse, its
// slices alias the parsed body. The encoding is a u8 kind and a u64 ID, followed by:
//
//	request, serve  u32 limit, u16 len, tenant, u16 len, namespace, u16 len, stream, payload
//	reply           payload
//	failure         u16 code, u8 retry, u32 retry_after_ms, u16 len, reason, payload
//
// If the kind of a request or reply has the bit 0x80 set, a u16 length and the headers precede the
// payload. This layout requires FeatureCallHeaders.
//
// The sender of a request or serve frame chooses the ID, and the response repeats it. When the
// broker forwards a request to a serving client, it therefore assigns a new ID. It also leaves the
// names empty.
//
// The broker responds to a serve frame only when it will forward no more requests for it. The
// response is a failure with the cause, or a reply if the client unregistered by sending a second
// serve frame with the same ID and a limit of 0. The client then replies to its pending requests
// and closes the stream.
type Call struct {
	Kind CallKind
	ID   uint64
	// Limit is the caller's timeout in milliseconds in a request, where 0 means no timeout. In a
	// serve frame, it is the maximum number of requests in flight to the serving client.
	Limit                     uint32
	Tenant, Namespace, Stream []byte // UTF-8

	// Code, Retry, RetryAfterMillis and Reason describe a failure. If the serving application
	// itself returned the error, Code is 0 and Retry is meaningless.
	Code             Code
	Retry            Retry
	RetryAfterMillis uint32
	Reason           []byte // UTF-8

	// Headers belong to a request or reply, and must pass CheckCallHeaders. AppendCall
	// ignores them in other kinds of frames.
	Headers record.Headers
	Payload []byte // request or reply data, or the human-readable message of a failure
}

// allowsHeaders reports whether a frame of this kind can have headers.
func (k CallKind) allowsHeaders() bool { return k == CallRequest || k == CallReply }

// ContentBytes returns the size of the headers and the payload, which counts against quotas.
func (c *Call) ContentBytes() int { return len(c.Headers) + len(c.Payload) }

// Parse decodes the body of a call frame into c without allocating. Errors wrap ErrMalformed and
// leave the contents of c unspecified.
func (c *Call) Parse(body []byte) error {
	r := binaryReader{unread: body}
	*c = Call{Kind: CallKind(r.readUint8("kind")), ID: r.readUint64("id")}
	hasHeaders := c.Kind&callHasHeaders != 0 && (c.Kind &^ callHasHeaders).allowsHeaders()
	if hasHeaders {
		c.Kind &^= callHasHeaders
	}
	switch c.Kind {
	case CallRequest, CallServe:
		c.Limit = r.readUint32("limit")
		c.Tenant = r.readBytes16("tenant_id")
		c.Namespace = r.readBytes16("namespace")
		c.Stream = r.readBytes16("stream")
	case CallReply:
	case CallFailure:
		c.Code = Code(r.readUint16("code"))
		c.Retry = Retry(r.readUint8("retry")).fatalIfUnknown()
		c.RetryAfterMillis = r.readUint32("retry_after_ms")
		c.Reason = r.readBytes16("reason")
	default:
		if r.truncatedField == "" {
			return fmt.Errorf("%w: unknown call kind %d", ErrMalformed, c.Kind)
		}
	}
	if hasHeaders {
		c.Headers = r.readBytes16("headers")
	}
	c.Payload = r.unread
	switch {
	case r.truncatedField != "":
		return r.err()
	case hasHeaders && len(c.Headers) == 0:
		return fmt.Errorf("%w: call is marked as having headers, but has none", ErrMalformed)
	case !utf8.Valid(c.Tenant) || !utf8.Valid(c.Namespace) || !utf8.Valid(c.Stream) || !utf8.Valid(c.Reason):
		return fmt.Errorf("%w: call tenant, namespace, stream or reason is not valid UTF-8", ErrMalformed)
	}
	if err := CheckCallHeaders(c.Headers); err != nil {
		return fmt.Errorf("%w: call: %w", ErrMalformed, err)
	}
	return nil
}

// AppendCall appends c to dst as a complete frame. The caller must keep the names within
// their limits, and validate the headers. AppendCall panics if a name, the reason or the headers are
// too long to encode.
func AppendCall(dst []byte, c *Call) []byte {
	start := len(dst)
	dst = AppendHeader(dst, Header{Flags: FlagCall})
	kind := c.Kind
	hasHeaders := len(c.Headers) > 0 && kind.allowsHeaders()
	if hasHeaders {
		kind |= callHasHeaders
	}
	dst = append(dst, byte(kind))
	dst = binary.BigEndian.AppendUint64(dst, c.ID)
	switch c.Kind {
	case CallRequest, CallServe:
		dst = binary.BigEndian.AppendUint32(dst, c.Limit)
		dst = appendBytes16(dst, "tenant", c.Tenant)
		dst = appendBytes16(dst, "namespace", c.Namespace)
		dst = appendBytes16(dst, "stream", c.Stream)
	case CallFailure:
		dst = binary.BigEndian.AppendUint16(dst, uint16(c.Code))
		dst = append(dst, byte(c.Retry.fatalIfUnknown()))
		dst = binary.BigEndian.AppendUint32(dst, c.RetryAfterMillis)
		dst = appendBytes16(dst, "reason", c.Reason)
	}
	if hasHeaders {
		dst = appendBytes16(dst, "headers", c.Headers)
	}
	dst = append(dst, c.Payload...)
	PutHeader(dst[start:], Header{Flags: FlagCall, Length: frameLength(len(dst) - start)})
	return dst
}
