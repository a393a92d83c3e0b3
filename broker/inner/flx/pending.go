package flx

import "sync/atomic"

// pendingRequests counts a stream's requests, other than publishes, whose responses have not been
// written yet. The reader adds to the count and pauses at Limits.PendingRequests, and the loop subtracts from it.
type pendingRequests struct {
	stream *clientStream

	count atomic.Int32
}

// A writeReservation is what encoded frames of requests and replies hold until they are written.
type writeReservation struct {
	responses int32 // to requests of the stream
	callBytes int64 // in Server.callBytes
	pageBytes int64 // in Server.pageBytes
}

func (p *pendingRequests) release(d writeReservation) {
	st := p.stream
	if d.responses > 0 {
		st.conn.pendingResponses.Release(int64(d.responses))
		if p.count.Add(-d.responses); st.draining.Load() && !p.keepsStreamOpen() {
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

// keepsStreamOpen reports that the stream is read although the broker drains: replies still come on it, or requests are refused
// so that they go elsewhere while earlier ones are answered.
func (p *pendingRequests) keepsStreamOpen() bool {
	return p.stream.abortReason.Load() == nil && (p.stream.calls.responder.Load() != nil || p.count.Load() > 0)
}

// addRequest counts an answer among those that the stream waits for. Whoever does not read them is not read either.
func (p *pendingRequests) addRequest() {
	p.stream.conn.pendingResponses.ForceReserve(1)
	p.count.Add(1)
}

// atLimit reports that the stream waits for answers and that its connection is owed as many as it may, or more by what
// was read at once.
func (p *pendingRequests) atLimit() bool {
	return p.count.Load() > 0 && p.stream.conn.pendingResponses.Held() >= int64(p.stream.conn.server.limits.Load().PendingRequests)
}

// awaitCapacity waits until the stream is not crowded. The caller holds no chunk: replies need some, too.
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
