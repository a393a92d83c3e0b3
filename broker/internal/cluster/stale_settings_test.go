package cluster_test

import (
	"slices"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
	"felix/broker/internal/cluster"
	"felix/broker/internal/reclaim/compaction/compactiontest"
)

// A leader whose catalog has missed a change of the settings must not delete the records that the change protects.
func TestLeaderWithOutdatedCatalogDeletesNothing(t *testing.T) {
	const period = 2 * time.Second
	const updates = 3
	keepsAll := catalog.Patch{Retention: &model.Retention{MaxAge: model.UnlimitedAge, MaxSizeBytes: model.UnlimitedSize}}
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
				runScenario(t, miss.nodes, func(w *world, _ *history) {
					first := w.machines[0].process
					config := tt.config
					config.Tenant, config.Namespace, config.Name, config.Durable = "t", "n", "limited", true
					w.must(first.catalog.CreateStreamWithParents(first.ctx, config))
					sleep(time.Second)

					leader, end := miss.begin(w, func(p *process) {
						_, err := p.catalog.Streams.Patch(p.ctx, "t", "n", "limited", tt.patch)
						w.must(err)
					})
					s := leader.shard("limited", 0)
					for range updates {
						outcome := leader.publish(s, compactiontest.Updates("key", "value"))[0]
						if outcome != model.Appended {
							w.t.Fatalf("publish: %v", outcome)
						}
					}
					sleep(time.Minute)
					end()
					sleep(2 * period)
					if start, payloads, _ := leader.contents(s); start != 0 || len(payloads) != updates {
						w.t.Errorf("the log has %d of %d records, from offset %d", len(payloads), updates, start)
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
	begin func(w *world, change func(via *process)) (leader *process, end func())
}

func missedChanges() map[string]missedChange {
	return map[string]missedChange{
		"stalled catalog": {3, func(w *world, change func(*process)) (*process, func()) {
			first, leader := w.machines[0].process, w.machines[1].process
			w.pinLane(first.shard("limited", 0).LaneID(), leader.m)
			w.awaitStable()
			resume := w.stallCatalog(leader.m)
			change(first)
			return leader, resume
		}},
		"recovery": {3, func(w *world, change func(*process)) (*process, func()) {
			survivor := w.machines[1]
			w.kill(survivor)
			sleep(5 * time.Second)
			change(w.machines[0].process)
			w.recoverStreamAlone(survivor, "limited")
			p := survivor.process
			return p, func() {
				change(p)
				w.must(p.catalog.ResumeRetention(p.ctx))
			}
		}},
		"partition": {5, func(w *world, change func(*process)) (*process, func()) {
			minority, other := w.separateFromCatalog("limited")
			reconnect := w.partition(func(from, to *machine) bool {
				return slices.Contains(minority, from) != slices.Contains(minority, to)
			})
			sleep(10 * time.Second)
			change(other.process)
			return minority[0].process, reconnect
		}},
	}
}

// separateFromCatalog returns the leader and a follower of a stream, without which the catalog's lane has a quorum. The
// machine other is one of that quorum.
func (w *world) separateFromCatalog(stream string) (pair []*machine, other *machine) {
	hasCatalog := func(m *machine) bool { return w.layout().Lane(cluster.CatalogLane).ReplicaOn(m.id) != nil }
	leader := w.machines[slices.IndexFunc(w.machines, func(m *machine) bool { return !hasCatalog(m) })]
	w.pinLane(leader.process.shard(stream, 0).LaneID(), leader)
	w.awaitStable()
	_, followers, _ := w.roles(stream)
	pair = []*machine{leader, followers[0]}
	i := slices.IndexFunc(w.machines, func(m *machine) bool { return hasCatalog(m) && !slices.Contains(pair, m) })
	return pair, w.machines[i]
}
