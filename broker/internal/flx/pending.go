package flx

import "sync/atomic"

// pendingRequests counts a stream's requests, other than publishes, whose responses have not been
// written yet. The reader adds to the count and pauses at Limits.PendingRequests, and the loop
// subtracts from it.
type pendingRequests struct {
	stream *clientStream

	count atomic.Int32
}

// A writeReservation records the budgets that encoded frames occupy until they are written.
type writeReservation struct {
	responseCount int32 // number of pending requests that the frames complete
	callBytes     int64 // reserved from service.Shares.Calls
	responseBytes int64 // reserved from service.Shares.Responses
}

// release returns a reservation after its frames have been written or dropped.
func (p *pendingRequests) release(d writeReservation) {
	st := p.stream
	if d.responseCount > 0 {
		st.conn.pendingResponseBudget.Release(int64(d.responseCount))
		p.count.Add(-d.responseCount)
		if st.draining.Load() && !p.keepsStreamOpen() {
			st.wakeReader()
		}
	}
	if d.callBytes > 0 {
		st.shares.Calls.Release(d.callBytes)
	}
	if d.responseBytes > 0 {
		st.shares.Responses.Release(d.responseBytes)
	}
}

// keepsStreamOpen reports whether a draining stream must still be read. A responder's stream is
// read because its replies still arrive. A stream with pending requests is read so that new
// requests are rejected and the client sends them elsewhere.
func (p *pendingRequests) keepsStreamOpen() bool {
	st := p.stream
	return st.abortReason.Load() == nil && (st.callHandler.responder.Load() != nil || p.count.Load() > 0)
}

// addRequest counts a request until its response is written. It never blocks; the reader applies
// backpressure later, in awaitCapacity.
func (p *pendingRequests) addRequest() {
	p.stream.conn.pendingResponseBudget.ForceReserve(1)
	p.count.Add(1)
}

// atLimit reports whether the reader must pause until responses have been written. The requests of
// a single read can exceed the limits.
func (p *pendingRequests) atLimit() bool { return p.atCountLimit() || p.atMemoryLimit() }

// atCountLimit reports whether the stream has pending requests and its connection has reached
// Limits.PendingRequests.
func (p *pendingRequests) atCountLimit() bool {
	c := p.stream.conn
	return p.count.Load() > 0 && c.pendingResponseBudget.Held() >= int64(c.server.service.Limits().PendingRequests)
}

// atMemoryLimit reports whether the stream has pending requests and unread responses, and its
// connection has used up its share of the response budget.
func (p *pendingRequests) atMemoryLimit() bool {
	st := p.stream
	return p.count.Load() > 0 && st.writer.transfer.SizeBytes() > 0 && st.shares.Responses.Exhausted()
}

// awaitCapacity blocks while the stream is at a limit. The caller must not hold a chunk, because
// the replies that free capacity need chunks too.
func (p *pendingRequests) awaitCapacity() error {
	st := p.stream
	if p.atMemoryLimit() {
		if err := st.shares.Responses.Reserve(st.send.Context(), 1); err != nil {
			return err
		}
		st.shares.Responses.Release(1)
	}
	if p.atCountLimit() {
		if err := st.conn.pendingResponseBudget.Reserve(st.conn.transport.Context(), 1); err != nil {
			return err
		}
		st.conn.pendingResponseBudget.Release(1)
	}
	return nil
}
