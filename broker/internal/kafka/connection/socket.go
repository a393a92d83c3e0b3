package connection

import (
	"bufio"
	"context"
	"errors"
	"io"
	"net"
	"slices"
	"sync/atomic"
	"time"

	"felix/broker/internal/kafka/codes"
	"felix/core"
	"felix/core/pace"
	"felix/netio"
	"felix/netio/flow"
)

// readBufferBytes is the size of the buffer for headers and small requests. Larger reads bypass it.
const readBufferBytes = 4 << 10

// A Socket transfers the bytes of a connection, within its deadlines and its request rate, and closes the connection.
type Socket struct {
	port      *Port
	Number    uint64 // higher than that of all earlier connections of the server
	Transport *netio.Conn
	Loop      *core.Loop // the event loop of the connection's core
	Input     countingReader
	Reader    *bufio.Reader // reads input
	Send      netio.SendStream

	// Ctx is passed to handlers. It ends with the connection, and when the connection starts to drain.
	Ctx    context.Context
	Cancel context.CancelFunc

	requestRate      flow.RequestRateLimiter
	Reading, writing timedTransfer
	// HandlerStart is the time at which the current request was dispatched. It is 0 between requests
	// and during Produce, except for awaitProduceTurn.
	HandlerStart atomic.Int64
}

func (s *Socket) init(p *Port, transport *netio.Conn, recv netio.ReceiveStream, send netio.SendStream) {
	s.port = p
	s.Transport = transport
	s.Loop = p.Group.Loop(transport.Core())
	s.Input.ReceiveStream = recv
	s.Input.transport = transport
	s.Reader = bufio.NewReaderSize(&s.Input, readBufferBytes)
	s.Send = send
	s.Ctx, s.Cancel = context.WithCancel(transport.Context())
}

// Now returns the monotonic time of the event loops.
func (s *Socket) Now() time.Duration { return s.port.Group.NowOffCore() }

// readFull fills b from the connection. If it has to wait for the client, it does so as a timed transfer
// that holds heldBytes of memory.
func (s *Socket) readFull(b []byte, heldBytes int) error {
	if s.Reader.Buffered() < len(b) {
		s.Reading.Start(s.Now(), s.port.Service.Limits().FrameTimeout, heldBytes)
		defer s.Reading.Stop()
	}
	_, err := io.ReadFull(s.Reader, b)
	return err
}

// discard skips the next n bytes from the connection.
func (s *Socket) discard(n int) error {
	s.Reading.Start(s.Now(), s.port.Service.Limits().FrameTimeout, n)
	defer s.Reading.Stop()
	s.Reading.End() // the read has a deadline, but it holds no memory
	_, err := io.CopyN(io.Discard, s.Reader, int64(n))
	return err
}

// AwaitInput blocks until the client has sent a byte. After timeout, it returns os.ErrDeadlineExceeded, and the socket
// stays usable.
func (s *Socket) AwaitInput(timeout time.Duration) error {
	interrupted := make(chan struct{})
	timer := time.AfterFunc(timeout, func() {
		s.Input.SetReadDeadline(time.Unix(1, 0)) // any time in the past
		close(interrupted)
	})
	_, err := s.Reader.Peek(1)
	if !timer.Stop() {
		<-interrupted
		s.Input.SetReadDeadline(time.Time{})
	}
	return err
}

// WriteResponse writes a complete frame, and blocks until the kernel has accepted it. The caller has reserved
// its memory from Client.Shares.Responses. The connection must have no responses pending.
func (s *Socket) WriteResponse(frame []byte) error {
	s.writing.Start(s.Now(), s.port.Service.Limits().ResponseTimeout, len(frame))
	defer s.writing.Stop()
	_, err := s.Send.Write(frame)
	return err
}

// AwaitRequestRate blocks until the connection's request rate allows another request, or ctx ends.
func (s *Socket) AwaitRequestRate(ctx context.Context) error {
	limit := s.port.Service.Limits().RequestsPerSecond
	for limit > 0 {
		wait := s.requestRate.Take(s.Now(), limit)
		if wait == 0 {
			break
		}
		s.Warn(netio.LogRequestRate, "the connection exceeds %d requests per second and is slowed down", limit)
		if !pace.Sleep(ctx, wait) {
			return ctx.Err()
		}
	}
	return nil
}

// Drain makes the reader stop after the current request. It is safe for concurrent use.
func (s *Socket) Drain() {
	s.Cancel()
	s.Input.CancelRead()
}

// Close ends the connection without waiting for its responses. It is safe for concurrent use and does not
// block, so an event loop may call it.
func (s *Socket) Close() { s.Send.CancelWrite() }

// abort logs a problem that the client has caused, and closes the connection.
func (s *Socket) abort(cause netio.LogCause, format string, args ...any) {
	s.Warn(cause, format, args...)
	s.Close()
}

// CloseIfDenialIsRetriable makes the client retry a request whose response could only report a denial as final.
func (s *Socket) CloseIfDenialIsRetriable(denial error) {
	if codes.IsRetriableDenial(denial) {
		s.abort(netio.LogRejected, "%v", denial)
	}
}

// Warn writes a rate-limited log line about the connection's client. It is safe for concurrent use.
func (s *Socket) Warn(cause netio.LogCause, format string, args ...any) {
	s.port.Listener.PeerLog().Warn(cause, s.Transport.RemoteAddr(), "Kafka listener: "+format, args...)
}

// CheckProgress closes the connection if it has missed a deadline, or if its client has left while the
// reader waits in a handler and cannot notice that. kafka.Server.Run calls it.
func (s *Socket) CheckProgress(now time.Duration) {
	limits := s.port.Service.Limits()
	s.Reading.extendOnProgress(now+limits.FrameTimeout, s.Input.BytesRead.Load)
	s.writing.extendOnProgress(now+limits.ResponseTimeout, s.deliveredBytes)
	start := time.Duration(s.HandlerStart.Load())
	switch {
	case s.Reading.isOverdue(now):
		s.abort(netio.LogSlowFrame, "the rest of a request did not arrive in time")
	case s.writing.isOverdue(now):
		s.abort(netio.LogUnreadResponses, "the client did not read a response in time")
	case start != 0 && now-start > CheckInterval && s.ClientHasClosed():
		s.Close()
	}
}

// deliveredBytes returns the total that the client has received. It makes a system call.
func (s *Socket) deliveredBytes() int64 { return s.Send.SendProgress().DeliveredBytes }

// ClientHasClosed reports whether the client has closed the connection, which the reader cannot notice while it runs a
// handler. It makes a system call, and is safe for concurrent use.
func (s *Socket) ClientHasClosed() bool {
	return s.Transport.Transport.(netio.CloseDetector).PeerHasClosed()
}

// ClientHost returns the client's IP address in Kafka's format.
func (s *Socket) ClientHost() string {
	host, _, _ := net.SplitHostPort(s.Transport.RemoteAddr().String()) // a TCP address always has a port
	return "/" + host
}

// A countingReader counts the bytes that it has read. Any goroutine may load the count.
type countingReader struct {
	netio.ReceiveStream
	BytesRead  atomic.Int64
	LoopStream netio.LoopReadable // if not nil, Read returns ErrNoInput instead of blocking
	// HasShortRead ends the loop's reads for this pass. Each read has its own limit on TLS overhead, so a client could
	// otherwise occupy the loop with a flood of key updates between single bytes.
	HasShortRead bool

	// Unread precedes the rest of the stream. Its memory, chargedBytes, is charged to transport.
	Unread       []byte
	chargedBytes int64
	transport    *netio.Conn
}

var ErrNoInput = errors.New("kafka: no input has arrived")

func (r *countingReader) Read(b []byte) (n int, err error) {
	switch {
	case len(r.Unread) > 0:
		n = copy(b, r.Unread)
		r.Unread = r.Unread[n:]
		if len(r.Unread) == 0 {
			r.DropUnread()
		}
		return n, nil
	case r.LoopStream == nil:
		n, err = r.ReceiveStream.Read(b)
	case r.HasShortRead:
		return 0, ErrNoInput
	default:
		n, err = r.LoopStream.TryRead(b)
		r.HasShortRead = n < len(b) && err == nil
		if n == 0 && err == nil {
			err = ErrNoInput
		}
	}
	r.BytesRead.Add(int64(n))
	return n, err
}

func (r *countingReader) DropUnread() {
	r.transport.AddFixedBytes(-r.chargedBytes)
	r.Unread, r.chargedBytes = nil, 0
}

// Unread puts a copy of the bytes that were read last back into the input. s.Input.Unread must be empty.
func (s *Socket) Unread(b []byte) {
	buffered, _ := s.Reader.Peek(s.Reader.Buffered())
	s.Input.Unread = slices.Concat(b, buffered)
	s.Input.chargedBytes = int64(len(s.Input.Unread))
	s.Transport.AddFixedBytes(s.Input.chargedBytes)
	s.Reader.Reset(&s.Input)
}

// A timedTransfer is a read or a write that holds memory and has a deadline.
type timedTransfer struct {
	flow.Transfer
	deadline atomic.Int64 // in the time of the event loops; 0 while idle
	progress flow.ProgressMark
}

// transferBytesPerSecond gives a large request or response extra time, in which it may pause.
const transferBytesPerSecond = 64 << 10

func (t *timedTransfer) Start(now, timeout time.Duration, sizeBytes int) {
	t.Begin(int64(sizeBytes))
	t.deadline.Store(int64(now + timeout + time.Duration(sizeBytes/transferBytesPerSecond)*time.Second))
}

// extendOnProgress postpones the deadline of a running transfer if its counter has advanced.
func (t *timedTransfer) extendOnProgress(until time.Duration, totalBytes func() int64) {
	if deadline := t.deadline.Load(); deadline != 0 && t.progress.Advance(totalBytes()) {
		t.deadline.CompareAndSwap(deadline, max(deadline, int64(until))) // unless the transfer has ended
	}
}

func (t *timedTransfer) Stop() {
	t.deadline.Store(0)
	t.End()
}

func (t *timedTransfer) isOverdue(now time.Duration) bool {
	deadline := t.deadline.Load()
	return deadline != 0 && int64(now) > deadline
}

// CheckInterval is the time between two checks of all connections.
const CheckInterval = 500 * time.Millisecond
