package flx

import (
	"cmp"
	"errors"
	"io"
	"sync/atomic"
	"time"

	"felix/broker/internal/service"
	"felix/broker/rbac"
	"felix/core"
	"felix/netio"
	"felix/netio/flow"
	"felix/netio/wire"
)

// A clientStream is a transport stream that a client has opened. It holds the state that its
// components share, and manages their lifetime. Its reader goroutine runs serve. Each component
// documents which goroutine owns it.
type clientStream struct {
	conn *conn
	recv netio.ReceiveStream
	send netio.SendStream // nil on a unidirectional stream, which gets no responses

	// The auth message sets these fields. Other goroutines may read them once authenticated is true.
	authenticated       atomic.Bool
	session             *service.Session // nil until the credentials have been verified
	memory              *flow.Meter      // the connection's memory for the session's tenant
	shares              *service.Shares  // the connection's shares for the session's tenant
	supportedFrameFlags wire.Flags       // frame layouts that the client can read
	features            wire.Features    // protocol features that the client supports

	draining     atomic.Bool               // the reader must stop at the next frame boundary
	drainStarted chan struct{}             // closed when draining is set
	abortReason  atomic.Pointer[rejection] // the error that ends the stream immediately; nil for a normal drain

	writtenAtLastSample atomic.Int64 // see Server.recordUnreadResponses

	request currentRequest

	// Input.
	authenticator  authenticator
	reauthorizer   reauthorizer
	reader         frameReader
	messageHandler messageHandler
	router         shardRouter

	// One handler for each family of requests.
	publishHandler   publishHandler
	cacheHandler     cacheHandler
	groupHandler     groupHandler
	callHandler      callHandler
	subscribeHandler subscribeHandler
	readHandler      readHandler
	metadataHandler  metadataHandler

	// Output.
	outbox          outbox
	pendingRequests pendingRequests
	writer          responseWriter
}

// currentRequest describes the JSON message that the stream's reader is serving.
type currentRequest struct {
	id                  uint64           // 0 if the message has no request ID
	requiredPermissions rbac.Requirement // the permissions that the message needs
}

// errEndStream makes the reader stop. The stream closes after its pending responses, which include
// the error for the client if one could be sent.
var errEndStream = errors.New("flx: client stream ended")

func newClientStream(c *conn, recv netio.ReceiveStream, send netio.SendStream) *clientStream {
	st := &clientStream{conn: c, recv: recv, send: send, drainStarted: make(chan struct{})}
	st.authenticator.stream = st
	st.reauthorizer.stream = st
	st.reader.stream = st
	st.messageHandler.stream = st
	st.outbox.stream = st
	st.writer.stream = st
	st.pendingRequests.stream = st
	st.router.stream = st
	st.publishHandler.stream = st
	st.cacheHandler.stream = st
	st.groupHandler.stream = st
	st.callHandler.stream = st
	st.subscribeHandler.stream = st
	st.readHandler.stream = st
	st.metadataHandler.stream = st
	st.outbox.ackedPublishWindow = flow.NewWindow(c.server.publishWindow())
	st.outbox.unackedPublishWindow = flow.NewWindow(c.server.service.Limits().UnackedWindow)
	st.writer.done = make(chan struct{})
	return st
}

// drain makes the reader stop at the next frame boundary. It may be called from any goroutine.
func (st *clientStream) drain() {
	if !st.draining.Swap(true) {
		close(st.drainStarted)
	}
	if r := st.callHandler.responder.Load(); r != nil {
		r.postToPoolLoop(func(l *core.Loop) { r.leavePool(l, cmp.Or(st.abortReason.Load(), errDraining)) })
	}
	if st.pendingRequests.count.Load() > 0 {
		_ = st.conn.loop.PostOffCore(core.Func(st.groupHandler.cancelPolls))
	}
	// An unauthenticated stream keeps reading, so that its auth message can be rejected with
	// draining. If it authenticates concurrently, its reader sees the draining flag.
	if st.authenticated.Load() && !st.pendingRequests.keepsStreamOpen() {
		st.wakeReader()
	}
}

// reset ends both directions of a bidirectional stream immediately, without an error message. It may
// be called from any goroutine.
func (st *clientStream) reset() {
	st.recv.CancelRead()
	st.send.CancelWrite()
}

// wakeReader interrupts a blocked read, so that the reader notices that the stream is draining.
func (st *clientStream) wakeReader() { st.recv.SetReadDeadline(time.Unix(1, 0)) }

// serve is the stream's reader goroutine. It handles frames until the stream ends, and then waits
// until all responses are written.
func (st *clientStream) serve() {
	defer st.conn.server.counters.openStreams.Add(-1)
	err := st.authenticator.readAuthFrame()
	defer st.memory.Add(flow.MemoryConnections, -clientStreamBytes) // nil unless it has authenticated
	st.conn.releasePreauthSlot()
	if err == nil {
		err = st.reader.readFrames()
	}
	cause := st.abortReason.Load()
	if cause != nil && st.send != nil && errors.Is(err, errEndStream) {
		// the write below may block
		defer time.AfterFunc(closeConfirmationTimeout, st.send.CancelWrite).Stop()
		st.request.id = 0
		st.outbox.rejectWith(cause)
	}
	confirms := errors.Is(err, errEndStream) && st.draining.Load() && st.clientConfirmsClose()
	if err != nil && !errors.Is(err, io.EOF) && !confirms {
		// Stop the client from sending data that will never be read.
		st.recv.CancelRead()
	}
	st.outbox.flush()
	if st.session != nil {
		// a client could otherwise evade its quota with a stream per publish
		st.session.Throttle(st.drainStarted)
	}
	if r := st.callHandler.responder.Load(); r != nil {
		r.postToPoolLoop(r.disconnect)
	}
	if c := st.groupHandler.consumer.Load(); c != nil {
		c.onReaderDone()
		st.recordEndedReader(c.shards[0].Stream(), c.group)
	}
	st.finish()
	if c := st.groupHandler.consumer.Load(); c != nil {
		st.releaseShardWaits(len(c.shards))
	}
	if confirms {
		st.awaitCloseConfirmation()
	}
	if st.session != nil {
		st.session.Release()
	}
}

// closeConfirmationTimeout is how long a draining broker waits for a client to read its last responses.
const closeConfirmationTimeout = 2 * time.Second

// clientConfirmsClose reports whether the client closes its side of the stream after it has read the last
// response.
func (st *clientStream) clientConfirmsClose() bool {
	return st.authenticated.Load() && st.features.Has(wire.FeatureGracefulPublishClose) && st.send != nil
}

// awaitCloseConfirmation blocks until the client closes its side of the stream, or for closeConfirmationTimeout.
// Closing the connection earlier could discard responses in flight. Data that the client sends
// meanwhile is discarded.
func (st *clientStream) awaitCloseConfirmation() {
	timer := time.AfterFunc(closeConfirmationTimeout, st.recv.CancelRead)
	defer timer.Stop()
	st.recv.SetReadDeadline(time.Time{}) // clears the deadline that wakeReader set
	io.Copy(io.Discard, st.recv)
}

// finish blocks until all pending responses are written, and closes the sending side. Once the
// server is closing, it waits for at most Limits.AckWait, because a shard can wait for its disk
// indefinitely.
func (st *clientStream) finish() {
	st.outbox.flush()
	if !st.outbox.respondsViaLoop {
		if st.send != nil {
			st.writer.closeStream()
		}
		return
	}
	// The published clients open a stream for each group request, so this path is frequent. It neither
	// wakes an idle loop nor starts a goroutine.
	err := st.conn.loop.RunOffCore(core.Func(func(l *core.Loop) {
		st.writer.readerDone = true
		st.conn.coreState.queueResponses(st)
	}))
	if err != nil {
		return
	}
	var sendEnded <-chan struct{}
	if st.pendingRequests.count.Load() > 0 {
		sendEnded = st.send.Context().Done()
	}
	serverClosing := st.conn.server.ctx.Done()
	var timeout <-chan time.Time
	for {
		select {
		case <-st.writer.done:
			return
		case <-sendEnded:
			sendEnded = nil
			st.dropPendingResponses()
		case <-serverClosing:
			serverClosing = nil
			timeout = time.After(st.conn.server.service.Limits().AckWait)
		case <-timeout:
			st.abandonPendingRequests()
			return
		}
	}
}

// dropPendingResponses lets the stream finish without its pending responses, after its sending side
// has ended. It does nothing after a normal close, which follows the last response.
func (st *clientStream) dropPendingResponses() {
	if st.pendingRequests.count.Load() == 0 {
		return
	}
	_ = st.conn.loop.PostOffCore(core.Func(func(l *core.Loop) {
		st.writer.sendFailed = true
		st.groupHandler.cancelPolls(l)
		st.conn.coreState.queueResponses(st)
	}))
}

// abandonPendingRequests resets a stream whose requests have not completed during a shutdown.
func (st *clientStream) abandonPendingRequests() {
	st.conn.server.counters.streamsAbandoned.Add(1)
	// Mark the writer as broken, so that no more goroutines start for the closing connection.
	broken := make(chan struct{})
	markBroken := core.Func(func(*core.Loop) {
		st.writer.sendFailed = true
		close(broken)
	})
	if st.conn.loop.PostOffCore(markBroken) == nil {
		<-broken
	}
	if st.send != nil {
		// a clean close would imply that pending requests were not applied
		st.send.CancelWrite()
	}
}

// chargeResponse charges response bytes to the tenant's quota.
func (st *clientStream) chargeResponse(bytes int) {
	if st.session != nil {
		st.session.ChargeResponse(bytes)
	}
}

// abort ends the stream and sends cause to the client. Only the first call has an effect.
func (st *clientStream) abort(cause *rejection) {
	if st.abortReason.CompareAndSwap(nil, cause) {
		st.drain()
	}
}
