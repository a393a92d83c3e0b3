package flx

import (
	"errors"

	"felix/broker/internal/service"
	"felix/core"
	"felix/netio"
	"felix/netio/flow"
	"felix/netio/wire"
)

// This file lets the connection's event loop read a TCP stream that publishes. The loop then decrypts,
// parses, appends and responds in one pass, without a hand-off.
//
// The loop and the stream's goroutine run the same frameReader, one at a time. The loop handles only
// binary publishes that need no waiting. Before any step that could block, it returns the stream to the
// goroutine, which continues at that step and lends the stream again after the next publish.

// errNeedsGoroutine stops the loop before a step that could block.
var errNeedsGoroutine = errors.New("flx: the next step of the reader may block")

// lendToLoop blocks while the loop reads the stream. It returns at once if the stream does not suit the
// loop at present.
func (fr *frameReader) lendToLoop() {
	if !fr.suitsLoop || fr.mustReturnToGoroutine() {
		return
	}
	if stream, ok := fr.stream.recv.(netio.LoopReadable); ok {
		fr.loopStream = stream
		stream.ReadOnLoop(fr)
	}
}

// mustReturnToGoroutine reports whether the reader has to wait, or to stop, before its next read.
func (fr *frameReader) mustReturnToGoroutine() bool {
	return fr.stream.draining.Load() || fr.chunk == nil && fr.isThrottled()
}

// ReadOnce implements netio.LoopReader. It reads at most one chunk.
func (fr *frameReader) ReadOnce(l *core.Loop) netio.ReadResult {
	st := fr.stream
	if fr.mustReturnToGoroutine() {
		return netio.ReturnToGoroutine
	}
	if fr.chunk == nil {
		c := fr.tryBorrowChunk(fr.chunkBytes)
		if c == nil {
			return netio.ReturnToGoroutine
		}
		fr.frameTimer.stop()
		fr.beginChunk(c)
	}
	fr.recordInput(fr.loopStream.TryRead(fr.chunk.Buf[fr.filled:fr.readLimit]))
	if fr.readErr != nil {
		return netio.ReturnToGoroutine
	}
	isDrained := fr.filled < fr.readLimit
	st.writer.isReadByLoop = true
	st.outbox.loop = l
	err := fr.handleInput()
	st.outbox.loop = nil
	switch {
	case err != nil, fr.mustReturnToGoroutine(): // a quota must be charged without waiting for more data
		return netio.ReturnToGoroutine
	case isDrained:
		return netio.AwaitData
	}
	return netio.ReadAgain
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
		case !isComplete && int64(h.Length) > service.MaxPreauthBytes && !st.session.HasCachedPermissions():
			return b, 0, errNeedsGoroutine // see checkFrameSize
		case !isComplete:
			return b, wire.HeaderBytes + int(h.Length), nil
		case fr.expectsHeartbeats && h.IsHeartbeat():
		case h.Flags.Kind() != wire.FramePublish, !st.publishHandler.tryHandleFrame(c, h.Flags, body):
			return b, 0, errNeedsGoroutine
		}
		b = rest
	}
}
