package queue

import (
	"testing"
	"time"
)

func TestCheckpointKeepsLeaseModesAndRetryDelays(t *testing.T) {
	f := New(5)
	lease := Claim{Attempts: 1, Leased: true, Due: 100, Member: 3, Delivery: 9, Mode: Unstarted | Backoff}
	f.Apply(1, f.NewGroup("g", 0).AppendLease(nil, []Run{{From: 0, To: 1, Attempts: 1}}, lease))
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
