package replication

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/cache"
	"felix/broker/internal/queue"
	"felix/broker/internal/queue/queuetest"
	"felix/broker/internal/shard"
	"felix/broker/internal/tests/sim"
	"felix/wal"
	"felix/wal/record"
)

// publishOne publishes a record to the stream "long" and returns its offset.
func publishOne(w *sim.World, m *sim.Machine) record.Offset {
	w.T.Helper()
	a := sim.SingleRecord("record")
	w.ExpectPublish(m, "long", a, model.Appended)
	return a.BaseOffset
}

// readLong reads the stream "long" at an offset from the replica on m.
func readLong(m *sim.Machine, at record.Offset) ([]wal.Batch, error) {
	p := m.Process
	shard := p.Shard("long", 0)
	reader := p.Catalog.Lane(p.Catalog.Layout().Lane(shard.LaneID())).Log().NewReaderOffCore(shard.ID(), at)
	defer reader.Close()
	return reader.Read(wal.ReadLimits{})
}

func TestOnlyVoterDoesNotReuseOffsetsOfLostTail(t *testing.T) {
	faults := map[string]sim.TailFault{
		"zeroed": sim.ZeroLast(1), "body": sim.FlipLastByte, "header": sim.FlipLastHeader,
	}
	for name, fault := range faults {
		for _, kept := range []int{0, 3} {
			t.Run(fmt.Sprintf("%s after %d records", name, kept), func(t *testing.T) {
				sim.RunOnCluster(t, 1, func(w *sim.World, b *sim.History) {
					m := w.Machines[0]
					lane := m.Process.Shard("long", 0).LaneID()
					w.PublishAcknowledged(b, m, kept)
					lost := publishOne(w, m)
					w.KillTogether(m)
					fault(m, lane)
					w.Boot(m)
					sim.Sleep(10 * time.Second)
					next := publishOne(w, m)
					if next <= lost {
						w.T.Fatalf("offset %d was lost, and the next record has offset %d", lost, next)
					}

					w.KillTogether(m)
					w.Boot(m)
					sim.Sleep(10 * time.Second)
					if got := publishOne(w, m); got != next+1 {
						w.T.Errorf("after a restart the next record has offset %d, want %d", got, next+1)
					}
					if _, err := readLong(m, lost); err == nil {
						w.T.Errorf("the read of the lost offset %d returned no error", lost)
					}
					for at := range lost {
						if batches, err := readLong(m, at); err != nil || len(batches) == 0 {
							w.T.Errorf("offset %d is before the loss and is unreadable: %v", at, err)
						}
					}
				})
			})
		}
	}
}

// A learner that was down during the lost write must adopt the skipped offsets, as must a new broker.
func TestClusterGrowsAfterOnlyVoterSkippedOffsets(t *testing.T) {
	sim.RunOnCluster(t, 2, func(w *sim.World, b *sim.History) {
		voter, learner := w.Machines[0], w.Machines[1]
		lane := voter.Process.Shard("long", 0).LaneID()
		w.PublishAcknowledged(b, voter, 3)
		sim.Sleep(time.Second)
		w.KillTogether(learner)
		lost := publishOne(w, voter)
		w.KillTogether(voter)
		sim.ZeroLast(1)(voter, lane)
		w.Boot(voter)
		w.Boot(learner)
		sim.Sleep(10 * time.Second)
		next := publishOne(w, voter)
		if next <= lost {
			w.T.Fatalf("offset %d was lost, and the next record has offset %d", lost, next)
		}
		w.Join(w.NewMachine("c"))
		w.AwaitStable()
		w.MoveTo("long", learner)
		w.AwaitStable()
		if got := publishOne(w, learner); got != next+1 {
			w.T.Errorf("the new leader assigned offset %d, want %d", got, next+1)
		}
	})
}

// The learner has the only instance of the lost record, so its log must not be overwritten.
func TestLearnerKeepsRecordsThatOnlyVoterLost(t *testing.T) {
	sim.RunOnCluster(t, 2, func(w *sim.World, b *sim.History) {
		voter, learner := w.Machines[0], w.Machines[1]
		lane := voter.Process.Shard("long", 0).LaneID()
		before := len(sim.GroupsOf(voter, lane))
		w.PublishAcknowledged(b, voter, 3)
		sim.Sleep(time.Second)
		w.KillTogether(voter)
		sim.ZeroLast(len(sim.GroupsOf(voter, lane))-before)(voter, lane)
		w.Boot(voter)
		sim.Sleep(10 * time.Second)
		if next := publishOne(w, voter); next < 3 {
			w.T.Errorf("the next record reuses offset %d", next)
		}
		if faults := fmt.Sprint(learner.Process.Node.Faults()); !strings.Contains(faults, "conflict") {
			w.T.Errorf("the learner's problems are %s", faults)
		}
	})
}

func TestCachesAndGroupsWorkAfterOnlyVoterSkippedOffsets(t *testing.T) {
	sim.RunOnCluster(t, 1, func(w *sim.World, b *sim.History) {
		m := w.Machines[0]
		put := func() record.Offset {
			r := &cache.Request{Op: cache.PutValue, Value: []byte("value")}
			if !m.Process.DoCache(r) {
				w.T.Fatalf("the put ended with %v", r.Outcome)
			}
			return r.CurrentVersion
		}
		poll := func() *queue.Poll {
			r := &queue.Poll{Group: "workers", MaxRecords: 1}
			w.Must(queuetest.Do(m.Process.Ctx, m.Process.Shard("long", 0), r))
			return r
		}
		lane := m.Process.Shard("cache", 0).LaneID()
		w.PublishAcknowledged(b, m, 1)
		poll()
		put()
		lost := put()
		w.KillTogether(m)
		sim.ZeroLast(1)(m, lane)
		w.Boot(m)
		sim.Sleep(10 * time.Second)

		if next := put(); next <= lost {
			w.T.Errorf("version %d was lost, and the next put has version %d", lost, next)
		}
		next := publishOne(w, m)
		w.Must(m.Process.Shard("long", 0).TrimOffCore(m.Process.Ctx, next, shard.AnyTime))
		r := poll()
		if len(r.Claims) == 0 || r.Claims[0].From != next {
			w.T.Errorf("after the trim the group claimed %v, want offset %d", r.Claims, next)
		}
	})
}
