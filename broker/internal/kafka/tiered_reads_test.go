package kafka_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	felixbroker "felix/broker"
	"felix/broker/api"
	"felix/broker/health"
	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
	"felix/broker/internal/cluster/mover/movetest"
	"felix/broker/internal/objstore/bucket"
	"felix/broker/internal/objstore/storetest"
	"felix/broker/internal/objstore/tier"
	"felix/broker/internal/queue"
	"felix/broker/internal/queue/queuetest"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/inspect"
	"felix/broker/internal/shard/logread"
	"felix/broker/unstable"
	"felix/client"
	"felix/core"
	"felix/netio/kafkabatch"
	"felix/netio/memnet"
	"felix/wal"
	"felix/wal/record"
)

// This file tests all readers of tiered records, because the fixtures of this package speak every protocol.

// tierCacheLifetime is the time after which the cache has dropped all unused blocks.
const tierCacheLifetime = 6 * time.Second

// A tierStore is an object store into which the test itself moves records, so that it controls the objects and blocks.
type tierStore struct {
	*storetest.Store
	t testing.TB
}

func newTierStore(t testing.TB) tierStore { return tierStore{storetest.Memory(t), t} }

func (o tierStore) configure(c *felixbroker.Config) {
	c.Admin = "127.0.0.1:0"
	c.ObjectStore.URL = o.URL()
	c.ObjectStore.BackupInterval = time.Hour
}

// disturbReads applies a latency and an effect to all reads of tiered records.
func (o tierStore) disturbReads(latency time.Duration, effect storetest.Effect) (remove func()) {
	return o.Inject(storetest.Fault{Ops: storetest.Get, Key: "/tier/", Latency: latency, Effect: effect})
}

// offload uploads the pending records of s as one object, and drops the local copies below dropEnd. It returns the
// object's key, or "" if no record was pending.
func (o tierStore) offload(s *shard.Shard, blockBytes int, dropEnd record.Offset) string {
	ctx, log := testContext(o.t), s.Log()
	var w shard.TierWriter
	must(o.t, s.Host().RunOffCore(func(l *core.Loop) { w = s.Durable().TierWriter(l) }))
	w.IsUrgent = true
	end, err := w.LimitOffCore(ctx)
	must(o.t, err)
	bounds, d, err := log.TierDirectory()
	must(o.t, err)
	if bounds.End >= end {
		return ""
	}
	builder := tier.Builder{BlockBytes: blockBytes}
	for reader := log.WAL().NewReaderOffCore(log.ID, bounds.End); reader.Offset() < end; {
		batches, err := reader.Read(wal.ReadLimits{Records: math.MaxInt32, To: end, WholeBatches: true})
		must(o.t, err)
		for i := range batches {
			must(o.t, builder.Add(&batches[i], s.Transactions()))
		}
	}
	writer := tier.Writer{Store: o.Backend(), Timeline: bucket.Timeline{Number: 1}, Shard: s.ID(), Random: bucket.Random}
	d, err = writer.Upload(ctx, d, &builder)
	must(o.t, err)
	must(o.t, w.CommitOffCore(ctx, d.Append(nil), d.Start(), d.End()))
	must(o.t, s.Host().RunOffCore(func(l *core.Loop) {
		dropEnd, err = w.DropLocal(l, dropEnd)
		s.Ring().EvictBefore(dropEnd, shard.AnyTime)
	}))
	must(o.t, err)
	waitFor(o.t, "the local copies to be dropped", func() bool { return log.HistoryBounds().LiveStart == dropEnd })
	return d.Entries[len(d.Entries)-1].Key()
}

// A tieredTopic is a transactionalTopic with an object store and a Go client.
type tieredTopic struct {
	*transactionalTopic
	store  tierStore
	native *client.Client
}

func newTieredTopic(t *testing.T, seed uint64, partitions uint32) *tieredTopic {
	store := newTierStore(t)
	b := startBroker(t, store.configure)
	b.createTopic("orders", partitions)
	topic := &transactionalTopic{
		topicAdmin: topicAdmin{rawConn: b.dialRaw()}, broker: b, random: rand.New(rand.NewPCG(seed, 1)),
		open: make(map[uint64]*modelTransaction),
	}
	return &tieredTopic{topic, store, b.dialNative()}
}

// offloadAll leaves no stable record of a partition on the disk. Each batch becomes a block.
func (c *tieredTopic) offloadAll(partition int) (key string) {
	return c.store.offload(c.broker.shardOfTopic("orders", partition), 1, math.MaxUint64)
}

// joinGroup returns a consumer of "orders" with the shortest lease and a single attempt.
func joinGroup(t testing.TB, native *client.Client, name string, ordering client.Ordering) *client.Group {
	g, err := native.Group("orders", name, client.Visibility(time.Second))
	must(t, err)
	must(t, g.Configure(testContext(t), client.GroupSettings{Ordering: ordering, MaxAttempts: 1}))
	t.Cleanup(func() { g.Close() })
	return g
}

func nextClaim(ctx context.Context, g *client.Group) (client.Claim, error) {
	for claim, err := range g.Messages(ctx) {
		return claim, err
	}
	return client.Claim{}, ctx.Err()
}

// wantJobs receives and acknowledges the given values as first attempts.
func wantJobs(t testing.TB, g *client.Group, values ...string) {
	t.Helper()
	ctx := testContext(t)
	for _, want := range values {
		claim, err := nextClaim(ctx, g)
		must(t, err)
		if string(claim.Data) != want || claim.Attempts != 1 {
			t.Fatalf("got attempt %d of %.20q at offset %d, want %.20q", claim.Attempts, claim.Data, claim.Offset, want)
		}
		must(t, g.Ack(ctx, claim))
	}
}

// wantPoll checks the outcome of a poll that does not wait for new records.
func wantPoll(t testing.TB, s *shard.Shard, group string, want model.Outcome) {
	t.Helper()
	poll := &queue.Poll{Group: group, MaxRecords: 10}
	must(t, queuetest.Do(testContext(t), s, poll))
	if poll.Outcome != want || (len(poll.Claims) > 0) != (want == model.Succeeded) {
		t.Errorf("group %s: the poll ends as %v with %v, want %v", group, poll.Outcome, poll.Claims, want)
	}
}

// checkGroup consumes all committed records with a new group, in the order of the shard or of each key.
func (c *tieredTopic) checkGroup(ordering client.Ordering) {
	ctx := testContext(c.t)
	g := joinGroup(c.t, c.native, fmt.Sprint("g", c.end, "-", int(ordering)), ordering)
	defer g.Close()
	for want := c.committed(0); len(want) > 0; {
		m, err := nextClaim(ctx, g)
		must(c.t, err)
		i := slices.IndexFunc(want, func(r modelRow) bool { return ordering != client.OrderByKey || r.key == string(m.Key) })
		c.takeRow(new(want[max(i, 0):]), int64(m.Offset), m.Key, m.Data)
		want = slices.Delete(want, i, i+1)
		must(c.t, g.Ack(ctx, m))
	}
}

var orderings = []client.Ordering{client.Unordered, client.OrderByKey}

func TestReadersOfTieredRecordsMatchModel(t *testing.T) {
	t.Parallel()
	seeds, rounds := uint64(3), 6
	if testing.Short() {
		seeds, rounds = 1, 3
	}
	for seed := range seeds {
		memnet.Run(t, fmt.Sprint(seed), func(t *testing.T) {
			c := newTieredTopic(t, seed, 1)
			c.store.disturbReads(time.Millisecond, 0)
			for round := range rounds {
				c.runTieredRound(round)
			}
		})
	}
}

// runTieredRound writes, moves a random part of the records into the store, and checks all readers in random order.
func (c *tieredTopic) runTieredRound(round int) {
	for range 30 {
		c.writeRandomly()
	}
	anyStable := func() int64 { return c.start + c.random.Int64N(c.stableEnd()-c.start+1) }
	c.store.offload(c.shard(), pickOne(c.random, 1, 2000, 0), record.Offset(pickOne(c.random, c.end, anyStable())))
	if round%2 == 1 {
		c.trimTo(anyStable())
	}
	if round%3 == 2 {
		c.native.Close()
		c.broker.restart()
		c.rawConn, c.native = c.broker.dialRaw(), c.broker.dialNative()
	}
	from := pickOne(c.random, c.start, anyStable())
	checks := []func(){
		func() { c.checkFetch(from, 0) },
		func() { c.checkFetch(from, 1) },
		func() { c.checkNative(c.native, from) },
		func() { c.checkGroup(orderings[round%2]) },
		c.checkScans,
	}
	for _, i := range c.random.Perm(len(checks)) { // Only the first reader finds the cache cold.
		checks[i]()
	}
	if got := c.shard().Log().Contents(); int64(got.Start) != c.start || int(got.RecordCount) != len(c.committed(0)) {
		c.t.Errorf("the shard has %+v, want %d records from offset %d on", got, len(c.committed(0)), c.start)
	}
}

func TestSearchesFindTieredRecords(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		c := newTieredTopic(t, 0, 1)
		c.wantOffsetAt("orders", -5, -1, -1)
		var timestamps []int64
		var appendTimes []time.Time
		for i := range int64(40) { // enough objects for a page of the directory
			batch := []int64{100*i + 50, 100*i + c.random.Int64N(400), 100 * i}
			timestamps = append(timestamps, batch...)
			memnet.Advance(time.Millisecond)
			appendTimes = append(appendTimes, time.Now())
			c.produceTimestamps("orders", int16(i%2)*zstdAttribute, 100, batch...)
			if i < 38 {
				c.store.offload(c.shard(), 0, 106)
			}
		}
		c.trimTo(4)
		c.store.disturbReads(time.Millisecond, 0)
		c.wantOffsetAt("orders", -2, 4, -1)
		c.wantOffsetAt("orders", -4, 106, -1)
		c.wantOffsetAt("orders", -5, 113, -1)
		c.wantSearches("orders", 4, timestamps[4:])
		memnet.Advance(tierCacheLifetime)
		for i, at := range appendTimes {
			got, found, err := c.native.OffsetForTime(testContext(t), "orders", 0, at)
			if want := max(3*i, 4); err != nil || !found || int(got) != want {
				t.Errorf("batch %d: got %d, %t, %v, want offset %d", i, got, found, err, want)
			}
		}
	})
}

func TestReadersOutlastAnOutageOfTheStore(t *testing.T) {
	t.Parallel()
	for name, effect := range map[string]storetest.Effect{"hang": storetest.Hang, "fail": storetest.Fail} {
		memnet.Run(t, name, func(t *testing.T) {
			c, ctx := newTieredTopic(t, 0, 2), testContext(t)
			for range 20 {
				c.put(0, kafkabatch.CodecNone, "k", "old")
			}
			c.offloadAll(0)
			c.broker.storeValues("orders", 1, "live")
			endOutage := c.store.disturbReads(0, effect)
			consumers := []*client.Group{joinGroup(t, c.native, "plain", client.Unordered), joinGroup(t, c.native, "keyed", client.OrderByKey)}
			c.checkMonitoringNeedsNoStore()

			// These readers would occupy every turn.
			var subs []*client.Subscription
			var readers sync.WaitGroup
			for from := range client.Offset(20) {
				subs = append(subs, c.subscribe(c.native, client.Shard(0), client.FromOffset(from)))
				readers.Go(func() {
					if _, _, err := c.shard().Log().Read(from, 0, 1, 0); !errors.Is(err, model.ErrTierUnavailable) {
						t.Errorf("a read during the outage returns %v", err)
					}
				})
			}
			for _, group := range []string{"plain", "keyed"} {
				readers.Go(func() { wantPoll(t, c.shard(), group, model.TierUnavailable) })
			}
			c.put(0, kafkabatch.CodecNone, "k", "new")
			start := time.Now()
			request := fetchFrom("orders", 0, 0)
			request.MinBytes, request.MaxWaitMillis = 1, 30_000
			wantFetched(t, c.do(request), "[] [0=live]")
			for _, maxRecords := range []int{1, 100} {
				_, _, err := c.shard().Log().Read(20, 0, maxRecords, 0)
				must(t, err)
			}
			memnet.CheckElapsed(t, "the reads of local records", start, 0)
			for _, g := range consumers {
				wantJobs(t, g, "live")
			}
			c.want("search", c.offsetAt("orders", 1).ErrorCode, kerr.RequestTimedOut)
			readers.Wait()

			longPoll := c.startLongPoll("orders", 19)
			endOutage()
			if got := fetchedRecords(t, firstPartition(c.receive(longPoll))); len(got) == 0 || got[0].Offset != 19 {
				t.Errorf("the long poll has received %v", got)
			}
			for from, sub := range subs {
				c.checkDelivery(sub, int64(from))
			}
			for _, g := range consumers {
				wantJobs(t, g, append(slices.Repeat([]string{"old"}, 20), "new")...)
			}
			_, err := c.native.ReadPage(ctx, "orders", 0, 0, client.ReadOptions{})
			must(t, err)
		})
	}
}

// checkMonitoringNeedsNoStore requires that the group "plain" has read nothing of the tiered partition 0.
func (c *tieredTopic) checkMonitoringNeedsNoStore() {
	c.store.Intercept(func(_ context.Context, op storetest.Op, key string) error {
		if op == storetest.Get && strings.Contains(key, "/tier/") {
			c.t.Errorf("monitoring has requested %s", key)
		}
		return nil
	})
	defer c.store.Intercept(nil)
	memnet.Advance(2 * time.Second)
	for _, path := range []string{"/metrics", "/v1/status", ordersRoute, ordersRoute + "/groups"} {
		c.broker.readAdminRoute(path, new(any))
	}
	var group api.Group
	if !c.broker.readAdminRoute(ordersRoute+"/groups/plain", &group) || group.Shards[0].OldestUnprocessedTime.IsZero() {
		c.t.Errorf("the group has no oldest time: %+v", group)
	}
	if contents := c.shard().Durable().ContentsOffCore(); contents.FirstTimeMicros == 0 ||
		contents.LastTimeMicros == 0 {
		c.t.Errorf("the shard has no times: %+v", contents)
	}
}

func wantTierLost(t testing.TB, reader string, err error) {
	t.Helper()
	if !errors.Is(err, client.ErrStorage) || !strings.Contains(err.Error(), model.ErrTierLost.Error()) {
		t.Errorf("%s: got %v, want a lost object", reader, err)
	}
}

func TestUnreadableObjectFailsEveryReaderAndIsNotSkipped(t *testing.T) {
	t.Parallel()
	for _, fault := range []string{"missing", "corrupt"} {
		memnet.Run(t, fault, func(t *testing.T) {
			c, ctx := newTieredTopic(t, 0, 2), testContext(t)
			value := strings.Repeat("old", 500)
			c.put(0, kafkabatch.CodecNone, "k", value)
			key := c.offloadAll(0)
			c.put(0, kafkabatch.CodecNone, "k", "new")
			object, err := c.store.Get(ctx, key, 0, 1<<20)
			must(t, err)
			if fault == "missing" {
				must(t, c.store.Delete(ctx, key))
			} else {
				c.store.CorruptObject(key)
			}
			_, err = c.subscribe(c.native, client.FromEarliest()).Next(ctx)
			wantTierLost(t, "subscription", err)
			_, err = c.native.ReadPage(ctx, "orders", 0, 0, client.ReadOptions{})
			wantTierLost(t, "page", err)
			for i, ordering := range orderings {
				_, err = nextClaim(ctx, joinGroup(t, c.native, fmt.Sprint("g", i), ordering))
				wantTierLost(t, "consumer", err)
				wantPoll(t, c.shard(), fmt.Sprint("g", i), model.TierLost)

				passing := joinGroup(t, c.native, fmt.Sprint("passing", i), ordering)
				wantPoll(t, c.shard(), fmt.Sprint("passing", i), model.TierLost)
				must(t, passing.Seek(ctx, client.Shard(0), client.FromOffset(1)))
				wantJobs(t, passing, "new")
			}
			c.want("search", c.offsetAt("orders", 1).ErrorCode, kerr.KafkaStorageError)
			wantFetched(t, c.do(fetchFrom("orders", 0, 0)), "KAFKA_STORAGE_ERROR []")
			if c.broker.readAdminRoute(ordersRoute+"/records?offset=0&shard=0", new(any)) {
				t.Error("a scan has passed the object")
			}

			must(t, c.store.Put(ctx, key, object))
			memnet.Advance(2 * time.Second) // The cache remembers a failure.
			for i, ordering := range orderings {
				wantJobs(t, joinGroup(t, c.native, fmt.Sprint("g", i), ordering), value, "new")
			}
		})
	}
}

func TestGroupsRetryAndDeadLetterTieredRecords(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		c, ctx := newTieredTopic(t, 0, 1), testContext(t)
		g := joinGroup(t, c.native, "g", client.Unordered)
		_, err := c.native.Publish(ctx, "orders", []byte("delayed"), client.Delay(3*time.Second))
		must(t, err)
		var held []client.Claim
		for _, value := range []string{"rejected", "exhausted"} {
			c.broker.storeValues("orders", 0, value)
			claim, err := nextClaim(ctx, g)
			must(t, err)
			held = append(held, claim)
		}
		c.offloadAll(0)
		c.store.disturbReads(50*time.Millisecond, 0)
		must(t, g.DeadLetter(ctx, held[0]))

		endOutage := c.store.disturbReads(0, storetest.Hang)
		must(t, g.Nack(ctx, held[1], 0))
		memnet.Advance(4 * time.Second)
		c.broker.storeValues("orders", 0, "live")
		wantJobs(t, g, "live") // overtakes the delayed record, which is due
		endOutage()
		wantJobs(t, g, "delayed")
		memnet.Advance(time.Second)
		var dead []string
		for letter, err := range g.ReadDeadLetters(ctx) {
			must(t, err)
			dead = append(dead, string(letter.Data))
		}
		if !slices.Equal(dead, []string{"rejected", "exhausted"}) {
			t.Errorf("the dead letters are %q", dead)
		}
	})
}

func TestGroupDoesNotSkipACorruptCopyOfAnUploadedRecord(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		store := newTierStore(t)
		b := startBroker(t, store.configure, func(c *felixbroker.Config) {
			c.ObjectStore.BackupInterval = time.Second
			c.ObjectStore.TierUploadAfter = time.Second
		})
		admin := topicAdmin{rawConn: b.dialRaw()}
		admin.want("create", admin.create("orders", 1, "remote.storage.enable=true").ErrorCode, nil)
		values := []string{"before", "the corrupt record", "after"}
		for _, value := range values {
			b.storeValues("orders", 0, value)
		}
		waitFor(t, "the upload", func() bool { return b.shardOfTopic("orders", 0).Log().HistoryBounds().End == 3 })
		// Tiering would drop the corrupt copy.
		admin.want("disable", admin.alter("orders", kmsg.IncrementalAlterConfigOpSet, "remote.storage.enable=false"), nil)
		must(t, b.Close())
		segments, err := filepath.Glob(filepath.Join(b.config.DataDir, "lanes", "*", "*.seg"))
		must(t, err)
		for _, path := range segments {
			content, err := os.ReadFile(path)
			must(t, err)
			must(t, os.WriteFile(path, bytes.ReplaceAll(content, []byte("corrupt"), []byte("CORRUPT")), 0o600))
		}
		b.start()
		store.disturbReads(50*time.Millisecond, 0)
		for i, ordering := range orderings {
			wantJobs(t, joinGroup(t, b.dialNative(), fmt.Sprint("g", i), ordering), values...)
			memnet.Advance(tierCacheLifetime)
		}
	})
}

func TestGroupsReadTieredBlocksThatFillTheCache(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		store := newTierStore(t)
		b := startBroker(t, store.configure, func(c *felixbroker.Config) { c.ObjectStore.CacheBytes = 1 << 20 })
		b.createTopic("orders", 1)
		values := slices.Repeat([]string{"small", strings.Repeat("x", 600_000)}, 3)
		for _, value := range values {
			b.storeValues("orders", 0, value)
		}
		store.offload(b.shardOfTopic("orders", 0), 700_000, math.MaxUint64)
		for i, ordering := range orderings {
			wantJobs(t, joinGroup(t, b.dialNative(), fmt.Sprint("g", i), ordering), values...)
		}
	})
}

func (b *testBroker) wantProblem(t *testing.T, code health.Code, want bool) {
	t.Helper()
	memnet.Advance(90 * time.Second)
	problems := b.Problems()
	if slices.ContainsFunc(problems, func(p felixbroker.Problem) bool { return p.Code == code }) != want {
		t.Errorf("got %v, want %s to be %v", problems, code, want)
	}
}

func TestUnreadableTieredRecordsAffectOnlyThemselves(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		c, ctx := newTieredTopic(t, 0, 1), testContext(t)
		b := c.broker
		b.storeValues("orders", 0, "a", "b")
		c.offloadAll(0)
		b.storeValues("orders", 0, "lost")
		must(t, c.store.Delete(ctx, c.offloadAll(0)))
		b.storeValues("orders", 0, "c")
		c.offloadAll(0)
		g := joinGroup(t, c.native, "g", client.Unordered)
		for range 2 {
			claim, err := nextClaim(ctx, g)
			must(t, err)
			memnet.Advance(200 * time.Millisecond)
			must(t, g.Ack(ctx, claim))
		}
		_, err := nextClaim(ctx, g)
		wantTierLost(t, "consumer", err)
		b.wantProblem(t, health.ObjectCorrupt, true)
		must(t, c.shard().TrimOffCore(t.Context(), 3, shard.AnyTime))
		b.wantProblem(t, health.ObjectCorrupt, false)

		must(t, b.Close())
		b.config.ObjectStore.URL = bucket.Off
		b.start()
		b.wantProblem(t, health.BucketNotOwned, true)
		must(t, c.shard().TrimOffCore(t.Context(), 4, shard.AnyTime))
		b.wantProblem(t, health.BucketNotOwned, false)
	})
}

func TestFetchReadsManyTieredPartitions(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		const partitions, latency = 32, 50 * time.Millisecond
		c := newTieredTopic(t, 0, partitions)
		for i := range partitions {
			c.broker.storeValues("orders", i, "old")
			c.offloadAll(i)
		}
		c.store.disturbReads(latency, 0)
		start := time.Now()
		for offsets := make([]int64, partitions); slices.Contains(offsets, 0); {
			request := fetchFrom("orders", offsets...)
			request.MinBytes, request.MaxWaitMillis = 1, 30_000
			for _, p := range c.do(request).(*kmsg.FetchResponse).Topics[0].Partitions {
				offsets[p.Partition] += int64(len(fetchedRecords(t, &p)))
			}
		}
		// A fetch wakes for its first pending partition, so it notices the response for another one up to a latency late.
		// A partition needs two requests in sequence, and a fetch reads 16 partitions at a time.
		const limit = partitions / 16 * 2 * (2 * latency)
		if elapsed := memnet.Since(start); elapsed > limit {
			t.Errorf("%d indexes and blocks took %v, so they were not read in parallel", partitions, elapsed)
		}

		// A client with a busy partition polls less often than the cache keeps a block.
		c.broker.storeValues("orders", 1, "live")
		for _, want := range []string{"[] [1=live]", "[0=old] [1=live]"} {
			memnet.Advance(tierCacheLifetime)
			wantFetched(t, c.do(fetchFrom("orders", 0, 1)), want)
		}
	})
}

func TestTieredReadsAreForwardedAndSurviveAMove(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		store := newTierStore(t)
		brokers, ctx := startCluster(t, store.configure), testContext(t)
		brokers[0].createTopic("orders", 1)
		i := -1
		waitFor(t, "a leader", func() bool {
			i = slices.IndexFunc(brokers, func(b *testBroker) bool { return b.shardOfTopic("orders", 0).ServedLocally() })
			return i >= 0
		})
		leader, follower := brokers[i].shardOfTopic("orders", 0), brokers[(i+1)%3].shardOfTopic("orders", 0)
		brokers[i].storeValues("orders", 0, "lost")
		must(t, store.Delete(ctx, store.offload(leader, 0, 1)))
		brokers[i].storeValues("orders", 0, "old")
		store.offload(leader, 0, 2)
		if _, _, err := inspect.Read(ctx, follower, 0, 0, 0, 0); !errors.Is(err, model.ErrTierLost) {
			t.Errorf("a forwarded read returns %v", err)
		}
		wantPoll(t, follower, "g", model.TierLost)
		must(t, follower.TrimOffCore(ctx, 1, shard.AnyTime))

		endOutage := store.disturbReads(0, storetest.Hang)
		native := brokers[0].dialNative()
		sub, err := native.Subscribe(ctx, "orders", client.FromEarliest())
		must(t, err)
		var consumer sync.WaitGroup
		g := joinGroup(t, native, "moving", client.Unordered)
		consumer.Go(func() { wantJobs(t, g, "old") })
		start := time.Now()
		if _, _, err := inspect.Read(ctx, follower, 1, 0, 0, 0); !errors.Is(err, model.ErrTierUnavailable) {
			t.Errorf("a forwarded read during an outage returns %v", err)
		}
		memnet.CheckElapsed(t, "the failure of the read", start, logread.MaxTierWait)
		lanes := slices.Clone(leader.Host().LaneIDs())
		lanes = slices.DeleteFunc(lanes, func(id uint64) bool { return id == leader.LaneID() })
		move := catalog.MoveRequest{Stream: leader.Stream(), ToLane: slices.Min(lanes)}
		must(t, movetest.Complete(ctx, unstable.Catalog(brokers[i]), move))
		endOutage()
		if m, err := sub.Next(ctx); err != nil || string(m.Data) != "old" {
			t.Errorf("after the move, the subscription returns %q and %v", m.Data, err)
		}
		consumer.Wait()
	})
}

// BenchmarkTieredReader measures one reader that starts with an empty cache, at 50 ms per request.
func BenchmarkTieredReader(b *testing.B) {
	const recordBytes, batchRecords, objectBatches, objects = 4 << 10, 16, 512, 12
	const records = batchRecords * objectBatches * objects
	store := newTierStore(b)
	broker := startBroker(b, store.configure, func(c *felixbroker.Config) {
		c.Log.SegmentBytes = 0
		c.ObjectStore.CacheBytes = 32 << 20
	})
	broker.createTopic("orders", 1)
	batch := slices.Repeat([]string{strings.Repeat("v", recordBytes)}, batchRecords)
	for range objects {
		for range objectBatches {
			broker.storeValues("orders", 0, batch...)
		}
		store.offload(broker.shardOfTopic("orders", 0), 0, records)
	}
	store.disturbReads(50*time.Millisecond, 0)
	run := func(name string, readAll func(*testing.B, context.Context)) {
		b.Run(name, func(b *testing.B) {
			b.SetBytes(records * recordBytes)
			before := store.Bytes(storetest.Get)
			for b.Loop() {
				readAll(b, testContext(b))
			}
			b.ReportMetric(float64(store.Bytes(storetest.Get)-before)/float64(b.N*records*recordBytes), "fetched/B")
		})
	}
	run("subscription", func(b *testing.B, ctx context.Context) {
		sub, err := broker.dialNative(client.WithTransport(client.TCP)).Subscribe(ctx, "orders", client.FromEarliest())
		for i := 0; i < records && err == nil; i++ {
			_, err = sub.Next(ctx)
		}
		must(b, err)
	})
	run("kafka", func(b *testing.B, ctx context.Context) {
		consumer := broker.newClient(kgo.ConsumeTopics("orders"))
		for count := 0; count < records; {
			fetches := consumer.PollFetches(ctx)
			must(b, fetches.Err())
			count += fetches.NumRecords()
		}
	})
}
