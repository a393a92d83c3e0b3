package flx

import (
	"fmt"

	"felix/core"
	"felix/netio/flow"
	"felix/netio/wire"
)

// An outbox collects the requests and responses that a stream's reader produces, and hands them to
// the connection's loop in order. It belongs to the reader goroutine, except that the loop returns
// credit to the two windows.
type outbox struct {
	stream *clientStream
	// loop is not nil while the loop itself runs the reader. Tasks then run at once instead of being posted.
	loop *core.Loop

	unpostedRun                         *publishRun   // publishes that are not posted yet; nil if there are none
	firstCacheRequest, lastCacheRequest *cacheRequest // cache requests that are not posted yet
	unpostedTask                        core.Task     // the most recently enqueued task, which is not posted yet
	respondsViaLoop                     bool          // a task was posted, so all further responses go through the loop

	ackedPublishWindow   flow.Window // limits the pending responses in the publish queue
	unackedPublishWindow flow.Window // limits the fire-and-forget publishes in flight
}

// replyStatus responds with ok if err is nil, and otherwise with the error.
func (o *outbox) replyStatus(err error) error {
	if err != nil {
		return o.rejectWith(rejectionFor(err))
	}
	return o.reply(&wire.OK{})
}

// requireDedicatedStream rejects a request that has a large response if the stream also carries
// publishes or pipelined requests. Responses on such a stream wait in a queue that limits their
// number but not their size.
func (o *outbox) requireDedicatedStream(request string) *rejection {
	if o.respondsViaLoop || o.unpostedRun != nil {
		return rejectf(wire.CodeInvalidRequest,
			"%s cannot share a client stream with publishes or pipelined requests; open a new stream", request)
	}
	return nil
}

// writeLargeResponse writes a large response whose memory the caller has reserved from service.Shares.Responses. It
// blocks, and resets the stream if the client stops reading. The caller must have checked
// requireDedicatedStream.
func (o *outbox) writeLargeResponse(frame []byte) error {
	st := o.stream
	stopWatching := st.resetIfWriteStalls()
	defer stopWatching()
	st.writer.transfer.Begin(int64(len(frame)))
	defer st.writer.transfer.End()
	_, err := st.send.Write(frame)
	st.chargeResponse(len(frame))
	return err
}

// reject responds to the current request with a JSON error. The stream stays open.
func (o *outbox) reject(code wire.Code, message string) error {
	return o.rejectWith(&rejection{code: code, message: message})
}

// rejectWith is like reject, but takes a complete rejection.
func (o *outbox) rejectWith(r *rejection) error {
	return o.reply(o.stream.rejectionMessage(r, o.stream.request.id))
}

// typicalReplyBytes is the initial capacity of a reply's buffer. It fits the auth_ok message with which
// every stream of a published client starts.
const typicalReplyBytes = 192

// reply sends a response that the reader has produced. If the stream uses the loop, the response is
// queued after the pending publish responses. Otherwise reply writes it directly and blocks until
// the transport has accepted it.
func (o *outbox) reply(m wire.Message) error {
	if o.stream.send == nil {
		return errEndStream
	}
	frame := wire.AppendMessage(make([]byte, 0, typicalReplyBytes), m)
	if o.respondsViaLoop || o.unpostedRun != nil || o.firstCacheRequest != nil {
		if err := o.awaitWindowCredit(&o.ackedPublishWindow); err != nil {
			return err
		}
		o.ackedPublishWindow.Acquire()
		o.currentPublishRun().add().encodedResponse = frame
		return nil
	}
	o.stream.memory.Add(flow.MemoryResponses, int64(len(frame)))
	defer o.stream.memory.Add(flow.MemoryResponses, -int64(len(frame)))
	if !isRoutingResponse(m) {
		o.stream.chargeResponse(len(frame))
	}
	return o.stream.writer.writeBlocking(frame)
}

// isRoutingResponse reports whether a client needs m to connect, to find a shard or to probe a broker. Such a
// response does not count towards the delivery quota when the reader writes it. The next request would otherwise
// wait behind all subscribers of the tenant, and the client would take the broker for unreachable.
func isRoutingResponse(m wire.Message) bool {
	switch m.(type) {
	case *wire.AuthOK, *wire.TopologyView, *wire.StreamShardsView, *wire.CacheShardsView, *wire.ShardOwnersView:
		return true
	}
	return false
}

// awaitWindowCredit blocks until window has credit. Before it blocks, it flushes the outbox so that
// credit can return.
func (o *outbox) awaitWindowCredit(window *flow.Window) error {
	if !window.Full() {
		return nil
	}
	o.flush()
	return window.Wait(o.stream.conn.transport.Context())
}

// currentPublishRun returns the run to which the next publish is added. It starts a new run if there is none
// or the current run is full.
func (o *outbox) currentPublishRun() *publishRun {
	if r := o.unpostedRun; r != nil && len(r.publishes) >= maxPublishesPerRun {
		o.enqueueRun()
	}
	if o.unpostedRun == nil {
		o.unpostedRun = o.stream.conn.server.publishRunPool.get(o.stream)
	}
	return o.unpostedRun
}

// enqueueRun ends the current run. It blocks while it compresses the publishes whose streams ask for that.
func (o *outbox) enqueueRun() {
	r := o.unpostedRun
	o.unpostedRun = nil
	if r.needsCompression {
		r.compressedBytes = o.stream.session.CompressRun(o.stream.shares.Requests, r.admitted)
	}
	o.enqueue(r)
}

// flush posts all queued work to the connection's loop. If at most one request is in flight and the
// loop is idle, the calling goroutine runs the loop itself, since it is about to block anyway. With
// more requests in flight it only posts the work, so that the loop can handle them in one pass.
func (o *outbox) flush() {
	st := o.stream
	if req := o.firstCacheRequest; req != nil {
		o.firstCacheRequest, o.lastCacheRequest = nil, nil
		o.enqueue(req)
	}
	if c := st.groupHandler.consumer.Load(); c != nil && c.unpostedSettles != nil {
		s := c.unpostedSettles
		c.unpostedSettles = nil
		o.enqueue(s)
	}
	if o.unpostedRun != nil {
		o.enqueueRun()
	}
	if t := o.unpostedTask; t != nil {
		o.unpostedTask = nil
		post := st.conn.loop.PostOffCore
		if o.ackedPublishWindow.InFlight()+o.unackedPublishWindow.InFlight()+int(st.pendingRequests.count.Load()) <= 1 {
			post = st.conn.loop.RunOffCore
		}
		o.submit(t, post)
	}
}

// enqueue queues a task for the connection's loop, which from then on writes all responses of the
// stream. The most recent task is held back until flush or the next enqueue.
func (o *outbox) enqueue(t core.Task) {
	o.respondsViaLoop = true
	if o.unpostedTask != nil {
		o.submit(o.unpostedTask, o.stream.conn.loop.PostOffCore)
	}
	o.unpostedTask = t
}

// submit runs t if the reader is on the loop, and otherwise passes it to post.
func (o *outbox) submit(t core.Task, post func(core.Task) error) {
	if o.loop != nil {
		t.Run(o.loop)
		return
	}
	if err := post(t); err != nil {
		panic(fmt.Sprintf("BUG: flx: loop of core %d was closed before its connections: %v", o.stream.conn.core, err))
	}
}
