package traffic

import (
	"sync/atomic"
	"testing"
)

func TestTotalOmitsLessThanOneUnit(t *testing.T) {
	before := TotalBytes()
	var counter atomic.Uint64
	for _, added := range []uint64{1, unitBytes - 2, 1, 5 * unitBytes, unitBytes / 2, unitBytes / 2, 7} {
		Count(&counter, added)
		total := counter.Load()
		if got := TotalBytes() - before; got > total || total-got >= unitBytes {
			t.Errorf("%d of %d bytes are counted", got, total)
		}
	}
}
