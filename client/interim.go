package client

import (
	"context"
	"net/netip"
	"time"

	"felix/netio/wire"
)

// This file lets a request use any open stream while the stream to its shard's owner is being opened, which takes up
// to six round trips. That stream is the request's interim stream. Its broker authorizes the request, charges it to
// the tenant's quota and forwards it to the owner.
//
// Only requests that the owner deduplicates, and reads, use an interim stream, so the loss of the forwarding broker
// costs only a resend. A shard queue changes its stream only while it has no frame in flight, which keeps its order.

const (
	// maxLocalRoundTrip separates a broker on this machine from a tunnel that starts on this machine.
	maxLocalRoundTrip = 10 * time.Millisecond
	// maxConvertedIdleTime limits the idle time of a control stream that becomes a publish stream. Idle streams are not
	// read, so an older stream may have ended unnoticed.
	maxConvertedIdleTime = time.Second
)

// usesInterimStreams reports whether a new stream is slow enough to justify forwarding. On one machine it is not.
func (c *Client) usesInterimStreams() bool {
	conn := c.entry().liveConn()
	if conn == nil {
		return false
	}
	peer, _ := netip.ParseAddrPort(conn.remoteAddr) // The client has formatted this address.
	return !peer.Addr().IsLoopback() || conn.minRoundTrip() >= c.config.maxLocalRoundTrip
}

// forwardersFor returns the connected brokers that may forward to owner, starting with those of the same node.
func (c *Client) forwardersFor(owner *remoteBroker) []*remoteBroker {
	var near, far []*remoteBroker
	for _, b := range c.brokers() {
		switch {
		case !b.liveConn().reachesNode(owner.nodeName()) || b.avoided.Load():
		case b.nodeName() == owner.nodeName():
			near = append(near, b)
		default:
			far = append(far, b)
		}
	}
	return append(near, far...)
}

// isOpen reports whether s, which may be nil, accepts frames.
func (s *publishStream) isOpen() bool {
	if s == nil {
		return false
	}
	open, _ := s.state()
	return open
}

// getStreamOrInterim is like getStream, but returns an interim stream instead of waiting if it can. That stream may be
// used until interimUntil is closed. interimUntil is nil for the holder's own stream.
func (s *publishStreamHolder) getStreamOrInterim(ctx context.Context) (
	stream *publishStream, interimUntil <-chan struct{}, err error,
) {
	c := s.broker.client
	// After a failure the caller must see the next result, so that the retry policy limits the attempts.
	needsInterim := !s.stream.Load().isOpen() && !s.opening.hasJustFailed(c) && c.usesInterimStreams()
	call := s.opening.startOrJoin(c, s.ensureOpen)
	if needsInterim {
		if interim := c.findInterimPublishStream(ctx, s.broker); interim != nil {
			return interim, call.done, nil
		}
	}
	stream, err = call.wait(ctx, c, "publish", "")
	return stream, nil, err
}

// findInterimPublishStream returns an open publish stream that can reach owner, or nil. It does not wait for a broker.
func (c *Client) findInterimPublishStream(ctx context.Context, owner *remoteBroker) *publishStream {
	for _, b := range c.forwardersFor(owner) {
		for s := range b.publishStreams {
			if s.isOpen() && !s.conn.retired.Load() {
				return s
			}
		}
	}
	if !c.entry().liveConn().reachesNode(owner.nodeName()) {
		return nil
	}
	holder := c.entry().convertedHolder
	s, _ := holder.opening.startOrJoin(c, holder.convertControlStream).wait(ctx, c, "publish", "")
	return s
}

// convertControlStream turns an idle control stream into the holder's publish stream, for a client that has no other.
// It returns nil if that is not possible now. It must run through s.opening.
func (s *publishStreamHolder) convertControlStream() (*publishStream, error) {
	previous := s.stream.Load()
	if previous.isOpen() {
		return previous, nil
	}
	c, conn := s.broker.client, s.broker.liveConn()
	if conn == nil || previous != nil && !isClosed(previous.done) {
		return nil, nil
	}
	st := conn.takeStreamUsedWithin(maxConvertedIdleTime)
	if st == nil {
		return nil, nil
	}
	c.spawn(func() { // The next query should not have to wait for a new stream either.
		ctx, cancel := c.withDialTimeout(c.callCtx)
		defer cancel()
		m, _ := conn.query(ctx, "topology", "", &wire.Topology{})
		c.updateTopology(m)
	})
	p := newPublishStream(conn, st)
	p.isConverted = true
	return s.start(p)
}

// getRequestStreamOrInterim is like getRequestStream, but returns an interim stream instead of waiting if it can.
func (b *remoteBroker) getRequestStreamOrInterim(ctx context.Context) (*requestStream, error) {
	c := b.client
	if b.requests.current.Load().isUsable() || b.requests.opening.hasJustFailed(c) || !c.usesInterimStreams() {
		return b.getRequestStream(ctx)
	}
	for _, forwarder := range c.forwardersFor(b) {
		s := forwarder.requests.current.Load()
		if s.isUsable() {
			b.requests.opening.startOrJoin(c, b.ensureRequestStream)
			return s, nil
		}
	}
	return b.getRequestStream(ctx)
}

func isClosed(done <-chan struct{}) bool {
	select {
	case <-done:
		return true
	default:
		return false
	}
}
