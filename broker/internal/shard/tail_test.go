package shard

import (
	"strings"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard/logread"
	"felix/core"
	"felix/fanout"
	"felix/wal/record"
)

func openDurableShard(t *testing.T, limits fanout.Limits) (*broker, *Shard) {
	b := openBroker(t, options{host: HostConfig{Limits: limits}}, onSimulatedDisk())
	return b, b.stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
}

// ringRecords returns the number of records in the ring of s, after the current loop pass.
func (b *broker) ringRecords(s *Shard) (count int) {
	b.on(s, func(*core.Loop) {})
	b.on(s, func(*core.Loop) { count = int(s.ring.Tail() - s.ring.Start()) })
	return count
}

func TestRingFillsOnlyForReadersNearTheEnd(t *testing.T) {
	for _, limits := range []fanout.Limits{{RingRecords: 100}, {RingBytes: 100 * 10_004}} {
		b, s := openDurableShard(t, limits)
		publish := func(count int) {
			for range count {
				b.publish(s, payloads(strings.Repeat("x", 10_000)))
			}
		}
		pull := func(lag record.Offset) {
			b.on(s, func(l *core.Loop) { s.OnPull(l, s.appended-lag) })
		}
		publish(200)
		check(t, "frames without a reader", s.host.Fanout.Counters.FramesSealed.Load(), 0)
		pull(60)
		publish(1)
		check(t, "records for a distant reader", b.ringRecords(s), 0)
		pull(40)
		publish(40)
		check(t, "records for a reader whose lag has grown to 80", b.ringRecords(s), 40)
		publish(60)
		check(t, "records for a stalled reader", b.ringRecords(s), 0)
		pull(0)
		publish(5)
		b.advance(retentionInterval)
		check(t, "records between two requests", b.ringRecords(s), 5)
		b.advance(pullTimeout)
		check(t, "records after the reader has left", b.ringRecords(s), 0)
		publish(1)
		check(t, "bytes of slabs", b.slabs.InUseBytes(), 0)
	}
}

func TestRingFreesRecordsThatAllSubscribersHavePassed(t *testing.T) {
	b, s := openDurableShard(t, fanout.Limits{})
	fast, slow := &fanout.Subscription{Policy: fanout.CatchUp}, &fanout.Subscription{Policy: fanout.CatchUp}
	b.on(s, func(l *core.Loop) { subscribe(t, l, s, fast, record.StartLatest) })
	publish := func(count int) {
		for range count {
			b.publish(s, payloads(strings.Repeat("x", 200<<10)))
			b.on(s, func(*core.Loop) {})
			check(t, "records delivered with the commit", drain(fast), 1)
		}
	}
	publish(10)
	check(t, "records for a fast subscriber", b.ringRecords(s), 2)
	b.on(s, func(l *core.Loop) { subscribe(t, l, s, slow, record.StartLatest) })
	publish(5)
	b.advance(time.Minute)
	check(t, "records for a slow subscriber", b.ringRecords(s), 5)
	check(t, "records delivered late", drain(slow)+drain(slow), 5) // one call takes about 1 MiB
	b.advance(time.Minute)
	check(t, "records of an idle shard", b.ringRecords(s), 0)
	publish(1)
	check(t, "frames encoded", s.host.Fanout.Counters.FramesEncoded.Load(), 16)
}

func TestSubscriberReceivesUncommittedBatchThatBypassedTheRing(t *testing.T) {
	for _, policy := range []fanout.Policy{fanout.CatchUp, fanout.Block, fanout.DropOld, fanout.DropNew} {
		b, s := openDurableShard(t, fanout.Limits{})
		r := &reader{shard: s}
		r.Policy = policy
		done := make(completion, 2)
		b.on(s, func(l *core.Loop) {
			s.Append(l, &Append{Records: records(0, 3), RecordCount: 3, Done: done})
			subscribe(t, l, s, &r.Subscription, record.StartLatest)
			s.Append(l, &Append{Records: records(3, 2), RecordCount: 2, Done: done})
			check(t, "start of the ring", s.ring.Start(), 3)
		})
		for next := record.Offset(0); next < 5; {
			for _, f := range takeWait(t, b, r) {
				check(t, "records", string(f.Records()), string(records(next, int(f.RecordCount))))
				next = f.End()
				f.Release()
			}
		}
		b.on(s, func(*core.Loop) { check(t, "state", r.Stats().State, fanout.Live) })
	}
}

func TestBypassedBatchWakesFetch(t *testing.T) {
	b, s := openDurableShard(t, fanout.Limits{})
	part := &logread.FetchPart{Source: s.FetchSource(), MaxBytes: 1 << 20}
	f, done := logread.NewFetch([]*logread.FetchPart{part}), make(chan error, 1)
	go func() { done <- f.CollectOffCore(t.Context(), 1, 1<<20, time.Hour) }()
	b.eventually(s, "the fetch waits", func(*core.Loop) bool { return s.fetches.HasWaiters() })
	b.on(s, func(*core.Loop) { s.log.tail.isFilling = false })
	b.fill(s, 0, 3)
	b.eventually(s, "the fetch ends", func(*core.Loop) bool { return len(done) > 0 })
	check(t, "error", <-done, nil)
	check(t, "needs the disk", part.NeedsDiskRead(), true)
	f.CloseOffCore()
}
