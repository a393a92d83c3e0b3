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

// maxPartialFrameBytes is the largest part of an incomplete frame that a reader copies to its own
// buffer, so that it can release its chunk between reads.
const maxPartialFrameBytes = 4 << 10

// A frameReader reads a stream into memory chunks, splits the bytes into frames, and passes each
// frame to its handler. It runs on the stream's reader goroutine.
type frameReader struct {
	stream *clientStream

	partialFrame             []byte // start of an incomplete frame, kept while the reader holds no chunk
	chargedPartialFrameBytes int64  // the capacity of partialFrame that the stream's meter counts
	frameTimer               frameTimer
	chunkInUse               flow.Transfer // the chunk whose frames are being handled; safe for concurrent use
	expectsHeartbeats        bool          // the client sends heartbeat frames

	chunkWait atomic.Pointer[chunkWait] // nil unless the reader is in awaitChunk
}

// readFrames reads and handles frames until the stream ends, and returns the reason.
func (fr *frameReader) readFrames() error {
	st := fr.stream
	var (
		c         *flow.Chunk
		filled    int // c.Buf[:filled] has not been parsed
		readLimit int // the next read fills c.Buf up to this index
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
		fr.partialFrame = nil
		fr.chargePartialFrame()
	}()
	for {
		if st.draining.Load() && !st.pendingRequests.keepsStreamOpen() {
			return errEndStream
		}
		if c == nil {
			// The reader holds no chunk here, so it may block without tying up memory.
			fr.chargePartialFrame()
			st.session.Throttle(st.drainStarted)
			err := st.pendingRequests.awaitCapacity()
			if err == nil {
				err = fr.awaitData()
			}
			timer.stop()
			if err != nil && timer.expired.Load() {
				return fr.rejectSlowFrame(fr.partialFrame)
			}
			if err != nil {
				return fr.translateReadError(err, len(fr.partialFrame))
			}
			c, err = fr.borrowChunk(size)
			if err != nil {
				return err
			}
			if c == nil {
				continue
			}
			// the size of the next frame is not known yet
			readLimit = min(len(c.Buf), flow.MaxReadChunkBytes)
			filled = copy(c.Buf, fr.partialFrame)
			fr.partialFrame = fr.partialFrame[:0]
		}
		n, readErr := st.recv.Read(c.Buf[filled:readLimit])
		filled += n
		timer.recordRead(n, filled)
		fr.chunkInUse.Begin(int64(len(c.Buf)))
		rest, need, err := fr.parseFrames(c, c.Buf[:filled])
		fr.chunkInUse.End()
		st.outbox.flush()
		if err != nil {
			return err
		}
		if readErr != nil {
			if timer.expired.Load() {
				fr.partialFrame = append(fr.partialFrame[:0], rest[:min(len(rest), maxPartialFrameBytes)]...)
				c.Release() // first, because writing the error may block too
				c = nil
				return fr.rejectSlowFrame(fr.partialFrame)
			}
			return fr.translateReadError(readErr, len(rest))
		}
		size = nextChunkSize(size, filled, need)
		throttled := st.session.NeedsThrottle() || st.pendingRequests.atLimit()
		fits := len(rest) > 0 && need <= len(c.Buf) && c.HasSingleReference()
		readAllArrived := filled < readLimit
		switch {
		case len(rest) <= maxPartialFrameBytes && (throttled || readAllArrived || !fits && need <= flow.MaxReadChunkBytes):
			timer.stop()
			if len(rest) > 0 {
				// The start of a large frame reserves no memory for the rest.
				size = min(size, flow.MaxReadChunkBytes)
			}
			if len(rest) > 0 && readAllArrived && !throttled {
				fr.startFrameTimer(need)
			}
			fr.partialFrame = append(fr.partialFrame[:0], rest...)
			c.Release()
			c = nil
			continue
		case fits:
			filled = len(rest)
			if &rest[0] != &c.Buf[0] { // a large frame is already in place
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
			// Release the chunk before waiting for another, because the frame may need the whole
			// budget.
			timer.stop()
			fr.partialFrame = append(fr.partialFrame[:0], rest...)
			fr.chargePartialFrame()
			c.Release()
			c, err = fr.borrowChunk(size)
			if err != nil {
				return err
			}
			if c == nil {
				continue
			}
			filled = copy(c.Buf, fr.partialFrame)
			fr.partialFrame = nil
			fr.chargePartialFrame()
		}
		readLimit = len(c.Buf)
		if throttled || need > flow.MaxReadChunkBytes {
			// Stop reading at the end of this frame. A stream can be throttled only at a frame
			// boundary, and data after a large frame would have to be copied out of that frame's
			// chunk.
			readLimit = need
		}
		fr.startFrameTimer(need)
		if timer.transfer.SizeBytes() == 0 {
			timer.transfer.Begin(int64(len(c.Buf)))
		}
	}
}

// chargePartialFrame updates the stream's meter after partialFrame has grown or shrunk.
func (fr *frameReader) chargePartialFrame() {
	if delta := int64(cap(fr.partialFrame)) - fr.chargedPartialFrameBytes; delta != 0 {
		fr.stream.chargeMemory(flow.MemoryRequests, delta)
		fr.chargedPartialFrameBytes += delta
	}
}

// awaitData blocks until the stream has a byte to read, without consuming it.
func (fr *frameReader) awaitData() error {
	var one [1]byte
	_, err := fr.stream.recv.Peek(one[:])
	return err
}

// nextChunkSize returns the size of the next read buffer. The size doubles if the last read filled
// the current chunk, and halves if it left the chunk nearly empty. The result is at least
// neededBytes, the size of the incomplete frame.
func nextChunkSize(size, filled, neededBytes int) int {
	switch {
	case filled >= size && size < flow.MaxReadChunkBytes:
		size = min(2*size, flow.MaxReadChunkBytes)
	case filled < size/4 && size > flow.MinChunkBytes:
		size /= 2
	}
	return max(min(size, flow.MaxPooledBytes), neededBytes)
}

// borrowChunk blocks until a chunk is available. With Limits.ShedUnacked it may drop the next frame
// instead, and then returns a nil chunk.
func (fr *frameReader) borrowChunk(size int) (*flow.Chunk, error) {
	if c := fr.tryBorrowChunk(size); c != nil {
		return c, nil
	}
	if fr.stream.conn.server.limits.Load().ShedUnacked {
		if shed, err := fr.shedNextFrame(); shed || err != nil {
			return nil, err
		}
	}
	return fr.awaitChunk(size)
}

// tryBorrowChunk returns a chunk without blocking, or nil if the connection's share is exhausted.
func (fr *frameReader) tryBorrowChunk(size int) *flow.Chunk {
	return fr.stream.conn.server.chunkPool.TryBorrow(fr.stream.shares.requests, size)
}

// A frameTimer ends a stream whose incomplete frame occupies a chunk for too long. The stream's
// reader owns it, but checkFrameProgress runs concurrently on the timer's goroutine.
type frameTimer struct {
	timer            *time.Timer   // nil until it is needed
	frameBytes       atomic.Int64  // size of the frame being timed; 0 when stopped
	deadline         atomic.Int64  // for the frame, on the clock of the event loops
	bytesRead        atomic.Int64  // total bytes read from the stream
	bytesAtLastCheck atomic.Int64  // bytesRead at the start of the frame or the last check
	bytesAtLastTick  int64         // owned by unblockStalledFrames
	transfer         flow.Transfer // active while the incomplete frame occupies a chunk
	expired          atomic.Bool   // the frame has timed out
}

const (
	// minFrameBytesPerSecond is the slowest accepted arrival rate of a frame. A slower frame times
	// out after Limits.FrameTimeout, or at the next check if other streams of its connection wait for
	// its memory. Server.endStalledTransfers protects other connections.
	minFrameBytesPerSecond = 64 << 10
	// frameCheckInterval is the time between progress checks of an incomplete frame. It is longer
	// than the pauses that packet loss causes.
	frameCheckInterval = 5 * time.Second
)

// startFrameTimer starts the timeout for an incomplete frame whose total size is frameBytes. It
// does nothing if the timeout is already running.
func (fr *frameReader) startFrameTimer(frameBytes int) {
	p := &fr.frameTimer
	if p.frameBytes.Load() != 0 {
		return
	}
	limit := fr.stream.conn.server.limits.Load().FrameTimeout
	timeout := limit + time.Duration(frameBytes)*time.Second/minFrameBytesPerSecond
	p.deadline.Store(int64(fr.stream.conn.server.coreGroup.NowOffCore() + timeout))
	p.bytesAtLastCheck.Store(p.bytesRead.Load())
	if p.timer == nil {
		p.timer = time.AfterFunc(min(frameCheckInterval, limit), fr.checkFrameProgress)
	} else {
		p.timer.Reset(min(frameCheckInterval, limit))
	}
	p.frameBytes.Store(int64(frameBytes))
}

// recordRead counts a read of n bytes. bufferedBytes is how much of the frame has now arrived. The
// timer stops once the frame is complete, because a complete frame may wait for the publish window
// indefinitely.
func (p *frameTimer) recordRead(n, bufferedBytes int) {
	p.bytesRead.Add(int64(n))
	if need := p.frameBytes.Load(); need != 0 && int64(bufferedBytes) >= need {
		p.stop()
	}
}

// stop makes later checks do nothing.
func (p *frameTimer) stop() {
	p.frameBytes.Store(0)
	p.transfer.End()
}

// checkFrameProgress cancels the stream's read if the incomplete frame is arriving too slowly.
// Otherwise it schedules the next check.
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
	blocksOthers := p.transfer.SizeBytes() > 0 && st.shares.requests.HasWaiters()
	if int64(server.coreGroup.NowOffCore()) < p.deadline.Load() && !(slow && blocksOthers) {
		p.timer.Reset(pause)
		return
	}
	fr.expireFrame()
}

// expireFrame makes the reader reject its incomplete frame and end the stream. It may be called from
// any goroutine.
func (fr *frameReader) expireFrame() {
	fr.frameTimer.expired.Store(true)
	fr.stream.recv.CancelRead()
}

// rejectSlowFrame sends an error for a frame that has timed out, and returns errEndStream.
// framePrefix holds the first bytes of that frame.
func (fr *frameReader) rejectSlowFrame(framePrefix []byte) error {
	st := fr.stream
	const cause = "timed out waiting for the rest of a frame, which was discarded; send smaller frames"
	st.conn.server.counters.slowFrames.Add(1)
	st.conn.warn(netio.LogSlowFrame, cause)
	if len(framePrefix) < wire.HeaderBytes {
		return errEndStream
	}
	if h, err := wire.ParseHeader(framePrefix[:wire.HeaderBytes]); err == nil && h.Flags.Has(wire.FlagPublishBatch) {
		st.publishHandler.rejectFrame(h.Flags, framePrefix[wire.HeaderBytes:], cause)
	} else {
		st.outbox.reject(wire.CodeInvalidRequest, cause)
	}
	return errEndStream
}

// translateReadError converts a read error to the reason why the stream ends. unparsedBytes is
// nonzero if a frame is incomplete, which makes an EOF unexpected.
func (fr *frameReader) translateReadError(err error, unparsedBytes int) error {
	if fr.stream.draining.Load() && isTimeout(err) {
		return errEndStream
	}
	if errors.Is(err, io.EOF) && unparsedBytes > 0 {
		fr.reportMalformed(io.ErrUnexpectedEOF)
		return io.ErrUnexpectedEOF
	}
	return err
}

func isTimeout(err error) bool {
	var timeout interface{ Timeout() bool }
	return errors.As(err, &timeout) && timeout.Timeout()
}

// parseFrames handles every complete frame in b, which is part of c. It returns the unparsed
// remainder, and the length that the remainder must reach before parsing can continue.
func (fr *frameReader) parseFrames(c *flow.Chunk, b []byte) (rest []byte, need int, err error) {
	st := fr.stream
	for {
		h, body, rest, ok, err := wire.SplitFrame(b, uint32(st.conn.server.limits.Load().FrameBytes))
		if err != nil {
			return nil, 0, fr.rejectInvalidHeader(h, b, err)
		}
		if !ok {
			if err := st.authenticator.checkFrameSize(h); err != nil {
				return nil, 0, err
			}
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
			err = st.publishHandler.handleFrame(c, h.Flags, body)
		case wire.FrameMessage:
			err = st.messageHandler.handle(c, body)
		case wire.FrameCall:
			err = st.callHandler.handleFrame(c, body)
		case wire.FrameConsumer:
			err = st.groupHandler.handleSettle(body)
		default:
			err = fr.rejectUnknownFlags(h, body)
		}
		if err != nil {
			return nil, 0, err
		}
	}
}

// rejectInvalidHeader ends a stream after an invalid or oversized frame header h, because the next
// frame boundary cannot be found. b starts with that frame.
func (fr *frameReader) rejectInvalidHeader(h wire.Header, b []byte, err error) error {
	if errors.Is(err, wire.ErrFrameTooLarge) {
		fr.reportOversized(h)
		// The body is never read. A publish is still rejected by its request ID, which arrives with
		// the header unless a packet boundary separates them.
		reason := strings.TrimPrefix(err.Error(), "wire: ")
		if h.Flags.Has(wire.FlagPublishBatch) {
			fr.stream.publishHandler.rejectFrame(h.Flags, b[wire.HeaderBytes:], reason)
		} else {
			fr.stream.outbox.reject(wire.CodeInvalidRequest, reason)
		}
		return errEndStream
	}
	fr.reportMalformed(err)
	return errEndStream
}

// reportMalformed counts a malformed frame and writes a rate-limited log line.
func (fr *frameReader) reportMalformed(err error) {
	fr.stream.conn.server.counters.malformedFrames.Add(1)
	fr.stream.conn.warn(netio.LogMalformedFrame, "%v", err)
}

// reportOversized counts a frame that exceeds the size limit and writes a rate-limited log line.
func (fr *frameReader) reportOversized(h wire.Header) {
	fr.stream.conn.server.counters.oversizedFrames.Add(1)
	fr.stream.conn.warn(netio.LogOversizedFrame, "frame of %d bytes exceeds the size limit", h.Length)
}

// rejectUnknownFlags rejects a complete frame whose flags are unknown or were not negotiated.
func (fr *frameReader) rejectUnknownFlags(h wire.Header, body []byte) error {
	st := fr.stream
	st.conn.server.counters.unknownFlagFrames.Add(1)
	st.conn.warn(netio.LogUnknownFlags, "flags %#04x", uint16(h.Flags))
	if st.send == nil {
		return errEndStream
	}
	reason := fmt.Sprintf("frame flags %#04x are not supported on this stream", uint16(h.Flags))
	if err := h.Flags.Err(); err != nil {
		reason = err.Error()
	}
	if h.Flags.Has(wire.FlagPublishBatch) {
		return st.publishHandler.rejectFrame(h.Flags, body, reason)
	}
	return st.outbox.reject(wire.CodeInvalidRequest, reason)
}
