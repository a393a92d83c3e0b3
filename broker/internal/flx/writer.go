package flx

import (
	"io"
	"time"

	"felix/core"
	"felix/core/poison"
	"felix/netio"
	"felix/netio/flow"
	"felix/netio/wire"
)

// A responseWriter writes a stream's responses. Publish acks are written in request order, and
// other responses as soon as they are ready. The connection's loop owns the writer. Other
// goroutines may call only writeBlocking, and closeStream if the stream has never used the loop.
type responseWriter struct {
	stream *clientStream

	oldestPublish, newestPublish *publish // queue of publishes that await a response; linked by next
	encodedResponses             []byte   // responses that are ready to be written
	idleBufferBytes              int64    // see chargeIdleBuffer
	// publishes whose ackedPublishWindow credit is released once the buffer is written
	heldWindowCredits int32
	reservation       writeReservation // other budgets that are released once the buffer is written
	flushQueued       bool             // the stream is in coreState.streamsToFlush
	writeBlocked      bool             // a goroutine is writing to the stream, so the loop must not write
	sendFailed        bool             // the sending side has failed, so responses are dropped

	transfer flow.Transfer // the blocking write in progress; safe for concurrent use

	rejectedBatches []rejectedBatch // oldest first; at most maxRejectedBatches

	isReadByLoop bool // the loop polls the stream's socket
	readerDone   bool // the reader has stopped
	// closed when readerDone is set and all responses are written or dropped
	done   chan struct{}
	closed bool // done has been closed
}

// A stream keeps its response buffer between writes if the capacity is at most maxIdleBufferBytes,
// or maxIdleConsumerBufferBytes for a consumer.
const maxIdleBufferBytes, maxIdleConsumerBufferBytes = 16 << 10, 128 << 10

// enqueuePublish appends p to the queue of publishes that await a response.
func (w *responseWriter) enqueuePublish(p *publish) {
	if w.newestPublish == nil {
		w.oldestPublish = p
	} else {
		w.newestPublish.next = p
	}
	w.newestPublish = p
}

// canClose reports whether the sending side can be closed: the reader has stopped, all accepted
// requests have completed, including fire-and-forget publishes, and all responses are written.
func (w *responseWriter) canClose() bool {
	return w.readerDone && w.oldestPublish == nil && len(w.encodedResponses) == 0 && !w.writeBlocked && !w.closed &&
		w.stream.outbox.unackedPublishWindow.InFlight() == 0 &&
		(w.stream.pendingRequests.count.Load() == 0 || w.sendFailed)
}

// flush writes the encoded responses without blocking, and closes the stream if it is finished. If
// the transport has no buffer space, a goroutine takes over the write. The stream's window limits
// the responses that accumulate meanwhile.
func (w *responseWriter) flush() {
	if w.writeBlocked {
		w.reserveUnwritten()
		return
	}
	if len(w.encodedResponses) > 0 {
		if !w.sendFailed {
			switch err := w.stream.send.TryWriteAll(w.encodedResponses); err {
			case nil:
			case netio.ErrWouldBlock:
				w.flushInBackground()
				return
			default:
				w.sendFailed = true
			}
		}
		w.releaseWrittenResponses()
	}
	if w.canClose() {
		w.closed = true
		w.chargeIdleBuffer()
		if w.stream.send != nil && !w.sendFailed {
			w.closeStream()
		}
		close(w.done)
	}
}

// reserveUnwritten charges the encoded responses that have no reservation yet. Small responses are
// charged only here, when they have to wait for the client, so that they usually cost nothing.
func (w *responseWriter) reserveUnwritten() {
	unreservedBytes := int64(len(w.encodedResponses)) - w.reservation.responseBytes - w.reservation.callBytes
	if unreservedBytes > 0 {
		w.stream.shares.Responses.ForceReserve(unreservedBytes)
		w.reservation.responseBytes += unreservedBytes
	}
}

// appendEncoded queues frames that a goroutine has encoded. It takes ownership of frames.
func (w *responseWriter) appendEncoded(frames []byte) {
	if len(w.encodedResponses) == 0 {
		w.encodedResponses = frames
	} else {
		w.encodedResponses = append(w.encodedResponses, frames...)
	}
}

// releaseWrittenResponses empties the response buffer and releases the window credits and budgets that it
// held.
func (w *responseWriter) releaseWrittenResponses() {
	st := w.stream
	st.chargeResponse(len(w.encodedResponses))
	st.outbox.ackedPublishWindow.Release(w.heldWindowCredits)
	st.pendingRequests.release(w.reservation)
	w.heldWindowCredits, w.reservation = 0, writeReservation{}
	poison.Fill(w.encodedResponses)
	n := cap(w.encodedResponses)
	if n > maxIdleConsumerBufferBytes || n > maxIdleBufferBytes && st.groupHandler.consumer.Load() == nil {
		w.encodedResponses = nil
	}
	w.encodedResponses = w.encodedResponses[:0]
	w.chargeIdleBuffer()
}

// chargeIdleBuffer charges the capacity of the empty response buffer, unless it is small enough to be
// part of clientStreamBytes. A closed writer keeps no buffer.
func (w *responseWriter) chargeIdleBuffer() {
	if w.closed {
		w.encodedResponses = nil
	}
	bytes := int64(max(cap(w.encodedResponses)-maxUnchargedBufferBytes, 0))
	if bytes != w.idleBufferBytes {
		w.stream.memory.Add(flow.MemoryConnections, bytes-w.idleBufferBytes)
		w.idleBufferBytes = bytes
	}
}

// flushInBackground writes the encoded responses on a new goroutine. The stream's reader is still
// running or waits for done, so the connection outlives that goroutine.
func (w *responseWriter) flushInBackground() {
	st := w.stream
	w.reserveUnwritten()
	buf, count, reserved := w.encodedResponses, w.heldWindowCredits, w.reservation
	w.encodedResponses, w.heldWindowCredits, w.reservation = nil, 0, writeReservation{}
	w.writeBlocked = true
	st.conn.goroutines.Go(func() {
		err := w.writeBlocking(buf)
		st.chargeResponse(len(buf))
		// The loop outlives every connection; an error means that the broker is gone without Close.
		_ = st.conn.loop.PostOffCore(core.Func(func(l *core.Loop) {
			w.writeBlocked = false
			w.sendFailed = w.sendFailed || err != nil
			st.outbox.ackedPublishWindow.Release(count)
			st.pendingRequests.release(reserved)
			w.flush()
			if c := st.groupHandler.consumer.Load(); c != nil {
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
	e := w.stream.toWireError(cause)
	e.RequestID, e.HasRequestID = id, hasID && w.stream.features.Has(wire.FeatureMultiplexedRequests)
	w.encodedResponses = wire.AppendMessage(w.encodedResponses, e)
	w.onResponseQueued(0)
}

// tryAcquireSendStream gives the calling goroutine exclusive use of the sending side until it calls
// releaseSendStream. It blocks for a round trip to the loop, and returns false if other responses
// must be written first or the stream has failed.
func (w *responseWriter) tryAcquireSendStream() bool {
	acquired := make(chan bool, 1)
	err := w.stream.conn.loop.PostOffCore(core.Func(func(*core.Loop) {
		free := !w.writeBlocked && !w.sendFailed && len(w.encodedResponses) == 0
		w.writeBlocked = w.writeBlocked || free
		acquired <- free
	}))
	return err == nil && <-acquired
}

// A chargingWriter writes to a stream's sending side and charges the written bytes to the tenant's
// delivery quota. It may be used only between tryAcquireSendStream and releaseSendStream.
type chargingWriter struct {
	stream *clientStream
	writer io.Writer // the argument of the function that SendStream.WriteParts calls
}

// Write implements io.Writer. It blocks until the transport has accepted b.
func (w chargingWriter) Write(b []byte) (int, error) {
	n, err := w.writer.Write(b)
	w.stream.chargeResponse(n)
	return n, err
}

// releaseSendStream returns the sending side to the loop after the caller has written one response. err
// is the result of that write.
func (w *responseWriter) releaseSendStream(err error) {
	st := w.stream
	_ = st.conn.loop.PostOffCore(core.Func(func(*core.Loop) {
		w.writeBlocked = false
		w.sendFailed = w.sendFailed || err != nil
		st.pendingRequests.release(writeReservation{responseCount: 1})
		st.conn.coreState.queueResponses(st)
	}))
}

// onResponseQueued accounts for a response that was appended to w.encodedResponses, and schedules
// its write. reservedBytes is the amount that the response has reserved from service.Shares.Responses.
func (w *responseWriter) onResponseQueued(reservedBytes int64) {
	w.reservation.responseCount++
	w.reservation.responseBytes += reservedBytes
	if w.closed { // the stream is closed, so drop the response
		w.releaseWrittenResponses()
		return
	}
	w.stream.conn.coreState.queueResponses(w.stream)
}

// writeBlocking writes b and blocks until the transport has accepted it. It resets the stream after
// Limits.ResponseTimeout without progress, because the requests that wait meanwhile hold chunks of
// the shared ingress budget.
func (w *responseWriter) writeBlocking(b []byte) error {
	st := w.stream
	stopWatching := st.onWriteStall(st.conn.server.service.Limits().ResponseTimeout, st.reset)
	defer stopWatching()
	w.transfer.Begin(int64(len(b)))
	defer w.transfer.End()
	_, err := st.send.Write(b)
	return err
}

// closeStream closes the sending side. If the stream carries inline events, its subscriptions first
// get Config.DrainLinger to send their queued frames.
func (w *responseWriter) closeStream() {
	st := w.stream
	f := st.subscribeHandler.mux
	switch {
	case f == nil || f.subscriptionCount.Load() == 0:
		st.send.Close()
	// a normal drain closes the whole connection instead
	case !st.draining.Load() || st.abortReason.Load() != nil:
		time.AfterFunc(st.conn.server.config.DrainLinger, func() {
			f.cancel()
			st.send.Close()
		})
	}
}
