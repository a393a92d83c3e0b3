package flx

import (
	"errors"

	"felix/broker/internal/service"
	"felix/core"
	"felix/netio"
	"felix/netio/flow"
	"felix/netio/loopread"
	"felix/netio/wire"
)

// This file lets the connection's event loop read a TCP stream. The loop then decrypts,
// parses, executes and responds in one pass, without a hand-off.
//
// The loop and the stream's goroutine run the same frameReader, one at a time. The loop handles only
// binary publishes, cache requests and settles that need no waiting. Before any step that could block, it returns the
// stream to the goroutine, which continues at that step and lends the stream again after the next such frame.

// errNeedsGoroutine stops the loop before a step that could block.
var errNeedsGoroutine = errors.New("flx: the next step of the reader may block")

// lendToLoop blocks while the loop reads the stream. It returns at once if the stream does not suit the
// loop at present.
func (fr *frameReader) lendToLoop() {
	if !fr.suitsLoop || fr.mustReturnToGoroutine() {
		return
	}
	if stream, ok := fr.stream.recv.(netio.LoopReadable); ok && stream.PrefersLoop() {
		fr.loopStream = stream
		stream.ReadOnLoop(fr)
	}
}

// mustReturnToGoroutine reports whether the reader has to wait, or to stop, before its next read.
func (fr *frameReader) mustReturnToGoroutine() bool {
	return fr.stream.draining.Load() || fr.chunk == nil && fr.isThrottled()
}

// ReadOnce implements loopread.Reader. It reads at most one chunk.
func (fr *frameReader) ReadOnce(l *core.Loop) loopread.Result {
	st := fr.stream
	if fr.mustReturnToGoroutine() {
		return loopread.ReturnToGoroutine
	}
	if fr.chunk == nil {
		c := fr.tryBorrowChunk(fr.chunkBytes)
		if c == nil {
			return loopread.ReturnToGoroutine
		}
		fr.frameTimer.stop()
		fr.beginChunk(c)
	}
	fr.recordInput(fr.loopStream.TryRead(fr.chunk.Buf[fr.filled:fr.readLimit]))
	if fr.readErr != nil {
		return loopread.ReturnToGoroutine
	}
	isDrained := fr.filled < fr.readLimit
	st.writer.isReadByLoop = true
	st.outbox.loop = l
	err := fr.handleInput()
	st.outbox.loop = nil
	switch {
	case err != nil, fr.mustReturnToGoroutine(): // a quota must be charged without waiting for more data
		return loopread.ReturnToGoroutine
	case isDrained:
		return loopread.AwaitData
	}
	return loopread.ReadAgain
}

// parseFramesOnLoop is like parseFrames, but never blocks. At the first frame that the loop cannot handle,
// it returns that frame and all following bytes with errNeedsGoroutine.
func (fr *frameReader) parseFramesOnLoop(c *flow.Chunk, b []byte) (rest []byte, need int, err error) {
	st := fr.stream
	limits := st.conn.server.service.Limits()
	for {
		h, body, rest, isComplete, err := wire.SplitFrame(b, uint32(limits.FrameBytes))
		switch {
		case err != nil:
			return b, 0, errNeedsGoroutine
		case !isComplete && int64(h.Length) > service.MaxPreauthBytes && st.session.TryGrants() == nil:
			return b, 0, errNeedsGoroutine // see checkFrameSize
		case !isComplete:
			return b, wire.HeaderBytes + int(h.Length), nil
		case fr.expectsHeartbeats && h.IsHeartbeat():
		case !fr.tryHandleFrame(c, h.Flags, body):
			return b, 0, errNeedsGoroutine
		}
		b = rest
	}
}

// tryHandleFrame handles a frame without blocking. If it returns false, it has had no effect.
func (fr *frameReader) tryHandleFrame(c *flow.Chunk, flags wire.Flags, body []byte) bool {
	st := fr.stream
	switch flags.Kind() {
	case wire.FramePublish:
		return st.publishHandler.tryHandleFrame(c, flags, body)
	case wire.FrameCache:
		return st.features.Has(wire.FeatureBinaryCacheRequests) && st.cacheHandler.tryHandleFrame(c, body)
	case wire.FrameConsumer:
		return st.features.Has(wire.FeaturePushConsumers) && st.groupHandler.tryHandleSettle(body)
	}
	return false
}

// maxLoopSettleRanges limits a settle frame that the loop parses itself.
const maxLoopSettleRanges = 256

// tryHandleSettle is like handleSettle for a small, well-formed frame, for which that method does not block.
func (h *groupHandler) tryHandleSettle(body []byte) bool {
	if h.consumer.Load() == nil || len(body) > wire.SettleFrameBodyBytes(maxLoopSettleRanges) {
		return false
	}
	var few [4]wire.Settle
	_, _, err := wire.ParseSettles(few[:0], body)
	return err == nil && h.handleSettle(body) == nil
}

// tryHandleFrame is like handleFrame if the client is known to have its permission for the whole cache.
func (h *cacheHandler) tryHandleFrame(c *flow.Chunk, body []byte) bool {
	st := h.stream
	m, id, _ := wire.ParseCacheRequest(body) // m is nil after an error.
	var key *wire.CacheKey
	switch m := m.(type) {
	case *wire.CacheGet:
		key = &m.CacheKey
	case *wire.CachePut:
		key = &m.CacheKey
	case *wire.CachePutIf:
		key = &m.CacheKey
	case *wire.CacheDeleteIf:
		key = &m.CacheKey
	case *wire.CounterGet:
		key = &m.CacheKey
	case *wire.CounterAdd:
		key = &m.CacheKey
	default:
		return false
	}
	st.request = currentRequest{id, requestRequirements[m.MessageType()]}
	authorized := st.session.TryLookupStream(&st.request.requiredPermissions,
		[]byte(key.TenantID), []byte(key.Namespace), []byte(key.Cache))
	if authorized != nil {
		h.handle(c, m, wire.FrameCache, authorized)
	}
	return authorized != nil
}
