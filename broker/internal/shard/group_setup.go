package shard

import (
	"context"

	"felix/broker/internal/model"
	"felix/broker/internal/queue"
	"felix/core"
	"felix/wal/record"
)

// The values of GroupConfig.Ordering.
const (
	GroupUnordered    = queue.OrderingNone
	GroupOrderedByKey = queue.OrderingKey
)

// deadLetterReasons holds the names of the values of DeadRecord.Reason.
var deadLetterReasons = []string{"", "attempts", "consumer", "too_large"}

// DeadLetterReason returns the name by which clients know d.Reason.
func DeadLetterReason(d *DeadRecord) string { return record.EnumName(deadLetterReasons, d.Reason) }

// ConfigureGroupOffCore replaces the settings of a consumer group on the shard's leader, and blocks until
// the change is committed. A missing group is created at start, atomically with its settings, so that it
// never delivers a record under other settings. The call may be repeated.
//
// The response has the Outcome, and Applied if the group was created. The error reports that the leader
// did not respond, and that the effect is unknown.
func (s *Shard) ConfigureGroupOffCore(ctx context.Context, group string, config GroupConfig, start record.Start) (
	*GroupRequest, error,
) {
	r := &GroupRequest{Op: GroupConfigure, Group: group, Config: config, Start: start}
	return configureGroupCall.Call(ctx, s.Target(), *r)
}

// handleConfigureRPC implements ConfigureGroupOffCore on the leader.
func (s *Shard) handleConfigureRPC(ctx context.Context, r *GroupRequest) (*GroupRequest, error) {
	done := make(groupResponses, 2)
	setup := &groupSetup{
		seek: GroupRequest{
			Op: GroupSeek, Group: r.Group, Start: r.Start, OnlyIfNewGroup: true, Done: done, shard: s,
		},
		configure: GroupRequest{Op: GroupConfigure, Group: r.Group, Config: r.Config, Done: done, shard: s},
	}
	if err := s.host.loop.PostOffCore(setup); err != nil {
		return nil, err
	}
	for range cap(done) {
		select {
		case <-done:
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
	if setup.seek.Outcome != model.Succeeded {
		return &setup.seek, nil
	}
	setup.configure.Applied = setup.seek.Applied
	return &setup.configure, nil
}

// A groupSetup submits two group requests to the changelog as a unit. No other request runs between
// them, and their changes are written in the same batch.
type groupSetup struct {
	seek, configure GroupRequest
}

// Run implements core.Task.
func (u *groupSetup) Run(l *core.Loop) {
	u.seek.Outcome, u.configure.Outcome = model.Pending, model.Pending
	switch s := u.seek.shard; {
	case s.deleted:
		u.Serve(l, model.StreamDeleted)
	case !s.ServedLocally():
		u.Serve(l, model.NotLeader)
	default:
		s.Changelog().Submit(l, u)
	}
}

// SpaceNeeded implements changelog.Request.
func (u *groupSetup) SpaceNeeded() (bytes int, mayUseReserve bool) {
	seekBytes, seekMayUseReserve := (*groupCall)(&u.seek).SpaceNeeded()
	bytes, mayUseReserve = (*groupCall)(&u.configure).SpaceNeeded()
	return seekBytes + bytes, seekMayUseReserve && mayUseReserve
}

// Serve implements changelog.Request.
func (u *groupSetup) Serve(l *core.Loop, o model.Outcome) {
	(*groupCall)(&u.seek).Serve(l, o)
	if u.seek.Outcome != model.Succeeded {
		u.configure.finish(l, u.seek.Outcome)
		return
	}
	(*groupCall)(&u.configure).Serve(l, model.Pending)
}
