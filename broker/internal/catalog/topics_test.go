package catalog

import (
	"context"
	"strings"
	"testing"
	"time"

	"felix/broker/internal/base/model"
)

// Backups and the replicas of a cluster are built from the same entries and snapshots.
func TestTopicSettingsSurviveRestartSnapshotAndRebuild(t *testing.T) {
	f, cfg := startAuditedFixture(t)
	name := strings.Repeat("_", 249)
	s := f.createStream(model.StreamConfig{Tenant: "t", Namespace: "n", Name: name, Durable: true})
	ctx := WithActor(t.Context(), Actor{Principal: "ann"})
	_, err := f.Streams.Patch(ctx, "t", "n", name, Patch{Update: func(settings *model.Settings) error {
		settings.Retention = model.Retention{MaxAge: model.UnlimitedAge, MaxSizeBytes: model.UnlimitedSize}
		settings.Compaction = model.Compaction{Policy: model.CleanupCompact, MaxLag: time.Hour, DeleteRetention: -1}
		settings.MaxMessageBytes = 7
		settings.TopicConfig = model.NewTopicConfig(map[string]string{"cleanup.policy": "compact"})
		return nil
	}})
	check(t, "patch", err, nil)
	want := s.Settings()
	check(t, "compaction", want.Compaction.IsEnabled(), true)

	check(t, "flush", f.Audit.Flush(t.Context()), nil)
	events, _, err := f.Audit.Read(context.Background(), "t", time.Time{}, Page{})
	if err != nil || len(events) != 1 || !strings.Contains(string(events[0].After), `"cleanup.policy":"compact"`) {
		t.Fatalf("audit trail: %+v, %v", events, err)
	}
	for _, snapshotted := range []bool{false, true} {
		if snapshotted {
			f.journal.entries = [][]byte{f.Snapshot()}
		}
		f.stop()
		f.start(cfg)
		check(t, "settings", f.state.streams[s.ID].Settings(), want)
	}
	_, rebuilt, err := Rebuild(f.state.Lanes(), [][]byte{f.state.streams[s.ID].toCreateEntry().encode()}, 0)
	check(t, "rebuild", err, nil)
	check(t, "rebuilt settings", rebuilt[0].Settings(), want)
}
