package client

import (
	"fmt"
	"io"
	"math/bits"
	"sync/atomic"
	"time"

	"felix/core/poison"
	"felix/netio/flow"
	"felix/netio/wire"
)

// A frameStream is a transport stream with a buffered frame reader.
type frameStream struct {
	transportStream
	*frameReader
	meter     sendMeter     // nil if the transport has none
	conn      *conn         // nil only in tests
	idleSince time.Duration // on the client clock; valid for an idle control stream

	monitoredProgress flow.SendProgress // owned by remoteBroker.isUploading
}

func newFrameStream(s transportStream, pool *flow.ChunkPool) *frameStream {
	meter, _ := s.(sendMeter)
	return &frameStream{transportStream: s, frameReader: newFrameReader(s, pool), meter: meter}
}

// A frameReader reads from a stream into pooled chunks and parses frames in place. It never
// overwrites a chunk that has other references, so the application can keep records that point into
// the chunk.
//
//	chunk   [ parsed frames | unparsed data | free space ]
//	                        ^ parsePos      ^ fillPos
//
// A partial frame that does not fit into the rest of its chunk is moved to a new chunk. A
// frameReader is not safe for concurrent use.
type frameReader struct {
	source         io.Reader
	pool           *flow.ChunkPool
	chunk          *flow.Chunk
	parsePos       int
	fillPos        int
	nextChunkBytes int // size of the next chunk to allocate

	// continuedReads counts the reads that have added to an incomplete frame. Any goroutine may load it.
	continuedReads atomic.Uint64
	receivedBytes  *atomic.Uint64 // counts the bytes read, unless it is nil
}

const (
	// maxReadChunkBytes is the size up to which chunks double while reads keep filling them. Chunks
	// start small because most streams have little traffic. For large frames they grow beyond this
	// size, so that at most a quarter of the frames have to be moved.
	maxReadChunkBytes = 256 << 10
	// minReadBytes is the minimum free space for a read. With less space, the reader switches to a
	// new chunk.
	minReadBytes = 512
)

func newFrameReader(r io.Reader, pool *flow.ChunkPool) *frameReader {
	return &frameReader{source: r, pool: pool, nextChunkBytes: flow.MinChunkBytes}
}

// bufferedFrame returns the next complete frame in the buffer, skipping heartbeats. It does not
// block; ok is false if there is no complete frame. body points into the chunk.
func (r *frameReader) bufferedFrame() (h wire.Header, body []byte, ok bool, err error) {
	if r.chunk == nil {
		return h, nil, false, nil
	}
	for {
		h, body, rest, ok, err := wire.SplitFrame(r.chunk.Buf[r.parsePos:r.fillPos], wire.MaxStreamRecordsBytes)
		if ok {
			r.parsePos = r.fillPos - len(rest)
		}
		if !ok || !h.IsHeartbeat() {
			return h, body, ok, err
		}
	}
}

// readFrame blocks until a complete frame is available and returns it. body points into the chunk.
func (r *frameReader) readFrame() (h wire.Header, body []byte, err error) {
	for ok := false; !ok && err == nil; {
		h, body, ok, err = r.bufferedFrame()
		if err == nil && !ok {
			err = r.fillBuffer()
		}
	}
	return h, body, err
}

// readMessage reads and decodes the next frame, which must be a JSON message or a binary cache
// event.
func (r *frameReader) readMessage() (wire.Message, error) {
	h, body, err := r.readFrame()
	switch {
	case err != nil:
		return nil, err
	case h.Flags == 0:
		return wire.ParseMessage(body)
	case h.Flags == wire.EventsHeadFlags:
		m := new(wire.CacheEvent)
		return m, m.ParseFrame(h.Flags, body)
	}
	return nil, fmt.Errorf("expected a message, got a frame with flags %#04x", uint16(h.Flags))
}

// fillBuffer reads once from the stream into the chunk. If the stream has ended, it returns io.EOF
// at a frame boundary and io.ErrUnexpectedEOF within a frame.
func (r *frameReader) fillBuffer() error {
	r.ensureSpace()
	freeSpace := r.chunk.Buf[r.fillPos:]
	n, err := r.source.Read(freeSpace)
	if n > 0 && r.fillPos > r.parsePos {
		r.continuedReads.Add(1)
	}
	r.fillPos += n
	if r.receivedBytes != nil {
		r.receivedBytes.Add(uint64(n))
	}
	if n == len(freeSpace) && r.nextChunkBytes < maxReadChunkBytes {
		r.nextChunkBytes *= 2
	}
	switch {
	case n > 0:
		return nil // the next Read repeats any error
	case err == io.EOF && r.fillPos > r.parsePos:
		return io.ErrUnexpectedEOF
	}
	return err
}

// ensureSpace makes space for the next read, by reusing the current chunk or by moving the unparsed
// data to a new chunk.
func (r *frameReader) ensureSpace() {
	part, size := r.fillPos-r.parsePos, r.nextChunkBytes
	if r.chunk != nil {
		if part < minReadBytes && len(r.chunk.Buf) >= size && r.chunk.HasSingleReference() {
			copy(r.chunk.Buf, r.chunk.Buf[r.parsePos:r.fillPos])
			poison.Fill(r.chunk.Buf[part:r.fillPos])
			r.parsePos, r.fillPos = 0, part
			return
		}
		if h, err := wire.ParseHeader(r.chunk.Buf[r.parsePos:r.fillPos]); err == nil {
			frameBytes := wire.HeaderBytes + int(h.Length)
			if r.parsePos+frameBytes <= len(r.chunk.Buf) || r.parsePos == 0 && r.fillPos < len(r.chunk.Buf) {
				return // the frame fits, or it starts the chunk and space remains
			}
			if want := 1 << bits.Len(uint(4*frameBytes)); want > r.nextChunkBytes {
				r.nextChunkBytes = min(want, flow.MaxPooledBytes)
			}
			// Grow by the bytes received, not the declared length.
			size = max(r.nextChunkBytes, min(frameBytes, 2*part))
		} else if len(r.chunk.Buf)-r.fillPos >= minReadBytes {
			return
		}
	}
	next := r.pool.TryBorrow(nil, size)
	if r.chunk != nil {
		copy(next.Buf, r.chunk.Buf[r.parsePos:r.fillPos])
		r.chunk.Release()
	}
	r.chunk, r.parsePos, r.fillPos = next, 0, part
}

// releaseBuffer releases the reader's reference to its current chunk.
func (r *frameReader) releaseBuffer() {
	if r.chunk != nil {
		r.chunk.Release()
		r.chunk = nil
	}
}
