package udp

import (
	"errors"
	"net"
	"os"
	"sync"
	"syscall"
	"time"
	"unsafe"

	"golang.org/x/net/ipv4"
	"golang.org/x/sys/unix"

	"felix/netio/traffic"
)

const (
	// groBatchSize is the number of messages that one recvmmsg call can return when generic receive
	// offload (GRO) is enabled. groBufferBytes fits the largest message, because the 16-bit UDP
	// length field also limits coalesced messages. See "Decisions" in doc.go.
	groBatchSize   = 4
	groBufferBytes = 64 << 10

	// Without GRO, each message is a single datagram, so a call reads more and smaller messages.
	nonGROBatchSize   = 8
	nonGROBufferBytes = MaxDatagramBytes

	// controlBytes is the buffer size for the control messages of one message. They need at most 72
	// bytes for IPv4 and IPv6 packet info, 48 for the traffic classes, and 24 for the segment size.
	controlBytes = 256

	// maxOOBBytes limits the control messages passed to the caller. It equals the size of quic-go's
	// OOB buffer.
	maxOOBBytes = 128

	// lowMemoryBackoff is how long the reader sleeps after the kernel reports that it is out of
	// memory. Packets wait in the socket buffer meanwhile.
	lowMemoryBackoff = time.Millisecond
)

// A reader is the receiving half of a Conn. It reads batches of messages from the kernel into its
// own buffers, and splits them into datagrams for the caller.
type reader struct {
	mu sync.Mutex // held during a read; guards all fields below

	onFirstRead func() // see Conn.OnFirstRead

	msgs        []mmsghdr // argument of recvmmsg; points into the slices below
	iovs        []unix.Iovec
	senderAddrs []unix.RawSockaddrInet6 // large enough for IPv4 and IPv6
	data        []byte                  // bufferBytes for each message
	bufferBytes int                     // size of one message's buffer
	controlBufs []byte                  // controlBytes for each message

	// msgCount is the number of messages that the last recvmmsg call returned, and nextMsg is the
	// index of the first unprocessed message.
	msgCount, nextMsg int
	unreadDatagrams   []byte // undelivered datagrams of the current message
	segmentBytes      int    // size of each datagram in unreadDatagrams; the last may be shorter
	oob               [maxOOBBytes]byte
	oobLen            int
	sender            *net.UDPAddr // sender of the current message

	// receiveCallback is passed to RawConn.Read. It is created once to avoid allocations.
	receiveCallback func(fd uintptr) bool
	errno           syscall.Errno
	addrs           addrCache
	singleMsg       [1]ipv4.Message // scratch space for ReadMsgUDP
	singleBuf       [1][]byte
}

// init allocates the buffers for reading batch messages at a time, with bufferBytes bytes per
// message.
func (r *reader) init(c *Conn, batch, bufferBytes int) {
	r.bufferBytes = bufferBytes
	r.msgs = make([]mmsghdr, batch)
	r.iovs = make([]unix.Iovec, batch)
	r.senderAddrs = make([]unix.RawSockaddrInet6, batch)
	r.data = make([]byte, batch*bufferBytes)
	r.controlBufs = make([]byte, batch*controlBytes)
	for i := range r.msgs {
		r.iovs[i].Base = &r.data[i*bufferBytes]
		r.iovs[i].SetLen(bufferBytes)
		h := &r.msgs[i].hdr
		h.Name = (*byte)(unsafe.Pointer(&r.senderAddrs[i]))
		h.Iov = &r.iovs[i]
		h.SetIovlen(1)
		h.Control = &r.controlBufs[i*controlBytes]
	}
	r.receiveCallback = func(fd uintptr) bool {
		for i := range r.msgs {
			h := &r.msgs[i].hdr
			h.Namelen = unix.SizeofSockaddrInet6
			h.SetControllen(controlBytes)
		}
		r.msgCount, r.errno = c.syscalls.recvmmsg(fd, r.msgs)
		return r.errno != unix.EAGAIN
	}
}

// ReadBatch blocks until datagrams arrive, stores one datagram in each of up to len(ms) messages,
// and returns their number. It sets N, NN, Addr and the contents of Buffers[0] and OOB. If a
// datagram does not fit in Buffers[0], that buffer is replaced. Addr is shared by all packets from
// a peer and must not be modified. flags is ignored.
//
// ReadBatch returns either at least one datagram or an error, and it retries transient errors
// itself. Otherwise quic-go would process the messages of the previous read a second time.
func (c *Conn) ReadBatch(ms []ipv4.Message, flags int) (int, error) {
	if len(ms) == 0 {
		return 0, errors.New("udp: ReadBatch: empty message slice")
	}
	c.reader.mu.Lock()
	defer c.reader.mu.Unlock()
	if f := c.reader.onFirstRead; f != nil {
		c.reader.onFirstRead = nil
		f()
	}
	return c.readBatch(ms)
}

// OnFirstRead makes the first ReadBatch call f. quic-go reads a socket from a single goroutine, so f can pin that
// goroutine. OnFirstRead must precede all reads.
func (c *Conn) OnFirstRead(f func()) { c.reader.onFirstRead = f }

// readBatch implements ReadBatch. The caller holds c.reader.mu.
func (c *Conn) readBatch(ms []ipv4.Message) (int, error) {
	for {
		if n := c.copyBufferedDatagrams(ms); n > 0 {
			return n, nil
		}
		if n := c.drainInbox(ms); n > 0 {
			return n, nil
		}
		if err := c.receiveBatch(); err != nil {
			return 0, err
		}
	}
}

// copyBufferedDatagrams moves buffered datagrams into ms and returns their number. It forwards
// datagrams that belong to another member of the shared port to that member's inbox.
func (c *Conn) copyBufferedDatagrams(ms []ipv4.Message) int {
	r := &c.reader
	n, bytes := 0, 0
	for n < len(ms) {
		if len(r.unreadDatagrams) == 0 && !c.advanceMessage() {
			break
		}
		p := r.unreadDatagrams[:min(r.segmentBytes, len(r.unreadDatagrams))]
		r.unreadDatagrams = r.unreadDatagrams[len(p):]
		if len(p) > MaxDatagramBytes {
			c.receiveCounts.truncated.Add(1)
			continue
		}
		if c.portGroup != nil {
			if owner := c.portGroup.ownerOf(c, p); owner != c {
				if owner.inbox.push(owner.udp, p, r.oob[:r.oobLen], r.sender) {
					c.receiveCounts.forwardedOut.Add(1)
				} else {
					c.receiveCounts.forwardDropped.Add(1)
				}
				continue
			}
		}
		fillMessage(&ms[n], p, r.oob[:r.oobLen], r.sender)
		n++
		bytes += len(p)
	}
	if n > 0 {
		c.receiveCounts.packets.Add(uint64(n))
		traffic.Count(&c.receiveCounts.bytes, uint64(bytes))
	}
	return n
}

// fillMessage copies the datagram p, its control messages and its sender into m.
func fillMessage(m *ipv4.Message, p, oob []byte, from *net.UDPAddr) {
	if len(p) > len(m.Buffers[0]) {
		// quic-go keeps its own reference to its pooled buffer and releases that. The replacement
		// is garbage collected after the packet has been processed.
		m.Buffers[0] = make([]byte, len(p))
	}
	m.N = copy(m.Buffers[0], p)
	m.NN = 0
	m.Flags = 0
	if len(oob) <= len(m.OOB) {
		m.NN = copy(m.OOB, oob)
	} else {
		m.Flags = unix.MSG_CTRUNC
	}
	m.Addr = from
}

// advanceMessage makes the next valid, non-empty message of the batch the current message. It
// returns false if the batch is exhausted.
func (c *Conn) advanceMessage() bool {
	r := &c.reader
	for r.nextMsg < r.msgCount {
		i := r.nextMsg
		r.nextMsg++
		m := &r.msgs[i]
		n := int(m.len)
		if m.hdr.Flags&(unix.MSG_TRUNC|unix.MSG_CTRUNC) != 0 {
			// Drop the message. Without its control messages, a coalesced message would look like a
			// single datagram.
			c.receiveCounts.truncated.Add(1)
			continue
		}
		if n == 0 {
			continue // Empty datagrams are valid UDP but meaningless to QUIC.
		}
		from := r.addrs.lookup(&r.senderAddrs[i])
		if from == nil {
			continue // The sender is neither IPv4 nor IPv6.
		}
		size, oob := parseReceivedControl(r.oob[:0], r.controlBufs[i*controlBytes:][:m.hdr.Controllen])
		r.oobLen = len(oob)
		r.sender = from
		r.unreadDatagrams = r.data[i*r.bufferBytes:][:n]
		r.segmentBytes = n
		if size > 0 && size < n {
			r.segmentBytes = size
			c.receiveCounts.coalescedMessages.Add(1)
		}
		return true
	}
	return false
}

// receiveBatch blocks until it has read a new batch of messages from the kernel. It also returns
// nil, with an empty batch, if another member has forwarded datagrams to the inbox.
func (c *Conn) receiveBatch() error {
	r := &c.reader
	for {
		r.msgCount, r.nextMsg = 0, 0
		if err := c.raw.Read(r.receiveCallback); err != nil {
			if errors.Is(err, os.ErrDeadlineExceeded) && c.inbox.hasDatagrams() {
				return nil
			}
			return c.opError("read", nil, err)
		}
		switch {
		case r.errno == 0:
			c.receiveCounts.readCalls.Add(1)
			return nil
		case isTransientReadError(r.errno):
			c.receiveCounts.errs.Add(1)
			if r.errno == unix.ENOBUFS || r.errno == unix.ENOMEM {
				c.syscalls.sleep(lowMemoryBackoff)
			}
		default:
			return c.opError("read", nil, os.NewSyscallError("recvmmsg", r.errno))
		}
	}
}

// isTransientReadError reports whether a read can be retried after errno. This is true for memory
// shortages, and for asynchronous errors caused by earlier sends, which the kernel reports only
// once.
func isTransientReadError(errno syscall.Errno) bool {
	switch errno {
	case unix.ECONNREFUSED, unix.ECONNRESET, unix.EHOSTUNREACH, unix.EHOSTDOWN, unix.ENETUNREACH, unix.ENETDOWN,
		unix.EMSGSIZE, unix.EPROTO, unix.ENOPROTOOPT, unix.EOPNOTSUPP, unix.EACCES, unix.ETIMEDOUT,
		unix.ENOBUFS, unix.ENOMEM:
		return true
	}
	return false
}

// ReadMsgUDP reads one datagram. If it does not fit in b, the excess is discarded and flags
// includes MSG_TRUNC, as with any UDP socket. The returned address must not be modified. quic-go
// uses ReadBatch instead.
func (c *Conn) ReadMsgUDP(b, oob []byte) (n, oobn, flags int, addr *net.UDPAddr, err error) {
	r := &c.reader
	r.mu.Lock()
	defer r.mu.Unlock()
	r.singleBuf[0] = b
	r.singleMsg[0] = ipv4.Message{Buffers: r.singleBuf[:], OOB: oob}
	defer func() { // Do not retain the caller's buffers.
		r.singleBuf[0] = nil
		r.singleMsg[0] = ipv4.Message{}
	}()
	if _, err := c.readBatch(r.singleMsg[:]); err != nil {
		return 0, 0, 0, nil, err
	}
	m := &r.singleMsg[0]
	flags = m.Flags
	if m.N > len(b) {
		flags |= unix.MSG_TRUNC
	}
	return copy(b, m.Buffers[0][:m.N]), m.NN, flags, m.Addr.(*net.UDPAddr), nil
}

// ReadFrom is ReadMsgUDP without control messages.
func (c *Conn) ReadFrom(b []byte) (int, net.Addr, error) {
	n, _, _, addr, err := c.ReadMsgUDP(b, nil)
	if err != nil {
		return 0, nil, err
	}
	return n, addr, nil
}
