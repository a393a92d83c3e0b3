package flx

import (
	"fmt"
	"time"

	"felix/core"
	"felix/netio/flow"
	"felix/netio/wire"
)

// An outbox collects the requests and responses that a stream's reader produces, and hands them to
// the connection's loop in order. It belongs to the reader goroutine, except that the loop returns
// credit to the two windows.
type outbox struct {
	stream *clientStream

	run                                 *publishRun   // publishes that are not posted yet; nil if there are none
	firstCacheRequest, lastCacheRequest *cacheRequest // cache requests that are not posted yet
	lastTask                            core.Task     // the latest task of enqueue, which flush posts
	usesLoop                            bool          // a task was posted, so all further responses go through the loop

	ackedWindow   flow.Window // limits the pending responses in the publish queue
	unackedWindow flow.Window // limits the unacknowledged publishes in flight
}

// replyStatus responds with ok if err is nil, and otherwise with the error.
func (o *outbox) replyStatus(err error) error {
	if err != nil {
		return o.rejectWith(rejectionFor(err))
	}
	return o.reply(&wire.OK{})
}

// requireOwnStream rejects a request with a large response on a stream whose responses go through
// the loop. The queue of such a stream is limited only by count, not by size.
func (o *outbox) requireOwnStream(request string) *rejection {
	if o.usesLoop || o.run != nil {
		return rejectf(wire.CodeInvalidRequest,
			"%s cannot share a client stream with publishes or pipelined requests; open a new stream", request)
	}
	return nil
}

// writePage writes a large response whose memory the caller has reserved from Server.pageBytes. It
// blocks, and resets the stream after pageWriteTimeout. The caller must have checked
// requireOwnStream.
func (o *outbox) writePage(frame []byte) error {
	st := o.stream
	timeout := time.AfterFunc(pageWriteTimeout, func() { st.send.CancelWrite() })
	defer timeout.Stop()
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

// reply sends a response that the reader has produced. If the stream uses the loop, the response is
// queued after the pending publish responses. Otherwise reply writes it directly and blocks until
// the transport has accepted it.
func (o *outbox) reply(m wire.Message) error {
	if o.stream.send == nil {
		return errEndStream
	}
	frame := wire.AppendMessage(nil, m)
	if o.usesLoop || o.run != nil || o.firstCacheRequest != nil {
		if err := o.awaitWindow(&o.ackedWindow); err != nil {
			return err
		}
		o.ackedWindow.Acquire()
		o.openRun().add().encodedResponse = frame
		return nil
	}
	return o.stream.writer.writeBlocking(frame)
}

// awaitWindow blocks until window has credit. Before it blocks, it flushes the outbox so that
// credit can return.
func (o *outbox) awaitWindow(window *flow.Window) error {
	if !window.Full() {
		return nil
	}
	o.flush()
	return window.Wait(o.stream.conn.transport.Context())
}

// openRun returns the run to which the next publish is added. It starts a new run if there is none
// or the current run is full.
func (o *outbox) openRun() *publishRun {
	if r := o.run; r != nil && len(r.publishes) >= maxRunPublishes {
		o.run = nil
		o.enqueue(r)
	}
	if o.run == nil {
		o.run = o.stream.conn.server.runs.get(o.stream)
	}
	return o.run
}

// flush posts all queued work to the connection's loop. If at most one request is in flight and the
// loop is idle, the calling goroutine runs the loop itself, since it is about to block anyway. With
// more requests in flight, that would cause many small passes.
func (o *outbox) flush() {
	st := o.stream
	if req := o.firstCacheRequest; req != nil {
		o.firstCacheRequest, o.lastCacheRequest = nil, nil
		o.enqueue(req)
	}
	if c := st.groups.consumer.Load(); c != nil && c.openSettles != nil {
		s := c.openSettles
		c.openSettles = nil
		o.enqueue(s)
	}
	if r := o.run; r != nil {
		o.run = nil
		o.enqueue(r)
	}
	if t := o.lastTask; t != nil {
		o.lastTask = nil
		post := st.conn.loop.PostOffCore
		if o.ackedWindow.InFlight()+o.unackedWindow.InFlight()+int(st.pending.count.Load()) <= 1 {
			post = st.conn.loop.RunOffCore
		}
		o.checkPosted(post(t))
	}
}

// enqueue queues a task for the connection's loop, which from then on writes all responses of the
// stream. The most recent task is held back until flush or the next enqueue.
func (o *outbox) enqueue(t core.Task) {
	o.usesLoop = true
	if o.lastTask != nil {
		o.checkPosted(o.stream.conn.loop.PostOffCore(o.lastTask))
	}
	o.lastTask = t
}

func (o *outbox) checkPosted(err error) {
	if err != nil {
		panic(fmt.Sprintf("BUG: flx: loop of core %d was closed before its connections: %v", o.stream.conn.core, err))
	}
}
