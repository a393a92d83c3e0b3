package client

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"

	"felix/netio/wire"
)

// This file verifies that an address leads to the intended broker. A certificate does not prove
// that: many brokers share one CA, and an advertised address such as 127.0.0.1:5001 means another
// machine to a client behind a tunnel.
//
// The first connection pins the cluster. Every later stream must reach:
//
//	at the address of the first connection   any broker; another cluster replaces the pin
//	at another address given to Dial         the pinned cluster
//	at an advertised address                 the pinned cluster; if standalone, the same process
//	at the address of a shard's owner        as before, and the node that owns the shard
//
// The first rule lets a client survive the replacement of a standalone broker. It no longer applies
// once the client has seen several nodes. The first address is then only one member, which may have
// lost its disk while the cluster continues without it.

var errWrongBroker = errors.New("the address leads to a different broker")

// A clusterPin remembers the identity of the cluster that a client first connected to, so that the
// client can reject addresses that lead to another cluster. Clients created by As share their
// parent's clusterPin. It is safe for concurrent use.
type clusterPin struct {
	mu        sync.Mutex
	identity  wire.BrokerIdentity // last reported at an address given to Dial; guarded by mu
	firstAddr string              // address of the first connection; guarded by mu
	permanent bool                // the cluster has several nodes and is never replaced; guarded by mu
}

// makePermanent prevents another cluster from replacing the pinned cluster.
func (p *clusterPin) makePermanent() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.permanent = true
}

// get returns the pinned identity and the address of the first connection. Both are empty before
// that connection.
func (p *clusterPin) get() (identity wire.BrokerIdentity, origin string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.identity, p.firstAddr
}

// expectedIdentity returns the cluster ID and instance ID that the broker at addr must report. An
// empty string matches any broker.
func (c *Client) expectedIdentity(addr string) (clusterID, instanceID string) {
	c.pin.mu.Lock()
	defer c.pin.mu.Unlock()
	return c.expectedIdentityLocked(addr)
}

// expectedIdentityLocked is like expectedIdentity, but the caller must hold c.pin.mu.
func (c *Client) expectedIdentityLocked(addr string) (clusterID, instanceID string) {
	switch pinned := c.pin.identity; {
	case addr == c.pin.firstAddr && !c.pin.permanent:
		return "", ""
	case slices.Contains(c.dialAddrs, addr):
		return pinned.ClusterID, ""
	default:
		return pinned.ClusterID, pinned.InstanceID
	}
}

// verifyIdentity checks the identity that the broker at addr has reported, and updates the pin.
func (c *Client) verifyIdentity(addr string, reported wire.BrokerIdentity) error {
	p := c.pin
	p.mu.Lock()
	before := p.identity.ClusterID
	matches := reported.Matches(c.expectedIdentityLocked(addr))
	if matches && slices.Contains(c.dialAddrs, addr) {
		p.identity = reported
		if p.firstAddr == "" {
			p.firstAddr = addr
		}
	}
	p.mu.Unlock()
	if !matches {
		return c.wrongBrokerError(addr)
	}
	if before != "" && before != reported.ClusterID {
		c.config.logger.Warn("client: the address leads to a different cluster now",
			"addr", addr, "cluster", reported.ClusterID, "previous", before)
		c.disconnectCluster(before)
	}
	return nil
}

// refreshPin updates the pinned identity by sending a request to the entry broker, which reveals
// whether that broker has restarted. It returns the pinned identity, which is unchanged if the
// request fails.
func (c *Client) refreshPin() wire.BrokerIdentity {
	ctx, cancel := c.withDialTimeout(c.callCtx)
	defer cancel()
	_, _ = retryLoop(c, ctx, retryIdempotent, "topology", "", func(ctx context.Context) (wire.Message, error) {
		return c.entryBroker.query(ctx, "topology", "", &wire.Topology{})
	})
	identity, _ := c.pin.get()
	return identity
}

// disconnectCluster closes all connections to the cluster with the given ID. It is called after the
// client has switched to another cluster.
func (c *Client) disconnectCluster(clusterID string) {
	for _, b := range c.brokers() {
		conn := b.conn.Load()
		if conn != nil && conn.identity.ClusterID == clusterID {
			conn.closeAsLost(errWrongBroker)
			conn.abortStreams()
		}
	}
}

// wrongBrokerError returns the error for an address that does not lead to the pinned cluster.
func (c *Client) wrongBrokerError(addr string) *Error {
	pinned, origin := c.pin.get()
	return unavailableError("connect", "", fmt.Errorf(
		"%s: %w: expected cluster %s, as reached at %s; check the address and the advertise setting, "+
			"or dial again if the cluster was replaced",
		addr, errWrongBroker, pinned.ClusterID, origin))
}

// verifyNode checks that an owner's address has led to the node that was advertised for it.
func (b *remoteBroker) verifyNode(reported wire.BrokerIdentity, addr string) error {
	want := b.advertisedNode.Load()
	if want == nil || *want == "" || reported.NodeID == "" || reported.NodeID == *want {
		return nil
	}
	return unavailableError("connect", "", fmt.Errorf(
		"%s: %w: node %s instead of %s; check the advertise setting of %[4]s",
		addr, errWrongBroker, reported.NodeID, *want))
}
