package broker

import (
	"testing"

	"felix/affinity/platform"
	"felix/broker/internal/catalog/datadir"
	"felix/wal"
)

func TestOtherFilesDoNotFillTheDiskForPlacement(t *testing.T) {
	const gib = 1 << 30
	tests := []struct {
		name                          string
		usedBytes, bytesPerLane, want int64
	}{
		{"dedicated disk", 900 * gib, 450 * gib, 900 * gib},
		{"shared disk", 900 * gib, 5 * gib, 11 * gib},
		{"empty broker on a shared disk", 900 * gib, 0, gib},
		{"few other files", gib / 2, 0, gib / 2},
	}
	for _, test := range tests {
		lane := datadir.LaneStats{Stats: wal.Stats{DiskBytes: test.bytesPerLane}}
		disk := platform.DiskUsage{UsedBytes: test.usedBytes, FreeBytes: 100 * gib}
		got := withoutOtherFiles(disk, []datadir.LaneStats{lane, lane})
		if got.UsedBytes != test.want || got.FreeBytes != disk.FreeBytes {
			t.Errorf("%s: got %+v, want %d bytes used and the same free space", test.name, got, test.want)
		}
	}
}
