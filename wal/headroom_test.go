package wal_test

import (
	"errors"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"felix/wal"
	"felix/wal/faultfs"
	"felix/wal/record"
)

// openWithHeadroom opens a replica that keeps headroom and that its quorum needs. The caller must close it.
func openWithHeadroom(t *testing.T, opts wal.Options) *wal.Lane {
	t.Helper()
	opts.KeepsHeadroom = true
	l, _, err := wal.Open(replicaDir, opts)
	if err != nil {
		t.Fatal(err)
	}
	l.SetNeededForQuorum(true)
	storeSynced(t, l, wal.RaftWrite{ReplicaID: 7})
	return l
}

// commitReserved stores and commits an entry whose space is reserved, and waits until the lane is idle.
func commitReserved(t *testing.T, l *wal.Lane, index uint64, data []byte) {
	t.Helper()
	storeSynced(t, l, wal.RaftWrite{Term: 1, Entry: wal.Entry{Index: index, Term: 1, Data: data}})
	l.SetCommitIndex(index)
	l.PollApplied(index)
	synctest.Wait()
}

func TestHeadroomOutlastsTheMaintenanceOfAFullReplica(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const diskBytes = 3 << 20
		opts := diskOptions(faultfs.New(diskBytes))
		opts.SegmentBytes = 256 << 10
		l := openWithHeadroom(t, opts)
		defer l.Close()
		var index uint64
		store := func(b wal.Batch) {
			data := wal.EntryData(b)
			for start := time.Now(); l.ReserveEntry(data) != nil; <-time.After(250 * time.Millisecond) {
				if time.Since(start) > time.Minute {
					t.Fatalf("entry %d finds no space", index+1)
				}
			}
			index++
			commitReserved(t, l, index, data)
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

// Maintenance that writes more than the headroom waits for it, and is rejected only while another program fills the disk.
func TestMaintenanceWaitsForTheHeadroom(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const diskBytes = 8 << 20
		disk := faultfs.New(diskBytes)
		opts := diskOptions(disk)
		opts.SegmentBytes = 256 << 10
		opts.ReserveBytes = 1 << 20
		opts.DefragDelay = 15 * time.Second
		l := openWithHeadroom(t, opts)
		defer l.Close()
		var index uint64
		store := func(b wal.Batch) error {
			data := wal.EntryData(b)
			err := l.ReserveEntry(data)
			for start := time.Now(); errors.Is(err, wal.ErrBusy) && time.Since(start) < time.Minute; {
				<-time.After(10 * time.Millisecond)
				err = l.ReserveEntry(data)
			}
			if err != nil {
				return err
			}
			index++
			commitReserved(t, l, index, data)
			return nil
		}
		var end record.Offset
		storeRecord := func(bytes int) error {
			records := record.Append(nil, make([]byte, bytes))
			err := store(wal.Batch{Kind: wal.KindRecords, Shard: 1, Base: end, Count: 1, Records: records})
			if err == nil {
				end++
			}
			return err
		}
		for !l.DiskFullOffCore() {
			if err := storeRecord(60_000); err != nil {
				t.Fatal(err)
			}
		}
		// The changes of a consumer group are small and stay live. With their padding, these take 2 MB.
		storeChanges := func() (err error) {
			for i := 0; i < 500 && err == nil; i++ {
				err = storeRecord(20)
			}
			return err
		}
		if err := storeChanges(); err != nil {
			t.Fatalf("entry %d has the error %v", index+1, err)
		}
		disk.ConsumeSpace(diskBytes)
		if err := storeChanges(); !errors.Is(err, wal.ErrDiskFull) {
			t.Fatalf("without headroom, the error is %v, want ErrDiskFull", err)
		}
		disk.ConsumeSpace(-diskBytes)
		<-time.After(time.Minute)
		if err := storeChanges(); err != nil {
			t.Fatalf("after the headroom is back, entry %d has the error %v", index+1, err)
		}
	})
}

// The holders of reservations can wait for a further write, so the lane must roll although they are not released.
func TestHeadroomSegmentHoldsTheReservations(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := faultfs.New(16 << 20)
		opts := diskOptions(disk)
		opts.SegmentBytes = 512 << 10
		opts.ReserveBytes = 1 << 20
		l := openWithHeadroom(t, opts)
		defer l.Close()
		synctest.Wait()
		free, _ := disk.FreeBytes(replicaDir)
		disk.ConsumeSpace(free - 2<<20) // leaves only the reserve and the headroom
		records := record.Append(nil, make([]byte, 30_000))
		for index := uint64(1); !l.DiskFullOffCore(); index++ {
			data := wal.EntryData(wal.Batch{Kind: wal.KindRecords, Shard: 1, Base: record.Offset(index - 1), Count: 1, Records: records})
			if err := l.ReserveEntry(data); err != nil {
				t.Fatal(err)
			}
			storeSynced(t, l, wal.RaftWrite{Term: 1, Entry: wal.Entry{Index: index, Term: 1, Data: data}})
			synctest.Wait()
		}
		const bytes = 8 << 10
		reservedBytes := 0
		for l.Reserve(bytes, true) == nil {
			reservedBytes += bytes
		}
		<-time.After(time.Second)
		if err := l.Reserve(bytes, true); err != nil {
			t.Fatalf("with %d bytes reserved, a further reservation has the error %v", reservedBytes, err)
		}
		l.Unreserve(int64(reservedBytes + bytes))
	})
}

// The disk can become full while a backfill waits for the writer.
func TestBackfillLeavesTheHeadroom(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := faultfs.New(8 << 20)
		opts := diskOptions(disk)
		opts.SegmentBytes = 256 << 10
		opts.ReserveBytes = 1 << 20
		l := openWithHeadroom(t, opts)
		defer l.Close()
		batch := wal.Batch{Kind: wal.KindRecords, Shard: 1, Count: 1, Records: record.Append(nil, make([]byte, 60_000))}
		for ; !l.DiskFullOffCore(); batch.Base++ {
			data := wal.EntryData(batch)
			if err := l.ReserveEntry(data); err != nil {
				t.Fatal(err)
			}
			commitReserved(t, l, uint64(batch.Base)+1, data)
		}
		before, _ := disk.FreeBytes(replicaDir)
		for batch.Base = 0; batch.Base < 10; batch.Base++ {
			if err := l.SubmitBackfill(batch); !errors.Is(err, wal.ErrDiskFull) {
				t.Errorf("the backfill of offset %d has the error %v, want ErrDiskFull", batch.Base, err)
			}
			<-time.After(time.Second)
		}
		if after, _ := disk.FreeBytes(replicaDir); after < before {
			t.Errorf("the backfills have taken %d bytes of the headroom", before-after)
		}
	})
}

// With a disk quota, the file system reports free space that the lane cannot allocate.
func TestBatchBeyondDiskQuotaIsRejectedUntilTheQuotaGrows(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const batchBytes = 1 << 20
		disk := faultfs.New(1 << 30)
		disk.InjectFaults(func(op faultfs.Op) error {
			if op.Kind == faultfs.OpAllocate && op.Off > batchBytes {
				return syscall.EDQUOT
			}
			return nil
		})
		opts := diskOptions(disk)
		opts.SegmentBytes = 256 << 10
		l := openWithHeadroom(t, opts)
		defer l.Close()
		reserve := func() error {
			err := l.Reserve(batchBytes, false)
			if errors.Is(err, wal.ErrBusy) {
				synctest.Wait()
				err = l.Reserve(batchBytes, false)
			}
			return err
		}
		synctest.Wait()
		for range 3 {
			if err := reserve(); !errors.Is(err, wal.ErrDiskFull) {
				t.Fatalf("a batch beyond the quota has the error %v, want ErrDiskFull", err)
			}
			<-time.After(time.Second)
		}
		disk.InjectFaults(nil)
		if err := reserve(); err != nil {
			t.Errorf("a batch within the quota has the error %v", err)
		}
	})
}
