package monitor

import (
	"testing"

	"felix/wal/record"
)

func TestRemovedOffsetsAreNeitherReadNorLag(t *testing.T) {
	var h gapHistory
	for i, step := range []struct {
		spacing, position record.Offset // the shard has the multiples of spacing below 1000
		wantDelivered     uint64
		wantUnsent        record.Offset
		wantChange        bool
	}{
		{1, 100, 100, 100, false},
		{100, 200, 200, 200, true}, // These records were read before their removal.
		{100, 200, 200, 200, false},
		{100, 500, 203, 500, true},
		{100, 901, 208, 1000, true},
	} {
		p := subscriberProgress{
			deliveredRecords: uint64(step.position), countsOffsets: true, firstUnsentOffset: step.position, tailOffset: 1000,
		}
		isChanged := h.adjust(&p, func(from, to record.Offset) uint64 {
			return uint64((to+step.spacing-1)/step.spacing - (from+step.spacing-1)/step.spacing)
		})
		if p.deliveredRecords != step.wantDelivered || p.firstUnsentOffset != step.wantUnsent ||
			isChanged != step.wantChange {
			t.Errorf("step %d: got %+v and %v, want %+v", i, p, isChanged, step)
		}
	}
}
