package moves

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
	"felix/broker/internal/queue"
	"felix/broker/internal/queue/queuestate"
	"felix/broker/internal/queue/queuetest"
	"felix/broker/internal/shard"
	"felix/broker/internal/tests/sim"
	"felix/replicate"
	"felix/wal/record"
)

// handoverWindow is the default of queue.Limits.HandoverWindow.
const handoverWindow = 7 * time.Second

// A growthScenario has a stream that starts with two shards, and a key-ordered group.
type growthScenario struct{ *sim.World }

func runGrowthScenario(t *testing.T, scenario func(growthScenario)) {
	sim.RunOnCluster(t, 3, func(w *sim.World, _ *sim.History) {
		w.Create(sim.JobStream, 2)
		s := growthScenario{w}
		for index := range 2 {
			doGroup(s, index,
				queue.Admin{Op: queue.Configure, Config: queuestate.Config{Ordering: queuestate.OrderingKey}})
		}
		scenario(s)
	})
}

// growthFaults lists the events after which shard 0 must restore its state from the log.
var growthFaults = map[string]func(growthScenario){
	"no fault": func(growthScenario) {},
	"failover": func(s growthScenario) {
		leader, _, _ := s.Roles(sim.JobStream)
		restart := s.Kill(leader)
		doGroup(s, 0, queue.Admin{Op: queue.Describe})
		restart()
	},
	"restart": func(s growthScenario) {
		for _, m := range s.Machines {
			s.Kill(m)
		}
		for _, m := range s.Machines {
			s.Boot(m)
		}
		doGroup(s, 0, queue.Admin{Op: queue.Describe})
	},
	"move": func(s growthScenario) {
		lane, leader := s.OtherLane(sim.JobStream)
		s.StartMove(leader, sim.JobStream, lane)
		s.Eventually("the shard has moved", func() bool {
			return leader.Process.Shard(sim.JobStream, 0).LaneID() == lane
		})
	},
}

// keyWithHomes returns a key that has the given shards at the shard counts 2, 3 and 4.
func keyWithHomes(homes ...uint64) string {
	for i := 0; ; i++ {
		hash := record.KeyHash(fmt.Append(nil, i))
		if slices.Equal(homes, []uint64{hash % 2, hash % 3, hash % 4}) {
			return fmt.Sprint(i)
		}
	}
}

func (s growthScenario) grow(via *sim.Machine, count uint32) {
	p := via.Process
	_, err := p.Catalog.Streams.Patch(p.Ctx, "t", "n", sim.JobStream, catalog.Patch{Shards: &count})
	s.Must(err)
	sim.Sleep(500 * time.Millisecond)
}

// doGroup repeats a request to the group until it succeeds.
func doGroup[T any, P interface {
	*T
	queue.Request
}](s growthScenario, index int, request T) (r P) {
	P(&request).Head().Group = "ordered"
	s.Eventually("the group responds", func() bool {
		p, attempt := s.Running()[0], request
		r = &attempt
		ctx, cancel := context.WithTimeout(p.Ctx, 5*time.Second+1)
		defer cancel()
		err := queuetest.Do(ctx, p.Shard(sim.JobStream, index), r)
		return err == nil && r.Head().Outcome == model.Succeeded
	})
	return r
}

func keyedRecord(key string) *shard.Append {
	return &shard.Append{
		Records: record.AppendWithAttributes(nil, key, true, nil, nil), RecordCount: 1, HasAttributes: true,
	}
}

func (s growthScenario) store(index int, key string) {
	s.T.Helper()
	p := s.Running()[0]
	if o := p.Publish(p.Shard(sim.JobStream, index), keyedRecord(key))[0]; o != model.Appended {
		s.T.Fatalf("a publish to shard %d ends with %v", index, o)
	}
}

// poll polls a shard until it delivers a record or the time has passed.
func (s growthScenario) poll(index int, limit time.Duration) (claims []queuestate.RecordRange) {
	for start := time.Now(); len(claims) == 0 && time.Since(start) < limit; sim.Sleep(100 * time.Millisecond) {
		claims = doGroup(s, index, queue.Poll{MaxRecords: 1}).Claims
	}
	return claims
}

func (s growthScenario) expectHeld(index int, duration time.Duration) {
	s.T.Helper()
	if claims := s.poll(index, duration); len(claims) > 0 {
		s.T.Fatalf("shard %d delivers record %d too early", index, claims[0].From)
	}
}

// finish expects a delivery in less than a window, and acknowledges it.
func (s growthScenario) finish(index int) {
	s.T.Helper()
	claims := s.poll(index, handoverWindow-time.Second)
	if len(claims) == 0 {
		s.T.Fatalf("shard %d delivers no record", index)
	}
	doGroup(s, index, queue.Settle{Op: queue.Ack, Offset: claims[0].From})
}

// A key moves from shard 0 to shard 1 and back.
func TestKeyOrderAcrossGrowthsIgnoresClocks(t *testing.T) {
	for _, tt := range []struct {
		name, fault      string
		proposer, others time.Duration // the errors of the clocks
	}{
		{"proposer behind", "no fault", -2 * time.Minute, 0},
		{"proposer ahead", "no fault", time.Hour, 0},
		{"leader behind", "failover", 0, -time.Hour},
		{"leader ahead", "move", 0, 2 * time.Minute},
		{"all ahead", "restart", time.Hour, time.Hour},
	} {
		t.Run(tt.name, func(t *testing.T) {
			runGrowthScenario(t, func(s growthScenario) {
				_, followers, _ := s.Roles(sim.JobStream)
				for _, m := range s.Machines {
					m.Skew.Store(int64(tt.others))
				}
				followers[0].Skew.Store(int64(tt.proposer))
				key := keyWithHomes(0, 1, 0)
				s.store(0, key)
				s.grow(followers[0], 3)
				s.store(1, key)
				s.grow(followers[0], 4)
				s.store(0, key)
				s.expectHeld(1, handoverWindow+2*time.Second)
				for _, m := range s.Machines {
					m.Skew.Store(0)
				}
				growthFaults[tt.fault](s)
				s.finish(0)
				s.expectHeld(0, 2*time.Second)
				s.finish(1)
				s.finish(0)
			})
		})
	}
}

func TestMovedKeyWaitsForLateRecordsInItsFormerShard(t *testing.T) {
	runGrowthScenario(t, func(s growthScenario) {
		moved, witness, unmoved := keyWithHomes(1, 0, 3), keyWithHomes(1, 1, 3), keyWithHomes(1, 0, 1)
		s.grow(s.Machines[0], 4)
		for _, m := range s.Machines {
			m.Skew.Store(int64(time.Hour))
		}

		// During the window, only the keys that keep their shard proceed.
		s.store(3, moved)
		s.store(1, unmoved)
		s.finish(1)
		s.expectHeld(3, handoverWindow/2)
		s.store(1, moved)
		s.expectHeld(3, handoverWindow)
		s.finish(1)
		s.finish(3)

		// Afterwards, an earlier report does not cover a new record.
		s.store(1, moved)
		s.store(3, moved)
		s.store(3, witness)
		unsettled := s.poll(1, time.Second)
		s.finish(3)
		s.expectHeld(3, 3*time.Second)
		doGroup(s, 1, queue.Settle{Op: queue.Ack, Offset: unsettled[0].From})
		s.finish(3)
	})
}

func TestWaitAfterSeekSurvivesLeaderChanges(t *testing.T) {
	for name, fault := range growthFaults {
		t.Run(name, func(t *testing.T) {
			runGrowthScenario(t, func(s growthScenario) {
				key := keyWithHomes(1, 0, 1)
				s.store(1, key)
				s.grow(s.Machines[0], 3)
				s.store(0, key)
				sim.Sleep(handoverWindow)
				s.finish(1)
				s.finish(0)

				seek := queue.Admin{Op: queue.Seek, Start: record.Start{Kind: record.StartEarliest}}
				doGroup(s, 0, seek)
				fault(s)
				s.expectHeld(0, handoverWindow/2)
				doGroup(s, 1, seek)
				s.expectHeld(0, handoverWindow)
				s.finish(1)
				s.finish(0)
			})
		})
	}
}

func TestLeaderLearnsOfGrowthBeforeItStoresForwardedKey(t *testing.T) {
	runGrowthScenario(t, func(s growthScenario) {
		proposer, leader, _ := s.LaneRoles(replicate.CatalogLane)
		s.MoveTo(sim.JobStream, leader)
		s.AwaitStable()
		resume := s.StallCatalog(leader)
		s.grow(proposer, 3)
		key := keyWithHomes(1, 0, 1)
		p := proposer.Process
		outcome := p.Publish(p.Shard(sim.JobStream, 0), keyedRecord(key))[0]
		if outcome == model.Appended && leader.Process.Shard(sim.JobStream, 0).ServedLocally() {
			s.T.Error("a leader that does not know of the growth has stored a moved key")
		}
		resume()
		s.AwaitStable()
		s.store(0, key)
	})
}

// A consumer calls ExtendGroups before it attaches, and afterwards treats a missing group as deleted.
func TestExtendGroupsWaitsForTheCommitOfAnEarlierCall(t *testing.T) {
	runGrowthScenario(t, func(s growthScenario) {
		s.grow(s.Machines[0], 3)
		i := slices.IndexFunc(s.Running(), func(p *sim.Process) bool {
			return p.Shard(sim.JobStream, 2).ServedLocally()
		})
		leader := s.Running()[i]
		operations := newService(s.World, leader)
		extend := func(limit time.Duration) error {
			ctx, cancel := context.WithTimeout(leader.Ctx, limit)
			defer cancel()
			return operations.ExtendGroups(ctx, leader.Stream(sim.JobStream), "ordered")
		}
		reconnect := s.DropRaft(leader.Shard(sim.JobStream, 2).LaneID(), leader.Machine)
		for attempt := range 2 {
			if extend(100*time.Millisecond) == nil {
				t.Errorf("attempt %d has succeeded, although the added shard cannot commit", attempt)
			}
		}
		reconnect()
		s.Eventually("the group reaches the added shard", func() bool { return extend(5*time.Second) == nil })
		if !doGroup(s, 2, queue.Admin{Op: queue.Describe}).Info.Exists {
			t.Error("the added shard lacks the group")
		}
	})
}
