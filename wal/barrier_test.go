package wal_test

import (
	"bytes"
	"context"
	"errors"
	"testing"
	"testing/synctest"

	"felix/wal"
	"felix/wal/record"
)

func TestBarrierPinsTheSubmittedGroupsOfAStandaloneLane(t *testing.T) {
	runScenario(t, 64<<20, wal.Options{MaxGroupBytes: 8 << 10}, func(t *testing.T, s *scenario) {
		wantEnd := func(when string, snapshot *wal.Snapshot, want record.Offset) {
			t.Helper()
			if got := snapshot.Shards[0].End; got != want {
				t.Errorf("%s, the shard ends at %d, want %d", when, got, want)
			}
		}
		s.add(1, 1, 10)
		s.lane.Commit() // in flight
		s.add(1, 1, 5<<10)
		barrier := s.lane.NewBarrierOffCore(nil)
		s.must(barrier.Raise(0))
		if err := s.lane.NewBarrierOffCore(nil).Raise(0); !errors.Is(err, wal.ErrPinInProgress) {
			t.Errorf("a second barrier: got %v", err)
		}
		overflow := &wal.Batch{Kind: wal.KindRecords, Shard: 2, Count: 1, Records: records(2, 0, 1, 5<<10)}
		if _, err := s.lane.Append(overflow, wal.OnCommit, 0); !errors.Is(err, wal.ErrBusy) {
			t.Errorf("an append to a full group: got %v", err)
		}
		s.flush()
		wantEnd("while the barrier is raised", s.lane.SnapshotOffCore(), 1)
		s.must(barrier.Lower())
		s.flush()
		wantEnd("after the barrier", s.lane.SnapshotOffCore(), 2)
		pin, err := barrier.PinOffCore(t.Context())
		s.must(err)
		wantEnd("in the pin", pin.Snapshot(), 1)
	})
}

func TestBarrierPinsAnEntryThatCommitsTogetherWithLaterEntries(t *testing.T) {
	for seed := range uint64(10) {
		synctest.Test(t, func(t *testing.T) {
			// The reference commits the same entries one at a time.
			m, reference := newReplicaModel(t, seed), newReplicaModel(t, seed)
			for range 6 {
				for _, model := range []*replicaModel{m, reference} {
					model.store(&wal.RaftWrite{Term: model.term, Entry: model.addRandomEntry(true)})
				}
			}
			barrier := m.lane.NewBarrierOffCore(nil)
			if err := errors.Join(barrier.Raise(3), barrier.Lower()); err != nil {
				t.Fatal(err)
			}
			m.commit(6)
			reference.commit(3)
			pin, err := barrier.PinOffCore(t.Context())
			if err != nil {
				t.Fatal(err)
			}
			got, want := pin.Snapshot(), reference.lane.SnapshotOffCore()
			if !bytes.Equal(got.Append(nil), want.Append(nil)) {
				t.Errorf("seed %d: the pin has %+v, want %+v", seed, got, want)
			}
		})
	}
}

func TestBarrierThatIsNeverReachedDoesNotBlockLaterPins(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newReplicaModel(t, 1)
		barrier := m.lane.NewBarrierOffCore(nil)
		if err := errors.Join(barrier.Raise(1), barrier.Lower()); err != nil {
			t.Fatal(err)
		}
		ctx, cancel := context.WithTimeout(t.Context(), wal.PinLease/100)
		defer cancel()
		if _, err := barrier.PinOffCore(ctx); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("got %v", err)
		}
		if _, err := m.lane.PinOffCore(nil); err != nil {
			t.Error(err)
		}
	})
}
