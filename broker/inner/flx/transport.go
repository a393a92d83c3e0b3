package flx

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"io"
	"net"
	"slices"
	"time"
)

// A session is one client connection as its transport gives it. Its methods may be called from any goroutine.
type session interface {
	// Context ends with the connection.
	Context() context.Context
	RemoteAddr() net.Addr
	// Certificates are those that the client has shown, its own first.
	Certificates() []*x509.Certificate
	// AcceptStreams calls serve for each stream that the client opens, and returns when no further one can come or
	// serve has returned false. The sender is nil for a stream that is never answered. Two calls may run at a time,
	// none after the return.
	AcceptStreams(serve func(receiver, sender) bool)
	// Close ends the connection and tells the client why. What is written and not yet sent is thrown away.
	Close(code closeCode, reason string)
}

// An eventOpener is a session over which events may come on streams of their own.
type eventOpener interface {
	// OpenEvents opens a stream for the events of a subscription, waiting until the client takes one more or ctx ends. The
	// client is told which subscription it is.
	OpenEvents(ctx context.Context, id uint64) (eventSender, error)
}

// A receiver is the half of a stream that the client writes. One goroutine reads; the other methods may be called from
// any.
type receiver interface {
	io.Reader
	// Peek waits for len(b) bytes, which the next Read returns again.
	Peek(b []byte) (int, error)
	// SetReadDeadline ends a Read or Peek that waits with an error whose Timeout method returns true. What has arrived
	// stays readable.
	SetReadDeadline(time.Time) error
	// CancelRead makes the client stop writing. The stream can still be answered.
	CancelRead()
}

// A sender is the half of a stream that answers the client.
type sender interface {
	io.Writer
	// Context ends when the client wants no answer any more, as far as the transport knows.
	Context() context.Context
	// TryWriteAll takes all of b without waiting, or nothing and returns errWouldBlock. b may be reused when it
	// returns.
	TryWriteAll(b []byte) error
	// Close ends the half behind what was written.
	Close() error
	// CancelWrite ends the half at once, and a Write that waits.
	CancelWrite()
}

// An eventSender is the stream of one subscription. Write waits until the client has room.
type eventSender interface {
	io.Writer
	// Context ends when the client stops the stream or the connection ends.
	Context() context.Context
	Close() error
	CancelWrite()
}

// errWouldBlock is returned by TryWriteAll when there is no room now.
var errWouldBlock = errors.New("netio: the write would wait")

// A closeCode tells a client why its connection was closed (WIRE section 1.5). A process that just ends sends none.
type closeCode uint64

const (
	closeShutdown    closeCode = 0
	closeAuthTimeout closeCode = 1
	closeOverloaded  closeCode = 2 // its receive window is memory that the broker does not have
)

const (
	// ALPN names the protocol in a TLS handshake.
	ALPN = "felix/1"

	// Both ends of the published protocol use these (WIRE section 1.1): an idle connection is noticed within 6 s.
	idleTimeout = 6 * time.Second
	keepAlive   = 2 * time.Second
)

// tlsConfig chooses the application protocol per client: felix/1 where it is offered, none where none is (as every
// published client does unless told to), and no handshake where only others are.
func (s *Server) tlsConfig() *tls.Config {
	base := s.config.TLS.Clone()
	base.MinVersion = tls.VersionTLS13
	base.DynamicRecordSizingDisabled = true // over TCP: small records are for browsers, which draw what they have
	withALPN := base.Clone()
	withALPN.NextProtos = []string{ALPN}
	silent := base.Clone()
	silent.NextProtos = nil
	base.GetConfigForClient = func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
		switch {
		case slices.Contains(hello.SupportedProtos, ALPN):
			return withALPN, nil
		case len(hello.SupportedProtos) > 0:
			return withALPN, nil // crypto/tls answers no_application_protocol
		case s.config.RequireALPN:
			return nil, errors.New("the client offers no application protocol and felix/1 is required")
		}
		return silent, nil
	}
	return base
}
