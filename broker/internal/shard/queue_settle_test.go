package shard

import (
	"fmt"
	"testing"
	"time"

	"felix/broker/internal/model"
	"felix/broker/internal/queue"
	"felix/wal/record"
)

// A published client sends no delivery ID. After a seek, even its attempt number matches the redelivery.
func TestLateSettlementDoesNotEndOrderedPushDelivery(t *testing.T) {
	b := openBroker(t, options{}, durable{dir: t.TempDir()})
	for i, config := range []GroupConfig{{Ordering: queue.OrderingKey}, {MaxInFlight: 1}} {
		for j, tt := range []struct {
			op       GroupOp
			attempts uint32
			want     model.Outcome
		}{
			{GroupAck, 0, model.StaleClaim}, {GroupDeadLetter, 0, model.StaleClaim}, {GroupNack, 0, model.Succeeded},
			{GroupAck, 1, model.StaleClaim}, {GroupDeadLetter, 1, model.StaleClaim}, {GroupNack, 1, model.StaleClaim},
			{GroupExtend, 1, model.StaleClaim},
		} {
			name := fmt.Sprintf("config%d-case%d", i, j)
			s := b.stream(model.StreamConfig{Name: name, Durable: true}).Shards()[0]
			b.fill(s, 0, 1)
			b.must(s, GroupRequest{Op: GroupConfigure, Config: config})
			check(t, name, b.polled(b.doGroup(s, GroupRequest{MaxRecords: 1, Wait: true})), "0/1")
			if tt.attempts == 0 {
				b.advanceGroups(s, 30*time.Second)
			} else {
				b.must(s, GroupRequest{Op: GroupSeek, Start: record.Start{Kind: record.StartEarliest}})
			}
			redelivery := b.doGroup(s, GroupRequest{MaxRecords: 1, Wait: true, Prefetch: true, MemberID: 1})
			redelivery.Release()
			check(t, name+": outcome", b.doGroup(s, GroupRequest{Op: tt.op, Attempts: tt.attempts}).Outcome, tt.want)
			check(t, name+": in flight", b.info(s).InFlight, 1)
			ack := GroupRequest{Op: GroupAck, DeliveryID: redelivery.DeliveryID}
			check(t, name+": ack of the holder", b.doGroup(s, ack).Outcome, model.Succeeded)
		}
	}
}
