package datadir

import (
	"errors"
	"sync/atomic"
	"testing"

	"felix/wal"
)

func TestUnsyncedBytes(t *testing.T) {
	var unsynced atomic.Int64
	observe := newDiskMeter().observer(&unsynced)
	write := wal.DiskWrite{Bytes: 4096}
	syncedWrite := wal.DiskWrite{Bytes: 4096, Sync: true}
	failure := errors.New("test")
	for i, step := range []struct {
		write wal.DiskWrite
		want  int64
	}{
		{syncedWrite, 0}, {write, 4096}, {write, 8192}, {wal.DiskWrite{Sync: true}, 0},
		{write, 4096}, {syncedWrite, 0}, {write, 4096},
		{wal.DiskWrite{Sync: true, Err: failure}, 4096}, {wal.DiskWrite{Bytes: 4096, Sync: true, Err: failure}, 8192},
	} {
		observe(step.write)
		if got := unsynced.Load(); got != step.want {
			t.Errorf("step %d: %d bytes, want %d", i, got, step.want)
		}
	}
}
