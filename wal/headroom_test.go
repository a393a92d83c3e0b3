package wal_test

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"felix/wal"
	"felix/wal/faultfs"
	"felix/wal/record"
)

func TestHeadroomOutlastsTheMaintenanceOfAFullReplica(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const diskBytes = 3 << 20
		opts := diskOptions(faultfs.New(diskBytes))
		opts.SegmentBytes = 256 << 10
		l, _, err := wal.Open(replicaDir, opts)
		if err != nil {
			t.Fatal(err)
		}
		defer l.Close()
		l.SetHeadroomOffCore(true)
		l.SetNeededForQuorum(true)
		storeSynced(t, l, wal.RaftWrite{ReplicaID: 7})
		var index uint64
		store := func(b wal.Batch) {
			data := wal.EntryData(b)
			for start := time.Now(); l.ReserveEntry(data) != nil; <-time.After(250 * time.Millisecond) {
				if time.Since(start) > time.Minute {
					t.Fatalf("entry %d finds no space", index+1)
				}
			}
			index++
			storeSynced(t, l, wal.RaftWrite{Term: 1, Entry: wal.Entry{Index: index, Term: 1, Data: data}})
			l.SetCommitIndex(index)
			l.PollApplied(index)
			synctest.Wait()
		}
		var end record.Offset
		records := record.Append(nil, make([]byte, 12_000))
		for range diskBytes / 4096 { // these groups alone would fill the disk
			for ; !l.DiskFullOffCore(); end++ {
				store(wal.Batch{Kind: wal.KindRecords, Shard: 1, Base: end, Count: 1, Records: records})
			}
			if err := l.Reserve(1, false); !errors.Is(err, wal.ErrDiskFull) {
				t.Fatalf("a record for the full lane has the error %v", err)
			}
			store(wal.Batch{Kind: wal.KindSnapshotSlot, Shard: 1, Slot: 1, Base: end})
		}
		store(wal.Batch{Kind: wal.KindSetStart, Shard: 1, Base: end})
		<-time.After(time.Minute)
		if err := l.Reserve(1, false); err != nil {
			t.Fatalf("a record after the trim has the error %v", err)
		}
		l.Unreserve(1)
	})
}
