package connection

import (
	"context"
	"encoding/binary"
	"fmt"
	"math"

	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/netio"
	"felix/netio/flow"
)

const (
	// maxRequestBytes limits a request of any API. It is the default of Kafka's socket.request.max.bytes,
	// which clients assume. Only Produce can be that large, because it is read one batch at a time.
	maxRequestBytes = 100 << 20
	// MaxDecodedRequestBytes limits a request that kmsg decodes as a whole.
	MaxDecodedRequestBytes = 1 << 20
	// MaxRequestEntries limits the array elements and tagged fields of such a request together, and
	// maxPreauthEntries those of a request that needs no session.
	MaxRequestEntries, maxPreauthEntries = 1 << 15, 64
	// MaxStringBytes limits a string as Kafka does, also in the versions that could encode a longer string.
	MaxStringBytes = math.MaxInt16

	// FixedHeaderBytes is the size of the API key, the version and the correlation ID.
	FixedHeaderBytes = 8
	// maxClientIDBytes limits the part of a client ID that the broker keeps.
	maxClientIDBytes = 255
)

// A Request is a Kafka request whose header has been read. Its handler reads the body from the connection with the
// methods below, so a large body needs no buffer of its own size. The connection discards the part of the body that
// the handler has not read. A request is valid until its handler returns.
type Request struct {
	socket    *Socket
	client    *Client
	Resources *Resources
	Responses *ResponseQueue
	ChunkPool *flow.ChunkPool

	responseHeader
	API       *API // nil for ApiVersions of an unsupported version
	Version   int16
	Flexible  bool // the version uses compact lengths and tagged fields
	Remaining int  // bytes that have not been read
	// Body is not nil after BufferBody. Its last bytes are then the bytes that have not been read.
	Body []byte
	// entryCount is the running total of CountEntries.
	entryCount int

	Scratch [maxClientIDBytes]byte
}

// ReadHeader waits for the next request and reads its header.
func (r *Request) ReadHeader() (err error) {
	r.Remaining, err = r.ReadSize()
	if err != nil {
		return err
	}
	return r.ParseHeader()
}

// ParseHeader reads the header that follows the size of a request.
func (r *Request) ParseHeader() error {
	fixed := r.Scratch[:FixedHeaderBytes]
	if err := r.ReadFull(fixed); err != nil {
		return err
	}
	key := kmsg.Key(binary.BigEndian.Uint16(fixed))
	r.Version = int16(binary.BigEndian.Uint16(fixed[2:]))
	r.responseHeader = responseHeader{correlationID: int32(binary.BigEndian.Uint32(fixed[4:]))}
	r.API = r.socket.port.APIs[key]
	switch {
	case r.API != nil && r.API.minVersion <= r.Version && r.Version <= r.API.maxVersion:
	case key == kmsg.ApiVersions:
		r.API = nil
		return nil
	default:
		return Malformedf("version %d of the API %s (key %d) is not supported", r.Version, key.Name(), key)
	}
	r.Flexible = r.Version >= r.API.firstFlexibleVersion
	r.hasTags = r.Flexible && key != kmsg.ApiVersions
	if err := r.readClientID(); err != nil {
		return err
	}
	return r.SkipTags()
}

// ReadSize waits for the next request and returns its size in bytes.
func (r *Request) ReadSize() (int, error) {
	if _, err := r.socket.Reader.Peek(1); err != nil {
		return 0, err
	}
	prefix := r.Scratch[:4]
	if err := r.socket.readFull(prefix, 0); err != nil {
		return 0, err
	}
	size := int64(binary.BigEndian.Uint32(prefix))
	switch {
	case size <= maxRequestBytes:
		return int(size), nil
	case prefix[0] == tlsHandshakeRecord && !r.socket.port.UseTLS:
		return 0, Malformedf("the client uses TLS, but kafka_tls is false; set its security.protocol to PLAINTEXT")
	}
	message := fmt.Sprintf("a request has %d bytes; the limit is %d", size, maxRequestBytes)
	return 0, &ProtocolError{netio.LogOversizedFrame, message}
}

// tlsHandshakeRecord is the first byte that a TLS client sends (RFC 8446, section 5.1).
const tlsHandshakeRecord = 22

// readClientID reads the client ID into Client.ID. It allocates only if the ID has changed.
func (r *Request) readClientID() error {
	if err := r.ReadFull(r.Scratch[:2]); err != nil {
		return err
	}
	length := max(int(int16(binary.BigEndian.Uint16(r.Scratch[:]))), 0) // -1 means null
	id := r.Scratch[:min(length, maxClientIDBytes)]
	if err := r.ReadFull(id); err != nil {
		return err
	}
	if string(id) != r.client.ID {
		r.client.ID = string(id)
	}
	return r.Discard(length - len(id))
}

// consume subtracts n bytes from the rest of the request, or returns an error if it has fewer.
func (r *Request) consume(n int) error {
	if n < 0 || n > r.Remaining {
		return Malformedf("a request declares a field of %d bytes, but only %d bytes remain", n, r.Remaining)
	}
	r.Remaining -= n
	return nil
}

// ReadFull fills b with the next bytes of the request. It is meant for small fields. The caller must not hold a chunk
// that it can release only after further input, because a client that stalls here is not detected as holding memory.
func (r *Request) ReadFull(b []byte) error {
	if r.Body != nil {
		field, err := r.TakeBuffered(len(b))
		copy(b, field)
		return err
	}
	if err := r.consume(len(b)); err != nil {
		return err
	}
	return r.socket.readFull(b, 0)
}

// ReadByte implements io.ByteReader.
func (r *Request) ReadByte() (byte, error) {
	err := r.ReadFull(r.Scratch[:1])
	return r.Scratch[0], err
}

// readUvarint reads an unsigned variable-length integer of at most 31 bits.
func (r *Request) readUvarint() (int, error) {
	var value int64
	for shift := 0; shift < 35; shift += 7 {
		b, err := r.ReadByte()
		if err != nil {
			return 0, err
		}
		value |= int64(b&0x7f) << shift
		if b < 0x80 && value < 1<<31 {
			return int(value), nil
		}
	}
	return 0, Malformedf("a request has a variable-length integer that exceeds 31 bits")
}

// maxTags limits the tagged fields that SkipTags accepts in one place. No API defines more than a few.
const maxTags = 64

// minNestedEntryBytes is the size of the content of a tagged field that counts as one entry. The content may be a
// structure with further tagged fields.
const minNestedEntryBytes = 4

// SkipTags discards the tagged fields that come next, if the request's version has them.
func (r *Request) SkipTags() error {
	if !r.Flexible {
		return nil
	}
	count, err := r.readUvarint()
	if err != nil {
		return err
	}
	if count > maxTags {
		return Malformedf("a request has %d tagged fields in one place; the limit is %d", count, maxTags)
	}
	for range count {
		if _, err := r.readUvarint(); err != nil {
			return err
		}
		size, err := r.readUvarint()
		if err != nil {
			return err
		}
		if err := r.Discard(size); err != nil {
			return err
		}
		r.entryCount += 1 + size/minNestedEntryBytes
	}
	return nil
}

// Discard skips the next n bytes of the request.
func (r *Request) Discard(n int) error {
	if err := r.consume(n); err != nil || n == 0 || r.Body != nil {
		return err
	}
	return r.socket.discard(n)
}

// ReadChunk reads the next n bytes of the request into the start of a chunk, which the caller must release.
// It blocks until the connection's share of the request budget allows the chunk. The connection must have
// authenticated.
func (r *Request) ReadChunk(ctx context.Context, n int) (*flow.Chunk, error) {
	if err := r.consume(n); err != nil {
		return nil, err
	}
	chunk, err := r.ChunkPool.Borrow(ctx, r.client.Shares.Requests, n)
	if err != nil {
		return nil, err
	}
	if err := r.socket.readFull(chunk.Buf[:n], len(chunk.Buf)); err != nil {
		chunk.Release()
		return nil, err
	}
	return chunk, nil
}

// OversizedError returns the error for a request whose body exceeds limit bytes.
func (r *Request) OversizedError(limit int) error {
	message := fmt.Sprintf("a %s request has %d bytes; the limit is %d", r.API.Key.Name(), r.Remaining, limit)
	return &ProtocolError{netio.LogOversizedFrame, message}
}

// Decode reads the whole body and decodes it into message, which does not refer to a pooled buffer
// afterwards. It blocks until the tenant has the resources for the request, which the connection then holds
// until Resources.Release. The connection must have no responses pending.
func (r *Request) Decode(ctx context.Context, message kmsg.Request) error {
	size := r.Remaining
	if size > MaxDecodedRequestBytes {
		return r.OversizedError(MaxDecodedRequestBytes)
	}
	message.SetVersion(r.Version)
	if r.API.BeforeAuth {
		return r.decodeBeforeAuth(message)
	}
	if err := r.client.AwaitMemory(ctx); err != nil {
		return err
	}
	chunk, err := r.ReadChunk(ctx, size)
	if err != nil {
		return err
	}
	// The body is copied out of the chunk, so that no request waits for one budget while it holds another.
	r.Resources.ChargeMemory(size)
	body := append([]byte{}, chunk.Buf[:size]...)
	chunk.Release()
	entryCount, err := r.CountEntries(body, MaxRequestEntries)
	if err != nil {
		return err
	}
	// A large fetch is exempt, because it would block other expensive requests while it waits for records.
	isFetch := r.API.Key == kmsg.Fetch || r.API.Key == kmsg.ShareFetch
	if r.API.IsExpensive || entryCount > maxCheapEntries && !isFetch {
		if err := r.Resources.beginExpensiveRequest(ctx); err != nil {
			return err
		}
	}
	// The reservation delays the requests of a tenant whose responses are unread. It cannot be kept, because the
	// handler may wait for a long time.
	decodedBytes := size + entryCount*EntryBytes // the strings are copied
	if err := r.client.Shares.Responses.Reserve(ctx, int64(decodedBytes)); err != nil {
		return err
	}
	r.client.Shares.Responses.Release(int64(decodedBytes))
	r.Resources.ChargeMemory(decodedBytes)
	if err := r.client.AwaitMemory(ctx); err != nil {
		return err
	}
	return r.decodeBody(message, body)
}

// DecodeAfterResponses waits until the connection has no responses pending, and decodes r.
func (r *Request) DecodeAfterResponses(ctx context.Context, message kmsg.Request) error {
	if err := r.Responses.AwaitIdle(ctx); err != nil {
		return err
	}
	return r.Decode(ctx, message)
}

// decodeBeforeAuth decodes a request that needs no session.
func (r *Request) decodeBeforeAuth(message kmsg.Request) error {
	body, err := r.ReadWithoutBudget()
	if err != nil {
		return err
	}
	if _, err := r.CountEntries(body, maxPreauthEntries); err != nil {
		return err
	}
	return r.decodeBody(message, body)
}

// ReadWithoutBudget reads the rest of a request that is within service.MaxPreauthBytes. While it
// waits, its buffer is charged to the connection itself.
func (r *Request) ReadWithoutBudget() ([]byte, error) {
	size := int64(r.Remaining)
	r.socket.Transport.AddFixedBytes(size)
	defer r.socket.Transport.AddFixedBytes(-size)
	body := make([]byte, size)
	return body, r.ReadFull(body)
}

func (r *Request) decodeBody(message kmsg.Request, body []byte) error {
	if err := message.ReadFrom(body); err != nil {
		return r.decodeError(err)
	}
	return nil
}

func (r *Request) decodeError(cause error) error {
	return Malformedf("cannot decode version %d of a %s request: %v", r.Version, r.API.Key.Name(), cause)
}

// BufferBody reads the rest of the request into a chunk, so that ReadFull, Discard and TakeBuffered no longer
// wait for the client. It blocks as ReadChunk does. The caller must pass the chunk to ReleaseBody.
func (r *Request) BufferBody(ctx context.Context) (*flow.Chunk, error) {
	size := r.Remaining
	chunk, err := r.ReadChunk(ctx, size)
	if err == nil {
		r.Body, r.Remaining = chunk.Buf[:size], size
	}
	return chunk, err
}

// ReleaseBody drops the unread part of a buffered request.
func (r *Request) ReleaseBody(chunk *flow.Chunk) {
	r.Body, r.Remaining = nil, 0
	chunk.Release()
}

// TakeBuffered returns the next n bytes of a buffered request without copying them.
func (r *Request) TakeBuffered(n int) ([]byte, error) {
	start := len(r.Body) - r.Remaining
	if err := r.consume(n); err != nil {
		return nil, err
	}
	return r.Body[start : start+n], nil
}

// ReadLength reads the length of a string, a byte string or an array. The result is negative for null.
// fixedBytes, which is 2 or 4, is the size of the field in versions that are not flexible.
func (r *Request) ReadLength(fixedBytes int) (int, error) {
	if r.Flexible {
		length, err := r.readUvarint()
		return length - 1, err
	}
	err := r.ReadFull(r.Scratch[:fixedBytes])
	if fixedBytes == 2 {
		return int(int16(binary.BigEndian.Uint16(r.Scratch[:]))), err
	}
	return int(int32(binary.BigEndian.Uint32(r.Scratch[:]))), err
}

// A ProtocolError is an invalid request, which closes its connection and is logged.
type ProtocolError struct {
	Cause   netio.LogCause
	message string
}

func (e *ProtocolError) Error() string { return e.message }

// Malformedf returns the error for a request that cannot be parsed or is not allowed at present.
func Malformedf(format string, args ...any) error {
	return &ProtocolError{netio.LogMalformedFrame, fmt.Sprintf(format, args...)}
}
