package service

import (
	"context"

	"felix/broker/internal/model"
	"felix/broker/internal/route"
	"felix/broker/internal/shard"
	"felix/wal"
)

// RequireLeader returns nil if this broker leads s, and otherwise an error with KindNotLeader or
// KindNoLeader. During an election it blocks for a limited time, or until ctx ends. Handlers call it
// for requests that shards do not forward to their leader, and must continue with s.Current().
func RequireLeader(ctx context.Context, s *shard.Shard) error {
	if s.Current().ServedLocally() {
		return nil
	}
	leader, err := route.AwaitLeader(ctx, s.Target())
	switch {
	case err != nil:
		return ShardError(model.NoLeader, s)
	case leader != 0:
		return ShardError(model.NotLeader, s)
	}
	return nil
}

// LeaderGeneration returns a number that increases with each new leader of s, so that clients can
// ignore outdated leader announcements. The stream's ID forms the high bits and the leader's epoch the
// low bits, so it also increases when a stream is deleted and recreated.
func LeaderGeneration(s *shard.Shard, term uint64) uint64 {
	return s.Stream().ID<<24 + uint64(s.LeaderEpoch(wal.Term(term)))
}
