package kafka

import (
	"context"
	"encoding/binary"

	"felix/netio/flow"
)

// bufferBody reads the rest of the request into a chunk, so that readFull, discard and takeBuffered no longer
// wait for the client. It blocks as readChunk does. The caller must pass the chunk to releaseBody.
func (r *request) bufferBody(ctx context.Context) (*flow.Chunk, error) {
	size := r.remaining
	chunk, err := r.readChunk(ctx, size)
	if err == nil {
		r.body, r.remaining = chunk.Buf[:size], size
	}
	return chunk, err
}

// releaseBody drops the unread part of a buffered request.
func (r *request) releaseBody(chunk *flow.Chunk) {
	r.body, r.remaining = nil, 0
	chunk.Release()
}

// takeBuffered returns the next n bytes of a buffered request without copying them.
func (r *request) takeBuffered(n int) ([]byte, error) {
	start := len(r.body) - r.remaining
	if err := r.consume(n); err != nil {
		return nil, err
	}
	return r.body[start : start+n], nil
}

// readLength reads the length of a string, a byte string or an array. The result is negative for null.
// fixedBytes, which is 2 or 4, is the size of the field in versions that are not flexible.
func (r *request) readLength(fixedBytes int) (int, error) {
	if r.flexible {
		length, err := r.readUvarint()
		return length - 1, err
	}
	err := r.readFull(r.scratch[:fixedBytes])
	if fixedBytes == 2 {
		return int(int16(binary.BigEndian.Uint16(r.scratch[:]))), err
	}
	return int(int32(binary.BigEndian.Uint32(r.scratch[:]))), err
}
