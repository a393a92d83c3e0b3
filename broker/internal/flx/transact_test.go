package flx

import (
	"math"
	"slices"
	"strings"
	"testing"
	"time"

	"felix/netio/memnet"
	"felix/netio/wire"
	"felix/wal/record"
)

// The fixture has no coordinator, so each request must fail before its execution.
func TestTransactValidatesEveryPart(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testTransactValidatesEveryPart)
}

func testTransactValidatesEveryPart(t *testing.T) {
	now := func() time.Time { return time.Unix(0, 0) }
	sessions := tenantWithRules("ann stream.publish stream:t1/default/orders", "ann group.consume group:t1/default/orders/g")
	f := startServer(t, fixtureOptions{
		auto: true, log: true, change: func(c *testConfig) { c.Sessions, c.Now = sessions.Sessions, now },
	})
	f.token = issueToken(t, "ann", now(), time.Hour)
	k := f.connect().openWithFeatures(wire.FeaturePushConsumers)
	scope := wire.Scope{TenantID: "t1", Namespace: "default", Stream: "orders"}
	f.createDurable(scope.Stream, 1)
	encode := func(headers record.Headers, size int) []byte {
		return record.AppendWithAttributes(nil, "", false, headers, make([]byte, size))
	}
	for want, change := range map[string]func(*wire.Transact){
		"stream.publish": func(m *wire.Transact) {
			m.Batches = append(m.Batches, m.Batches[0])
			m.Batches[1].Stream = "other"
		},
		"group.consume":     func(m *wire.Transact) { m.Acks[0].Group = "other" },
		`tenant "t2"`:       func(m *wire.Transact) { m.Acks[0].TenantID = "t2" },
		"sequence number 0": func(m *wire.Transact) { m.Sequence = 0 },
		"two batches":       func(m *wire.Transact) { m.Batches = slices.Repeat(m.Batches, 2) },
		"1025 shards":       func(m *wire.Transact) { m.Acks = slices.Repeat(m.Acks, wire.MaxTransactParts) },
		"10001 claims":      func(m *wire.Transact) { m.Acks[0].Ranges[0].RecordCount += wire.MaxTransactClaims },
		"bytes of records":  func(m *wire.Transact) { m.Batches[0].Records = encode(nil, wire.MaxTransactBytes) },
		"is empty":          func(m *wire.Transact) { m.Batches[0].Records = nil },
		"truncated":         func(m *wire.Transact) { m.Batches[0].Records = record.Append(nil, nil) },
		"message ID":        func(m *wire.Transact) { m.Batches[0].Records = encode(record.AppendID(nil, "a"), 0) },
		"routed by 99":      func(m *wire.Transact) { m.Batches[0].Shards = 99 },
		"no ranges":         func(m *wire.Transact) { m.Acks[0].Ranges = nil },
		"delivery 0":        func(m *wire.Transact) { m.Acks[0].Ranges[0].DeliveryID = 0 },
		"to below 0":        func(m *wire.Transact) { m.Acks[0].Ranges[0].From = math.MaxUint64 },
	} {
		m := &wire.Transact{
			Producer: "default/p", Sequence: 1, Batches: []wire.TransactBatch{{Scope: scope, Records: encode(nil, 1)}},
			Acks: []wire.TransactAck{{
				GroupScope: wire.GroupScope{Scope: scope, Group: "g"},
				Ranges:     []wire.ClaimRange{{DeliveryID: 1, RecordCount: 1}},
			}},
		}
		change(m)
		k.send(m)
		if e, _ := k.readMessage().(*wire.Error); e == nil || !strings.Contains(e.Message, want) {
			t.Errorf("got %+v, want an error with %q", e, want)
		}
	}
}
