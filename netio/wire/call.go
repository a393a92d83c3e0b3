package wire

import (
	"encoding/binary"
	"fmt"
	"unicode/utf8"
)

// MaxCallBytes bounds the payload of a request, of a reply and of a failure's text.
const MaxCallBytes = 1 << 20

// CallKind says what a call frame is.
type CallKind uint8

const (
	CallRequest CallKind = 1 // a client asks; the broker hands the request to a client that serves the stream
	CallReply   CallKind = 2 // the answer
	CallFailure CallKind = 3 // why there is none
	CallServe   CallKind = 4 // a client will answer requests
)

// A Call is the body of a frame with FlagCall alone. All slices are views: after Parse of the body, before AppendCall
// of what the caller put there.
//
//	u8 kind, u64 id
//	request, serve  u32 limit, u16 len, tenant, u16 len, namespace, u16 len, stream, payload
//	reply           payload
//	failure         u16 code, u8 retry, u32 retry_after_ms, u16 len, reason, payload
//
// Whoever sends a request or a serve chooses its id, and the answer repeats it. So the broker gives a request an id of
// its own on its way to the client that serves, and leaves the names out.
//
// A serve is answered once no request follows for it: with a failure that says why, or with a reply when the client has
// asked for that by a second serve with the same id and limit 0. The client then replies to what it holds, and ends the
// stream.
type Call struct {
	Kind CallKind
	ID   uint64
	// Limit is how many milliseconds the caller waits for the reply, 0 when it has set no end; or how many unanswered
	// requests a client that serves takes at a time.
	Limit                     uint32
	Tenant, Namespace, Stream []byte // UTF-8

	// Code is 0 when the one who serves the stream has refused in its own words, and Retry does not count.
	Code             Code
	Retry            Retry
	RetryAfterMillis uint32
	Reason           []byte // UTF-8

	Payload []byte // of a failure the text for people
}

// Parse reads the body of a frame with FlagCall. It does not allocate. On an error, which wraps ErrMalformed, c is only
// good to be parsed into again.
func (c *Call) Parse(body []byte) error {
	r := reader{rest: body}
	*c = Call{Kind: CallKind(r.uint8("kind")), ID: r.uint64("id")}
	switch c.Kind {
	case CallRequest, CallServe:
		c.Limit = r.uint32("limit")
		c.Tenant, c.Namespace, c.Stream = r.bytes16("tenant_id"), r.bytes16("namespace"), r.bytes16("stream")
	case CallReply:
	case CallFailure:
		c.Code, c.Retry = Code(r.uint16("code")), Retry(r.uint8("retry")).orFatal()
		c.RetryAfterMillis = r.uint32("retry_after_ms")
		c.Reason = r.bytes16("reason")
	default:
		if r.truncatedField == "" {
			return fmt.Errorf("%w: call of kind %d", ErrMalformed, c.Kind)
		}
	}
	c.Payload = r.rest
	switch {
	case r.truncatedField != "":
		return r.err()
	case !utf8.Valid(c.Tenant) || !utf8.Valid(c.Namespace) || !utf8.Valid(c.Stream) || !utf8.Valid(c.Reason):
		return fmt.Errorf("%w: a text of the call is not UTF-8", ErrMalformed)
	}
	return nil
}

// AppendCall appends the frame for c, header included, to dst. The caller keeps names within MaxNameBytes; one that
// cannot be written panics.
func AppendCall(dst []byte, c *Call) []byte {
	start := len(dst)
	dst = AppendHeader(dst, Header{Flags: FlagCall})
	dst = append(dst, byte(c.Kind))
	dst = binary.BigEndian.AppendUint64(dst, c.ID)
	switch c.Kind {
	case CallRequest, CallServe:
		dst = binary.BigEndian.AppendUint32(dst, c.Limit)
		dst = appendBytes16(dst, "tenant", c.Tenant)
		dst = appendBytes16(dst, "namespace", c.Namespace)
		dst = appendBytes16(dst, "stream", c.Stream)
	case CallFailure:
		dst = binary.BigEndian.AppendUint16(dst, uint16(c.Code))
		dst = append(dst, byte(c.Retry.orFatal()))
		dst = binary.BigEndian.AppendUint32(dst, c.RetryAfterMillis)
		dst = appendBytes16(dst, "reason", c.Reason)
	}
	dst = append(dst, c.Payload...)
	PutHeader(dst[start:], Header{Flags: FlagCall, Length: frameLength(len(dst) - start)})
	return dst
}
