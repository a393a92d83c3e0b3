package wal_test

import (
	"errors"
	"fmt"
	"runtime"
	"syscall"
	"testing"
	"testing/synctest"

	"felix/wal"
	"felix/wal/faultfs"
)

// withRingReplica runs test on a replica whose owner has a simulated ring.
func withRingReplica(t *testing.T, seed uint64, nextFault func() wal.RingFault, test func(*replicaModel)) {
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1)) // makes the order of the goroutines reproducible
	synctest.Test(t, func(t *testing.T) {
		m := newReplicaModel(t, seed)
		m.nextRingFault = nextFault
		m.lane.UseSimulatedRing(nextFault)
		test(m)
	})
}

func (m *replicaModel) randomWrites(count int) (writes []*wal.RaftWrite) {
	for range count {
		writes = append(writes, &wal.RaftWrite{Entry: m.addRandomEntry(true)})
	}
	return writes
}

// verifyAfterPowerCut checks that all entries of the model are durable.
func (m *replicaModel) verifyAfterPowerCut() {
	m.t.Helper()
	m.reopen(m.disk.Crash(faultfs.DropUnsynced, nil))
	m.commit(m.last().Index)
	if err := m.verify(); err != nil {
		m.t.Fatal(err)
	}
}

// This is TestReplicaMatchesModel with a ring that leaves writes unfinished in every possible way.
func TestOwnerWritesOfReplicaMatchModel(t *testing.T) {
	for seed := range *replicaSeeds {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			writes := 0
			nextFault := func() wal.RingFault {
				writes++
				return wal.RingFault(writes%2*writes) % wal.RingFaultCount
			}
			withRingReplica(t, seed, nextFault, func(m *replicaModel) {
				for i := range 100 {
					step := m.step()
					if i%4 == 0 {
						m.store(m.randomWrites(3)...)
					}
					if err := m.verify(); err != nil {
						m.t.Fatalf("step %d (%s): %v", i, step, err)
					}
				}
			})
			if writes < 50 {
				t.Errorf("the owner has submitted only %d writes", writes)
			}
		})
	}
}

func TestWaitingEntriesShareOneSync(t *testing.T) {
	withRingReplica(t, 0, ringWorks, func(m *replicaModel) {
		before := m.lane.StatsOffCore()
		m.store(m.randomWrites(3)...)
		after := m.lane.StatsOffCore()
		if syncs := after.Syncs - before.Syncs; syncs != 1 || after.OwnerWrites != 3 {
			m.t.Errorf("%d syncs and %d writes by the owner, want 1 and 3", syncs, after.OwnerWrites)
		}
		m.verifyAfterPowerCut()
	})
}

func TestStoredEntryIsDurableAndInEndFile(t *testing.T) {
	for fault := range wal.RingFaultCount {
		t.Run(fmt.Sprint(fault), func(t *testing.T) {
			withRingReplica(t, 0, func() wal.RingFault { return fault }, func(m *replicaModel) {
				m.store(m.randomWrites(2)...)
				m.checkEndFile()
				m.verifyAfterPowerCut()
			})
		})
	}
}

func TestFailedOwnerWriteStopsReplica(t *testing.T) {
	for _, fault := range []wal.RingFault{wal.RingFailsSync, wal.RingFailsEndFile} {
		withRingReplica(t, 0, func() wal.RingFault { return fault }, func(m *replicaModel) {
			for _, w := range m.randomWrites(2) {
				m.queue(w)
			}
			if stored := m.awaitStored(2); stored != 0 || !errors.Is(m.lane.Err(), syscall.EIO) {
				m.t.Errorf("fault %d: %d writes were stored and the error is %v, want 0 and EIO", fault, stored,
					m.lane.Err())
			}
			m.checkEndFile()
		})
	}
}

// The writer goroutine stores the new term between two writes of the owner, and the owner then replaces
// an entry of the old term.
func TestOwnerWritesAroundTermChange(t *testing.T) {
	withRingReplica(t, 0, ringWorks, func(m *replicaModel) {
		for _, w := range m.randomWrites(2) {
			m.queue(w)
		}
		m.changeLeader(1)
		m.queue(&wal.RaftWrite{})
		m.awaitStored(3)
		m.store(m.randomWrites(1)...)
		if writes := m.lane.StatsOffCore().OwnerWrites; writes != 3 {
			m.t.Errorf("the owner has submitted %d writes, want the 3 entries", writes)
		}
		m.verifyAfterPowerCut()
		if m.rec.Term != m.term {
			m.t.Errorf("recovered term %d, want %d", m.rec.Term, m.term)
		}
	})
}

func TestReplicaClosesWithWritesInFlight(t *testing.T) {
	for _, count := range []int{1, 3} {
		withRingReplica(t, 0, ringWorks, func(m *replicaModel) {
			for _, w := range m.randomWrites(count) {
				m.queue(w)
			}
			m.lane.Commit()
			if writes := m.lane.StatsOffCore().OwnerWrites; writes != 1 {
				m.t.Errorf("%d writes are in flight, want 1", writes)
			}
			m.reopen(m.disk)
			m.verifyAfterPowerCut()
		})
	}
}
