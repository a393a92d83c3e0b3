package wal

import (
	"bytes"
	"errors"
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"felix/core/await"
	"felix/wal/record"
)

// Every record can be read by offset, whether it is in a small or large group, sealed, moved, or
// next to truncated records.
func TestReadRecord(t *testing.T) {
	opts := testOptions()
	opts.SegmentBytes, opts.DefragDelay = 256<<10, time.Millisecond
	r := openTestOwner(t, t.TempDir(), opts)
	defer r.close()
	rng := rand.New(rand.NewPCG(1, 1))
	size := func(shard uint64, at record.Offset) int { return int(shard*37+uint64(at)*101) % 900 }
	publish := func(shard uint64, n int) {
		base, _ := r.lane.End(shard)
		b := &Batch{Kind: KindRecords, Shard: shard, Base: base, Count: uint32(n), Time: 1}
		for i := range n {
			at := base + record.Offset(i)
			b.Records = append(b.Records, testRecord(shard, at, size(shard, at))...)
		}
		if _, err := r.append(b, None); err != nil {
			t.Fatal(err)
		}
	}
	for i := range 4000 {
		shard := 1 + rng.Uint64N(3)
		publish(shard, 1+rng.IntN(9))
		if i%10 == 0 {
			r.flush()
		}
		if end, _ := r.lane.End(3); i > 1000 && i%100 == 0 {
			if err := r.lane.SetStart(3, end-20, None, 0); err != nil && err != ErrBusy {
				t.Fatal(err)
			}
		}
	}
	r.flush()
	for shard := uint64(1); shard <= 3; shard++ {
		start, end, _ := r.lane.RangeOffCore(shard)
		for at := start; at < end; at++ {
			want := testRecord(shard, at, size(shard, at))[record.LengthPrefixBytes:]
			found, err := r.lane.ReadRecordOffCore(shard, at, nil)
			if err != nil || !bytes.Equal(found, want) {
				t.Fatalf("shard %d offset %d: %d bytes %.20q, %v, want %d %.20q", shard, at, len(found),
					found, err, len(want), want)
			}
		}
		if _, err := r.lane.ReadRecordOffCore(shard, end, nil); err == nil {
			t.Errorf("shard %d has a record at its end", shard)
		}
	}
	start, _, _ := r.lane.RangeOffCore(3)
	if _, err := r.lane.ReadRecordOffCore(3, start-1, nil); !errors.As(err, new(*TrimmedError)) {
		t.Errorf("below the start: %v", err)
	}
	if _, err := r.lane.ReadRecordOffCore(9, 0, nil); !errors.Is(err, ErrUnknownShard) {
		t.Errorf("unknown shard: %v", err)
	}
	if r.lane.StatsOffCore().SegmentRolls == 0 {
		t.Error("all was in one segment")
	}
}

// Corrupting a batch on disk makes its records unreadable, but not their neighbours.
func TestReadCorruptRecord(t *testing.T) {
	r := openTestOwner(t, t.TempDir(), testOptions())
	defer r.close()
	for range 3 {
		r.publish(1, 1, 100, OnCommit)
	}
	s := r.lane.writer.activeSegment
	at := bytes.Index(readAll(t, s), testRecord(1, 1, 100))
	if err := s.file.Writev([][]byte{[]byte("x")}, int64(at)+50); err != nil {
		t.Fatal(err)
	}
	for o := range record.Offset(3) {
		got, err := r.lane.ReadRecordOffCore(1, o, nil)
		if corrupt := errors.As(err, new(*CorruptionError)); corrupt != (o == 1) || !corrupt && len(got) != 100 {
			t.Errorf("offset %d: %d bytes, %v", o, len(got), err)
		}
	}
}

func readAll(t *testing.T, s *segment) []byte {
	b := make([]byte, s.size)
	if _, err := s.file.ReadAt(b, 0); err != nil {
		t.Fatal(err)
	}
	return b
}

// Both batches of a pair are always in the same group. If either is rejected, neither is appended.
func TestAppendPair(t *testing.T) {
	opts := testOptions()
	opts.MaxGroupBytes, opts.MaxBatchBytes = 10000, 20000
	r := openTestOwner(t, t.TempDir(), opts)
	rng := rand.New(rand.NewPCG(1, 1))
	batch := func(shard uint64, size int) *Batch {
		base, _ := r.lane.End(shard)
		return testBatch(shard, base, 1, size)
	}
	for i := range 2000 {
		if rng.IntN(2) == 0 {
			if _, err := r.append(batch(3, rng.IntN(5000)), None); err != nil {
				t.Fatal(err)
			}
		}
		for {
			err := r.lane.AppendPair(batch(1, rng.IntN(6000)), batch(2, rng.IntN(6000)), None, 0, 0)
			if err == nil {
				break
			}
			if err != ErrBusy {
				t.Fatal(err)
			}
			r.waitForCapacity()
		}
		dir := r.lane.openGroup.directory
		if n := len(dir); n < 2 || dir[n-2].shard != 1 || dir[n-1].shard != 2 {
			t.Fatalf("pair %d is not in one group", i)
		}
		if i%5 == 0 {
			r.lane.Commit()
		}
	}
	r.flush()
	if err := r.lane.AppendPair(batch(1, 10), batch(2, 20000), None, 0, 0); !errors.Is(err, ErrTooLarge) {
		t.Error(err)
	}
	for shard := uint64(1); shard <= 2; shard++ {
		if end, _ := r.lane.End(shard); end != 2000 {
			t.Errorf("shard %d ends at %d", shard, end)
		}
	}
	r.close()
}

// A full disk rejects records, but accepts batches with an earlier reservation and batches that
// free space.
func TestReserve(t *testing.T) {
	fs := &limitedFS{}
	fs.free.Store(1 << 30)
	opts := testOptions()
	opts.FS, opts.ReserveBytes, opts.SpareSegments = fs, 4096, -1
	r := openTestOwner(t, t.TempDir(), opts)
	defer r.close()
	const size = 5000
	append := func(reserved int64) error {
		end, _ := r.lane.End(1)
		b := testBatch(1, end, 1, size)
		b.ReservedBytes = reserved
		_, err := r.lane.Append(b, OnCommit, 1)
		r.lane.Commit()
		return err
	}
	if err := r.lane.Reserve(size+MaxBatchOverheadBytes, false); err != nil {
		t.Fatal(err)
	}
	fs.free.Store(0)
	for err := error(nil); !errors.Is(err, ErrDiskFull); err = append(0) {
		if err != nil && err != ErrBusy {
			t.Fatal(err)
		}
		r.until(func() bool { return r.lane.groupsInFlight == 0 })
		// On a fast disk, records could otherwise fill the last segment before the lane has noticed the full disk.
		await.Poller{Interval: time.Millisecond, Timeout: time.Minute}.Until(t, "an attempt to create a segment",
			func() bool { return r.lane.nextSegmentFreeBytes.Load() > 0 || r.lane.DiskFullOffCore() })
	}
	if err := append(size + MaxBatchOverheadBytes); err != nil {
		t.Errorf("what was promised: %v", err)
	}
	if err := r.lane.Reserve(size, false); !errors.Is(err, ErrDiskFull) {
		t.Errorf("records on a full disk: %v", err)
	}
	n := 0
	for ; ; n++ {
		r.flush()
		if err := r.lane.Reserve(size+MaxBatchOverheadBytes, true); errors.Is(err, ErrDiskFull) {
			break
		} else if err != nil {
			t.Fatal(err)
		}
		if err := append(size + MaxBatchOverheadBytes); err != nil {
			t.Fatal(err)
		}
	}
	if n < 50 {
		t.Errorf("a full disk takes %d batches that free room", n)
	}
	if p := r.lane.reservedBytes.Load(); p != 0 {
		t.Errorf("%d reserved bytes were leaked", p)
	}
}

// BenchmarkReadRecord reads records at random offsets from the page cache, with groups of 1 and of
// 64 batches.
func BenchmarkReadRecord(b *testing.B) {
	for _, group := range []int{1, 64} {
		r := openTestOwner(b, b.TempDir(), Options{Lane: 1, Now: time.Now, ZeroAheadBytes: -1})
		for range 50000 / group {
			for range group {
				base, _ := r.lane.End(1)
				batch := testBatch(1, base, 1, 256)
				_, err := r.lane.Append(batch, None, 0)
				for err == ErrBusy { // the next segment is still being created
					r.waitForCapacity()
					_, err = r.lane.Append(batch, None, 0)
				}
				if err != nil {
					b.Fatal(err)
				}
			}
			r.flush()
		}
		end := uint64(r.lane.firstShardEnd())
		b.Run(fmt.Sprint("point/", group), func(b *testing.B) {
			b.ReportAllocs()
			for range b.N {
				if _, err := r.lane.ReadRecordOffCore(1, record.Offset(rand.Uint64N(end)), nil); err != nil {
					b.Fatal(err)
				}
			}
		})
		b.Run(fmt.Sprint("reader/", group), func(b *testing.B) {
			reader := r.lane.NewReaderOffCore(1, 0)
			for range b.N {
				reader.Seek(record.Offset(rand.Uint64N(end)))
				if _, err := reader.Read(ReadLimits{Records: 1}); err != nil {
					b.Fatal(err)
				}
			}
			reader.Close()
		})
		r.close()
	}
}
