package main

import (
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"sync/atomic"
	"time"

	"github.com/quic-go/quic-go"

	"felix/broker/api"
	"felix/client"
	"felix/core/pace"
	"felix/netio/wire"
	"felix/wal/record"
)

// This file contains the hostile clients' side of the protocol. They do not use package client,
// which reads every response and respects the broker's limits.

const (
	// Hostile clients use their own loopback addresses, so that a problem can name them. There are
	// enough addresses that max_connections_per_ip does not stop an attack.
	hostileAddressPrefix = "127.66.6."
	hostileAddresses     = 32

	hostileFeatures = wire.FeatureErrorCodes | wire.FeatureSecondWord | wire.FeatureMultiplexedRequests |
		wire.FeatureRequestReply | wire.FeatureExtendedResponses
	// maxParsedResponseBytes is the size above which a response is assumed to be a success. Parsing
	// large responses would only cost CPU time.
	maxParsedResponseBytes = 4 * kiB
)

// hostileTLS selects the cheapest handshake. An attacker has no reason to verify the broker.
var hostileTLS = &tls.Config{
	InsecureSkipVerify: true,
	ServerName:         "localhost",
	NextProtos:         []string{"felix/1"},
	CurvePreferences:   []tls.CurveID{tls.X25519},
}

// A hostileNetwork opens connections from the hostile source addresses, which it uses in turn.
type hostileNetwork struct {
	broker     *testBroker
	dials      atomic.Uint32
	udpAddr    *net.UDPAddr      // of the broker
	transports []*quic.Transport // by source address
}

func newHostileNetwork(b *testBroker) *hostileNetwork {
	n := &hostileNetwork{broker: b}
	var err error
	n.udpAddr, err = net.ResolveUDPAddr("udp", b.process.Listen)
	b.Must(err)
	for i := range hostileAddresses {
		socket, err := net.ListenUDP("udp", &net.UDPAddr{IP: hostileAddress(i)})
		b.Must(err)
		transport := &quic.Transport{Conn: socket}
		b.Cleanup(func() {
			transport.Close()
			socket.Close()
		})
		n.transports = append(n.transports, transport)
	}
	return n
}

func hostileAddress(i int) net.IP { return net.ParseIP(fmt.Sprint(hostileAddressPrefix, i+1)) }

func (n *hostileNetwork) nextAddressIndex() int { return int(n.dials.Add(1) % hostileAddresses) }

func (n *hostileNetwork) dialSocket(ctx context.Context, network, addr string) (net.Conn, error) {
	dialer := net.Dialer{LocalAddr: &net.TCPAddr{IP: hostileAddress(n.nextAddressIndex())}, Timeout: requestTimeout}
	return dialer.DialContext(ctx, network, addr)
}

// dialTCP opens a connection without TLS, which is closed when ctx is cancelled.
func (n *hostileNetwork) dialTCP(ctx context.Context, addr string) (net.Conn, error) {
	socket, err := n.dialSocket(ctx, "tcp", addr)
	if err != nil {
		return nil, err
	}
	context.AfterFunc(ctx, func() { socket.Close() })
	return socket, nil
}

// newRESTClient returns a client of the admin listener for the attacker's tenant.
func (a *attacker) newRESTClient(connections int) *api.Client {
	transport := &http.Transport{DialContext: a.network.dialSocket, MaxIdleConnsPerHost: connections}
	return a.broker.newRESTClient(a.tenant.key, transport)
}

// A connection is either a TLS connection or a QUIC connection.
type connection struct {
	tls  *tls.Conn
	quic *quic.Conn
}

// dial completes a handshake. The connection is closed when ctx is cancelled.
func (a *attacker) dial(ctx context.Context, transport client.Transport) (connection, error) {
	return a.dialAt(ctx, transport, a.broker.process.Listen, hostileTLS)
}

// dialAt is like dial, but uses the given address and configuration for TCP.
func (a *attacker) dialAt(
	ctx context.Context, transport client.Transport, addr string, config *tls.Config,
) (connection, error) {
	select {
	case a.handshakes <- struct{}{}:
		defer func() { <-a.handshakes }()
	case <-ctx.Done():
		return connection{}, ctx.Err()
	}
	a.pause(time.Millisecond)
	handshakeCtx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	n := a.network
	if transport == client.TCP {
		socket, err := n.dialTCP(ctx, addr)
		if err != nil {
			return connection{}, err
		}
		conn := tls.Client(socket, config)
		return connection{tls: conn}, conn.HandshakeContext(handshakeCtx)
	}
	// Streams that are never read must not use up the window of the whole connection.
	conn, err := n.transports[n.nextAddressIndex()].Dial(handshakeCtx, n.udpAddr, hostileTLS, &quic.Config{
		InitialStreamReceiveWindow:     16 * kiB,
		InitialConnectionReceiveWindow: 256 * miB,
		MaxConnectionReceiveWindow:     256 * miB,
		MaxIncomingUniStreams:          1 << 16,
	})
	if err != nil {
		return connection{}, err
	}
	context.AfterFunc(ctx, func() { conn.CloseWithError(0, "") })
	return connection{quic: conn}, nil
}

// A clientStream is an authenticated QUIC stream or TLS connection. One goroutine may read from it
// while another goroutine writes.
type clientStream struct {
	conn connection
	socket
	sessionSecret string
	body          []byte // body of the last response
}

type socket interface {
	io.ReadWriter
	SetDeadline(time.Time) error
}

// sessionOptions holds the unusual parts of an auth message.
type sessionOptions struct {
	extraFlags    wire.Flags
	sessionSecret string
}

// connect opens a connection with one client stream. Both are closed when ctx is cancelled.
func (a *attacker) connect(ctx context.Context, transport client.Transport, options sessionOptions) (*clientStream, error) {
	conn, err := a.dial(ctx, transport)
	if err != nil {
		return nil, err
	}
	return a.openStream(conn, options)
}

// openStream opens and authenticates a client stream. A TLS connection has only one.
func (a *attacker) openStream(conn connection, options sessionOptions) (*clientStream, error) {
	auth := &wire.Auth{
		TenantID:          a.tenant.name,
		Token:             a.newToken(),
		ClientFlags:       wire.DefaultClientFlags | options.extraFlags,
		HasClientFlags:    true,
		ClientFeatures:    hostileFeatures,
		HasClientFeatures: true,
		SessionSecret:     options.sessionSecret,
	}
	s := &clientStream{conn: conn}
	if conn.tls != nil {
		s.socket = conn.tls
		auth.ClientFeatures |= wire.FeatureHeartbeat // for stall
		auth.HeartbeatMillis = uint32(wire.MaxHeartbeatInterval.Milliseconds())
		auth.HasHeartbeatMillis = true
	} else {
		stream, err := conn.quic.OpenStream()
		if err != nil {
			return nil, err
		}
		s.socket = stream
	}
	if err := s.request(encode(auth)); err != nil {
		return nil, err
	}
	return s, nil
}

// A requestError is the broker's rejection of a request.
type requestError struct {
	code    wire.Code
	message string
}

func (e *requestError) Error() string { return fmt.Sprintf("%v: %s", e.code, e.message) }

// request sends a frame and reads its response.
func (s *clientStream) request(frame []byte) error {
	_, err := s.pipeline(frame, 1)
	return err
}

// pipeline sends n requests at once and reads their responses. It returns the number of successes,
// and the last error.
func (s *clientStream) pipeline(frames []byte, n int) (succeeded int, err error) {
	s.SetDeadline(time.Now().Add(requestTimeout))
	defer s.SetDeadline(time.Time{})
	if _, err := s.Write(frames); err != nil {
		return 0, err
	}
	for range n {
		responseErr := s.readResponse()
		if responseErr == nil {
			succeeded++
			continue
		}
		err = responseErr
		if classify(err) != countRejected {
			break
		}
	}
	return succeeded, err
}

// readResponse reads a frame into s.body. It returns an error if the frame reports a failure.
func (s *clientStream) readResponse() error {
	var header wire.Header
	for header.Length == 0 { // Skip heartbeats.
		var encoded [wire.HeaderBytes]byte
		if _, err := io.ReadFull(s, encoded[:]); err != nil {
			return err
		}
		var err error
		header, err = wire.ParseHeader(encoded[:])
		if err != nil {
			return fmt.Errorf("%w: %w", errUnexpectedResponse, err)
		}
	}
	s.body = slices.Grow(s.body[:0], int(header.Length))[:header.Length]
	if _, err := io.ReadFull(s, s.body); err != nil {
		return err
	}
	if len(s.body) > maxParsedResponseBytes {
		return nil
	}
	switch header.Flags.Kind() {
	case wire.FrameMessage:
		return s.checkMessage()
	case wire.FrameAck:
		var ack wire.Ack
		if err := ack.Parse(header.Flags, s.body); err != nil {
			return fmt.Errorf("%w: %w", errUnexpectedResponse, err)
		}
		if ack.Failed {
			return &requestError{ack.Code, ack.Message}
		}
	case wire.FrameCall:
		var call wire.Call
		if err := call.Parse(s.body); err != nil {
			return fmt.Errorf("%w: %w", errUnexpectedResponse, err)
		}
		if call.Kind == wire.CallFailure {
			return &requestError{call.Code, string(call.Payload)}
		}
	}
	return nil
}

func (s *clientStream) checkMessage() error {
	message, err := wire.ParseMessage(s.body)
	if err != nil {
		return fmt.Errorf("%w: %w", errUnexpectedResponse, err)
	}
	switch m := message.(type) {
	case *wire.AuthOK:
		s.sessionSecret = m.SessionSecret
	case *wire.Error:
		return &requestError{m.Code, m.Message}
	case *wire.PublishError:
		return &requestError{m.Code, m.Message}
	case *wire.Goodbye:
		return fmt.Errorf("goodbye: %s", m.Message)
	case *wire.PublishRefused, *wire.SubscribeCursorError, *wire.Unsupported:
		return fmt.Errorf("%w: %s", errUnexpectedResponse, s.body)
	}
	return nil
}

// drain reads responses until one of them reports a failure or the client stream ends.
func (s *clientStream) drain() error {
	for {
		if err := s.readResponse(); err != nil {
			return err
		}
	}
}

// stall blocks without reading until the client stream is closed, and returns the cause. Over TCP,
// the broker's FIN cannot overtake the unread data, so stall sends heartbeats to provoke a reset.
func (s *clientStream) stall(ctx context.Context) error {
	if stream, ok := s.socket.(*quic.Stream); ok {
		<-stream.Context().Done()
		return context.Cause(stream.Context())
	}
	for pace.Sleep(ctx, 250*time.Millisecond) {
		if _, err := s.Write(wire.AppendHeartbeat(nil)); err != nil {
			return err
		}
	}
	return ctx.Err()
}

// stallSubscriptions starts the delivery of events and never reads them. Over QUIC, the events
// arrive on streams that this client never accepts.
func (s *clientStream) stallSubscriptions(ctx context.Context) error {
	if s.conn.tls != nil {
		if _, err := s.Write(encode(&wire.Deliver{})); err != nil {
			return err
		}
	}
	return s.stall(ctx)
}

func encode(m wire.Message) []byte { return wire.AppendMessage(nil, m) }

// encodeMany returns the frames of n messages. It passes request IDs from 1 to n to newMessage.
func encodeMany(n int, newMessage func(id uint64) wire.Message) (frames []byte) {
	for i := range n {
		frames = wire.AppendMessage(frames, newMessage(uint64(i+1)))
	}
	return frames
}

// encodePublish returns a binary publish that requests an ack.
func encodePublish(scope wire.Scope, records, recordBytes int) []byte {
	p := &wire.Publish{
		Flags:     wire.FlagPublishBatch | wire.FlagPublishAcked,
		RequestID: 1,
		AckMode:   wire.AckPerBatch,
		Tenant:    []byte(scope.TenantID),
		Namespace: []byte(scope.Namespace),
		Stream:    []byte(scope.Stream),
		Count:     uint32(records),
	}
	payload := make([]byte, recordBytes)
	for range records {
		p.Records = record.Append(p.Records, payload)
	}
	return wire.AppendPublish(nil, p)
}
