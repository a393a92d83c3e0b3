package client

import (
	"cmp"
	"context"
	"errors"

	"felix/netio/wire"
)

// clientFlags and clientFeatures are the protocol capabilities that the client offers when it
// authenticates. They list everything that this package can decode, plus FeatureAckOnCommit, which
// asks the broker to acknowledge a publish only after writing it.
const (
	clientFlags    = wire.DefaultClientFlags
	clientFeatures = wire.FeatureRedirect | wire.FeatureIdempotentProducer | wire.FeatureErrorCodes |
		wire.FeatureShardMoved | wire.FeatureUnsupported | wire.FeatureSequenceReused | wire.FeaturePublishPipeline |
		wire.FeatureAckOnCommit | wire.FeatureSubscriptionLagged | wire.FeatureStreamDeleted | wire.FeatureRecordKey |
		wire.FeatureGracefulPublishClose | wire.FeatureExtendedResponses |
		wire.FeatureBinaryPublishShard | wire.FeatureRequestReply |
		wire.FeatureBinaryCacheEvents | wire.FeaturePushConsumers | wire.FeatureDirectConsumers |
		wire.FeatureGroupSettings | wire.FeatureGroupLoss |
		wire.FeatureMultiplexedRequests | wire.FeatureCacheConditional | wire.FeatureCallHeaders |
		wire.FeaturePublishConditional | wire.FeatureRecordTimestamps | wire.FeatureGroupPublisher |
		wire.FeatureDeduplication | wire.FeatureDuplicateShards | wire.FeatureCompression |
		wire.FeatureIdempotentWrites | wire.FeatureRecordAttributes | wire.FeatureInlineEvents | wire.FeatureTokenRenewal |
		wire.FeatureHeartbeat | wire.FeatureBrokerIdentity | wire.FeatureIncarnations | wire.FeaturePatterns |
		wire.FeatureNamedSubscriptions |
		wire.FeatureExactResults | wire.FeatureCounterLifecycle | wire.FeatureBinaryCacheRequests | wire.FeatureSecondWord
	// requiredFeatures are the features that a broker must support for the client to connect. They cover all
	// its requests, so no request needs a check of its own. Only encodings and heartbeats are optional.
	requiredFeatures = wire.FeatureBinaryPublishShard | wire.FeatureRequestReply |
		wire.FeatureMultiplexedRequests | wire.FeatureCacheShards |
		wire.FeatureCacheWatch | wire.FeatureCacheWatchRetained | wire.FeaturePushConsumers |
		wire.FeatureRecordAttributes | wire.FeatureInlineEvents | wire.FeatureCallHeaders | wire.FeaturePatterns |
		wire.FeatureNamedSubscriptions | wire.FeatureDirectConsumers | wire.FeatureIncarnations |
		wire.FeatureGroupSettings | wire.FeatureTokenRenewal | wire.FeatureIdempotentWrites |
		wire.FeatureCacheDelete | wire.FeatureCacheConditional | wire.FeatureCounters | wire.FeatureCounterLifecycle |
		wire.FeatureAtomicCommit | wire.FeaturePublishConditional | wire.FeatureExactResults |
		wire.FeatureConsumerGroup | wire.FeatureGroupAdmin | wire.FeatureGroupDeadLetters
	requiredNamedFeatures = wire.NamedTransactions | wire.NamedTiering
)

// open authenticates the connection and fetches the cluster topology in the same round trip.
func (c *conn) open(ctx context.Context) error {
	st, err := c.openControlStream(ctx, 0, &wire.Topology{})
	var m wire.Message
	if err == nil {
		m, err = c.roundTrip(ctx, st, nil)
	}
	if err != nil {
		_, err = c.checkResponse(ctx, "connect", "", nil, err)
		return err
	}
	c.recordTopology(m)
	c.client.mu.Lock()
	c.client.sessionSecret = cmp.Or(c.sessionSecret, c.client.sessionSecret) // QUIC has none
	c.client.mu.Unlock()
	c.putIdleStream(st)
	return nil
}

// openStream opens an authenticated stream. It offers wire.FeatureGracefulPublishClose, so the
// caller must keep reading until the stream ends.
func (c *conn) openStream(ctx context.Context) (*frameStream, error) {
	return c.openAuthenticatedStream(ctx, clientFlags, clientFeatures)
}

// openControlStream opens an authenticated control stream that offers extraFlags in addition to
// clientFlags. It sends initialMessages in the same write as the Auth message.
func (c *conn) openControlStream(
	ctx context.Context, extraFlags wire.Flags, initialMessages ...wire.Message,
) (*frameStream, error) {
	// Do not offer FeatureGracefulPublishClose: a draining broker would wait for the client to read
	// the end of the stream, but idle control streams are not read.
	return c.openAuthenticatedStream(ctx, clientFlags|extraFlags,
		clientFeatures&^wire.FeatureGracefulPublishClose, initialMessages...)
}

// openAuthenticatedStream opens a stream, sends an Auth message followed by initialMessages, and
// waits for AuthOK. If the broker rejects the token and the token function now returns a different
// token, it retries once.
func (c *conn) openAuthenticatedStream(
	ctx context.Context, flags wire.Flags, features wire.Features, initialMessages ...wire.Message,
) (*frameStream, error) {
	return runMonitored(ctx, c, func(ctx context.Context) (*frameStream, error) {
		return c.authenticateNewStream(ctx, flags, features, initialMessages)
	})
}

// authenticateNewStream implements openAuthenticatedStream.
func (c *conn) authenticateNewStream(
	ctx context.Context, flags wire.Flags, features wire.Features, initialMessages []wire.Message,
) (*frameStream, error) {
	const op = "connect"
	var rejected error
	for last := ""; ; {
		token, err := c.client.token(ctx)
		switch {
		case rejected != nil && (err != nil || token == last):
			return nil, rejected
		case err != nil:
			return nil, &Error{
				Op: op, Code: wire.CodeUnauthenticated, Retry: RetryFatal, Message: "cannot get a token", Err: err,
			}
		}
		auth := c.newAuth(token, flags, features)
		opening := wire.AppendMessage(nil, auth)
		for _, m := range initialMessages {
			opening = wire.AppendMessage(opening, m)
		}
		raw, err := c.session.openStream(ctx)
		if err != nil {
			_, err = c.checkResponse(ctx, op, "", nil, err)
			return nil, err
		}
		// Once the broker is known to send heartbeats, they also limit the wait for its AuthOK.
		heartbeats, needed := raw.(heartbeater)
		expecting := needed && c.features.Has(wire.FeatureHeartbeat)
		if expecting {
			heartbeats.expectHeartbeats()
		}
		st := newFrameStream(raw, &c.client.chunkPool)
		st.conn = c
		st.receivedBytes = &c.activity.receivedBytes
		m, err := c.roundTrip(ctx, st, opening)
		m, err = c.checkResponse(ctx, op, "", m, err)
		hello, err := expectResponse[*wire.AuthOK](op, "", m, err)
		err = c.checkBrokerIdentity(hello, err)
		if err == nil {
			err = c.applyAuthOK(hello)
		}
		if err == nil && needed && hello.ServerFeatures.Has(wire.FeatureHeartbeat) {
			heartbeats.sendHeartbeats()
			if !expecting {
				heartbeats.expectHeartbeats()
			}
		}
		if err == nil {
			st.transportStream = c.trackStream(raw, token)
			st.source = st.transportStream
			return st, nil
		}
		st.abort()
		if rejected != nil || !errors.Is(err, ErrUnauthenticated) {
			return nil, err
		}
		rejected, last = err, token
	}
}

// newAuth returns the first message of a stream.
func (c *conn) newAuth(token string, flags wire.Flags, features wire.Features) *wire.Auth {
	config := &c.client.config
	auth := &wire.Auth{
		TenantID: config.tenant, Token: token, ClientName: config.clientName,
		ClientFlags: flags, HasClientFlags: true, ClientFeatures: features, HasClientFeatures: true,
		NamedFeatures: requiredNamedFeatures,
	}
	if c.transport == TCP {
		auth.HeartbeatMillis = uint32(config.heartbeatInterval().Milliseconds())
		auth.HasHeartbeatMillis = true
	}
	auth.ClusterID, auth.InstanceID = c.client.expectedIdentity(c.addr)
	c.mu.Lock()
	defer c.mu.Unlock()
	auth.SessionSecret = c.sessionSecret
	return auth
}

// checkBrokerIdentity checks the outcome of an Auth message. If the stream has reached the wrong
// broker (see pin.go), it closes the connection and returns an error that wraps errWrongBroker.
// Otherwise it returns err. Every stream is checked, because each TCP stream is a separate
// connection that may reach a different broker.
func (c *conn) checkBrokerIdentity(hello *wire.AuthOK, err error) error {
	if rejected, ok := errors.AsType[*Error](err); ok && rejected.Reason == wire.ReasonWrongBroker {
		err = c.client.wrongBrokerError(c.addr)
	}
	if err == nil {
		err = c.client.verifyIdentity(c.addr, hello.Identity)
	}
	if owner := c.shardOwner.Load(); err == nil && owner != nil {
		err = owner.verifyNode(hello.Identity, c.addr)
	}
	if errors.Is(err, errWrongBroker) {
		c.close(err)
	}
	return err
}

// applyAuthOK stores the session secret and, for the first stream only, the broker's features,
// identity and limits. It fails if the broker lacks a required feature.
func (c *conn) applyAuthOK(hello *wire.AuthOK) error {
	if !hello.ServerFeatures.Has(requiredFeatures) || !hello.NamedFeatures.Has(requiredNamedFeatures) {
		return unsupportedError("connect", "", "this client version")
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.sessionSecret = hello.SessionSecret // changes when the session has too many connections
	if c.publishWindow > 0 {
		return nil
	}
	c.features, c.publishWindow = hello.ServerFeatures, defaultPublishWindow
	c.identity = hello.Identity
	c.brokerFrameBytes = cmp.Or(int(hello.MaxFrameBytes), wire.MaxFrameBytes)
	if hello.HasPublishWindow && hello.PublishWindow > 0 {
		c.publishWindow = int(min(hello.PublishWindow, 1<<16))
	}
	return nil
}
