package flx

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"sync/atomic"
	"time"

	"felix/broker/inner/service"
	"felix/broker/inner/shard"
	"felix/broker/rbac"
	"felix/core"
	"felix/netio"
	"felix/netio/flow"
	"felix/netio/wire"
	"felix/wal/record"
)

// maxWidths bounds the widths a stream remembers; beyond it they are forgotten, and keyed batches are routed by what
// the broker knows.
const maxWidths = 1024

// A stream is one client stream: frames come in, answers go out. Its reader's goroutine owns it, except for answers,
// which the session's loop owns, and the two windows between them.
type stream struct {
	conn *conn
	recv netio.ReceiveStream
	send netio.SendStream // nil on a unidirectional stream, which is never answered
	feed *feed            // of subscriptions that were made on it; nil before the first

	// Who it is and what it can read; fixed by its auth.
	authenticated atomic.Bool      // read by drain
	session       *service.Session // nil until the credentials have been verified
	judged        uint64           // epoch of session for which Server.judge has judged the stream
	flags         wire.Flags
	features      wire.Features
	heartbeats    bool // the client sends heartbeat frames

	run       *run // publishes parsed and not yet posted; nil when there is none
	published bool // a run was posted: from then on answers go through the loop, in order
	carry     []byte
	part      partTimer

	widthStream *shard.Stream // the stream that was routed to last
	width       width         // the entry of widths for widthStream

	widths    map[string]width // by scope; from publish_width
	requestID uint64           // request id of the message that is being served; 0 when it has none
	need      rbac.Requirement // of that message

	asks, lastAsk *cacheAsk // requests to caches that were parsed and not yet posted
	last          core.Task // of postTask, not yet posted

	calls     atomic.Int32              // its requests that are not answered
	responder atomic.Pointer[responder] // nil while it serves nothing
	polls     map[*groupAsk]struct{}    // that wait at their shards; owned by the session's loop
	consumer  atomic.Pointer[consumer]  // nil unless it consumes a group

	acked, unacked flow.Window
	answers        answers
	drained        atomic.Bool             // stop at the next frame boundary
	stop           chan struct{}           // closed with it
	why            atomic.Pointer[refusal] // it ends at once, and its client is told this; nil when the broker drains
}

type width struct {
	shards  uint32
	routing record.Routing
}

// errEndStream ends a stream after its answers; the peer has been told why if it could be.
var errEndStream = errors.New("netio: stream is over")

func newStream(c *conn, recv netio.ReceiveStream, send netio.SendStream) *stream {
	st := &stream{
		conn:    c,
		recv:    recv,
		send:    send,
		acked:   flow.NewWindow(c.server.window()),
		unacked: flow.NewWindow(c.server.limits.Load().UnackedWindow),
	}
	st.answers.ended, st.stop = make(chan struct{}), make(chan struct{})
	return st
}

// drain makes the reader stop at the next frame boundary. It may be called from any goroutine.
func (st *stream) drain() {
	if !st.drained.Swap(true) {
		close(st.stop)
	}
	if r := st.responder.Load(); r != nil {
		r.post(func(l *core.Loop) { r.leave(l, cmp.Or(st.why.Load(), errDraining)) })
	}
	if st.calls.Load() > 0 {
		_ = st.conn.loop.PostOffCore(core.Func(st.endPolls))
	}
	// A stream that has not authenticated goes on, to be told that the broker drains; when it authenticates at this
	// moment, it sees drained.
	if st.authenticated.Load() && !st.inCalls() {
		st.wakeReader()
	}
}

// wakeReader makes a reader that waits see that the stream is drained.
func (st *stream) wakeReader() { st.recv.SetReadDeadline(time.Unix(1, 0)) }

// read is the stream's goroutine: it reads until the stream is over and then waits until every answer is out.
func (st *stream) read() {
	defer st.conn.server.counts.streams.Add(-1)
	err := st.readAuth()
	<-st.conn.preauth // the place that conn.admit took
	if err == nil {
		err = st.readFrames()
	}
	why := st.why.Load()
	if why != nil && st.send != nil && errors.Is(err, errEndStream) {
		defer time.AfterFunc(confirmTimeout, st.send.CancelWrite).Stop() // it may wait for replies
		st.requestID = 0
		st.refuseFor(why)
	}
	confirms := errors.Is(err, errEndStream) && st.drained.Load() && st.confirms()
	if err != nil && !errors.Is(err, io.EOF) && !confirms {
		// The peer may go on sending; nobody reads it.
		st.recv.CancelRead()
	}
	st.post()
	if st.session != nil {
		st.session.Throttle(st.stop) // at its end, too: a client may open a stream for each publish
	}
	if r := st.responder.Load(); r != nil {
		r.post(r.end)
	}
	if c := st.consumer.Load(); c != nil {
		c.end()
	}
	st.finish()
	if c := st.consumer.Load(); c != nil {
		st.conn.releaseShardWaits(len(c.shards))
	}
	if confirms {
		st.awaitConfirmation()
	}
	if st.session != nil {
		st.session.Release()
	}
}

// confirmTimeout bounds how long a draining broker waits for a client to have read its answers.
const confirmTimeout = 2 * time.Second

// confirms says whether the client tells when it has read the end of the answers.
func (st *stream) confirms() bool {
	return st.authenticated.Load() && st.features.Has(wire.FeatureSettledEnd) && st.send != nil
}

// awaitConfirmation waits until the client gives up its side of the stream, which it does at the end of the answers.
// Until then closing the connection would throw away what is on its way. What the client sends meanwhile is not
// applied.
func (st *stream) awaitConfirmation() {
	timer := time.AfterFunc(confirmTimeout, st.recv.CancelRead)
	defer timer.Stop()
	st.recv.SetReadDeadline(time.Time{}) // which drain has set
	io.Copy(io.Discard, st.recv)
}

// readAuth reads and takes exactly one frame, so that what follows is read with chunks.
func (st *stream) readAuth() error {
	var head [wire.HeaderBytes]byte
	if _, err := io.ReadFull(st.recv, head[:]); err != nil {
		return err
	}
	h, err := wire.ParseHeader(head[:])
	if err != nil {
		st.sawMalformed(err)
		return err
	}
	if int64(h.Length) > int64(st.conn.server.limits.Load().PreauthFrameBytes) {
		st.sawOversized(h)
		return errEndStream
	}
	release, err := st.reserveAuthFrame(int64(h.Length))
	if err != nil {
		return err
	}
	// Grown as bytes arrive, not by what the header declares.
	body, err := io.ReadAll(io.LimitReader(st.recv, int64(h.Length)))
	release()
	if err != nil {
		return err
	}
	if len(body) < int(h.Length) {
		st.sawMalformed(io.ErrUnexpectedEOF)
		return io.ErrUnexpectedEOF
	}
	return st.authenticate(h, body)
}

// refuse answers with a JSON error. The stream goes on.
func (st *stream) refuse(code wire.Code, message string) error {
	return st.refuseFor(&refusal{code: code, message: message})
}

// refuseFor is refuse with a class and details. It is for the message that is being served.
func (st *stream) refuseFor(r *refusal) error {
	return st.reply(st.refusalMessage(r, st.requestID))
}

// errorFor is the JSON error for the stream's client, without the parts it did not offer to read.
func (st *stream) errorFor(r *refusal) *wire.Error {
	hasCode := st.features.Has(wire.FeatureErrorCodes)
	return &wire.Error{
		Message: r.message, Code: r.code, Retry: r.class(), HasCode: hasCode,
		Reason: r.reason, RetryAfterMillis: r.retryAfterMillis, HasDetail: hasCode && r.hasDetail(),
	}
}

// reply sends an answer that is no publish's. Once the stream has published it goes through the loop, behind the
// answers owed before it; until then the reader writes it and waits for the peer to take it.
func (st *stream) reply(m wire.Message) error {
	if st.send == nil {
		return errEndStream
	}
	frame := wire.AppendMessage(nil, m)
	if st.published || st.run != nil || st.asks != nil {
		if err := st.room(&st.acked); err != nil {
			return err
		}
		st.acked.Acquire()
		st.openRun().add().raw = frame
		return nil
	}
	return st.writeWaiting(frame)
}

// writeWaiting writes answers and waits until the peer has room for them. A peer that makes none for AnswerTimeout
// loses the stream: what waits behind its answers holds a chunk of everybody's budget.
func (st *stream) writeWaiting(b []byte) error {
	late := time.AfterFunc(st.conn.server.limits.Load().AnswerTimeout, func() {
		st.recv.CancelRead()
		st.send.CancelWrite()
	})
	defer late.Stop()
	st.conn.transport.BeginWrite(len(b))
	_, err := st.send.Write(b)
	st.conn.transport.EndWrite(len(b))
	st.sent(len(b))
	return err
}

// room waits until the window has a place. What was parsed so far goes to the loop first.
func (st *stream) room(w *flow.Window) error {
	if !w.Full() {
		return nil
	}
	st.post()
	return w.Wait(st.conn.transport.Context())
}

func (st *stream) openRun() *run {
	if r := st.run; r != nil && len(r.pubs) >= maxRunPublishes {
		st.run = nil
		st.postTask(r)
	}
	if st.run == nil {
		st.run = st.conn.server.runs.get(st)
	}
	return st.run
}

// post hands what was parsed so far to the session's loop. Its caller reads or waits next. For a request that is alone
// its goroutine runs the loop first, if that is idle. With more under way it would make many small passes.
func (st *stream) post() {
	if a := st.asks; a != nil {
		st.asks, st.lastAsk = nil, nil
		st.postTask(a)
	}
	if c := st.consumer.Load(); c != nil && c.settling != nil {
		s := c.settling
		c.settling = nil
		st.postTask(s)
	}
	if r := st.run; r != nil {
		st.run = nil
		st.postTask(r)
	}
	if t := st.last; t != nil {
		st.last = nil
		hand := st.conn.loop.PostOffCore
		if st.acked.Used()+st.unacked.Used()+int(st.calls.Load()) <= 1 {
			hand = st.conn.loop.RunOffCore
		}
		st.posted(hand(t))
	}
}

// postTask hands a task to the session's loop, which writes the stream's answers from then on. The last one goes with
// post.
func (st *stream) postTask(t core.Task) {
	st.published = true
	if st.last != nil {
		st.posted(st.conn.loop.PostOffCore(st.last))
	}
	st.last = t
}

func (st *stream) posted(err error) {
	if err != nil {
		panic(fmt.Sprintf("BUG: netio: loop of core %d is closed while its sessions run: %v", st.conn.core, err))
	}
}

// finish waits until everything owed is answered, and closes the sending side. When the server closes it waits for
// AckWait at most: a shard may wait for a disk that never answers.
func (st *stream) finish() {
	st.post()
	if !st.published {
		if st.send != nil {
			st.endAnswers()
		}
		return
	}
	err := st.conn.loop.PostOffCore(core.Func(func(l *core.Loop) {
		st.answers.readerDone = true
		st.conn.ingress.settle(st)
	}))
	if err != nil {
		return
	}
	if st.calls.Load() > 0 {
		// Nobody waits for replies once the client has given up the stream.
		defer context.AfterFunc(st.send.Context(), func() {
			_ = st.conn.loop.PostOffCore(core.Func(func(l *core.Loop) {
				st.answers.broken = true
				st.endPolls(l)
				st.conn.ingress.settle(st)
			}))
		})()
	}
	select {
	case <-st.answers.ended:
		return
	case <-st.conn.server.ctx.Done():
	}
	late := time.NewTimer(st.conn.server.limits.Load().AckWait)
	defer late.Stop()
	select {
	case <-st.answers.ended:
	case <-late.C:
		st.conn.server.counts.abandoned.Add(1)
		// From here on no goroutine may start for the stream: its connection is about to be gone.
		broken := make(chan struct{})
		if st.conn.loop.PostOffCore(core.Func(func(*core.Loop) { st.answers.broken = true; close(broken) })) == nil {
			<-broken
		}
		if st.send != nil {
			st.send.CancelWrite() // a clean end would say that what has no answer was not applied
		}
	}
}

// sent charges response bytes to the tenant's quota.
func (st *stream) sent(bytes int) {
	if st.session != nil {
		st.session.ChargeResponse(bytes)
	}
}
