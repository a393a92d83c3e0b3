package catalog

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"felix/broker/internal/base/model"
)

func TestTieringIsValidated(t *testing.T) {
	f := (&fixture{t: t, dir: t.TempDir(), journal: &memoryJournal{}}).start(Config{})
	f.createStream(model.StreamConfig{Name: "events", Durable: true})
	enabled, compact := model.Tiering{IsEnabled: true}, model.Compaction{Policy: model.CleanupCompact}
	create := func(name string, isDurable bool, tiering model.Tiering) error {
		cfg := model.StreamConfig{Tenant: "t", Namespace: "n", Name: name, Durable: isDurable, Tiering: tiering}
		_, _, err := f.CreateStream(t.Context(), cfg)
		return err
	}
	patch := func(tiering model.Tiering, compaction model.Compaction) error {
		_, err := f.Streams.Patch(t.Context(), "t", "n", "events", Patch{Update: func(s *model.Settings) error {
			s.Tiering, s.Compaction = tiering, compaction
			return nil
		}})
		return err
	}
	want := func(err error, text string) {
		t.Helper()
		if !strings.Contains(fmt.Sprint(err), text) {
			t.Errorf("got the error %v, want %q", err, text)
		}
	}

	want(create("new", false, enabled), "only durable streams")
	want(create("new", true, model.Tiering{LocalMaxBytes: 1}), "only to a tiered stream")
	want(create("new", true, model.Tiering{IsEnabled: true, LocalMaxBytes: -1}), "local max size is -1")
	want(create("new", true, model.Tiering{IsEnabled: true, LocalMaxAge: time.Millisecond}), "local max age is 1ms")
	want(create("events", true, enabled), "exists with tiering false")
	want(patch(enabled, compact), "a tiered stream cannot be compacted")
	check(t, "enable", patch(enabled, model.Compaction{}), nil)
	check(t, "create again", create("events", true, enabled), nil)
	want(patch(model.Tiering{}, compact), "was tiered cannot be compacted")
	check(t, "disable", patch(model.Tiering{}, model.Compaction{}), nil)

	f.stop()
	f.start(Config{LacksObjectStore: true})
	want(patch(model.Tiering{}, compact), "was tiered cannot be compacted")
	want(patch(enabled, model.Compaction{}), "needs an object store")
	want(create("new", true, enabled), "needs an object store")
}
