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

	ackedWindow   flow.Window // limits the responses that are owed to publishes
	unackedWindow flow.Window // limits the unacknowledged publishes in flight
}

// replyStatus responds with ok if err is nil, and otherwise with the error.
func (o *outbox) replyStatus(err error) error {
	if err != nil {
		return o.rejectWith(rejectionFor(err))
	}
	return o.reply(&wire.OK{})
}

// requireOwnStream refuses a request whose answer is too large to wait among those to publishes, which are bounded in number
// and not in size.
func (o *outbox) requireOwnStream(request string) *rejection {
	if o.usesLoop || o.run != nil {
		return rejectf(wire.CodeInvalidRequest,
			"%s needs a stream of its own, and this one publishes; open another one", request)
	}
	return nil
}

// writePage writes an answer for which bytes of the pages are held, on a stream that does not publish.
func (o *outbox) writePage(frame []byte) error {
	st := o.stream
	timeout := time.AfterFunc(pageWriteTimeout, func() { st.send.CancelWrite() })
	defer timeout.Stop()
	_, err := st.send.Write(frame)
	st.chargeResponse(len(frame))
	return err
}

// reject answers with a JSON error. The stream goes on.
func (o *outbox) reject(code wire.Code, message string) error {
	return o.rejectWith(&rejection{code: code, message: message})
}

// rejectWith is reject with a class and details. It is for the message that is being served.
func (o *outbox) rejectWith(r *rejection) error {
	return o.reply(o.stream.rejectionMessage(r, o.stream.request.id))
}

// reply sends an answer that is no publish's. Once the stream has published it goes through the loop, behind the
// answers owed before it; until then the reader writes it and waits for the peer to take it.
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

// awaitWindow waits until the window has a place. What was parsed so far goes to the loop first.
func (o *outbox) awaitWindow(window *flow.Window) error {
	if !window.Full() {
		return nil
	}
	o.flush()
	return window.Wait(o.stream.conn.transport.Context())
}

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

// flush hands what was parsed so far to the session's loop. Its caller reads or waits next. For a request that is alone
// its goroutine runs the loop first, if that is idle. With more under way it would make many small passes.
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

// enqueue hands a task to the session's loop, which writes the stream's answers from then on. The last one goes with
// flush.
func (o *outbox) enqueue(t core.Task) {
	o.usesLoop = true
	if o.lastTask != nil {
		o.checkPosted(o.stream.conn.loop.PostOffCore(o.lastTask))
	}
	o.lastTask = t
}

func (o *outbox) checkPosted(err error) {
	if err != nil {
		panic(fmt.Sprintf("BUG: flx: loop of core %d is closed while its sessions run: %v", o.stream.conn.core, err))
	}
}
