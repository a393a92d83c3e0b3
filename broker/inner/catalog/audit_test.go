package catalog

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"felix/broker/inner/shard"
)

func audited(t *testing.T) (*fixture, Config) {
	cfg := Config{Audits: func() bool { return true }}
	return (&fixture{t: t, journal: &memoryJournal{}, dir: t.TempDir()}).start(cfg), cfg
}

// trail copies what waits, and returns the actions that a tenant sees.
func (f *fixture) trail(tenant string) string {
	f.t.Helper()
	check(f.t, "copy", f.CopyAudit(f.t.Context()), nil)
	var actions []string
	for p, more := (Page{Limit: 3}), true; more; more = p.After != "" {
		events, next, err := f.ReadAudit(tenant, time.Time{}, p)
		check(f.t, "read", err, nil)
		for _, v := range events {
			actions = append(actions, strings.TrimSuffix(fmt.Sprintf("%s*%d", v.Action, v.Count), "*0"))
		}
		p.After = next
	}
	return strings.Join(actions, " ")
}

// TestEachChangeIsAuditedOnce restarts before and after events are copied, from the journal and from its snapshot.
func TestEachChangeIsAuditedOnce(t *testing.T) {
	f, cfg := audited(t)
	ctx := WithCause(t.Context(), Cause{Principal: "ann"})
	restart := func(compacted bool) {
		if compacted {
			f.journal.entries = [][]byte{f.Snapshot()}
		}
		f.stop()
		f.start(cfg)
	}
	check(t, "create", f.CreateWhole(ctx, shard.StreamConfig{Tenant: "t", Namespace: "n", Name: "s"}), nil)
	want := "create_tenant create_namespace create_stream"
	for i, compacted := range []bool{false, true, false} {
		restart(compacted)
		f.Note(Event{Tenant: "t", Action: "note"})
		check(t, "trail", f.trail("t"), want+" note")
		_, err := f.PatchStream(ctx, "t", "n", "s", Patch{Retention: &shard.Retention{MaxSizeBytes: int64(i + 1)}})
		check(t, "patch", err, nil)
		want += " note patch_stream"
	}
	check(t, "delete", f.DeleteTenant(ctx, "t"), nil)
	f.CreateTenant(ctx, "t", "")
	check(t, "a new tenant of the name", f.trail("t"), "create_tenant")
	check(t, "the cluster", f.trail(""), want+" delete_tenant create_tenant")
	check(t, "streams", f.Counts().Streams, 0)
	check(t, "by its name", f.Resolve([]byte(internalTenant), []byte(internalTenant), []byte("audit")), nil)
}

func TestRepeatedEventsAreCounted(t *testing.T) {
	f, _ := audited(t)
	now := time.Unix(100, 0)
	for i := range 25 {
		f.NoteRepeated(Event{Cause: Cause{At: now}, Tenant: fmt.Sprint("made-up-", i), Action: "a"})
	}
	f.CountRepeated(now.Add(time.Minute - 1))
	f.NoteRepeated(Event{Cause: Cause{At: now}, Action: "b"})
	f.CountRepeated(now.Add(time.Minute))
	check(t, "trail", f.trail(""), strings.Repeat("a ", 10)+"b a*15")

	for range maxWaiting {
		f.Note(Event{})
	}
	f.CreateTenant(WithCause(t.Context(), Cause{}), "t", "")
	waiting, lost := f.AuditBacklog()
	check(t, "a flood leaves room for changes", [2]int{waiting, int(lost)}, [2]int{maxWaiting/2 + 1, maxWaiting / 2})
}
