package flx

import "sync/atomic"

// pendingRequests counts a stream's requests, other than publishes, whose responses have not been
// written yet. The reader adds to the count and pauses at Limits.Calls, and the loop subtracts from it.
type pendingRequests struct {
	stream *clientStream

	count atomic.Int32
}

// A callDebt is what encoded frames of requests and replies hold until they are written.
type callDebt struct {
	answers int32 // to requests of the stream
	bytes   int64 // in Server.calls
	pages   int64 // in Server.pages
}

func (p *pendingRequests) release(d callDebt) {
	st := p.stream
	if d.answers > 0 {
		st.conn.calls.Release(int64(d.answers))
		if p.count.Add(-d.answers); st.drained.Load() && !p.keepsStreamOpen() {
			st.wakeReader()
		}
	}
	if d.bytes > 0 {
		st.conn.server.calls.Release(d.bytes)
	}
	if d.pages > 0 {
		st.conn.server.pages.Release(d.pages)
	}
}

// keepsStreamOpen reports that the stream is read although the broker drains: replies still come on it, or requests are refused
// so that they go elsewhere while earlier ones are answered.
func (p *pendingRequests) keepsStreamOpen() bool {
	return p.stream.why.Load() == nil && (p.stream.calls.responder.Load() != nil || p.count.Load() > 0)
}

// add counts an answer among those that the stream waits for. Whoever does not read them is not read either.
func (p *pendingRequests) add() {
	p.stream.conn.calls.ForceReserve(1)
	p.count.Add(1)
}

// atLimit reports that the stream waits for answers and that its connection is owed as many as it may, or more by what
// was read at once.
func (p *pendingRequests) atLimit() bool {
	return p.count.Load() > 0 && p.stream.conn.calls.Held() >= int64(p.stream.conn.server.limits.Load().Calls)
}

// awaitCapacity waits until the stream is not crowded. The caller holds no chunk: replies need some, too.
func (p *pendingRequests) awaitCapacity() error {
	st := p.stream
	if !p.atLimit() {
		return nil
	}
	if err := st.conn.calls.Reserve(st.conn.transport.Context(), 1); err != nil {
		return err
	}
	st.conn.calls.Release(1)
	return nil
}
