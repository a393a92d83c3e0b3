package groups

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"iter"
	"maps"
	"slices"
	"time"

	"felix/broker/internal/base/quota"
	"felix/broker/internal/kafka/groups/consumer"
	"felix/broker/internal/shard"
)

// This file connects package consumer to the coordinator.

// The settings of groups that use the consumer protocol.
const (
	// maxHeartbeatInterval is the default of Kafka's group.consumer.heartbeat.interval.ms. The interval is at
	// most a third of the session timeout.
	maxHeartbeatInterval = 5 * time.Second
	// MaxConsumerMembers limits the members of a group, and thereby the time for which a join holds the lock.
	MaxConsumerMembers = 4096
)

// Errors of requests of the consumer protocol, in addition to *consumer.Error.
var (
	ErrClassicGroup = errors.New("the group uses the classic protocol; " +
		"it can change to the consumer protocol only after all its members have stopped")
	// ErrForbiddenSubscription is wrapped together with a *ForbiddenError if the request itself names the topic.
	ErrForbiddenSubscription = errors.New("subscribe to topics")
	ErrCommitWithoutEpoch    = errors.New("a member of the consumer protocol must send its epoch with a commit")
)

// HeartbeatInterval returns the regular interval for members of the consumer protocol and of share groups.
func (s Settings) HeartbeatInterval() time.Duration {
	return min(maxHeartbeatInterval, s.ConsumerSessionTimeout/3)
}

// TopicUUID returns the ID by which Kafka clients know a stream: its incarnation and its stream ID, both in
// big-endian order. A stream that replaces a deleted stream has another ID.
func TopicUUID(stream *shard.Stream) (id [16]byte) {
	binary.BigEndian.PutUint64(id[:], uint64(stream.Incarnation()))
	binary.BigEndian.PutUint64(id[8:], stream.ID)
	return id
}

// A consumerMembership stores each record of its group as an entry.
type consumerMembership struct {
	*consumer.Group
	corruptEntries []string // stored entries that TakeChanges must delete
}

func (g *group) consumerConfig() consumer.Config {
	tenant, namespace := []byte(g.key.Tenant), []byte(g.key.Namespace)
	return consumer.Config{
		SessionTimeout:    g.table.config.ConsumerSessionTimeout,
		HeartbeatInterval: g.table.config.HeartbeatInterval(),
		MaxMembers:        MaxConsumerMembers,
		MaxBytes:          MaxMembershipBytes,
		AllowsGrowth:      g.allowsGrowth,
		Lookup: func(name string) (consumer.Topic, bool) {
			stream := g.table.config.Catalog.Streams.Resolve(tenant, namespace, []byte(name))
			if stream == nil {
				return consumer.Topic{}, false
			}
			return consumer.Topic{Name: name, ID: TopicUUID(stream), Partitions: int32(stream.ShardCount())}, true
		},
	}
}

// restoreConsumerMembership never fails. Corruption can leave a mix of old and new entries, which must not keep
// the other groups of the shard from loading.
func restoreConsumerMembership(g *group, entries map[string][]byte) (membership, error) {
	restored, err := consumer.Restore(g.consumerConfig(), g.now(), entries)
	if err == nil {
		return &consumerMembership{Group: restored}, nil
	}
	g.table.config.Log.Error("cannot restore the members of a Kafka consumer group; they will join again",
		"tenant", g.key.Tenant, "namespace", g.key.Namespace, "group", g.key.DisplayName(), "error", err)
	return &consumerMembership{consumer.New(g.consumerConfig()), slices.Collect(maps.Keys(entries))}, nil
}

func (m *consumerMembership) protocol() Protocol { return Consumer }

func (m *consumerMembership) stateName() string { return m.State() }

func (m *consumerMembership) ProtocolType() string { return "consumer" }

func (m *consumerMembership) Topics() (topics iter.Seq[string], isComplete bool) {
	return m.Group.Topics(), true
}

func (m *consumerMembership) validateCommit(_ time.Duration, sender Sender, commits []Commit) error {
	err := m.CheckCommit(sender.MemberID, sender.Generation, func(yield func(consumer.Partition) bool) {
		for i := range commits {
			if !yield(consumer.Partition{Topic: TopicUUID(commits[i].Stream), Index: commits[i].Index}) {
				return
			}
		}
	})
	if err == nil && sender.PredatesEpochs && m.MemberCount() > 0 {
		return ErrCommitWithoutEpoch
	}
	return err
}

func (m *consumerMembership) validateFetch(sender Sender) error {
	return m.CheckFetch(sender.MemberID, sender.Generation)
}

func (m *consumerMembership) TakeChanges(store func(name string, value []byte)) {
	for _, name := range m.corruptEntries {
		store(name, nil)
	}
	m.corruptEntries = nil
	m.Group.TakeChanges(store)
}

// abandon does nothing, because no request of this protocol waits for other members.
func (m *consumerMembership) abandon(time.Duration) {}

// ConsumerHeartbeat serves a heartbeat that has passed its Validate method, and waits until the group's state
// is committed. It sets h.Matches to the result of matchTopics, which it calls without a lock if the member
// subscribes by regular expression. matchTopics must return only topics that the caller may use.
func (c *Coordinator) ConsumerHeartbeat(
	ctx context.Context, caller Caller, h *consumer.Heartbeat, matchTopics func(regex string) ([]string, error),
) (response consumer.Response, err error) {
	if caller.Name == "" {
		return response, ErrInvalidName
	}
	for _, topic := range h.Names {
		if !caller.MayUse(topic) {
			return response, fmt.Errorf("%w: %w", ErrForbiddenSubscription, &ForbiddenError{topic})
		}
	}
	regex, err := c.regexOf(ctx, caller, h)
	if err == nil && regex != "" {
		h.Matches, err = matchTopics(regex)
	}
	if err != nil {
		return response, err
	}
	a := existing
	if h.MemberEpoch == consumer.JoinEpoch {
		a = creating | paced
	}
	s := selector{protocol: Consumer, memberID: h.MemberID, topics: slices.Concat(h.Names, h.Matches)}
	err = c.withSubgroup(ctx, caller, s, a, func(g *group) (err error) {
		m, isConsumer := g.members.(*consumerMembership)
		if g.isShareGroupInUse() {
			return ErrShareGroup
		}
		if !isConsumer {
			if a == existing || g.members.MemberCount() > 0 {
				return ErrClassicGroup
			}
			m = &consumerMembership{Group: consumer.New(g.consumerConfig())}
		}
		// Other heartbeats must not wait for the write rate, because they keep the session alive.
		if a == existing && g.tenant.GroupWriteDelay(g.now()) > 0 && m.ChangesProfile(h) {
			g.tenant.RecordHit(quota.GroupWriteRate)
			return ErrWriteRate
		}
		response, err = m.Heartbeat(g.now(), h)
		if err == nil && !isConsumer {
			g.setMembership(m)
		}
		return err
	})
	return response, err
}

// regexOf returns the regular expression to which a member subscribes after the heartbeat, or "".
func (c *Coordinator) regexOf(ctx context.Context, caller Caller, h *consumer.Heartbeat) (regex string, err error) {
	switch {
	case h.MemberEpoch >= consumer.JoinEpoch && h.Regex != nil:
		return *h.Regex, nil
	case h.MemberEpoch <= consumer.JoinEpoch:
		return "", nil
	}
	member := selector{protocol: Consumer, memberID: h.MemberID}
	err = c.withSubgroup(ctx, caller, member, existing, func(g *group) error {
		if m, isConsumer := g.members.(*consumerMembership); isConsumer {
			regex = m.Regex(h.MemberID)
		}
		return nil
	})
	return regex, err
}

// DescribeConsumer describes a group of the consumer protocol. It returns ErrClassicGroup or ErrShareGroup for a
// group of another protocol.
func (c *Coordinator) DescribeConsumer(ctx context.Context, caller Caller) (d consumer.Description, err error) {
	if caller.Name == "" {
		return d, ErrInvalidName
	}
	err = c.withSubgroup(ctx, caller, selector{protocol: Consumer}, confirmed, func(g *group) error {
		if err := g.authorizeView(caller); err != nil {
			return err
		}
		m, isConsumer := g.members.(*consumerMembership)
		if g.members.protocol() == Share {
			return ErrShareGroup
		}
		if !isConsumer {
			return ErrClassicGroup
		}
		d = m.Describe()
		return nil
	})
	return d, err
}
