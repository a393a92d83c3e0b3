package kafka

import (
	"bufio"
	"context"
	"errors"
	"io"
	"net"
	"slices"
	"sync/atomic"
	"time"

	"felix/core"
	"felix/core/pace"
	"felix/netio"
	"felix/netio/flow"
)

// readBufferBytes is the size of the buffer for headers and small requests. Larger reads bypass it.
const readBufferBytes = 4 << 10

// A socket transfers the bytes of a connection, within its deadlines and its request rate, and closes the connection.
type socket struct {
	port      *port
	number    uint64 // higher than that of all earlier connections of the server
	transport *netio.Conn
	loop      *core.Loop // the event loop of the connection's core
	input     countingReader
	reader    *bufio.Reader // reads input
	send      netio.SendStream

	// ctx is passed to handlers. It ends with the connection, and when the connection starts to drain.
	ctx    context.Context
	cancel context.CancelFunc

	requestRate      flow.RequestRateLimiter
	reading, writing timedTransfer
	// handlerStart is the time at which the current request was dispatched. It is 0 between requests
	// and during Produce, except for awaitProduceTurn.
	handlerStart atomic.Int64
}

func (s *socket) init(p *port, transport *netio.Conn, recv netio.ReceiveStream, send netio.SendStream) {
	s.port = p
	s.transport = transport
	s.loop = p.group.Loop(transport.Core())
	s.input.ReceiveStream = recv
	s.input.transport = transport
	s.reader = bufio.NewReaderSize(&s.input, readBufferBytes)
	s.send = send
	s.ctx, s.cancel = context.WithCancel(transport.Context())
}

// now returns the monotonic time of the event loops.
func (s *socket) now() time.Duration { return s.port.group.NowOffCore() }

// readFull fills b from the connection. If it has to wait for the client, it does so as a timed transfer
// that holds heldBytes of memory.
func (s *socket) readFull(b []byte, heldBytes int) error {
	if s.reader.Buffered() < len(b) {
		s.reading.begin(s.now(), s.port.service.Limits().FrameTimeout, heldBytes)
		defer s.reading.end()
	}
	_, err := io.ReadFull(s.reader, b)
	return err
}

// discard skips the next n bytes from the connection.
func (s *socket) discard(n int) error {
	s.reading.begin(s.now(), s.port.service.Limits().FrameTimeout, n)
	defer s.reading.end()
	s.reading.End() // the read has a deadline, but it holds no memory
	_, err := io.CopyN(io.Discard, s.reader, int64(n))
	return err
}

// awaitInput blocks until the client has sent a byte. After timeout, it returns os.ErrDeadlineExceeded, and the socket
// stays usable.
func (s *socket) awaitInput(timeout time.Duration) error {
	interrupted := make(chan struct{})
	timer := time.AfterFunc(timeout, func() {
		s.input.SetReadDeadline(time.Unix(1, 0)) // any time in the past
		close(interrupted)
	})
	_, err := s.reader.Peek(1)
	if !timer.Stop() {
		<-interrupted
		s.input.SetReadDeadline(time.Time{})
	}
	return err
}

// writeResponse writes a complete frame, and blocks until the kernel has accepted it. The caller has reserved
// its memory from client.shares.Responses. The connection must have no responses pending.
func (s *socket) writeResponse(frame []byte) error {
	s.writing.begin(s.now(), s.port.service.Limits().ResponseTimeout, len(frame))
	defer s.writing.end()
	_, err := s.send.Write(frame)
	return err
}

// awaitRequestRate blocks until the connection's request rate allows another request, or ctx ends.
func (s *socket) awaitRequestRate(ctx context.Context) error {
	limit := s.port.service.Limits().RequestsPerSecond
	for limit > 0 {
		wait := s.requestRate.Take(s.now(), limit)
		if wait == 0 {
			break
		}
		s.warn(netio.LogRequestRate, "the connection exceeds %d requests per second and is slowed down", limit)
		if !pace.Sleep(ctx, wait) {
			return ctx.Err()
		}
	}
	return nil
}

// drain makes the reader stop after the current request. It is safe for concurrent use.
func (s *socket) drain() {
	s.cancel()
	s.input.CancelRead()
}

// close ends the connection without waiting for its responses. It is safe for concurrent use and does not
// block, so an event loop may call it.
func (s *socket) close() { s.send.CancelWrite() }

// abort logs a problem that the client has caused, and closes the connection.
func (s *socket) abort(cause netio.LogCause, format string, args ...any) {
	s.warn(cause, format, args...)
	s.close()
}

// closeIfDenialIsRetriable makes the client retry a request whose response could only report a denial as final.
func (s *socket) closeIfDenialIsRetriable(denial error) {
	if isRetriableDenial(denial) {
		s.abort(netio.LogRejected, "%v", denial)
	}
}

// warn writes a rate-limited log line about the connection's client. It is safe for concurrent use.
func (s *socket) warn(cause netio.LogCause, format string, args ...any) {
	s.port.listener.PeerLog().Warn(cause, s.transport.RemoteAddr(), "Kafka listener: "+format, args...)
}

// checkProgress closes the connection if it has missed a deadline, or if its client has left while the
// reader waits in a handler and cannot notice that. Server.Run calls it.
func (s *socket) checkProgress(now time.Duration) {
	limits := s.port.service.Limits()
	s.reading.extendOnProgress(now+limits.FrameTimeout, s.input.bytesRead.Load)
	s.writing.extendOnProgress(now+limits.ResponseTimeout, s.deliveredBytes)
	start := time.Duration(s.handlerStart.Load())
	switch {
	case s.reading.isOverdue(now):
		s.abort(netio.LogSlowFrame, "the rest of a request did not arrive in time")
	case s.writing.isOverdue(now):
		s.abort(netio.LogUnreadResponses, "the client did not read a response in time")
	case start != 0 && now-start > checkInterval && s.clientHasClosed():
		s.close()
	}
}

// deliveredBytes returns the total that the client has received. It makes a system call.
func (s *socket) deliveredBytes() int64 { return s.send.SendProgress().DeliveredBytes }

// clientHasClosed reports whether the client has closed the connection, which the reader cannot notice while it runs a
// handler. It makes a system call, and is safe for concurrent use.
func (s *socket) clientHasClosed() bool {
	return s.transport.Transport.(netio.CloseDetector).PeerHasClosed()
}

// clientHost returns the client's IP address in Kafka's format.
func (s *socket) clientHost() string {
	host, _, _ := net.SplitHostPort(s.transport.RemoteAddr().String()) // a TCP address always has a port
	return "/" + host
}

// A countingReader counts the bytes that it has read. Any goroutine may load the count.
type countingReader struct {
	netio.ReceiveStream
	bytesRead  atomic.Int64
	loopStream netio.LoopReadable // if not nil, Read returns errNoInput instead of blocking
	// hasShortRead ends the loop's reads for this pass. Each read has its own limit on TLS overhead, so a client could
	// otherwise occupy the loop with a flood of key updates between single bytes.
	hasShortRead bool

	// unread precedes the rest of the stream. Its memory, chargedBytes, is charged to transport.
	unread       []byte
	chargedBytes int64
	transport    *netio.Conn
}

var errNoInput = errors.New("kafka: no input has arrived")

func (r *countingReader) Read(b []byte) (n int, err error) {
	switch {
	case len(r.unread) > 0:
		n = copy(b, r.unread)
		r.unread = r.unread[n:]
		if len(r.unread) == 0 {
			r.dropUnread()
		}
		return n, nil
	case r.loopStream == nil:
		n, err = r.ReceiveStream.Read(b)
	case r.hasShortRead:
		return 0, errNoInput
	default:
		n, err = r.loopStream.TryRead(b)
		r.hasShortRead = n < len(b) && err == nil
		if n == 0 && err == nil {
			err = errNoInput
		}
	}
	r.bytesRead.Add(int64(n))
	return n, err
}

func (r *countingReader) dropUnread() {
	r.transport.AddFixedBytes(-r.chargedBytes)
	r.unread, r.chargedBytes = nil, 0
}

// unread puts a copy of the bytes that were read last back into the input. s.input.unread must be empty.
func (s *socket) unread(b []byte) {
	buffered, _ := s.reader.Peek(s.reader.Buffered())
	s.input.unread = slices.Concat(b, buffered)
	s.input.chargedBytes = int64(len(s.input.unread))
	s.transport.AddFixedBytes(s.input.chargedBytes)
	s.reader.Reset(&s.input)
}

// A timedTransfer is a read or a write that holds memory and has a deadline.
type timedTransfer struct {
	flow.Transfer
	deadline atomic.Int64 // in the time of the event loops; 0 while idle
	progress flow.ProgressMark
}

// transferBytesPerSecond gives a large request or response extra time, in which it may pause.
const transferBytesPerSecond = 64 << 10

func (t *timedTransfer) begin(now, timeout time.Duration, sizeBytes int) {
	t.Begin(int64(sizeBytes))
	t.deadline.Store(int64(now + timeout + time.Duration(sizeBytes/transferBytesPerSecond)*time.Second))
}

// extendOnProgress postpones the deadline of a running transfer if its counter has advanced.
func (t *timedTransfer) extendOnProgress(until time.Duration, totalBytes func() int64) {
	if deadline := t.deadline.Load(); deadline != 0 && t.progress.Advance(totalBytes()) {
		t.deadline.CompareAndSwap(deadline, max(deadline, int64(until))) // unless the transfer has ended
	}
}

func (t *timedTransfer) end() {
	t.deadline.Store(0)
	t.End()
}

func (t *timedTransfer) isOverdue(now time.Duration) bool {
	deadline := t.deadline.Load()
	return deadline != 0 && int64(now) > deadline
}

// checkInterval is the time between two checks of all connections.
const checkInterval = 500 * time.Millisecond
