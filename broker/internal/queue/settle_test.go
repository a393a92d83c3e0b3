package queue

import (
	"fmt"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/queue/queuestate"
	"felix/broker/internal/shard/shardtest"
	"felix/wal/record"
)

// A published client sends no delivery ID. After a seek, even its attempt number matches the redelivery.
func TestLateSettlementDoesNotEndOrderedPushDelivery(t *testing.T) {
	b := openBroker(t, shardtest.Options{}, shardtest.Durable{Dir: t.TempDir()})
	for i, config := range []queuestate.Config{{Ordering: queuestate.OrderingKey}, {MaxInFlight: 1}} {
		for j, tt := range []struct {
			op       SettleOp
			attempts uint32
			want     model.Outcome
		}{
			{Ack, 0, model.StaleClaim}, {DeadLetter, 0, model.StaleClaim}, {Nack, 0, model.Succeeded},
			{Ack, 1, model.StaleClaim}, {DeadLetter, 1, model.StaleClaim}, {Nack, 1, model.StaleClaim},
			{Extend, 1, model.StaleClaim},
		} {
			name := fmt.Sprintf("config%d-case%d", i, j)
			s := b.Stream(model.StreamConfig{Name: name, Durable: true}).Shards()[0]
			b.Fill(s, 0, 1)
			must(b.T, s, &Admin{Op: Configure, Config: config})
			shardtest.Check(t, name, b.polled(doGroup(b.T, s, &Poll{MaxRecords: 1, Wait: true})), "0/1")
			if tt.attempts == 0 {
				b.advanceGroups(s, 30*time.Second)
			} else {
				must(b.T, s, &Admin{Op: Seek, Start: record.Start{Kind: record.StartEarliest}})
			}
			redelivery := doGroup(b.T, s, &Poll{MaxRecords: 1, Wait: true, Prefetch: true, MemberID: 1})
			redelivery.Release()
			shardtest.Check(t, name+": outcome", doGroup(b.T, s, &Settle{Op: tt.op, Attempts: tt.attempts}).Outcome, tt.want)
			shardtest.Check(t, name+": in flight", b.info(s).InFlight, 1)
			ack := Settle{Op: Ack, DeliveryID: redelivery.DeliveryID}
			shardtest.Check(t, name+": ack of the holder", doGroup(b.T, s, &ack).Outcome, model.Succeeded)
		}
	}
}
