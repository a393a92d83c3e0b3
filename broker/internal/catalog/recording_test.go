package catalog

import "testing"

func TestRecordingReturnsEarlierRevisions(t *testing.T) {
	f := (&fixture{t: t, journal: new(memoryJournal)}).start(Config{})
	snapshots := map[uint64]string{}
	createTenant := func(name string) uint64 {
		tenant, _, err := f.CreateTenant(t.Context(), name, "")
		if err != nil {
			t.Fatal(err)
		}
		snapshots[tenant.Revision] = string(f.Snapshot())
		return tenant.Revision
	}
	first := createTenant("a")
	complete, incremental := f.Record(0), f.Record(first)
	defer complete.Stop()
	createTenant("b")
	last := createTenant("c")
	incremental.Stop()
	check(t, "the recorded revision", incremental.Revision(), last)

	for revision, want := range snapshots {
		got, err := complete.Snapshot(t.Context(), revision)
		if string(got) != want || err != nil {
			t.Errorf("revision %d: got %s, %v; want %s", revision, got, err, want)
		}
		if revision == first {
			want = ""
		}
		got, err = incremental.Snapshot(t.Context(), revision)
		if string(got) != want || err != nil {
			t.Errorf("revision %d after the known revision %d: got %s, %v; want %s", revision, first, got, err, want)
		}
	}
}
