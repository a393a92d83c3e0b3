package main

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/broker/api"
	"felix/client"
)

const (
	// identityQuotaKiB is the rate per second in each direction. The well-behaved client needs several times as much,
	// so it fails if the broker applies the quota to the whole tenant.
	identityQuotaKiB = 1024
	// quotaAllowance is the excess that the broker may grant, as time at the quota's rate: a burst of one second, and
	// the requests in flight.
	quotaAllowance = 2 * time.Second
	quotaRecordKiB = 32
	quotaBacklog   = 512 // records

	countPublished = "KiB published"
	countDelivered = "KiB delivered"
)

// quotaAttacks publish and read as fast as they can, as an identity with a quota in the well-behaved tenant.
var quotaAttacks = []*attack{
	newQuotaAttack("native", "FLX1", overTCPAndQUIC, startNativeFlood),
	newQuotaAttack("kafka", "Kafka", overTCP, startKafkaFlood),
	newQuotaAttack("both", "both protocols", overTCP, func(a *attacker) {
		startNativeFlood(a)
		startKafkaFlood(a)
	}),
}

func newQuotaAttack(name, protocols string, over channel, start func(*attacker)) *attack {
	return &attack{
		name:    "quota/" + name,
		summary: "a client of the well-behaved tenant exceeds its own quota over " + protocols,
		channel: over,
		goal:    counts{countPublished: 10 * identityQuotaKiB, countDelivered: 10 * identityQuotaKiB},
		prepare: func(a *attacker) {
			// Only the quota may limit the attack, so it reads a backlog and publishes to a stream in memory.
			a.fillStream(quotaBacklog/4, 4, quotaRecordKiB*kiB)
			a.broker.createStream(a.tenant, a.streamName(1), 1, false)
			a.tenant.key = a.broker.createKey(a.tenant, hostileTenant, "role:admin")
			a.newToken = func() string { return a.tenant.key }
			rate := new(int64(identityQuotaKiB * kiB))
			a.broker.post(a.tenant.path()+"/identity-quotas", api.IdentityQuota{
				Principal: "key:" + hostileTenant, PublishBytesPerSec: rate, DeliverBytesPerSec: rate,
			}, nil)
		},
		start:            start,
		hasIdentityQuota: true,
		runsAlone:        true,
	}
}

// startNativeFlood keeps a second's quota in flight, because the exhausted delivery quota also delays its publishes.
func startNativeFlood(a *attacker) {
	const publishers, records = 8, 4
	frame := encodePublish(a.streamScope(1), records, quotaRecordKiB*kiB)
	a.repeatRequests(publishers, a.transport, func(s *clientStream) error {
		return a.countSuccess(s.request(frame), countPublished, records*quotaRecordKiB, 0)
	})
	a.repeat(2, func(ctx context.Context, _ int) error {
		c, err := client.Dial(ctx, a.broker.process.Listen, client.WithCAFile(a.broker.process.CAFile),
			client.WithTransport(a.transport), client.WithTenant(a.tenant.name), client.WithToken(a.tenant.key))
		if err != nil {
			return err
		}
		defer c.Close()
		subscription, err := c.Subscribe(ctx, a.streamName(0), client.FromEarliest())
		for i := 0; i < quotaBacklog && err == nil; i++ {
			_, err = subscription.Next(ctx)
			err = a.countSuccess(err, countDelivered, quotaRecordKiB, 0)
		}
		return err
	})
}

// startKafkaFlood ignores the throttle times in the responses.
func startKafkaFlood(a *attacker) {
	produce := a.newProduce(1, newBatch(-1, 1, quotaRecordKiB*kiB, false))
	produce.Topics[0].Topic = a.streamName(1)
	a.repeatKafka(4, "batches", func(c kafkaConn, _ int) error {
		return a.countSuccess(c.produce(produce), countPublished, quotaRecordKiB, 0)
	})
	fetch := a.newFetch(1)
	fetch.MaxBytes = 4 * quotaRecordKiB * kiB
	a.repeatKafka(2, "fetches", func(c kafkaConn, _ int) error {
		return send(c, fetch, func(r *kmsg.FetchResponse) int16 {
			if len(r.Topics) == 0 {
				return r.ErrorCode
			}
			partition := r.Topics[0].Partitions[0]
			a.count(countDelivered, len(partition.RecordBatches)/kiB)
			return partition.ErrorCode
		})
	})
}

// checkRates returns an error if an attack of the given duration has exceeded its quota, or got less than half of it.
func (a *attacker) checkRates(elapsed time.Duration) (err error) {
	low := int(elapsed.Seconds() * identityQuotaKiB / 2)
	high := int((elapsed + quotaAllowance).Seconds() * identityQuotaKiB)
	for name := range a.attack.goal {
		report := fmt.Sprintf("%d %s in %.1f s; want %d to %d", a.counted(name), name, elapsed.Seconds(), low, high)
		a.broker.Logf("%s", report)
		if a.counted(name) < low || a.counted(name) > high {
			err = errors.Join(err, errors.New(report))
		}
	}
	return err
}
