package wal_test

import (
	"bytes"
	"math/rand/v2"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"felix/wal"
	"felix/wal/faultfs"
)

const (
	replicaDir = "replica"
	replicaEnd = replicaDir + "/END"
)

// openReplica opens the replica in replicaDir. It writes no sync markers, so the last group stays last.
func openReplica(t *testing.T, d *faultfs.Disk) (*wal.Lane, *wal.Recovered) {
	t.Helper()
	l, found, err := wal.Open(replicaDir, diskOptions(d))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { l.Close() })
	return l, found
}

// storeSynced stores w and waits until it is synced. It must run in a synctest bubble.
func storeSynced(t *testing.T, l *wal.Lane, w wal.RaftWrite) {
	t.Helper()
	if err := l.Store(&w); err != nil {
		t.Fatal(err)
	}
	synctest.Wait()
	l.Drain(nil)
	if l.TakeStoredWriteCount() != 1 {
		t.Fatalf("the write was not stored: %v", l.Err())
	}
}

func storeEntry(t *testing.T, l *wal.Lane, index uint64, term wal.Term) {
	t.Helper()
	entry := wal.Entry{Index: index, Term: term, IsConfChange: true, Data: []byte("payload")}
	storeSynced(t, l, wal.RaftWrite{Term: term, Vote: 7, Entry: entry})
}

// newReplica returns an open replica with the entries 1 to 3 of term 1.
func newReplica(t *testing.T, d *faultfs.Disk) *wal.Lane {
	l, _ := openReplica(t, d)
	storeSynced(t, l, wal.RaftWrite{ReplicaID: 7})
	for index := range uint64(3) {
		storeEntry(t, l, index+1, 1)
	}
	return l
}

// lastGroup returns the segment and position of the last group in dir.
func lastGroup(d *faultfs.Disk, dir string) (segment string, pos int64) {
	for _, name := range d.FileNames() {
		if i := bytes.LastIndex(d.ReadFile(name), []byte("FXG1")); i >= 0 && strings.HasPrefix(name, dir) {
			segment, pos = name, int64(i)
		}
	}
	return segment, pos
}

func zeroLastGroup(d *faultfs.Disk) {
	segment, pos := lastGroup(d, replicaDir)
	data := d.ReadFile(segment)
	clear(data[pos:])
	d.WriteFile(segment, data)
}

func afterPowerCut(d *faultfs.Disk) *faultfs.Disk {
	return d.Crash(faultfs.DropUnsynced, rand.New(rand.NewPCG(1, 1)))
}

func TestDiscardedTailMakesReplicaUncertain(t *testing.T) {
	flipAt := func(offset int64) func(*faultfs.Disk) {
		return func(d *faultfs.Disk) {
			segment, pos := lastGroup(d, replicaDir)
			d.FlipBit(segment, pos+offset, 0)
		}
	}
	unknown := wal.EntryID{Index: wal.UnknownIndex, Term: 1}
	anyTerm := wal.EntryID{Index: wal.UnknownIndex, Term: wal.UnknownTerm}
	for _, test := range []struct {
		name  string
		fault func(*faultfs.Disk)
		cut   bool
		limit wal.EntryID
	}{
		{"bit in the body", flipAt(150), true, wal.EntryID{Index: 3, Term: 1}},
		{"bit in the magic", flipAt(0), true, unknown},
		{"bit in the salt", flipAt(24), true, unknown},
		{"zeroed group", zeroLastGroup, true, unknown},
		{"bit in the END file", func(d *faultfs.Disk) { d.FlipBit(replicaEnd, 20, 0) }, false, anyTerm},
		{"no END file", func(d *faultfs.Disk) { d.Remove(replicaEnd) }, false, anyTerm},
	} {
		t.Run(test.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				d := faultfs.New(64 << 20)
				newReplica(t, d)
				d = d.CrashProcess()
				test.fault(d)
				d.SyncDir(replicaDir)

				// A power cut after any step of recovery must not lose the uncertainty.
				var images []*faultfs.Disk
				var recovering atomic.Bool
				recovering.Store(true)
				d.OnOp(func(op faultfs.Op) {
					if op.Kind == faultfs.OpSync && recovering.Load() && !strings.HasSuffix(op.Path, ".new") {
						images = append(images, afterPowerCut(d))
					}
				})
				l, found := openReplica(t, d)
				synctest.Wait()
				recovering.Store(false)
				if (found.DiscardedTail != nil) != test.cut || found.UncertainTail == nil ||
					found.UncertainTail.MaxLastEntry != test.limit {
					t.Fatalf("cut %+v, uncertain %+v, want limit %+v", found.DiscardedTail, found.UncertainTail, test.limit)
				}
				for i, image := range images {
					_, found := openReplica(t, image)
					if found.UncertainTail == nil || found.UncertainTail.MaxLastEntry != test.limit {
						t.Errorf("after sync %d of recovery: uncertain %+v", i, found.UncertainTail)
					}
				}

				l.ClearUncertainTail()
				synctest.Wait()
				if _, found := openReplica(t, afterPowerCut(d)); found.UncertainTail != nil || found.DiscardedTail != nil {
					t.Errorf("after resolving: cut %+v, uncertain %+v", found.DiscardedTail, found.UncertainTail)
				}
			})
		})
	}
}

func TestIntactReplicaIsNotUncertainAfterCrash(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := faultfs.New(64 << 20)
		newReplica(t, d)
		for _, image := range []*faultfs.Disk{d.CrashProcess(), afterPowerCut(d)} {
			if _, found := openReplica(t, image); found.UncertainTail != nil || found.DiscardedTail != nil {
				t.Errorf("cut %+v, uncertain %+v", found.DiscardedTail, found.UncertainTail)
			}
		}
	})
}

func TestDurableEndIsSyncedLazily(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := faultfs.New(64 << 20)
		l := newReplica(t, d)
		var syncs atomic.Int64
		d.OnOp(func(op faultfs.Op) {
			if op.Kind == faultfs.OpSync && op.Path == replicaEnd {
				syncs.Add(1)
			}
		})
		for index := range uint64(5) {
			storeEntry(t, l, 4+index, 1)
		}
		if n := syncs.Load(); n != 0 {
			t.Errorf("appends synced the END file %d times", n)
		}
		<-time.After(time.Second)
		synctest.Wait()
		image := afterPowerCut(d)
		zeroLastGroup(image)
		if _, found := openReplica(t, image); found.UncertainTail == nil || found.DiscardedTail.SyncedGroupCount != 1 {
			t.Errorf("cut %+v, uncertain %+v", found.DiscardedTail, found.UncertainTail)
		}
	})
}

func TestVoteSurvivesZeroedTail(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := faultfs.New(64 << 20)
		storeSynced(t, newReplica(t, d), wal.RaftWrite{Term: 5, Vote: 9})
		d = afterPowerCut(d)
		zeroLastGroup(d)
		if _, found := openReplica(t, d); found.Term != 5 || found.Vote != 9 {
			t.Errorf("term %d and vote %d, want 5 and 9", found.Term, found.Vote)
		}
	})
}

func TestStandaloneLaneReportsCorruptLastHeader(t *testing.T) {
	d := faultfs.New(64 << 20)
	o := openOwner(t, "lane", diskOptions(d))
	o.mustPublish(1, 1, 100)
	image := d.CrashProcess()
	o.mustClose()
	segment, pos := lastGroup(image, "lane")
	image.FlipBit(segment, pos+33, 0)
	o = openOwner(t, "lane", diskOptions(image))
	defer o.mustClose()
	if o.rec.DiscardedTail == nil || o.rec.DiscardedTail.Position != pos {
		t.Errorf("cut %+v, want one at byte %d", o.rec.DiscardedTail, pos)
	}
}

// killedStandalone returns the disk of a standalone lane that was killed shortly after it had
// acknowledged the offsets 0 to 2 of shard 1. The last group holds offset 2.
func killedStandalone(t *testing.T) *faultfs.Disk {
	d := faultfs.New(64 << 20)
	o := openOwner(t, replicaDir, diskOptions(d))
	defer o.mustClose()
	for range 3 {
		o.mustPublish(1, 1, 100)
	}
	<-time.After(200 * time.Millisecond)
	return d.CrashProcess()
}

func TestStandaloneLaneDoesNotReuseOffsetsOfLostTail(t *testing.T) {
	for name, fault := range map[string]func(*faultfs.Disk){
		"zeroed group": zeroLastGroup,
		"bit in the header": func(d *faultfs.Disk) {
			segment, pos := lastGroup(d, replicaDir)
			d.FlipBit(segment, pos+33, 0)
		},
		"bit in the record": func(d *faultfs.Disk) {
			segment, pos := lastGroup(d, replicaDir)
			d.FlipBit(segment, pos+250, 0)
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				d := killedStandalone(t)
				fault(d)
				l, found := openReplica(t, d)
				end := found.Shards[0].End
				if len(found.Corruption) == 0 || end < 3 {
					t.Fatalf("the shard ends at %d, with corruption %v", end, found.Corruption)
				}
				l.Close()
				_, found = openReplica(t, d)
				if found.Shards[0].End != end {
					t.Errorf("the next start moved the end from %d to %d", end, found.Shards[0].End)
				}
			})
		})
	}
}

func TestStandaloneLaneIgnoresLostMark(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := faultfs.New(64 << 20)
		o := openOwner(t, replicaDir, diskOptions(d))
		o.mustPublish(1, 1, 100)
		o.mustClose()
		zeroLastGroup(d)
		_, found := openReplica(t, d)
		if len(found.Corruption) > 0 || found.Shards[0].End != 1 {
			t.Errorf("the shard ends at %d, with corruption %v", found.Shards[0].End, found.Corruption)
		}
	})
}

func TestStandalonePublishesShareWritesOfEndFile(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := faultfs.New(64 << 20)
		o := openOwner(t, replicaDir, diskOptions(d))
		defer o.mustClose()
		var calls atomic.Int64
		d.OnOp(func(op faultfs.Op) {
			if op.Path == replicaEnd {
				calls.Add(1)
			}
		})
		for range 20 {
			o.mustPublish(1, 1, 100)
		}
		if n := calls.Load(); n > 1 {
			t.Errorf("20 publishes used the END file %d times", n)
		}
	})
}

func TestStandaloneLaneOpensWithoutSpaceForEndFile(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := killedStandalone(t)
		d.Remove(replicaEnd)
		d.InjectFaults(func(op faultfs.Op) error {
			if op.Path == replicaEnd && op.Kind == faultfs.OpWrite {
				return syscall.ENOSPC
			}
			return nil
		})
		o := openOwner(t, replicaDir, diskOptions(d))
		defer o.mustClose()
		o.mustPublish(1, 1, 100)
		if notices := strings.Join(o.rec.Warnings, "\n"); !strings.Contains(notices, "free disk space") {
			t.Errorf("notices: %s", notices)
		}
	})
}
