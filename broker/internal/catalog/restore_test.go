package catalog

import (
	"testing"

	"felix/core/compat"
)

func TestRestoredClusterSettingsMatchGoldenFile(t *testing.T) {
	st := newState()
	st.revision = 1
	st.clusterSettings = clusterSettings{Factor: 5, Paused: true}
	replayed, err := Replay(checkEntries(t, "restored.jsonl", [][]byte{st.snapshot().encode()}))
	if err != nil {
		t.Fatal(err)
	}
	check(t, "settings", replayed.clusterSettings, st.clusterSettings)
}

func TestSnapshotVersionIgnoresUnknownKeys(t *testing.T) {
	for snapshot, want := range map[string]compat.Version{
		`{"entries":[{"op":"later"}]}`:                                       compat.First,
		`{"entries":[{"op":"set_lanes","version":99,"later":1}]}`:            99,
		`{"entries":[{"layout_step":{"version":98,"required_version":99}}]}`: 98,
	} {
		if got, err := SnapshotVersion([]byte(snapshot)); got != want || err != nil {
			t.Errorf("%s: got %d, %v; want %d", snapshot, got, err, want)
		}
	}
}

func TestPauseOfRetentionMatchesGoldenFile(t *testing.T) {
	st := newState()
	st.revision = 1
	st.isRetentionPaused = true
	resume := entry{Revision: 2, Op: opAudit, Optional: encodeRetentionPause(false)}
	entries := checkEntries(t, "retention_pause.jsonl", [][]byte{st.snapshot().encode(), resume.encode()})
	for i, want := range []bool{true, false} {
		replayed, err := Replay(entries[:i+1])
		if err != nil {
			t.Fatal(err)
		}
		check(t, "pause", replayed.isRetentionPaused, want)
		replayed, err = Replay([][]byte{replayed.snapshot().encode()})
		if err != nil {
			t.Fatal(err)
		}
		check(t, "pause in a snapshot", replayed.isRetentionPaused, want)
		check(t, "restore in a snapshot", replayed.wasRestored, true)
	}
}
