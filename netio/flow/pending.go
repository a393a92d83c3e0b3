package flow

import (
	"net/netip"
	"sync"
	"time"

	"felix/core/intrusive"
)

const (
	// evictionInterval is the average time between evictions that PendingConns.AcceptDelay aims for.
	// At 5,000 connections per second, a full accept queue of 4,096 connections drains within 1 s.
	evictionInterval = 200 * time.Microsecond
	// maxAcceptDelay limits the result of PendingConns.AcceptDelay.
	maxAcceptDelay = 100 * time.Millisecond
)

// A Stage is a step of a handshake. The user of a PendingConns defines the stages.
type Stage uint8

// PendingConns limits the connections of a listener that have not authenticated yet. At a limit, a
// new connection evicts an older connection, so that silent connections cannot lock out clients.
//
// The connections are grouped by source address and stage, and the victim is the oldest connection
// of the largest group. A flood therefore evicts its own connections, even if it has the same
// address as a legitimate client: the client leaves the flood's group with its next step. Always
// evicting from the earliest stage would not work, because a flood that completes its handshakes
// would then evict every new client.
//
// The zero value is ready for use. It is safe for concurrent use.
type PendingConns struct {
	// OnEvict, if not nil, is called with the address of each evicted connection, without a lock
	// held. It must be set before the first call of Add.
	OnEvict func(addr netip.Addr)

	mu      sync.Mutex
	sources map[netip.Addr]*pendingSource // has no entries without connections
	count   int                           // connections that were not evicted
	closing int                           // evicted connections that have not ended yet
	lastSeq uint64
}

// A pendingSource holds the connections from one address.
type pendingSource struct {
	byStage        map[Stage]*intrusive.List[PendingConn] // in the order of reaching the stage
	count, closing int
}

// A PendingConn is a connection in a PendingConns.
type PendingConn struct {
	set     *PendingConns
	addr    netip.Addr
	arrived time.Duration
	seq     uint64 // order of arrival

	// The remaining fields are guarded by set.mu.
	stage            Stage
	link             intrusive.Link[PendingConn]
	close            func()
	evicted, removed bool
}

// SourceKey returns the key for limits per source address: an IPv4 address, or the /64 network of an
// IPv6 address, because a single customer usually controls a whole /64.
func SourceKey(ip netip.Addr) netip.Addr {
	ip = ip.Unmap()
	if ip.Is4() || ip.IsLoopback() {
		return ip
	}
	return netip.PrefixFrom(ip, 64).Masked().Addr()
}

// Add registers a connection from addr. If there are already limit connections, or sourceLimit
// connections from addr, it evicts one of them and returns true. Both limits must be positive. The
// caller must call SetCloser as soon as it can close the connection, and Remove eventually.
func (p *PendingConns) Add(
	addr netip.Addr, stage Stage, now time.Duration, limit, sourceLimit int,
) (c *PendingConn, evicted bool) {
	p.mu.Lock()
	if p.sources == nil {
		p.sources = make(map[netip.Addr]*pendingSource)
	}
	source := p.sources[addr]
	if source == nil {
		source = &pendingSource{byStage: make(map[Stage]*intrusive.List[PendingConn])}
		p.sources[addr] = source
	}
	var victim *PendingConn
	if source.count >= sourceLimit {
		victim = source.largestGroup(nil, nil).Front()
	} else if p.count >= limit {
		victim = p.chooseVictim(nil)
	}
	closeVictim := p.evict(victim)
	p.lastSeq++
	c = &PendingConn{set: p, addr: addr, arrived: now, seq: p.lastSeq, stage: stage}
	source.link(c)
	source.count++
	p.count++
	p.mu.Unlock()
	closeVictim()
	return c, victim != nil
}

// Evict evicts one connection whose stage is eligible, to free a resource other than a place in p.
// It returns false if there is no such connection.
func (p *PendingConns) Evict(eligible func(Stage) bool) bool {
	p.mu.Lock()
	victim := p.chooseVictim(eligible)
	closeVictim := p.evict(victim)
	p.mu.Unlock()
	closeVictim()
	return victim != nil
}

// AcceptDelay returns how long a TCP listener should pause before it accepts another connection.
// The pause gives each connection time to take its first step, however fast a flood reconnects. It
// is zero unless there are limit connections, and at most 100 ms.
func (p *PendingConns) AcceptDelay(now time.Duration, limit int) time.Duration {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.count < limit {
		return 0
	}
	minAge := min(time.Duration(limit)*evictionInterval, maxAcceptDelay)
	age := max(now-p.chooseVictim(nil).arrived, 0)
	return max(minAge-age, 0)
}

// Len returns the number of connections that have been neither evicted nor removed.
func (p *PendingConns) Len() int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.count
}

// Closing returns the number of connections that were evicted but have not been removed, in total
// and from addr.
func (p *PendingConns) Closing(addr netip.Addr) (total, fromAddr int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if source := p.sources[addr]; source != nil {
		fromAddr = source.closing
	}
	return p.closing, fromAddr
}

// chooseVictim returns the oldest connection of the largest group, or nil if there is none. A nil
// eligible allows all stages.
func (p *PendingConns) chooseVictim(eligible func(Stage) bool) *PendingConn {
	var largest *intrusive.List[PendingConn]
	for _, source := range p.sources {
		largest = source.largestGroup(largest, eligible)
	}
	if largest == nil {
		return nil
	}
	return largest.Front()
}

// largestGroup returns the largest among best, which may be nil, and the source's eligible groups.
// A tie goes to the group whose first connection is older.
func (s *pendingSource) largestGroup(
	best *intrusive.List[PendingConn], eligible func(Stage) bool,
) *intrusive.List[PendingConn] {
	firstSeq := func(group *intrusive.List[PendingConn]) uint64 { return group.Front().seq }
	for stage, group := range s.byStage {
		if group.Len() == 0 || eligible != nil && !eligible(stage) {
			continue
		}
		if best == nil || group.Len() > best.Len() || group.Len() == best.Len() && firstSeq(group) < firstSeq(best) {
			best = group
		}
	}
	return best
}

// link appends c to the group of its stage.
func (s *pendingSource) link(c *PendingConn) {
	if s.byStage[c.stage] == nil {
		s.byStage[c.stage] = new(intrusive.List[PendingConn])
	}
	s.byStage[c.stage].PushBack(c, &c.link)
}

// evict marks c, which may be nil, as evicted. It returns a function that the caller must call
// after it has released p.mu.
func (p *PendingConns) evict(c *PendingConn) (closeConn func()) {
	if c == nil {
		return func() {}
	}
	source := p.sources[c.addr]
	source.byStage[c.stage].Remove(&c.link)
	c.evicted = true
	source.count--
	source.closing++
	p.count--
	p.closing++
	closer := c.close
	return func() {
		if closer != nil { // otherwise SetCloser closes the connection
			closer()
		}
		if p.OnEvict != nil {
			p.OnEvict(c.addr)
		}
	}
}

// SetCloser sets the function that closes the connection when it is evicted, and calls it if that
// has already happened. The function must not wait for the network.
func (c *PendingConn) SetCloser(closeConn func()) {
	c.set.mu.Lock()
	c.close = closeConn
	evicted := c.evicted
	c.set.mu.Unlock()
	if evicted {
		closeConn()
	}
}

// Advance records that the connection has reached a later stage. It ignores earlier stages.
func (c *PendingConn) Advance(stage Stage) {
	c.set.mu.Lock()
	defer c.set.mu.Unlock()
	if c.evicted || c.removed || stage <= c.stage {
		return
	}
	source := c.set.sources[c.addr]
	source.byStage[c.stage].Remove(&c.link)
	c.stage = stage
	source.link(c)
}

// Remove unregisters a connection that has authenticated or ended. It is idempotent.
func (c *PendingConn) Remove() {
	p := c.set
	p.mu.Lock()
	defer p.mu.Unlock()
	if c.removed {
		return
	}
	c.removed = true
	source := p.sources[c.addr]
	if c.evicted {
		source.closing--
		p.closing--
	} else {
		source.byStage[c.stage].Remove(&c.link)
		source.count--
		p.count--
	}
	if source.count == 0 && source.closing == 0 {
		delete(p.sources, c.addr)
	}
}
