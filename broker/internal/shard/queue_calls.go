package shard

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"felix/broker/internal/model"
	"felix/broker/internal/route"
	"felix/core"
	"felix/wal/record"
)

// The blocking operations on the consumer groups of a shard's leader.
var (
	groupAdminCall     = route.Method[GroupRequest, GroupRequest]{Name: "group", AtMostOnce: true}
	configureGroupCall = route.Method[GroupRequest, *GroupRequest]{Name: "configure_group"}
	deadLetterCall     = route.Method[DeadLetter, *DeadRecord]{Name: "dead_letter"}
	handoverCall       = route.Method[*handoverRequest, *handoverResponse]{Name: "handover"}
	listGroupsCall     = route.Method[GroupSelection, groupList]{Name: "list_groups"}
)

func init() {
	Handle(&groupAdminCall, func(ctx context.Context, s *Shard, r GroupRequest) (GroupRequest, error) {
		if err := r.validateCall(s); err != nil {
			return GroupRequest{}, err
		}
		if err := s.handleGroupRPC(ctx, &r); err != nil {
			return GroupRequest{}, err
		}
		if r.Outcome == model.NotLeader {
			return GroupRequest{}, model.ErrNotLeader
		}
		return r, nil
	})
	Handle(&configureGroupCall, func(ctx context.Context, s *Shard, r GroupRequest) (*GroupRequest, error) {
		if err := r.validateCall(s); err != nil {
			return nil, err
		}
		resp, err := s.handleConfigureRPC(ctx, &r)
		if err == nil && resp.Outcome == model.NotLeader {
			return nil, model.ErrNotLeader
		}
		return resp, err
	})
	Handle(&deadLetterCall, func(_ context.Context, s *Shard, letter DeadLetter) (*DeadRecord, error) {
		if err := s.checkHasGroups(); err != nil {
			return nil, err
		}
		return s.readDeadRecordOffCore(letter.Offset, letter.ChangelogCopyOffset)
	})
	Handle(&handoverCall, func(ctx context.Context, s *Shard, q *handoverRequest) (*handoverResponse, error) {
		if err := q.validate(s); err != nil {
			return nil, err
		}
		return s.handleHandoverRPC(ctx, q)
	})
	Handle(&listGroupsCall, OnLoop(listGroups))
}

// A groupList holds the selected groups of one shard.
type groupList struct {
	Groups       []GroupView `json:"groups,omitzero"`
	NewGroupInfo *GroupInfo  `json:"default_group,omitzero"` // see Shard.newGroupInfo
}

func listGroups(s *Shard, selection GroupSelection) groupList {
	return groupList{s.groupViews(selection), s.newGroupInfo()}
}

// validateCall checks the argument of a blocking call to shard s.
func (r *GroupRequest) validateCall(s *Shard) error {
	if r.Wait {
		return errors.New("an administrative group request cannot wait")
	}
	return r.validate(s)
}

// handleGroupRPC executes an administrative group request from another node.
func (s *Shard) handleGroupRPC(ctx context.Context, r *GroupRequest) error {
	done := make(groupResponses, 1)
	r.Done = done
	if err := s.host.loop.PostOffCore(core.Func(func(l *core.Loop) { s.SubmitGroup(l, r) })); err != nil {
		return err
	}
	select {
	case <-done:
		r.Release()
		return nil
	case <-ctx.Done():
		return model.ErrNotLeader
	}
}

// settleOps lists the operations that a GroupSettlement may have.
var settleOps = []GroupOp{GroupAck, GroupNack, GroupExtend, GroupStartAttempt, GroupReleasePrefetched}

// validate checks a handover request to shard s. q may be nil.
func (q *handoverRequest) validate(s *Shard) error {
	if q == nil || q.MaxKeys < 0 || q.MaxKeys > maxHandoverKeys {
		return fmt.Errorf("a handover requires a request for at most %d keys", maxHandoverKeys)
	}
	if err := s.checkHasGroups(); err != nil {
		return err
	}
	return record.CheckName("group", q.Group)
}

// checkHasGroups returns an error unless the shard can have consumer groups.
func (s *Shard) checkHasGroups() error {
	if config := &s.stream.Config; !config.Durable || config.Kind == model.KindCache {
		return fmt.Errorf("%s has no consumer groups", config.Name)
	}
	return nil
}

// validate checks a group request of another node to shard s.
func (r *GroupRequest) validate(s *Shard) error {
	if err := s.checkHasGroups(); err != nil {
		return err
	}
	switch {
	case r.Op == groupUnusedOp:
		return fmt.Errorf("group operation %d is unknown", r.Op)
	case r.MaxRecords < 0 || r.MaxBytes < 0:
		return fmt.Errorf("negative poll limit: %d records, %d bytes", r.MaxRecords, r.MaxBytes)
	}
	if err := r.Config.Check(); err != nil {
		return err
	}
	for _, settle := range r.Settlements {
		if !slices.Contains(settleOps, settle.Op) {
			return fmt.Errorf("operation %d is not allowed in a settlement", settle.Op)
		}
		if settle.To-settle.From > MaxPollRecords {
			return fmt.Errorf("settlement range [%d, %d) is invalid or too long", settle.From, settle.To)
		}
	}
	for _, claim := range r.Claims {
		if claim.To-claim.From > MaxPollRecords {
			return fmt.Errorf("claim range [%d, %d) is invalid or too long", claim.From, claim.To)
		}
	}
	return record.CheckStoredGroupName(r.Group)
}
