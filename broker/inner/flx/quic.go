package flx

import (
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net"
	"sync"
	"sync/atomic"

	"github.com/quic-go/quic-go"

	"felix/core"
	"felix/netio/udp"
	"felix/netio/wire"
)

// This file is the transport over QUIC. No other one of the package knows quic-go.

// A socket is one UDP socket with its QUIC transport, owned by a core.
type socket struct {
	core      core.ID
	conn      *udp.Conn
	transport *quic.Transport
	listener  *quic.Listener
}

// slotKey finds the slot in a connection's context.
type slotKey struct{}

// listen puts a QUIC listener on a socket. The socket is the server's from here on.
func (s *Server) listen(c *udp.Conn, owner core.ID, kind string) error {
	// A reset key per socket: with a common one, a datagram that reaches the wrong socket would be answered
	// with a reset that the client believes.
	resetKey := quic.StatelessResetKey(s.derive(fmt.Sprintf("reset %s %d", kind, owner)))
	tokenKey := quic.TokenGeneratorKey(s.config.TokenKey)
	limiter := s.limiters[owner]
	sock := &socket{core: owner, conn: c}
	sock.transport = &quic.Transport{
		Conn:                  c,
		ConnectionIDGenerator: udp.ConnectionIDs(uint8(owner)),
		StatelessResetKey:     &resetKey,
		TokenGeneratorKey:     &tokenKey,
		ConnContext: func(ctx context.Context, info *quic.ClientInfo) (context.Context, error) {
			slot, err := limiter.admit(info.RemoteAddr)
			if err != nil {
				return nil, err // refuses the connection with CONNECTION_REFUSED
			}
			context.AfterFunc(ctx, slot.release)
			return context.WithValue(ctx, slotKey{}, slot), nil
		},
		// Asked about first packets without a token.
		VerifySourceAddress: func(net.Addr) bool { return limiter.mustValidate() },
	}
	s.sockets = append(s.sockets, sock)
	listener, err := sock.transport.Listen(s.tls, s.quicConfig())
	if err != nil {
		return fmt.Errorf("QUIC on %s: %w", c.AddrPort(), err)
	}
	sock.listener = listener
	return nil
}

func (s *Server) quicConfig() *quic.Config {
	l := s.limits.Load()
	config := &quic.Config{
		MaxIdleTimeout:                 idleTimeout,
		KeepAlivePeriod:                keepAlive,
		MaxIncomingStreams:             int64(l.Streams),
		MaxIncomingUniStreams:          int64(l.UniStreams),
		InitialStreamReceiveWindow:     uint64(l.InitialStreamWindow),
		MaxStreamReceiveWindow:         uint64(l.MaxStreamWindow),
		InitialConnectionReceiveWindow: uint64(l.InitialConnectionWindow),
		MaxConnectionReceiveWindow:     uint64(l.MaxConnectionWindow),
		// Called with the flow controller locked.
		AllowConnectionWindowIncrease: func(q *quic.Conn, delta uint64) bool {
			slot, ok := q.Context().Value(slotKey{}).(*connSlot)
			return ok && s.memory.mayGrow(slot, delta)
		},
	}
	config.InitialPacketSize, config.DisablePathMTUDiscovery =
		udp.PacketSizes(s.config.MaxPacketBytes, s.config.Listen.Addr().IsLoopback())
	return config
}

func (s *Server) accept(sock *socket) {
	for {
		q, err := sock.listener.Accept(s.ctx)
		if err != nil {
			if s.ctx.Err() == nil && !errors.Is(err, quic.ErrServerClosed) {
				s.log.Error("netio: a listener ended; its core accepts no more connections", "core", sock.core,
					"address", sock.conn.AddrPort(), "err", err)
			}
			return
		}
		slot, ok := q.Context().Value(slotKey{}).(*connSlot)
		if !ok {
			panic("BUG: netio: connection without a slot")
		}
		s.counts.accepted[sock.core].Add(1)
		s.goroutines.Go(func() { s.serve(quicSession{q}, slot, sock.core) })
	}
}

func (sock *socket) close() error {
	if sock.listener != nil {
		sock.listener.Close()
	}
	return errors.Join(sock.transport.Close(), sock.conn.Close())
}

// quicSession is a connection as a session.
type quicSession struct{ *quic.Conn }

func (q quicSession) Close(code closeCode, reason string) {
	q.CloseWithError(quic.ApplicationErrorCode(code), reason)
}

func (q quicSession) Certificates() []*x509.Certificate {
	return q.ConnectionState().TLS.PeerCertificates
}

func (q quicSession) AcceptStreams(serve func(receiver, sender) bool) {
	var unidirectional sync.WaitGroup
	unidirectional.Go(func() {
		for {
			u, err := q.AcceptUniStream(q.Context())
			if err != nil || !serve(quicReceiver{u}, nil) {
				return
			}
		}
	})
	for {
		b, err := q.AcceptStream(q.Context())
		if err != nil {
			break
		}
		if st := (&quicStream{Stream: b}); !serve(st, st) {
			break
		}
	}
	unidirectional.Wait()
}

func (q quicSession) OpenEvents(ctx context.Context, id uint64) (eventSender, error) {
	events, err := q.OpenUniStreamSync(ctx)
	if err != nil {
		return nil, err
	}
	// An opened stream without a hello would hold up every later event stream of the connection.
	_, err = events.Write(wire.AppendMessage(nil, &wire.EventStreamHello{SubscriptionID: id}))
	return quicEvents{events}, err
}

// stopCode is the code for a direction of a stream that is given up. Clients do not look at the value.
const stopCode quic.StreamErrorCode = 1

// maxQueuedAnswers bounds what TryWriteAll is given before a Write waits until all of it is in packets. TryWriteAll
// queues whatever the peer's window allows (quic-go v0.65.0): a peer with a large one that acknowledges no packets would
// have its answers pile up without end.
const maxQueuedAnswers = 64 << 10

// quicStream is both halves of a bidirectional stream.
type quicStream struct {
	*quic.Stream
	queued atomic.Int64 // bytes given to TryWriteAll since the last Write
}

func (s *quicStream) Peek(b []byte) (int, error) { return peekQUIC(s.Stream, b) }
func (s *quicStream) CancelRead()                { s.Stream.CancelRead(stopCode) }
func (s *quicStream) CancelWrite()               { s.Stream.CancelWrite(stopCode) }

func (s *quicStream) Write(b []byte) (int, error) {
	n, err := s.Stream.Write(b)
	s.queued.Store(0)
	return n, err
}

func (s *quicStream) TryWriteAll(b []byte) error {
	if s.queued.Load() >= maxQueuedAnswers {
		return errWouldBlock
	}
	err := s.Stream.TryWriteAll(b)
	if err == quic.ErrWouldBlock {
		return errWouldBlock
	}
	s.queued.Add(int64(len(b)))
	return err
}

// quicReceiver is a unidirectional stream of the client.
type quicReceiver struct{ *quic.ReceiveStream }

func (s quicReceiver) Peek(b []byte) (int, error) { return peekQUIC(s.ReceiveStream, b) }
func (s quicReceiver) CancelRead()                { s.ReceiveStream.CancelRead(stopCode) }

// peekQUIC reads the end of a stream that Peek has met: quic-go (v0.65.0) counts the stream as read to its end, and
// gives its credit back, only once Read has returned the end.
func peekQUIC(s interface {
	io.Reader
	Peek(b []byte) (int, error)
}, b []byte) (int, error) {
	n, err := s.Peek(b)
	if n == 0 && errors.Is(err, io.EOF) {
		s.Read(b)
	}
	return n, err
}

// quicEvents is a unidirectional stream of the broker.
type quicEvents struct{ *quic.SendStream }

func (s quicEvents) CancelWrite() { s.SendStream.CancelWrite(stopCode) }
