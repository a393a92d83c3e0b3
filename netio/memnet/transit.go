package memnet

import (
	"bytes"
	"context"
	"net/netip"
	"time"
)

// RetransmitInterval is how often TCP tries to send through a black hole.
const RetransmitInterval = 200 * time.Millisecond

// A limited link carries TCP in segments that take 5 ms, within these sizes. Small segments share the link
// fairly, and large segments make a test cheap.
const segmentsPerSecond, minSegmentBytes, maxSegmentBytes = 200, 1460, 64 << 10

// A segment is TCP data in flight, the end of the stream, or a reset.
type segment struct {
	data           []byte
	isEnd, isReset bool
	arrival        time.Time
}

// A transit holds the output of a tcpConn until it has crossed a Link. It stays empty without a link.
type transit struct {
	unsent                 bytes.Buffer
	unsentEnd, unsentReset bool
	isPaused               bool // a timer will continue the transmission
	inFlight               []segment
	inFlightBytes          int
	hasEnd                 bool // the end of the stream is unsent or in flight
}

// awaitHandshake blocks for the round trip of a TCP handshake with server.
func (n *Network) awaitHandshake(ctx context.Context, server netip.AddrPort) error {
	for {
		request := n.findPath(netip.AddrPort{}, server, false).currentShape()
		response := n.findPath(server, netip.AddrPort{}, true).currentShape()
		wait := request.Delay + response.Delay
		isLost := request.BlackHole || response.BlackHole
		if isLost {
			wait = RetransmitInterval
		}
		if wait == 0 {
			return nil
		}
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(wait):
		}
		if !isLost {
			return nil
		}
	}
}

// path returns the path of c's output, or nil. Links are never removed, so a path never becomes nil.
func (c *tcpConn) path() *path { return c.network.findPath(c.addr, c.peer.addr, c.isServer) }

// sendEnd sends the end of the stream after the data. Like the methods below, it needs the mutex.
func (c *tcpConn) sendEnd() {
	if c.path() != nil && !c.writeClosed {
		c.output.hasEnd = true
		c.output.unsentEnd = true
	}
	c.writeClosed = true
	c.transmit()
	c.peer.notifyInput()
}

// sendReset sends a reset in place of the unsent output.
func (c *tcpConn) sendReset() {
	if c.path() == nil {
		c.peer.receiveReset()
		return
	}
	c.discardUnsent()
	c.output.unsentReset = true
	c.transmit()
}

func (c *tcpConn) discardUnsent() {
	c.output.unsent = bytes.Buffer{}
	c.output.unsentEnd = false
}

// hasReceivedEnd reports whether the end of the stream follows c.input.
func (c *tcpConn) hasReceivedEnd() bool { return c.peer.writeClosed && !c.peer.output.hasEnd }

// transmit sends as much of the unsent output as the link and the peer's receive buffer allow.
func (c *tcpConn) transmit() {
	out := &c.output
	for !out.isPaused && (out.unsent.Len() > 0 || out.unsentEnd || out.unsentReset) {
		path := c.path()
		shape := path.currentShape()
		if shape.BlackHole {
			c.pause(RetransmitInterval)
			return
		}
		size := c.peer.readBufferBytes - c.peer.input.Len()
		if shape.BytesPerSecond > 0 {
			size = min(size, max(shape.BytesPerSecond/segmentsPerSecond, minSegmentBytes), maxSegmentBytes)
		}
		var next segment
		switch {
		case out.unsent.Len() == 0:
			next = segment{isEnd: out.unsentEnd, isReset: out.unsentReset}
			out.unsentEnd, out.unsentReset = false, false
		case size <= 0:
			return // the peer's next read continues the transmission
		default:
			next.data = bytes.Clone(out.unsent.Next(size))
		}
		wait := path.send(len(next.data))
		if wait > 0 {
			c.pause(wait)
		}
		c.launch(next, wait+shape.Delay)
	}
}

// pause suspends the transmission for d.
func (c *tcpConn) pause(d time.Duration) {
	c.output.isPaused = true
	time.AfterFunc(d, func() {
		c.state.Lock()
		defer c.state.Unlock()
		c.output.isPaused = false
		c.transmit()
	})
}

// launch lets s arrive after delay, but not before the earlier segments.
func (c *tcpConn) launch(s segment, delay time.Duration) {
	s.arrival = time.Now().Add(delay)
	c.output.inFlight = append(c.output.inFlight, s)
	c.output.inFlightBytes += len(s.data)
	if delay == 0 {
		c.deliverArrived()
		return
	}
	time.AfterFunc(delay, func() { c.state.update(c.deliverArrived) })
}

// deliverArrived passes the segments that have crossed the link to the peer.
func (c *tcpConn) deliverArrived() {
	out := &c.output
	for len(out.inFlight) > 0 && hasPassed(out.inFlight[0].arrival) {
		s := out.inFlight[0]
		out.inFlight[0] = segment{}
		out.inFlight = out.inFlight[1:]
		out.inFlightBytes -= len(s.data)
		switch {
		case s.isReset:
			c.peer.receiveReset()
		case s.isEnd:
			out.hasEnd = false
		case c.peer.closed:
			c.peer.sendReset()
		default:
			c.peer.input.Write(s.data)
		}
		c.peer.notifyInput()
	}
}
