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
	// maxQueuedBytes limits the unwritten data of one link. Above it, Send returns false.
	maxQueuedBytes = 64 << 20
	// copyThresholdBytes is the size below which Send copies a part instead of retaining it, so that
	// many small frames leave in a single write.
	copyThresholdBytes = 32 << 10
	// maxSpareBufferBytes limits the write buffer that a link keeps for reuse.
	maxSpareBufferBytes = 4 << 20
	// The delay between connection attempts doubles from minRedialDelay up to maxRedialDelay.
	minRedialDelay = 5 * time.Millisecond
	maxRedialDelay = 500 * time.Millisecond
)

// A link is the outbound connection of one channel to one node, with its send queue. Each link has a
// goroutine that runs maintainLink.
type link struct {
	node       replicate.NodeID
	channel    int
	wake       chan struct{} // capacity 1; tells the goroutine to write, or to redial at once
	needsFlush atomic.Bool   // a frame was queued since the last Flush

	mu           sync.Mutex
	conn         *tcp.Conn // nil while disconnected
	queue        [][]byte  // buffers to write before copyBuf
	copyBuf      []byte    // buffer to which Send copies small data
	queuedBytes  int       // bytes that are queued or being written
	writerActive bool      // the goroutine is responsible for writing, so Flush must not write
}

// notify wakes the link's goroutine without blocking.
func (k *link) notify() {
	select {
	case k.wake <- struct{}{}:
	default:
	}
}

// linkTo returns the link for a node and channel. The first call for a node creates the links of
// all channels and starts dialling.
func (m *Mesh) linkTo(node replicate.NodeID, channel int) *link {
	for {
		known := m.links.Load()
		if i := slices.IndexFunc(*known, func(k *link) bool { return k.node == node }); i >= 0 {
			return (*known)[i+channel]
		}
		m.mu.Lock()
		if known == m.links.Load() { // otherwise another goroutine has added links; search again
			all := slices.Clone(*known)
			for channel := range replicate.NumChannels {
				k := &link{node: node, channel: channel, wake: make(chan struct{}, 1)}
				all = append(all, k)
				if m.ctx.Err() == nil {
					m.tasks.Go(func() { m.maintainLink(k) })
				}
			}
			m.links.Store(&all)
		}
		m.mu.Unlock()
	}
}

// resetBackoff makes all links to a node redial at once. It is called when that node has connected
// to this node, and so is known to be up.
func (m *Mesh) resetBackoff(node replicate.NodeID) {
	for channel := range replicate.NumChannels {
		m.linkTo(node, channel).notify()
	}
}

// Send queues one frame, the concatenation of head and parts, until the next Flush. It never blocks.
// It returns false and drops the frame if the channel is not connected or its queue is full. Send
// copies head but may retain parts, so the caller must not modify them afterwards.
func (m *Mesh) Send(to replicate.NodeID, channel int, head []byte, parts ...[]byte) bool {
	k := m.linkTo(to, channel)
	size := len(head)
	for _, part := range parts {
		size += len(part)
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.conn == nil || k.queuedBytes > maxQueuedBytes {
		return false
	}
	k.copyBuf = append(binary.LittleEndian.AppendUint32(k.copyBuf, uint32(size)), head...)
	for _, part := range parts {
		if len(part) < copyThresholdBytes {
			k.copyBuf = append(k.copyBuf, part...)
		} else {
			k.queue = append(k.queue, k.copyBuf, part)
			k.copyBuf = k.copyBuf[len(k.copyBuf):]
		}
	}
	k.queuedBytes += 4 + size
	k.needsFlush.Store(true)
	return true
}

// Flush starts writing all queued frames. It never blocks.
func (m *Mesh) Flush() {
	for _, k := range *m.links.Load() {
		if k.needsFlush.Load() {
			k.flush()
		}
	}
}

// flush writes the queued data directly if the socket accepts it without blocking. Otherwise it
// leaves the data to the link's goroutine.
func (k *link) flush() {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.needsFlush.Store(false)
	if k.writerActive || k.queuedBytes == 0 {
		return
	}
	if len(k.queue) == 0 {
		// Any error other than ErrWouldBlock closes the connection, so the data can be dropped.
		if err := k.conn.TryWriteAll(k.copyBuf); err != tcp.ErrWouldBlock {
			k.copyBuf = k.copyBuf[:0]
			k.queuedBytes = 0
			return
		}
	}
	k.writerActive = true
	k.notify()
}

// writeLoop writes the data that flush could not write without blocking. It returns when the
// connection fails or closes.
func (k *link) writeLoop(c *tcp.Conn) {
	var spare []byte
	for written := 0; ; {
		k.mu.Lock()
		k.queuedBytes -= written
		var queue [][]byte
		k.writerActive = k.queuedBytes > 0
		if k.writerActive {
			queue = append(k.queue, k.copyBuf)
			k.queue = nil
			k.copyBuf, spare = spare[:0], k.copyBuf // swap the two buffers
		}
		k.mu.Unlock()
		written = 0
		for _, b := range queue {
			if _, err := c.Write(b); err != nil {
				return
			}
			written += len(b)
		}
		if cap(spare) > maxSpareBufferBytes {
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

// setConn replaces the link's connection, which may be nil, and discards all queued data.
func (k *link) setConn(c *tcp.Conn) {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.conn = c
	k.queue, k.copyBuf = nil, nil
	k.queuedBytes = 0
	k.writerActive = false
}

// maintainLink dials, writes and redials a link until the mesh closes.
func (m *Mesh) maintainLink(k *link) {
	// The ID of the last connected remote process, or 0 once it is known to be dead.
	var process uint64
	for wait := time.Duration(0); ; wait = min(max(2*wait, minRedialDelay), maxRedialDelay) {
		select {
		case <-time.After(wait):
		case <-k.wake:
		case <-m.ctx.Done():
			return
		}
		for self := m.identity.Load(); self.Host != nil && m.ctx.Err() == nil; self = m.identity.Load() {
			c := m.connect(self, k, &process)
			if c == nil {
				break
			}
			start := m.Now()
			stop := context.AfterFunc(m.ctx, func() { c.Close() })
			m.tasks.Go(func() {
				// The peer sends nothing, so this read returns when the connection ends.
				c.Read(make([]byte, 1))
				c.Close()
			})
			untrack := m.trackConn(self, c, k.node)
			k.setConn(c)
			self.OnConnect(k.node)
			k.writeLoop(c)
			k.setConn(nil)
			untrack()
			stop()
			self.OnDisconnect(k.node, false)
			if m.Now().Sub(start) < wait {
				break // the connection was short-lived, so keep backing off
			}
			// Redial at once, because the result tells followers whether their leader has died.
			wait = 0
		}
	}
}

// connect tries each known address of a link's node, and returns the first connection on which both
// nodes accept the handshake, or nil. It compares the peer's process ID with *lastProcessID to
// detect a restart, and then stores the new ID there.
func (m *Mesh) connect(self *localIdentity, k *link, lastProcessID *uint64) *tcp.Conn {
	for i, addr := range self.Addrs(k.node) {
		c, remote, err := m.dial(self, k, addr)
		// Only the consensus channel and the most likely address report to the Host, so that each
		// event is reported once and a stale address causes no false report.
		reports := i == 0 && k.channel == replicate.ChannelConsensus
		restarted := err == nil && remote.Node == k.node && remote.ProcessID != *lastProcessID
		if reports && *lastProcessID != 0 && (isHangup(err) || restarted) {
			*lastProcessID = 0
			self.OnDisconnect(k.node, true)
		}
		if err != nil {
			continue
		}
		err = m.authenticate(self, c, remote.Hello)
		switch {
		case remote.NodeRemoved && err == nil:
			self.OnRejected(k.node, fmt.Errorf("the peer reports that this node %w", ErrRemoved))
			c.Close()
			return nil
		case remote.RejectionReason != "":
			err = fmt.Errorf("the peer rejected this node: %.512s", remote.RejectionReason)
		case errors.Is(err, ErrRemoved):
			// The remote node was removed. Unwrap the error, because to OnRejected ErrRemoved means
			// that the local node was removed.
			err = errors.New(err.Error())
		}
		if err == nil && remote.Node == k.node {
			*lastProcessID = remote.ProcessID
			return c
		}
		c.Close()
		if reports && err != nil && !remote.Retryable && !errors.Is(err, ErrUnknownPeer) {
			self.OnRejected(k.node, err)
		}
	}
	return nil
}

// dial connects to addr and exchanges handshakes within handshakeTimeout. The caller must still
// authenticate the remote handshake.
func (m *Mesh) dial(self *localIdentity, k *link, addr string) (c *tcp.Conn, remote handshake, err error) {
	ctx, cancel := context.WithTimeout(m.ctx, handshakeTimeout)
	defer cancel()
	c, err = tcp.Dial(ctx, addr, self.tlsConfig(alpnPeer))
	if err != nil {
		return nil, remote, err
	}
	defer context.AfterFunc(ctx, func() { c.Close() })()
	err = writeJSON(c, handshake{Hello: self.Hello(), To: k.node, Channel: k.channel})
	if err == nil {
		err = readJSON(c, maxHandshakeBytes, &remote)
	}
	if err != nil {
		c.Close()
	}
	return c, remote, err
}
