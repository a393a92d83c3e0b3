package wal_test

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"runtime"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"felix/wal"
	"felix/wal/faultfs"
	"felix/wal/record"
)

// TestReadersInTinySegments runs all kinds of readers on 1, 2 and 8 processors while segments are
// filled, sealed, defragmented, freed and recycled within a few groups. No read may fail or return a
// wrong record. The disk is in memory, so thousands of segments take only seconds.
func TestReadersInTinySegments(t *testing.T) {
	rounds := 600
	if os.Getenv("FELIX_TEST_LONG") == "1" && !wal.RaceEnabled && !testing.Short() {
		rounds = 2000
	}
	for _, procs := range []int{1, 2, 8} {
		t.Run(fmt.Sprintf("procs=%d", procs), func(t *testing.T) {
			defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(procs))
			readersInTinySegments(t, rounds)
		})
	}
}

func readersInTinySegments(t *testing.T, rounds int) {
	const shards, quiet = 4, 3 // the quiet shard's batches are moved again and again
	d := faultfs.New(16 << 20)
	opts := diskOptions(d)
	opts.SpareSegments, opts.DefragDelay, opts.IndexCacheBytes, opts.ZeroAheadBytes = 2, time.Millisecond, 1, 16<<10
	opts.SyncMarkerDelay, opts.SyncInterval = 2*time.Millisecond, time.Millisecond
	var clock atomic.Int64
	// called from several goroutines
	opts.Now = func() time.Time { return time.UnixMicro(clock.Add(50)) }
	o := openOwner(t, "l", opts)
	for shard := range uint64(shards) {
		o.mustPublish(shard, 1, 50)
	}
	turn := make(chan struct{})
	end := sync.OnceFunc(func() { close(turn) })
	defer end()
	errs := make(chan error, 16)
	var readers sync.WaitGroup
	var given atomic.Int64
	for i := range 6 {
		readers.Go(func() {
			rng := rand.New(rand.NewPCG(uint64(i), uint64(rounds)))
			if err := followAtRandom(o.lane, uint64(i%shards), rng, &given, turn); err != nil {
				errs <- fmt.Errorf("reader %d: %w", i, err)
			}
		})
	}
	readers.Go(func() {
		if err := queryOffsets(o.lane, shards, &clock, turn); err != nil {
			errs <- err
		}
	})
	rng := rand.New(rand.NewPCG(uint64(rounds), 7))
	for i := range rounds {
		shard := uint64(rng.IntN(shards - 1))
		if i%100 == 99 {
			shard = quiet
		}
		mode := wal.None
		if i%10 == 0 {
			mode = wal.OnCommit
		}
		if err := o.publish(shard, 1+rng.IntN(4), 20+rng.IntN(3000), mode); err != nil {
			t.Fatal(err)
		}
		if end, _ := o.lane.End(shard); shard != quiet && end > 40 && rng.IntN(8) == 0 {
			if err := o.lane.SetStart(shard, end-record.Offset(20+rng.IntN(20)), wal.None, 0); err != nil &&
				err != wal.ErrBusy {
				t.Fatal(err)
			}
		}
		select {
		case err := <-errs:
			t.Fatalf("round %d: %v", i, err)
		default:
		}
		wake(turn)
	}
	end()
	readers.Wait()
	select {
	case err := <-errs:
		t.Fatal(err)
	default:
	}
	s := o.lane.StatsOffCore()
	o.mustClose()
	t.Logf("%d records given; %d segments filled, %d freed, %d recycled, %d batches moved", given.Load(), s.SegmentRolls,
		s.ReleasedSegments, s.RecycledSegments, s.RelocatedBatches)
	if given.Load() == 0 || s.ReleasedSegments == 0 || s.RelocatedBatches == 0 {
		t.Error("nothing was tested")
	}
	if s.RelocatedBatches > 20*uint64(rounds) {
		t.Error("batches are moved without end")
	}
}

// wake wakes every reader that is waiting on turn.
func wake(turn chan struct{}) {
	for {
		select {
		case turn <- struct{}{}:
		default:
			return
		}
	}
}

// followAtRandom repeatedly reads the shard from start to end with random limits. It occasionally
// pauses until the next signal on turn, while the owner continues. It returns when turn is closed.
func followAtRandom(l *wal.Lane, shard uint64, rng *rand.Rand, given *atomic.Int64, turn chan struct{}) error {
	r := l.NewReaderOffCore(shard, 0)
	defer r.Close()
	for {
		if rng.IntN(16) == 0 {
			if _, ok := <-turn; !ok {
				return nil
			}
		}
		start, end, _ := l.RangeOffCore(shard)
		lim := wal.ReadLimits{Bytes: 1 + rng.IntN(20000), Records: 1 + rng.IntN(30)}
		if rng.IntN(2) == 0 && end > r.Offset() {
			lim.To = r.Offset() + 1 + record.Offset(rng.Int64N(int64(end-r.Offset())))
		}
		batches, err := r.Read(lim)
		if trimmed, ok := errors.AsType[*wal.TrimmedError](err); ok {
			r.Seek(trimmed.Start)
			continue
		}
		if err != nil {
			return err
		}
		if len(batches) == 0 {
			if r.Offset() < end && lim.To == 0 {
				return fmt.Errorf("shard %d: nothing at %d of [%d, %d)", shard, r.Offset(), start, end)
			}
			r.Seek(start)
		}
		for _, b := range batches {
			off := b.Base
			for p := range record.All(b.Records) {
				if !sameTail(p, shard, off) {
					return fmt.Errorf("shard %d: offset %d holds another payload", shard, off)
				}
				off++
				given.Add(1)
			}
			if off != b.End() {
				return fmt.Errorf("shard %d: batch at %d gives %d records of %d", shard, b.Base, off-b.Base, b.Count)
			}
		}
	}
}

// queryOffsets looks up offsets by time and retention starts after each signal on turn, until turn
// is closed.
func queryOffsets(l *wal.Lane, shards uint64, clock *atomic.Int64, turn chan struct{}) error {
	shard := uint64(0)
	for range turn {
		shard = (shard + 1) % shards
		now := clock.Load()
		before, _, _ := l.RangeOffCore(shard)
		at, err := l.OffsetForTimeOffCore(shard, now-2000)
		_, end, _ := l.RangeOffCore(shard)
		if err != nil || at < before || at > end {
			return fmt.Errorf("shard %d: the offset for a time is %d of [%d, %d): %w", shard, at, before, end, err)
		}
		to, err := l.RetentionStartOffCore(shard, wal.Retention{MaxBytes: 20000, MaxAge: 10 * time.Millisecond},
			time.UnixMicro(now))
		if _, end, _ = l.RangeOffCore(shard); err != nil || to < before || to > end {
			return fmt.Errorf("shard %d: retention would start at %d of [%d, %d): %w", shard, to, before, end, err)
		}
	}
	return nil
}
