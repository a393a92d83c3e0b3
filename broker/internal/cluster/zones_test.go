package cluster_test

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/kversion"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/logread"
	"felix/client"
	"felix/core/compat"
	"felix/fanout"
	"felix/wal/record"
)

// zoneFetcher starts a client that reads a shard from random machines, each time as a reader in that machine's zone.
func (b *history) zoneFetcher(index int) {
	var next record.Offset
	// The client has its own random numbers, so that it does not change the faults of a seed.
	rng := rand.New(rand.NewPCG(b.w.seed, uint64(index)))
	take := func(batch logread.Batch) (int, bool) {
		for offset, payload := range batch.All {
			if offset != next {
				b.w.t.Errorf("a reader with a zone got offset %d, want %d", offset, next)
			}
			b.expectRecord(position{"long", index, offset}, string(payload))
			next = offset + 1
		}
		return int(batch.Count), true
	}
	b.clients.Go(func() {
		for !b.done.Load() && !b.w.t.Failed() {
			sleep(time.Duration(rng.Int64N(int64(time.Second))))
			p := b.w.randomProcess(rng)
			if p == nil {
				continue
			}
			source := shard.ZoneReader{Shard: p.shard("long", index), Zone: p.m.zone}.FetchSource()
			part := &logread.FetchPart{Source: source, From: next, MaxBytes: 1 << 20}
			fetch := logread.NewFetch([]*logread.FetchPart{part})
			if fetch.CollectOffCore(p.ctx, 1, part.MaxBytes, time.Second) == nil && p.ctx.Err() == nil {
				if _, isRejected := errors.AsType[*fanout.CursorError](part.Err); isRejected {
					b.w.t.Errorf("%s rejects a reader with a zone: %v", p.m.name, part.Err)
				}
				_ = part.ReadOffCore(part.MaxBytes, nil, take) // After an error, another machine is tried.
			}
			fetch.CloseOffCore()
		}
	})
}

func (w *world) dialKafka(options ...kgo.Opt) *kgo.Client {
	c, err := kgo.NewClient(append(options,
		kgo.SeedBrokers(w.machines[0].clientAddr(kafkaPort).String()), kgo.Dialer(w.clientNetwork.DialContext))...)
	w.must(err)
	return c
}

// zoneReaders is a Go subscriber and a Kafka consumer that read a stream from its start, in the zone of one machine.
type zoneReaders struct {
	w     *world
	home  *machine
	close func()

	kafkaBytes, kafkaHomeBytes atomic.Int64 // of all responses
	goBytes, goHomeBytes       uint64       // of the brokers' payloads at the last takeShares

	mu                sync.Mutex
	fromGo, fromKafka []string
	goErr             error
}

func (r *zoneReaders) OnBrokerRead(b kgo.BrokerMetadata, _ int16, bytes int, _, _ time.Duration, _ error) {
	r.kafkaBytes.Add(int64(bytes))
	if b.NodeID == int32(r.home.id) {
		r.kafkaHomeBytes.Add(int64(bytes))
	}
}

func (w *world) startZoneReaders(stream string, home *machine) *zoneReaders {
	r := &zoneReaders{w: w, home: home}
	r.takeShares()
	ctx, cancel := context.WithCancel(context.Background())
	c := w.dial(home, client.WithZone(home.zone))
	sub, err := c.Subscribe(ctx, stream, client.FromEarliest())
	w.must(err)
	consumer := w.dialKafka(kgo.Rack(home.zone), kgo.ConsumeTopics(stream), kgo.WithHooks(r),
		kgo.FetchIsolationLevel(kgo.ReadCommitted()), kgo.FetchMaxWait(500*time.Millisecond))
	var readers sync.WaitGroup
	readers.Go(func() {
		for m, err := range sub.All(ctx) {
			r.mu.Lock()
			r.fromGo, r.goErr = append(r.fromGo, string(m.Data)), err
			r.mu.Unlock()
		}
	})
	readers.Go(func() {
		for ctx.Err() == nil {
			for _, m := range consumer.PollFetches(ctx).Records() {
				r.mu.Lock()
				r.fromKafka = append(r.fromKafka, string(m.Value))
				r.mu.Unlock()
			}
		}
	})
	r.close = func() {
		cancel()
		readers.Wait()
		consumer.Close()
		c.Close()
	}
	return r
}

// takeShares returns the parts of their bytes that the readers have received from their zone since the last call.
func (r *zoneReaders) takeShares() (ofGo, ofKafka float64) {
	var all, home uint64
	for _, p := range r.w.running() {
		all += p.listeners.flx.Stats().SentBytes
		if p.m == r.home {
			home = p.listeners.flx.Stats().SentBytes
		}
	}
	ofGo = float64(home-r.goHomeBytes) / float64(all-r.goBytes)
	r.goBytes, r.goHomeBytes = all, home
	return ofGo, float64(r.kafkaHomeBytes.Swap(0)) / float64(r.kafkaBytes.Swap(0))
}

func (r *zoneReaders) expectShares(when string, least, most float64) {
	r.w.t.Helper()
	ofGo, ofKafka := r.takeShares()
	r.w.t.Logf("%s, Go gets %.3f and Kafka %.3f of the bytes from %s", when, ofGo, ofKafka, r.home.zone)
	if !(least <= min(ofGo, ofKafka) && max(ofGo, ofKafka) <= most) {
		r.w.t.Fatalf("want shares from %v to %v", least, most)
	}
}

// expect waits until both readers have received each wanted payload once, and nothing else. It returns the wait.
func (r *zoneReaders) expect(want []string, limit time.Duration) (waited time.Duration) {
	r.w.t.Helper()
	r.mu.Lock()
	defer r.mu.Unlock()
	for ; min(len(r.fromGo), len(r.fromKafka)) < len(want) && waited < limit; waited += time.Millisecond {
		r.mu.Unlock()
		sleep(time.Millisecond)
		r.mu.Lock()
	}
	for _, got := range [][]string{r.fromGo, r.fromKafka} {
		if !slices.Equal(slices.Sorted(slices.Values(got)), slices.Sorted(slices.Values(want))) {
			r.w.t.Fatalf("after %v, Go has %d records (error %v) and Kafka %d; want exactly the %d published records",
				waited, len(r.fromGo), r.goErr, len(r.fromKafka), len(want))
		}
	}
	return waited
}

// publishNumbered publishes records of 4 KiB to the shards in turn, and appends their payloads to earlier.
func (w *world) publishNumbered(via *machine, stream string, earlier []string, count int) []string {
	shards := via.process.stream(stream).Shards()
	for i := range count {
		payload := fmt.Sprintf("%-4096d", len(earlier))
		if got := via.process.publish(shards[i%len(shards)], singleRecord(payload))[0]; got != model.Appended {
			w.t.Fatalf("a publish ends with %v", got)
		}
		earlier = append(earlier, payload)
	}
	return earlier
}

func TestReadersReceiveTheirBytesFromTheirZone(t *testing.T) {
	runScenario(t, 3, func(w *world, _ *history) {
		w.create("zoned", 6)
		want := w.publishNumbered(w.machines[0], "zoned", nil, 60)
		for _, m := range w.machines {
			func() {
				r := w.startZoneReaders("zoned", m)
				defer r.close()
				r.expect(want, 2*time.Second)
				sleep(time.Second)
				for range 5 {
					want = w.publishNumbered(m, "zoned", want, 6)
					r.expect(want, 10*time.Millisecond) // far below the interval of Raft's heartbeats
				}
				r.expectShares("with a backlog and live records", 0.95, 1)
			}()
		}
		w.eventually("the followers forget their readers", func() bool {
			for _, node := range w.machines[0].process.node.View().NodeStatuses {
				for _, replica := range node.Replicas {
					if replica.HasReaders {
						return false
					}
				}
			}
			return true
		})
	}, withListeners)
}

// pinnedRoles creates the stream "zoned" and keeps its leader in place.
func (w *world) pinnedRoles() (leader, follower *machine, lane uint64) {
	w.create("zoned", 1)
	leader, followers, _ := w.roles("zoned")
	lane = leader.process.shard("zoned", 0).LaneID()
	w.pinLane(lane, leader)
	return leader, followers[0], lane
}

func TestReadersLeaveAnUnhealthyReplicaAndReturn(t *testing.T) {
	runScenario(t, 3, func(w *world, _ *history) {
		leader, home, lane := w.pinnedRoles()
		r := w.startZoneReaders("zoned", home)
		defer r.close()
		var want []string
		expectShares := func(when string, least, most float64) {
			w.t.Helper()
			r.takeShares()
			want = w.publishNumbered(leader, "zoned", want, 20)
			r.expect(want, time.Second)
			r.expectShares(when, least, most)
		}
		expectShares("at first", 0.95, 1)
		for _, fault := range []struct {
			name   string
			inject func() (undo func())
		}{
			{"lag", func() func() { return w.dropRaft(lane, home) }},
			{"partition", func() func() {
				return w.partition(func(from, to *machine) bool { return from == home || to == home })
			}},
			{"stalled catalog", func() func() {
				undo := w.stallCatalog(home)
				config := model.StreamConfig{Tenant: "t", Namespace: "n", Name: "missed", Durable: true}
				w.eventually("a stream is created", func() bool {
					_ = leader.process.catalog.CreateStreamWithParents(leader.process.ctx, config)
					return leader.process.stream("missed") != nil
				})
				sleep(3 * time.Second)
				return undo
			}},
			{"crash", func() func() { return w.kill(home) }},
			{"lag that ends with a snapshot", func() func() {
				undo := w.dropRaft(lane, home)
				return func() {
					w.restartOthers(home) // They forget the entries in their memory.
					undo()
				}
			}},
			{"absence of a zone", func() func() { // The broker then sends the same status as an older build.
				setZone := func(zone string) {
					restart := w.kill(home)
					home.zone = zone
					restart()
					w.awaitStable()
				}
				zone := home.zone
				setZone("")
				return func() { setZone(zone) }
			}},
		} {
			undo := fault.inject()
			want = w.publishNumbered(leader, "zoned", want, 1)
			w.t.Logf("the %s delays a record by %v", fault.name, r.expect(want, 4*time.Second))
			expectShares("during the "+fault.name, 0, 0.05)
			undo()
			w.awaitStable()
			w.eventually("the follower serves reads", func() bool {
				reader := shard.ZoneReader{Shard: leader.process.shard("zoned", 0), Zone: home.zone}
				_, ok := reader.NearerReplica()
				return ok
			})
			sleep(6 * time.Second)
			for range 4 { // An idle Kafka consumer stays where it is, and may have to refresh its list of brokers.
				want = w.publishNumbered(leader, "zoned", want, 1)
				sleep(3 * time.Second)
			}
			expectShares("after the "+fault.name, 0.95, 1)
		}
	}, withListeners)
}

func TestReadersStayOnAFollowerThatLoadsANewShard(t *testing.T) {
	runScenario(t, 3, func(w *world, _ *history) {
		leader, home, _ := w.pinnedRoles()
		r := w.startZoneReaders("zoned", home)
		defer r.close()
		sleep(2 * time.Second)
		var want []string
		for i := range 8 {
			w.create(fmt.Sprint("new", i), 12)
			want = w.publishNumbered(leader, "zoned", want, 3)
			r.expect(want, time.Second)
		}
		r.expectShares("while streams are created", 0.95, 1)
	}, withListeners)
}

// The slow disk delays the follower by much less than the lag that would end its reads.
func TestReadersLeaveADegradedReplica(t *testing.T) {
	runScenario(t, 3, func(w *world, _ *history) {
		leader, home, _ := w.pinnedRoles()
		r := w.startZoneReaders("zoned", home)
		defer r.close()
		var want []string
		publishFor := func(d time.Duration) {
			for range d / (50 * time.Millisecond) {
				want = w.publishNumbered(leader, "zoned", want, 1)
				sleep(50 * time.Millisecond)
			}
		}
		publishFor(2 * time.Second)
		r.expectShares("at first", 0.95, 1)
		home.syncDelay.Store(int64(150 * time.Millisecond))
		publishFor(2 * time.Second)
		r.takeShares()
		publishFor(time.Second)
		r.expect(want, 0)
		r.expectShares("with a slow disk", 0, 0.05)

		c := w.dialKafka()
		defer c.Close()
		metadata, err := kmsg.NewPtrMetadataRequest().RequestWith(leader.process.ctx, c.Broker(int(leader.id)))
		w.must(err)
		isr := metadata.Topics[0].Partitions[0].ISR
		if len(metadata.Brokers) != 2 || len(isr) != 2 || slices.Contains(isr, int32(home.id)) {
			w.t.Errorf("the metadata has the brokers %v and the in-sync replicas %v", metadata.Brokers, isr)
		}
	}, withListeners)
}

func TestZoneReadersFollowLeadersMovesAndDeletions(t *testing.T) {
	runScenario(t, 3, func(w *world, _ *history) {
		leader, home, lane := w.pinnedRoles()
		r := w.startZoneReaders("zoned", home)
		defer r.close()
		other, _ := w.otherLane("zoned")
		w.pinLane(other, leader)
		var want []string
		for _, change := range []func(){
			func() { w.pinLane(lane, home) },
			func() { w.pinLane(lane, leader) },
			func() { w.moveAll(w.machines[0].process.stream("zoned").Shards(), other) },
		} {
			change()
			for range 2 {
				sleep(3 * time.Second)
				want = w.publishNumbered(leader, "zoned", want, 1)
				r.expect(want, 6*time.Second)
			}
			r.takeShares()
			want = w.publishNumbered(leader, "zoned", want, 20)
			r.expect(want, time.Second)
			r.expectShares("after a change", 0.95, 1)
		}
		w.recreate("zoned")
		r.mu.Lock()
		defer r.mu.Unlock()
		if !errors.Is(r.goErr, client.ErrStreamDeleted) {
			w.t.Errorf("the subscription ends with %v", r.goErr)
		}
	}, withListeners)
}

func TestFollowerHidesOpenAndAbortedTransactions(t *testing.T) {
	simulate(t, *firstSeed, func(w *world, _ *history) {
		first := w.machines[0].process
		w.must(first.catalog.FinalizeStandalone(first.ctx, compat.Transactions.Since))
		w.bootstrap(first.m)
		w.join(w.newMachine("b"))
		w.join(w.newMachine("c"))
		w.awaitStable()
		leader, home, _ := w.pinnedRoles()
		r := w.startZoneReaders("zoned", home)
		defer r.close()
		producer := w.dialKafka(kgo.TransactionalID("p"), kgo.DefaultProduceTopic("zoned"))
		defer producer.Close()
		var want []string
		for _, commits := range []kgo.TransactionEndTry{kgo.TryAbort, kgo.TryCommit} {
			payload := strings.Repeat(fmt.Sprint(commits), 100)
			w.must(producer.BeginTransaction())
			w.must(producer.ProduceSync(first.ctx, kgo.StringRecord(payload)).FirstErr())
			later := w.publishNumbered(leader, "zoned", want, 10)
			sleep(time.Second)
			r.expect(want, 0)
			w.must(producer.EndTransaction(first.ctx, commits))
			want = later
			if commits {
				want = append(want, payload)
			}
			r.expect(want, 100*time.Millisecond)
		}
		r.expectShares("with transactions", 0.95, 1)
	}, withListeners)
}

func TestFollowerServesTieredAndCompactedRecords(t *testing.T) {
	runScenario(t, 3, func(w *world, b *history) {
		expectFromFollower := func(stream string, want []string) {
			_, followers, _ := w.roles(stream)
			r := w.startZoneReaders(stream, followers[0])
			defer r.close()
			r.expect(want, 10*time.Second)
			r.expectShares("from "+stream, 0.95, 1)
		}
		tl := b.newTieredLog(trimmedStream, model.Retention{})
		leader, _ := tl.awaitLeader()
		tl.fill(leader, 80)
		tl.awaitOffloaded()
		var want []string
		for offset := range tl.end() {
			want = append(want, tl.payload(offset))
		}
		expectFromFollower(tl.name, want)

		c, ctx := w.dial(leader), leader.process.ctx
		defer c.Close()
		w.must(c.CreateStream(ctx, "compacted", client.StreamOptions{Compact: true, MaxCompactionLag: time.Second}))
		want = make([]string, 20)
		for i := range 3 * len(want) {
			key := i % len(want)
			want[key] = fmt.Sprintf("%-4096d", i)
			_, err := c.Publish(ctx, "compacted", []byte(want[key]), client.Key(fmt.Sprint(key)))
			w.must(err)
		}
		leader, _, _ = w.roles("compacted")
		w.eventually("the stream is compacted", func() bool {
			return leader.process.shard("compacted", 0).Log().Contents().RecordCount == uint64(len(want))
		})
		sleep(time.Second)
		expectFromFollower("compacted", want)
	}, withListeners, withObjectStore(time.Minute))
}

func TestOnlyTheLeaderRejectsAnOffset(t *testing.T) {
	runScenario(t, 3, func(w *world, _ *history) {
		leader, home, _ := w.pinnedRoles()
		versions := kversion.Stable()
		versions.SetMaxKeyVersion(kmsg.Fetch.Int16(), 12) // with topic names
		c, ctx := w.dialKafka(kgo.MaxVersions(versions)), leader.process.ctx
		defer c.Close()
		w.publishNumbered(leader, "zoned", nil, 2)
		w.must(leader.process.shard("zoned", 0).TrimOffCore(ctx, 1, shard.AnyTime))
		sleep(time.Second)
		w.publishNumbered(leader, "zoned", nil, 1)
		notLeader, none := kerr.NotLeaderForPartition, &machine{}
		for _, step := range []struct {
			name       string
			at         *machine
			rack       string
			offset     int64
			err        error
			preferred  *machine
			hasRecords bool
		}{
			{"commit that the follower has yet to learn", home, home.zone, 3, nil, none, false},
			{"valid offset", home, home.zone, 1, nil, none, true},
			{"no rack", home, "", 1, notLeader, none, false},
			{"other rack", home, "elsewhere", 1, notLeader, none, false},
			{"trimmed offset", home, home.zone, 0, notLeader, leader, false},
			{"future offset", home, home.zone, 9, notLeader, leader, false},
			{"repeated rejection", home, home.zone, 9, notLeader, none, false},
			{"future offset on the leader", leader, home.zone, 9, kerr.OffsetOutOfRange, none, false},
			{"rack without a replica", leader, "elsewhere", 1, nil, none, true},
			{"redirect", leader, home.zone, 1, nil, home, false},
			{"return without progress", leader, home.zone, 1, nil, none, true},
		} {
			partition := kmsg.NewFetchRequestTopicPartition()
			partition.FetchOffset, partition.PartitionMaxBytes = step.offset, 1<<20
			request := kmsg.NewPtrFetchRequest()
			request.Rack = step.rack
			request.Topics = []kmsg.FetchRequestTopic{
				{Topic: "zoned", Partitions: []kmsg.FetchRequestTopicPartition{partition}},
			}
			response, err := request.RequestWith(ctx, c.Broker(int(step.at.id)))
			w.must(err)
			got := response.Topics[0].Partitions[0]
			if kerr.ErrorForCode(got.ErrorCode) != step.err || (len(got.RecordBatches) > 0) != step.hasRecords ||
				max(got.PreferredReadReplica, 0) != int32(step.preferred.id) {
				w.t.Errorf("%s: got error %d, replica %d and %d bytes",
					step.name, got.ErrorCode, got.PreferredReadReplica, len(got.RecordBatches))
			}
		}
	}, withListeners)
}

// The two followers are a quorum, so they could commit a record that the leader cannot serve yet.
func TestFollowerDeliversNothingBeforeTheLeader(t *testing.T) {
	runScenario(t, 3, func(w *world, _ *history) {
		leader, home, _ := w.pinnedRoles()
		r := w.startZoneReaders("zoned", home)
		defer r.close()
		sleep(2 * time.Second)
		leader.syncDelay.Store(int64(300 * time.Millisecond))
		leader.process.shard("zoned", 0).AppendOffCore(singleRecord("late"))
		sleep(250 * time.Millisecond)
		leader.syncDelay.Store(0)
		r.expect(nil, 0)
		r.expect([]string{"late"}, 2*time.Second)
	}, withListeners)
}

func TestFollowerDeliversMixedSizesInOrder(t *testing.T) {
	runScenario(t, 3, func(w *world, _ *history) {
		leader, home, _ := w.pinnedRoles()
		c := w.dial(leader)
		defer c.Close()
		var want []string
		publish := func() {
			for _, size := range []int{1, 70 << 10, 0, 1<<20 + 1, 100, 60 << 10, 1<<20 - 1024, 2} {
				payload := strings.Repeat(string(rune('a'+len(want))), size)
				_, err := c.Publish(leader.process.ctx, "zoned", []byte(payload))
				w.must(err)
				want = append(want, payload)
			}
		}
		publish()
		r := w.startZoneReaders("zoned", home)
		defer r.close()
		r.expect(want, 2*time.Second)
		publish()
		r.expect(want, 2*time.Second)
		r.expectShares("with a backlog and live records", 0.95, 1)
		r.mu.Lock()
		defer r.mu.Unlock()
		if !slices.Equal(r.fromGo, want) || !slices.Equal(r.fromKafka, want) {
			w.t.Error("the records are out of order")
		}
	}, withListeners)
}
