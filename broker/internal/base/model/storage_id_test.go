package model

import "testing"

func TestStorageIDs(t *testing.T) {
	// The numbers are stored in logs, and must not change.
	for _, test := range []struct {
		stream            uint64
		index, generation uint32
		want              uint64
	}{
		{7, 0, 0, 0x1c00},
		{7, MaxNarrowShards - 1, 0, 0x1fff},
		{8, 0, 1, 0x800_0000_2000},
		{MaxStreamID, MaxNarrowShards - 1, MaxGeneration, 0x3fff_fbff_ffff_ffff},
		{7, MaxNarrowShards, 0, 0x400_0001_c400},
		{7, MaxShards - 1, 1, 0xc00_0001_e70f},
		{MaxWideStreamID, MaxShards - 1, MaxGeneration, 0x3fff_ffff_ffff_e70f},
	} {
		id := StorageID(test.stream, test.index, test.generation)
		check(t, "storage ID", id, test.want)
		for _, logID := range LogIDs(id) {
			stream, index, generation := ParseStorageID(logID)
			if stream != test.stream || index != test.index || generation != test.generation {
				t.Errorf("%#x is parsed as %d, %d, %d; want %+v", logID, stream, index, generation, test)
			}
		}
	}
}
