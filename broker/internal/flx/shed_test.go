package flx

import (
	"fmt"
	"strings"
	"testing"

	"felix/broker/internal/service"
	"felix/fanout"
	"felix/netio/memnet"
	"felix/netio/wire"
)

// unackedBatch returns a publish that requests no ack.
func unackedBatch(stream, key string, payloads ...string) *wire.Publish {
	b := batch(0, stream, key, payloads...)
	b.Flags &^= wire.FlagPublishAcked
	return b
}

// Without a free slot, unacknowledged publishes are dropped and counted, and acknowledged publishes
// still wait.
func TestShedWithoutASlot(t *testing.T) { memnet.Test(t, testShedWithoutASlot) }

func testShedWithoutASlot(t *testing.T) {
	f := startServer(t, fixtureOptions{cores: 1, change: func(c *testConfig) { c.Limits.Slots, c.Limits.ShedUnacked = 1, true }})
	stream := f.createStream("updates", 1, fanout.DropNew)
	k := f.connect().openAuthenticated()
	k.publish(unackedBatch("updates", "", "kept"))
	waitFor(t, "the first", func() bool { return f.stats().Records == 1 })
	free := f.occupySlots()
	k.publish(unackedBatch("updates", "", "a"))
	k.publish(batch(1, "updates", "", "b"))
	k.publish(unackedBatch("updates", "", "c", "d"))
	waitFor(t, "two to be dropped", func() bool { return f.stats().Shed == 2 })
	free()
	if a := k.readAck(); a.Failed || a.RequestID != 1 || a.Offset != 1 {
		t.Fatalf("ack %+v", a)
	}
	frames, records := stream.ShedTotals()
	s := f.stats()
	if frames != 2 || records != 3 || s.Dropped != 2 || s.Records != 2 || s.SlotsInUse != 0 {
		t.Errorf("%d frames with %d records dropped, stats %+v", frames, records, s)
	}
	if want := []service.TenantStats{{Tenant: "t1", QueueShed: 2}}; fmt.Sprint(s.Tenants) != fmt.Sprint(want) {
		t.Errorf("tenants %+v, want %+v", s.Tenants, want)
	}
}

// Without free memory, unacknowledged publishes of any size are read and discarded, and
// acknowledged publishes are not read.
func TestShedWithoutBytes(t *testing.T) { memnet.Test(t, testShedWithoutBytes) }

func testShedWithoutBytes(t *testing.T) {
	f := startServer(t, fixtureOptions{change: func(c *testConfig) { c.Limits.ShedUnacked = true }})
	stream := f.createStream("updates", 1, fanout.DropNew)
	k := f.connect().openAuthenticated()
	release := exhaust(f.service.Budgets().Requests)
	for i, size := range []int{0, 10, 500, 5000, 500_000} {
		k.publish(unackedBatch("updates", strings.Repeat("k", size%1000), strings.Repeat("x", size)))
		waitFor(t, "it to be dropped", func() bool { return f.stats().Shed == uint64(i+1) })
	}
	k.publish(unackedBatch("nowhere", "", "x"))
	k.publish(batch(1, "updates", "", "acked"))
	waitFor(t, "it to be dropped", func() bool { return f.stats().Shed == 6 })
	release()
	if a := k.readAck(); a.Failed || a.RequestID != 1 || a.Offset != 0 {
		t.Fatalf("ack %+v", a)
	}
	k.publish(unackedBatch("updates", "", "kept"))
	k.publish(batch(2, "updates", "", "x"))
	if a := k.readAck(); a.Failed || a.Offset != 2 {
		t.Fatalf("ack %+v", a)
	}
	if frames, records := stream.ShedTotals(); frames != 5 || records != 5 {
		t.Errorf("%d frames with %d records dropped from the stream, want 5", frames, records)
	}
}
