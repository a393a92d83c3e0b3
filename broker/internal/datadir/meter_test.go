package datadir

import (
	"errors"
	"sync/atomic"
	"testing"
	"time"

	"github.com/VictoriaMetrics/metrics"

	"felix/wal"
)

// scriptedBackend returns err from every call.
type scriptedBackend struct {
	wal.Backend
	err error
}

func (b *scriptedBackend) Write(wal.File, [][]byte, int64, bool) error { return b.err }
func (b *scriptedBackend) Sync(wal.File) error                         { return b.err }

func TestUnsyncedBytes(t *testing.T) {
	var unsynced atomic.Int64
	inner := &scriptedBackend{}
	b := newDiskMeter(metrics.NewSet(), func() time.Duration { return 0 }).backendWrapper(&unsynced)(inner)
	group := [][]byte{make([]byte, 96), make([]byte, 4000)}
	write := func(sync bool) { _ = b.Write(nil, group, 0, sync) }
	sync := func() { _ = b.Sync(nil) }
	failing := func(fn func()) func() {
		return func() {
			inner.err = errors.New("test")
			fn()
			inner.err = nil
		}
	}
	for i, step := range []struct {
		do   func()
		want int64
	}{
		{func() { write(true) }, 0}, {func() { write(false) }, 4096}, {func() { write(false) }, 8192}, {sync, 0},
		{func() { write(false) }, 4096}, {func() { write(true) }, 0}, {func() { write(false) }, 4096},
		{failing(sync), 4096}, {failing(func() { write(true) }), 8192},
	} {
		step.do()
		if got := unsynced.Load(); got != step.want {
			t.Errorf("step %d: %d bytes, want %d", i, got, step.want)
		}
	}
}
