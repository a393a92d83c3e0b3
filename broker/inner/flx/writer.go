package flx

import (
	"time"

	"felix/core"
	"felix/netio"
	"felix/netio/wire"
)

// A responseWriter writes a stream's responses: those to publishes in request order, and all others
// as they become ready. It belongs to the connection's loop, except for writeBlocking, and for
// closeStream on a stream that never used the loop.
type responseWriter struct {
	stream *clientStream

	oldest, newest *publish         // owed; linked by after
	encoded        []byte           // answers that may leave
	windowCredits  int32            // how many they are, but for those to requests
	reserved       writeReservation // of encoded
	flushQueued    bool             // in coreState.streamsToFlush
	writeBlocked   bool             // a goroutine waits in Write; encoded grows behind it
	broken         bool             // the peer or the connection ended the sending side: answers are dropped

	rejectedBatches []rejectedBatch // of idempotent producers, oldest first; at most maxRejectedBatches

	readerDone bool          // nothing is read any more
	done       chan struct{} // closed when readerDone and everything owed has been written or dropped
	closed     bool          // ended is closed
}

// maxIdleBufferBytes bounds the buffer a stream keeps between writes, maxIdleConsumerBufferBytes that of a consumer.
const maxIdleBufferBytes, maxIdleConsumerBufferBytes = 16 << 10, 128 << 10

// enqueuePublish puts p at the end of the stream's order.
func (w *responseWriter) enqueuePublish(p *publish) {
	if w.newest == nil {
		w.oldest = p
	} else {
		w.newest.next = p
	}
	w.newest = p
}

// canClose reports that the sending side can be closed: nothing is read any more, everything accepted is finished, also
// what owes no answer, and every answer has been written.
func (w *responseWriter) canClose() bool {
	return w.readerDone && w.oldest == nil && len(w.encoded) == 0 && !w.writeBlocked && !w.closed &&
		w.stream.outbox.unackedWindow.InFlight() == 0 &&
		(w.stream.pending.count.Load() == 0 || w.broken)
}

// flush hands the encoded answers to the stream in one write that does not block. When there is no room for them a
// goroutine waits in its place; the stream's window keeps the answers behind it bounded.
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

// releaseWritten forgets the encoded answers and gives their places in the window back.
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

// flushInBackground writes what is encoded from a goroutine of its own. The stream's reader is still there, or waits for
// ended, so that the connection outlives the goroutine.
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

// acquireStream has the caller write to the stream in the loop's place, behind which further answers wait. False: there
// are others to be written first.
func (w *responseWriter) acquireStream() bool {
	acquired := make(chan bool, 1)
	err := w.stream.conn.loop.PostOffCore(core.Func(func(*core.Loop) {
		free := !w.writeBlocked && !w.broken && len(w.encoded) == 0
		w.writeBlocked = w.writeBlocked || free
		acquired <- free
	}))
	return err == nil && <-acquired
}

// releaseStream ends what acquireStream has begun, with one answer written or err.
func (w *responseWriter) releaseStream(err error) {
	st := w.stream
	_ = st.conn.loop.PostOffCore(core.Func(func(*core.Loop) {
		w.writeBlocked = false
		w.broken = w.broken || err != nil
		st.pending.release(writeReservation{responses: 1})
		st.conn.coreState.queueResponses(st)
	}))
}

// responseQueued accounts for an answer of so many bytes that was encoded.
func (w *responseWriter) responseQueued(pageBytes int64) {
	w.reserved.responses++
	w.reserved.pageBytes += pageBytes
	if w.closed { // nobody is there to read it
		w.releaseWritten()
		return
	}
	w.stream.conn.coreState.queueResponses(w.stream)
}

// writeBlocking writes answers and waits until the peer has room for them. A peer that makes none for ResponseTimeout
// loses the stream: what waits behind its answers holds a chunk of everybody's budget.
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

// closeStream ends what the client gets on the stream. Subscriptions have a moment to send what they have.
func (w *responseWriter) closeStream() {
	st := w.stream
	f := st.subscriptions.mux
	switch {
	case f == nil || f.subscriptions.Load() == 0:
		st.send.Close()
	case !st.draining.Load() || st.abortReason.Load() != nil: // else the end of the connection follows
		time.AfterFunc(st.conn.server.config.DrainLinger, func() {
			f.cancel()
			st.send.Close()
		})
	}
}
