package wal

import (
	"math/rand/v2"
	"testing"

	"felix/wal/record"
)

func TestSavedBytesFollowTheirExtents(t *testing.T) {
	const offsets, recordBytes = 64, 10
	random := rand.New(rand.NewPCG(1, 2))
	segments := []*segment{{}, {}, {}} // the position of a segment is the rate of its records
	var s shardIndex
	var rates [offsets]int
	for step := range 5000 {
		from := random.IntN(offsets)
		count, rate := 1+random.IntN(min(offsets-from, 12)), 0
		e := extent{from: record.Offset(from), count: uint32(count), bytes: uint32(count * recordBytes)}
		if random.IntN(2) == 0 {
			s.removeRange(e.from, e.to())
		} else {
			rate = random.IntN(len(segments))
			e.seg = segments[rate]
			s.putExtent(ratedExtent{e, savingRate(rate)})
		}
		for i := range count {
			rates[from+i] = rate
		}
		var want int64
		for _, rate := range rates {
			want += int64(rate * recordBytes)
		}
		if s.savedBytes != want {
			t.Fatalf("step %d: the shard saves %d bytes, want %d", step, s.savedBytes, want)
		}
	}
}
