package catalog

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"felix/broker/internal/base/model"
)

func startAuditedFixture(t *testing.T) (*fixture, Config) {
	cfg := Config{AuditEnabled: func() bool { return true }}
	return (&fixture{t: t, journal: &memoryJournal{}, dir: t.TempDir()}).start(cfg), cfg
}

// auditActions flushes the pending events and returns the actions that are visible to tenant.
func (f *fixture) auditActions(tenant string) string {
	f.t.Helper()
	check(f.t, "flush", f.Audit.Flush(f.t.Context()), nil)
	var actions []string
	for p, more := (Page{Limit: 3}), true; more; more = p.After != "" {
		events, next, err := f.Audit.Read(context.Background(), tenant, time.Time{}, p)
		check(f.t, "read", err, nil)
		for _, v := range events {
			actions = append(actions, strings.TrimSuffix(fmt.Sprintf("%s*%d", v.Action, v.SuppressedCount), "*0"))
		}
		p.After = next
	}
	return strings.Join(actions, " ")
}

// TestEachChangeIsAuditedOnce restarts before and after events are flushed, both from the journal
// and from a snapshot.
func TestEachChangeIsAuditedOnce(t *testing.T) {
	f, cfg := startAuditedFixture(t)
	ctx := WithActor(t.Context(), Actor{Principal: "ann"})
	restart := func(snapshotted bool) {
		if snapshotted {
			f.journal.entries = [][]byte{f.Snapshot()}
		}
		f.stop()
		f.start(cfg)
	}
	check(t, "create", f.CreateStreamWithParents(ctx, model.StreamConfig{Tenant: "t", Namespace: "n", Name: "s"}), nil)
	want := "create_tenant create_namespace create_stream"
	for i, snapshotted := range []bool{false, true, false} {
		restart(snapshotted)
		f.Audit.Record(AuditEvent{Tenant: "t", Action: "note"})
		check(t, "trail", f.auditActions("t"), want+" note")
		patch := change(func(s *model.Settings) { s.Retention.MaxSizeBytes = int64(i + 1) })
		_, err := f.Streams.Patch(ctx, "t", "n", "s", patch)
		check(t, "patch", err, nil)
		want += " note patch_stream"
	}
	check(t, "delete", f.DeleteTenant(ctx, "t"), nil)
	f.CreateTenant(ctx, "t", "")
	check(t, "recreated tenant", f.auditActions("t"), "create_tenant")
	check(t, "the cluster", f.auditActions(""), want+" delete_tenant create_tenant")
	check(t, "streams", f.Counts().Streams, 0)
	check(t, "by its name", f.Streams.Resolve([]byte(internalTenant), []byte(internalTenant), []byte("audit")), nil)
}

func TestSuppressedEventsAreCounted(t *testing.T) {
	f, _ := startAuditedFixture(t)
	now := time.Unix(100, 0)
	for i := range 25 {
		f.Audit.RecordRateLimited(AuditEvent{Actor: Actor{Time: now}, Tenant: fmt.Sprint("made-up-", i), Action: "a"})
	}
	f.Audit.SummarizeSuppressedEvents(now.Add(time.Minute - 1))
	f.Audit.RecordRateLimited(AuditEvent{Actor: Actor{Time: now}, Action: "b"})
	f.Audit.SummarizeSuppressedEvents(now.Add(time.Minute))
	check(t, "trail", f.auditActions(""), strings.Repeat("a ", 10)+"b a*15")

	for range maxPendingAuditEvents {
		f.Audit.Record(AuditEvent{})
	}
	f.CreateTenant(WithActor(t.Context(), Actor{}), "t", "")
	waiting, lost := f.Audit.Backlog()
	check(t, "backlog after a flood and a change", [2]int{waiting, int(lost)}, [2]int{maxPendingAuditEvents/2 + 1, maxPendingAuditEvents / 2})
}
