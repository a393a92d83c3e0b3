package swarm

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/kversion"

	"felix/core/pace"
)

// This file has the consumer groups of the Kafka protocol.

// rebalanceErrors lists the errors that a member gets when its group has moved on without it.
var rebalanceErrors = []error{
	kerr.RebalanceInProgress, kerr.IllegalGeneration, kerr.UnknownMemberID, kerr.FencedMemberEpoch, kerr.StaleMemberEpoch,
}

// offsets holds a rising offset for each partition, which starts at 0. It is safe for concurrent use.
type offsets struct {
	mu          sync.Mutex
	byPartition map[int32]int64
}

// raise sets the offset of a partition unless it is higher, and returns its previous value.
func (o *offsets) raise(partition int32, offset int64) (previous int64) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.byPartition == nil {
		o.byPartition = make(map[int32]int64)
	}
	previous = o.byPartition[partition]
	o.byPartition[partition] = max(previous, offset)
	return previous
}

func (o *offsets) snapshot() map[int32]int64 {
	o.mu.Lock()
	defer o.mu.Unlock()
	return maps.Clone(o.byPartition)
}

// A kafkaGroup is a consumer group that is named after its application. Its members commit after each poll.
type kafkaGroup struct {
	*app
	received  *coverage
	protocol  kgo.Opt
	consumed  offsets // follow the records that the members have received
	committed offsets // confirmed by a commit or an OffsetFetch
}

func consumeInClassicGroup(a *app) {
	protocol := kgo.Balancers(pick(a.random, kgo.CooperativeStickyBalancer(), kgo.RangeBalancer()))
	a.newKafkaGroup(a.durableStream(), protocol).run(a.between(1, 3))
}

func consumeInKIP848Group(a *app) {
	a.newKafkaGroup(a.durableStream(), kgo.ServerSideBalancer()).run(a.between(1, 3))
}

func (a *app) newKafkaGroup(s *stream, protocol kgo.Opt) *kafkaGroup {
	return &kafkaGroup{app: a, received: a.newCoverage(s), protocol: protocol}
}

// run runs members until they have received the end markers.
func (g *kafkaGroup) run(count int) {
	ctx, stop := context.WithCancel(g.ctx)
	defer stop()
	var members sync.WaitGroup
	for range count {
		members.Go(func() {
			defer stop()
			g.runSessions(ctx, g.received.hasEndMarkers, func(ctx context.Context) { g.runMember(ctx, time.Hour) })
		})
	}
	members.Wait()
}

// runMember runs a member until ctx ends, the group has the end markers, or lifetime has passed since its first record.
func (g *kafkaGroup) runMember(ctx context.Context, lifetime time.Duration) {
	s := g.received.stream
	var floors offsets // the group's commits at the times when this member was assigned the partitions
	options := append(g.fetchOptions(s), g.protocol,
		kgo.ConsumerGroup(g.name), kgo.DisableAutoCommit(), kgo.BlockRebalanceOnPoll(),
		kgo.SessionTimeout(10*time.Second), kgo.RebalanceTimeout(10*time.Second),
		kgo.HeartbeatInterval(200*time.Millisecond))
	if g.driver != nil {
		// The publishers of a Driver have no budget, so a member with the smallest limits would never catch up.
		options = append(options, kgo.FetchMaxBytes(50<<20), kgo.FetchMaxPartitionBytes(1<<20))
		options = append(options, kgo.ConsumeResetOffset(kgo.NoResetOffset().AtStart()),
			kgo.OnPartitionsAssigned(func(_ context.Context, _ *kgo.Client, assigned map[string][]int32) {
				committed := g.committed.snapshot()
				for _, partition := range assigned[s.name] {
					floors.raise(partition, committed[partition])
				}
			}))
	}
	c := g.newKafkaClient(options...)
	defer c.CloseAllowingRebalance()
	var end time.Time
	for ctx.Err() == nil && !g.received.hasEndMarkers() && (end.IsZero() || time.Now().Before(end)) {
		fetches := g.poll(ctx, c, g.received.receive)
		lowest := floors.snapshot()
		for r := range fetches.RecordsAll() {
			end = cmp.Or(end, time.Now().Add(lifetime))
			if g.driver != nil {
				g.checkTimestamp(s, r)
				g.must("consume", g.checkPosition(r, lowest[r.Partition]))
			}
		}
		g.commit(ctx, c)
		c.AllowRebalance()
	}
}

// checkPosition returns an error if the group has skipped a record, or if a member has started below its floor.
func (g *kafkaGroup) checkPosition(r *kgo.Record, floor int64) error {
	if next := g.consumed.raise(r.Partition, r.Offset+1); r.Offset > next {
		return fmt.Errorf("the group has skipped from offset %d to %d in partition %d", next, r.Offset, r.Partition)
	}
	if r.Offset < floor {
		return fmt.Errorf("the group has returned to offset %d of partition %d after a commit of %d",
			r.Offset, r.Partition, floor)
	}
	return nil
}

// commit commits the positions of a member that have changed since its last successful commit.
func (g *kafkaGroup) commit(ctx context.Context, c *kgo.Client) {
	var last []*kgo.Record
	for topic, positions := range c.UncommittedOffsets() {
		for partition, next := range positions {
			r := &kgo.Record{Topic: topic, Partition: partition, LeaderEpoch: next.Epoch, Offset: next.Offset - 1}
			last = append(last, r)
		}
	}
	if len(last) > 0 && g.checkKafka(ctx, "commit offsets", c.CommitRecords(ctx, last...), rebalanceErrors...) {
		for _, r := range last {
			g.committed.raise(r.Partition, r.Offset+1)
		}
	}
}

// watchOffsets keeps fetching the group's offsets from one broker during the activity, whether or not that broker is
// the coordinator. A deposed coordinator thus gets the chance to return outdated offsets.
func (g *kafkaGroup) watchOffsets(broker *kgo.Broker) {
	for pace.Sleep(g.activity, g.upTo(2*retryPause)) {
		floors := g.committed.snapshot()
		request := kmsg.NewPtrOffsetFetchRequest()
		request.Groups = []kmsg.OffsetFetchRequestGroup{{Group: g.name, MemberEpoch: -1}}
		response, err := request.RequestWith(g.activity, broker)
		if err == nil {
			err = kerr.ErrorForCode(response.Groups[0].ErrorCode)
		}
		if !g.checkKafka(g.activity, "fetch offsets", err) {
			continue
		}
		fetched := make(map[int32]int64)
		for _, topic := range response.Groups[0].Topics {
			for _, p := range topic.Partitions {
				fetched[p.Partition] = p.Offset
			}
		}
		g.must("fetch offsets", g.checkFetched(floors, fetched))
	}
}

// checkFetched checks the result of an OffsetFetch. floors has the committed offsets from before the request.
func (g *kafkaGroup) checkFetched(floors, fetched map[int32]int64) error {
	for partition, floor := range floors {
		if floor > 0 && fetched[partition] < floor {
			return fmt.Errorf("the offset of partition %d went back from %d to %d", partition, floor, fetched[partition])
		}
	}
	consumed := g.consumed.snapshot()
	for partition, offset := range fetched {
		if offset > consumed[partition] {
			return fmt.Errorf("partition %d has the offset %d, which no member has reached", partition, offset)
		}
		g.committed.raise(partition, offset)
	}
	return nil
}

// checkIdleOffset commits an offset whose record exists, for a group without members. The offset must outlast its
// retention, and the coordinator must still accept the leader epoch that Metadata has returned before that pause.
func (s privateStream) checkIdleOffset() {
	const offset = 1
	versions := kversion.Stable() // Later versions need topic IDs.
	versions.SetMaxKeyVersion(kmsg.OffsetCommit.Int16(), 8)
	versions.SetMaxKeyVersion(kmsg.OffsetFetch.Int16(), 7)
	c := s.newKafkaClient(kgo.MaxVersions(versions))
	defer c.Close()
	var epoch int32
	s.retry("get the leader epoch", func() error {
		request := kmsg.MetadataRequest{Topics: []kmsg.MetadataRequestTopic{{Topic: &s.streamName}}}
		response, err := request.RequestWith(s.ctx, c)
		if err != nil {
			return err
		}
		for _, p := range response.Topics[0].Partitions {
			epoch = p.LeaderEpoch
		}
		return kerr.ErrorForCode(response.Topics[0].ErrorCode)
	})
	// A rejected epoch looks like a temporary error, and so shows as a stall.
	commit := func() error {
		request := kmsg.OffsetCommitRequest{Group: s.name, Generation: -1, Topics: []kmsg.OffsetCommitRequestTopic{{
			Topic:      s.streamName,
			Partitions: []kmsg.OffsetCommitRequestTopicPartition{{Offset: offset, LeaderEpoch: epoch}},
		}}}
		response, err := request.RequestWith(s.ctx, c)
		if err != nil {
			return err
		}
		return kerr.ErrorForCode(response.Topics[0].Partitions[0].ErrorCode)
	}
	s.retry("commit with the epoch from Metadata", commit)
	if s.has("short-offset-retention") {
		pace.Sleep(s.ctx, 2500*time.Millisecond) // the retention, and the interval of the expiry
	}
	s.retry("fetch the offset", func() error {
		request := kmsg.OffsetFetchRequest{
			Group: s.name, Topics: []kmsg.OffsetFetchRequestTopic{{Topic: s.streamName, Partitions: []int32{0}}},
		}
		response, err := request.RequestWith(s.ctx, c)
		if err != nil || response.ErrorCode != 0 {
			return cmp.Or(err, kerr.ErrorForCode(response.ErrorCode))
		}
		p := response.Topics[0].Partitions[0]
		if p.ErrorCode == 0 && p.Offset != offset {
			s.failf("the idle group has the offset %d in %s, want %d", p.Offset, s.streamName, offset)
		}
		return kerr.ErrorForCode(p.ErrorCode)
	})
	s.retry("commit with an earlier epoch from Metadata", commit)
}

// deleteKafkaGroups deletes the groups of the Kafka clients. It waits for members that have not left to expire.
func (a *app) deleteKafkaGroups() {
	c := a.newKafkaClient()
	defer c.Close()
	groups := []string{
		"kafka-classic-group", "kafka-848-group", shareFeature, "backups", "continuous-backup", "recreated-topics",
	}
	for _, group := range groups {
		if !a.has(group) {
			continue
		}
		a.await(func() error {
			request := kmsg.NewDeleteGroupsRequest()
			request.Groups = []string{group}
			response, err := request.RequestWith(a.ctx, c)
			if err != nil || response.Groups[0].ErrorCode == kerr.GroupIDNotFound.Code {
				return err
			}
			return kerr.ErrorForCode(response.Groups[0].ErrorCode)
		})
	}
}
