package flx

import (
	"time"

	"felix/core"
	"felix/netio"
	"felix/netio/wire"
)

// A responseWriter writes a stream's responses: publish acks in request order, and all others
// as they become ready. It belongs to the connection's loop, except for writeBlocking, and for
// closeStream on a stream that never used the loop.
type responseWriter struct {
	stream *clientStream

	oldest, newest *publish         // queue of publishes that await a response; linked by next
	encoded        []byte           // responses that are ready to be written
	windowCredits  int32            // ackedWindow credits that encoded holds
	reserved       writeReservation // other budgets that encoded holds
	flushQueued    bool             // the stream is in coreState.streamsToFlush
	writeBlocked   bool             // a goroutine is writing, so encoded must wait
	broken         bool             // the sending side has failed, so responses are dropped

	rejectedBatches []rejectedBatch // oldest first; at most maxRejectedBatches

	readerDone bool // the reader has stopped
	// closed when readerDone is set and all responses are written or dropped
	done   chan struct{}
	closed bool // done has been closed
}

// A stream keeps its response buffer between writes if the capacity is at most maxIdleBufferBytes,
// or maxIdleConsumerBufferBytes for a consumer.
const maxIdleBufferBytes, maxIdleConsumerBufferBytes = 16 << 10, 128 << 10

// enqueuePublish appends p to the queue of publishes that await a response.
func (w *responseWriter) enqueuePublish(p *publish) {
	if w.newest == nil {
		w.oldest = p
	} else {
		w.newest.next = p
	}
	w.newest = p
}

// canClose reports whether the sending side can be closed: the reader has stopped, all accepted
// requests have completed, including unacknowledged publishes, and all responses are written.
func (w *responseWriter) canClose() bool {
	return w.readerDone && w.oldest == nil && len(w.encoded) == 0 && !w.writeBlocked && !w.closed &&
		w.stream.outbox.unackedWindow.InFlight() == 0 &&
		(w.stream.pending.count.Load() == 0 || w.broken)
}

// flush writes the encoded responses without blocking, and closes the stream if it is finished. If
// the transport has no buffer space, a goroutine takes over the write. The stream's window limits
// the responses that accumulate meanwhile.
func (w *responseWriter) flush() {
	if w.writeBlocked {
		return
	}
	if len(w.encoded) > 0 {
		if !w.broken {
			switch err := w.stream.send.TryWriteAll(w.encoded); err {
			case nil:
			case netio.ErrWouldBlock:
				w.flushInBackground()
				return
			default:
				w.broken = true
			}
		}
		w.releaseWritten()
	}
	if w.canClose() {
		w.closed = true
		if w.stream.send != nil && !w.broken {
			w.closeStream()
		}
		close(w.done)
	}
}

// releaseWritten empties the response buffer and releases the window credits and budgets that it
// held.
func (w *responseWriter) releaseWritten() {
	st := w.stream
	st.chargeResponse(len(w.encoded))
	st.outbox.ackedWindow.Release(w.windowCredits)
	st.pending.release(w.reserved)
	w.windowCredits, w.reserved = 0, writeReservation{}
	if n := cap(w.encoded); n > maxIdleConsumerBufferBytes || n > maxIdleBufferBytes && st.groups.consumer.Load() == nil {
		w.encoded = nil
	}
	w.encoded = w.encoded[:0]
}

// flushInBackground writes the encoded responses on a new goroutine. The stream's reader is still
// running or waits for done, so the connection outlives that goroutine.
func (w *responseWriter) flushInBackground() {
	st := w.stream
	buf, count, reserved := w.encoded, w.windowCredits, w.reserved
	w.encoded, w.windowCredits, w.reserved = nil, 0, writeReservation{}
	w.writeBlocked = true
	st.conn.goroutines.Go(func() {
		err := w.writeBlocking(buf)
		// The loop outlives every connection; an error means that the broker is gone without Close.
		_ = st.conn.loop.PostOffCore(core.Func(func(l *core.Loop) {
			w.writeBlocked = false
			w.broken = w.broken || err != nil
			st.outbox.ackedWindow.Release(count)
			st.pending.release(reserved)
			w.flush()
			if c := st.groups.consumer.Load(); c != nil {
				c.claimNext(l)
			}
		}))
	})
}

// respondTimeout responds to a cache or group request whose shard has not responded in time. A read
// can be retried safely, whereas the outcome of a write is unknown.
func (w *responseWriter) respondTimeout(id uint64, hasID, isRead bool, err error) {
	cause := rejectionFor(err)
	if isRead {
		cause.retryOverride = wire.RetryRetry
	}
	e := w.stream.errorFor(cause)
	e.RequestID, e.HasRequestID = id, hasID && w.stream.features.Has(wire.FeatureMultiplexedRequests)
	w.encoded = wire.AppendMessage(w.encoded, e)
	w.responseQueued(0)
}

// acquireStream gives the calling goroutine exclusive use of the sending side until releaseStream.
// It blocks until the loop has decided, and returns false if other responses must be written first
// or the stream is broken.
func (w *responseWriter) acquireStream() bool {
	acquired := make(chan bool, 1)
	err := w.stream.conn.loop.PostOffCore(core.Func(func(*core.Loop) {
		free := !w.writeBlocked && !w.broken && len(w.encoded) == 0
		w.writeBlocked = w.writeBlocked || free
		acquired <- free
	}))
	return err == nil && <-acquired
}

// releaseStream returns the sending side to the loop after the caller has written one response. err
// is the result of that write.
func (w *responseWriter) releaseStream(err error) {
	st := w.stream
	_ = st.conn.loop.PostOffCore(core.Func(func(*core.Loop) {
		w.writeBlocked = false
		w.broken = w.broken || err != nil
		st.pending.release(writeReservation{responses: 1})
		st.conn.coreState.queueResponses(st)
	}))
}

// responseQueued accounts for a response that was appended to w.encoded, and schedules its write.
// pageBytes is the amount that the response has reserved from Server.pageBytes.
func (w *responseWriter) responseQueued(pageBytes int64) {
	w.reserved.responses++
	w.reserved.pageBytes += pageBytes
	if w.closed { // the stream is closed, so drop the response
		w.releaseWritten()
		return
	}
	w.stream.conn.coreState.queueResponses(w.stream)
}

// writeBlocking writes b and blocks until the transport has accepted it. It resets the stream after
// Limits.ResponseTimeout, because the requests that wait meanwhile hold chunks of the shared
// ingress budget.
func (w *responseWriter) writeBlocking(b []byte) error {
	st := w.stream
	timeout := time.AfterFunc(st.conn.server.limits.Load().ResponseTimeout, func() {
		st.recv.CancelRead()
		st.send.CancelWrite()
	})
	defer timeout.Stop()
	st.conn.transport.BeginWrite(len(b))
	_, err := st.send.Write(b)
	st.conn.transport.EndWrite(len(b))
	st.chargeResponse(len(b))
	return err
}

// closeStream closes the sending side. If the stream carries inline events, its subscriptions first
// get Config.DrainLinger to send their queued frames.
func (w *responseWriter) closeStream() {
	st := w.stream
	f := st.subscriptions.mux
	switch {
	case f == nil || f.subscriptions.Load() == 0:
		st.send.Close()
	// a normal drain closes the whole connection instead
	case !st.draining.Load() || st.abortReason.Load() != nil:
		time.AfterFunc(st.conn.server.config.DrainLinger, func() {
			f.cancel()
			st.send.Close()
		})
	}
}
