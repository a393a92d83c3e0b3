package wal_test

import (
	"strings"
	"sync"
	"syscall"
	"testing"

	"felix/wal"
	"felix/wal/faultfs"
)

// TestKillThenPowerCut kills the process at every operation, restarts it from the page cache, and
// then cuts the power before any further write. Records that the second process exposed to readers
// must survive.
func TestKillThenPowerCut(t *testing.T) {
	d := faultfs.New(8 << 20)
	opts := diskOptions(d)
	var fail error
	n := 0
	var mu sync.Mutex // the writer and the segment manager both call the hook
	d.OnOp(func(op faultfs.Op) {
		mu.Lock()
		defer mu.Unlock()
		if fail != nil {
			return
		}
		n++
		killed := d.CrashProcess()
		opts := opts
		opts.FS = killed
		l, rec, err := wal.Open("l", opts)
		if err != nil {
			fail = err
			return
		}
		image := killed.Crash(faultfs.DropUnsynced, nil)
		if err := l.Close(); err != nil {
			fail = err
		}
		opts.FS = image
		l, _, err = wal.Open("l", opts)
		if err != nil {
			fail = err
			return
		}
		for _, s := range rec.Shards {
			if end, _ := l.End(s.Shard); end < s.End {
				t.Errorf("at %v: shard %d was shown up to %d and ends at %d after the power cut", op, s.Shard,
					s.End, end)
			}
		}
		if err := l.Close(); err != nil {
			fail = err
		}
	})
	o := openOwner(t, "l", opts)
	for i := range 60 {
		if err := o.publish(uint64(i%2+1), 2, 700,
			[]wal.Mode{wal.None, wal.Periodic, wal.OnCommit, wal.None}[i%4]); err != nil {
			t.Fatal(err)
		}
	}
	o.mustClose()
	mu.Lock()
	defer mu.Unlock()
	if fail != nil {
		t.Fatal(fail)
	}
	t.Logf("%d kills", n)
}

// TestKillBetweenRenameAndDirectorySync leaves a segment whose rename is not durable. The next
// process must sync the directory before it writes to that segment.
func TestKillBetweenRenameAndDirectorySync(t *testing.T) {
	d := faultfs.New(8 << 20)
	var killed *faultfs.Disk
	d.OnOp(func(op faultfs.Op) {
		if op.Kind == faultfs.OpRename && killed == nil {
			killed = d.CrashProcess()
		}
	})
	o := openOwner(t, "l", diskOptions(d))
	o.mustClose()
	opts := diskOptions(killed)
	// No further file may be created, because that would sync the directory. Creating the next
	// segment fails only after the publish, which a lane with a full disk would reject.
	published := make(chan struct{})
	killed.InjectFaults(func(op faultfs.Op) error {
		if op.Kind != faultfs.OpCreate {
			return nil
		}
		if strings.HasSuffix(op.Path, ".new") {
			<-published
		}
		return syscall.ENOSPC
	})
	o = openOwner(t, "l", opts)
	func() {
		defer close(published)
		o.mustPublish(1, 3, 100)
	}()
	image := killed.Crash(faultfs.DropUnsynced, nil)
	o.mustClose()
	o = openOwner(t, "l", diskOptions(image))
	defer o.mustClose()
	if end, _ := o.lane.End(1); end != 3 {
		t.Errorf("%d of 3 acknowledged records are left", end)
	}
}
