package mover_test

import (
	"errors"
	"strings"
	"testing"

	"go.uber.org/goleak"

	"felix/broker/internal/base/model"
	"felix/broker/internal/cluster/mover"
	"felix/broker/internal/cluster/mover/movetest"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/disktest"
	"felix/broker/internal/shard/shardtest"
	"felix/wal/faultfs"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

func TestCopyOfCorruptShardFailsUntilItIsTrimmed(t *testing.T) {
	d := shardtest.OnSimulatedDisk()
	b := shardtest.Open(t, shardtest.Options{Cores: 2}, d)
	s := b.Stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	for _, payload := range []string{"first record", "second record", "third record"} {
		b.Publish(s, shardtest.Payloads(payload))
	}
	disktest.CorruptText(t, d.WAL.FS.(*faultfs.Disk), "second record")
	c := mover.NewCopy(s, shard.FindLane(b.Hosts, 1-s.LaneID()), 1)
	for _, isPermanent := range []bool{false, true} {
		_, err := c.CatchUp(t.Context(), func(int) error { return nil })
		if err == nil || !strings.Contains(err.Error(), "offset 1 is unreadable") {
			t.Fatalf("the copy returned %v", err)
		}
		shardtest.Check(t, "the error is permanent", errors.Is(err, mover.ErrCannotCopy), isPermanent)
	}
	b.Trim(s, 2)
	b.Publish(s, shardtest.Payloads("fourth record")) // commits the trim
	movetest.MoveToOtherCore(b, s)
}
