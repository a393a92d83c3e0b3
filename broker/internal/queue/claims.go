package queue

import (
	"context"
	"fmt"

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

func (r *marker) spaceNeeded() (bytes int, mayUseReserve bool) {
	gs := groupsOf(r.shard)
	if gs == nil {
		return 0, true
	}
	for _, g := range gs.pins.groupsPinnedBy(r.ID) {
		bytes += changelog.HeaderBytes + queuestate.MaxPinBytes(g.Name, txn.Key{}, g.Pin(r.ID).Records())
	}
	return bytes, true
}

func (r *marker) serve(l *core.Loop, gs *consumerGroups, _ *queuestate.Group) {
	for _, guarded := range gs.store.service.guards[gs.store.shard] {
		if guarded.Transaction.ID == r.ID {
			guarded.guardOutcome = model.NotInTransaction
		}
	}
	pinned := gs.pins.groupsPinnedBy(r.ID)
	if len(pinned) == 0 {
		r.term = gs.store.shard.Term()
		gs.store.changelog.WaitForCommit(l, gs.store.changelog.NextOffset(), r)
		return
	}
	for _, g := range pinned {
		pin := g.Pin(r.ID)
		gs.store.appendChange(l, g, g.AppendUnpin(gs.store.changeBuffer(), pin, r.Decision))
		if r.Decision == txn.Commit {
			gs.store.countSettled(g, uint64(pin.Records()))
		}
	}
	gs.store.changelog.RequireFsync()
	if r.Decision == txn.Abort {
		gs.store.scheduleExpiryIn(l, 0) // The deadlines apply again, and may have passed.
	}
	gs.finishOnCommit(l, &r.Header, false)
	for _, g := range pinned {
		gs.dispatcher.servePolls(l, g.Name)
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
		gs.pins.forget(r.ID)
	}
}

// ListOpen implements txn.Resource.
func (c *Claims) ListOpen(context.Context) (open []txn.Open, _ error) {
	for _, h := range c.config.Hosts {
		err := h.RunOffCore(func(l *core.Loop) {
			for tracker := range serviceOf(h).pinTrackers {
				open = tracker.appendOpen(l, open)
			}
		})
		if err != nil {
			return nil, err
		}
	}
	return open, nil
}
