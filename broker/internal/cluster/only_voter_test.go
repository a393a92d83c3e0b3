package cluster_test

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
	"felix/wal"
	"felix/wal/record"
)

// publishOne publishes a record to the stream "long" and returns its offset.
func (w *world) publishOne(m *machine) record.Offset {
	w.t.Helper()
	a := singleRecord("record")
	w.expectPublish(m, "long", a, model.Appended)
	return a.BaseOffset
}

// readLong reads the stream "long" at an offset from the replica on m.
func readLong(m *machine, at record.Offset) ([]wal.Batch, error) {
	p := m.process
	shard := p.shard("long", 0)
	reader := p.catalog.Lane(p.catalog.Layout().Lane(shard.LaneID())).Log().NewReaderOffCore(shard.ID(), at)
	defer reader.Close()
	return reader.Read(wal.ReadLimits{})
}

func TestOnlyVoterDoesNotReuseOffsetsOfLostTail(t *testing.T) {
	faults := map[string]tailFault{"zeroed": zeroLast(1), "body": flipLastByte, "header": flipLastHeader}
	for name, fault := range faults {
		for _, kept := range []int{0, 3} {
			t.Run(fmt.Sprintf("%s after %d records", name, kept), func(t *testing.T) {
				runScenario(t, 1, func(w *world, b *history) {
					m := w.machines[0]
					lane := m.process.shard("long", 0).LaneID()
					w.publishAcknowledged(b, m, kept)
					lost := w.publishOne(m)
					w.killTogether(m)
					fault(m, lane)
					w.boot(m)
					sleep(10 * time.Second)
					next := w.publishOne(m)
					if next <= lost {
						w.t.Fatalf("offset %d was lost, and the next record has offset %d", lost, next)
					}

					w.killTogether(m)
					w.boot(m)
					sleep(10 * time.Second)
					if got := w.publishOne(m); got != next+1 {
						w.t.Errorf("after a restart the next record has offset %d, want %d", got, next+1)
					}
					if _, err := readLong(m, lost); err == nil {
						w.t.Errorf("the read of the lost offset %d returned no error", lost)
					}
					for at := range lost {
						if batches, err := readLong(m, at); err != nil || len(batches) == 0 {
							w.t.Errorf("offset %d is before the loss and is unreadable: %v", at, err)
						}
					}
				})
			})
		}
	}
}

// A learner that was down during the lost write must adopt the skipped offsets, as must a new broker.
func TestClusterGrowsAfterOnlyVoterSkippedOffsets(t *testing.T) {
	runScenario(t, 2, func(w *world, b *history) {
		voter, learner := w.machines[0], w.machines[1]
		lane := voter.process.shard("long", 0).LaneID()
		w.publishAcknowledged(b, voter, 3)
		sleep(time.Second)
		w.killTogether(learner)
		lost := w.publishOne(voter)
		w.killTogether(voter)
		zeroLast(1)(voter, lane)
		w.boot(voter)
		w.boot(learner)
		sleep(10 * time.Second)
		next := w.publishOne(voter)
		if next <= lost {
			w.t.Fatalf("offset %d was lost, and the next record has offset %d", lost, next)
		}
		w.join(w.newMachine("c"))
		w.awaitStable()
		w.moveTo("long", learner)
		w.awaitStable()
		if got := w.publishOne(learner); got != next+1 {
			w.t.Errorf("the new leader assigned offset %d, want %d", got, next+1)
		}
	})
}

// The learner has the only instance of the lost record, so its log must not be overwritten.
func TestLearnerKeepsRecordsThatOnlyVoterLost(t *testing.T) {
	runScenario(t, 2, func(w *world, b *history) {
		voter, learner := w.machines[0], w.machines[1]
		lane := voter.process.shard("long", 0).LaneID()
		before := len(groupsOf(voter, lane))
		w.publishAcknowledged(b, voter, 3)
		sleep(time.Second)
		w.killTogether(voter)
		zeroLast(len(groupsOf(voter, lane))-before)(voter, lane)
		w.boot(voter)
		sleep(10 * time.Second)
		if next := w.publishOne(voter); next < 3 {
			w.t.Errorf("the next record reuses offset %d", next)
		}
		if faults := fmt.Sprint(learner.process.node.Faults()); !strings.Contains(faults, "conflict") {
			w.t.Errorf("the learner's problems are %s", faults)
		}
	})
}

func TestCachesAndGroupsWorkAfterOnlyVoterSkippedOffsets(t *testing.T) {
	runScenario(t, 1, func(w *world, b *history) {
		m := w.machines[0]
		put := func() record.Offset {
			r := &cache.Request{Op: cache.PutValue, Value: []byte("value")}
			if !m.process.doCache(r) {
				w.t.Fatalf("the put ended with %v", r.Outcome)
			}
			return r.CurrentVersion
		}
		poll := func() *queue.Poll {
			r := &queue.Poll{Group: "workers", MaxRecords: 1}
			w.must(queuetest.Do(m.process.ctx, m.process.shard("long", 0), r))
			return r
		}
		lane := m.process.shard("cache", 0).LaneID()
		w.publishAcknowledged(b, m, 1)
		poll()
		put()
		lost := put()
		w.killTogether(m)
		zeroLast(1)(m, lane)
		w.boot(m)
		sleep(10 * time.Second)

		if next := put(); next <= lost {
			w.t.Errorf("version %d was lost, and the next put has version %d", lost, next)
		}
		next := w.publishOne(m)
		w.must(m.process.shard("long", 0).TrimOffCore(m.process.ctx, next, shard.AnyTime))
		r := poll()
		if len(r.Claims) == 0 || r.Claims[0].From != next {
			w.t.Errorf("after the trim the group claimed %v, want offset %d", r.Claims, next)
		}
	})
}
