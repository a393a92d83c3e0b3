package queue

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"felix/broker/internal/base/model"
	"felix/broker/internal/base/txn"
	"felix/broker/internal/queue/queuestate"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/changelog"
	"felix/core"
	"felix/wal/record"
)

// This file pins claims to a transaction. claims.go applies the transaction's marker.

// MaxPreparedClaims limits the records that one transaction acknowledges in a shard, and thereby the time for which it
// occupies the loop. It equals the default of Limits.MaxInFlight.
const MaxPreparedClaims = 10_000

// A ClaimRange names the records [From, To) of one delivery.
type ClaimRange struct {
	Group      string        `json:"group"`
	DeliveryID uint64        `json:"delivery"` // the PollResult.DeliveryID of the records
	From       record.Offset `json:"from"`
	To         record.Offset `json:"to"`
}

// A PrepareError reports why the leader of a shard has not pinned claims. The outcome is StaleClaim if the consumer
// does not hold the lease of a record, for whichever reason.
type PrepareError struct {
	Group string `json:"group,omitzero"`
	Status
}

func (e *PrepareError) Error() string {
	if e.Outcome == model.StaleClaim {
		return fmt.Sprintf("acknowledge offset %d of group %q: the lease has ended", e.RejectedOffset, e.Group)
	}
	return fmt.Sprintf("acknowledge records of group %q: %v", e.Group, e.Outcome)
}

type prepareRequest struct {
	Transaction txn.Transaction `json:"transaction"`
	Claims      []ClaimRange    `json:"claims"`
}

type prepareResponse struct {
	PrepareError
	IsPinned bool `json:"pinned,omitzero"` // another transaction has pinned the rejected record
}

// PrepareOffCore pins all given claims of s to t, or none, and blocks until the leader has synced the result. The
// coordinator must have stored the participant, and the caller must have authorized the client for the groups. The
// ranges may overlap. The call may be repeated, but a transaction cannot add further claims to a group of the shard.
//
// The error is a *PrepareError, or wraps txn.ErrNotOpen if t has ended, or txn.ErrStillEnding if another transaction has
// pinned a claim. After any other error, and with the outcome OutcomeUnknown, the claims may be pinned.
func PrepareOffCore(ctx context.Context, s *shard.Shard, t txn.Transaction, claims []ClaimRange) error {
	resp, err := prepareCall.Call(ctx, s.Target(), prepareRequest{t, claims})
	switch {
	case err != nil:
		return err
	case resp.Outcome == model.Succeeded:
		return nil
	case resp.Outcome == model.NotInTransaction:
		return fmt.Errorf("acknowledge records of %s: %w", s.Target().Name(), txn.ErrNotOpen)
	case resp.IsPinned:
		return fmt.Errorf("offset %d of group %q belongs to another transaction: %w",
			resp.RejectedOffset, resp.Group, txn.ErrStillEnding)
	}
	return &resp.PrepareError
}

// offsetsByGroup validates q, and returns the sorted and distinct offsets of its claims.
func (q *prepareRequest) offsetsByGroup() (map[string][]record.Offset, error) {
	if len(q.Claims) == 0 {
		return nil, errors.New("the transaction names no claim")
	}
	byGroup := make(map[string][]record.Offset)
	left := record.Offset(MaxPreparedClaims)
	for _, c := range q.Claims {
		if err := record.CheckStoredGroupName(c.Group); err != nil {
			return nil, err
		}
		if c.From >= c.To || c.To-c.From > left {
			return nil, fmt.Errorf("offsets [%d, %d) of group %q: a transaction may acknowledge 1 to %d records per shard",
				c.From, c.To, c.Group, MaxPreparedClaims)
		}
		left -= c.To - c.From
		for o := c.From; o < c.To; o++ {
			byGroup[c.Group] = append(byGroup[c.Group], o)
		}
	}
	for name, offsets := range byGroup {
		slices.Sort(offsets)
		byGroup[name] = slices.Compact(offsets)
	}
	return byGroup, nil
}

// A prepare is the Request that pins claims. Its Header names no group.
type prepare struct {
	Header
	prepareRequest
	offsets map[string][]record.Offset // by group
	// guardOutcome is Pending while the guard is set, and then the reason for its removal. The loop owns it.
	guardOutcome model.Outcome
	response     prepareResponse
}

// servePrepare joins the transaction as package txn describes, and then pins the claims.
func servePrepare(ctx context.Context, s *shard.Shard, q prepareRequest) (none prepareResponse, _ error) {
	if err := checkHasGroups(s); err != nil {
		return none, err
	}
	offsets, err := q.offsetsByGroup()
	if err != nil {
		return none, err
	}
	sv := serviceOf(s.Host())
	claims := sv.claims.Load()
	if claims == nil {
		return none, model.ErrNotLeader // This broker is still starting.
	}
	r := &prepare{prepareRequest: q, offsets: offsets, guardOutcome: model.Pending}
	r.response.Group = q.Claims[0].Group
	if err := s.Host().RunOffCore(func(*core.Loop) { sv.setGuard(s, r) }); err != nil {
		return none, err
	}
	defer func() { _ = s.Host().Loop().PostOffCore(core.Func(func(*core.Loop) { sv.dropGuard(s, r) })) }()

	t := q.Transaction
	id, err := claims.config.Coordinator.Enlist(ctx, txn.Enlistment{
		Key: t.Key, Producer: t.ID.Producer, Participants: []txn.Participant{Participant(s)},
	})
	if err == nil && id != t.ID || hasEnded(err) {
		r.response.Outcome = model.NotInTransaction
		return r.response, nil
	}
	if err == nil {
		err = awaitRepeatable(ctx, s, r)
	}
	if err != nil {
		return none, err
	}
	r.response.Status = r.Status
	return r.response, nil
}

// hasEnded reports whether an error of Enlist shows that the transaction is not open.
func hasEnded(err error) bool {
	return errors.Is(err, txn.ErrNotOpen) || errors.Is(err, txn.ErrFenced) ||
		errors.Is(err, txn.ErrUnknownProducer) || errors.Is(err, txn.ErrStillEnding)
}

// awaitRepeatable executes r and blocks until it has completed. It returns model.ErrNotLeader if the next leader should
// repeat r. After an error, the loop may still own r.
func awaitRepeatable(ctx context.Context, s *shard.Shard, r Request) error {
	h, done := r.Head(), make(chan struct{})
	h.Done = CompleterFunc(func(*core.Loop) { close(done) })
	if err := submitOffCore(s, r); err != nil {
		return err
	}
	select {
	case <-done:
	case <-ctx.Done():
		return ctx.Err()
	}
	if h.Outcome == model.NotLeader || h.Outcome == model.LeaderLost {
		return model.ErrNotLeader
	}
	return nil
}

func (sv *service) setGuard(s *shard.Shard, r *prepare) {
	if !s.ServedLocally() {
		r.guardOutcome = model.NotLeader
		return
	}
	if !s.Closed() {
		s.Changelog() // Only an attached service learns that serving has ended.
	}
	sv.guards[s] = append(sv.guards[s], r)
}

// dropGuard forgets the guard of a call that has returned. If r still waits for the changelog, it will fail.
func (sv *service) dropGuard(s *shard.Shard, r *prepare) {
	r.guardOutcome = model.NotInTransaction
	sv.guards[s] = slices.DeleteFunc(sv.guards[s], func(other *prepare) bool { return other == r })
	if len(sv.guards[s]) == 0 {
		delete(sv.guards, s)
	}
}

// spaceNeeded leaves the reserve of a full disk to the markers.
func (r *prepare) spaceNeeded() (bytes int, mayUseReserve bool) {
	for name, offsets := range r.offsets {
		bytes += changelog.HeaderBytes + queuestate.MaxPinBytes(name, r.Transaction.Key, len(offsets))
	}
	return bytes, false
}

func (r *prepare) serve(l *core.Loop, gs *consumerGroups, _ *queuestate.Group) {
	if r.guardOutcome != model.Pending {
		r.finish(l, r.guardOutcome)
		return
	}
	if r.holdsAllClaims(l, gs) {
		r.pin(l, gs)
	}
	gs.finishOnCommit(l, &r.Header, false)
}

// holdsAllClaims reports whether every claim is leased, or pinned by an earlier try. If not, it sets the rejection.
func (r *prepare) holdsAllClaims(l *core.Loop, gs *consumerGroups) bool {
	now := gs.store.nowMicros(l)
	for _, run := range r.Claims {
		g := gs.store.orNew(gs.store.Group(run.Group), run.Group)
		isRepeated := g.Pin(r.Transaction.ID) != nil
		for o := run.From; o < run.To; o++ {
			c, _ := g.Claim(o)
			isCurrent := c.Leased && c.DeliveryID == run.DeliveryID
			if isCurrent && (c.IsPinned && isRepeated || !c.IsPinned && now < c.DeadlineMicros) {
				continue
			}
			r.Status = gs.settler.statusOf(g, &Settlement{DeliveryID: run.DeliveryID}, o, model.StaleClaim)
			r.response.Group = run.Group
			r.response.IsPinned = isCurrent && c.IsPinned
			return false
		}
	}
	return true
}

// pin writes one change per group. The changes reach the lane in one batch; see changeWriter.
func (r *prepare) pin(l *core.Loop, gs *consumerGroups) {
	added := make(map[*queuestate.Group]*queuestate.Pin)
	for name, offsets := range r.offsets {
		g := gs.store.Group(name)
		pin := g.NewPin(r.Transaction, offsets)
		if earlier := g.Pin(pin.ID); earlier == nil {
			added[g] = pin
		} else if !earlier.HasSameRecords(pin) {
			r.Outcome = model.NotInTransaction
			return
		}
	}
	for g, pin := range added {
		gs.store.appendChange(l, g, g.AppendPin(gs.store.changeBuffer(), pin))
		gs.store.changelog.RequireFsync()
		gs.pins.track(l, pin.ID)
	}
}
