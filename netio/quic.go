package netio

import (
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"github.com/quic-go/quic-go"

	"felix/core"
	"felix/netio/flow"
	"felix/netio/sockets"
	"felix/netio/udp"
)

const (
	// DefaultQUICIdleTimeout and maxQUICKeepAlivePeriod match the values of the published clients.
	// With a shorter idle timeout, the broker sends a keep-alive after a third of that timeout, because the
	// clients keep their own period.
	DefaultQUICIdleTimeout = 6 * time.Second
	maxQUICKeepAlivePeriod = 2 * time.Second

	// sharedSocketLabel and dedicatedSocketLabel are inputs to the stateless reset keys. If they
	// change, clients no longer recognize the resets of a restarted broker.
	sharedSocketLabel    = "shared"
	dedicatedSocketLabel = "own"

	// streamCancelErrorCode is the error code for a canceled direction of a stream. Clients ignore
	// its value.
	streamCancelErrorCode quic.StreamErrorCode = 1

	// maxQueuedBytes limits the bytes that TryWriteAll accepts before the caller must use a blocking
	// Write, which waits until all queued data is in packets. quic-go v0.65.0 queues as much as the
	// peer's window allows, so a peer with a large window that acknowledges no packets could
	// otherwise make responses accumulate without limit.
	maxQueuedBytes = 64 << 10
	// The streams of a connection divide maxQueuedBytesPerConn evenly, but each stream may queue
	// minQueuedBytes, which is part of the handler's fixed cost for it.
	maxQueuedBytesPerConn = 128 << 10
	minQueuedBytes        = 4 << 10
)

// A quicSocket is a UDP socket with its QUIC transport and listener.
type quicSocket struct {
	core      core.ID // core that the socket's connections are assigned to
	conn      sockets.UDPConn
	transport *quic.Transport
	listener  *quic.EarlyListener
}

// reservationKey is the context key of a connection's *connReservation.
type reservationKey struct{}

// listenQUIC starts a QUIC listener on conn. The server owns conn afterwards, even on error.
func (s *Server) listenQUIC(conn sockets.UDPConn, owner core.ID, label string) error {
	resetKey := s.deriveStatelessResetKey(label, owner)
	tokenKey := quic.TokenGeneratorKey(s.config.TokenKey)
	limiter := s.coreLimiters[owner]
	if pinnable, ok := conn.(interface{ OnFirstRead(func()) }); ok {
		pinnable.OnFirstRead(s.config.Group.Loop(owner).PinGoroutine)
	}
	sock := &quicSocket{core: owner, conn: conn}
	sock.transport = &quic.Transport{
		Conn:                  conn,
		ConnectionIDGenerator: udp.NewConnectionIDGenerator(uint8(owner)),
		StatelessResetKey:     &resetKey,
		TokenGeneratorKey:     &tokenKey,
		ConnContext: func(ctx context.Context, info *quic.ClientInfo) (context.Context, error) {
			reservation, err := limiter.admitQUIC(info.RemoteAddr)
			if err != nil {
				return nil, err // the client receives CONNECTION_REFUSED
			}
			context.AfterFunc(ctx, reservation.release)
			ctx, reservation.finishAccountCheck = s.config.LocalGuard.CheckQUIC(ctx, conn.AddrPort(), info.RemoteAddr)
			return context.WithValue(ctx, reservationKey{}, reservation), nil
		},
		// quic-go calls this function for Initial packets that carry no token.
		VerifySourceAddress: func(net.Addr) bool { return limiter.requireRetry() },
	}
	s.sockets = append(s.sockets, sock)
	// An early listener returns connections during their handshake, so that they can be evicted.
	// It does not enable 0-RTT.
	config := s.quicConfig()
	config.GetConfigForClient = func(*quic.ClientInfo) (*quic.Config, error) { return s.quicConfig(), nil }
	listener, err := sock.transport.ListenEarly(s.tls, config)
	if err != nil {
		return fmt.Errorf("listen for QUIC on %s: %w", conn.AddrPort(), err)
	}
	sock.listener = listener
	return nil
}

// deriveStatelessResetKey derives the stateless reset key of one socket. If sockets shared a key, a
// datagram that reached the wrong socket would trigger a valid reset and end a healthy connection.
func (s *Server) deriveStatelessResetKey(label string, owner core.ID) (key quic.StatelessResetKey) {
	mac := hmac.New(sha256.New, s.config.ResetSecret[:])
	fmt.Fprintf(mac, "reset %s %d", label, owner)
	mac.Sum(key[:0])
	return key
}

// quicConfig returns the configuration for a new connection.
func (s *Server) quicConfig() *quic.Config {
	limits := s.limits.Load()
	idleTimeout := DefaultQUICIdleTimeout
	if s.config.QUICIdleTimeout != nil {
		idleTimeout = s.config.QUICIdleTimeout()
	}
	config := &quic.Config{
		MaxIdleTimeout:                 idleTimeout,
		KeepAlivePeriod:                min(idleTimeout/3, maxQUICKeepAlivePeriod),
		MaxIncomingStreams:             int64(limits.Streams),
		MaxIncomingUniStreams:          int64(limits.UniStreams),
		InitialStreamReceiveWindow:     uint64(limits.InitialStreamWindowBytes),
		MaxStreamReceiveWindow:         uint64(limits.MaxStreamWindowBytes),
		InitialConnectionReceiveWindow: uint64(limits.InitialConnWindowBytes),
		MaxConnectionReceiveWindow:     uint64(limits.MaxConnWindowBytes),
		// quic-go calls this function while it holds the lock of its flow controller.
		AllowConnectionWindowIncrease: func(q *quic.Conn, delta uint64) bool {
			reservation, ok := q.Context().Value(reservationKey{}).(*connReservation)
			return ok && reservation.memory.tryGrowWindow(int64(delta))
		},
	}
	config.InitialPacketSize, config.DisablePathMTUDiscovery =
		udp.PacketSizes(s.config.MaxPacketBytes, s.config.Listen.Addr().IsLoopback())
	return config
}

// acceptQUIC accepts connections from sock until its listener is closed and has no queued connection.
func (s *Server) acceptQUIC(sock *quicSocket) {
	for {
		q, err := sock.listener.Accept(context.Background())
		if err != nil {
			if !errors.Is(err, quic.ErrServerClosed) {
				s.log.Error("netio: QUIC listener failed; its core accepts no more connections on this port",
					"core", sock.core, "address", sock.conn.AddrPort(), "err", err)
			}
			return
		}
		reservation, ok := q.Context().Value(reservationKey{}).(*connReservation)
		if !ok {
			panic("BUG: netio: accepted a QUIC connection that has no limiter slot")
		}
		transport := quicTransport{Conn: q, inMemory: s.config.network().InMemory()}
		s.handshakes.Go(func() {
			if c := s.awaitQUICHandshake(transport, reservation, sock.core); c != nil {
				s.goroutines.Go(func() { s.serve(c) })
			}
		})
	}
}

// awaitQUICHandshake waits for the end of the handshake and registers the connection. It returns nil if the connection
// or the server has closed.
func (s *Server) awaitQUICHandshake(q quicTransport, reservation *connReservation, owner core.ID) *Conn {
	reservation.pending.Advance(stageQUICHelloReceived)
	// Close waits for the connection's goroutine, which must not delay the listener.
	reservation.pending.SetCloser(func() { go q.Close(CloseOverloaded, errTooManyUnauthenticated.Error()) })
	select {
	case <-q.HandshakeComplete():
	case <-q.Context().Done():
		return nil
	case <-s.ctx.Done():
		q.Close(CloseShutdown, shutdownReason)
		return nil
	}
	reservation.finishAccountCheck()
	reservation.pending.Advance(stageQUICHandshakeDone)
	s.acceptedPerCore[owner].Add(1)
	udp.WatchBlackHole(q.Conn, q.inMemory, func() {
		s.peerLog.Warn(LogBlackHole, q.RemoteAddr(), "%v", udp.ErrBlackHole)
		q.Close(CloseShutdown, udp.ErrBlackHole.Error())
	})
	return s.register(s.config.Handler, q, reservation, owner)
}

// isQUICIdleTimeout reports whether cause ended a QUIC connection because its peer had stopped responding.
func isQUICIdleTimeout(cause error) bool {
	_, ok := errors.AsType[*quic.IdleTimeoutError](cause)
	return ok
}

// quicTransport implements Transport and StreamOpener for a QUIC connection.
type quicTransport struct {
	*quic.Conn
	inMemory bool // see sockets.Network.InMemory
}

func (q quicTransport) Close(code CloseCode, reason string) {
	q.CloseWithError(quic.ApplicationErrorCode(code), reason)
}

func (q quicTransport) Certificates() []*x509.Certificate {
	return q.ConnectionState().TLS.PeerCertificates
}

func (q quicTransport) AcceptStreams(serve func(ReceiveStream, SendStream) bool) {
	var unidirectional sync.WaitGroup
	unidirectional.Go(func() {
		for {
			accepted, err := q.AcceptUniStream(q.Context())
			if err != nil || !serve(quicReceiveStream{accepted}, nil) {
				return
			}
		}
	})
	var openStreams atomic.Int64
	for {
		accepted, err := q.AcceptStream(q.Context())
		if err != nil {
			break
		}
		stream := &quicStream{Stream: accepted, openStreams: &openStreams}
		stream.writeMu.Init(q.inMemory)
		openStreams.Add(1)
		context.AfterFunc(accepted.Context(), func() { openStreams.Add(-1) })
		if !serve(stream, stream) {
			break
		}
	}
	unidirectional.Wait()
}

func (q quicTransport) OpenPushStream(ctx context.Context) (PushStream, error) {
	stream, err := q.OpenUniStreamSync(ctx)
	if err != nil {
		return nil, err
	}
	return quicPushStream{stream}, nil
}

// quicStream implements ReceiveStream and SendStream for a bidirectional QUIC stream.
type quicStream struct {
	*quic.Stream
	queuedBytes atomic.Int64  // accepted by TryWriteAll since the last Write
	openStreams *atomic.Int64 // bidirectional streams of the connection

	writeMu      sockets.Mutex // keeps other writes from interrupting the parts of a Write
	writtenBytes atomic.Int64
	pendingBytes atomic.Int64 // the rest of the current Write
}

func (s *quicStream) Peek(b []byte) (int, error) { return peekQUIC(s.Stream, b) }
func (s *quicStream) CancelRead()                { s.Stream.CancelRead(streamCancelErrorCode) }
func (s *quicStream) CancelWrite()               { s.Stream.CancelWrite(streamCancelErrorCode) }

// quicWritePartBytes is the step in which a large Write reports its progress.
const quicWritePartBytes = 64 << 10

func (s *quicStream) Write(b []byte) (n int, err error) {
	s.writeMu.Lock()
	defer s.writeMu.Unlock()
	return lockedQUICStream{s}.Write(b)
}

func (s *quicStream) WriteParts(write func(io.Writer) error) error {
	s.writeMu.Lock()
	defer s.writeMu.Unlock()
	return write(lockedQUICStream{s})
}

// A lockedQUICStream writes to a stream whose writeMu is held.
type lockedQUICStream struct{ *quicStream }

func (s lockedQUICStream) Write(b []byte) (n int, err error) {
	for n < len(b) && err == nil {
		s.pendingBytes.Store(int64(len(b) - n))
		var written int
		written, err = s.Stream.Write(b[n:min(len(b), n+quicWritePartBytes)])
		n += written
		s.writtenBytes.Add(int64(written))
	}
	s.pendingBytes.Store(0)
	s.queuedBytes.Store(0)
	return n, err
}

func (s *quicStream) WrittenBytes() int64 { return s.writtenBytes.Load() }

func (s *quicStream) SendProgress() flow.SendProgress {
	return flow.SendProgress{DeliveredBytes: s.writtenBytes.Load(), PendingBytes: s.pendingBytes.Load()}
}

func (s *quicStream) TryWriteAll(b []byte) error {
	if !s.writeMu.TryLock() {
		return ErrWouldBlock
	}
	defer s.writeMu.Unlock()
	share := maxQueuedBytesPerConn / max(s.openStreams.Load(), 1)
	if s.queuedBytes.Load()+int64(len(b)) > min(max(share, minQueuedBytes), maxQueuedBytes) {
		return ErrWouldBlock
	}
	err := s.Stream.TryWriteAll(b)
	if err == quic.ErrWouldBlock {
		return ErrWouldBlock
	}
	s.queuedBytes.Add(int64(len(b)))
	return err
}

// quicReceiveStream implements ReceiveStream for a unidirectional stream that the client opened.
type quicReceiveStream struct{ *quic.ReceiveStream }

func (s quicReceiveStream) Peek(b []byte) (int, error) { return peekQUIC(s.ReceiveStream, b) }
func (s quicReceiveStream) CancelRead()                { s.ReceiveStream.CancelRead(streamCancelErrorCode) }

// peekQUIC calls Peek, and also Read if Peek reports the end of the stream. quic-go v0.65.0 returns
// the stream's credit to the client only after Read has returned io.EOF.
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

// quicPushStream implements PushStream for a unidirectional stream that the server opened.
type quicPushStream struct{ *quic.SendStream }

func (s quicPushStream) CancelWrite() { s.SendStream.CancelWrite(streamCancelErrorCode) }
