package flx

import (
	"cmp"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"

	"felix/broker/internal/service"
	"felix/netio"
	"felix/netio/flow"
	"felix/netio/wire"
)

const (
	// serverFlags are the frame layouts that this broker can read and write.
	serverFlags = wire.FlagPublishBatch | wire.FlagEventBatch | wire.FlagEventBatchShared |
		wire.FlagPublishAcked | wire.FlagPublishAck | wire.FlagEventOffsets | wire.FlagPublishKeyed |
		wire.FlagPublishIdempotent | wire.FlagAckCode | wire.FlagAckDetail | wire.FlagAckOffset |
		wire.FlagAckOwner | wire.FlagEventSkipped | wire.FlagEventPublisher | wire.FlagEventTimestamps

	// serverFeatures are the protocol features that this broker supports.
	serverFeatures = wire.FeatureTopology | wire.FeatureStreamShards | wire.FeatureIdempotentProducer |
		wire.FeatureErrorCodes | wire.FeatureUnsupported | wire.FeatureSequenceReused |
		wire.FeaturePublishPipeline | wire.FeatureStreamPublishWindow |
		wire.FeatureCacheShards | wire.FeatureCacheDelete | wire.FeatureCacheConditional |
		wire.FeatureCounters | wire.FeatureCacheWatch | wire.FeatureCacheWatchRetained |
		wire.FeatureShardOwners | wire.FeatureAckOnCommit | wire.FeatureSubscribeQueue |
		wire.FeatureStreamRead | wire.FeatureRecordTimestamps | wire.FeaturePublishConditional |
		wire.FeatureAtomicCommit | wire.FeatureConsumerGroup | wire.FeatureGroupDeadLetters |
		wire.FeatureGroupConsumer | wire.FeatureGroupSkipped | wire.FeatureGroupPublisher |
		wire.FeatureGroupAdmin | wire.FeatureGroupClaimControl | wire.FeatureInspect |
		wire.FeatureSubscriptionLagged | wire.FeatureStreamDeleted | wire.FeaturePublishWidth |
		wire.FeatureExplicitShard | wire.FeatureRedirect | wire.FeatureShardMoved | extensionFeatures

	// extensionFeatures are felix's extensions to FLX1. The broker advertises each of them only to
	// clients that offer it.
	extensionFeatures = wire.FeatureGracefulPublishClose | wire.FeatureBinaryPublishShard | wire.FeatureRequestReply |
		wire.FeatureCallHeaders |
		wire.FeatureMultiplexedRequests | wire.FeatureIdempotentWrites | wire.FeaturePushConsumers |
		wire.FeatureNamedSubscriptions |
		wire.FeatureRecordAttributes | wire.FeatureInlineEvents | wire.FeatureTokenRenewal | wire.FeaturePatterns |
		wire.FeatureDeduplication | wire.FeatureDuplicateShards | wire.FeatureCompression |
		wire.FeatureHeartbeat | wire.FeatureBrokerIdentity | wire.FeatureIncarnations | wire.FeatureGroupSettings |
		wire.FeatureExactResults | wire.FeatureCounterLifecycle | wire.FeatureBinaryCacheRequests |
		wire.FeatureDirectConsumers | wire.FeatureGroupLoss

	pipelineFeatures = wire.FeaturePublishPipeline | wire.FeatureStreamPublishWindow
)

// An authenticator reads a stream's auth message, opens its session and negotiates the protocol
// features. It runs on the stream's reader goroutine.
type authenticator struct {
	stream *clientStream
}

// authenticate handles the first frame of a stream, which must be an auth message. It returns an
// error if the stream must end.
func (a *authenticator) authenticate(h wire.Header, body []byte) error {
	st := a.stream
	server := st.conn.server
	if h.Flags != 0 {
		return a.failStream(wire.CodeUnauthenticated,
			fmt.Sprintf("the first frame of a stream must be auth, got a frame with flags %#04x", uint16(h.Flags)))
	}
	m, _, err := wire.ParseExpectedMessage(body, func(messageType string) bool { return messageType == wire.TypeAuth })
	if err != nil {
		st.reader.reportMalformed(err)
		st.outbox.reject(wire.CodeInvalidRequest, err.Error())
		return errEndStream
	}
	auth, ok := m.(*wire.Auth)
	if !ok {
		return a.failStream(wire.CodeUnauthenticated,
			fmt.Sprintf("the first frame of a stream must be auth, got %s", service.TruncateName(m.MessageType())))
	}
	// Record the client's features before any rejection, because they determine the error format.
	st.supportedFrameFlags = auth.OfferedFlags()
	if auth.HasClientFeatures {
		st.features = auth.ClientFeatures
	}
	if rejected := cmp.Or(server.checkIdentity(auth), checkHeartbeat(auth)); rejected != nil {
		st.outbox.rejectWith(rejected)
		return errEndStream
	}
	if rejected := a.verifyCredentials(auth); rejected != nil {
		st.outbox.rejectWith(rejected)
		return errEndStream
	}
	if rejected := st.checkMemoryShare(clientStreamBytes); rejected != nil {
		st.outbox.rejectWith(rejected)
		return errEndStream
	}
	secret, err := st.conn.transport.Authenticate(netio.Identity{
		Tenant: st.session.Tenant, Principal: st.session.Principal, ClientName: st.session.ClientName,
		Secret: auth.SessionSecret, Quota: st.session.Account,
	}, server.newClientSecret)
	if err != nil {
		st.outbox.reject(wire.CodeOverloaded, err.Error())
		return errEndStream
	}
	st.session.Core = st.conn.transport.FlowCore()
	st.memory = st.conn.transport.Meter(st.session.Account.Usage.Memory)
	st.memory.Add(flow.MemoryConnections, clientStreamBytes)
	st.shares = st.conn.sharesFor(st.session.Account.Usage, st.memory)
	st.authenticated.Store(true)
	if st.send == nil {
		return nil
	}
	if !auth.HasClientFlags {
		return st.outbox.reply(&wire.OK{})
	}
	response := a.newAuthOK(auth)
	response.SessionSecret = secret
	if err := st.outbox.reply(response); err != nil {
		return err
	}
	a.startHeartbeats(auth)
	return nil
}

// identity returns the identity that the broker reports to clients.
func (s *Server) identity() wire.BrokerIdentity {
	return wire.BrokerIdentity{
		ClusterID: s.config.ClusterID, NodeID: cmp.Or(s.config.NodeID, "felix"), InstanceID: s.config.Node.InstanceID(),
	}
}

// checkIdentity rejects a client that expects another broker. It runs before the token is verified,
// so that the client can tell a wrong address from an invalid token. The error does not reveal this
// broker's identity, because the client has not authenticated.
func (s *Server) checkIdentity(auth *wire.Auth) *rejection {
	if s.identity().Matches(auth.ClusterID, auth.InstanceID) {
		return nil
	}
	return &rejection{
		code: wire.CodeShardUnavailable, reason: wire.ReasonWrongBroker,
		message: "this broker does not have the cluster ID or instance ID that the client expects",
	}
}

// maxAuthFailures is the number of rejected tokens after which a connection is closed, unless it
// has also presented a valid token.
const maxAuthFailures = 3

// verifyCredentials opens the stream's session with the credentials in auth, or renews the session if the
// stream already has one. New credentials may have to queue for verification, so a connection
// verifies one at a time and occupies only one place in that queue.
func (a *authenticator) verifyCredentials(auth *wire.Auth) *rejection {
	st := a.stream
	c := st.conn
	c.authMu.Lock()
	defer c.authMu.Unlock()
	switch {
	case c.server.draining.Load():
		return rejectf(wire.CodeDraining, "broker is shutting down; connect to another broker")
	case c.reconnectScheduled.Load() || c.transport.Context().Err() != nil:
		return rejectf(wire.CodeDraining, "this connection is closing; open a new connection")
	}
	credentials := service.Credentials{Tenant: auth.TenantID, Token: auth.Token, ClientName: auth.ClientName}
	tokenHash := sha256.Sum256([]byte(auth.Token))
	credentials.IsRepeated = tokenHash == c.acceptedTokenHash
	var err error
	if st.session == nil {
		st.session, err = c.server.service.Authenticate(sessionConn{c.transport.Transport, c}, credentials)
	} else {
		err = st.session.Renew(credentials)
	}
	switch {
	case err == nil:
		c.acceptedTokenHash = tokenHash
		return nil
	case errors.Is(err, service.ErrDifferentPrincipal):
		c.warn(netio.LogAuthFailed, "%v", err)
		return rejectf(wire.CodeForbidden, "%v", err)
	}
	code := rejectionFor(err).code
	if code == wire.CodeOverloaded { // the credentials may be valid
		c.warn(netio.LogRejected, "%v", err)
		return rejectf(code, "%v", err)
	}
	if code == wire.CodeUnauthenticated || code == wire.CodeForbidden {
		c.authFailures++
		if c.authFailures >= maxAuthFailures && !c.transport.Authenticated() {
			c.scheduleReconnect()
		}
	}
	return a.reject(code, "%v", err)
}

// sessionConn implements service.Conn for a connection.
type sessionConn struct {
	netio.Transport
	conn *conn
}

// OnSessionExpired closes the connection soon, so that the client reconnects with new credentials.
func (c sessionConn) OnSessionExpired() { c.conn.scheduleReconnect() }

// PeerHasClosed implements netio.CloseDetector. It is false for QUIC, whose context ends instead.
func (c sessionConn) PeerHasClosed() bool {
	detector, ok := c.Transport.(netio.CloseDetector)
	return ok && detector.PeerHasClosed()
}

// renewSession handles an auth message on an authenticated stream. The stream continues with the
// new token, and its running operations are authorized again. The client gets no response. If the
// token is invalid, the stream keeps its old session and the failure is logged.
func (a *authenticator) renewSession(auth *wire.Auth) error {
	if !a.stream.features.Has(wire.FeatureTokenRenewal) {
		a.stream.outbox.reject(wire.CodeInvalidRequest,
			"stream is already authenticated; open a new stream to use other credentials")
		return errEndStream
	}
	a.verifyCredentials(auth)
	return nil
}

// checkFrameSize ends the stream if an incomplete frame is larger than a token renewal needs, and
// the session has no permission with which to use that frame. This keeps a connection-only token
// from holding the memory of a large frame.
func (a *authenticator) checkFrameSize(h wire.Header) error {
	st := a.stream
	limit := service.MaxPreauthBytes
	if int64(h.Length) <= int64(limit) {
		return nil
	}
	grants, _, err := st.session.Grants()
	switch {
	case err == service.ErrSessionExpired: // the connection is already closing
		return nil
	case err != nil:
		st.outbox.rejectWith(rejectionFor(err))
	case grants.IsEmpty():
		st.outbox.rejectWith(rejectf(wire.CodeForbidden, "%s has no permissions and so may not send a frame of %d "+
			"bytes; the limit is %d", st.session.Principal, h.Length, limit))
	default:
		return nil
	}
	return errEndStream
}

// failStream sends an authentication error to the client and returns errEndStream.
func (a *authenticator) failStream(code wire.Code, cause string) error {
	a.stream.outbox.rejectWith(a.reject(code, "%s", cause))
	return errEndStream
}

// reject counts and logs a failed authentication, and returns the error for the client.
func (a *authenticator) reject(code wire.Code, format string, args ...any) *rejection {
	rejected := rejectf(code, format, args...)
	a.stream.conn.server.counters.authFailures.Add(1)
	a.stream.conn.warn(netio.LogAuthFailed, "%s", rejected.message)
	return rejected
}

// newAuthOK builds the response to a successful auth message. It advertises the broker's flags and
// features, restricted to the layouts and extensions that the client has offered.
func (a *authenticator) newAuthOK(auth *wire.Auth) *wire.AuthOK {
	server := a.stream.conn.server
	m := &wire.AuthOK{ServerFlags: serverFlags & auth.ClientFlags}
	m.NamedFeatures = (wire.NamedTransactions | wire.NamedTiering) & auth.NamedFeatures
	if server.advertisesCorePorts {
		m.ListenerPorts = server.listener.DedicatedPorts()
	}
	if !auth.HasClientFeatures {
		return m
	}
	if auth.ClientFeatures.Has(wire.FeatureBrokerIdentity) {
		m.Identity = server.identity()
	}
	if auth.ClientFeatures.Has(wire.FeatureMultiplexedRequests) {
		m.MaxFrameBytes = uint32(server.service.Limits().FrameBytes)
	}
	served := serverFeatures
	if server.service.Limits().PublishWindow > 0 && auth.ClientFeatures.Has(wire.FeaturePublishPipeline) {
		m.PublishWindow, m.HasPublishWindow = uint32(server.service.Limits().PublishWindow), true
	} else if server.service.Limits().PublishWindow < 0 {
		served &^= pipelineFeatures
	}
	served &^= extensionFeatures &^ auth.ClientFeatures
	m.ServerFeatures, m.HasServerFeatures = served.AdvertisedTo(auth.ClientFeatures), true
	return m
}

// readAuthFrame reads and handles the first frame of a stream. It reads no further, so that all
// later frames are read into chunks that count towards the ingress budget.
func (a *authenticator) readAuthFrame() error {
	st := a.stream
	var head [wire.HeaderBytes]byte
	if _, err := io.ReadFull(st.recv, head[:]); err != nil {
		return err
	}
	h, err := wire.ParseHeader(head[:])
	if err != nil {
		st.reader.reportMalformed(err)
		return err
	}
	if int64(h.Length) > service.MaxPreauthBytes {
		st.reader.reportOversized(h)
		return errEndStream
	}
	body, err := st.conn.server.authFrames.read(st, int(h.Length))
	if err != nil {
		return err
	}
	if len(body) < int(h.Length) {
		st.reader.reportMalformed(io.ErrUnexpectedEOF)
		return io.ErrUnexpectedEOF
	}
	return a.authenticate(h, body)
}
