package wal_test

import (
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"felix/wal"
	"felix/wal/faultfs"
	"felix/wal/record"
)

// The entries that follow a trim or a deletion use up the control reserve before it is committed.
func TestReplicaFreesSpaceAfterControlReserveIsUsedUp(t *testing.T) {
	const records = 60
	for name, free := range map[string]wal.Batch{
		"deletion": {Kind: wal.KindDelete, Shard: 1},
		"trim":     {Kind: wal.KindSetStart, Shard: 1, Base: records},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				d := faultfs.New(16 << 20)
				opts := diskOptions(d)
				opts.SegmentBytes, opts.ReserveBytes, opts.SpareSegments = 256<<10, 1, -1
				l, _, err := wal.Open(replicaDir, opts)
				if err != nil {
					t.Fatal(err)
				}
				defer l.Close()
				storeSynced(t, l, wal.RaftWrite{ReplicaID: 7})
				index := uint64(0)
				store := func(b wal.Batch) bool {
					data := wal.EntryData(b)
					if l.ReserveEntry(data) != nil {
						return false
					}
					index++
					storeSynced(t, l, wal.RaftWrite{Term: 1, Entry: wal.Entry{Index: index, Term: 1, Data: data}})
					return true
				}
				for at := range record.Offset(records) {
					store(wal.Batch{Kind: wal.KindRecords, Shard: 1, Base: at, Count: 1, Records: record.Append(nil, make([]byte, 10000))})
					l.SetCommitIndex(index)
				}
				names := d.FileNames()
				first := slices.Min(slices.DeleteFunc(names, func(name string) bool { return !strings.HasSuffix(name, ".seg") }))
				d.ConsumeSpace(16 << 20)
				for store(free) {
					free = wal.Batch{Kind: wal.KindSetStart, Shard: 2, Base: record.Offset(index)}
				}
				l.SetCommitIndex(index)
				l.PollApplied(index)
				<-time.After(time.Minute)
				if slices.Contains(d.FileNames(), first) || l.Err() != nil {
					t.Errorf("%s was not freed; the lane's error is %v", first, l.Err())
				}
			})
		})
	}
}
