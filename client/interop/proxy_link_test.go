package interop

import (
	"math/rand/v2"
	"slices"
	"sync"
	"time"
)

const (
	// maxReorderDepth is the maximum number of datagrams that overtake a held datagram. QUIC
	// declares a packet lost once the third packet after it is acknowledged (RFC 9002, section
	// 6.1.1), so this depth covers both sides of that threshold.
	maxReorderDepth = 5
	// reorderHold is the maximum time that a datagram is held for reordering.
	reorderHold = 20 * time.Millisecond
	// maxCorruptBits is the maximum number of bit flips in a corrupted datagram. The number is
	// always odd, so the flips cannot cancel out.
	maxCorruptBits = 3
)

// A link applies faults to one direction of one client's traffic. Its datagrams come from a single
// socket reader, except briefly during a rebind. They are sent from that goroutine or from timers.
type link struct {
	proxy *Proxy
	way   *directionState
	send  func([]byte) error // must not retain the bytes; called with mu held to preserve order

	mu      sync.Mutex
	rand    *rand.Rand      // guarded by mu
	held    []*heldDatagram // held for reordering, in arrival order; guarded by mu
	delayed [][]byte        // delayed, oldest first; a timer runs for each; guarded by mu
	closed  bool            // guarded by mu
}

// A heldDatagram is a datagram that is held for reordering. It stays in link.held until it is
// released.
type heldDatagram struct {
	datagram  []byte
	remaining int // number of datagrams that have yet to overtake it
	stop      func() bool
}

func newLink(p *Proxy, d Direction, send func([]byte) error) *link {
	return &link{proxy: p, way: &p.directions[d], send: send, rand: rand.New(rand.NewPCG(p.config.Rand.Uint64(), p.config.Rand.Uint64()))}
}

// A randomDraw holds all random values for one datagram. The same number of values is always drawn,
// so changing the faults does not affect the values of later datagrams.
type randomDraw struct {
	loss, corrupt, duplicate, reorder float64
	depth                             int // 1..maxReorderDepth
	bits                              [maxCorruptBits]uint64
	flips                             int // number of bit flips: 1 or maxCorruptBits
}

func (l *link) draw() randomDraw {
	f := randomDraw{loss: l.rand.Float64(), corrupt: l.rand.Float64(), duplicate: l.rand.Float64(), reorder: l.rand.Float64()}
	small := l.rand.Uint64()
	f.depth = 1 + int(small>>32%maxReorderDepth)
	f.flips = 1 + int(small&1)*(maxCorruptBits-1)
	for i := range f.bits {
		f.bits[i] = l.rand.Uint64()
	}
	return f
}

// countReceived counts a datagram.
func (c *counters) countReceived(b []byte) {
	c.datagrams.Add(1)
	c.bytes.Add(uint64(len(b)))
	if isInitial(b) {
		c.initials.Add(1)
	}
}

// isInitial reports whether a datagram begins with an Initial packet of QUIC version 1 (RFC 9000, section 17.2.2).
func isInitial(b []byte) bool {
	return len(b) >= 5 && b[0]&0xf0 == 0xc0 && b[1] == 0 && b[2] == 0 && b[3] == 0 && b[4] == 1
}

// receive applies the current faults to a datagram from the socket. It does not retain b.
func (l *link) receive(b []byte) {
	faults := l.way.faults.Load()
	blocked := l.way.blocked.Load()
	c := &l.way.counts
	l.mu.Lock()
	defer l.mu.Unlock()
	fate := l.draw()
	c.countReceived(b)
	switch {
	case blocked:
		c.blocked.Add(1)
		return
	case faults.MaxBytes > 0 && len(b) > faults.MaxBytes:
		c.tooLarge.Add(1)
		return
	case fate.loss < faults.Loss:
		c.lost.Add(1)
		return
	}
	if fate.corrupt < faults.Corrupt && len(b) > 0 {
		c.corrupted.Add(1)
		flip(b, fate.bits[:fate.flips])
	}
	duplicate := fate.duplicate < faults.Duplicate
	if duplicate {
		// Count it first, so that the counters cannot balance before the duplicate is sent.
		c.duplicated.Add(1)
	}
	if fate.reorder < faults.Reorder {
		l.holdForReorder(b, fate.depth)
	} else {
		l.pass(b, faults.Delay)
	}
	if duplicate {
		l.pass(b, faults.Delay)
	}
}

// flip inverts one bit of b for each element of bits.
func flip(b []byte, bits []uint64) {
	for _, bit := range bits {
		bit %= uint64(8 * len(b))
		b[bit/8] ^= 1 << (bit % 8)
	}
}

// pass forwards a datagram, followed by any held datagrams for which it was the last to overtake.
func (l *link) pass(b []byte, delay time.Duration) {
	l.forward(b, delay)
	for _, a := range slices.Clone(l.held) {
		if a.remaining--; a.remaining == 0 {
			a.stop()
			l.release(a, delay)
		}
	}
}

// holdForReorder holds a datagram until depth others have overtaken it or reorderHold has passed.
func (l *link) holdForReorder(b []byte, depth int) {
	l.proxy.held.Add(1)
	l.way.counts.reordered.Add(1)
	a := &heldDatagram{datagram: slices.Clone(b), remaining: depth}
	l.held = append(l.held, a)
	a.stop = l.proxy.config.AfterFunc(reorderHold, func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		l.release(a, l.way.faults.Load().Delay)
	})
}

// release forwards a held datagram, unless it was already released.
func (l *link) release(a *heldDatagram, delay time.Duration) {
	i := slices.Index(l.held, a)
	if i < 0 {
		return
	}
	l.held = slices.Delete(l.held, i, i+1)
	l.proxy.held.Add(-1)
	l.forward(a.datagram, delay)
}

// forward sends a datagram after the given delay. It never overtakes an earlier delayed datagram.
func (l *link) forward(b []byte, delay time.Duration) {
	if delay == 0 && len(l.delayed) == 0 {
		l.write(b)
		return
	}
	l.proxy.held.Add(1)
	l.way.counts.delayed.Add(1)
	l.delayed = append(l.delayed, slices.Clone(b))
	l.proxy.config.AfterFunc(delay, l.releaseOldest)
}

// releaseOldest sends the oldest delayed datagram. It is called once per delayed datagram.
func (l *link) releaseOldest() {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.closed {
		return
	}
	b := l.delayed[0]
	l.delayed = l.delayed[1:]
	l.proxy.held.Add(-1)
	l.write(b)
}

func (l *link) write(b []byte) {
	if err := l.send(b); err != nil {
		l.way.counts.unsent.Add(1)
		return
	}
	l.way.counts.sent.Add(1)
	l.way.counts.sentSize.Add(uint64(len(b)))
}

// close discards all held and delayed datagrams. Pending timers then have no effect.
func (l *link) close() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.closed = true
	for _, a := range l.held {
		a.stop()
	}
	held := len(l.held) + len(l.delayed)
	l.proxy.held.Add(-int64(held))
	l.way.counts.unsent.Add(uint64(held))
	l.held, l.delayed = nil, nil
}
