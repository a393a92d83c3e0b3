package flx

import (
	"felix/fanout"
	"felix/netio"
)

// This file lets a shard's loop write the newest frames of a TCP subscription, while its goroutine waits for frames.

// enableDirectWrites must be called before the subscription is registered.
func (sub *subscription) enableDirectWrites() {
	if _, neverBlocks := sub.clientStream.recv.(netio.LoopReadable); neverBlocks {
		sub.DirectWriter = sub
	}
}

// TryWrite implements fanout.DirectWriter.
func (sub *subscription) TryWrite(frames []*fanout.Frame) (written int) {
	frames = sub.skips.sendable(frames)
	frames = frames[:sub.countPassthroughFrames(frames)]
	if len(frames) == 0 || sub.clientStream.session.DeliveryBytesPerSec() > 0 {
		return 0
	}
	b, written := fanout.Coalesce(frames)
	if !sub.eventStream.(*inlineEventStream).tryWrite(b) {
		return 0
	}
	sub.writeCount.Add(1)
	for _, f := range frames[:written] {
		sub.conn.server.countDelivered(sub.conn.core, f)
	}
	return written
}

// tryWrite is like Write, but writes nothing and returns false instead of blocking or failing.
func (e *inlineEventStream) tryWrite(b []byte) bool {
	f := e.mux
	if f.ctx.Err() != nil || !f.writeMu.TryLock() {
		return false
	}
	defer f.writeMu.Unlock()
	if f.lastWriter != e {
		if f.lastWriter == nil || len(b) > maxCoalescedBytes { // Before the first write, delivery may not have started.
			return false
		}
		f.setScratch(append(append(f.scratch[:0], e.helloFrame...), b...))
		b = f.scratch
	}
	if f.send.TryWriteAll(b) != nil {
		return false
	}
	f.lastWriter = e
	return true
}
