package catalog

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/rbac"
)

func (f *fixture) grow(name string, count uint32) error {
	ctx := WithActor(f.t.Context(), Actor{Principal: "ann"})
	_, err := f.Streams.Patch(ctx, "t", "n", name, Patch{Shards: &count})
	return err
}

func TestGrowthSurvivesRestartSnapshotAndRebuild(t *testing.T) {
	for _, durable := range []bool{true, false} {
		f, cfg := startAuditedFixture(t)
		config := model.StreamConfig{Tenant: "t", Namespace: "n", Name: "s", Shards: 2, Durable: durable}
		s := f.createStream(config)
		check(t, "grow to 3", f.grow("s", 3), nil)
		check(t, "grow to 5", f.grow("s", 5), nil)
		check(t, "publish", f.publish(s.Shards()[4], 3), model.Appended)
		check(t, "flush", f.Audit.Flush(t.Context()), nil)
		events, _, err := f.Audit.Read(context.Background(), "t", time.Time{}, Page{})
		if err != nil || len(events) != 2 || !strings.Contains(string(events[1].Before), `"shards":3`) ||
			!strings.Contains(string(events[1].After), `"shards":5`) {
			t.Fatalf("audit trail: %+v, %v", events, err)
		}
		before, counts := dumpCatalog(f.Catalog), f.Counts()
		for _, snapshotted := range []bool{false, true} {
			if snapshotted {
				f.journal.entries = [][]byte{f.Snapshot()}
			}
			f.stop()
			f.start(cfg)
			check(t, "catalog", dumpCatalog(f.Catalog), before)
			check(t, "counts", f.Counts(), counts)
			for count, conflicts := range map[uint32]bool{1: true, 2: false, 3: false, 5: false, 6: true} {
				config.Shards = count
				_, created, err := f.CreateStream(t.Context(), config)
				check(t, fmt.Sprint("conflict with count ", count), errors.As(err, new(*ConflictError)), conflicts)
				check(t, "created", created, false)
			}
		}
		if !durable {
			continue
		}
		grown := f.state.streams[s.ID]
		check(t, "records of an added shard", f.endOffset(grown.Shards()[4]), 3)
		_, rebuilt, err := Rebuild(f.state.Lanes(), [][]byte{grown.toCreateEntry().encode()}, 0)
		check(t, "rebuild", err, nil)
		check(t, "rebuilt counts", fmt.Sprint(rebuilt[0].InitialShardCount(), rebuilt[0].ShardCount()), "2 5")
		growths := rebuilt[0].Growths()
		check(t, "rebuilt growths", fmt.Sprint(len(growths), growths[0].FromShards, growths[1].FromShards), "2 2 3")
	}
}

func TestGrowthRespectsLimits(t *testing.T) {
	f := (&fixture{t: t}).start(Config{})
	s := f.createStream(model.StreamConfig{Name: "s", Shards: 2})
	f.setQuota("t", rbac.Quota{Shards: 4})
	for _, count := range []uint32{0, 1, model.MaxShards + 1} {
		check(t, fmt.Sprint("invalid count ", count), errors.Is(f.grow("s", count), ErrInvalid), true)
	}
	check(t, "grow within the quota", f.grow("s", 4), nil)
	check(t, "repeat", f.grow("s", 4), nil)
	check(t, "grow beyond the quota", errors.As(f.grow("s", 5), new(*LimitError)), true)
	check(t, "shards", s.ShardCount(), 4)
	check(t, "delete", f.Streams.Delete(t.Context(), "t", "n", "s"), nil)
	check(t, "shards after the deletion", f.Counts().Shards, 0)
}

func TestStreamRemembersOnlyItsLatestGrowths(t *testing.T) {
	f := (&fixture{t: t}).start(Config{})
	s := f.createStream(model.StreamConfig{Name: "s", Shards: 1})
	for count := range uint32(model.MaxGrowths + 1) {
		check(t, "grow", f.grow("s", count+2), nil)
	}
	check(t, "growths", len(s.Growths()), model.MaxGrowths)
	check(t, "oldest shard count", s.Growths()[0].FromShards, 2)
}

func (f *fixture) setPolicy(name string, policy model.CleanupPolicy, p Patch) error {
	p.Update = func(s *model.Settings) error {
		s.Compaction.Policy = policy
		return nil
	}
	_, err := f.Streams.Patch(f.t.Context(), "t", "n", name, p)
	return err
}

func TestStreamIsNeverBothCompactedAndGrown(t *testing.T) {
	for _, policy := range []model.CleanupPolicy{model.CleanupCompact, model.CleanupCompactDelete} {
		f, _ := startAuditedFixture(t)
		f.createStream(model.StreamConfig{Name: "s", Shards: 2, Durable: true})
		check(t, "both at once", errors.Is(f.setPolicy("s", policy, Patch{Shards: new(uint32(3))}), ErrInvalid), true)
		check(t, "compact", f.setPolicy("s", policy, Patch{}), nil)
		check(t, "grow", errors.Is(f.grow("s", 3), ErrInvalid), true)
		check(t, "same count", f.grow("s", 2), nil)
		check(t, "grow without compaction", f.setPolicy("s", model.CleanupDelete, Patch{Shards: new(uint32(3))}), nil)
		check(t, "compact again", errors.Is(f.setPolicy("s", policy, Patch{}), ErrInvalid), true)

		f.createStream(model.StreamConfig{Name: "race", Shards: 1, Durable: true})
		grown := make(chan error)
		go func() { grown <- f.grow("race", 2) }()
		compactErr := f.setPolicy("race", policy, Patch{})
		check(t, "exactly one change succeeds", (compactErr == nil) != (<-grown == nil), true)
	}
}

func TestStoredGrowthOfACompactedStreamIsReplayed(t *testing.T) {
	f, cfg := startAuditedFixture(t)
	compacted := model.Compaction{Policy: model.CleanupCompact}
	s := f.createStream(model.StreamConfig{Name: "s", Shards: 1, Durable: true, Compaction: compacted})
	_, err := f.execute(t.Context(), func() (*entry, error) {
		e := &entry{Op: opPatchStream, StreamID: s.ID, Settings: new(s.Settings())}
		return e, f.Streams.planGrowth(e, f.state.streams[s.ID], 2)
	}, nil)
	check(t, "store the growth", err, nil)
	for _, snapshotted := range []bool{false, true} {
		if snapshotted {
			f.journal.entries = [][]byte{f.Snapshot()}
		}
		f.stop()
		f.start(cfg)
		opened := f.state.streams[s.ID]
		check(t, "stream", fmt.Sprint(opened.ShardCount(), opened.Compaction()), fmt.Sprint(2, compacted))
	}
	check(t, "grow again", errors.Is(f.grow("s", 3), ErrInvalid), true)
	setRetention := func(r model.Retention) error {
		_, err := f.Streams.Patch(t.Context(), "t", "n", "s", change(func(s *model.Settings) {
			s.Compaction.Policy, s.Retention = model.CleanupCompactDelete, r
		}))
		return err
	}
	check(t, "limit the age", setRetention(model.Retention{MaxAge: time.Hour}), nil)
	check(t, "limit the size", errors.Is(setRetention(model.Retention{MaxSizeBytes: 1}), ErrInvalid), true)
	check(t, "settled groups", errors.Is(setRetention(model.Retention{SettledGroups: "g"}), ErrInvalid), true)
}
