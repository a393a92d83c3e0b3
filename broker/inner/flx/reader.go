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

// carriedBytes is how much of an unfinished frame a stream keeps between reads without a chunk.
const carriedBytes = 4 << 10

// A frameReader reads a stream into memory chunks, splits the bytes into frames, and passes each
// frame to its handler. It runs on the stream's reader goroutine.
type frameReader struct {
	stream *clientStream

	carry      []byte // start of an incomplete frame, kept while the reader holds no chunk
	frameTimer frameTimer
	heartbeats bool // the client sends heartbeat frames
}

// readFrames reads frames until the stream is over.
func (fr *frameReader) readFrames() error {
	st := fr.stream
	var (
		c    *flow.Chunk
		have int // c.Buf[:have] has not been parsed
		upTo int // end of the part of c.Buf that is read into
		size = flow.MinChunkBytes
		part = &fr.frameTimer
	)
	defer func() {
		part.stop()
		if part.timer != nil {
			part.timer.Stop()
		}
		if c != nil {
			c.Release()
		}
	}()
	for {
		if st.drained.Load() && !st.pending.keepsStreamOpen() {
			return errEndStream
		}
		if c == nil {
			// At a frame boundary, or within the carried start of a frame: whoever waits here holds no chunk.
			st.session.Throttle(st.stop)
			err := st.pending.awaitCapacity()
			if err == nil {
				err = fr.peek()
			}
			if err != nil {
				return fr.endError(err, len(fr.carry))
			}
			if c, err = fr.borrowChunk(size); err != nil {
				return err
			}
			if c == nil {
				continue
			}
			upTo = min(len(c.Buf), flow.MaxReadChunkBytes) // until it is known what begins here
			have = copy(c.Buf, fr.carry)
			fr.carry = fr.carry[:0]
		}
		n, readErr := st.recv.Read(c.Buf[have:upTo])
		have += n
		part.arrived(n, have)
		rest, need, err := fr.parseFrames(c, c.Buf[:have])
		st.outbox.flush()
		if err != nil {
			return err
		}
		if readErr != nil {
			if part.late.Load() {
				fr.carry = append(fr.carry[:0], rest[:min(len(rest), carriedBytes)]...)
				c.Release() // the peer may be as slow to read
				c = nil
				return fr.rejectSlowFrame(fr.carry)
			}
			return fr.endError(readErr, len(rest))
		}
		size = nextSize(size, have, need)
		throttled := st.session.NeedsThrottle() || st.pending.atLimit()
		fits := len(rest) > 0 && need <= len(c.Buf) && c.Exclusive()
		switch {
		case len(rest) <= carriedBytes && (throttled || !fits && need <= flow.MaxReadChunkBytes):
			part.stop()
			fr.carry = append(fr.carry[:0], rest...)
			c.Release()
			c = nil
			continue
		case fits:
			have = len(rest)
			if &rest[0] != &c.Buf[0] { // else it is a large frame that arrives in many reads
				copy(c.Buf, rest)
			}
		default:
			next := fr.tryBorrowChunk(size)
			if next != nil {
				have = copy(next.Buf, rest)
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
				part.stop()
				continue
			}
			have = copy(c.Buf, fr.carry)
			fr.carry = nil
		}
		upTo = len(c.Buf)
		if throttled || need > flow.MaxReadChunkBytes {
			// To the end of the frame: there a stream can be throttled, and what comes behind a large one would have to
			// be copied out of its chunk, which goes with it.
			upTo = need
		}
		fr.startFrameTimer(need)
	}
}

// peek waits for a byte.
func (fr *frameReader) peek() error {
	var one [1]byte
	_, err := fr.stream.recv.Peek(one[:])
	return err
}

// nextSize returns the size of the next chunk, after a read that filled have bytes of one: larger when it was full,
// smaller when it was nearly empty, and never too small for the frame that has begun, which needs need bytes.
func nextSize(size, have, need int) int {
	switch {
	case have >= size && size < flow.MaxReadChunkBytes:
		size = min(2*size, flow.MaxReadChunkBytes) // larger chunks are for large frames and have a bound of their own
	case have < size/4 && size > flow.MinChunkBytes:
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
	return c.server.chunks.Borrow(c.transport.Context(), c.budgets(), size)
}

// tryBorrowChunk returns a chunk, nil when there is no room for one now.
func (fr *frameReader) tryBorrowChunk(size int) *flow.Chunk {
	return fr.stream.conn.server.chunks.TryBorrow(fr.stream.conn.budgets(), size)
}

// budgets returns what the connection's chunks are charged to.
func (c *conn) budgets() flow.Budgets {
	return flow.Budgets{Conn: c.bytes, Huge: c.server.huge, Large: c.server.large, All: c.server.bytes}
}

// A frameTimer ends a stream that keeps part of a frame in a chunk for too long, which is memory that others wait for.
// The stream's reader owns it; checkFrameProgress runs beside it.
type frameTimer struct {
	timer *time.Timer  // nil until it is needed
	need  atomic.Int64 // bytes of the frame it runs for; 0 when it does not run
	until atomic.Int64 // end of that frame's time, on the clock of the loops
	read  atomic.Int64 // bytes that the stream has read
	seen  atomic.Int64 // of them, when the frame began or was last checked
	late  atomic.Bool  // the frame was given up
}

const (
	// slowestFrame is the rate in bytes per second below which a frame that has begun is given up, once
	// Limits.FrameTimeout has passed, or at the next check when others wait for its memory.
	slowestFrame = 64 << 10
	// partCheck is the time between two checks of a frame that has begun: longer than a path that loses packets is
	// silent.
	partCheck = 5 * time.Second
)

// startFrameTimer bounds the time that a frame of need bytes takes to arrive.
func (fr *frameReader) startFrameTimer(need int) {
	p := &fr.frameTimer
	if p.need.Load() != 0 {
		return
	}
	limit := fr.stream.conn.server.limits.Load().FrameTimeout
	p.until.Store(int64(fr.stream.conn.server.group.NowOffCore() + limit + time.Duration(need)*time.Second/slowestFrame))
	p.seen.Store(p.read.Load())
	if p.timer == nil {
		p.timer = time.AfterFunc(min(partCheck, limit), fr.checkFrameProgress)
	} else {
		p.timer.Reset(min(partCheck, limit))
	}
	p.need.Store(int64(need))
}

// arrived notes n bytes, with which there are have of the frame. A whole one may wait for its place without a bound.
func (p *frameTimer) arrived(n, have int) {
	p.read.Add(int64(n))
	if need := p.need.Load(); need != 0 && int64(have) >= need {
		p.stop()
	}
}

func (p *frameTimer) stop() { p.need.Store(0) } // a check that comes later does nothing

// checkFrameProgress ends the reading when the frame that has begun is too slow.
func (fr *frameReader) checkFrameProgress() {
	st := fr.stream
	p, server := &fr.frameTimer, st.conn.server
	need := p.need.Load()
	if need == 0 {
		return
	}
	pause := min(partCheck, server.limits.Load().FrameTimeout)
	read := p.read.Load()
	slow := read-p.seen.Swap(read) < int64(slowestFrame*pause/time.Second)
	budgets := st.conn.budgets()
	if int64(server.group.NowOffCore()) < p.until.Load() && !(slow && budgets.HasWaiters(need)) {
		p.timer.Reset(pause)
		return
	}
	p.late.Store(true)
	st.recv.CancelRead()
}

// rejectSlowFrame answers the frame that begins with part and was given up, and ends the stream.
func (fr *frameReader) rejectSlowFrame(part []byte) error {
	st := fr.stream
	const why = "the rest of a frame did not come in time, and nothing of it was kept; send smaller ones"
	st.conn.server.counts.slowFrames.Add(1)
	st.conn.warn(netio.LogSlowFrame, why)
	if len(part) < wire.HeaderBytes {
		return errEndStream
	}
	if h, err := wire.ParseHeader(part[:wire.HeaderBytes]); err == nil && h.Flags.Has(wire.FlagPublishBatch) {
		st.publishes.rejectFrame(h.Flags, part[wire.HeaderBytes:], why)
	} else {
		st.outbox.reject(wire.CodeInvalidRequest, why)
	}
	return errEndStream
}

// endError turns a read error into the stream's end. left are the bytes of an unfinished frame.
func (fr *frameReader) endError(err error, left int) error {
	if fr.stream.drained.Load() && isTimeout(err) {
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
		if fr.heartbeats && h.IsHeartbeat() {
			continue
		}
		kind := h.Flags.Kind()
		if kind == wire.FrameCall && !st.features.Has(wire.FeatureCalls) ||
			kind == wire.FrameConsumer && !st.features.Has(wire.FeatureConsumers) ||
			kind == wire.FramePublish && h.Flags.Has(wire.FlagPublishShard) && !st.features.Has(wire.FeatureNamedShard) {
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
	fr.stream.conn.server.counts.malformed.Add(1)
	fr.stream.conn.warn(netio.LogMalformedFrame, "%v", err)
}

func (fr *frameReader) reportOversized(h wire.Header) {
	fr.stream.conn.server.counts.oversized.Add(1)
	fr.stream.conn.warn(netio.LogOversizedFrame, "a frame of %d bytes", h.Length)
}

// rejectUnknownFlags refuses a whole frame of a kind that the broker does not take.
func (fr *frameReader) rejectUnknownFlags(h wire.Header, body []byte) error {
	st := fr.stream
	st.conn.server.counts.unknownFlags.Add(1)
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
