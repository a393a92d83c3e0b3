package route

import (
	"slices"
	"sync/atomic"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard/lane"
	"felix/core"
	"felix/core/silence"
	"felix/replicate"
	"felix/wal"
	"felix/wal/record"
)

const (
	// LeaderWaitTimeout is how long a request waits for its lane to have a leader.
	LeaderWaitTimeout = 2500 * time.Millisecond
	// forwardTimeout is how long a forwarded request waits for the leader's response, including its
	// time in the ordered queue. The progress of a slow link prolongs it; see package silence.
	forwardTimeout = 5500 * time.Millisecond
	// RedirectDelay is how long a former leader forwards the requests that have Traits.DelaysRedirect. It covers the 5 s
	// that franz-go leaves between two Metadata requests, and the time until every node knows the new leader.
	RedirectDelay = 5500 * time.Millisecond
	// redirectLeaderWait is how long such a request waits for its lane to have a leader. That suffices for a transfer
	// of the leadership. LeaderWaitTimeout would keep clients on an isolated node for too long.
	redirectLeaderWait = time.Second
	// leaderPollInterval is the shortest pause before an unordered request looks for a leader again.
	leaderPollInterval = 2 * time.Millisecond
)

// A Target is the part of a lane to which requests are addressed. Closed and Order may be called only on
// the target's loop, and the other methods from any goroutine.
type Target interface {
	// ID identifies the target on every node, and does not change with a move.
	ID() uint64
	// Name returns the target's name for error messages.
	Name() string
	// Link returns the link of the target's lane. It is not called for a target that is always served locally.
	Link() *Link
	// Successor returns the target that has replaced this target in a move, or nil.
	Successor() Target
	// ServedLocally reports whether this broker currently serves the target.
	ServedLocally() bool
	// Deleted reports whether the target has been deleted.
	Deleted() bool
	// Closed reports whether the target's loop has acted on its deletion.
	Closed() bool
	// Order returns the target's state in the ordered queue.
	Order() *Order
}

// current returns the target that has replaced t through moves, or t itself.
func current(t Target) Target {
	for next := t.Successor(); next != nil; next = t.Successor() {
		t = next
	}
	return t
}

// ownerOf returns the core that owns t.
func ownerOf(t Target) core.ID { return t.Link().lane.Core().Loop().ID() }

// A Kind selects the decoder of a forwarded request. The numbers are part of the peer protocol.
type Kind uint8

// kindCancel ends the wait of an earlier unordered request.
const kindCancel Kind = 0

// A Request is an operation that the leader of its target must execute. Its methods run on the target's loop.
type Request interface {
	// Kind returns the request's kind, which is not 0.
	Kind() Kind
	// Caller returns the identity of the client, for the leader's permission check. It is nil for the
	// broker's own requests.
	Caller() []byte
	// AppendRequest appends the request's fields to dst.
	AppendRequest(dst []byte, t Target) []byte
	// ParseResponse stores the output of Inbound.AppendResponse, and may retain body. It returns false if
	// the response is malformed, which then counts as lost.
	ParseResponse(body []byte) bool
	// Execute runs the request on this broker. Finish is then not called.
	Execute(l *core.Loop, t Target)
	// Finish completes a request that another node has served, or that has failed.
	Finish(l *core.Loop, t Target, o model.Outcome)
}

// A Leader is the address of the leader of a lane.
type Leader struct {
	Node replicate.NodeID // 0 if no leader is known
	Core core.ID
	Term wal.Term
}

// A Link connects a lane with its leader, and on the leader with the nodes that send requests. It is owned
// by the lane's loop.
type Link struct {
	router        *Router
	lane          *lane.Lane
	leader        atomic.Pointer[Leader]
	lastEndedTerm wal.Term      // the newest term whose leader is known to have stopped serving
	redirectsFrom time.Duration // the loop time of the latest step-down, plus RedirectDelay
	lastID        uint64
	isClosed      bool

	orderedState
	flights map[uint64]*flight // the unordered requests in flight, by request ID

	inbound       map[inboundKey]*Reply // the unordered requests of other nodes that are being executed
	deferredCount int                   // see Reply.Defer
}

// unorderedBit is set in the IDs of unordered requests, so that an ordered response needs no map lookup.
const unorderedBit = 1

// nextID returns a new request ID without unorderedBit.
func (k *Link) nextID() uint64 {
	k.lastID += 2
	return k.lastID
}

// Leader returns the lane's current leader. Any goroutine may call it.
func (k *Link) Leader() Leader { return *k.leader.Load() }

// LeadsOffCore reports whether this broker serves the lane, as its Raft leader or without a cluster.
func (k *Link) LeadsOffCore() bool {
	return k.lane.Log().IsStandaloneOffCore() || k.isSelf(k.Leader().Node)
}

// SilenceOffCore is the silence.Source for a request to the current leader.
func (k *Link) SilenceOffCore() time.Duration { return k.transfers().CommitSilence(k.Leader().Node) }

func (k *Link) transfers() *lane.Transfers { return k.lane.Core().TransfersOffCore() }

func (k *Link) isSelf(node replicate.NodeID) bool {
	peers := k.router.peers.Load()
	return peers != nil && node == (*peers).Self()
}

// remoteLeader returns the leader if it is another node, and otherwise 0. Any goroutine may call it.
func (k *Link) remoteLeader() replicate.NodeID {
	if node := k.Leader().Node; !k.isSelf(node) {
		return node
	}
	return 0
}

// SetLeader records the lane's leader. Another node counts as no leader if its term has ended.
func (k *Link) SetLeader(leader Leader) {
	if k.lane.Role() != lane.Leading && k.HasEnded(leader.Term) {
		leader = Leader{Term: k.lastEndedTerm}
	}
	k.leader.Store(&leader)
}

// StepDown records that this node has stopped serving in the lane's current term.
func (k *Link) StepDown() {
	k.redirectsFrom = k.lane.Core().Loop().Now() + RedirectDelay
	k.lastEndedTerm = k.lane.Term()
	k.leader.Store(&Leader{Term: k.lastEndedTerm})
}

// EndRedirectDelay makes a former leader redirect clients at once, instead of forwarding their requests.
func (k *Link) EndRedirectDelay() { k.redirectsFrom = 0 }

// HasEnded reports whether the leader of term is known to have stopped serving.
func (k *Link) HasEnded(term wal.Term) bool { return term <= k.lastEndedTerm }

// Abandon stops waiting for the responses of the given nodes. Their requests may have been applied, and are
// repeated if that is safe.
func (k *Link) Abandon(l *core.Loop, nodes ...replicate.NodeID) {
	if len(nodes) == 0 {
		return
	}
	if slices.Contains(nodes, k.dispatchedTo.Node) {
		k.abandonOrdered()
	}
	k.abandonFlights(l, func(to replicate.NodeID) bool { return slices.Contains(nodes, to) })
}

// Close ends the unordered requests of a removed lane, which receives no more responses. Later attempts are
// not sent. No ordered request may be queued.
func (k *Link) Close(l *core.Loop) {
	k.isClosed = true
	k.abandonFlights(l, func(replicate.NodeID) bool { return true })
}

// abandonFlights fails the unordered requests to the selected nodes with LeaderLost.
func (k *Link) abandonFlights(l *core.Loop, isLost func(replicate.NodeID) bool) {
	var lost []uint64
	for id, f := range k.flights {
		if isLost(f.to) {
			lost = append(lost, id)
		}
	}
	slices.Sort(lost) // for deterministic simulations
	for _, id := range lost {
		k.endFlight(l, id, k.flights[id].to, model.LeaderLost, nil)
	}
}

// OnResponses completes the requests for which a response frame, without its kind and lane, has a response.
// A malformed frame is ignored from there on, and its requests time out.
func (k *Link) OnResponses(l *core.Loop, from replicate.NodeID, responses []byte) {
	at := 0 // search position in the queue; responses arrive almost in request order
	for f := record.NewDecoder(responses); len(f.Rest()) > 0; {
		id, outcome, body := f.Uvarint(), f.Uvarint(), f.Bytes()
		switch {
		case f.Failed() || id == 0:
			return
		case outcome >= uint64(model.NumOutcomes): // Only this request times out, as after a lost response.
		case id&unorderedBit != 0:
			k.endFlight(l, id, from, model.Outcome(outcome), body)
		case from == k.dispatchedTo.Node && k.dispatchedCount > 0:
			for looked := 0; looked < k.dispatchedCount && k.queue[at].id != id; looked++ {
				at = (at + 1) % k.dispatchedCount
			}
			if e := &k.queue[at]; e.id == id { // otherwise the request was abandoned
				k.onOrderedResponse(l, e, model.Outcome(outcome), body)
			}
		}
	}
}

// A flight tracks an unordered request until its response arrives.
type flight struct {
	id      uint64 // 0 unless the request is in flight
	to      replicate.NodeID
	timeout core.Timer
	waiter  responseWaiter
}

// A responseWaiter receives the end of a flight. Without a response, body is nil, and the outcome is
// NotLeader if the request was not sent and LeaderLost otherwise.
type responseWaiter interface {
	onResponse(l *core.Loop, o model.Outcome, body []byte)
}

// startFlight assigns a request ID to f, whose node and waiter must be set.
func (k *Link) startFlight(l *core.Loop, f *flight) {
	if k.flights == nil {
		k.flights = make(map[uint64]*flight)
	}
	f.id = k.nextID() | unorderedBit
	k.flights[f.id] = f
	k.checkFlight(l, f, l.Now())
}

// checkFlight fails f if it has expired, and otherwise schedules the next check.
func (k *Link) checkFlight(l *core.Loop, f *flight, startedAt time.Duration) {
	remaining := silence.Remaining(forwardTimeout, l.Now()-startedAt, func() time.Duration {
		if f.to != k.Leader().Node {
			return silence.Forever
		}
		return k.transfers().CommitSilence(f.to)
	})
	if remaining <= 0 {
		k.endFlight(l, f.id, f.to, model.LeaderLost, nil)
		return
	}
	l.Arm(&f.timeout, remaining, func(l *core.Loop) { k.checkFlight(l, f, startedAt) })
}

// endFlight completes the request with the given ID, if it is in flight to the given node.
func (k *Link) endFlight(l *core.Loop, id uint64, node replicate.NodeID, o model.Outcome, body []byte) {
	f := k.flights[id]
	if f == nil || f.to != node {
		return
	}
	delete(k.flights, id)
	l.Disarm(&f.timeout)
	f.id = 0
	f.waiter.onResponse(l, o, body)
}
