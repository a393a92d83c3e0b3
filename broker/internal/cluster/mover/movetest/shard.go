package movetest

import (
	"felix/broker/internal/base/model"
	"felix/broker/internal/cluster/mover"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/shardtest"
	"felix/core"
)

// MoveToOtherCore moves a durable shard of a broker with two cores, and waits until its old log is deleted.
func MoveToOtherCore(b *shardtest.Broker, s *shard.Shard) {
	b.T.Helper()
	target := shard.FindLane(b.Hosts, 1-s.LaneID())
	c := mover.NewCopy(s, target, 1)
	if _, err := c.CatchUp(b.T.Context(), func(int) error { return nil }); err != nil {
		b.T.Fatal(err)
	}
	if err := c.Finish(b.T.Context()); err != nil {
		b.T.Fatal(err)
	}
	s.Move.SwitchLane(b.Hosts, target, model.Placement{Generation: 1, LastMove: 1})
	AwaitLogRemoval(b, s)
}

// AwaitLogRemoval waits until the lane of s has deleted its log.
func AwaitLogRemoval(b *shardtest.Broker, s *shard.Shard) {
	b.T.Helper()
	b.Eventually(s, "the removal of the log", func(*core.Loop) bool {
		_, _, isKnown := s.Lane().Log().RangeOffCore(s.ID())
		return !isKnown
	})
}
