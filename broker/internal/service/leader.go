package service

import (
	"context"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/route"
)

// switchWaitTimeout limits the wait for the catalog before a client of a moving shard is redirected. It is the time that
// a broker waits for a catalog entry that a peer has already applied.
const switchWaitTimeout = time.Second

// RequireLeader returns nil if this broker leads sh, and otherwise an error with KindNotLeader or
// KindNoLeader. During an election or a move it blocks for a limited time, or until ctx ends. Handlers call it
// for requests that shards do not forward to their leader, and must continue with sh.Current().
func (s *Service) RequireLeader(ctx context.Context, sh *shard.Shard) error {
	if sh.Current().ServedLocally() {
		return nil
	}
	if s.catalog.Moves.IsMoving(sh) {
		// A broker that already knows of the switch may have sent the client here. Clients fail if they are sent back.
		catchUpCtx, cancel := context.WithTimeout(ctx, switchWaitTimeout)
		_ = s.catalog.CatchUp(catchUpCtx) // Without a quorum, the known leader is still the best hint.
		cancel()
	}
	leader, err := route.AwaitLeader(ctx, sh.Target())
	switch {
	case err != nil:
		return ShardError(model.NoLeader, sh)
	case leader != 0:
		return ShardError(model.NotLeader, sh)
	}
	return nil
}
