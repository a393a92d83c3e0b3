package shard

import (
	"context"
	"errors"

	"felix/broker/internal/model"
	"felix/core"
)

// FenceIfEmptyOffCore asks the leader of an in-memory shard of a cluster to stop the shard for the move with
// the given generation. It fails if the shard holds data. Requests then wait until the catalog switches the
// shard or rolls the move back. The fence is not replicated, like the shard's data.
func (s *Shard) FenceIfEmptyOffCore(ctx context.Context, generation uint32) error {
	_, err := moveStepCall.Call(ctx, s.Target(), MoveRequest{Step: rpcMoveFence, SourceID: s.ID(), Generation: generation})
	return err
}

// handleInMemoryFence implements FenceIfEmptyOffCore on the leader.
func (s *Shard) handleInMemoryFence(generation uint32) (err error) {
	failed := s.host.RunOffCore(func(*core.Loop) {
		switch {
		case s.hasEndedMove(generation):
			err = errMoveEnded
		case !s.ServedLocally():
			err = model.ErrNotLeader
		case s.inMemoryLoad().HasVolatileData || s.hasUnfinishedWrites():
			err = errors.New("it is in memory and holds data, which the move would lose")
		default:
			s.setFence(generation)
			s.isSuspended = true
			s.notServing.Store(true)
		}
	})
	return errors.Join(failed, err)
}

func (s *Shard) hasUnfinishedWrites() bool {
	cl := s.changelog
	return s.delivered < s.appended || s.blockedAppends.length > 0 || cl != nil && cl.CommittedOffset() < cl.NextOffset()
}
