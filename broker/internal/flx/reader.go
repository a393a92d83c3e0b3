package flx

import (
	"errors"
	"fmt"
	"io"
	"strings"
	"sync/atomic"
	"time"

	"felix/core/poison"
	"felix/netio"
	"felix/netio/flow"
	"felix/netio/wire"
)

// maxPartialFrameBytes is the largest part of an incomplete frame that a reader copies to its own
// buffer, so that it can release its chunk between reads.
const maxPartialFrameBytes = 4 << 10

// A frameReader reads a stream into memory chunks, splits the bytes into frames, and passes each
// frame to its handler. It runs on the stream's reader goroutine, or on the connection's loop while that
// goroutine waits in lendToLoop.
type frameReader struct {
	stream *clientStream

	chunk      *flow.Chunk        // nil between reads, unless it holds an incomplete frame
	chunkBytes int                // size of the next chunk
	filled     int                // bytes in chunk
	readLimit  int                // the next read fills chunk up to this index
	hasInput   bool               // handleInput has not finished with the last read
	unparsed   []byte             // if hasInput, the part of chunk whose frames have not been handled
	readErr    error              // if hasInput, the error of the last read
	loopStream netio.LoopReadable // the stream's recv; set by lendToLoop
	suitsLoop  bool               // the last frame was of a kind that the loop can handle
	skipBytes  int64              // the unread part of an oversized publish, which precedes the next frame
	peekBuffer [1]byte            // for awaitData, in which a local array would escape to the heap

	partialFrame             []byte // start of an incomplete frame, kept while the reader holds no chunk
	chargedPartialFrameBytes int64  // the capacity of partialFrame that the stream's meter counts
	frameTimer               frameTimer
	chunkInUse               flow.Transfer // the chunk whose frames are being handled; safe for concurrent use
	expectsHeartbeats        bool          // the client sends heartbeat frames

	chunkWait atomic.Pointer[chunkWait] // nil unless the reader is in awaitChunk
}

// readFrames reads and handles frames until the stream ends, and returns the reason.
func (fr *frameReader) readFrames() error {
	fr.chunkBytes = flow.MinChunkBytes
	defer fr.close()
	for {
		fr.lendToLoop()
		if !fr.hasInput {
			if fr.mustStopForDrain() {
				return errEndStream
			}
			if err := fr.read(); err != nil {
				return err
			}
		}
		if fr.hasInput {
			if err := fr.handleInput(); err != nil {
				return err
			}
		}
		if fr.skipBytes > 0 {
			if _, err := io.CopyN(io.Discard, fr.stream.recv, fr.skipBytes); err != nil {
				return fr.translateReadError(err, wire.HeaderBytes)
			}
			fr.skipBytes = 0
		}
	}
}

// mustStopForDrain reports whether the stream is draining and must not be read any further.
func (fr *frameReader) mustStopForDrain() bool {
	return fr.stream.draining.Load() && !fr.stream.pendingRequests.keepsStreamOpen()
}

// close releases the reader's memory and stops its timer.
func (fr *frameReader) close() {
	fr.frameTimer.stop()
	if fr.frameTimer.timer != nil {
		fr.frameTimer.timer.Stop()
	}
	if fr.chunk != nil {
		fr.releaseChunk()
	}
	fr.partialFrame = nil
	fr.chargePartialFrame()
}

// read blocks until it has read into the chunk, which it first borrows if necessary. It leaves hasInput
// unset if it has dropped a frame instead; see borrowChunk.
func (fr *frameReader) read() error {
	st := fr.stream
	if fr.chunk == nil {
		// The reader holds no chunk here, so it may block without tying up memory.
		st.session.Throttle(st.drainStarted)
		if fr.mustStopForDrain() {
			return errEndStream // the drain has ended the pause, which must not admit more than the quota
		}
		err := st.pendingRequests.awaitCapacity()
		if err == nil {
			err = fr.awaitData()
		}
		fr.frameTimer.stop()
		if err != nil && fr.frameTimer.expired.Load() {
			return fr.rejectSlowFrame(fr.partialFrame)
		}
		if err != nil {
			return fr.translateReadError(err, len(fr.partialFrame))
		}
		c, err := fr.borrowChunk(fr.chunkBytes)
		if err != nil || c == nil {
			fr.chargePartialFrame()
			return err
		}
		fr.beginChunk(c)
	}
	fr.recordInput(st.recv.Read(fr.chunk.Buf[fr.filled:fr.readLimit]))
	return nil
}

// beginChunk makes c the reader's chunk, and moves the partial frame into it.
func (fr *frameReader) beginChunk(c *flow.Chunk) {
	fr.chunk = c
	fr.readLimit = min(len(c.Buf), flow.MaxReadChunkBytes) // the size of the next frame is not known yet
	fr.filled = copy(c.Buf, fr.partialFrame)
	fr.partialFrame = fr.partialFrame[:0]
}

func (fr *frameReader) releaseChunk() {
	fr.chunk.Release()
	fr.chunk = nil
	fr.unparsed = nil
}

// recordInput records the result of a read into the chunk.
func (fr *frameReader) recordInput(n int, err error) {
	fr.filled += n
	fr.frameTimer.recordRead(n, fr.filled)
	fr.unparsed = fr.chunk.Buf[:fr.filled]
	fr.readErr = err
	fr.hasInput = true
}

// handleInput handles the frames of the last read, and prepares the next read. On the loop, it returns
// errNeedsGoroutine instead of blocking, and the goroutine then calls it again.
func (fr *frameReader) handleInput() error {
	fr.chunkInUse.Begin(int64(len(fr.chunk.Buf)))
	parse := (*frameReader).parseFrames
	if fr.stream.outbox.loop != nil {
		parse = (*frameReader).parseFramesOnLoop
	}
	rest, need, err := parse(fr, fr.chunk, fr.unparsed)
	fr.chunkInUse.End()
	fr.stream.outbox.flush()
	fr.unparsed = rest
	switch {
	case err != nil:
		return err
	case fr.readErr != nil && fr.frameTimer.expired.Load():
		fr.partialFrame = append(fr.partialFrame[:0], rest[:min(len(rest), maxPartialFrameBytes)]...)
		fr.releaseChunk() // first, because writing the error may block too
		return fr.rejectSlowFrame(fr.partialFrame)
	case fr.readErr != nil:
		return fr.translateReadError(fr.readErr, len(rest))
	}
	if err := fr.keepIncompleteFrame(rest, need); err != nil {
		return err
	}
	fr.hasInput = false
	return nil
}

// keepIncompleteFrame moves rest, the start of a frame of need bytes, to the partial frame or to the
// start of a chunk that is large enough. rest may be empty.
func (fr *frameReader) keepIncompleteFrame(rest []byte, need int) error {
	st, c, timer := fr.stream, fr.chunk, &fr.frameTimer
	fr.chunkBytes = nextChunkSize(fr.chunkBytes, fr.filled, need)
	throttled := fr.isThrottled()
	fits := len(rest) > 0 && need <= len(c.Buf) && c.HasSingleReference()
	readAllArrived := fr.filled < fr.readLimit
	switch {
	case len(rest) <= maxPartialFrameBytes && (throttled || readAllArrived || !fits && need <= flow.MaxReadChunkBytes):
		timer.stop()
		if len(rest) > 0 {
			// The start of a large frame reserves no memory for the rest.
			fr.chunkBytes = min(fr.chunkBytes, flow.MaxReadChunkBytes)
		}
		if len(rest) > 0 && readAllArrived && !throttled {
			fr.startFrameTimer(need)
		}
		fr.savePartialFrame(rest)
		return nil
	case fits:
		fr.filled = len(rest)
		if &rest[0] != &c.Buf[0] { // a large frame is already in place
			copy(c.Buf, rest)
			poison.Fill(c.Buf[len(rest):])
		}
	default:
		if next := fr.tryBorrowChunk(fr.chunkBytes); next != nil {
			fr.filled = copy(next.Buf, rest)
			fr.releaseChunk()
			fr.chunk = next
			break
		}
		if st.outbox.loop != nil {
			return errNeedsGoroutine
		}
		// Release the chunk before waiting for another, because the frame may need the whole budget.
		timer.stop()
		fr.savePartialFrame(rest)
		next, err := fr.borrowChunk(fr.chunkBytes)
		if err != nil || next == nil {
			fr.chargePartialFrame()
			return err
		}
		fr.beginChunk(next)
		fr.partialFrame = nil
		fr.chargePartialFrame()
	}
	fr.readLimit = len(fr.chunk.Buf)
	if throttled || need > flow.MaxReadChunkBytes {
		// Stop reading at the end of this frame. A stream can be throttled only at a frame boundary,
		// and data after a large frame would have to be copied out of that frame's chunk.
		fr.readLimit = need
	}
	fr.startFrameTimer(need)
	if timer.transfer.SizeBytes() == 0 {
		timer.transfer.Begin(int64(len(fr.chunk.Buf)))
	}
	return nil
}

// savePartialFrame copies rest out of the chunk, and releases the chunk.
func (fr *frameReader) savePartialFrame(rest []byte) {
	fr.partialFrame = append(fr.partialFrame[:0], rest...)
	fr.releaseChunk()
	fr.chargePartialFrame()
}

// isThrottled reports whether the reader must pause at the next frame boundary.
func (fr *frameReader) isThrottled() bool {
	return fr.stream.session.NeedsThrottle() || fr.stream.pendingRequests.atLimit()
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
	_, err := fr.stream.recv.Peek(fr.peekBuffer[:])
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
	if fr.stream.conn.server.service.Limits().ShedUnacked {
		if shed, err := fr.shedNextFrame(); shed || err != nil {
			return nil, err
		}
	}
	return fr.awaitChunk(size)
}

// tryBorrowChunk returns a chunk without blocking, or nil if the connection's share is exhausted.
func (fr *frameReader) tryBorrowChunk(size int) *flow.Chunk {
	return fr.stream.conn.server.chunkPool.TryBorrow(fr.stream.shares.Requests, size)
}

// A frameTimer ends a stream whose incomplete frame occupies a chunk for too long. The stream's
// reader owns it, but checkFrameProgress runs concurrently on the timer's goroutine.
type frameTimer struct {
	timer            *time.Timer       // nil until it is needed
	frameBytes       atomic.Int64      // size of the frame being timed; 0 when stopped
	deadline         atomic.Int64      // for the frame, on the clock of the event loops
	bytesRead        atomic.Int64      // total bytes read from the stream
	bytesAtLastCheck atomic.Int64      // bytesRead at the start of the frame or the last check
	progress         flow.ProgressMark // of bytesRead
	bytesAtLastTick  int64             // owned by unblockStalledFrames
	transfer         flow.Transfer     // active while the incomplete frame occupies a chunk
	expired          atomic.Bool       // the frame has timed out
}

const (
	// minFrameBytesPerSecond gives a large frame extra time, in which it may pause. After that time, it
	// needs flow.MinProgressBytes in each Limits.FrameTimeout.
	minFrameBytesPerSecond = 64 << 10
	// A frame that is slower than minBlockingBytesPerSecond times out at the next check if other streams
	// of its connection wait for its memory. Server.endStalledTransfers protects other connections.
	minBlockingBytesPerSecond = 8 << 10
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
	limit := fr.stream.conn.server.service.Limits().FrameTimeout
	timeout := limit + time.Duration(frameBytes)*time.Second/minFrameBytesPerSecond
	p.deadline.Store(int64(fr.stream.conn.server.coreGroup.NowOffCore() + timeout))
	p.bytesAtLastCheck.Store(p.bytesRead.Load())
	p.progress.Reset(p.bytesRead.Load())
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
	now, timeout := server.coreGroup.NowOffCore(), server.service.Limits().FrameTimeout
	pause := min(frameCheckInterval, timeout)
	read := p.bytesRead.Load()
	if deadline := p.deadline.Load(); p.progress.Advance(read) {
		p.deadline.CompareAndSwap(deadline, max(deadline, int64(now+timeout))) // unless the next frame has started
	}
	slow := read-p.bytesAtLastCheck.Swap(read) < int64(minBlockingBytesPerSecond*pause/time.Second)
	blocksOthers := p.transfer.SizeBytes() > 0 && st.shares.Requests.HasWaiters()
	if int64(now) < p.deadline.Load() && !(slow && blocksOthers) {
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
		h, body, rest, ok, err := wire.SplitFrame(b, uint32(st.conn.server.service.Limits().FrameBytes))
		if errors.Is(err, wire.ErrFrameTooLarge) && h.Flags.Has(wire.FlagPublishBatch|wire.FlagPublishAcked) {
			if _, hasID := wire.PublishRequestID(b[wire.HeaderBytes:]); !hasID {
				return b, len(b) + 1, nil
			}
			b, err = fr.skipOversizedPublish(h, b, err)
			if err != nil {
				return nil, 0, err
			}
			continue
		}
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
			kind == wire.FrameCache && !st.features.Has(wire.FeatureBinaryCacheRequests) ||
			kind == wire.FrameConsumer && !st.features.Has(wire.FeaturePushConsumers) ||
			kind == wire.FramePublish && h.Flags.Has(wire.FlagPublishShard) && !st.features.Has(wire.FeatureBinaryPublishShard) {
			kind = wire.FrameInvalid
		}
		fr.suitsLoop = kind == wire.FramePublish || kind == wire.FrameCache || kind == wire.FrameConsumer
		switch kind {
		case wire.FramePublish:
			err = st.publishHandler.handleFrame(c, h.Flags, body)
		case wire.FrameMessage:
			err = st.messageHandler.handle(c, body)
		case wire.FrameCall:
			err = st.callHandler.handleFrame(c, body)
		case wire.FrameCache:
			err = st.cacheHandler.handleFrame(c, body)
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

// skipOversizedPublish rejects an oversized publish that requests an ack, and keeps the stream open, because
// the published clients do not know the size limit and never replace a closed publish stream. b starts
// with that frame. It returns the bytes that follow the frame, and sets skipBytes if the frame is incomplete.
func (fr *frameReader) skipOversizedPublish(h wire.Header, b []byte, cause error) (rest []byte, err error) {
	if err := fr.stream.authenticator.checkFrameSize(h); err != nil {
		return nil, err
	}
	if err := fr.rejectOversized(h, b, cause); err != nil {
		return nil, err
	}
	frameBytes := wire.HeaderBytes + int64(h.Length)
	bufferedBytes := min(frameBytes, int64(len(b)))
	fr.skipBytes = frameBytes - bufferedBytes
	return b[bufferedBytes:], nil
}

// rejectInvalidHeader ends a stream after an invalid or oversized frame header h. b starts with that frame.
func (fr *frameReader) rejectInvalidHeader(h wire.Header, b []byte, err error) error {
	if errors.Is(err, wire.ErrFrameTooLarge) {
		fr.rejectOversized(h, b, err)
	} else {
		fr.reportMalformed(err)
	}
	return errEndStream
}

// rejectOversized responds to the oversized frame at the start of b. A publish is rejected by its request ID.
func (fr *frameReader) rejectOversized(h wire.Header, b []byte, cause error) error {
	fr.reportOversized(h)
	reason := strings.TrimPrefix(cause.Error(), "wire: ")
	if h.Flags.Has(wire.FlagPublishBatch) {
		return fr.stream.publishHandler.rejectFrame(h.Flags, b[wire.HeaderBytes:], reason)
	}
	return fr.stream.outbox.reject(wire.CodeInvalidRequest, reason)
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
