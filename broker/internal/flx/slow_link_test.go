package flx

import (
	"io"
	"strings"
	"testing"
	"time"

	"felix/fanout"
	"felix/netio/memnet"
	"felix/netio/wire"
)

func TestTricklingFrameTimesOut(t *testing.T) {
	memnet.Test(t, func(t *testing.T) {
		f := startServer(t, fixtureOptions{})
		f.createStream("updates", 1, fanout.DropNew)
		k := f.connect().openAuthenticated()
		frame := wire.AppendPublish(nil, batch(1, "updates", "", strings.Repeat("x", 256<<10)))
		k.writeRaw(frame[:8<<10])
		k.s.SetWriteDeadline(time.Time{})
		for range 40 {
			k.s.Write(make([]byte, 1<<10))
			memnet.Advance(time.Second)
		}
		if got := f.stats().SlowFrames; got != 1 {
			t.Errorf("%d frames have timed out, want 1", got)
		}
	})
}

func TestLeaseIsRenewedOnlyWhileItsRecordMoves(t *testing.T) {
	const lease = 2 * time.Second
	millis := uint64(lease.Milliseconds())
	for name, request := range map[string][]byte{
		"poll": wire.AppendMessage(nil, &wire.GroupPoll{
			GroupScope: groupScope(), MaxRecords: 1, VisibilityMillis: millis, RequestID: 1,
		}),
		"consumer": wire.AppendSettles(wire.AppendMessage(nil, &wire.GroupConsume{
			Scope: groupScope().Scope, Group: groupScope().Group, MaxRecords: 1, VisibilityMillis: millis,
		}), 0, nil),
	} {
		memnet.Run(t, name, func(t *testing.T) {
			_, p := startGroups(t, fixtureOptions{})
			p.publish(strings.Repeat("x", 4<<20))
			k := p.openWithFeatures(wire.FeaturePushConsumers)
			k.writeRaw(request)
			k.s.SetReadDeadline(time.Now().Add(3 * lease))
			for range 2 * transitChecksPerLease {
				if _, err := io.CopyN(io.Discard, k.s, 256<<10); err != nil {
					t.Fatal(err)
				}
				memnet.Advance(lease / transitChecksPerLease)
			}
			if p.poll(wire.GroupPoll{}) != "" {
				t.Fatal("the record was redelivered while it was in transit")
			}
			memnet.Advance(3 * lease)
			if info := p.info(); info.InFlight != 0 {
				t.Errorf("the record is still leased after its transfer has stopped: %+v", info)
			}
		})
	}
}
