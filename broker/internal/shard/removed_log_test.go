package shard

import (
	"felix/broker/internal/model"
	"felix/core"
)

// moveToOtherCore moves a durable shard of a broker with two cores, and waits until its old log is deleted.
func (b *broker) moveToOtherCore(s *Shard) {
	b.t.Helper()
	target := FindLane(b.hosts, 1-s.LaneID())
	c := NewCopy(s, target, 1)
	if _, err := c.CatchUp(b.t.Context(), func(int) error { return nil }); err != nil {
		b.t.Fatal(err)
	}
	if err := c.Finish(b.t.Context()); err != nil {
		b.t.Fatal(err)
	}
	s.SwitchLane(b.hosts, target, model.Placement{Generation: 1, LastMove: 1})
	b.awaitLogRemoval(s)
}

func (b *broker) awaitLogRemoval(s *Shard) {
	b.t.Helper()
	b.eventually(s, "the removal of the log", func(*core.Loop) bool {
		_, _, isKnown := s.log.lane.Log().RangeOffCore(s.log.id)
		return !isKnown
	})
}
