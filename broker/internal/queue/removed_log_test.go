package queue_test

import (
	"errors"
	"testing"

	"felix/broker/internal/base/model"
	"felix/broker/internal/cache"
	"felix/broker/internal/cluster/mover/movetest"
	"felix/broker/internal/queue"
	"felix/broker/internal/queue/queuetest"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/shardtest"
	"felix/core"
	"felix/fanout"
)

// openMovableShard returns a shard with 10 records in a broker with two cores.
func openMovableShard(t *testing.T) (*shardtest.Broker, *shard.Shard) {
	o := shardtest.Options{Cores: 2, Setup: func(h *shard.Host) {
		cache.Register(h)
		queue.Register(h, queue.Limits{})
	}}
	b := shardtest.Open(t, o, shardtest.OnSimulatedDisk())
	s := b.Stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	b.Fill(s, 0, 10)
	return b, s
}

func TestDeadLetterOfRemovedLogReportsTheCause(t *testing.T) {
	for _, want := range []error{model.ErrNotLeader, fanout.ErrDeleted} {
		b, s := openMovableShard(t)
		if want == model.ErrNotLeader {
			movetest.MoveToOtherCore(b, s)
		} else {
			b.Delete("s")
			movetest.AwaitLogRemoval(b, s)
		}
		if _, err := queue.ReadDeadRecordOffCore(s, 5, 1); !errors.Is(err, want) {
			t.Errorf("got %v, want %v", err, want)
		}
	}
}

func TestLateDeadLetterLeavesNoChangelogInTheOldLane(t *testing.T) {
	b, s := openMovableShard(t)
	header := queue.Header{Group: "g"}
	shardtest.Check(t, "error", queuetest.Do(t.Context(), s, &queue.Poll{Header: header, MaxRecords: 1}), nil)
	release := shardtest.HoldReads(s)
	r := &queue.Settle{Header: header, Op: queue.DeadLetter}
	b.On(s, func(l *core.Loop) { queue.Submit(l, s, r) })
	movetest.MoveToOtherCore(b, s)
	release()
	b.Eventually(s, "the response", func(*core.Loop) bool { return r.Outcome != model.Pending })
	shardtest.Check(t, "outcome", r.Outcome, model.NotLeader)
	// A new changelog would have attached the groups again.
	b.On(s, func(*core.Loop) { shardtest.Check(t, "groups", s.Attachments[shard.GroupService], nil) })
}
