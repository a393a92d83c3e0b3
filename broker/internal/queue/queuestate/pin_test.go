package queuestate

import (
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"testing"

	"felix/broker/internal/base/txn"
	"felix/core/golden"
	"felix/wal/record"
)

func transaction(number uint64) txn.Transaction {
	return txn.Transaction{
		Key: txn.Key{Tenant: "t", Namespace: "n", Name: "worker", IsNative: true},
		ID:  txn.ID{Producer: txn.Producer{ID: 300, Epoch: 2}, Number: number},
	}
}

// showPins formats the entries and the pins of the group "g".
func showPins(s *State) string {
	g := s.Group("g")
	if g == nil {
		return ""
	}
	var lines []string
	for _, e := range g.inFlight.entries {
		if e.state != stateRemoved {
			lines = append(lines, fmt.Sprintf("%+v", e))
		}
	}
	for _, p := range g.Pins() {
		lines = append(lines, fmt.Sprintf("%+v", *p))
	}
	slices.Sort(lines)
	return fmt.Sprintln(g.LostRecords, g.pins.memoryBytes(), strings.Join(lines, "\n"))
}

// pinChanges returns a changelog that starts with a lease, a pin, an extension and a commit.
func pinChanges(t *testing.T) (log [][]byte) {
	s := New(maxAttempts)
	g := s.NewGroup("g", 0)
	apply := func(change []byte) {
		if err := CheckChange(change); err != nil {
			t.Fatal(err)
		}
		log = append(log, change)
		s.Apply(record.Offset(len(log)), change)
		g = s.Group("g")
	}
	pin := func(number uint64, offsets ...record.Offset) *Pin {
		p := g.NewPin(transaction(number), offsets)
		apply(g.AppendPin(nil, p))
		return p
	}
	lease := func(from, to record.Offset, deadline int64, mode LeaseMode) {
		c := Claim{MemberID: 7, DeadlineMicros: deadline, DeliveryID: 11, Mode: mode}
		apply(g.AppendLease(nil, []RecordRange{{From: from, To: to, Attempts: 1}}, c))
	}
	lease(0, 9, 1000, LeaseUnstarted)
	first := pin(1, 0, 1, 3)
	lease(1, 3, 2000, LeaseDefaultBackoff)
	apply(g.AppendUnpin(nil, first, txn.Commit))
	second := pin(2, 2, 4)
	pin(3, 5)
	apply(g.AppendConfig(nil, &Config{MaxAttempts: 1}))
	g.WriteTrim(g.PlanTrim(9, false), func(_ int, change []byte) { apply(change) })
	if g.LostRecords != 3 || g.Counts().Leased != 3 {
		t.Fatalf("want only the three unpinned records to be lost: %s", showPins(s))
	}
	apply(g.AppendUnpin(nil, second, txn.Abort))
	pin(4, 2)
	apply(g.AppendSeek(nil, 0))
	lease(0, 1, 3000, 0)
	pin(5, 0)
	apply(g.AppendDelete(nil))
	return log
}

// replay applies log[from:to] to s.
func replay(s *State, log [][]byte, from, to int) *State {
	for i := from; i < to; i++ {
		s.Apply(record.Offset(i), log[i])
	}
	return s
}

func TestPinsSurviveCheckpointsRollbacksAndReplays(t *testing.T) {
	log := pinChanges(t)
	for applied := range len(log) + 1 {
		for committed := range applied + 1 {
			check := func(what string, s *State, changes int) {
				if got, want := showPins(s), showPins(replay(New(maxAttempts), log, 0, changes)); got != want {
					t.Fatalf("%s with %d of %d changes committed:\n%swant\n%s", what, committed, applied, got, want)
				}
			}
			s, restored := replay(New(maxAttempts), log, 0, applied), New(maxAttempts)
			s.Commit(record.Offset(committed))
			if err := restored.RestorePartition(PartitionOf("g"), s.AppendPartition(nil, PartitionOf("g"))); err != nil {
				t.Fatal(err)
			}
			check("the checkpoint", restored, committed)
			check("the state after the checkpoint", s, applied)
			check("the replay", replay(restored, log, committed, applied), applied)
			check("a second replay", replay(restored, log, committed, applied), applied)
			s.Rollback(record.Offset(committed))
			check("the rollback", s, committed)
		}
	}
}

func TestPinRevivesLeaseThatOnlyThisReplicaHasExpired(t *testing.T) {
	log := pinChanges(t)
	s := replay(New(maxAttempts), log, 0, 1)
	s.Group("g").ExpireLeases(5000)
	got, _ := replay(s, log, 1, 2).Group("g").Claim(3)
	want, _ := replay(New(maxAttempts), log, 0, 2).Group("g").Claim(3)
	if got != want || !got.IsPinned {
		t.Errorf("got %+v, want %+v", got, want)
	}
}

func TestStoredFormatOfPins(t *testing.T) {
	log := pinChanges(t)
	s := replay(New(maxAttempts), log, 0, 2)
	s.Commit(math.MaxUint64)
	g := s.Group("g")
	golden.Check(t, "testdata/pins.txt",
		fmt.Sprintf("pin: %x\nunpin: %x\ncheckpoint: %x\n", log[1], log[3], s.AppendPartition(nil, g.Partition)))
	for _, change := range [][]byte{log[1][:9], log[1][:len(log[1])-1], g.AppendUnpin(nil, new(Pin), txn.Abort+1)} {
		if err := CheckChange(change); !errors.Is(err, ErrUnknownFormat) {
			t.Errorf("change %x: got %v", change, err)
		}
	}
}
