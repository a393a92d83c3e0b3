package groups_test

import (
	"errors"
	"testing"

	"felix/broker/internal/groups"
	"felix/broker/internal/groups/groupstest"
	"felix/broker/internal/model"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/shardtest"
	"felix/core"
	"felix/fanout"
)

// moveToOtherCore moves a durable shard of a broker with two cores, and waits until its old log is deleted.
func moveToOtherCore(b *shardtest.Broker, s *shard.Shard) {
	b.T.Helper()
	target := shard.FindLane(b.Hosts, 1-s.LaneID())
	c := shard.NewCopy(s, target, 1)
	if _, err := c.CatchUp(b.T.Context(), func(int) error { return nil }); err != nil {
		b.T.Fatal(err)
	}
	if err := c.Finish(b.T.Context()); err != nil {
		b.T.Fatal(err)
	}
	s.SwitchLane(b.Hosts, target, model.Placement{Generation: 1, LastMove: 1})
	awaitLogRemoval(b, s)
}

func awaitLogRemoval(b *shardtest.Broker, s *shard.Shard) {
	b.T.Helper()
	b.Eventually(s, "the removal of the log", func(*core.Loop) bool {
		_, _, isKnown := shardtest.LaneOf(s).Log().RangeOffCore(s.ID())
		return !isKnown
	})
}

// openMovableShard returns a shard with 10 records in a broker with two cores.
func openMovableShard(t *testing.T) (*shardtest.Broker, *shard.Shard) {
	o := shardtest.Options{Cores: 2, Setup: func(h *shard.Host) { groups.Register(h, groups.Limits{}) }}
	b := shardtest.Open(t, o, shardtest.OnSimulatedDisk())
	s := b.Stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	b.Fill(s, 0, 10)
	return b, s
}

func TestDeadLetterOfRemovedLogReportsTheCause(t *testing.T) {
	for _, want := range []error{model.ErrNotLeader, fanout.ErrDeleted} {
		b, s := openMovableShard(t)
		if want == model.ErrNotLeader {
			moveToOtherCore(b, s)
		} else {
			b.Delete("s")
			awaitLogRemoval(b, s)
		}
		if _, err := groups.ReadDeadRecordOffCore(s, 5, 1); !errors.Is(err, want) {
			t.Errorf("got %v, want %v", err, want)
		}
	}
}

func TestLateDeadLetterLeavesNoChangelogInTheOldLane(t *testing.T) {
	b, s := openMovableShard(t)
	header := groups.Header{Group: "g"}
	shardtest.Check(t, "error", groupstest.Do(t.Context(), s, &groups.Poll{Header: header, MaxRecords: 1}), nil)
	release := shardtest.HoldReads(s)
	r := &groups.Settle{Header: header, Op: groups.DeadLetter}
	b.On(s, func(l *core.Loop) { groups.Submit(l, s, r) })
	moveToOtherCore(b, s)
	release()
	b.Eventually(s, "the response", func(*core.Loop) bool { return r.Outcome != model.Pending })
	shardtest.Check(t, "outcome", r.Outcome, model.NotLeader)
	// A new changelog would have attached the groups again.
	b.On(s, func(*core.Loop) { shardtest.Check(t, "groups", s.Attachments[shard.GroupService], nil) })
}
