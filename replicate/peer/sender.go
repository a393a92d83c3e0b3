package peer

import (
	"context"
	"time"

	"felix/core/pace"
	"felix/netio/tcp"
	"felix/replicate"
)

const (
	// coreLinkIdleTimeout is how long a core's connection stays open at least without being used. It
	// is closed after at most twice this time.
	coreLinkIdleTimeout = 30 * time.Second
	// maxCoreDials limits the handshakes that the cores of one broker run with one node at a time.
	// With the two shared links, 63 peers then cause at most 252 pending handshakes, which is below
	// maxPendingHandshakes.
	maxCoreDials = 2
)

// A Sender sends the Raft messages and forwarded requests of one core, on connections that no other
// core uses. Its methods never block, and must not be called concurrently.
type Sender interface {
	// Send is like Mesh.Send for every channel except ChannelBulk. If the connection is not open, Send
	// starts dialling it and keeps the frame until then. It returns false and drops the frame if the node
	// is unreachable, the connection has just failed, or the queue is full.
	Send(to replicate.NodeID, channel int, head []byte, parts ...[]byte) bool
	// Flush starts writing the frames that this Sender has queued.
	Flush()
	// KeepConnected opens the connections for Raft messages to a node before they are needed. The
	// connections stay open as long as the call is repeated every few seconds.
	KeepConnected(to replicate.NodeID)
}

// A coreSender implements Sender.
type coreSender struct {
	mesh      *Mesh
	links     map[coreLinkKey]*link
	unflushed []*link
}

type coreLinkKey struct {
	node    replicate.NodeID
	channel int
}

// NewSender returns the Sender for one core. It opens no connection until it is used.
func (m *Mesh) NewSender() Sender { return &coreSender{mesh: m, links: map[coreLinkKey]*link{}} }

// linkTo returns the core's link for a node and channel, and creates it on first use.
func (s *coreSender) linkTo(node replicate.NodeID, channel int) *link {
	key := coreLinkKey{node, channel}
	if k := s.links[key]; k != nil {
		return k
	}
	m := s.mesh
	r := m.remoteNode(node)
	k := newLink(node, channel, &r.coreBacklogs[channel])
	k.remote, k.accepting = r, true
	s.links[key] = k
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.ctx.Err() == nil {
		m.tasks.Go(func() { m.maintainCoreLink(k) })
	}
	return k
}

func (s *coreSender) Send(to replicate.NodeID, channel int, head []byte, parts ...[]byte) bool {
	k := s.linkTo(to, channel)
	k.mu.Lock()
	defer k.mu.Unlock()
	listed := k.needsFlush.Load()
	if !k.useLocked() || !k.enqueueLocked(head, parts) {
		return false
	}
	if !listed {
		s.unflushed = append(s.unflushed, k)
	}
	return true
}

func (s *coreSender) Flush() {
	for _, k := range s.unflushed {
		k.flush()
	}
	s.unflushed = s.unflushed[:0]
}

func (s *coreSender) KeepConnected(to replicate.NodeID) {
	for _, channel := range [...]int{replicate.ChannelConsensus, replicate.ChannelBypass} {
		k := s.linkTo(to, channel)
		k.mu.Lock()
		k.useLocked()
		k.mu.Unlock()
	}
}

// useLocked marks a core's link as used, and requests a connection if it has none. It returns false
// if the node is unreachable. Only the shared links dial such a node, so the number of connection
// attempts does not grow with the number of cores. The caller holds k.mu.
func (k *link) useLocked() bool {
	if k.conn == nil {
		if !k.remote.connected.Load() {
			return false
		}
		k.notify()
	}
	k.used = true
	return true
}

// isUsed reports whether a core's link needs a connection.
func (k *link) isUsed() bool {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.used || k.queuedBytes > 0
}

// maintainCoreLink connects a core's link whenever it is used, until the mesh closes.
func (m *Mesh) maintainCoreLink(k *link) {
	var backoff time.Duration
	for m.ctx.Err() == nil {
		if !k.isUsed() {
			select {
			case <-k.wake:
			case <-m.ctx.Done():
			}
			continue
		}
		self, c := m.connectCoreLink(k)
		if c != nil {
			start := m.Now()
			if m.runCoreConn(self, k, c) {
				continue
			}
			if m.Now().Sub(start) > redialBackoff.Max {
				backoff = 0
			}
		}
		// The link rejects frames until the Host has been told of the loss.
		if discarded := k.reset(); self.Host != nil && (discarded || c != nil) {
			self.OnDisconnect(k.node, false)
		}
		backoff = redialBackoff.Next(backoff)
		if !pace.Sleep(m.ctx, backoff) {
			return
		}
		k.mu.Lock()
		k.accepting, k.used = true, false
		k.mu.Unlock()
	}
}

// connectCoreLink waits for its turn and dials a core's link. The connection is nil after a failure.
func (m *Mesh) connectCoreLink(k *link) (*localIdentity, *tcp.Conn) {
	k.remote.coreDials <- struct{}{} // each holder is limited by handshakeTimeout and by m.ctx
	defer func() { <-k.remote.coreDials }()
	self := m.identity.Load()
	if self.Host == nil || !k.remote.connected.Load() {
		return self, nil
	}
	return self, m.connect(self, k, new(uint64))
}

// runCoreConn writes a link's frames to c until c fails or is idle, and then closes c. It returns
// true if c was idle and the peer has confirmed that it received every frame. Frames that were queued
// in the meantime then stay in the link for the next connection.
func (m *Mesh) runCoreConn(self *localIdentity, k *link, c *tcp.Conn) (closedIdle bool) {
	defer c.Close()
	defer context.AfterFunc(m.ctx, func() { c.Close() })()
	defer m.trackConn(self, c, k.node)()
	confirmed := make(chan bool, 1)
	m.tasks.Go(func() {
		n, _ := c.Read(make([]byte, 1))
		confirmed <- n == 1
		c.Close()
	})
	idleChecks := time.NewTicker(m.coreLinkIdleTimeout)
	defer idleChecks.Stop()
	k.setConn(c)
	if !k.writeLoop(c, idleChecks.C) {
		return false
	}
	defer time.AfterFunc(handshakeTimeout, func() { c.Close() }).Stop()
	// A failed write closes the connection, which ends the read.
	_, _ = c.Write(make([]byte, frameHeaderBytes))
	return <-confirmed
}

// detachIfIdle removes the connection from a link that was not used since the previous call, and
// reports whether it did.
func (k *link) detachIfIdle() bool {
	k.mu.Lock()
	defer k.mu.Unlock()
	idle := !k.used && k.queuedBytes == 0
	k.used = false
	if idle {
		k.conn, k.copyBuf = nil, nil
	}
	return idle
}
