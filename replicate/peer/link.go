package peer

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"maps"
	"sync"
	"sync/atomic"
	"time"

	"felix/core/pace"
	"felix/core/poison"
	"felix/netio/tcp"
	"felix/replicate"
)

const (
	// maxQueuedBytes limits the unwritten data of one shared link, and of all cores' links of one channel
	// to one node together. Above it, Send returns false.
	maxQueuedBytes = 64 << 20
	// reservedQueueBytes is the unwritten data of a link that does not count towards maxQueuedBytes.
	// Below it, a core writes no counter that other cores share, and their backlog cannot block it.
	reservedQueueBytes = 64 << 10
	// frameHeaderBytes is the size of a frame's length prefix.
	frameHeaderBytes = 4
	// copyThresholdBytes is the size below which Send copies a part instead of retaining it, so that
	// many small frames leave in a single write.
	copyThresholdBytes = 32 << 10
	// maxSpareBufferBytes limits the write buffer that a link keeps for reuse.
	maxSpareBufferBytes = 4 << 20
)

// redialBackoff sets the delay between connection attempts.
var redialBackoff = pace.Backoff{Min: 5 * time.Millisecond, Max: 500 * time.Millisecond}

// A link is an outbound connection of one channel to one node, with its send queue. A shared link
// serves Mesh.Send, and its goroutine runs maintainLink. A core's link serves one Sender, and its
// goroutine runs maintainCoreLink.
type link struct {
	node       replicate.NodeID
	channel    int
	remote     *remoteNode   // nil for a shared link
	backlog    *atomic.Int64 // the bytes that count towards maxQueuedBytes
	wake       chan struct{} // capacity 1; tells the goroutine to write, or to dial at once
	needsFlush atomic.Bool   // a frame was queued since the last Flush

	mu           sync.Mutex
	conn         *tcp.Conn // nil while disconnected
	accepting    bool      // Send may queue frames; a core's link also does so while it dials
	used         bool      // a core has used the link since the last check for idleness
	queue        [][]byte  // buffers to write before copyBuf
	copyBuf      []byte    // buffer to which Send copies small data
	queuedBytes  int       // bytes that are queued or being written; see setQueuedBytes
	writerActive bool      // the goroutine is responsible for writing, so Flush must not write
}

func newLink(node replicate.NodeID, channel int, backlog *atomic.Int64) *link {
	return &link{node: node, channel: channel, backlog: backlog, wake: make(chan struct{}, 1)}
}

// A remoteNode holds the shared links to one node, and the limits on the cores' links to it.
type remoteNode struct {
	consensus, bulk *link
	connected       atomic.Bool   // the shared link of ChannelConsensus has a connection
	coreDials       chan struct{} // semaphore of capacity maxCoreDials
	coreBacklogs    [replicate.NumChannels]atomic.Int64
}

// notify wakes the link's goroutine without blocking.
func (k *link) notify() { pace.Wake(k.wake) }

// remoteNode returns the state of a node. The first call for a node creates the shared links and
// starts dialling them.
func (m *Mesh) remoteNode(node replicate.NodeID) *remoteNode {
	if r := (*m.remotes.Load())[node]; r != nil {
		return r
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	all := maps.Clone(*m.remotes.Load())
	if all[node] == nil {
		r := &remoteNode{
			consensus: newLink(node, replicate.ChannelConsensus, new(atomic.Int64)),
			bulk:      newLink(node, replicate.ChannelBulk, new(atomic.Int64)),
			coreDials: make(chan struct{}, maxCoreDials),
		}
		if m.ctx.Err() == nil {
			m.tasks.Go(func() { m.maintainLink(r.consensus, &r.connected) })
			m.tasks.Go(func() { m.maintainLink(r.bulk, new(atomic.Bool)) })
		}
		all[node] = r
		m.remotes.Store(&all)
	}
	return all[node]
}

// resetBackoff makes the shared links to a node redial at once. It is called when that node has
// connected to this node, and so is known to be up.
func (m *Mesh) resetBackoff(node replicate.NodeID) {
	r := m.remoteNode(node)
	r.consensus.notify()
	r.bulk.notify()
}

// Send queues one frame, the concatenation of head and parts, until the next Flush. The frame must not
// be empty. ChannelConsensus has a shared connection of its own, and any other channel uses the
// connection of ChannelBulk. Send never blocks. It returns false and drops the frame if the channel is
// not connected or its queue is full. Send copies head but may retain parts, so the caller must not
// modify them afterwards.
func (m *Mesh) Send(to replicate.NodeID, channel int, head []byte, parts ...[]byte) bool {
	r := m.remoteNode(to)
	k := r.bulk
	if channel == replicate.ChannelConsensus {
		k = r.consensus
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.enqueueLocked(head, parts)
}

// enqueueLocked queues one frame, or returns false if the link cannot take it. The caller holds k.mu.
func (k *link) enqueueLocked(head []byte, parts [][]byte) bool {
	if !k.accepting || k.queuedBytes > reservedQueueBytes && k.backlog.Load() > maxQueuedBytes {
		return false
	}
	size := len(head)
	for _, part := range parts {
		size += len(part)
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
	k.setQueuedBytes(k.queuedBytes + frameHeaderBytes + size)
	k.needsFlush.Store(true)
	return true
}

// setQueuedBytes sets k.queuedBytes, and counts the part above reservedQueueBytes in the backlog. The
// caller holds k.mu.
func (k *link) setQueuedBytes(n int) {
	if change := max(n, reservedQueueBytes) - max(k.queuedBytes, reservedQueueBytes); change != 0 {
		k.backlog.Add(int64(change))
	}
	k.queuedBytes = n
}

// Flush starts writing all frames that Mesh.Send has queued. It never blocks.
func (m *Mesh) Flush() {
	for _, r := range *m.remotes.Load() {
		for _, k := range [...]*link{r.consensus, r.bulk} {
			if k.needsFlush.Load() {
				k.flush()
			}
		}
	}
}

// flush writes the queued data directly if the socket accepts it without blocking. Otherwise it
// leaves the data to the link's goroutine.
func (k *link) flush() {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.needsFlush.Store(false)
	if k.conn == nil || k.writerActive || k.queuedBytes == 0 {
		return
	}
	if len(k.queue) == 0 {
		// Any error other than ErrWouldBlock closes the connection, so the data can be dropped.
		if err := k.conn.TryWriteAll(k.copyBuf); err != tcp.ErrWouldBlock {
			poison.Fill(k.copyBuf)
			k.copyBuf = k.copyBuf[:0]
			k.setQueuedBytes(0)
			return
		}
	}
	k.writerActive = true
	k.notify()
}

// writeLoop writes the data that flush could not write without blocking. It returns false when the
// connection fails or closes. It returns true, with the connection detached and still open, if the link
// was not used between two values from idleChecks, which may be nil.
func (k *link) writeLoop(c *tcp.Conn, idleChecks <-chan time.Time) (idle bool) {
	var spare []byte
	for written := 0; ; {
		k.mu.Lock()
		k.setQueuedBytes(k.queuedBytes - written)
		var queue [][]byte
		k.writerActive = k.queuedBytes > 0
		if k.writerActive {
			queue = append(k.queue, k.copyBuf)
			k.queue = nil
			k.copyBuf, spare = spare, k.copyBuf // swap the two buffers
		}
		k.mu.Unlock()
		written = 0
		for _, b := range queue {
			if _, err := c.Write(b); err != nil {
				return false
			}
			written += len(b)
		}
		poison.Fill(spare)
		spare = spare[:0]
		if cap(spare) > maxSpareBufferBytes {
			spare = nil
		}
		if queue == nil {
			select {
			case <-k.wake:
			case <-idleChecks:
				if k.detachIfIdle() {
					return true
				}
			case <-c.Context().Done():
				return false
			}
		}
	}
}

// setConn gives the link a connection.
func (k *link) setConn(c *tcp.Conn) {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.conn, k.accepting = c, true
}

// reset removes the link's connection, discards all queued data and makes Send fail. It reports
// whether any data was queued.
func (k *link) reset() (discarded bool) {
	k.mu.Lock()
	defer k.mu.Unlock()
	discarded = k.queuedBytes > 0
	k.conn, k.accepting = nil, false
	k.queue, k.copyBuf = nil, nil
	k.setQueuedBytes(0)
	k.writerActive = false
	return discarded
}

// maintainLink dials, writes and redials a shared link until the mesh closes. It sets connected while
// the link has a connection.
func (m *Mesh) maintainLink(k *link, connected *atomic.Bool) {
	// The ID of the last connected remote process, or 0 once it is known to be dead.
	var process uint64
	for wait := time.Duration(0); ; wait = redialBackoff.Next(wait) {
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
			connected.Store(true)
			self.OnConnect(k.node)
			k.writeLoop(c, nil)
			connected.Store(false)
			k.reset()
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
		// Only the shared consensus link and the most likely address report to the Host, so that
		// each event is reported once and a stale address causes no false report.
		reports := i == 0 && k.remote == nil && k.channel == replicate.ChannelConsensus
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
		case remote.NodeOutdated && err == nil:
			err = fmt.Errorf("the peer reports that this node %w", ErrOutdated)
		case remote.RejectionReason != "":
			err = fmt.Errorf("the peer rejected this node: %.512s", remote.RejectionReason)
		case errors.Is(err, ErrRemoved), errors.Is(err, ErrOutdated):
			// The error concerns the remote node. Unwrap it, because OnRejected would apply it to the local node.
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
	self, err = m.withFreshCert(self)
	if err != nil {
		return nil, remote, err
	}
	c, err = tcp.Dial(ctx, m.Network, addr, self.tlsConfig(alpnPeer))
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
