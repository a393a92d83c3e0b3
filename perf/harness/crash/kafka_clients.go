package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/perf/harness/internal/scenario"
	"felix/perf/load"
)

const (
	classicGroup  = "classic"
	consumerGroup = "kip-848"
	// kafkaProgressTimeout exceeds the session timeout of the consumer protocol, which is 45 s.
	kafkaProgressTimeout = 90 * time.Second
	// maxBurstRecords is the largest number of records that a producer sends to a partition at once.
	maxBurstRecords = 24
)

var kafkaCodecs = []kgo.CompressionCodec{
	kgo.NoCompression(), kgo.ZstdCompression(), kgo.SnappyCompression(), kgo.Lz4Compression(), kgo.GzipCompression(),
}

// chooseKafkaAddrs returns n free loopback addresses that are not in reserved.
func chooseKafkaAddrs(n int, reserved []string) (addrs []string, err error) {
	for len(addrs) < n {
		l, err := load.ListenLowPort()
		if err != nil {
			return nil, err
		}
		defer l.Close()
		if addr := l.Addr().String(); !slices.Contains(reserved, addr) {
			addrs = append(addrs, addr)
		}
	}
	return addrs, nil
}

// kafkaEnv returns the environment that gives a broker a Kafka listener without TLS.
func kafkaEnv(addr string) []string {
	return []string{"FELIX_KAFKA_LISTEN=" + addr, "FELIX_KAFKA_TLS=false"}
}

// A kafkaLoad runs Kafka producers and consumer groups, and reports their results to an oracle.
type kafkaLoad struct {
	addrs  []string
	oracle *kafkaOracle
	admin  *kgo.Client

	ctx           context.Context // of all clients
	cancel        context.CancelFunc
	tasks         sync.WaitGroup
	stopProducers atomic.Bool
	producers     sync.WaitGroup
	producerCount atomic.Int32
	memberCount   atomic.Int32
}

// createKafkaTopic creates the topic through the broker at addr.
func createKafkaTopic(ctx context.Context, addr string) error {
	c, err := kgo.NewClient(kgo.SeedBrokers(addr))
	if err != nil {
		return err
	}
	defer c.Close()
	created, err := (&kmsg.CreateTopicsRequest{Topics: []kmsg.CreateTopicsRequestTopic{
		{Topic: kafkaTopic, NumPartitions: kafkaPartitions, ReplicationFactor: -1},
	}}).RequestWith(ctx, c)
	if err == nil {
		err = kerr.ErrorForCode(created.Topics[0].ErrorCode)
	}
	if err != nil {
		return fmt.Errorf("create the topic %s: %w", kafkaTopic, err)
	}
	return nil
}

// startKafkaLoad starts the clients of the topic. They run until ctx ends or close is called.
func startKafkaLoad(ctx context.Context, addrs []string) *kafkaLoad {
	w := &kafkaLoad{addrs: addrs, oracle: newKafkaOracle(classicGroup, consumerGroup)}
	w.ctx, w.cancel = context.WithCancel(ctx)
	w.admin = w.newClient("admin")
	isProducing := func() bool { return !w.stopProducers.Load() && w.ctx.Err() == nil }
	for range 2 {
		w.producers.Go(func() { w.produce(isProducing) })
		w.producers.Go(func() { // producers that end after a few bursts
			for isProducing() {
				w.produce(func() bool { return rand.N(4) > 0 })
				<-time.After(rand.N(50 * time.Millisecond))
			}
		})
	}
	for _, group := range []string{classicGroup, consumerGroup} {
		for range 2 {
			w.tasks.Go(func() { w.consume(group, time.Hour) })
		}
		w.tasks.Go(func() { // members that come and go
			for scenario.Sleep(w.ctx, rand.N(2*time.Second)) {
				w.consume(group, rand.N(2*time.Second))
			}
		})
		for _, broker := range w.admin.SeedBrokers() {
			w.tasks.Go(func() { w.watchOffsets(group, broker) })
		}
	}
	return w
}

// kafkaLogOptions returns the options that -kafka-log adds to the client with the given name.
func kafkaLogOptions(name string) []kgo.Opt {
	if !*logKafkaClients {
		return nil
	}
	prefix := func() string { return time.Now().Format("15:04:05.000 ") + name + " " }
	logger := kgo.BasicLogger(os.Stderr, kgo.LogLevelInfo, prefix)
	return []kgo.Opt{kgo.WithLogger(logger), kgo.WithHooks(metadataLog{logger})}
}

// A metadataLog logs each attempt of a Metadata request, because a producer pauses until one succeeds.
type metadataLog struct{ logger kgo.Logger }

// OnBrokerE2E implements kgo.HookBrokerE2E.
func (l metadataLog) OnBrokerE2E(broker kgo.BrokerMetadata, key int16, result kgo.BrokerE2E) {
	if key == kmsg.Metadata.Int16() {
		l.logger.Log(kgo.LogLevelInfo, "Metadata request", "broker", broker.NodeID, "err", result.Err())
	}
}

// newClient returns a client that detects failures and retries much sooner than by default.
func (w *kafkaLoad) newClient(name string, options ...kgo.Opt) *kgo.Client {
	options = append(options, kafkaLogOptions(name)...)
	c, err := kgo.NewClient(append(options,
		kgo.WithContext(w.ctx), kgo.SeedBrokers(w.addrs...), kgo.ClientID(name), kgo.AlwaysRetryEOF(),
		kgo.MetadataMinAge(100*time.Millisecond), kgo.MetadataMaxAge(2*time.Second),
		kgo.RequestTimeoutOverhead(2*time.Second),
		kgo.RetryBackoffFn(func(int) time.Duration { return 20*time.Millisecond + rand.N(100*time.Millisecond) }),
	)...)
	if err != nil {
		panic("BUG: invalid options of a Kafka client: " + err.Error())
	}
	return c
}

// produce runs one idempotent producer. It sends bursts of records while shouldContinue returns true, and then
// waits for their results.
func (w *kafkaLoad) produce(shouldContinue func() bool) {
	producer := w.producerCount.Add(1)
	c := w.newClient(fmt.Sprint("producer-", producer),
		kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.StopProducerOnDataLossDetected(),
		kgo.ProducerBatchCompression(kafkaCodecs[int(producer)%len(kafkaCodecs)]),
		// A burst fills several batches, which are then in flight together.
		kgo.ProducerLinger(0), kgo.ProducerBatchMaxBytes(1024), kgo.MaxBufferedRecords(512),
		kgo.ProduceRequestTimeout(time.Second))
	defer c.Close()
	var nextNumbers [kafkaPartitions]int32
	for ; shouldContinue(); <-time.After(rand.N(40 * time.Millisecond)) {
		partition := rand.Int32N(kafkaPartitions)
		for range 1 + rand.N(maxBurstRecords) {
			c.Produce(w.ctx, kafkaRecordID{producer, partition, nextNumbers[partition]}.record(), w.oracle.onProduced)
			nextNumbers[partition]++
		}
	}
	_ = c.Flush(w.ctx) // it fails only after the load was cancelled
}

// consume runs one member of a group, which commits after every poll. The member leaves once lifetime has passed
// since its first record.
func (w *kafkaLoad) consume(group string, lifetime time.Duration) {
	var floors [kafkaPartitions]atomic.Int64
	options := []kgo.Opt{
		kgo.ConsumerGroup(group), kgo.ConsumeTopics(kafkaTopic), kgo.ConsumeResetOffset(kgo.NoResetOffset().AtStart()),
		kgo.DisableAutoCommit(), kgo.BlockRebalanceOnPoll(), kgo.FetchMaxWait(200 * time.Millisecond),
		kgo.SessionTimeout(6 * time.Second), kgo.HeartbeatInterval(200 * time.Millisecond),
		kgo.RebalanceTimeout(10 * time.Second),
		kgo.OnPartitionsAssigned(func(_ context.Context, _ *kgo.Client, assigned map[string][]int32) {
			committed := w.oracle.committedOffsets(group)
			for _, partition := range assigned[kafkaTopic] {
				floors[partition].Store(committed[partition])
			}
		}),
	}
	if group == consumerGroup {
		options = append(options, kgo.ServerSideBalancer())
	}
	c := w.newClient(fmt.Sprint(group, "-member-", w.memberCount.Add(1)), options...)
	defer w.leave(c, group)
	var end time.Time
	for (end.IsZero() || time.Now().Before(end)) && scenario.Sleep(w.ctx, rand.N(40*time.Millisecond)) {
		ctx, cancel := context.WithTimeout(w.ctx, time.Second)
		fetches := c.PollFetches(ctx)
		cancel()
		fetches.EachError(func(_ string, _ int32, err error) {
			if !errors.Is(err, ctx.Err()) {
				w.oracle.onError("poll in group "+group, err)
			}
		})
		for r := range fetches.RecordsAll() {
			end = cmp.Or(end, time.Now().Add(lifetime))
			w.oracle.onConsumed(group, r, floors[r.Partition].Load())
		}
		w.commit(c, group)
		c.AllowRebalance()
	}
}

// leave closes a member. franz-go gives up leaving while the coordinator is down, and the member's partitions then
// pause until its session ends. The consumer protocol has a long session, so leave repeats its request.
func (w *kafkaLoad) leave(c *kgo.Client, group string) {
	request := kmsg.NewPtrConsumerGroupHeartbeatRequest()
	request.Group = group
	request.MemberID, _ = c.GroupMetadata()
	request.MemberEpoch = -1
	c.CloseAllowingRebalance()
	for group == consumerGroup && scenario.Sleep(w.ctx, pollInterval) {
		response, err := request.RequestWith(w.ctx, w.admin)
		if err == nil && !kerr.IsRetriable(kerr.ErrorForCode(response.ErrorCode)) {
			return
		}
	}
}

// commit commits the positions of a member that have changed since its last successful commit.
func (w *kafkaLoad) commit(c *kgo.Client, group string) {
	positions := c.UncommittedOffsets()[kafkaTopic]
	if len(positions) == 0 {
		return
	}
	var lastRecords []*kgo.Record
	for partition, next := range positions {
		lastRecords = append(lastRecords,
			&kgo.Record{Topic: kafkaTopic, Partition: partition, LeaderEpoch: next.Epoch, Offset: next.Offset - 1})
	}
	if err := c.CommitRecords(w.ctx, lastRecords...); err != nil {
		w.oracle.onError("commit in group "+group, err)
	} else {
		w.oracle.onCommitted(group, lastRecords)
	}
}

// watchOffsets keeps fetching a group's offsets from one broker, whether or not that broker is the coordinator. A
// deposed coordinator thus gets the chance to return outdated offsets.
func (w *kafkaLoad) watchOffsets(group string, broker *kgo.Broker) {
	for scenario.Sleep(w.ctx, rand.N(2*pollInterval)) {
		floors := w.oracle.committedOffsets(group)
		request := kmsg.NewPtrOffsetFetchRequest()
		request.Groups = []kmsg.OffsetFetchRequestGroup{{Group: group, MemberEpoch: -1}}
		response, err := request.RequestWith(w.ctx, broker)
		if err == nil {
			err = kerr.ErrorForCode(response.Groups[0].ErrorCode)
		}
		if err != nil {
			w.oracle.onError("fetch the offsets of group "+group, err)
			continue
		}
		var fetched kafkaOffsets
		for partition := range fetched {
			fetched[partition] = noOffset
		}
		for _, topic := range response.Groups[0].Topics {
			for _, p := range topic.Partitions {
				fetched[p.Partition] = p.Offset
			}
		}
		w.oracle.onOffsetsFetched(group, floors, fetched)
	}
}

// awaitProgress blocks until both groups have committed a new record in every partition. It returns the oracle's
// first violation, or an error after kafkaProgressTimeout.
func (w *kafkaLoad) awaitProgress(ctx context.Context) error {
	targets := w.oracle.ackedOffsets()
	for partition := range targets {
		targets[partition]++
	}
	return w.awaitCommits(ctx, targets)
}

func (w *kafkaLoad) awaitCommits(ctx context.Context, targets kafkaOffsets) error {
	ctx, cancel := context.WithTimeout(ctx, kafkaProgressTimeout)
	defer cancel()
	for {
		lag := w.oracle.describeLag(targets)
		if ctx.Err() != nil {
			return fmt.Errorf("wait for the Kafka groups: %w\n%s", ctx.Err(), lag)
		}
		if err := w.oracle.err(); err != nil || lag == "" {
			return err
		}
		<-time.After(10 * time.Millisecond)
	}
}

// check stops the producers, waits until the groups have committed every record, and reads the topic back. It
// returns a summary of the work, and the first violation.
func (w *kafkaLoad) check(ctx context.Context) (summary string, err error) {
	defer context.AfterFunc(ctx, w.cancel)()
	w.stopProducers.Store(true)
	w.producers.Wait()
	if err := w.awaitCommits(ctx, w.oracle.ackedOffsets()); err != nil {
		return "", err
	}
	// franz-go silently falls back to the classic protocol, and this request fails for a classic group.
	described, err := (&kmsg.ConsumerGroupDescribeRequest{Groups: []string{consumerGroup}}).RequestWith(ctx, w.admin)
	if err == nil {
		err = kerr.ErrorForCode(described.Groups[0].ErrorCode)
	}
	if err != nil {
		return "", fmt.Errorf("describe the group %s: %w", consumerGroup, err)
	}
	for partition := range int32(kafkaPartitions) {
		records, err := w.readPartition(ctx, partition)
		if err != nil {
			return "", fmt.Errorf("read partition %d: %w", partition, err)
		}
		w.oracle.checkLog(partition, records)
	}
	summary = fmt.Sprintf("Kafka: %d producers, %d members, %s",
		w.producerCount.Load(), w.memberCount.Load(), w.oracle.summary())
	return summary, w.oracle.err()
}

// readPartition returns all records of a partition, which must not be empty.
func (w *kafkaLoad) readPartition(ctx context.Context, partition int32) (records []*kgo.Record, err error) {
	c := w.newClient("reader", kgo.ConsumeResetOffset(kgo.NoResetOffset()),
		kgo.ConsumePartitions(map[string]map[int32]kgo.Offset{kafkaTopic: {partition: kgo.NewOffset().At(0)}}))
	defer c.Close()
	for end := int64(0); len(records) == 0 || records[len(records)-1].Offset+1 < end; {
		fetches := c.PollFetches(ctx)
		if err := fetches.Err(); err != nil {
			return nil, err
		}
		fetches.EachPartition(func(p kgo.FetchTopicPartition) { end = max(end, p.HighWatermark) })
		records = append(records, fetches.Records()...)
	}
	return records, nil
}

// close stops all clients and waits for them.
func (w *kafkaLoad) close() {
	w.cancel()
	w.producers.Wait()
	w.tasks.Wait()
	w.admin.Close()
}
