package consumer

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	"felix/core/golden"
)

func newStoredFixture(t *testing.T) *fixture {
	f := newRevokingFixture(t)
	f.createTopic("b", 1)
	h := static("instance", join("z"))
	h.RackID, h.Assignor, h.Regex, h.Matches = new("rack"), new(Uniform), new("b.*"), []string{"b"}
	h.ClientID, h.ClientHost = "client", "/192.0.2.1"
	f.expect(h, "4: b0")
	return f
}

// TestStoredFormat compares the records with a golden file. A difference means that stored data
// needs a new format version.
func TestStoredFormat(t *testing.T) {
	const path = "testdata/format.txt"
	f := newStoredFixture(t)
	var got strings.Builder
	for _, key := range slices.Sorted(maps.Keys(f.committed)) {
		fmt.Fprintf(&got, "%s: %x\n", key, f.committed[key])
	}
	golden.Check(t, path, got.String())
}

func TestFailoverCausesNoRebalanceAndNoWrite(t *testing.T) {
	f := newStoredFixture(t)
	f.now += testSessionTimeout
	f.failOver()
	f.group.Expire(f.now)
	f.now += testInterval
	for id, epoch := range map[string]int32{"x": 2, "z": 4} {
		response, err := f.group.Heartbeat(f.now, &Heartbeat{
			MemberID: id, MemberEpoch: epoch, RebalanceTimeout: -1,
			ClientID: f.group.members.Get(id).clientID, ClientHost: f.group.members.Get(id).clientHost,
		})
		if records := f.commit(); err != nil || response.MemberEpoch != epoch || records != 0 {
			t.Errorf("member %s got %+v (error %v) and changed %d records", id, response, err, records)
		}
	}
}

func TestRestoreRejectsCorruptRecords(t *testing.T) {
	f := newStoredFixture(t)
	expectFailure := func(key string, value []byte) {
		records := maps.Clone(f.committed)
		records[key] = value
		if value == nil {
			delete(records, key)
		}
		if _, err := Restore(f.group.config, 0, records); err == nil {
			t.Errorf("Restore accepted %x as record %q", value, key)
		}
	}
	for key, value := range f.committed {
		expectFailure(key, nil)
		expectFailure(key, append([]byte{formatVersion + 1}, value[1:]...))
		for length := range value {
			expectFailure(key, value[:length])
		}
	}
	expectFailure(kindAssignment+"y", f.committed[kindAssignment+"x"])
}
