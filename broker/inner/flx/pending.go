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
	responses int32 // number of pending requests that the frames complete
	callBytes int64 // reserved from Server.callBytes
	pageBytes int64 // reserved from Server.pageBytes
}

// release returns a reservation after its frames have been written or dropped.
func (p *pendingRequests) release(d writeReservation) {
	st := p.stream
	if d.responses > 0 {
		st.conn.pendingResponses.Release(int64(d.responses))
		p.count.Add(-d.responses)
		if st.draining.Load() && !p.keepsStreamOpen() {
			st.wakeReader()
		}
	}
	if d.callBytes > 0 {
		st.conn.server.callBytes.Release(d.callBytes)
	}
	if d.pageBytes > 0 {
		st.conn.server.pageBytes.Release(d.pageBytes)
	}
}

// keepsStreamOpen reports whether the stream must still be read while it drains. That is the case
// for a responder, whose replies still arrive, and for a stream with pending requests, whose new
// requests are rejected so that the client sends them elsewhere.
func (p *pendingRequests) keepsStreamOpen() bool {
	st := p.stream
	return st.abortReason.Load() == nil && (st.calls.responder.Load() != nil || p.count.Load() > 0)
}

// addRequest counts a request until its response is written. It never blocks; the reader applies
// backpressure later, in awaitCapacity.
func (p *pendingRequests) addRequest() {
	p.stream.conn.pendingResponses.ForceReserve(1)
	p.count.Add(1)
}

// atLimit reports whether the stream has pending requests and its connection has reached
// Limits.PendingRequests. The requests of a single read can exceed the limit.
func (p *pendingRequests) atLimit() bool {
	c := p.stream.conn
	return p.count.Load() > 0 && c.pendingResponses.Held() >= int64(c.server.limits.Load().PendingRequests)
}

// awaitCapacity blocks while the stream is at its limit. The caller must not hold a chunk, because
// the replies that free capacity need chunks too.
func (p *pendingRequests) awaitCapacity() error {
	st := p.stream
	if !p.atLimit() {
		return nil
	}
	if err := st.conn.pendingResponses.Reserve(st.conn.transport.Context(), 1); err != nil {
		return err
	}
	st.conn.pendingResponses.Release(1)
	return nil
}
