package flx

import (
	"math"
	"slices"
	"strings"
	"testing"

	"felix/netio/wire"
)

// mustReject reads the next message, which has to be an error with the code and the text.
func (k *testStream) mustReject(code wire.Code, text string) {
	k.t.Helper()
	m := k.readMessage()
	e, ok := m.(*wire.Error)
	if !ok || e.Code != code || !strings.Contains(e.Message, text) {
		k.t.Fatalf("got %+v, want %v with %q", m, code, text)
	}
}

func TestOversizedSettleFramesAreRejected(t *testing.T) {
	f, p := startGroups(t, fixtureOptions{})
	k := p.openWithFeatures(wire.FeaturePushConsumers)
	k.send(consumeRequest(nil))
	k.readMessage()
	send := func(op wire.SettleOp, ranges int, records uint32) {
		one := []wire.Settle{{Op: op, DeliveryID: 1, RecordCount: records}}
		k.writeRaw(wire.AppendSettles(nil, 0, slices.Repeat(one, ranges)))
	}

	send(wire.SettleDeadLetter, 1100, 1000)
	k.mustReject(wire.CodeInvalidRequest, "dead-letter range names 1000 records")
	send(wire.SettleAck, 1100, 1000)
	k.mustReject(wire.CodeInvalidRequest, "more than 10000 records")
	send(wire.SettleDeadLetter, 10_001, 1)
	k.mustReject(wire.CodeInvalidRequest, "more than 10000 records")

	// The largest valid frame reaches the shard and returns its reservation.
	send(wire.SettleDeadLetter, 10_000, 1)
	k.mustReject(wire.CodeStaleClaim, "delivery 1 of offset 0")
	if held := f.service.Budgets().SettleRanges.Held(); held != 0 {
		t.Errorf("%d ranges are still reserved", held)
	}

	// While other connections use up the broker's budget, only single ranges are accepted.
	exhaust(f.service.Budgets().SettleRanges)
	send(wire.SettleAck, 2, 1)
	k.mustReject(wire.CodeOverloaded, "settles are pending")
	send(wire.SettleAck, 1, 1)
	k.mustReject(wire.CodeStaleClaim, "delivery 1 of offset 0")
}

// The end of such a range wraps to 0, so the shard would see an empty range and report success.
func TestSettleBeyondTheLargestOffsetIsRejected(t *testing.T) {
	_, p := startGroups(t, fixtureOptions{})
	k := p.openWithFeatures(wire.FeaturePushConsumers)
	k.send(consumeRequest(nil))
	k.readMessage()
	ack := wire.Settle{Op: wire.SettleAck, DeliveryID: 1, From: math.MaxUint64, RecordCount: 1}
	k.writeRaw(wire.AppendSettles(nil, 0, []wire.Settle{ack}))
	k.mustReject(wire.CodeInvalidRequest, "largest offset")
}
