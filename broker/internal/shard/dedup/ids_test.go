package dedup

import (
	"fmt"
	"testing"

	"felix/wal/record"
)

func TestIDIndexShrinksAndRollsBack(t *testing.T) {
	const count = 20_000
	var x idIndex
	hash := func(i record.Offset) idHash { return hashID(fmt.Append(nil, i)) }
	for i := range record.Offset(count) {
		x.insert(hash(i), 0, i)
	}
	check(t, "is within the charge", x.slotBytes() <= count*bytesPerID, true)
	x.floor = count - 2000
	x.removeFrom(count - 1000)
	x.remove(hash(count-1001), 0)
	x.shrink(1000)
	check(t, "has shrunk", x.slotBytes() <= 2*1000*bytesPerID, true)
	for i := range record.Offset(count) {
		offset, found := x.lookup(hash(i), 0)
		if want := i >= count-2000 && i < count-1001; found != want || found && offset != i {
			t.Fatalf("lookup of %d: got %d, %t", i, offset, found)
		}
	}
}
