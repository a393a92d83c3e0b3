package queue

import (
	"cmp"
	"context"
	"fmt"

	"felix/broker/internal/base/model"
	"felix/broker/internal/base/txn"
	"felix/broker/internal/queue/queuestate"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/inspect"
	"felix/broker/internal/shard/route"
	"felix/core"
	"felix/wal/record"
)

// The blocking operations on the consumer groups of a shard's leader.
var (
	adminCall      = route.Method[Admin, adminResponse]{Name: "group", AtMostOnce: true}
	setUpCall      = route.Method[Admin, adminResponse]{Name: "configure_group"}
	deadLetterCall = route.Method[queuestate.DeadLetter, *queuestate.DeadRecord]{Name: "dead_letter"}
	handoverCall   = route.Method[*handoverRequest, *handoverResponse]{Name: "handover"}
	listGroupsCall = route.Method[Selection, groupList]{Name: "list_groups"}
	prepareCall    = route.Method[prepareRequest, prepareResponse]{Name: "prepare_claims"}
	endClaimsCall  = route.Method[txn.Marker, struct{}]{Name: "end_claims"}
)

func init() {
	shard.Handle(&adminCall, serveAdmin)
	shard.Handle(&setUpCall, serveAdmin)
	shard.Handle(&deadLetterCall, func(
		_ context.Context, s *shard.Shard, letter queuestate.DeadLetter,
	) (*queuestate.DeadRecord, error) {
		if err := checkHasGroups(s); err != nil {
			return nil, err
		}
		return readDeadRecordOffCore(s, letter.Offset, letter.ChangelogCopyOffset)
	})
	shard.Handle(&handoverCall, func(ctx context.Context, s *shard.Shard, q *handoverRequest) (*handoverResponse, error) {
		if err := q.validate(s); err != nil {
			return nil, err
		}
		return handleHandoverRPC(ctx, s, q)
	})
	shard.Handle(&listGroupsCall, inspect.OnLoop(listGroups))
	shard.Handle(&prepareCall, servePrepare)
	shard.Handle(&endClaimsCall, serveMarker)
}

// An adminResponse holds the fields of an Admin request that the leader sets.
type adminResponse struct {
	Status
	AdminResult
}

// CallLeaderOffCore executes r on the leader of s, and blocks until r has its Outcome. An error reports that r is
// invalid, or that the leader did not respond and the effect is unknown. The caller owns r afterwards in any case.
func (r *Admin) CallLeaderOffCore(ctx context.Context, s *shard.Shard) error {
	method := &adminCall
	if r.Op == SetUp {
		method = &setUpCall
	}
	resp, err := method.Call(ctx, s.Target(), *r)
	r.Status, r.AdminResult = resp.Status, resp.AdminResult
	return err
}

// serveAdmin validates r, executes it on s, and blocks until it has completed.
func serveAdmin(ctx context.Context, s *shard.Shard, r Admin) (none adminResponse, _ error) {
	if r.Op >= numAdminOps {
		return none, fmt.Errorf("group operation %d is unknown", r.Op)
	}
	if err := cmp.Or(checkHasGroups(s), r.Config.Check(), record.CheckStoredGroupName(r.Group)); err != nil {
		return none, err
	}
	op, done := r.Op, make(chan struct{})
	r.Done = CompleterFunc(func(*core.Loop) { close(done) })
	if err := submitOffCore(s, &r); err != nil {
		return none, err
	}
	select {
	case <-done:
	case <-ctx.Done():
		return none, expiryError(ctx, s, op)
	}
	if r.Outcome == model.NotLeader {
		return none, model.ErrNotLeader
	}
	return adminResponse{r.Status, r.AdminResult}, nil
}

// expiryError returns the error for an operation that s may still execute after ctx has ended. The usual causes are
// that the leader has lost its quorum or is shutting down.
func expiryError(ctx context.Context, s *shard.Shard, op AdminOp) error {
	switch {
	case op.IsQuery():
		return model.ErrNotLeader // The caller tries the next leader.
	case op == SetUp:
		return ctx.Err()
	}
	return fmt.Errorf("%s: %w", s.Target().Name(), route.ErrNoLeader) // The change must not be repeated.
}

// A groupList holds the selected groups of one shard.
type groupList struct {
	Groups       []View `json:"groups,omitzero"`
	NewGroupInfo *Info  `json:"default_group,omitzero"` // see newGroupInfo
}

func listGroups(s *shard.Shard, selection Selection) groupList {
	return groupList{groupViews(s, selection), newGroupInfo(s)}
}

// validate checks a handover request to shard s. q may be nil.
func (q *handoverRequest) validate(s *shard.Shard) error {
	if q == nil || q.MaxKeys < 0 || q.MaxKeys > maxHandoverKeys {
		return fmt.Errorf("a handover requires a request for at most %d keys", maxHandoverKeys)
	}
	if err := checkHasGroups(s); err != nil {
		return err
	}
	return record.CheckName("group", q.Group)
}

// checkHasGroups returns an error unless the shard can have consumer groups.
func checkHasGroups(s *shard.Shard) error {
	if config := &s.Stream().Config; !config.Durable || config.Kind == model.KindCache {
		return fmt.Errorf("%s has no consumer groups", config.Name)
	}
	return nil
}
