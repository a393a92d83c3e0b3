package cachestate

import (
	"fmt"
	"math"
	"reflect"
	"strings"
	"testing"

	"felix/core/golden"
)

// TestStoredFormat compares the encoding of every kind of change, and of a snapshot, with a golden
// file. The file also fixes the hash function, which determines the partition of a key. A difference
// means that stored data needs a new format version.
func TestStoredFormat(t *testing.T) {
	const path, seed = "testdata/format.txt", 42
	changes := []Change{
		{Offset: 1, Version: 1, Op: Put, Key: []byte("plain"), Value: []byte("value")},
		{Offset: 2, Version: 2, Op: Put, Key: []byte("expiring"), Value: []byte("v"), ExpiresMillis: 5123},
		{Offset: 3, Version: 3, Op: SetCounter, Key: []byte("counter"), Counter: -7},
		{Offset: 4, Version: 4, Op: Delete, Key: []byte("deleted")},
		{
			Offset: 5, Version: 1, HasVersion: true, Op: Put, Key: []byte("a key of more than 16 bytes"),
			Value: []byte("v"), IsRewritten: true, PossiblyStale: true,
		},
		{Offset: 6, Version: 6, Op: SetCounter, Key: []byte("window"), Counter: 3, ExpiresMillis: 6123},
		{Offset: 7, Version: 7, Op: DeleteCounter, Key: []byte("plain")},
	}
	store := New(seed, NewValueCache(1<<20), false)
	var got strings.Builder
	for _, c := range changes {
		encoded := c.Append(nil)
		var decoded Change
		if !decoded.Parse(c.Offset, encoded) || !reflect.DeepEqual(decoded, c) {
			t.Errorf("%+v decodes to %+v", c, decoded)
		}
		fmt.Fprintf(&got, "change of %q in partition %d: %x\n", c.Key, store.PartitionOf(&c), encoded)
		store.Apply(c.Offset, encoded)
	}
	store.Commit(math.MaxUint64)

	restored := New(seed, NewValueCache(1<<20), false)
	for partition := range Partitions {
		snapshot := store.AppendPartition(nil, partition)
		if len(snapshot) > 0 {
			fmt.Fprintf(&got, "snapshot of partition %d: %x\n", partition, snapshot)
		}
		if err := restored.RestorePartition(partition, snapshot); err != nil {
			t.Fatal(err)
		}
	}
	if restored.Counts() != store.Counts() {
		t.Errorf("restored %+v, want %+v", restored.Counts(), store.Counts())
	}

	golden.Check(t, path, got.String())
}
