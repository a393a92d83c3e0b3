package kafka_test

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	felixbroker "felix/broker"
	"felix/broker/api"
	"felix/broker/internal/base/txn"
	"felix/broker/internal/reclaim/compaction"
	"felix/broker/internal/reclaim/compaction/compactiontest"
	"felix/broker/internal/shard"
	"felix/client"
	"felix/netio/kafkabatch"
	"felix/netio/memnet"
	"felix/wal/record"
)

const ordersRoute = "/v1/tenants/default/namespaces/default/streams/orders"

type modelTransaction struct {
	id       txn.ID
	first    int64
	decision txn.Decision
}

// A modelRow is a record or a marker of a transactionalTopic.
type modelRow struct {
	offset      int64
	key, value  string
	transaction *modelTransaction // nil for a plain record
	isMarker    bool
}

func (r modelRow) isHidden() bool {
	return r.isMarker || r.transaction != nil && r.transaction.decision == txn.Abort
}

// A transactionalTopic is the topic "orders" with a model of its only partition. It must be used in a bubble. Its
// transactions have no coordinator.
type transactionalTopic struct {
	topicAdmin
	broker     *testBroker
	random     *rand.Rand
	rows       []modelRow
	open       map[uint64]*modelTransaction // by producer ID
	start, end int64
}

func newTransactionalTopic(t *testing.T, seed uint64) *transactionalTopic {
	b := startBroker(t, func(c *felixbroker.Config) { c.Admin = "127.0.0.1:0" })
	c := &transactionalTopic{
		topicAdmin: topicAdmin{rawConn: b.dialRaw()}, broker: b, random: rand.New(rand.NewPCG(seed, 1)),
		open: make(map[uint64]*modelTransaction),
	}
	c.want("create", c.create("orders", 1, "cleanup.policy=compact,delete").ErrorCode, nil)
	return c
}

func (c *transactionalTopic) shard() *shard.Shard { return c.broker.shardOfTopic("orders", 0) }

// put appends a batch to the producer's transaction, or a plain batch if producerID is 0.
func (c *transactionalTopic) put(producerID uint64, codec kafkabatch.Codec, keysAndValues ...string) {
	a := compactiontest.Updates(keysAndValues...)
	a.Compressed, _ = kafkabatch.Compress(nil, codec, a.Records, true)
	if producerID != 0 {
		if c.open[producerID] == nil {
			id := txn.ID{Producer: txn.Producer{ID: producerID, Epoch: 3}, Number: uint64(c.end) + 1}
			c.open[producerID] = &modelTransaction{id: id, first: c.end}
			compactiontest.Join(c.t, c.shard(), id)
		}
		a.Transaction = c.open[producerID].id
	}
	c.broker.storeBatch("orders", 0, a)
	for pair := range slices.Chunk(keysAndValues, 2) {
		c.rows = append(c.rows, modelRow{offset: c.end, key: pair[0], value: pair[1], transaction: c.open[producerID]})
		c.end++
	}
	memnet.Advance(0)
}

// decide ends the producer's transaction, if it has one.
func (c *transactionalTopic) decide(producerID uint64, d txn.Decision) {
	open := c.open[producerID]
	if open == nil {
		return
	}
	compactiontest.End(c.t, c.shard(), open.id, d)
	open.decision = d
	delete(c.open, producerID)
	key := map[txn.Decision]string{txn.Abort: "\x00\x00\x00\x00", txn.Commit: "\x00\x00\x00\x01"}[d]
	c.rows = append(c.rows, modelRow{c.end, key, string(make([]byte, 6)), open, true})
	c.end++
	memnet.Advance(0)
}

func (c *transactionalTopic) writeRandomly() {
	producerID := c.random.Uint64N(4)
	if c.random.IntN(3) == 0 {
		c.decide(producerID, pickOne(c.random, txn.Commit, txn.Abort))
		return
	}
	var updates []string
	for range pickOne(c.random, 1, 1, 3, 12) {
		repeats := pickOne(c.random, 0, 1, 1, 50, 300)
		if c.random.IntN(200) == 0 {
			repeats = 100_000
		}
		updates = append(updates, fmt.Sprint(c.random.IntN(60)), strings.Repeat(fmt.Sprint(c.end), repeats))
	}
	c.put(producerID, pickOne(c.random, kafkabatch.CodecNone, kafkabatch.CodecSnappy, kafkabatch.CodecZstd), updates...)
}

func pickOne[T any](random *rand.Rand, choices ...T) T { return choices[random.IntN(len(choices))] }

func (c *transactionalTopic) stableEnd() int64 {
	end := c.end
	for _, open := range c.open {
		end = min(end, open.first)
	}
	return end
}

// committed returns the records that a reader of committed records sees from an offset on.
func (c *transactionalTopic) committed(from int64) []modelRow {
	end := c.stableEnd()
	return slices.DeleteFunc(slices.Clone(c.rows), func(r modelRow) bool {
		return r.offset < from || r.offset >= end || r.isHidden()
	})
}

func (c *transactionalTopic) trimTo(start int64) {
	c.want("trim", c.trim("orders", 0, start).ErrorCode, nil)
	c.start = start
	c.rows = slices.DeleteFunc(c.rows, func(r modelRow) bool { return r.offset < start })
}

func (c *transactionalTopic) compact() {
	cleaner := c.shard().Host().ServiceState(shard.CompactionService).(*compaction.Cleaner)
	must(c.t, cleaner.Compact(testContext(c.t), c.shard()))
	latest := map[string]int64{}
	for _, r := range c.committed(0) {
		latest[r.key] = r.offset
	}
	end := c.stableEnd()
	c.rows = slices.DeleteFunc(c.rows, func(r modelRow) bool {
		return r.offset < end && (r.isHidden() || r.offset != latest[r.key])
	})
	for i := 0; i < len(c.rows) && c.rows[i].offset < end; i++ {
		c.rows[i].transaction = nil
	}
}

// takeRow removes the first of the rows, which must match a record that a reader has received.
func (c *transactionalTopic) takeRow(rows *[]modelRow, offset int64, key, value []byte) modelRow {
	c.t.Helper()
	if len(*rows) == 0 {
		c.t.Fatalf("got offset %d after the last record", offset)
	}
	r := (*rows)[0]
	if r.offset != offset || r.key != string(key) || r.value != string(value) {
		c.t.Fatalf("got %q=%.20q at offset %d, want %q=%.20q at %d", key, value, offset, r.key, r.value, r.offset)
	}
	*rows = (*rows)[1:]
	return r
}

// checkFetch consumes the topic with the decoder of franz-go and with changing limits.
func (c *transactionalTopic) checkFetch(from int64, isolation int8) {
	want, end := c.committed(from), c.stableEnd()
	options := kgo.ProcessFetchPartitionOpts{IsolationLevel: kgo.ReadCommitted()}
	if isolation == 0 {
		want = slices.DeleteFunc(slices.Clone(c.rows), func(r modelRow) bool { return r.offset < from })
		end = c.end
		options = kgo.ProcessFetchPartitionOpts{KeepControlRecords: true}
	}
	latest := offsetRequestAt("orders", -1)
	latest.IsolationLevel = isolation
	if got := c.do(latest).(*kmsg.ListOffsetsResponse).Topics[0].Partitions[0].Offset; got != end {
		c.t.Fatalf("the latest offset at isolation level %d is %d, want %d", isolation, got, end)
	}
	for from < end {
		request := fetchFrom("orders", from)
		request.Version = pickOne[int16](c.random, 4, 11, 12)
		request.IsolationLevel = isolation
		request.MaxBytes = pickOne[int32](c.random, 1, 200, 1000, 8000, 1<<20)
		p := firstPartition(c.do(request))
		options.Offset = from
		decoded, next := kgo.ProcessFetchPartition(options, p, kgo.DefaultDecompressor(), nil)
		must(c.t, decoded.Err)
		if next <= from || next > end || p.HighWatermark != c.end || p.LastStableOffset != c.stableEnd() {
			c.t.Fatalf("fetched [%d, %d) with the ends %d and %d", from, next, p.LastStableOffset, p.HighWatermark)
		}
		for _, r := range decoded.Records {
			if len(want) == 0 && r.Offset == end-1 && r.Attrs.IsControl() && r.ProducerEpoch == 0 {
				continue // See TestCompactedTransactionsEndWithMarker.
			}
			row := c.takeRow(&want, r.Offset, r.Key, r.Value)
			id, epoch := int64(-1), int16(-1)
			if row.transaction != nil {
				id, epoch = int64(row.transaction.id.Producer.ID), row.transaction.id.Producer.Epoch
			}
			if r.ProducerID != id || r.ProducerEpoch != epoch || r.Attrs.IsTransactional() != (id > 0) ||
				r.Attrs.IsControl() != row.isMarker {
				c.t.Fatalf("offset %d has the producer %d/%d and %+v", r.Offset, r.ProducerID, r.ProducerEpoch, r.Attrs)
			}
		}
		from = next
	}
	if len(want) > 0 {
		c.t.Fatalf("the consumer has missed offset %d", want[0].offset)
	}
}

// checkDelivery receives the committed records from an offset on. A reported gap fails the test.
func (c *transactionalTopic) checkDelivery(sub *client.Subscription, from int64) {
	c.t.Helper()
	ctx := testContext(c.t)
	for want := c.committed(from); len(want) > 0; {
		m, err := sub.Next(ctx)
		must(c.t, err)
		c.takeRow(&want, int64(m.Offset), m.Key, m.Data)
	}
}

func (c *transactionalTopic) subscribe(native *client.Client, options ...client.SubscribeOption) *client.Subscription {
	c.t.Helper()
	sub, err := native.Subscribe(testContext(c.t), "orders", options...)
	must(c.t, err)
	return sub
}

func (c *transactionalTopic) checkNative(native *client.Client, from int64) {
	ctx := testContext(c.t)
	sub := c.subscribe(native, client.FromOffset(client.Offset(from)), client.UntilEnd(),
		client.QueueCapacity(pickOne(c.random, 1, 4, 512)))
	defer sub.Close()
	c.checkDelivery(sub, from)
	if m, err := sub.Next(ctx); !errors.Is(err, client.ErrEndReached) {
		c.t.Fatalf("got offset %d and %v instead of the end", m.Offset, err)
	}
	want := c.committed(from)
	for at := client.Offset(from); ; {
		limits := client.ReadOptions{MaxRecords: pickOne(c.random, 0, 1, 7), MaxBytes: pickOne(c.random, 0, 500)}
		page, err := native.ReadPage(ctx, "orders", 0, at, limits)
		must(c.t, err)
		for _, r := range page.Records {
			c.takeRow(&want, int64(r.Offset), r.Key, r.Data)
		}
		if page.Next == at {
			break
		}
		at = page.Next
	}
	if len(want) > 0 {
		c.t.Fatalf("the pages lack offset %d", want[0].offset)
	}
	first, found, err := native.OffsetForTime(ctx, "orders", 0, time.UnixMilli(1))
	if all := c.committed(0); err != nil || found != (len(all) > 0) || found && int64(first) != all[0].offset {
		c.t.Fatalf("the search by time returns %d, %t, %v", first, found, err)
	}
}

// scan returns the offsets of all pages of a REST scan.
func (c *transactionalTopic) scan(query string) (offsets []int64) {
	for query != "cursor=" {
		var page api.RecordPage
		if !c.broker.readAdminRoute(ordersRoute+"/records?limit=25&"+query, &page) {
			c.t.Fatalf("the scan with %q has failed", query)
		}
		for _, r := range page.Items {
			offsets = append(offsets, int64(r.Offset))
		}
		query = "cursor=" + page.NextCursor
	}
	return offsets
}

func (c *transactionalTopic) checkScans() {
	var want []int64
	for _, r := range c.committed(0) {
		want = append(want, r.offset)
	}
	forward, backward := c.scan("offset=0"), c.scan("")
	slices.Reverse(backward)
	if !slices.Equal(forward, want) || !slices.Equal(backward, want) {
		c.t.Fatalf("the scans return %v and %v, want %v", forward, backward, want)
	}
	log := c.shard().Log()
	from := max(log.HistoryBounds().End, record.Offset(c.start))
	if got, want := log.RecordsBetween(from, record.Offset(c.end)), len(c.committed(int64(from))); int(got) != want {
		c.t.Fatalf("the lag at offset %d is %d, want %d", from, got, want)
	}
}

func TestReadersOfTransactionsMatchModel(t *testing.T) {
	t.Parallel()
	seeds := uint64(4)
	if testing.Short() {
		seeds = 1
	}
	for seed := range seeds {
		memnet.Run(t, fmt.Sprint(seed), func(t *testing.T) {
			c := newTransactionalTopic(t, seed)
			for range 12 {
				c.runRound()
			}
		})
	}
}

// runRound writes under live subscribers, disturbs the shard, and checks all readers.
func (c *transactionalTopic) runRound() {
	native := c.broker.dialNative()
	live, from := c.subscribe(native), c.stableEnd()
	ctx := testContext(c.t)
	pattern, err := native.SubscribePattern(ctx, "ord*", client.FromEarliest())
	must(c.t, err)
	for range 30 {
		c.writeRandomly()
	}
	c.checkDelivery(live, from)
	for want := c.committed(0); len(want) > 0; {
		m, err := pattern.Next(ctx)
		must(c.t, err)
		c.takeRow(&want, int64(m.Offset), m.Key, m.Data)
	}
	native.Close()
	if c.random.IntN(3) == 0 {
		c.compact()
	}
	if c.random.IntN(4) == 0 {
		c.trimTo(c.start + c.random.Int64N(c.stableEnd()-c.start+1))
	}
	if c.random.IntN(4) == 0 {
		c.broker.restart()
		c.rawConn = c.broker.dialRaw()
	}
	native = c.broker.dialNative()
	defer native.Close()
	for _, from := range []int64{c.start, c.start + c.random.Int64N(c.end-c.start+1)} {
		c.checkFetch(from, 0)
		c.checkFetch(from, 1)
		c.checkNative(native, from)
	}
	c.checkScans()
}

func TestCompactedTransactionsEndWithMarker(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		c := newTransactionalTopic(t, 0)
		wantOffsets := func(want string) {
			t.Helper()
			for _, maxBytes := range []int32{1, 1100, 1 << 20} {
				var got []string
				options := kgo.ProcessFetchPartitionOpts{KeepControlRecords: true}
				for tries := 0; tries < 5 && options.Offset < c.stableEnd(); tries++ {
					request := fetchFrom("orders", options.Offset)
					request.IsolationLevel = 1
					request.MaxBytes = maxBytes
					p := firstPartition(c.do(request))
					decoded, next := kgo.ProcessFetchPartition(options, p, kgo.DefaultDecompressor(), nil)
					for _, r := range decoded.Records {
						got = append(got, fmt.Sprint(r.Offset, map[bool]string{true: "m"}[r.Attrs.IsControl()]))
					}
					options.Offset = next
				}
				if strings.Join(got, " ") != want {
					t.Errorf("limit %d: got the offsets %v, want %s", maxBytes, got, want)
				}
			}
		}
		for _, decision := range []txn.Decision{txn.Commit, txn.Abort} {
			c.put(2, kafkabatch.CodecZstd, "k", strings.Repeat("v", 1000))
			c.decide(2, decision)
		}
		c.compact()
		wantOffsets("0 3m")
		c.broker.restart()
		c.rawConn = c.broker.dialRaw()
		wantOffsets("0 3m")
		c.put(2, kafkabatch.CodecNone, "open", "v")
		wantOffsets("0 3m")
		c.decide(2, txn.Commit)
		wantOffsets("0 4 5m")
		c.put(0, kafkabatch.CodecNone, "plain", "v")
		c.compact()
		wantOffsets("0 4 6")
	})
}

func TestFetchWakesAccordingToIsolationLevel(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		c := newTransactionalTopic(t, 0)
		uncommitted := c.broker.dialRaw().openSession(fetchFrom("orders", 0))
		committed := c.broker.dialRaw().openSession(fetchFrom("orders", 0))
		pollCommitted := func(waitMillis int32) *kmsg.FetchRequest {
			request := committed.next()
			request.IsolationLevel = 1
			request.MinBytes, request.MaxWaitMillis = 1, waitMillis
			committed.send(request)
			memnet.Advance(0)
			return request
		}
		timeout := time.NewTimer(4 * time.Second) // in the bubble's time; a poll without a wake-up takes longer
		first, second := uncommitted.startPoll(1), pollCommitted(100)
		c.put(1, kafkabatch.CodecNone, "k", "a")
		wantFetched(t, uncommitted.receive(first), "[0=a]")
		if p := firstPartition(committed.receive(second)); p.HighWatermark != 1 || len(p.RecordBatches) > 0 {
			t.Errorf("got %+v, want only a new high watermark", p)
		}
		first, second = uncommitted.startPoll(1, positionAt("orders", 0, 1)), pollCommitted(5000)
		c.put(0, kafkabatch.CodecNone, "k", "b")
		wantFetched(t, uncommitted.receive(first), "[1=b]")
		c.decide(1, txn.Commit)
		wantFetched(t, committed.receive(second), "[0=a 1=b]")
		select {
		case <-timeout.C:
			t.Error("a fetch has waited for its timeout")
		default:
		}
	})
}

func TestTrailingHiddenOffsetsAreNeitherLagNorLoss(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		c := newTransactionalTopic(t, 0)
		native := c.broker.dialNative()
		c.put(1, kafkabatch.CodecNone, "k", "committed")
		c.decide(1, txn.Commit)
		c.put(1, kafkabatch.CodecNone, "k", "aborted")
		c.decide(1, txn.Abort)
		must(t, c.subscribe(native, client.Named("n"), client.FromOffset(1)).Close())
		waitFor(t, "the commit", func() bool { return c.commitInEpoch(1, -1) == 0 })
		for _, start := range []int64{0, c.end} {
			c.trimTo(start)
			var group api.Group
			if !c.broker.readAdminRoute(ordersRoute+"/groups/kafka:g", &group) || group.Lag+group.LostRecords != 0 {
				t.Errorf("start %d: got %+v, want neither lag nor loss", start, group)
			}
			c.checkNative(native, 1)
		}
		c.put(0, kafkabatch.CodecNone, "k", "plain")
		c.checkDelivery(c.subscribe(native, client.Named("n")), 1)
	})
}

func TestLargeTransactionReachesLiveSubscriber(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		c := newTransactionalTopic(t, 0)
		sub := c.subscribe(c.broker.dialNative(), client.QueueCapacity(2))
		for i := range uint64(200) {
			c.put(i%2, kafkabatch.CodecNone, "k", strings.Repeat("v", 10_000))
		}
		c.decide(1, txn.Commit)
		c.put(0, kafkabatch.CodecNone, "k", "last")
		c.checkDelivery(sub, 0)
	})
}
