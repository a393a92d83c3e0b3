package client

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"math/bits"
	"slices"
	"time"

	"felix/netio/wire"
)

// This file decides which nodes of a cluster the client avoids. avoid.go moves the requests.
//
// An overdue response only makes its node a suspect, because backpressure, a quota or a slow handler may explain it.
// The client then probes the suspect and some other nodes, the witnesses. A probe is a topology request on a control
// stream, so it does not wait for other requests, and its response lists the nodes that clients should use.
//
//	the witnesses  the suspect's probes        verdict
//	list it        are about as fast as theirs  none
//	list it        are much slower, or lost     pathBroken
//	omit it        have responses               nodeOmitted
//	omit it        have none for deadAfter      its connections are closed
//	disagree       (any)                        none; a partial partition separates two brokers

const (
	// checkInterval is the time between two checks, and idleCheckInterval replaces it while there is no traffic.
	checkInterval, idleCheckInterval = 50 * time.Millisecond, 200 * time.Millisecond
	// allowedRoundTrips is added to each limit on a response time. A request on a new TCP stream needs that many.
	allowedRoundTrips = 4
	// suspicionPeriod is how long a node remains a suspect after its last overdue response.
	suspicionPeriod = 500 * time.Millisecond
	// Each check sends probes during the first fastProbePeriod of a suspicion, which covers the time that the cluster
	// needs for its own verdict. Later probes are slowProbeInterval apart.
	fastProbePeriod, slowProbeInterval = 2 * time.Second, 250 * time.Millisecond
	// probeTimeout ends a probe, so that the next probe uses a new stream instead of waiting for TCP's backoff.
	probeTimeout = 2 * time.Second
	// maxWitnesses limits the nodes that are probed in addition to the suspects.
	maxWitnesses = 3
	// minSuspicion is the age of a suspicion before it can lead to nodeOmitted. The cluster also omits a node that is
	// shutting down, which normally completes its requests within this time.
	minSuspicion = 300 * time.Millisecond
	// A probe is late after lateProbeDelay. A path is broken when its probes have been late for maxLateness in total,
	// which is more than one retransmission by TCP causes.
	lateProbeDelay, maxLateness = 100 * time.Millisecond, 300 * time.Millisecond
	// progressBytes excuses late probes. A path is busy, not broken, if it delivers this much to the client in the
	// meantime, or moves a backlog of this size to the broker.
	progressBytes = 16 << 10
	// recoveryProbes is the number of consecutive timely probes that ends pathBroken. A path that loses a quarter of its
	// packets passes with a probability of 0.3 %.
	recoveryProbes = 20
	// deadAfter is the silence after which the connections to an omitted node are closed.
	deadAfter = time.Second
)

var errNodeUnreachable = errors.New("broker is not responding and is unreachable from another node of its cluster")

// A verdict is the reason for avoiding a node.
type verdict string

const (
	nodeUsable  verdict = ""
	pathBroken  verdict = "it responds to this client much later than the other brokers"
	nodeOmitted verdict = "the other brokers no longer advertise it"
)

// A nodeMonitor watches the nodes of a cluster. Its state belongs to the goroutine of run, and all of its times are on
// the client clock.
type nodeMonitor struct {
	client       *Client
	nodes        map[string]*watchedNode // the nodes that are in the topology or have a connection
	now          time.Duration           // time of the current check
	nextProbesAt time.Duration           // at the slow rate
}

// A watchedNode is the monitor's state for one node.
type watchedNode struct {
	name    string
	verdict verdict
	nodeSample

	overdueChecks          int // during the current suspicion; 0 if there is none
	suspectedAt, overdueAt time.Duration
	deliveryHistory        uint16        // a bit for each recent check that saw deliveries; bit 0 is the latest
	silentFor              time.Duration // time as a suspect without any data from the node
	omittedFor             time.Duration // time for which the witnesses have omitted the node
	lateness               time.Duration // see maxLateness
	bytesWhileLate         uint64        // see progressBytes
	timelyProbes           int           // see recoveryProbes

	pendingProbe chan probeResult // capacity 1; nil unless a probe is in flight
	probeSentAt  time.Duration
	probesPause  bool // the latest probe was sent because deliveries have stopped
	lastProbe    probeResult
}

// A nodeSample holds the observations of one check.
type nodeSample struct {
	brokers        []*remoteBroker
	addr           string // from the topology; empty if the node is not in it
	liveConn       *conn  // nil if there is none; an overdue connection is preferred
	hasConn        bool   // streams to the node may be open
	isOverdue      bool
	isWaiting      bool
	hasDeliveries  bool
	isUploading    bool
	hasNewProbe    bool // lastProbe has changed
	reportsFailure bool // see conn.failureSuspected
	receivedBytes  uint64
}

// A probeResult is the outcome of a probe.
type probeResult struct {
	nodes            []string // nil after a failure
	endedAt, latency time.Duration
}

// run checks the nodes until the client closes.
func (m *nodeMonitor) run() {
	timer := time.NewTimer(checkInterval)
	defer timer.Stop()
	for {
		select {
		case <-timer.C:
			timer.Reset(m.check())
		case <-m.client.closing:
			return
		}
	}
}

// check updates and applies the verdicts without blocking, and returns the time until the next check.
func (m *nodeMonitor) check() time.Duration {
	m.now = m.client.elapsed()
	m.sample()
	interval := idleCheckInterval
	for _, n := range m.nodes {
		m.updateSuspicion(n)
		if n.isWaiting || n.receivedBytes > 0 || n.deliveryHistory != 0 || n.overdueChecks > 0 || n.isSuspect() {
			interval = checkInterval
		}
	}
	for _, n := range m.nodes {
		if n.isSuspect() {
			m.evaluate(n)
		}
	}
	m.applyVerdicts()
	m.sendProbes()
	return interval
}

func (m *nodeMonitor) node(name string) *watchedNode {
	if m.nodes[name] == nil {
		m.nodes[name] = &watchedNode{name: name}
	}
	return m.nodes[name]
}

// sample renews the nodeSample of every node.
func (m *nodeMonitor) sample() {
	for _, n := range m.nodes {
		n.nodeSample = nodeSample{brokers: n.brokers[:0]}
		select {
		case n.lastProbe = <-n.pendingProbe:
			n.pendingProbe = nil
			n.hasNewProbe = true
		default:
		}
	}
	for _, endpoint := range m.client.topology() {
		n := m.node(nodeNameOf(endpoint))
		n.addr = cmp.Or(n.addr, endpoint.Addr)
		m.client.addOwnerAtEntryAddr(endpoint)
	}
	for _, b := range m.client.brokers() {
		m.node(b.nodeName()).add(b, m.now)
	}
	maps.DeleteFunc(m.nodes, func(_ string, n *watchedNode) bool { return n.addr == "" && len(n.brokers) == 0 })
}

// addOwnerAtEntryAddr creates the shard owner for endpoint if the entry broker is connected to that address. Routes
// use this owner only after the entry broker has reconnected to another node. Creating it in advance lets the monitor
// apply verdicts to it, so that those routes do not lead to a node that the client is avoiding.
func (c *Client) addOwnerAtEntryAddr(endpoint wire.Broker) {
	entry := c.entryBroker.liveConn()
	if entry == nil || entry.remoteAddr != endpoint.Addr || entry.node != nodeNameOf(endpoint) {
		return
	}
	if b := c.brokerAt(endpoint.Addr); b != nil && b.nodeName() != entry.node {
		b.advertisedNode.Store(new(entry.node))
	}
}

// add includes one of the node's addresses in the sample.
func (s *nodeSample) add(b *remoteBroker, now time.Duration) {
	s.brokers = append(s.brokers, b)
	conn := b.conn.Load()
	if conn == nil || conn.abortCtx.Err() != nil {
		return
	}
	if s.liveConn != nil {
		shareRoundTrip(conn, s.liveConn)
	}
	wait, isWaiting := b.longestWait(conn, now)
	isOverdue := wait >= conn.overdueAfter()
	if !conn.retired.Load() && (s.liveConn == nil || isOverdue) {
		s.liveConn = conn
	}
	s.hasConn = true
	s.isUploading = isOverdue && b.isUploading() || s.isUploading
	s.isOverdue = s.isOverdue || isOverdue
	s.isWaiting = s.isWaiting || isWaiting
	s.hasDeliveries = conn.activity.hasDeliveries.Swap(false) || s.hasDeliveries
	s.reportsFailure = conn.failureSuspected.Swap(false) || s.reportsFailure
	s.receivedBytes += conn.activity.receivedBytes.Swap(0)
}

// isSuspect reports whether the node needs probes. A single overdue check is too common to justify them.
func (n *watchedNode) isSuspect() bool { return n.overdueChecks > 1 || n.verdict != nodeUsable }

// updateSuspicion starts, extends or ends the suspicion against n.
func (m *nodeMonitor) updateSuspicion(n *watchedNode) {
	// A subscriber has no pending requests. If steady deliveries stop for three checks, one probe takes their place.
	n.deliveryHistory <<= 1
	if n.hasDeliveries {
		n.deliveryHistory |= 1
	}
	hasPaused := bits.TrailingZeros16(n.deliveryHistory) >= 3 && bits.OnesCount16(n.deliveryHistory) >= 6
	if hasPaused && n.liveConn != nil {
		n.deliveryHistory = 0
		m.probe(n)
		n.probesPause = true
	}
	isProbeOverdue := n.probesPause && n.liveConn != nil && m.probeAge(n) >= n.liveConn.overdueAfter()
	switch {
	case n.isOverdue, isProbeOverdue, n.reportsFailure, n.hasConn && n.addr == "":
		if n.overdueChecks == 0 {
			n.suspectedAt = m.now
		}
		n.overdueAt = m.now
		n.overdueChecks++
		if n.reportsFailure {
			n.overdueChecks++ // One report justifies probes.
		}
	case m.now-n.overdueAt > suspicionPeriod:
		n.overdueChecks = 0
	}
	if !n.isSuspect() {
		n.silentFor, n.omittedFor, n.lateness = 0, 0, 0
	}
}

// probeAge returns the time for which a probe of n has been in flight, or 0.
func (m *nodeMonitor) probeAge(n *watchedNode) time.Duration {
	if n.pendingProbe == nil {
		return 0
	}
	return m.now - n.probeSentAt
}

// isWitness reports whether the last probe of n is usable as evidence. A node that lists no other node is itself
// partitioned.
func (m *nodeMonitor) isWitness(n *watchedNode) bool {
	isRecent := m.now-n.lastProbe.endedAt <= 2*slowProbeInterval+n.lastProbe.latency
	return n.verdict == nodeUsable && len(n.lastProbe.nodes) > 1 && isRecent
}

// countWitnesses returns how many witnesses list and omit the suspect, and the latency of the fastest witness.
func (m *nodeMonitor) countWitnesses(suspect *watchedNode) (listing, omitting int, latency time.Duration) {
	latency = probeTimeout
	for _, n := range m.nodes {
		if n == suspect || !m.isWitness(n) {
			continue
		}
		latency = min(latency, max(n.lastProbe.latency, m.probeAge(n)))
		if slices.Contains(n.lastProbe.nodes, suspect.name) {
			listing++
		} else {
			omitting++
		}
	}
	return listing, omitting, latency
}

// evaluate updates the verdict on a suspect. It measures periods in checks, so that a pause of the client's own process
// does not count against the node.
func (m *nodeMonitor) evaluate(n *watchedNode) {
	listing, omitting, witnessLatency := m.countWitnesses(n)
	n.silentFor += checkInterval
	if n.receivedBytes > 0 || n.isUploading {
		n.silentFor = 0
	}
	n.omittedFor += checkInterval
	if listing > 0 || omitting == 0 {
		n.omittedFor = 0
	}
	isOmitted := listing == 0 && omitting > 1 || n.omittedFor > secondOpinionTimeout
	canForward := listing > 0 && omitting == 0
	if n.liveConn != nil {
		m.measurePath(n, lateProbeDelay+allowedRoundTrips*max(witnessLatency, n.liveConn.minRoundTrip()))
	}
	switch {
	case isOmitted && n.hasConn && n.silentFor >= deadAfter:
		n.closeConnections()
	case n.liveConn == nil:
		if n.verdict != nodeUsable {
			n.markUnreachable()
		}
	case isOmitted:
		if m.now-n.suspectedAt >= minSuspicion {
			m.setVerdict(n, nodeOmitted)
		}
	case n.verdict == nodeUsable:
		if canForward && n.lateness >= maxLateness {
			m.setVerdict(n, pathBroken)
		}
	case n.timelyProbes >= recoveryProbes,
		n.timelyProbes > 0 && n.verdict == nodeOmitted && n.omittedFor == 0,
		n.timelyProbes > 0 && listing+omitting == 0: // No other node is known to be better.
		m.setVerdict(n, nodeUsable)
	}
}

// measurePath compares the probes of n with limit.
func (m *nodeMonitor) measurePath(n *watchedNode, limit time.Duration) {
	if n.hasNewProbe {
		n.timelyProbes++
		if n.lastProbe.nodes == nil || n.lastProbe.latency >= limit {
			n.timelyProbes = 0
		}
	}
	if m.probeAge(n) >= limit {
		n.timelyProbes = 0
		n.lateness += checkInterval
		n.bytesWhileLate += n.receivedBytes
	} else {
		n.lateness -= checkInterval / 10 // Rare delays must not add up.
	}
	if n.lateness <= 0 || n.bytesWhileLate >= progressBytes || n.isUploading {
		n.lateness, n.bytesWhileLate = 0, 0
	}
}

func (m *nodeMonitor) setVerdict(n *watchedNode, v verdict) {
	if n.verdict == v {
		return
	}
	n.verdict = v
	n.lateness, n.timelyProbes = 0, 0
	if v == nodeUsable {
		m.client.config.logger.Info("client: using a broker again", "node", n.name)
	} else {
		m.client.config.logger.Warn("client: avoiding a broker", "node", n.name, "reason", string(v))
	}
}

// closeConnections ends all requests to the node, including those that cannot be resent.
func (n *watchedNode) closeConnections() {
	n.markUnreachable()
	for _, b := range n.brokers {
		if conn := b.conn.Load(); conn != nil && b.nodeName() == n.name {
			conn.closeAsLost(errNodeUnreachable)
			conn.abortStreams()
		}
	}
}

// markUnreachable replaces the verdict on a node that has no connection left. The next successful dial of each address
// ends its avoidance.
func (n *watchedNode) markUnreachable() {
	n.verdict = nodeUsable
	n.overdueChecks = 0
	n.liveConn = nil
	for _, b := range n.brokers {
		if b.addr != "" {
			b.unreachable.Store(true)
			b.interrupter.interrupt() // A request may already be waiting for a new connection.
		}
	}
}

// applyVerdicts moves requests away from the nodes that have a verdict.
func (m *nodeMonitor) applyVerdicts() {
	m.selectEntry()
	var changed []*remoteBroker
	for _, n := range m.nodes {
		for _, b := range n.brokers {
			if conn := b.liveConn(); conn != nil {
				conn.wasAvoided.Store(n.verdict != nodeUsable)
			}
			if b.verdict != n.verdict {
				b.verdict = n.verdict
				b.avoided.Store(n.verdict != nodeUsable)
				b.hasBrokenPath.Store(n.verdict == pathBroken)
				changed = append(changed, b)
			}
		}
	}
	if len(changed) > 0 {
		m.client.invalidateRoutes()
	}
	for _, b := range changed {
		if b.verdict != nodeUsable {
			b.interrupter.interrupt()
		}
	}
	for _, n := range m.nodes {
		for _, b := range n.brokers {
			b.endUnprobedStreams(m.now)
			if b.isBypassed() {
				b.abandonOverdueRequests(m.now)
			}
		}
	}
}

// selectEntry lets a witness substitute for an entry broker that is avoided, until the entry broker has a connection
// to a usable node.
func (m *nodeMonitor) selectEntry() {
	c := m.client
	isUsable := func(b *remoteBroker) bool {
		return b != nil && b.liveConn() != nil && m.node(b.nodeName()).verdict == nodeUsable
	}
	var next *remoteBroker
	current := c.substituteEntry.Load()
	switch {
	case isUsable(c.entryBroker):
	case isUsable(current):
		next = current
		if c.entryBroker.liveConn() == nil && !c.entryBroker.dialing.hasJustFailed(c) {
			c.entryBroker.dialing.startOrJoin(c, c.entryBroker.dial)
		}
	case c.entryBroker.liveConn() != nil:
		for _, n := range m.nodes {
			if m.isWitness(n) && n.liveConn != nil {
				next = n.liveConn.broker
			}
		}
	}
	if next != current {
		c.invalidateRoutes() // A route does not name the owner of the entry broker's own shards.
		c.substituteEntry.Store(next)
	}
}

// sendProbes probes the suspects and the witnesses if probes are due.
func (m *nodeMonitor) sendProbes() {
	isDue := false
	for _, n := range m.nodes {
		isUrgent := n.verdict != nodeOmitted && m.now-n.suspectedAt < fastProbePeriod
		isDue = isDue || n.isSuspect() && (isUrgent || m.now >= m.nextProbesAt)
	}
	if !isDue {
		return
	}
	m.nextProbesAt = m.now + slowProbeInterval
	var connected, others []*watchedNode
	for _, name := range slices.Sorted(maps.Keys(m.nodes)) {
		switch n := m.nodes[name]; {
		case n.liveConn != nil && n.isSuspect():
			m.probe(n)
		case n.liveConn != nil:
			connected = append(connected, n)
		case isHostPort(n.addr) && !n.isSuspect():
			others = append(others, n)
		}
	}
	witnesses := append(connected, others...)
	for _, n := range witnesses[:min(len(witnesses), maxWitnesses)] {
		m.probe(n)
	}
}

// probe starts a probe of n unless one is in flight. If n has no connection, it starts a dial instead.
func (m *nodeMonitor) probe(n *watchedNode) {
	c, conn := m.client, n.liveConn
	if conn == nil {
		if b := c.brokerAt(n.addr); b != nil && !b.unreachable.Load() {
			b.advertisedNode.Store(new(n.name))
			b.dialing.startOrJoin(c, b.dial)
		}
		return
	}
	if n.pendingProbe != nil {
		return
	}
	result := make(chan probeResult, 1)
	n.pendingProbe = result
	n.probeSentAt = m.now
	n.probesPause = false
	c.spawn(func() { result <- conn.probe() })
}

// probe requests the topology. Unlike a query, it does not wait for a slot.
func (c *conn) probe() probeResult {
	ctx, cancel := context.WithTimeout(c.client.callCtx, probeTimeout+allowedRoundTrips*c.minRoundTrip())
	defer cancel()
	start := c.client.elapsed()
	m, _ := c.exchange(ctx, "topology", "", &wire.Topology{}) // A failure leaves the result without nodes.
	c.recordPeers(m)
	result := probeResult{endedAt: c.client.elapsed()}
	result.latency = result.endedAt - start
	if view, ok := m.(*wire.TopologyView); ok {
		for _, endpoint := range view.Brokers {
			result.nodes = append(result.nodes, nodeNameOf(endpoint))
		}
		result.nodes = slices.Compact(result.nodes)
	}
	return result
}
