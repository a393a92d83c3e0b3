package shard

import (
	"errors"
	"testing"

	"felix/broker/internal/model"
	"felix/core"
	"felix/fanout"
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

// A read can wait for its turn until the lane has deleted the shard's log. It must not take the shard for empty.
func TestReadsOfRemovedLogReportTheCause(t *testing.T) {
	for name, want := range map[string]error{"moved": model.ErrNotLeader, "deleted": fanout.ErrDeleted} {
		t.Run(name, func(t *testing.T) {
			b := openBroker(t, options{cores: 2}, onSimulatedDisk())
			stream := b.stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
			b.fill(stream, 0, 10)
			cache := b.stream(model.StreamConfig{Name: "c", Kind: model.KindCache, Durable: true}).Shards()[0]
			b.put(cache, "k", "v", 0)
			w := b.watch(cache, &Watch{Key: "k", HasFromVersion: true})
			for _, s := range []*Shard{stream, cache} {
				if want == model.ErrNotLeader {
					b.moveToOtherCore(s)
				} else {
					b.delete(s.stream.Config.Name)
					b.awaitLogRemoval(s)
				}
			}
			expect := func(read string, err error) {
				if !errors.Is(err, want) {
					t.Fatalf("%s: got %v, want %v", read, err, want)
				}
			}
			_, _, err := stream.Log().Read(0, 0, 0, 0)
			expect("the first page", err)
			_, _, err = stream.Log().Read(5, 0, 0, 0)
			expect("a later page", err)
			_, _, err = stream.Log().OffsetForTime(0)
			expect("the offset for a time", err)
			_, err = stream.Log().EncodeFrames(5, 10, false, 1, 1)
			expect("a subscriber's frames", err)
			_, err = w.initial(t)
			expect("a watch's history", err)
		})
	}
}
