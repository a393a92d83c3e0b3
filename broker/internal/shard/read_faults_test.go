package shard

import (
	"errors"
	"strings"
	"testing"

	"felix/broker/internal/model"
	"felix/broker/internal/shard/disktest"
	"felix/wal/faultfs"
)

func TestCopyOfCorruptShardFailsUntilItIsTrimmed(t *testing.T) {
	d := onSimulatedDisk()
	b := openBroker(t, options{cores: 2}, d)
	s := b.stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	for _, payload := range []string{"first record", "second record", "third record"} {
		b.publish(s, payloads(payload))
	}
	disktest.CorruptText(t, d.wal.FS.(*faultfs.Disk), "second record")
	c := NewCopy(s, FindLane(b.hosts, 1-s.LaneID()), 1)
	for _, isPermanent := range []bool{false, true} {
		_, err := c.CatchUp(t.Context(), func(int) error { return nil })
		if err == nil || !strings.Contains(err.Error(), "offset 1 is unreadable") {
			t.Fatalf("the copy returned %v", err)
		}
		check(t, "the error is permanent", errors.Is(err, ErrCannotCopy), isPermanent)
	}
	b.trim(s, 2)
	b.publish(s, payloads("fourth record")) // commits the trim
	b.moveToOtherCore(s)
}
