package queuestate

import (
	"testing"
	"time"
)

func TestCheckpointKeepsLeaseModesAndRetryDelays(t *testing.T) {
	f := New(5)
	lease := Claim{Attempts: 1, Leased: true, DeadlineMicros: 100, MemberID: 3, DeliveryID: 9, Mode: LeaseUnstarted | LeaseDefaultBackoff}
	f.Apply(1, f.NewGroup("g", 0).AppendLease(nil, []RecordRange{{From: 0, To: 1, Attempts: 1}}, lease))
	f.Apply(2, f.Group("g").AppendConfig(nil, &Config{RetryDelays: []time.Duration{time.Second, time.Hour}}))
	f.Commit(3)
	restored := New(5)
	if err := restored.RestorePartition(PartitionOf("g"), f.AppendPartition(nil, PartitionOf("g"))); err != nil {
		t.Fatal(err)
	}
	if got, _ := restored.Group("g").Claim(0); got != lease {
		t.Errorf("restored %+v, want %+v", got, lease)
	}
	if got := restored.Group("g").RetryDelay(2, 0); got != time.Hour {
		t.Errorf("the second retry delay is %v, want 1h", got)
	}
}
