package groups

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"felix/broker/internal/kafka/groups/classic"
	"felix/core/golden"
	"felix/wal/record"
)

// classicSnapshot returns the snapshot of a stable group with a static leader and a dynamic follower.
func classicSnapshot(t *testing.T) map[string][]byte {
	ids := 0
	config := classic.Config{
		InitialDelay: time.Second, MaxBytes: MaxMembershipBytes,
		AllowsGrowth: func(int64) bool { return true },
		NewID: func() string {
			ids++
			return fmt.Sprint(ids)
		},
	}
	g := classic.New(config)
	var joined [2]classic.JoinResult
	for i, instanceID := range []string{"instance", ""} {
		g.Join(0, &classic.JoinRequest{
			Identity: classic.Identity{InstanceID: instanceID}, ClientID: "client", ClientHost: "/192.0.2.1",
			SessionTimeout: 45 * time.Second, RebalanceTimeout: 5 * time.Minute, ProtocolType: "connect",
			Protocols: []classic.Protocol{{Name: "first", Metadata: []byte{1}}, {Name: "second", Metadata: []byte{2}}},
		}, func(result classic.JoinResult) { joined[i] = result })
	}
	for now := time.Second; g.State() == classic.PreparingRebalance; now += time.Second {
		g.Expire(now)
	}
	g.Sync(0, &classic.SyncRequest{
		Identity:    classic.Identity{MemberID: joined[0].MemberID, InstanceID: "instance"},
		Generation:  joined[0].Generation,
		Assignments: map[string][]byte{joined[0].MemberID: {3}, joined[1].MemberID: {4}},
	}, func(classic.SyncResult) {})
	snapshot := make(map[string][]byte)
	g.TakeChanges(func(name string, value []byte) { snapshot[name] = value })
	restored, err := classic.Restore(config, 0, snapshot)
	if err != nil || restored.State() != classic.Stable || restored.MemberCount() != 2 {
		t.Fatalf("the snapshot %x is not that of a stable pair (error %v)", snapshot, err)
	}
	return snapshot
}

// TestStoredFormat compares the cache's entries with a golden file. A difference means that stored data needs a
// new format version. Package consumer has the golden file for the entries of its protocol.
func TestStoredFormat(t *testing.T) {
	const path = "testdata/format.txt"
	key := Key{"tenant", "namespace", "any \xff/ name"}
	offset := storedOffset{Position{1 << 40, -1, "metadata"}, 1_700_000_000_000, 0x1234}
	var got strings.Builder
	fmt.Fprintf(&got, "cache: %s, shard %d of %d\n", storeConfig.Name, key.shardIndex(), storeConfig.Shards)
	fmt.Fprintf(&got, "classic header: %x %x\n", key.headerKey(), header{Classic, 0, 7}.encode())
	fmt.Fprintf(&got, "consumer header: %x %x\n", key.headerKey(), header{Consumer, 1_700_000_000_000, 7}.encode())
	entries := classicSnapshot(t)
	for _, name := range slices.Sorted(maps.Keys(entries)) {
		fmt.Fprintf(&got, "classic entry %s: %x %x\n", name, key.membershipKey(name), entries[name])
	}
	fmt.Fprintf(&got, "offset: %x %x\n", key.offsetKey(topicID{"orders", 300, 5}, 1023), offset.encode())
	golden.Check(t, path, got.String())
}

func TestLaterEntries(t *testing.T) {
	key, g := Key{"t", "n", "g"}, new(group)
	l := loader{table: &table{config: new(Config), groups: map[Key]*group{key: g}}, hasCaughtUp: true}
	want := header{Consumer, 5, 7}
	if err := l.addEntry(t.Context(), key.headerKey(), append(want.encode(), "later"...)); err != nil ||
		*g.storedHeader != want {
		t.Errorf("an optional field gives %+v, %v", g.storedHeader, err)
	}
	for _, entryType := range []byte{entryHeader, entryPending, entryPending + 1} {
		err := l.addEntry(t.Context(), append(key.appendPrefix(nil), entryType), header{protocol: 100}.encode())
		if !errors.Is(err, record.ErrUnknownFormat) {
			t.Errorf("type %d: got %v", entryType, err)
		}
	}
}
