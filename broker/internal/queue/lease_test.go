package queue

import (
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/queue/queuestate"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/shardtest"
)

// settleOne applies one settlement to the first record of a poll and returns its outcome.
func (b *broker) settleOne(s *shard.Shard, poll *Poll, one Settlement) model.Outcome {
	b.T.Helper()
	one.DeliveryID = poll.DeliveryID
	one.From = poll.Claims[0].From
	one.To = one.From + 1
	r := must(b.T, s, &SettleBatch{Settlements: []Settlement{one}})
	if rejected := r.Settlements[0].Rejected; rejected != nil {
		return rejected.Outcome
	}
	return model.Succeeded
}

func TestRetryDelaysApplyToEveryFailure(t *testing.T) {
	const member = 7
	failures := map[string]func(*broker, *shard.Shard, *Poll){
		"nack":    func(b *broker, s *shard.Shard, r *Poll) { b.settleOne(s, r, Settlement{Op: Nack}) },
		"timeout": func(b *broker, s *shard.Shard, _ *Poll) { b.advanceGroups(s, 30*time.Second) },
		"close":   func(b *broker, s *shard.Shard, _ *Poll) { must(b.T, s, &Member{Op: Leave, MemberID: member}) },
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
				b := openBroker(t, shardtest.Options{}, shardtest.Durable{Dir: t.TempDir()})
				s := b.Stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
				b.Fill(s, 0, 1)
				must(b.T, s, &Admin{Op: Configure, Config: queuestate.Config{RetryDelays: test.configured}})
				for i, delay := range test.want {
					r := must(b.T, s, &Poll{MaxRecords: 1, MemberID: member, Prefetch: true})
					r.Release()
					if len(r.Claims) != 1 || int(r.Claims[0].Attempts) != i+1 {
						t.Fatalf("attempt %d: got %+v", i+1, r.Claims)
					}
					b.settleOne(s, r, Settlement{Op: StartAttempt})
					fail(b, s, r)
					b.advanceGroups(s, delay-100*time.Millisecond)
					shardtest.Check(t, "before the delay has passed", b.poll(s, 1), "")
					b.advanceGroups(s, 100*time.Millisecond)
				}
			})
		}
	}
}

func TestUnstartedLeasesSurviveARestart(t *testing.T) {
	d := shardtest.Durable{Dir: t.TempDir(), Streams: &shardtest.Catalog{}}
	b := openBroker(t, realTime(Limits{}), d)
	s := b.Stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	b.Fill(s, 0, 3)
	r := must(b.T, s, &Poll{MaxRecords: 3, Prefetch: true})
	r.Release()
	b.settleOne(s, r, Settlement{Op: StartAttempt})
	if err := b.Close(); err != nil {
		t.Fatal(err)
	}
	b = openBroker(t, realTime(Limits{}), d)
	s = b.Stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	shardtest.Check(t, "while the leases last", b.poll(s, 3), "")
	b.advanceGroups(s, time.Minute)
	shardtest.Check(t, "after they have expired", b.poll(s, 3), "0/2 1/1 2/1")
}

func TestRenewalDoesNotShortenALease(t *testing.T) {
	b := openBroker(t, shardtest.Options{}, shardtest.Durable{Dir: t.TempDir()})
	s := b.Stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	b.Fill(s, 0, 1)
	r := must(b.T, s, &Poll{MaxRecords: 1, Prefetch: true})
	r.Release()
	b.settleOne(s, r, Settlement{Op: Extend, Delay: 10 * time.Minute})
	b.settleOne(s, r, Settlement{Op: Extend, Delay: time.Second})
	b.advanceGroups(s, 9*time.Minute)
	shardtest.Check(t, "polled", b.poll(s, 1), "")
	shardtest.Check(t, "ack", b.settleOne(s, r, Settlement{Op: Ack}), model.Succeeded)
	shardtest.Check(t, "resent ack", b.settleOne(s, r, Settlement{Op: Ack, Resent: true}), model.Succeeded)
	shardtest.Check(t, "new ack of a finished record", b.settleOne(s, r, Settlement{Op: Ack}), model.StaleClaim)
}
