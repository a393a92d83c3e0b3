package wal

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"sync"
	"testing"
	"time"

	"felix/wal/record"
)

// TestConcurrentReaders reads from several goroutines while the owner appends and the segments
// being read are defragmented, freed and recycled. Every returned record must be correct.
func TestConcurrentReaders(t *testing.T) {
	t.Parallel()
	for _, kind := range []BackendKind{BackendSync, BackendURing} {
		opts := testOptions()
		opts.SegmentBytes, opts.MaxGroupBytes = 64<<10, 16<<10
		opts.SpareSegments, opts.DefragDelay, opts.IndexCacheBytes = 2, time.Millisecond, 16<<10
		opts.Backend, opts.ZeroAheadBytes = kind, 64<<10
		r := openTestOwner(t, t.TempDir(), opts)
		for shard := range uint64(3) {
			r.publish(shard, 1, 50, OnCommit)
		}
		turn := make(chan struct{})
		errs := make(chan error, 8)
		var readers sync.WaitGroup
		for i := range 4 {
			readers.Go(func() {
				if err := follow(r.lane, uint64(i%3), ReadLimits{Bytes: 3000 * (i + 1)}, turn); err != nil {
					errs <- err
				}
			})
		}
		rounds := 500
		if os.Getenv("FELIX_TEST_LONG") == "1" && !raceEnabled {
			rounds = 1500
		}
		isCovered := func() bool {
			s := r.lane.StatsOffCore()
			return s.ReleasedSegments > 0 && s.RecycledSegments > 0 && s.RelocatedBatches > 0
		}
		// On a fast disk, the rounds can end before the first defragmentation.
		for i := 0; i < rounds || i < 100*rounds && !isCovered(); i++ {
			shard := uint64(i % 3)
			if shard == 2 && i%30 != 2 {
				shard = 0 // an idle shard, whose batches have to be moved
			}
			r.publish(shard, 1+i%3, 50, []Mode{OnCommit, None, Periodic}[i%3])
			if i%20 == 0 {
				end, _ := r.lane.End(shard)
				if end > 60 && shard != 2 {
					if err := r.lane.SetStart(shard, end-60, None, 0); err != nil && err != ErrBusy {
						t.Fatal(err)
					}
				}
			}
			select {
			case turn <- struct{}{}:
			default:
			}
		}
		close(turn)
		readers.Wait()
		select {
		case err := <-errs:
			t.Fatalf("backend %d: %v", kind, err)
		default:
		}
		if s := r.lane.StatsOffCore(); !isCovered() {
			t.Errorf("%d segments released, %d recycled, %d batches moved", s.ReleasedSegments,
				s.RecycledSegments, s.RelocatedBatches)
		}
		r.close()
	}
}

// follow reads the shard from start to end after each signal on turn, until turn is closed.
func follow(l *Lane, shard uint64, lim ReadLimits, turn chan struct{}) error {
	reader := l.NewReaderOffCore(shard, 0)
	defer reader.Close()
	for {
		batches, err := reader.Read(lim)
		if trimmed, ok := errors.AsType[*TrimmedError](err); ok {
			reader.Seek(trimmed.Start)
			continue
		}
		if err != nil {
			return err
		}
		if len(batches) == 0 {
			if _, ok := <-turn; !ok {
				return nil
			}
			start, _, _ := l.RangeOffCore(shard)
			reader.Seek(start)
		}
		for _, b := range batches {
			off := b.Base
			for p := range record.All(b.Records) {
				if want := testRecord(shard, off, len(p))[4:]; !bytes.Equal(p, want) {
					return fmt.Errorf("shard %d offset %d reads %q, want %q", shard, off, p, want)
				}
				off++
			}
			if off != b.End() {
				return fmt.Errorf("shard %d: batch at %d gives %d records of %d", shard, b.Base, off-b.Base, b.Count)
			}
		}
	}
}
