package flx

import (
	"errors"
	"fmt"
	"io"
	"strings"
	"sync/atomic"
	"time"

	"felix/netio"
	"felix/netio/flow"
	"felix/netio/wire"
)

// This file reads a stream: bytes become frames in place.

// maxCarryBytes is how much of an unfinished frame a stream keeps between reads without a chunk.
const maxCarryBytes = 4 << 10

// A frameReader reads a stream into memory chunks, splits the bytes into frames, and passes each
// frame to its handler. It runs on the stream's reader goroutine.
type frameReader struct {
	stream *clientStream

	carry             []byte // start of an incomplete frame, kept while the reader holds no chunk
	frameTimer        frameTimer
	expectsHeartbeats bool // the client sends heartbeat frames
}

// readFrames reads frames until the stream is over.
func (fr *frameReader) readFrames() error {
	st := fr.stream
	var (
		c         *flow.Chunk
		filled    int // c.Buf[:have] has not been parsed
		readLimit int // end of the part of c.Buf that is read into
		size      = flow.MinChunkBytes
		timer     = &fr.frameTimer
	)
	defer func() {
		timer.stop()
		if timer.timer != nil {
			timer.timer.Stop()
		}
		if c != nil {
			c.Release()
		}
	}()
	for {
		if st.draining.Load() && !st.pending.keepsStreamOpen() {
			return errEndStream
		}
		if c == nil {
			// At a frame boundary, or within the carried start of a frame: whoever waits here holds no chunk.
			st.session.Throttle(st.drainStarted)
			err := st.pending.awaitCapacity()
			if err == nil {
				err = fr.awaitData()
			}
			if err != nil {
				return fr.translateReadError(err, len(fr.carry))
			}
			if c, err = fr.borrowChunk(size); err != nil {
				return err
			}
			if c == nil {
				continue
			}
			readLimit = min(len(c.Buf), flow.MaxReadChunkBytes) // until it is known what begins here
			filled = copy(c.Buf, fr.carry)
			fr.carry = fr.carry[:0]
		}
		n, readErr := st.recv.Read(c.Buf[filled:readLimit])
		filled += n
		timer.recordRead(n, filled)
		rest, need, err := fr.parseFrames(c, c.Buf[:filled])
		st.outbox.flush()
		if err != nil {
			return err
		}
		if readErr != nil {
			if timer.expired.Load() {
				fr.carry = append(fr.carry[:0], rest[:min(len(rest), maxCarryBytes)]...)
				c.Release() // the peer may be as slow to read
				c = nil
				return fr.rejectSlowFrame(fr.carry)
			}
			return fr.translateReadError(readErr, len(rest))
		}
		size = nextChunkSize(size, filled, need)
		throttled := st.session.NeedsThrottle() || st.pending.atLimit()
		fits := len(rest) > 0 && need <= len(c.Buf) && c.HasSingleReference()
		switch {
		case len(rest) <= maxCarryBytes && (throttled || !fits && need <= flow.MaxReadChunkBytes):
			timer.stop()
			fr.carry = append(fr.carry[:0], rest...)
			c.Release()
			c = nil
			continue
		case fits:
			filled = len(rest)
			if &rest[0] != &c.Buf[0] { // else it is a large frame that arrives in many reads
				copy(c.Buf, rest)
			}
		default:
			next := fr.tryBorrowChunk(size)
			if next != nil {
				filled = copy(next.Buf, rest)
				c.Release()
				c = next
				break
			}
			// Never wait for bytes while holding some: the frame may need the whole budget.
			fr.carry = append(fr.carry[:0], rest...)
			c.Release()
			if c, err = fr.borrowChunk(size); err != nil {
				return err
			}
			if c == nil {
				timer.stop()
				continue
			}
			filled = copy(c.Buf, fr.carry)
			fr.carry = nil
		}
		readLimit = len(c.Buf)
		if throttled || need > flow.MaxReadChunkBytes {
			// To the end of the frame: there a stream can be throttled, and what comes behind a large one would have to
			// be copied out of its chunk, which goes with it.
			readLimit = need
		}
		fr.startFrameTimer(need)
	}
}

// awaitData waits for a byte.
func (fr *frameReader) awaitData() error {
	var one [1]byte
	_, err := fr.stream.recv.Peek(one[:])
	return err
}

// nextChunkSize returns the size of the next chunk, after a read that filled have bytes of one: larger when it was full,
// smaller when it was nearly empty, and never too small for the frame that has begun, which needs need bytes.
func nextChunkSize(size, filled, need int) int {
	switch {
	case filled >= size && size < flow.MaxReadChunkBytes:
		size = min(2*size, flow.MaxReadChunkBytes) // larger chunks are for large frames and have a bound of their own
	case filled < size/4 && size > flow.MinChunkBytes:
		size /= 2
	}
	return max(min(size, flow.MaxPooledBytes), need)
}

// borrowChunk waits for a chunk. It returns nil when it has dropped the next frame instead.
func (fr *frameReader) borrowChunk(size int) (*flow.Chunk, error) {
	c := fr.stream.conn
	if c.server.limits.Load().ShedUnacked {
		if got := fr.tryBorrowChunk(size); got != nil {
			return got, nil
		}
		if shed, err := fr.shedNextFrame(); shed || err != nil {
			return nil, err
		}
	}
	return c.server.chunks.Borrow(c.transport.Context(), c.chunkBudgets(), size)
}

// tryBorrowChunk returns a chunk, nil when there is no room for one now.
func (fr *frameReader) tryBorrowChunk(size int) *flow.Chunk {
	return fr.stream.conn.server.chunks.TryBorrow(fr.stream.conn.chunkBudgets(), size)
}

// chunkBudgets returns what the connection's chunks are charged to.
func (c *conn) chunkBudgets() flow.Budgets {
	return flow.Budgets{Conn: c.ingressBytes, UnpooledChunks: c.server.hugeFrameBytes, LargeChunks: c.server.largeFrameBytes, AllChunks: c.server.ingressBytes}
}

// A frameTimer ends a stream that keeps part of a frame in a chunk for too long, which is memory that others wait for.
// The stream's reader owns it; checkFrameProgress runs beside it.
type frameTimer struct {
	timer            *time.Timer  // nil until it is needed
	frameBytes       atomic.Int64 // bytes of the frame it runs for; 0 when it does not run
	deadline         atomic.Int64 // end of that frame's time, on the clock of the loops
	bytesRead        atomic.Int64 // bytes that the stream has read
	bytesAtLastCheck atomic.Int64 // of them, when the frame began or was last checked
	expired          atomic.Bool  // the frame was given up
}

const (
	// minFrameBytesPerSecond is the rate in bytes per second below which a frame that has begun is given up, once
	// Limits.FrameTimeout has passed, or at the next check when others wait for its memory.
	minFrameBytesPerSecond = 64 << 10
	// frameCheckInterval is the time between two checks of a frame that has begun: longer than a path that loses packets is
	// silent.
	frameCheckInterval = 5 * time.Second
)

// startFrameTimer bounds the time that a frame of need bytes takes to arrive.
func (fr *frameReader) startFrameTimer(need int) {
	p := &fr.frameTimer
	if p.frameBytes.Load() != 0 {
		return
	}
	limit := fr.stream.conn.server.limits.Load().FrameTimeout
	p.deadline.Store(int64(fr.stream.conn.server.group.NowOffCore() + limit + time.Duration(need)*time.Second/minFrameBytesPerSecond))
	p.bytesAtLastCheck.Store(p.bytesRead.Load())
	if p.timer == nil {
		p.timer = time.AfterFunc(min(frameCheckInterval, limit), fr.checkFrameProgress)
	} else {
		p.timer.Reset(min(frameCheckInterval, limit))
	}
	p.frameBytes.Store(int64(need))
}

// recordRead notes n bytes, with which there are have of the frame. A whole one may wait for its place without a bound.
func (p *frameTimer) recordRead(n, filled int) {
	p.bytesRead.Add(int64(n))
	if need := p.frameBytes.Load(); need != 0 && int64(filled) >= need {
		p.stop()
	}
}

func (p *frameTimer) stop() { p.frameBytes.Store(0) } // a check that comes later does nothing

// checkFrameProgress ends the reading when the frame that has begun is too slow.
func (fr *frameReader) checkFrameProgress() {
	st := fr.stream
	p, server := &fr.frameTimer, st.conn.server
	need := p.frameBytes.Load()
	if need == 0 {
		return
	}
	pause := min(frameCheckInterval, server.limits.Load().FrameTimeout)
	read := p.bytesRead.Load()
	slow := read-p.bytesAtLastCheck.Swap(read) < int64(minFrameBytesPerSecond*pause/time.Second)
	budgets := st.conn.chunkBudgets()
	if int64(server.group.NowOffCore()) < p.deadline.Load() && !(slow && budgets.HasWaiters(need)) {
		p.timer.Reset(pause)
		return
	}
	p.expired.Store(true)
	st.recv.CancelRead()
}

// rejectSlowFrame answers the frame that begins with part and was given up, and ends the stream.
func (fr *frameReader) rejectSlowFrame(part []byte) error {
	st := fr.stream
	const cause = "the rest of a frame did not come in time, and nothing of it was kept; send smaller ones"
	st.conn.server.counters.slowFrames.Add(1)
	st.conn.warn(netio.LogSlowFrame, cause)
	if len(part) < wire.HeaderBytes {
		return errEndStream
	}
	if h, err := wire.ParseHeader(part[:wire.HeaderBytes]); err == nil && h.Flags.Has(wire.FlagPublishBatch) {
		st.publishes.rejectFrame(h.Flags, part[wire.HeaderBytes:], cause)
	} else {
		st.outbox.reject(wire.CodeInvalidRequest, cause)
	}
	return errEndStream
}

// translateReadError turns a read error into the stream's end. left are the bytes of an unfinished frame.
func (fr *frameReader) translateReadError(err error, left int) error {
	if fr.stream.draining.Load() && isTimeout(err) {
		return errEndStream
	}
	if errors.Is(err, io.EOF) && left > 0 {
		fr.reportMalformed(io.ErrUnexpectedEOF)
		return io.ErrUnexpectedEOF
	}
	return err
}

func isTimeout(err error) bool {
	var timeout interface{ Timeout() bool }
	return errors.As(err, &timeout) && timeout.Timeout()
}

// parseFrames takes every whole frame from b, which lies in c. rest is what is left, need the bytes that rest must grow to
// before it can be parsed further.
func (fr *frameReader) parseFrames(c *flow.Chunk, b []byte) (rest []byte, need int, err error) {
	st := fr.stream
	for {
		h, body, rest, ok, err := wire.SplitFrame(b, uint32(st.conn.server.limits.Load().FrameBytes))
		if err != nil {
			return nil, 0, fr.rejectUnreadable(h, b, err)
		}
		if !ok {
			return b, wire.HeaderBytes + int(h.Length), nil
		}
		b = rest
		if fr.expectsHeartbeats && h.IsHeartbeat() {
			continue
		}
		kind := h.Flags.Kind()
		if kind == wire.FrameCall && !st.features.Has(wire.FeatureRequestReply) ||
			kind == wire.FrameConsumer && !st.features.Has(wire.FeaturePushConsumers) ||
			kind == wire.FramePublish && h.Flags.Has(wire.FlagPublishShard) && !st.features.Has(wire.FeatureBinaryPublishShard) {
			kind = wire.FrameInvalid
		}
		switch kind {
		case wire.FramePublish:
			err = st.publishes.handleFrame(c, h.Flags, body)
		case wire.FrameMessage:
			err = st.messages.handle(c, body)
		case wire.FrameCall:
			err = st.calls.handleFrame(c, body)
		case wire.FrameConsumer:
			err = st.groups.handleSettle(body)
		default:
			err = fr.rejectUnknownFlags(h, body)
		}
		if err != nil {
			return nil, 0, err
		}
	}
}

// rejectUnreadable ends a stream on which no further frame can be found: b begins with one whose header is h.
func (fr *frameReader) rejectUnreadable(h wire.Header, b []byte, err error) error {
	if errors.Is(err, wire.ErrFrameTooLarge) {
		fr.reportOversized(h)
		// The body is not read, so nothing after it can be. The client still learns the reason: a publish by its id, which
		// comes with the header unless the packet ends between them.
		reason := strings.TrimPrefix(err.Error(), "wire: ")
		if h.Flags.Has(wire.FlagPublishBatch) {
			fr.stream.publishes.rejectFrame(h.Flags, b[wire.HeaderBytes:], reason)
		} else {
			fr.stream.outbox.reject(wire.CodeInvalidRequest, reason)
		}
		return errEndStream
	}
	fr.reportMalformed(err)
	return errEndStream
}

// reportMalformed and sawOversized count what a peer sent, and log it within the bound of its cause.
func (fr *frameReader) reportMalformed(err error) {
	fr.stream.conn.server.counters.malformed.Add(1)
	fr.stream.conn.warn(netio.LogMalformedFrame, "%v", err)
}

func (fr *frameReader) reportOversized(h wire.Header) {
	fr.stream.conn.server.counters.oversized.Add(1)
	fr.stream.conn.warn(netio.LogOversizedFrame, "a frame of %d bytes", h.Length)
}

// rejectUnknownFlags refuses a whole frame of a kind that the broker does not take.
func (fr *frameReader) rejectUnknownFlags(h wire.Header, body []byte) error {
	st := fr.stream
	st.conn.server.counters.unknownFlags.Add(1)
	st.conn.warn(netio.LogUnknownFlags, "flags %#04x", uint16(h.Flags))
	if st.send == nil {
		return errEndStream
	}
	reason := fmt.Sprintf("frame flags %#04x are not taken here", uint16(h.Flags))
	if err := h.Flags.Err(); err != nil {
		reason = err.Error()
	}
	if h.Flags.Has(wire.FlagPublishBatch) {
		return st.publishes.rejectFrame(h.Flags, body, reason)
	}
	return st.outbox.reject(wire.CodeInvalidRequest, reason)
}
