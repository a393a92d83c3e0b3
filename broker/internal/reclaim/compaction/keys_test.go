package compaction

import (
	"fmt"
	"testing"

	"felix/wal/record"
)

func TestKeysWithTheSameHashStayApart(t *testing.T) {
	const maxBytes = 4 << 10
	table := newKeyTable(maxBytes, 1<<30, 1<<40)
	table.hash = func([]byte) uint64 { return 1<<64 - 2 }
	var count record.Offset
	for table.put(fmt.Append(nil, count), count+1) {
		count++
	}
	if size := slotBytes*len(table.slots) + cap(table.entries); count < 50 || size > maxBytes {
		t.Fatalf("the table holds %d keys in %d bytes", count, size)
	}
	for i := range 2 * count {
		key := fmt.Append(nil, i)
		if table.supersedes(key, 0) != (i < count) || table.supersedes(key, i+1) {
			t.Errorf("key %s has the offset of another key", key)
		}
	}
}
