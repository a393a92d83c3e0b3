package sharequeue

import (
	"errors"
	"math"
	"strings"
	"testing"
	"time"

	"felix/broker/internal/queue/queuestate"
	"felix/broker/internal/service"
	"felix/broker/internal/shard/shardtest"
)

// promptRetries is a group that redelivers a failed record after a millisecond.
var promptRetries = queuestate.Config{RetryDelays: []time.Duration{time.Millisecond}}

func TestFetchServesPartitionsInTurn(t *testing.T) {
	run(t, promptRetries, func(t *testing.T, f *fixture) {
		f.publish(0, "a", "b", "c")
		f.publish(1, "x")
		c := f.newConsumer()
		c.wantFetch(2, 0, "a/1 b/1")
		c.wantFetch(1, 0, "x/1")
		c.wantFetch(9, 0, "c/1")
		shardtest.Check(t, "lease", c.LeaseTime(), testLease)
		f.wantGroup(0, 3, 0)
	})
}

func TestFetchLimitsItsBytesButReturnsOneLargeRecord(t *testing.T) {
	run(t, promptRetries, func(t *testing.T, f *fixture) {
		f.publish(0, strings.Repeat("L", MaxResponseBytes+1))
		f.publish(0, "small")
		c := f.newConsumer()
		c.wantFetch(9, 0, "LLLLLLLLLL/1")
		c.wantFetch(9, 0, "small/1")
	})
}

func TestLongPollEndsWithARecordOrAtItsDeadline(t *testing.T) {
	run(t, promptRetries, func(t *testing.T, f *fixture) {
		c, start := f.newConsumer(), time.Now()
		c.wantFetch(9, time.Second, "")
		shardtest.Check(t, "duration of an empty fetch", time.Since(start), time.Second)

		time.AfterFunc(time.Second, func() { f.publish(1, "x") })
		c.wantFetch(9, time.Minute, "x/1")
		shardtest.Check(t, "time of the delivery", time.Since(start).Truncate(time.Second), 2*time.Second)

		// A consumer that holds a record waits only for as long as it has held it.
		f.advance(time.Second)
		start = time.Now()
		c.wantFetch(9, time.Minute, "")
		shardtest.Check(t, "duration with a held record", time.Since(start), time.Second)
	})
}

func TestReturnedBatchUsesNoAttempt(t *testing.T) {
	run(t, promptRetries, func(t *testing.T, f *fixture) {
		f.publish(0, "a")
		gone := f.newConsumer()
		batch, _ := gone.fetch(9, 0)
		batch.Return()
		batch.Release()
		gone.wantAck(ErrNotHeld, 0, 0, Accept)
		f.newConsumer().wantFetch(9, time.Second, "a/1")
	})
}

func TestFetchReportsErrorsByPartition(t *testing.T) {
	run(t, promptRetries, func(t *testing.T, f *fixture) {
		f.publish(0, "a", "b")
		c := f.newConsumer()
		c.wantFetch(1, 0, "a/1")
		f.resolveErr = errors.New("revoked")
		c.wantFetch(9, 0, "revoked revoked")
		c.wantAck(f.resolveErr, 0, 0, Accept)
		f.wantGroup(0, 1, 0)
		shardtest.Check(t, "authorized streams", len(c.StreamIDs()), 0)

		f.resolveErr = nil
		_, err := f.group().Delete(t.Context())
		f.must(err)
		c.wantFetch(9, 0, ErrNoGroup.Error()+" "+ErrNoGroup.Error())
	})
}

func TestEachTypeOfAcknowledgement(t *testing.T) {
	run(t, promptRetries, func(t *testing.T, f *fixture) {
		f.publish(0, "accepted", "rejected", "released", "gap")
		c := f.newConsumer()
		c.wantFetch(9, 0, "accepted/1 rejected/1 released/1 gap/1")
		c.wantAck(nil, 0, 3, Accept, Reject, Release, Gap)
		f.wantGroup(2, 0, 1)
		f.advance(time.Second)
		c.wantFetch(9, 0, "released/2 gap/2")
		// The records before the first one that is not held are still settled.
		c.wantAck(ErrNotHeld, 2, math.MaxInt64, Accept)
		f.wantGroup(4, 0, 1)
	})
}

func TestMalformedAcknowledgementsHaveNoEffect(t *testing.T) {
	run(t, promptRetries, func(t *testing.T, f *fixture) {
		f.publish(0, "a", "b", "c")
		c := f.newConsumer()
		c.wantFetch(9, 0, "a/1 b/1 c/1")
		valid := Acknowledgement{0, 0, []int8{Accept}}
		for _, invalid := range []Acknowledgement{
			{0, 1, []int8{Accept}}, {2, 1, []int8{Accept}}, {1, 1, nil}, {1, 1, []int8{Accept, Accept}},
			{1, 1, []int8{-1}}, {1, 1, []int8{Renew + 1}},
		} {
			if err := c.acknowledge(valid, invalid); !errors.Is(err, ErrInvalid) {
				t.Errorf("%v: got %v, want %v", invalid, err, ErrInvalid)
			}
		}
		renewal := []PartitionAcknowledgements{{Batches: []Acknowledgement{{0, 0, []int8{Renew}}}}}
		c.Acknowledge(f.resolve, renewal, false)
		shardtest.Check(t, "a forbidden renewal is invalid", errors.Is(renewal[0].Err, ErrInvalid), true)
		f.wantGroup(0, 3, 0)
	})
}

func TestOnlyRenewedRecordOutlastsItsLease(t *testing.T) {
	run(t, promptRetries, func(t *testing.T, f *fixture) {
		f.publish(0, "renewed", "expired")
		slow, other := f.newConsumer(), f.newConsumer()
		slow.wantFetch(9, 0, "renewed/1 expired/1")
		f.advance(testLease * 3 / 4)
		slow.wantAck(nil, 0, 0, Renew)
		other.wantFetch(9, 0, "")
		f.advance(testLease * 3 / 4)
		other.wantFetch(9, time.Second, "expired/2")
		slow.wantAck(ErrNotHeld, 1, 1, Accept)
		slow.wantAck(nil, 0, 0, Accept)
		f.wantGroup(1, 1, 0)
		other.wantAck(nil, 1, 1, Accept)
		f.wantGroup(2, 0, 0)
	})
}

func TestSessionForgetsAbandonedRecords(t *testing.T) {
	run(t, promptRetries, func(t *testing.T, f *fixture) {
		c := f.newConsumer()
		f.publish(0, "a")
		c.wantFetch(9, 0, "a/1")
		c.Unsubscribe([]Key{{Index: 0}, {Index: 1}})
		f.advance(testLease + expiredRecordRetention)
		c.wantFetch(9, 0, "")
		shardtest.Check(t, "partitions at the end of the retention", c.PartitionCount(), 1)
		f.advance(pruneInterval)
		c.wantFetch(9, 0, "")
		shardtest.Check(t, "memory after the retention", c.MemoryBytes(), sessionBytes)
	})
}

func TestRepeatedAcknowledgement(t *testing.T) {
	for name, test := range map[string]struct {
		timesOut bool
		pause    time.Duration
		want     error
	}{
		"after a success":                  {want: ErrNotHeld},
		"after a timeout":                  {timesOut: true},
		"after a timeout and a lease time": {timesOut: true, pause: testLease, want: ErrNotHeld},
	} {
		t.Run(name, func(t *testing.T) {
			run(t, promptRetries, func(t *testing.T, f *fixture) {
				f.publish(0, "a")
				c := f.newConsumer()
				c.wantFetch(9, 0, "a/1")
				f.commitsPaused.Store(test.timesOut)
				err := c.acknowledge(Acknowledgement{0, 0, []int8{Accept}})
				failure, _ := errors.AsType[*service.Error](err)
				if test.timesOut != (failure != nil && failure.Kind == service.KindTimeout) {
					t.Fatalf("the first acknowledgement has the error %v", err)
				}
				f.resumeCommits()
				f.advance(test.pause)
				c.wantAck(test.want, 0, 0, Accept)
				f.wantGroup(1, 0, 0)
			})
		})
	}
}

func TestCloseReleasesRecords(t *testing.T) {
	for name, test := range map[string]struct {
		ordering           queuestate.Ordering
		consumerHasStopped bool
		wantDelay          time.Duration
	}{
		"lost connection":          {},
		"ordered, stopped":         {ordering: queuestate.OrderingKey, consumerHasStopped: true},
		"ordered, lost connection": {ordering: queuestate.OrderingKey, wantDelay: testLease},
	} {
		t.Run(name, func(t *testing.T) {
			config := promptRetries
			config.Ordering = test.ordering
			run(t, config, func(t *testing.T, f *fixture) {
				f.publish(0, "a")
				c := f.newConsumer()
				c.wantFetch(9, time.Second, "a/1") // An ordered group may have to read the record's key first.
				start := time.Now()
				c.Close(test.consumerHasStopped)
				f.newConsumer().wantFetch(9, time.Minute, "a/2")
				shardtest.Check(t, "delay of the redelivery", time.Since(start).Truncate(testLease/2), test.wantDelay)
			})
		})
	}
}
