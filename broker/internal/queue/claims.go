package queue

import (
	"context"
	"fmt"
	"maps"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/base/txn"
	"felix/broker/internal/queue/queuestate"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/changelog"
	"felix/core"
	"felix/wal"
)

// ClaimsConfig configures Claims. All fields are required.
type ClaimsConfig struct {
	Hosts       []*shard.Host // each has been passed to Register
	Coordinator txn.Coordinator
	// FindShard returns the shard of a participant, or nil if its stream was certainly deleted. It may block.
	FindShard func(context.Context, txn.Participant) (*shard.Shard, error)
}

// Claims is the txn.Resource for participants of the kind txn.Claims.
type Claims struct{ config ClaimsConfig }

// NewClaims lets the groups of the hosts take part in transactions. The loops may already be running.
func NewClaims(config ClaimsConfig) *Claims {
	c := &Claims{config}
	for _, h := range config.Hosts {
		serviceOf(h).claims.Store(c)
	}
	return c
}

// Participant returns the participant for the claims of s.
func Participant(s *shard.Shard) txn.Participant {
	return txn.Participant{Kind: txn.Claims, Stream: s.Stream().ID, Shard: s.Index()}
}

// TraceOf implements coordinator.ChangeParser.
func (c *Claims) TraceOf(change []byte) (txn.Trace, bool) { return queuestate.TraceOf(change) }

// End implements txn.Resource.
func (c *Claims) End(ctx context.Context, _ txn.Key, p txn.Participant, m txn.Marker) error {
	s, err := c.config.FindShard(ctx, p)
	if s == nil || err != nil || checkHasGroups(s) != nil {
		return err
	}
	_, err = endClaimsCall.Call(ctx, s.Target(), m)
	if s.Stream().Deleted() {
		return nil
	}
	return err
}

func serveMarker(ctx context.Context, s *shard.Shard, m txn.Marker) (none struct{}, _ error) {
	if m.Decision != txn.Commit && m.Decision != txn.Abort {
		return none, fmt.Errorf("a marker cannot have the decision %q", m.Decision)
	}
	if err := checkHasGroups(s); err != nil {
		return none, err
	}
	r := &marker{Marker: m}
	if err := awaitRepeatable(ctx, s, r); err != nil {
		return none, err
	}
	if r.Outcome != model.Succeeded {
		return none, fmt.Errorf("%v the claims of %s: %v", m.Decision, s.Target().Name(), r.Outcome)
	}
	return none, nil
}

// A marker is the Request that ends the pins of a transaction. Its Header names no group.
type marker struct {
	Header
	txn.Marker
	term wal.Term // in which the request found no pins
}

// groupsPinnedBy returns the groups of which a transaction has pinned records. gs may be nil.
func (gs *consumerGroups) groupsPinnedBy(id txn.ID) (pinned []*queuestate.Group) {
	if gs == nil {
		return nil
	}
	for _, g := range gs.Groups() {
		if g.Pin(id) != nil {
			pinned = append(pinned, g)
		}
	}
	return pinned
}

func (r *marker) spaceNeeded() (bytes int, mayUseReserve bool) {
	for _, g := range groupsOf(r.shard).groupsPinnedBy(r.ID) {
		bytes += changelog.HeaderBytes + queuestate.MaxPinBytes(g.Name, txn.Key{}, g.Pin(r.ID).Records())
	}
	return bytes, true
}

func (r *marker) serve(l *core.Loop, gs *consumerGroups, _ *queuestate.Group) {
	for _, guarded := range gs.service.guards[gs.shard] {
		if guarded.Transaction.ID == r.ID {
			guarded.guardOutcome = model.NotInTransaction
		}
	}
	pinned := gs.groupsPinnedBy(r.ID)
	if len(pinned) == 0 {
		r.term = gs.shard.Term()
		gs.changelog.WaitForCommit(l, gs.changelog.NextOffset(), r)
		return
	}
	for _, g := range pinned {
		pin := g.Pin(r.ID)
		gs.appendChange(l, g, g.AppendUnpin(gs.service.changeBuf[:0], pin, r.Decision))
		if r.Decision == txn.Commit {
			gs.service.counters.Settled.Add(uint64(pin.Records()))
		}
	}
	gs.changelog.RequireFsync()
	if r.Decision == txn.Abort {
		gs.scheduleExpiry(l, gs.nowMicros(l)) // The deadlines apply again, and may have passed.
	}
	gs.finishOnCommit(l, &r.Header, false)
	for _, g := range pinned {
		gs.servePolls(l, g.Name)
	}
}

// OnCommitted implements changelog.CommitWaiter for a marker that wrote nothing. Such a marker must confirm the
// leadership, because a later leader may have pinned the claims.
func (r *marker) OnCommitted(l *core.Loop, ok bool) {
	if ok {
		r.shard.CheckLeadership(l, r.term, r)
	} else {
		(*call)(&r.Header).OnCommitted(l, false)
	}
}

// OnLeadershipChecked implements lane.LeadershipWaiter.
func (r *marker) OnLeadershipChecked(l *core.Loop, ok bool) {
	if ok {
		r.finish(l, model.Succeeded)
	} else {
		r.finish(l, model.NotLeader)
	}
}

func (r *marker) onFinished(_ *core.Loop, o model.Outcome) {
	if gs := groupsOf(r.shard); gs != nil && o == model.Succeeded {
		gs.forgetTransaction(r.ID)
	}
}

// syncDroppedPins must precede a change that drops the pins of g. Their markers will find nothing to do, so a power
// failure must not bring the pins back.
func (gs *consumerGroups) syncDroppedPins(g *queuestate.Group) {
	if g.HasPins() {
		gs.changelog.RequireFsync()
	}
}

// trackTransaction makes ListOpen report a transaction, with an age that starts now.
func (gs *consumerGroups) trackTransaction(l *core.Loop, id txn.ID) {
	if gs.service.pinnedSince[gs] == nil {
		gs.service.pinnedSince[gs] = make(map[txn.ID]time.Duration)
	}
	gs.service.pinnedSince[gs][id] = l.Now()
}

// trackStoredTransactions calls trackTransaction for the pins that were restored or replicated.
func (gs *consumerGroups) trackStoredTransactions(l *core.Loop) {
	for _, g := range gs.Groups() {
		for id := range g.Pins() {
			gs.trackTransaction(l, id)
		}
	}
}

func (gs *consumerGroups) forgetTransaction(id txn.ID) {
	delete(gs.service.pinnedSince[gs], id)
	if len(gs.service.pinnedSince[gs]) == 0 {
		delete(gs.service.pinnedSince, gs)
	}
}

// ListOpen implements txn.Resource.
func (c *Claims) ListOpen(context.Context) (open []txn.Open, _ error) {
	for _, h := range c.config.Hosts {
		err := h.RunOffCore(func(l *core.Loop) {
			for gs := range serviceOf(h).pinnedSince {
				open = gs.appendOpen(l, open)
			}
		})
		if err != nil {
			return nil, err
		}
	}
	return open, nil
}

// appendOpen appends the shard's transactions if this broker serves it, and forgets those that have no pins left.
func (gs *consumerGroups) appendOpen(l *core.Loop, open []txn.Open) []txn.Open {
	pins := make(map[txn.ID]*queuestate.Pin)
	for _, g := range gs.Groups() {
		maps.Copy(pins, g.Pins())
	}
	for id, since := range gs.service.pinnedSince[gs] {
		if pin := pins[id]; pin == nil {
			gs.forgetTransaction(id)
		} else if gs.isActive() {
			open = append(open, txn.Open{
				Transaction: pin.Transaction, Participant: Participant(gs.shard), Age: l.Now() - since,
			})
		}
	}
	return open
}
