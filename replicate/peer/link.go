package peer

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"felix/netio/tcp"
	"felix/replicate"
)

const (
	maxQueuedBytes = 64 << 20
	// Parts below copyThresholdBytes are copied, so that those of a pass leave in one write.
	copyThresholdBytes = 32 << 10
	// The wait between two tries to connect doubles from the first to the second.
	minRedialDelay, maxRedialDelay = 5 * time.Millisecond, 500 * time.Millisecond
)

// A link is the connection of one channel to one node.
type link struct {
	node    replicate.NodeID
	channel int
	wake    chan struct{} // capacity 1: there is something to write, or a reason to dial
	dirty   atomic.Bool   // something was sent since the last Flush

	mu          sync.Mutex
	conn        *tcp.Conn // nil while there is none
	queue       [][]byte  // in front of tail
	tail        []byte
	queuedBytes int  // bytes that are not written
	writing     bool // the link's goroutine has to, or does
}

func (k *link) notify() {
	select {
	case k.wake <- struct{}{}:
	default:
	}
}

// linkTo returns the link for a node and channel. The first use of a node starts dialling it.
func (m *Mesh) linkTo(node replicate.NodeID, channel int) *link {
	for {
		known := m.links.Load()
		if i := slices.IndexFunc(*known, func(k *link) bool { return k.node == node }); i >= 0 {
			return (*known)[i+channel]
		}
		m.mu.Lock()
		if all := slices.Clone(*known); known == m.links.Load() {
			for channel := range replicate.NumChannels {
				k := &link{node: node, channel: channel, wake: make(chan struct{}, 1)}
				if all = append(all, k); m.ctx.Err() == nil {
					m.tasks.Go(func() { m.maintainLink(k) })
				}
			}
			m.links.Store(&all)
		}
		m.mu.Unlock()
	}
}

// resetBackoff skips the reconnect backoff for a node that has just been heard from.
func (m *Mesh) resetBackoff(node replicate.NodeID) {
	for channel := range replicate.NumChannels {
		m.linkTo(node, channel).notify()
	}
}

// Send implements cluster.Network.
func (m *Mesh) Send(to replicate.NodeID, channel int, head []byte, parts ...[]byte) bool {
	k, size := m.linkTo(to, channel), len(head)
	for _, part := range parts {
		size += len(part)
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.conn == nil || k.queuedBytes > maxQueuedBytes {
		return false
	}
	k.tail = append(binary.LittleEndian.AppendUint32(k.tail, uint32(size)), head...)
	for _, part := range parts {
		if len(part) < copyThresholdBytes {
			k.tail = append(k.tail, part...)
		} else {
			k.queue, k.tail = append(k.queue, k.tail, part), k.tail[len(k.tail):]
		}
	}
	k.queuedBytes += 4 + size
	k.dirty.Store(true)
	return true
}

// Flush implements cluster.Network.
func (m *Mesh) Flush() {
	for _, k := range *m.links.Load() {
		if k.dirty.Load() {
			k.flush()
		}
	}
}

func (k *link) flush() {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.dirty.Store(false)
	switch {
	case k.writing || k.queuedBytes == 0:
	case len(k.queue) == 0 && k.conn.TryWriteAll(k.tail) != tcp.ErrWouldBlock: // any other error ends the connection
		k.tail, k.queuedBytes = k.tail[:0], 0
	default:
		k.writing = true
		k.notify()
	}
}

// writeLoop writes what Flush has left, until the connection ends.
func (k *link) writeLoop(c *tcp.Conn) {
	var spare []byte
	for written := 0; ; {
		k.mu.Lock()
		k.queuedBytes -= written
		var queue [][]byte
		if k.writing = k.queuedBytes > 0; k.writing {
			queue, k.queue, k.tail, spare = append(k.queue, k.tail), nil, spare[:0], k.tail
		}
		k.mu.Unlock()
		written = 0
		for _, b := range queue {
			if _, err := c.Write(b); err != nil {
				return
			}
			written += len(b)
		}
		if cap(spare) > 4<<20 {
			spare = nil
		}
		if queue == nil {
			select {
			case <-k.wake:
			case <-c.Context().Done():
				return
			}
		}
	}
}

func (k *link) setConn(c *tcp.Conn) {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.conn, k.queue, k.tail, k.queuedBytes, k.writing = c, nil, nil, 0, false
}

// maintainLink has a link connected until the mesh closes.
func (m *Mesh) maintainLink(k *link) {
	var process uint64 // that it was connected to last; 0 once that is known to be dead
	for wait := time.Duration(0); ; wait = min(max(2*wait, minRedialDelay), maxRedialDelay) {
		select {
		case <-time.After(wait):
		case <-k.wake:
		case <-m.ctx.Done():
			return
		}
		self := m.identity.Load()
		for self.Host != nil && m.ctx.Err() == nil {
			c := m.connect(self, k, &process)
			if c == nil {
				break
			}
			start := m.Now()
			stop := context.AfterFunc(m.ctx, func() { c.Close() })
			m.tasks.Go(func() {
				c.Read(make([]byte, 1)) // nothing comes but the end
				c.Close()
			})
			k.setConn(c)
			self.OnConnect(k.node)
			k.writeLoop(c)
			k.setConn(nil)
			stop()
			self.OnDisconnect(k.node, false)
			if m.Now().Sub(start) < wait {
				break
			}
			wait = 0 // at once: followers wait to know whether their leader is dead
		}
	}
}

// connect connects to the node of a link wherever it may be, and returns nil when it is nowhere.
func (m *Mesh) connect(self *localIdentity, k *link, process *uint64) *tcp.Conn {
	for i, addr := range self.Addrs(k.node) {
		c, remote, err := m.dial(self, k, addr)
		reports := i == 0 && k.channel == replicate.ChannelConsensus
		if reports && *process != 0 && (isHangup(err) || err == nil && remote.Node == k.node && remote.ProcessID != *process) {
			*process = 0
			self.OnDisconnect(k.node, true)
		}
		if err != nil {
			continue
		}
		switch err = m.authenticate(self, c, remote.Hello); {
		case remote.Removed && err == nil:
			self.OnRejected(k.node, fmt.Errorf("it says that this node %w", ErrRemoved))
			c.Close()
			return nil
		case remote.Rejection != "":
			err = fmt.Errorf("it refuses this node: %.512s", remote.Rejection)
		case errors.Is(err, ErrRemoved): // of the other one
			err = errors.New(err.Error())
		}
		if err == nil && remote.Node == k.node {
			*process = remote.ProcessID
			return c
		}
		if c.Close(); reports && err != nil && !remote.Transient && !errors.Is(err, ErrUnknownPeer) {
			self.OnRejected(k.node, err)
		}
	}
	return nil
}

func (m *Mesh) dial(self *localIdentity, k *link, addr string) (c *tcp.Conn, remote handshake, err error) {
	ctx, cancel := context.WithTimeout(m.ctx, handshakeTimeout)
	defer cancel()
	if c, err = tcp.Dial(ctx, addr, self.tlsConfig(alpnPeer)); err != nil {
		return nil, remote, err
	}
	defer context.AfterFunc(ctx, func() { c.Close() })()
	if err = writeJSON(c, handshake{Hello: self.Hello(), To: k.node, Channel: k.channel}); err == nil {
		err = readJSON(c, maxHandshakeBytes, &remote)
	}
	if err != nil {
		c.Close()
	}
	return c, remote, err
}
