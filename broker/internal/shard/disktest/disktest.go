// Package disktest slows down, counts and corrupts the reads of a simulated disk.
package disktest

import (
	"bytes"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"

	"felix/wal/faultfs"
)

// A SlowDisk is an in-memory disk that counts the bytes read, and can hold reads until the test
// releases them.
type SlowDisk struct {
	*faultfs.Disk
	ReadBytes atomic.Int64

	mu      sync.Mutex
	holding bool
	held    []chan struct{} // oldest first
}

// NewSlowDisk returns an empty disk of 1 GiB.
func NewSlowDisk() *SlowDisk { return NewSlowDiskFrom(faultfs.New(1 << 30)) }

// NewSlowDiskFrom wraps disk and replaces its fault hook.
func NewSlowDiskFrom(disk *faultfs.Disk) *SlowDisk {
	d := &SlowDisk{Disk: disk}
	d.InjectFaults(func(op faultfs.Op) error {
		if op.Kind == faultfs.OpRead {
			d.ReadBytes.Add(int64(op.Len))
			d.waitIfHolding()
		}
		return nil
	})
	return d
}

func (d *SlowDisk) waitIfHolding() {
	d.mu.Lock()
	if !d.holding {
		d.mu.Unlock()
		return
	}
	gate := make(chan struct{})
	d.held = append(d.held, gate)
	d.mu.Unlock()
	<-gate
}

// Hold runs f and holds the reads that it causes. Later reads pass. It returns the number of reads
// that are held in total. It must be called in a synctest bubble.
func (d *SlowDisk) Hold(f func()) int {
	d.mu.Lock()
	d.holding = true
	d.mu.Unlock()
	f()
	synctest.Wait()
	d.mu.Lock()
	defer d.mu.Unlock()
	d.holding = false
	return len(d.held)
}

// ReleaseAll lets the held reads continue.
func (d *SlowDisk) ReleaseAll() {
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, gate := range d.held {
		close(gate)
	}
	d.held = nil
}

// BytesReadBy returns the number of bytes that are read while f runs.
func (d *SlowDisk) BytesReadBy(f func()) int64 {
	before := d.ReadBytes.Load()
	f()
	return d.ReadBytes.Load() - before
}

// CorruptText flips a bit of text in each file that contains it.
func CorruptText(t *testing.T, disk *faultfs.Disk, text string) {
	t.Helper()
	found := false
	for _, name := range disk.FileNames() {
		if at := bytes.Index(disk.ReadFile(name), []byte(text)); at >= 0 {
			disk.FlipBit(name, int64(at), 1)
			found = true
		}
	}
	if !found {
		t.Fatalf("no file contains %q", text)
	}
}

// FailReads is a fault hook whose error is temporary and does not indicate corruption.
func FailReads(op faultfs.Op) error {
	if op.Kind == faultfs.OpRead {
		return syscall.ENOMEM
	}
	return nil
}
