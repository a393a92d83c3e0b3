package queuestate

import (
	"fmt"
	"math"
	"strings"
	"testing"
	"time"

	"felix/core/golden"
	"felix/wal/record"
)

// TestStoredFormat compares the encoding of every kind of change, and of a checkpoint, with a golden
// file. A difference means that stored data needs a new format version.
func TestStoredFormat(t *testing.T) {
	const path = "testdata/format.txt"
	state := New(maxAttempts)
	g := state.NewGroup("billing", 0)
	var got strings.Builder
	offset := record.Offset(1)
	apply := func(name string, change []byte) {
		t.Helper()
		if err := CheckChange(change); err != nil {
			t.Fatalf("%s: %v", name, err)
		}
		fmt.Fprintf(&got, "%s: %x\n", name, change)
		state.Apply(offset, change)
		offset++
		g = state.Group("billing")
	}
	dead := &DeadRecord{
		Offset: 2, Attempts: 3, Reason: ReasonRejected, DeadLetteredMicros: 900, AppendedMicros: 800,
		Key: []byte("key"), Publisher: "shop", HasAttributes: true, Payload: []byte("payload"),
	}
	lease := Claim{MemberID: 8, DeadlineMicros: 2000, DeliveryID: 12, Mode: LeaseUnstarted | LeaseDefaultBackoff}

	apply("config", g.AppendConfig(nil, &Config{MaxInFlight: 64, RetryDelays: []time.Duration{time.Second}}))
	apply("claim", g.appendClaim(nil, []RecordRange{{From: 0, To: 4, Attempts: 1}}, 7, 1000, 11))
	apply("lease", g.AppendLease(nil, []RecordRange{{From: 4, To: 6, Attempts: 1}}, lease))
	apply("release", g.AppendRelease(nil, RecordRange{From: 0, To: 1, Attempts: 1, DeliveryID: 11}, 3000))
	apply("settle", g.AppendSettle(nil, 1, 2))
	apply("dead letter", g.AppendDeadLetter(nil, dead))
	apply("relocate", g.AppendRelocateDeadLetter(nil, dead))
	apply("lose", g.AppendMarkLost(nil, 5, 9, true))
	apply("report loss", g.AppendReportLoss(nil, 3))

	state.Commit(math.MaxUint64)
	checkpoint := state.AppendPartition(nil, g.Partition)
	fmt.Fprintf(&got, "checkpoint of partition %d: %x\n", g.Partition, checkpoint)
	restored := New(maxAttempts)
	if err := restored.RestorePartition(g.Partition, checkpoint); err != nil {
		t.Fatal(err)
	}
	if got, want := show(view(restored, 0), 0), show(view(state, 0), 0); got != want {
		t.Errorf("the restored groups are\n%swant\n%s", got, want)
	}
	state.Apply(offset, g.AppendReportLoss(nil, 4))
	state.Rollback(offset)
	if kept := restored.Group("billing").ReportedLostRecords; kept != 3 || g.ReportedLostRecords != 3 {
		t.Errorf("the reported loss is %d after a restore and %d after a rollback, want 3", kept, g.ReportedLostRecords)
	}

	apply("redrive", g.AppendRedrive(nil, 2))
	apply("discard", g.AppendDiscardDeadLetter(nil, 2))
	apply("seek", g.AppendSeek(nil, 300))
	apply("delete", g.AppendDelete(nil))

	write := func(partition int, change []byte) { apply(fmt.Sprint("admission, partition ", partition), change) }
	apply("full config", state.NewGroup("billing", 0).AppendConfig(nil, &Config{
		Ordering: OrderingKey, BlockOnDeadLetter: true, MaxAttempts: 9, Lease: time.Second, SubscriberID: 6, OwnerID: 7,
	}))
	scanned := []ScannedRecord{{KeyHash: 1}, {KeyHash: 2}, {KeyHash: 3}, {KeyHash: 1}, {DueMicros: 7}, {DueMicros: 9}}
	for i := range scanned {
		scanned[i].Offset = g.NextOffset + record.Offset(i)
	}
	g.Admit(new(Plan), Admission{
		Scanned: scanned, ScannedTo: g.NextOffset + 6, MaxAdmitted: 9, MaxDeferred: 9, MaxKeyBlocked: 9,
	}, write)
	g.Admit(new(Plan), Admission{NowMicros: 8, MaxAdmitted: 9}, write)
	lease.LeaseMillis = 30_000
	apply("timed lease", g.AppendLease(nil, []RecordRange{{From: 0, To: 1, Attempts: 1}}, lease))
	apply("dead letter", g.AppendDeadLetter(nil, dead))
	apply("redrive in order", g.AppendRedrive(nil, 2))
	state.Commit(math.MaxUint64)
	fmt.Fprintf(&got, "checkpoint with key order: %x\n", state.AppendPartition(nil, g.Partition))
	g.DropDeferred(0, 100, write)

	golden.Check(t, path, got.String())
}
