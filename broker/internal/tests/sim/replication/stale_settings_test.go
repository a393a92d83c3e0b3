package replication

import (
	"slices"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
	"felix/broker/internal/reclaim/compaction/compactiontest"
	"felix/broker/internal/tests/sim"
)

// A leader whose catalog has missed a change of the settings must not delete the records that the change protects.
func TestLeaderWithOutdatedCatalogDeletesNothing(t *testing.T) {
	const period = 2 * time.Second
	const updates = 3
	keepsAll := catalog.Patch{Update: func(s *model.Settings) error {
		s.Retention = model.Retention{MaxAge: model.UnlimitedAge, MaxSizeBytes: model.UnlimitedSize}
		return nil
	}}
	for name, tt := range map[string]struct {
		config model.StreamConfig
		patch  catalog.Patch
	}{
		"age":  {model.StreamConfig{Retention: model.Retention{MaxAge: period}}, keepsAll},
		"size": {model.StreamConfig{Retention: model.Retention{MaxSizeBytes: 1}}, keepsAll},
		"compaction by key": {
			model.StreamConfig{Compaction: model.Compaction{Policy: model.CleanupCompact, MaxLag: period}},
			catalog.Patch{Update: func(s *model.Settings) error {
				s.Compaction = model.Compaction{Policy: model.CleanupCompact, MinLag: time.Hour}
				return nil
			}},
		},
	} {
		for cause, miss := range missedChanges() {
			t.Run(name+"/"+cause, func(t *testing.T) {
				sim.RunOnCluster(t, miss.nodes, func(w *sim.World, _ *sim.History) {
					first := w.Machines[0].Process
					config := tt.config
					config.Tenant, config.Namespace, config.Name, config.Durable = "t", "n", "limited", true
					w.Must(first.Catalog.CreateStreamWithParents(first.Ctx, config))
					sim.Sleep(time.Second)

					leader, end := miss.begin(w, func(p *sim.Process) {
						_, err := p.Catalog.Streams.Patch(p.Ctx, "t", "n", "limited", tt.patch)
						w.Must(err)
					})
					s := leader.Shard("limited", 0)
					for range updates {
						outcome := leader.Publish(s, compactiontest.Updates("key", "value"))[0]
						if outcome != model.Appended {
							w.T.Fatalf("publish: %v", outcome)
						}
					}
					sim.Sleep(time.Minute)
					end()
					sim.Sleep(2 * period)
					if start, payloads, _ := leader.Contents(s); start != 0 || len(payloads) != updates {
						w.T.Errorf("the log has %d of %d records, from offset %d", len(payloads), updates, start)
					}
				})
			})
		}
	}
}

// A missedChange is a way in which the leader of the stream "limited" misses a change of the catalog.
type missedChange struct {
	nodes int
	// begin calls change, and returns the leader and a function that brings the change to it.
	begin func(w *sim.World, change func(via *sim.Process)) (leader *sim.Process, end func())
}

func missedChanges() map[string]missedChange {
	return map[string]missedChange{
		"stalled catalog": {3, func(w *sim.World, change func(*sim.Process)) (*sim.Process, func()) {
			first, leader := w.Machines[0].Process, w.Machines[1].Process
			w.PinLane(first.Shard("limited", 0).LaneID(), leader.Machine)
			w.AwaitStable()
			resume := w.StallCatalog(leader.Machine)
			change(first)
			return leader, resume
		}},
		"recovery": {3, func(w *sim.World, change func(*sim.Process)) (*sim.Process, func()) {
			survivor := w.Machines[1]
			w.Kill(survivor)
			sim.Sleep(5 * time.Second)
			change(w.Machines[0].Process)
			sim.RecoverStreamAlone(w, survivor, "limited")
			p := survivor.Process
			return p, func() {
				change(p)
				w.Must(p.Catalog.ResumeRetention(p.Ctx))
			}
		}},
		"partition": {5, func(w *sim.World, change func(*sim.Process)) (*sim.Process, func()) {
			minority, other := sim.SeparateFromCatalog(w, "limited")
			reconnect := w.Partition(func(from, to *sim.Machine) bool {
				return slices.Contains(minority, from) != slices.Contains(minority, to)
			})
			sim.Sleep(10 * time.Second)
			change(other.Process)
			return minority[0].Process, reconnect
		}},
	}
}
