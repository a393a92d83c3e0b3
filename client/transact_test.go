package client

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"felix/broker"
	"felix/netio/memnet"
	"felix/netio/wire"
)

// runTransactTest calls test with a fixture that has the given number of jobs and the empty stream "results".
func runTransactTest(t *testing.T, jobs int, test func(*testing.T, *leaseFixture)) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		f := newLeaseFixture(t, broker.GroupLimits{}, make([][]byte, jobs))
		f.ctx = memnet.Context(t)
		check(t, f.direct.CreateStream(f.ctx, "results", StreamOptions{Shards: 1}))
		test(t, f)
	})
}

// withResult returns a transaction that publishes to "results" and acknowledges claims.
func withResult(result string, claims ...Claim) func(*Tx) error {
	return func(tx *Tx) error { return errors.Join(tx.Publish("results", []byte(result)), tx.Ack(claims...)) }
}

func (f *leaseFixture) readShard(stream string, shard uint32) (records []Record) {
	f.t.Helper()
	for next := Offset(0); ; {
		page, err := f.direct.ReadPage(f.ctx, stream, shard, next, ReadOptions{})
		check(f.t, err)
		if page.Next == next {
			return records
		}
		records = append(records, page.Records...)
		next = page.Next
	}
}

func (f *leaseFixture) wantResults(want ...string) {
	f.t.Helper()
	var got []string
	for _, r := range f.readShard("results", 0) {
		got = append(got, string(r.Data))
	}
	if !slices.Equal(got, want) {
		f.t.Errorf("the results are %.20q, want %.20q", got, want)
	}
}

// transactUnanswered starts a transaction on a client of f.link, and returns once it has committed and its response
// was lost. The link stays muted.
func (f *leaseFixture) transactUnanswered(c *Client, fn func(*Tx) error) <-chan error {
	check(f.t, c.Transact(f.ctx, withResult("first"))) // fetches the route and the producer
	f.link.muted.Store(true)
	result := make(chan error, 1)
	go func() { result <- c.Transact(f.ctx, fn) }()
	eventually(f.t, "the transaction commits", func() bool { return len(f.readShard("results", 0)) == 2 })
	memnet.Advance(100 * time.Millisecond)
	return result
}

func wantNotCommitted(t *testing.T, name string, err, want error) {
	t.Helper()
	if !errors.Is(err, want) || errors.Is(err, ErrOutcomeUnknown) {
		t.Errorf("%s: got %v, want %v", name, err, want)
	}
}

func TestTransactionStoresRecordsLikePublish(t *testing.T) {
	runTransactTest(t, 0, func(t *testing.T, f *leaseFixture) {
		c := f.direct
		check(t, c.CreateStream(f.ctx, "plain", StreamOptions{Shards: 2}))
		check(t, c.CreateStream(f.ctx, "atomic", StreamOptions{Shards: 2, Compression: "zstd"}))
		for _, shards := range []uint32{2, 5} {
			check(t, errors.Join(c.GrowStream(f.ctx, "plain", shards), c.GrowStream(f.ctx, "atomic", shards)))
			check(t, c.Transact(f.ctx, func(tx *Tx) error {
				both := func(data []byte, opts ...RecordOption) {
					var plain []PublishOption
					var atomic []TxPublishOption
					for _, option := range opts {
						plain = append(plain, option)
						atomic = append(atomic, option)
					}
					_, err := c.Publish(f.ctx, "plain", data, plain...)
					check(t, errors.Join(err, tx.Publish("atomic", data, atomic...)))
				}
				for i := range 19 {
					both(make([]byte, 1<<i), Key(strings.Repeat("k", i)), Header("i", fmt.Sprint(i)))
				}
				both(nil, Ordered())
				both(nil, Key("k"), NullValue(), ToShard(shards-1), DeliverAt(time.Now().Add(time.Hour)))
				return nil
			}))
		}
		describe := func(stream string, shard uint32) (lines []string) {
			for _, r := range f.readShard(stream, shard) {
				lines = append(lines, fmt.Sprint(len(r.Data), r.Key, r.Key == nil, r.Headers, r.IsNull, r.Publisher))
			}
			return lines
		}
		for shard := range uint32(5) {
			if got, want := describe("atomic", shard), describe("plain", shard); !slices.Equal(got, want) {
				t.Errorf("shard %d has %q, want %q", shard, got, want)
			}
		}
	})
}

func TestRejectedTransactionHasNoEffect(t *testing.T) {
	runTransactTest(t, 1, func(t *testing.T, f *leaseFixture) {
		c := f.direct
		check(t, c.CreateStream(f.ctx, "memory", StreamOptions{InMemory: true}))
		check(t, c.CreateStream(f.ctx, "table", StreamOptions{Compact: true}))
		m := f.take(f.group(c), 0, 1)
		const overheadBytes = 5 // the length and the flags
		largest := strings.Repeat("x", wire.MaxTransactBytes-overheadBytes)
		for name, add := range map[string]func(*Tx){
			"in-memory stream":  func(tx *Tx) { tx.Publish("memory", nil) },
			"missing key":       func(tx *Tx) { tx.Publish("table", nil) },
			"missing shard":     func(tx *Tx) { tx.Publish("results", nil, ToShard(1)) },
			"long delay":        func(tx *Tx) { tx.Publish("results", nil, Delay(10_000*time.Hour)) },
			"message ID":        func(tx *Tx) { tx.Publish("results", nil, Header("felix-id", "a")) },
			"one byte too many": func(tx *Tx) { tx.Publish("results", []byte(largest[overheadBytes-1:])) },
			"foreign claim":     func(tx *Tx) { tx.Ack(Claim{}) },
		} {
			wantNotCommitted(t, name, c.Transact(f.ctx, func(tx *Tx) error {
				check(t, withResult("", m)(tx))
				add(tx) // An ignored error must fail the transaction too.
				return nil
			}), ErrInvalid)
		}
		var escaped *Tx
		wantNotCommitted(t, "error of the function", c.Transact(f.ctx, func(tx *Tx) error {
			escaped = tx
			return errors.Join(withResult("", m)(tx), errors.ErrUnsupported)
		}), errors.ErrUnsupported)
		wantNotCommitted(t, "late publish", escaped.Publish("results", nil), ErrClosed)

		check(t, c.Transact(m.Context(), withResult(largest, m, m)))
		wantNotCommitted(t, "second ack", c.Transact(f.ctx, withResult("again", m)), ErrStaleClaim)
		f.wantResults(largest)
		if got := f.info(); got.Committed != 1 || m.Context().Err() == nil {
			t.Errorf("the group is %+v, and the claim's context has the error %v", got, m.Context().Err())
		}
	})
}

func TestBrokerRejectsTransactionWithLostLease(t *testing.T) {
	runTransactTest(t, 2, func(t *testing.T, f *leaseFixture) {
		g := f.group(f.direct)
		lost, kept := f.take(g, 0, 1), f.take(g, 1, 1)
		// This nack leaves the lease open in the client, like an expiry that the client has not noticed.
		g.mu.Lock()
		check(t, g.sendAndWait(f.ctx, "nack", &settleRequest{op: wire.SettleNack, leases: []*lease{lost.lease}}))
		again := f.take(g, 0, 2)
		wantNotCommitted(t, "lost lease", f.direct.Transact(f.ctx, withResult("stale", lost, kept)), ErrStaleClaim)
		check(t, f.direct.Transact(f.ctx, withResult("current", again, kept)))
		f.wantResults("current")
	})
}

func TestWorkerPoolLeavesSettlementToTransactions(t *testing.T) {
	const jobs, workers = 200, maxTxProducers + 6
	runTransactTest(t, jobs, func(t *testing.T, f *leaseFixture) {
		ctx, stop := context.WithCancel(f.ctx)
		var unfinished sync.WaitGroup
		unfinished.Add(jobs)
		go func() {
			unfinished.Wait()
			stop()
		}()
		g := f.group(f.direct, Prefetch(workers), Visibility(time.Second))
		check(t, g.Run(ctx, func(ctx context.Context, m Claim) error {
			defer unfinished.Done()
			err := f.direct.Transact(ctx, func(tx *Tx) error {
				<-time.After(2 * time.Second) // The lease must be renewed.
				return withResult("done", m)(tx)
			})
			<-time.After(2 * time.Second)
			return errors.Join(err, ctx.Err())
		}, Workers(workers), OnError(func(err error) { t.Error(err) })))
		f.wantResults(slices.Repeat([]string{"done"}, jobs)...)
		if got := f.info(); got.Committed != jobs || len(g.transactedLeases) > 0 {
			t.Errorf("the group is %+v, and the consumer keeps %d leases", got, len(g.transactedLeases))
		}
	})
}

func TestResentTransactionCommitsOnce(t *testing.T) {
	runTransactTest(t, 1, func(t *testing.T, f *leaseFixture) {
		c := f.dial(f.link.addr)
		m := f.take(f.group(c, Visibility(time.Second)), 0, 1)
		result := f.transactUnanswered(c, withResult("second", m))
		memnet.Advance(2 * time.Second)
		if err := context.Cause(m.Context()); err != nil {
			t.Errorf("the claim's context has ended during the commit: %v", err)
		}
		f.link.muted.Store(false)
		f.link.cut()
		check(t, <-result)
		f.wantResults("first", "second")
	})
}

func TestRejectedResendReportsTheEarlierCommit(t *testing.T) {
	runTransactTest(t, 1, func(t *testing.T, f *leaseFixture) {
		c := f.dial(f.link.addr)
		result := f.transactUnanswered(c, withResult("second", f.take(f.group(c), 0, 1)))
		check(t, f.direct.DeleteStream(f.ctx, "jobs"))
		f.link.muted.Store(false)
		f.link.cut()
		check(t, <-result)
	})
}

func TestUnansweredTransactionHasUnknownOutcome(t *testing.T) {
	runTransactTest(t, 0, func(t *testing.T, f *leaseFixture) {
		result := f.transactUnanswered(f.dial(f.link.addr), withResult("second"))
		f.partition()
		if err := <-result; !errors.Is(err, ErrOutcomeUnknown) || errors.Is(err, ErrUnavailable) {
			t.Errorf("got %v, want only ErrOutcomeUnknown", err)
		}
	})
}

func TestExpiredProducerIsReplacedOnlyBeforeTheFirstAttempt(t *testing.T) {
	runTransactTest(t, 0, func(t *testing.T, f *leaseFixture) {
		c := f.dial(f.link.addr)
		c.config.RetryTimeout = time.Hour
		result := f.transactUnanswered(c, withResult("second"))
		memnet.Advance(8 * time.Minute)
		f.link.muted.Store(false)
		f.link.cut()
		if err := <-result; !errors.Is(err, ErrOutcomeUnknown) {
			t.Errorf("got %v, want ErrOutcomeUnknown", err)
		}
		check(t, c.Transact(f.ctx, withResult("third")))
		f.wantResults("first", "second", "third")
	})
}
