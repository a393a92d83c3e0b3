package cluster_test

import (
	"testing"
	"time"

	"felix/broker/internal/catalog"
	"felix/broker/internal/cleaner/cleanertest"
	"felix/broker/internal/model"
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
		t.Run(name, func(t *testing.T) {
			runScenario(t, 3, func(w *world, _ *history) {
				first, leader := w.machines[0].process, w.machines[1].process
				config := tt.config
				config.Tenant, config.Namespace, config.Name, config.Durable = "t", "n", "limited", true
				w.must(first.catalog.CreateStreamWithParents(first.ctx, config))
				w.pinLane(first.shard("limited", 0).LaneID(), leader.m)
				w.awaitStable()

				resume := w.stallCatalog(leader.m)
				_, err := first.catalog.PatchStream(first.ctx, "t", "n", "limited", tt.patch)
				w.must(err)
				s := leader.shard("limited", 0)
				for range updates {
					if outcome := leader.publish(s, cleanertest.Updates("key", "value"))[0]; outcome != model.Appended {
						w.t.Fatalf("publish: %v", outcome)
					}
				}
				sleep(time.Minute)
				resume()
				sleep(2 * period)
				if start, payloads, _ := leader.contents(s); start != 0 || len(payloads) != updates {
					w.t.Errorf("the log has %d of %d records, from offset %d", len(payloads), updates, start)
				}
			})
		})
	}
}
