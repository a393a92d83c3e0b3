package load

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"
)

// A fakeTarget is a minimal in-memory broker with one shard. Tests select the faults that it
// injects before a run. Records and batches are numbered from 1, and 0 disables a fault.
type fakeTarget struct {
	fault struct {
		appended int64 // added to the reported count of appended records
		lose     int   // this record is never delivered
		twice    int   // this record is delivered twice
		silent   int   // this batch is never settled
		double   int   // this batch is settled twice
		reject   int   // this batch is rejected
		unknown  int   // this batch is stored, but its outcome is reported as unknown
		noCounts bool  // Counters returns an empty map
		gone     bool  // Counters fails after the first call
		restart  bool  // the start time changes on every call of Counters
		flush    error // returned by Flush
		open     error // returned by Open
	}
	buffers int64
	slow    func(batch int) // called before a batch is stored

	mu           sync.Mutex
	config       Config
	records      int64
	batches      int
	counterCalls int64
	queues       []chan Record
	keys         []string
	opened       int // streams
	closed       int
}

func (f *fakeTarget) Info() TargetInfo {
	return TargetInfo{BrokerName: "fake", MaxBufferedBytes: f.buffers}
}

func (f *fakeTarget) Open(_ context.Context, c Config) (Stream, error) {
	if c.Stream == "nowhere" {
		return nil, ErrNoStream
	}
	if f.fault.open != nil {
		return nil, f.fault.open
	}
	f.config, f.queues = c, nil
	f.opened++
	return f, nil
}

func (f *fakeTarget) Close(context.Context) error {
	f.closed++
	return nil
}

func (f *fakeTarget) FetchCounters(context.Context) (Counters, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.counterCalls++
	switch {
	case f.fault.noCounts:
		return Counters{}, nil
	case f.fault.gone && f.counterCalls > 1:
		return nil, errors.New("connection refused")
	}
	c := Counters{ProcessStartTime: 1, AppendedRecords: float64(f.records), CPUSeconds: float64(f.counterCalls) / 100, RSSBytes: 5e6, DiskSyncs: float64(f.batches)}
	if f.records > 0 {
		c[AppendedRecords] += float64(f.fault.appended)
	}
	if f.fault.restart {
		c[ProcessStartTime] = float64(f.counterCalls)
	}
	return c, nil
}

func (f *fakeTarget) NewPublisher(_ context.Context, _ int, keys []string, reportOutcome OutcomeFunc) (Publisher, error) {
	f.keys = append(f.keys, keys...)
	return &fakePublisher{f, reportOutcome}, nil
}

type fakePublisher struct {
	f      *fakeTarget
	settle OutcomeFunc
}

func (p *fakePublisher) Flush(context.Context) error { return p.f.fault.flush }

func (p *fakePublisher) Publish(_ context.Context, batchID, _ int, records [][]byte) {
	f := p.f
	f.mu.Lock()
	f.batches++
	number := f.batches
	f.mu.Unlock()
	if f.slow != nil {
		f.slow(number)
	}
	outcome := PublishOutcome{Status: Acked}
	if f.config.NoAcks {
		outcome.Status = SentWithoutAck
	}
	switch number {
	case f.fault.reject:
		p.settle(batchID, PublishOutcome{Rejected, errors.New("too many")}, time.Now())
		return
	case f.fault.unknown:
		outcome = PublishOutcome{OutcomeUnknown, errors.New("the ack was lost")}
	}
	f.mu.Lock()
	for _, record := range records {
		f.records++
		r := Record{Offset: uint64(f.records - 1), HasOffset: true, Payload: slices.Clone(record)}
		for _, queue := range f.queues {
			if int(f.records) != f.fault.lose {
				queue <- r
			}
			if int(f.records) == f.fault.twice {
				queue <- r
			}
		}
	}
	f.mu.Unlock()
	if number != f.fault.silent {
		p.settle(batchID, outcome, time.Now())
	}
	if number == f.fault.double {
		p.settle(batchID, outcome, time.Now())
	}
}

func (f *fakeTarget) Subscribe(_ context.Context, _ int, slow bool) (ReceiveFunc, error) {
	if slow {
		return nil, nil // Receive is never called for a slow subscriber.
	}
	queue := make(chan Record, 10_000)
	f.queues = append(f.queues, queue)
	return func(ctx context.Context, handle func(Record)) error {
		select {
		case r := <-queue:
			handle(r)
			return nil
		case <-ctx.Done():
			return ctx.Err()
		}
	}, nil
}
