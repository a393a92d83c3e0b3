package replication

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/queue"
	"felix/broker/internal/queue/queuestate"
	"felix/broker/internal/queue/queuetest"
	"felix/broker/internal/tests/sim"
	"felix/replicate"
)

func TestScrubberRepairsReplicasWithoutReads(t *testing.T) {
	const stream = "unread-stream"
	for name, test := range map[string]struct {
		text            string
		shards          int
		inCatalog       bool
		includingLeader bool
	}{
		"both followers":                {text: "unread record", shards: 1},
		"leader and follower":           {text: "unread record", shards: 1, includingLeader: true},
		"more ranges than a lane lists": {text: "unread record", shards: 1000},
		"catalog":                       {text: stream, shards: 1, inCatalog: true},
		"leader of the catalog":         {text: stream, shards: 1, inCatalog: true, includingLeader: true},
	} {
		t.Run(name, func(t *testing.T) {
			sim.Run(t, *sim.FirstSeed, func(w *sim.World, _ *sim.History) {
				w.Bootstrap(w.Machines[0])
				w.Join(w.NewMachine("b"))
				w.Join(w.NewMachine("c"))
				w.AwaitStable()
				w.Create(stream, uint32(test.shards))
				p := w.Machines[0].Process
				lane := p.Shard(stream, 0).LaneID()
				for i := range test.shards {
					if s := p.Shard(stream, i); s.LaneID() == lane {
						p.Publish(s, sim.SingleRecord(fmt.Sprint("unread record ", i)))
					}
				}
				for range 30 {
					w.ExpectPublish(p.Machine, stream, sim.SingleRecord(strings.Repeat(".", 20<<10)), model.Appended)
				}
				sim.Sleep(3 * sim.PurgeAfter) // defragmentation, which would also find the corruption, has ended
				if test.inCatalog {
					lane = replicate.CatalogLane
				}
				leader, first, second := w.LaneRoles(lane)
				if test.includingLeader {
					second = leader
				}
				text := []byte(test.text)
				if first.FlipText(lane, text) == 0 || second.FlipText(lane, text) == 0 {
					w.T.Fatal("a replica does not store the text")
				}
				sim.AwaitIntact(w, text)
				w.AwaitStable()
				if len(first.Process.Node.Faults()) == 0 {
					w.T.Error("the repair is not reported")
				}
			}, sim.WithScrubber)
		})
	}
}

func TestLaneWithUnrecoverableRecordReplacesReplica(t *testing.T) {
	for name, lose := range map[string]func(w *sim.World, m *sim.Machine, lane uint64){
		"lost disk": func(w *sim.World, m *sim.Machine, _ uint64) { w.EmptyDisk(nil, m) },
		"lost lane": func(w *sim.World, m *sim.Machine, lane uint64) {
			w.Kill(m)
			sim.DeleteLaneFiles(m, lane)
			w.Boot(m)
		},
	} {
		t.Run(name, func(t *testing.T) {
			runScrubbedScenario(t, func(w *sim.World, b *sim.History) {
				w.ExpectPublish(w.Machines[0], "long", sim.SingleRecord("unrecoverable"), model.Appended)
				b.Fill(sim.BacklogRecords)
				sim.RestartOthers(w, nil)
				w.AwaitStable()
				lane := w.Machines[0].Process.Shard("long", 0).LaneID()
				for _, m := range w.Machines {
					if m.FlipText(lane, []byte("unrecoverable")) == 0 {
						w.T.Fatal("a replica does not store the record")
					}
				}
				sim.Sleep(30 * time.Second)
				w.AwaitStable()
				_, follower, _ := w.LaneRoles(lane)
				lose(w, follower, lane)
				sim.Sleep(10 * time.Second)
				w.AwaitStable()
			})
		})
	}
}

// runScrubbedScenario is like RunOnCluster with three nodes and WithScrubber.
func runScrubbedScenario(t *testing.T, scenario func(*sim.World, *sim.History)) {
	sim.Run(t, *sim.FirstSeed, func(w *sim.World, b *sim.History) {
		w.Bootstrap(w.Machines[0])
		w.Join(w.NewMachine("b"))
		w.Join(w.NewMachine("c"))
		w.AwaitStable()
		scenario(w, b)
	}, sim.WithScrubber)
}

func TestRecoveryPreviewReportsLostGroupState(t *testing.T) {
	runScrubbedScenario(t, func(w *sim.World, b *sim.History) {
		b.Fill(3)
		p := w.Machines[0].Process
		s := p.Shard("long", 0)
		create := &queue.Admin{Group: "old-group", Op: queue.Configure,
			Config: queuestate.Config{MaxInFlight: 1}}
		w.Must(queuetest.Do(p.Ctx, s, create))
		sim.Sleep(5 * time.Second)
		w.KillTogether(w.Machines[1:]...)
		expectLoss := func(want bool) {
			sim.Sleep(15 * time.Second)
			step, _, err := p.Node.Recover(p.Ctx, []string{"b", "c"}, true)
			w.Must(err)
			intact, err := p.Node.IntactOffsets(p.Ctx, step)
			w.Must(err)
			if _, isLost := intact[s.ID()|model.ChangelogIDBit]; isLost != want || intact[s.ID()] != 3 {
				w.T.Errorf("the preview has %d records and lost groups %v, want 3 and %v", intact[s.ID()], isLost, want)
			}
		}
		expectLoss(false)
		if p.Machine.FlipText(s.LaneID(), []byte("old-group")) == 0 {
			w.T.Fatal("the survivor does not store the group")
		}
		expectLoss(true)
	})
}
