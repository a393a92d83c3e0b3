package catalog

import (
	"bytes"
	"encoding/json"
	"errors"
	"reflect"
	"regexp"
	"strings"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/rbac"
	"felix/core/golden"
	"felix/fanout"
	"felix/replicate/placement"
	"felix/wal"
	"felix/wal/record"
)

// checkEntries compares the entries, one per line, with a file in testdata, and returns the file's
// lines. A change to a golden file requires a new format version.
func checkEntries(t *testing.T, name string, entries [][]byte) [][]byte {
	t.Helper()
	got := append(bytes.Join(entries, []byte("\n")), '\n')
	want := golden.Check(t, "testdata/"+name, got)
	return bytes.Split(bytes.TrimSpace(want), []byte("\n"))
}

// goldenEntries returns a journal with every op that a command can write.
func goldenEntries() []entry {
	durable := &model.StreamConfig{
		Tenant: "t", Namespace: "n", Name: "s", Shards: 2, Routing: record.RoutingJumpHash,
		Kind: model.KindQueue, Durable: true, OnSlow: fanout.CatchUp, HasOnSlow: true,
		FsyncMode: wal.Periodic, HasFsyncMode: true, MaxLag: time.Minute, ReplicationFactor: 3,
		Retention:   model.Retention{MaxAge: time.Hour, MaxSizeBytes: 5, SettledGroups: "g"},
		Consistency: model.ConsistencyQuorum, Delivery: model.AtMostOnce, Region: "eu",
	}
	cache := &model.StreamConfig{
		Tenant: "t", Namespace: "n", Name: "c", Shards: 1, Kind: model.KindCache, Durable: true,
		DisplayName: "C",
	}
	inMemory := &model.StreamConfig{
		Tenant: "t", Namespace: "n", Name: "m", Shards: 1, OnSlow: fanout.DropOld,
	}
	event := &AuditEvent{
		Actor: Actor{
			Time: time.Unix(7, 0).UTC(), Principal: "key:a", PrincipalTenant: "u", RemoteAddr: "192.0.2.1:9",
		},
		Tenant: "t", Action: opPatchStream, Object: "t/n/s", Reason: "reason", SuppressedCount: 2, Revision: 5,
		Before: json.RawMessage(`{"max_lag_seconds":60}`), After: json.RawMessage(`{"max_lag_seconds":1}`),
	}
	entries := []entry{
		{Op: opSetLanes, LaneSet: []Lane{{ID: 1, LogID: 2, LostLogIDs: []uint64{3}, HashSeedOverride: 4}}},
		{Op: opCreateTenant, Tenant: "t", DisplayName: "T"},
		{Op: opCreateNamespace, Tenant: "t", Namespace: "n", DisplayName: "N"},
		{Op: opCreateStream, Config: durable, ShardLanes: []uint64{1, 1}, Origin: model.Origin{Incarnation: 6, BaseOffset: 7}},
		{Op: opPatchStream, StreamID: 4, Audit: event, Settings: &model.Settings{
			OnSlow: fanout.Block, FsyncMode: wal.None, MaxLag: time.Second, Consistency: "Leader", Delivery: "AtLeastOnce",
		}, ShardCount: 3, ShardLanes: []uint64{1}, Growths: []model.Growth{{FromShards: 2, ToShards: 3}}},
		{Op: opCreateStream, Config: cache, ShardLanes: []uint64{1}},
		{Op: opDeleteStream, StreamID: 6},
		{Op: opDeleteNamespace, Tenant: "t", Namespace: "m"},
		{Op: opDeleteTenant, Tenant: "u"},
		{Op: opChangeAccess, Tenant: "t", AccessChange: &rbac.Change{DenySubject: "key:b"}},
		{Op: opChangeLayout, LayoutStep: &placement.Step{Reason: "bootstrap", Layout: placement.Layout{
			ClusterID: "cluster", ActiveVersion: 4, TokenSecrets: []byte("sealed"), AuditedRevision: 4,
			Nodes: []placement.Node{{ID: 1, Name: "a", Addr: "192.0.2.2:5100", Cores: 1, State: placement.Active}},
			Lanes: []placement.Lane{{ID: 1, HashSeed: 4, PreferredLeader: 1, AcceptsShards: true, MembersRevision: 11}},
		}}},
		{Op: opCreateStream, Config: inMemory, AutoCreated: true, ShardLanes: []uint64{1}, CreationTerms: []wal.Term{8}},
	}
	for i := range entries {
		entries[i].Revision = uint64(i + 1)
	}
	return entries
}

func TestJournalAndSnapshotsMatchGoldenFiles(t *testing.T) {
	entries := goldenEntries()
	var encoded [][]byte
	for _, e := range entries {
		encoded = append(encoded, e.encode())
	}
	journal := checkEntries(t, "journal.jsonl", encoded)
	for i, line := range journal {
		if got, err := parseEntry(line); err != nil || !reflect.DeepEqual(*got, entries[i]) {
			t.Errorf("%s decodes to %+v, %v; want %+v", line, got, err, entries[i])
		}
	}
	st, err := Replay(journal)
	if err != nil {
		t.Fatal(err)
	}

	snapshot := st.snapshot().encode()
	var parts [][]byte
	for part := range st.SnapshotEntries() {
		parts = append(parts, part)
	}
	for name, encoded := range map[string][][]byte{"snapshot.jsonl": {snapshot}, "snapshot_parts.jsonl": parts} {
		replayed, err := Replay(checkEntries(t, name, encoded))
		if err != nil {
			t.Fatalf("%s: %v", name, err)
		}
		check(t, "state after replaying "+name, string(replayed.snapshot().encode()), string(snapshot))
	}

	description := st.streams[4].toCreateEntry().encode()
	_, streams, err := Rebuild(st.Lanes(), checkEntries(t, "description.jsonl", [][]byte{description}), 0)
	if err != nil || len(streams) != 1 {
		t.Fatalf("Rebuild returned %d streams, %v", len(streams), err)
	}
	check(t, "rebuilt config", streams[0].Config, st.streams[4].currentConfig())
	check(t, "rebuilt growth", streams[0].Growths()[0], entries[4].Growths[0])
	check(t, "rebuilt origin", streams[0].Origin(), st.streams[4].Origin())
}

// Without a tag, renaming a Go field would change the stored format, even in another package.
func TestEveryStoredFieldHasASnakeCaseTag(t *testing.T) {
	snakeCase := regexp.MustCompile(`^([a-z][a-z0-9]*(_[a-z0-9]+)*)$`)
	seen := map[reflect.Type]bool{reflect.TypeFor[time.Time](): true}
	var visit func(typ reflect.Type)
	visit = func(typ reflect.Type) {
		if seen[typ] {
			return
		}
		seen[typ] = true
		switch typ.Kind() {
		case reflect.Pointer, reflect.Slice, reflect.Array, reflect.Map:
			visit(typ.Elem())
		case reflect.Struct:
			for i := range typ.NumField() {
				field := typ.Field(i)
				key, _, _ := strings.Cut(field.Tag.Get("json"), ",")
				if key == "-" || !field.IsExported() && !field.Anonymous {
					continue
				}
				if !field.Anonymous && !snakeCase.MatchString(key) {
					t.Errorf("%v.%s has the JSON key %q, want an explicit snake_case key", typ, field.Name, key)
				}
				visit(field.Type)
			}
		}
	}
	visit(reflect.TypeFor[entry]())
}

func TestRebuildRejectsDescriptionsInOtherFormats(t *testing.T) {
	for _, description := range []string{
		`{"revision":4,"op":"create_stream","config":{"shards":1,"retention":{"MaxAge":1}},"shard_lanes":[0]}`,
		`{"revision":4,"op":"create_stream"}`,
		`{"revision":4,"op":"create_tenant","config":{}}`,
	} {
		_, _, err := Rebuild([]Lane{{ID: 0, LogID: 1}}, [][]byte{[]byte(description)}, 0)
		if err == nil || !strings.Contains(err.Error(), "the felix version that wrote the lanes") {
			t.Errorf("%s: got %v, want a format error", description, err)
		}
	}
}

func TestLaterEntriesAreRejectedBeforeTheyAreWritten(t *testing.T) {
	f, _ := startAuditedFixture(t)
	f.setAppliedRevision(1) // as in a cluster
	written := len(f.journal.entries)
	for _, fields := range []string{
		`"op":"later"`,
		`"op":"create_tenant","later":1`,
		`"op":"snapshot","entries":[{"op":"later"}]`,
		`"op":"create_stream","config":{"kind":3}`,
		`"op":"create_stream","config":{"routing":2}`,
		`"op":"create_stream","config":{"on_slow":4}`,
		`"op":"patch_stream","settings":{"fsync_mode":3}`,
		`"op":"patch_stream","settings":{"compression":"later"}`,
		`"op":"patch_stream","settings":{"compaction":{"policy":"later"}}`,
		`"op":"layout","layout_step":{"nodes":[{"state":"later"}]}`,
		`"op":"layout","layout_step":{"lanes":[{"replicas":[{"role":"later"}]}]}`,
		`"op":"layout","layout_step":{"ca_rotation":{"phase":"later"}}`,
	} {
		err := f.Apply([]byte(`{"revision":1000,` + fields + `}`))
		hasUnknownKey := strings.Contains(fields, `"later":`)
		if !errors.Is(err, record.ErrUnknownFormat) || strings.Contains(err.Error(), "unknown field") != hasUnknownKey {
			t.Errorf("%s: got %v", fields, err)
		}
	}
	check(t, "journal entries", len(f.journal.entries), written)

	const optional = `{"revision":1000,"op":"create_tenant","tenant":"u","optional":{"later":1}}`
	check(t, "error of an optional field", f.Apply([]byte(optional)), nil)
	check(t, "journal entry", string(f.journal.entries[written]), optional)
}
