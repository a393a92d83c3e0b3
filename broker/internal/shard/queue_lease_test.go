package shard

import (
	"testing"
	"time"

	"felix/broker/internal/model"
)

// settleOne applies one settlement to the first record of a poll and returns its outcome.
func (b *broker) settleOne(s *Shard, poll *GroupRequest, one GroupSettlement) model.Outcome {
	b.t.Helper()
	one.DeliveryID = poll.DeliveryID
	one.From = poll.Claims[0].From
	one.To = one.From + 1
	r := b.must(s, GroupRequest{Op: GroupSettle, Settlements: []GroupSettlement{one}})
	if rejected := r.Settlements[0].Rejected; rejected != nil {
		return rejected.Outcome
	}
	return model.Succeeded
}

func TestRetryDelaysApplyToEveryFailure(t *testing.T) {
	const member = 7
	failures := map[string]func(*broker, *Shard, *GroupRequest){
		"nack":    func(b *broker, s *Shard, r *GroupRequest) { b.settleOne(s, r, GroupSettlement{Op: GroupNack}) },
		"timeout": func(b *broker, s *Shard, _ *GroupRequest) { b.advanceGroups(s, 30*time.Second) },
		"close":   func(b *broker, s *Shard, _ *GroupRequest) { b.must(s, GroupRequest{Op: GroupLeave, MemberID: member}) },
	}
	for name, fail := range failures {
		for _, test := range []struct {
			name             string
			configured, want []time.Duration
		}{
			{"default", nil, []time.Duration{time.Second, 2 * time.Second, 4 * time.Second}},
			{"configured", []time.Duration{time.Minute, time.Hour}, []time.Duration{time.Minute, time.Hour, time.Hour}},
		} {
			t.Run(name+"/"+test.name, func(t *testing.T) {
				b := openBroker(t, options{}, durable{dir: t.TempDir()})
				s := b.stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
				b.fill(s, 0, 1)
				b.must(s, GroupRequest{Op: GroupConfigure, Config: GroupConfig{RetryDelays: test.configured}})
				for i, delay := range test.want {
					r := b.must(s, GroupRequest{MaxRecords: 1, MemberID: member, Prefetch: true})
					r.Release()
					if len(r.Claims) != 1 || int(r.Claims[0].Attempts) != i+1 {
						t.Fatalf("attempt %d: got %+v", i+1, r.Claims)
					}
					b.settleOne(s, r, GroupSettlement{Op: GroupStartAttempt})
					fail(b, s, r)
					b.advanceGroups(s, delay-100*time.Millisecond)
					check(t, "before the delay has passed", b.poll(s, 1), "")
					b.advanceGroups(s, 100*time.Millisecond)
				}
			})
		}
	}
}

func TestUnstartedLeasesSurviveARestart(t *testing.T) {
	d := durable{dir: t.TempDir(), streams: &fakeCatalog{}}
	b := openBroker(t, realTime(GroupLimits{}), d)
	s := b.stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	b.fill(s, 0, 3)
	r := b.must(s, GroupRequest{MaxRecords: 3, Prefetch: true})
	r.Release()
	b.settleOne(s, r, GroupSettlement{Op: GroupStartAttempt})
	if err := b.close(); err != nil {
		t.Fatal(err)
	}
	b = openBroker(t, realTime(GroupLimits{}), d)
	s = b.stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	check(t, "while the leases last", b.poll(s, 3), "")
	b.advanceGroups(s, time.Minute)
	check(t, "after they have expired", b.poll(s, 3), "0/2 1/1 2/1")
}

func TestRenewalDoesNotShortenALease(t *testing.T) {
	b := openBroker(t, options{}, durable{dir: t.TempDir()})
	s := b.stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	b.fill(s, 0, 1)
	r := b.must(s, GroupRequest{MaxRecords: 1, Prefetch: true})
	r.Release()
	b.settleOne(s, r, GroupSettlement{Op: GroupExtend, Delay: 10 * time.Minute})
	b.settleOne(s, r, GroupSettlement{Op: GroupExtend, Delay: time.Second})
	b.advanceGroups(s, 9*time.Minute)
	check(t, "polled", b.poll(s, 1), "")
	check(t, "ack", b.settleOne(s, r, GroupSettlement{Op: GroupAck}), model.Succeeded)
	check(t, "resent ack", b.settleOne(s, r, GroupSettlement{Op: GroupAck, Resent: true}), model.Succeeded)
	check(t, "new ack of a finished record", b.settleOne(s, r, GroupSettlement{Op: GroupAck}), model.StaleClaim)
}
