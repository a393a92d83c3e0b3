package workloads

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
	"felix/broker/internal/tests/sim"
	"felix/client"
	"felix/fanout"
	"felix/wal/record"
)

// zoneFetcher starts a client that reads a shard from random machines, each time as a reader in that machine's zone.
func zoneFetcher(b *sim.History, index int) {
	var next record.Offset
	// The client has its own random numbers, so that it does not change the faults of a seed.
	rng := rand.New(rand.NewPCG(b.World.Seed, uint64(index)))
	take := func(batch logread.Batch) (int, bool) {
		for offset, payload := range batch.All {
			if offset != next {
				b.World.T.Errorf("a reader with a zone got offset %d, want %d", offset, next)
			}
			b.ExpectRecord(sim.Position{Stream: "long", Shard: index, Offset: offset}, string(payload))
			next = offset + 1
		}
		return int(batch.Count), true
	}
	b.Clients.Go(func() {
		for !b.Done.Load() && !b.World.T.Failed() {
			sim.Sleep(time.Duration(rng.Int64N(int64(time.Second))))
			p := b.World.RandomProcess(rng)
			if p == nil {
				continue
			}
			source := shard.ZoneReader{Shard: p.Shard("long", index), Zone: p.Machine.Zone}.FetchSource()
			part := &logread.FetchPart{Source: source, From: next, MaxBytes: 1 << 20}
			fetch := logread.NewFetch([]*logread.FetchPart{part})
			if fetch.CollectOffCore(p.Ctx, 1, part.MaxBytes, time.Second) == nil && p.Ctx.Err() == nil {
				if _, isRejected := errors.AsType[*fanout.CursorError](part.Err); isRejected {
					b.World.T.Errorf("%s rejects a reader with a zone: %v", p.Machine.Name, part.Err)
				}
				_ = part.ReadOffCore(part.MaxBytes, nil, take) // After an error, another machine is tried.
			}
			fetch.CloseOffCore()
		}
	})
}

func dialKafka(w *sim.World, options ...kgo.Opt) *kgo.Client {
	c, err := kgo.NewClient(append(options,
		kgo.SeedBrokers(w.Machines[0].ClientAddr(sim.KafkaPort).String()), kgo.Dialer(w.ClientNetwork.DialContext))...)
	w.Must(err)
	return c
}

// zoneReaders is a Go subscriber and a Kafka consumer that read a stream from its start, in the zone of one machine.
type zoneReaders struct {
	w     *sim.World
	home  *sim.Machine
	close func()

	kafkaBytes, kafkaHomeBytes atomic.Int64 // of all responses
	goBytes, goHomeBytes       uint64       // of the brokers' payloads at the last takeShares

	mu                sync.Mutex
	fromGo, fromKafka []string
	goErr             error
}

func (r *zoneReaders) OnBrokerRead(b kgo.BrokerMetadata, _ int16, bytes int, _, _ time.Duration, _ error) {
	r.kafkaBytes.Add(int64(bytes))
	if b.NodeID == int32(r.home.ID) {
		r.kafkaHomeBytes.Add(int64(bytes))
	}
}

func startZoneReaders(w *sim.World, stream string, home *sim.Machine) *zoneReaders {
	r := &zoneReaders{w: w, home: home}
	r.takeShares()
	ctx, cancel := context.WithCancel(context.Background())
	c := w.Dial(home, client.WithZone(home.Zone))
	sub, err := c.Subscribe(ctx, stream, client.FromEarliest())
	w.Must(err)
	consumer := dialKafka(w, kgo.Rack(home.Zone), kgo.ConsumeTopics(stream), kgo.WithHooks(r),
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
	for _, p := range r.w.Running() {
		all += p.Listeners.FLX.Stats().SentBytes
		if p.Machine == r.home {
			home = p.Listeners.FLX.Stats().SentBytes
		}
	}
	ofGo = float64(home-r.goHomeBytes) / float64(all-r.goBytes)
	r.goBytes, r.goHomeBytes = all, home
	return ofGo, float64(r.kafkaHomeBytes.Swap(0)) / float64(r.kafkaBytes.Swap(0))
}

func (r *zoneReaders) expectShares(when string, least, most float64) {
	r.w.T.Helper()
	ofGo, ofKafka := r.takeShares()
	r.w.T.Logf("%s, Go gets %.3f and Kafka %.3f of the bytes from %s", when, ofGo, ofKafka, r.home.Zone)
	if !(least <= min(ofGo, ofKafka) && max(ofGo, ofKafka) <= most) {
		r.w.T.Fatalf("want shares from %v to %v", least, most)
	}
}

// expect waits until both readers have received each wanted payload once, and nothing else. It returns the wait.
func (r *zoneReaders) expect(want []string, limit time.Duration) (waited time.Duration) {
	r.w.T.Helper()
	r.mu.Lock()
	defer r.mu.Unlock()
	for ; min(len(r.fromGo), len(r.fromKafka)) < len(want) && waited < limit; waited += time.Millisecond {
		r.mu.Unlock()
		sim.Sleep(time.Millisecond)
		r.mu.Lock()
	}
	for _, got := range [][]string{r.fromGo, r.fromKafka} {
		if !slices.Equal(slices.Sorted(slices.Values(got)), slices.Sorted(slices.Values(want))) {
			r.w.T.Fatalf("after %v, Go has %d records (error %v) and Kafka %d; want exactly the %d published records",
				waited, len(r.fromGo), r.goErr, len(r.fromKafka), len(want))
		}
	}
	return waited
}

// publishNumbered publishes records of 4 KiB to the shards in turn, and appends their payloads to earlier.
func publishNumbered(w *sim.World, via *sim.Machine, stream string, earlier []string, count int) []string {
	shards := via.Process.Stream(stream).Shards()
	for i := range count {
		payload := fmt.Sprintf("%-4096d", len(earlier))
		if got := via.Process.Publish(shards[i%len(shards)], sim.SingleRecord(payload))[0]; got != model.Appended {
			w.T.Fatalf("a publish ends with %v", got)
		}
		earlier = append(earlier, payload)
	}
	return earlier
}

func TestReadersReceiveTheirBytesFromTheirZone(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, _ *sim.History) {
		w.Create("zoned", 6)
		want := publishNumbered(w, w.Machines[0], "zoned", nil, 60)
		for _, m := range w.Machines {
			func() {
				r := startZoneReaders(w, "zoned", m)
				defer r.close()
				r.expect(want, 2*time.Second)
				sim.Sleep(time.Second)
				for range 5 {
					want = publishNumbered(w, m, "zoned", want, 6)
					r.expect(want, 10*time.Millisecond) // far below the interval of Raft's heartbeats
				}
				r.expectShares("with a backlog and live records", 0.95, 1)
			}()
		}
		w.Eventually("the followers forget their readers", func() bool {
			for _, node := range w.Machines[0].Process.Node.View().NodeStatuses {
				for _, replica := range node.Replicas {
					if replica.HasReaders {
						return false
					}
				}
			}
			return true
		})
	}, sim.WithListeners)
}

func TestReadersLeaveAnUnhealthyReplicaAndReturn(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, _ *sim.History) {
		leader, home, lane := sim.PinnedRoles(w)
		r := startZoneReaders(w, "zoned", home)
		defer r.close()
		var want []string
		expectShares := func(when string, least, most float64) {
			w.T.Helper()
			r.takeShares()
			want = publishNumbered(w, leader, "zoned", want, 20)
			r.expect(want, time.Second)
			r.expectShares(when, least, most)
		}
		expectShares("at first", 0.95, 1)
		for _, fault := range []struct {
			name   string
			inject func() (undo func())
		}{
			{"lag", func() func() { return w.DropRaft(lane, home) }},
			{"partition", func() func() {
				return w.Partition(func(from, to *sim.Machine) bool { return from == home || to == home })
			}},
			{"stalled catalog", func() func() {
				undo := w.StallCatalog(home)
				config := model.StreamConfig{Tenant: "t", Namespace: "n", Name: "missed", Durable: true}
				w.Eventually("a stream is created", func() bool {
					_ = leader.Process.Catalog.CreateStreamWithParents(leader.Process.Ctx, config)
					return leader.Process.Stream("missed") != nil
				})
				sim.Sleep(3 * time.Second)
				return undo
			}},
			{"crash", func() func() { return w.Kill(home) }},
			{"lag that ends with a snapshot", func() func() {
				undo := w.DropRaft(lane, home)
				return func() {
					sim.RestartOthers(w, home) // They forget the entries in their memory.
					undo()
				}
			}},
			{"absence of a zone", func() func() {
				setZone := func(zone string) {
					restart := w.Kill(home)
					home.Zone = zone
					restart()
					w.AwaitStable()
				}
				zone := home.Zone
				setZone("")
				return func() { setZone(zone) }
			}},
		} {
			undo := fault.inject()
			want = publishNumbered(w, leader, "zoned", want, 1)
			w.T.Logf("the %s delays a record by %v", fault.name, r.expect(want, 4*time.Second))
			expectShares("during the "+fault.name, 0, 0.05)
			undo()
			w.AwaitStable()
			w.Eventually("the follower serves reads", func() bool {
				reader := shard.ZoneReader{Shard: leader.Process.Shard("zoned", 0), Zone: home.Zone}
				_, ok := reader.NearerReplica()
				return ok
			})
			sim.Sleep(6 * time.Second)
			for range 4 { // An idle Kafka consumer stays where it is, and may have to refresh its list of brokers.
				want = publishNumbered(w, leader, "zoned", want, 1)
				sim.Sleep(3 * time.Second)
			}
			expectShares("after the "+fault.name, 0.95, 1)
		}
	}, sim.WithListeners)
}

func TestReadersStayOnAFollowerThatLoadsANewShard(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, _ *sim.History) {
		leader, home, _ := sim.PinnedRoles(w)
		r := startZoneReaders(w, "zoned", home)
		defer r.close()
		sim.Sleep(2 * time.Second)
		var want []string
		for i := range 8 {
			w.Create(fmt.Sprint("new", i), 12)
			want = publishNumbered(w, leader, "zoned", want, 3)
			r.expect(want, time.Second)
		}
		r.expectShares("while streams are created", 0.95, 1)
	}, sim.WithListeners)
}

// The slow disk delays the follower by much less than the lag that would end its reads.
func TestReadersLeaveADegradedReplica(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, _ *sim.History) {
		leader, home, _ := sim.PinnedRoles(w)
		r := startZoneReaders(w, "zoned", home)
		defer r.close()
		var want []string
		publishFor := func(d time.Duration) {
			for range d / (50 * time.Millisecond) {
				want = publishNumbered(w, leader, "zoned", want, 1)
				sim.Sleep(50 * time.Millisecond)
			}
		}
		publishFor(2 * time.Second)
		r.expectShares("at first", 0.95, 1)
		home.SyncDelay.Store(int64(150 * time.Millisecond))
		publishFor(2 * time.Second)
		r.takeShares()
		publishFor(time.Second)
		r.expect(want, 0)
		r.expectShares("with a slow disk", 0, 0.05)

		c := dialKafka(w)
		defer c.Close()
		metadata, err := kmsg.NewPtrMetadataRequest().RequestWith(leader.Process.Ctx, c.Broker(int(leader.ID)))
		w.Must(err)
		isr := metadata.Topics[0].Partitions[0].ISR
		if len(metadata.Brokers) != 2 || len(isr) != 2 || slices.Contains(isr, int32(home.ID)) {
			w.T.Errorf("the metadata has the brokers %v and the in-sync replicas %v", metadata.Brokers, isr)
		}
	}, sim.WithListeners)
}

func TestZoneReadersFollowLeadersMovesAndDeletions(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, _ *sim.History) {
		leader, home, lane := sim.PinnedRoles(w)
		r := startZoneReaders(w, "zoned", home)
		defer r.close()
		other, _ := w.OtherLane("zoned")
		w.PinLane(other, leader)
		var want []string
		for _, change := range []func(){
			func() { w.PinLane(lane, home) },
			func() { w.PinLane(lane, leader) },
			func() { sim.MoveAll(w, w.Machines[0].Process.Stream("zoned").Shards(), other) },
		} {
			change()
			for range 2 {
				sim.Sleep(3 * time.Second)
				want = publishNumbered(w, leader, "zoned", want, 1)
				r.expect(want, 6*time.Second)
			}
			r.takeShares()
			want = publishNumbered(w, leader, "zoned", want, 20)
			r.expect(want, time.Second)
			r.expectShares("after a change", 0.95, 1)
		}
		sim.Recreate(w, "zoned")
		r.mu.Lock()
		defer r.mu.Unlock()
		if !errors.Is(r.goErr, client.ErrStreamDeleted) {
			w.T.Errorf("the subscription ends with %v", r.goErr)
		}
	}, sim.WithListeners)
}

func TestFollowerHidesOpenAndAbortedTransactions(t *testing.T) {
	sim.Run(t, *sim.FirstSeed, func(w *sim.World, _ *sim.History) {
		first := w.Machines[0].Process
		w.Bootstrap(first.Machine)
		w.Join(w.NewMachine("b"))
		w.Join(w.NewMachine("c"))
		w.AwaitStable()
		leader, home, _ := sim.PinnedRoles(w)
		r := startZoneReaders(w, "zoned", home)
		defer r.close()
		producer := dialKafka(w, kgo.TransactionalID("p"), kgo.DefaultProduceTopic("zoned"))
		defer producer.Close()
		var want []string
		for _, commits := range []kgo.TransactionEndTry{kgo.TryAbort, kgo.TryCommit} {
			payload := strings.Repeat(fmt.Sprint(commits), 100)
			w.Must(producer.BeginTransaction())
			w.Must(producer.ProduceSync(first.Ctx, kgo.StringRecord(payload)).FirstErr())
			later := publishNumbered(w, leader, "zoned", want, 10)
			sim.Sleep(time.Second)
			r.expect(want, 0)
			w.Must(producer.EndTransaction(first.Ctx, commits))
			want = later
			if commits {
				want = append(want, payload)
			}
			r.expect(want, 100*time.Millisecond)
		}
		r.expectShares("with transactions", 0.95, 1)
	}, sim.WithListeners)
}

func TestFollowerServesTieredAndCompactedRecords(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, b *sim.History) {
		expectFromFollower := func(stream string, want []string) {
			_, followers, _ := w.Roles(stream)
			r := startZoneReaders(w, stream, followers[0])
			defer r.close()
			r.expect(want, 10*time.Second)
			r.expectShares("from "+stream, 0.95, 1)
		}
		tl := newTieredLog(b, trimmedStream, model.Retention{})
		leader, _ := w.AwaitLeader(tl.name)
		tl.fill(leader, 80)
		tl.awaitOffloaded()
		var want []string
		for offset := range tl.end() {
			want = append(want, tl.payload(offset))
		}
		expectFromFollower(tl.name, want)

		c, ctx := w.Dial(leader), leader.Process.Ctx
		defer c.Close()
		w.Must(c.CreateStream(ctx, "compacted", client.StreamOptions{Compact: true, MaxCompactionLag: time.Second}))
		want = make([]string, 20)
		for i := range 3 * len(want) {
			key := i % len(want)
			want[key] = fmt.Sprintf("%-4096d", i)
			_, err := c.Publish(ctx, "compacted", []byte(want[key]), client.Key(fmt.Sprint(key)))
			w.Must(err)
		}
		leader, _, _ = w.Roles("compacted")
		w.Eventually("the stream is compacted", func() bool {
			return leader.Process.Shard("compacted", 0).Log().Contents().RecordCount == uint64(len(want))
		})
		sim.Sleep(time.Second)
		expectFromFollower("compacted", want)
	}, sim.WithListeners, sim.WithObjectStore(time.Minute))
}

func TestOnlyTheLeaderRejectsAnOffset(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, _ *sim.History) {
		leader, home, _ := sim.PinnedRoles(w)
		versions := kversion.Stable()
		versions.SetMaxKeyVersion(kmsg.Fetch.Int16(), 12) // with topic names
		c, ctx := dialKafka(w, kgo.MaxVersions(versions)), leader.Process.Ctx
		defer c.Close()
		publishNumbered(w, leader, "zoned", nil, 2)
		w.Must(leader.Process.Shard("zoned", 0).TrimOffCore(ctx, 1, shard.AnyTime))
		sim.Sleep(time.Second)
		publishNumbered(w, leader, "zoned", nil, 1)
		notLeader, none := kerr.NotLeaderForPartition, &sim.Machine{}
		for _, step := range []struct {
			name       string
			at         *sim.Machine
			rack       string
			offset     int64
			err        error
			preferred  *sim.Machine
			hasRecords bool
		}{
			{"commit that the follower has yet to learn", home, home.Zone, 3, nil, none, false},
			{"valid offset", home, home.Zone, 1, nil, none, true},
			{"no rack", home, "", 1, notLeader, none, false},
			{"other rack", home, "elsewhere", 1, notLeader, none, false},
			{"trimmed offset", home, home.Zone, 0, notLeader, leader, false},
			{"future offset", home, home.Zone, 9, notLeader, leader, false},
			{"repeated rejection", home, home.Zone, 9, notLeader, none, false},
			{"future offset on the leader", leader, home.Zone, 9, kerr.OffsetOutOfRange, none, false},
			{"rack without a replica", leader, "elsewhere", 1, nil, none, true},
			{"redirect", leader, home.Zone, 1, nil, home, false},
			{"return without progress", leader, home.Zone, 1, nil, none, true},
		} {
			partition := kmsg.NewFetchRequestTopicPartition()
			partition.FetchOffset, partition.PartitionMaxBytes = step.offset, 1<<20
			request := kmsg.NewPtrFetchRequest()
			request.Rack = step.rack
			request.Topics = []kmsg.FetchRequestTopic{
				{Topic: "zoned", Partitions: []kmsg.FetchRequestTopicPartition{partition}},
			}
			response, err := request.RequestWith(ctx, c.Broker(int(step.at.ID)))
			w.Must(err)
			got := response.Topics[0].Partitions[0]
			if kerr.ErrorForCode(got.ErrorCode) != step.err || (len(got.RecordBatches) > 0) != step.hasRecords ||
				max(got.PreferredReadReplica, 0) != int32(step.preferred.ID) {
				w.T.Errorf("%s: got error %d, replica %d and %d bytes",
					step.name, got.ErrorCode, got.PreferredReadReplica, len(got.RecordBatches))
			}
		}
	}, sim.WithListeners)
}

// The two followers are a quorum, so they could commit a record that the leader cannot serve yet.
func TestFollowerDeliversNothingBeforeTheLeader(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, _ *sim.History) {
		leader, home, _ := sim.PinnedRoles(w)
		r := startZoneReaders(w, "zoned", home)
		defer r.close()
		sim.Sleep(2 * time.Second)
		leader.SyncDelay.Store(int64(300 * time.Millisecond))
		leader.Process.Shard("zoned", 0).AppendOffCore(sim.SingleRecord("late"))
		sim.Sleep(250 * time.Millisecond)
		leader.SyncDelay.Store(0)
		r.expect(nil, 0)
		r.expect([]string{"late"}, 2*time.Second)
	}, sim.WithListeners)
}

func TestFollowerDeliversMixedSizesInOrder(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, _ *sim.History) {
		leader, home, _ := sim.PinnedRoles(w)
		c := w.Dial(leader)
		defer c.Close()
		var want []string
		publish := func() {
			for _, size := range []int{1, 70 << 10, 0, 1<<20 + 1, 100, 60 << 10, 1<<20 - 1024, 2} {
				payload := strings.Repeat(string(rune('a'+len(want))), size)
				_, err := c.Publish(leader.Process.Ctx, "zoned", []byte(payload))
				w.Must(err)
				want = append(want, payload)
			}
		}
		publish()
		r := startZoneReaders(w, "zoned", home)
		defer r.close()
		r.expect(want, 2*time.Second)
		publish()
		r.expect(want, 2*time.Second)
		r.expectShares("with a backlog and live records", 0.95, 1)
		r.mu.Lock()
		defer r.mu.Unlock()
		if !slices.Equal(r.fromGo, want) || !slices.Equal(r.fromKafka, want) {
			w.T.Error("the records are out of order")
		}
	}, sim.WithListeners)
}
