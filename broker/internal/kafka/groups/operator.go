package groups

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"math"
	"slices"

	"felix/broker/internal/base/errcode"
	"felix/broker/internal/base/model"
	"felix/broker/internal/kafka/groups/classic"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/route"
)

// This file lets any broker describe a group and reset its offsets, for the REST API.

// ErrMoved rejects a reset whose expected offsets are outdated.
var ErrMoved = errcode.ErrGroupMoved

// NoOffset stands for a partition without a committed offset.
const NoOffset = -1

// An Overview describes a group with its offsets and assignments.
type Overview struct {
	Protocol string          `json:"protocol"` // see Protocol.String
	State    string          `json:"state"`
	Members  []Member        `json:"members,omitzero"`
	Topics   []TopicOverview `json:"topics,omitzero"` // sorted by name
}

// A Member identifies a member of a group of any protocol.
type Member struct {
	ID         string `json:"id"`
	InstanceID string `json:"instance_id,omitzero"`
	ClientID   string `json:"client_id,omitzero"`
	Host       string `json:"host,omitzero"`
}

// A TopicOverview describes a group on an existing topic. The keys of its maps are partitions.
type TopicOverview struct {
	Name     string            `json:"name"`
	StreamID uint64            `json:"stream_id"`
	Offsets  map[uint32]uint64 `json:"offsets,omitzero"`
	Owners   map[uint32]int    `json:"owners,omitzero"` // indexes into Overview.Members
}

// An OffsetReset replaces the committed offset of one partition.
type OffsetReset struct {
	Partition int32 `json:"partition"`
	// Expected, unless it is nil, is the offset that the group must have, or NoOffset. The group may also be at Offset
	// already, so that a call can be repeated.
	Expected *int64 `json:"expected,omitzero"`
	Offset   int64  `json:"offset"`
}

// An operatorRequest takes Inspect or Reset to the coordinator. Only Reset sets the last three fields.
type operatorRequest struct {
	Tenant    string        `json:"tenant"`
	Namespace string        `json:"namespace"`
	Group     []byte        `json:"group"`
	Topic     string        `json:"topic,omitzero"`
	StreamID  uint64        `json:"stream_id,omitzero"`
	Resets    []OffsetReset `json:"resets,omitzero"`
}

type operatorMethod = route.Method[operatorRequest, Overview]

var (
	inspectCall = operatorMethod{Name: "inspect_kafka_group"}
	resetCall   = operatorMethod{Name: "reset_kafka_offsets"}
)

func init() {
	handleOperatorCall(&inspectCall, (*Coordinator).serveInspect)
	handleOperatorCall(&resetCall, (*Coordinator).serveReset)
}

func handleOperatorCall(
	m *operatorMethod, serve func(*Coordinator, context.Context, *operatorRequest) (Overview, error),
) {
	shard.Handle(m, func(ctx context.Context, s *shard.Shard, q operatorRequest) (r Overview, err error) {
		err = serveCall(s, func(c *Coordinator) (err error) {
			r, err = serve(c, ctx, &q)
			return err
		})
		return r, err
	})
}

// caller returns a caller with all permissions. The broker that has sent q has authorized it.
func (q *operatorRequest) caller() Caller {
	return Caller{Key: Key{q.Tenant, q.Namespace, string(q.Group)}, MayUse: func(string) bool { return true }}
}

// callCoordinator sends q to the coordinator of a group, which may be this broker.
func (c *Coordinator) callCoordinator(
	ctx context.Context, m *operatorMethod, key Key, q operatorRequest,
) (Overview, error) {
	if !c.HasStorage() || len(key.Name) > MaxNameBytes {
		return Overview{}, ErrNotFound
	}
	s, err := c.Locate(ctx, key)
	if err != nil {
		return Overview{}, err
	}
	q.Tenant, q.Namespace, q.Group = key.Tenant, key.Namespace, []byte(key.Name)
	overview, err := m.Call(ctx, s.Target(), q)
	rejection := errcode.Match(err, ErrNotFound, ErrNotEmpty, ErrMoved, ErrQuotaReached, ErrWriteRate)
	return overview, cmp.Or(rejection, err)
}

// Inspect describes a group that any broker coordinates. It blocks until a quorum has confirmed the coordinator. The
// caller must authorize each topic of the result. It returns ErrNotFound for a share group.
func (c *Coordinator) Inspect(ctx context.Context, key Key) (Overview, error) {
	return c.callCoordinator(ctx, &inspectCall, key, operatorRequest{})
}

// Reset replaces offsets of a group that any broker coordinates, and waits until they are committed. The caller must be
// authorized for the stream, and name each partition at most once. Reset changes nothing if it returns
// ErrNotEmpty, ErrMoved, ErrQuotaReached or ErrWriteRate. The same holds for ErrNotFound, which
// it also returns if the group has no offset for the stream.
func (c *Coordinator) Reset(ctx context.Context, key Key, stream *shard.Stream, resets []OffsetReset) error {
	q := operatorRequest{Topic: stream.Config.Name, StreamID: stream.ID, Resets: resets}
	_, err := c.callCoordinator(ctx, &resetCall, key, q)
	return err
}

func (c *Coordinator) serveInspect(ctx context.Context, q *operatorRequest) (Overview, error) {
	b := overviewBuilder{config: &c.config, request: q, topics: map[string]*TopicOverview{}}
	var subscribed []string
	var offsets []PartitionOffset
	var addMembers []func() // runs without the lock, because a group may have MaxMembershipBytes of assignments
	err := c.withGroup(ctx, q.caller(), confirmed, func(g *group) error {
		memberships := g.consumerMemberships()
		if len(memberships) == 0 {
			return ErrNotFound // A share group has no offsets here, and operators see it as a native group.
		}
		b.Protocol, b.State = memberships[0].protocol().String(), memberships[0].stateName()
		subscribed, offsets = topicsOf(memberships), g.offsets(nil)
		for _, m := range memberships {
			addMembers = append(addMembers, b.snapshotMembers(m))
		}
		return nil
	})
	if err != nil {
		return Overview{}, err
	}
	for _, name := range subscribed {
		b.topic(name)
	}
	for _, o := range offsets {
		// Clients treat a negative offset as absent.
		if t := b.topic(o.Stream.Config.Name); t != nil && t.StreamID == o.Stream.ID && o.Offset >= 0 {
			t.Offsets[uint32(o.Index)] = uint64(o.Offset)
		}
	}
	for _, add := range addMembers {
		add()
	}
	for _, name := range slices.Sorted(maps.Keys(b.topics)) {
		b.Topics = append(b.Topics, *b.topics[name])
	}
	return b.Overview, nil
}

// An overviewBuilder collects the topics of an Overview.
type overviewBuilder struct {
	Overview
	config  *Config
	request *operatorRequest
	topics  map[string]*TopicOverview
}

// topic returns the entry of a topic, which it adds if necessary. It returns nil if the topic does not exist.
func (b *overviewBuilder) topic(name string) *TopicOverview {
	if b.topics[name] == nil {
		stream := b.config.Catalog.Streams.Resolve([]byte(b.request.Tenant), []byte(b.request.Namespace), []byte(name))
		if stream == nil {
			return nil
		}
		b.topics[name] = &TopicOverview{name, stream.ID, map[uint32]uint64{}, map[uint32]int{}}
	}
	return b.topics[name]
}

// assign makes the last member the owner of a partition.
func (b *overviewBuilder) assign(topic string, partition int32) {
	if t := b.topic(topic); t != nil && partition >= 0 && partition < model.MaxShards {
		t.Owners[uint32(partition)] = len(b.Members) - 1
	}
}

// snapshotMembers must be called with the table locked. It returns a function that adds the members and their
// partitions to b, and needs no lock.
func (b *overviewBuilder) snapshotMembers(members membership) (add func()) {
	switch m := members.(type) {
	case classicMembership:
		d := m.Describe()
		return func() {
			for _, member := range d.Members {
				b.Members = append(b.Members, Member{member.MemberID, member.InstanceID, member.ClientID, member.ClientHost})
				if d.ProtocolType != classic.ConsumerProtocolType {
					continue // the assignments have another format
				}
				for topic, partition := range classic.AssignedPartitions(member.Assignment) {
					b.assign(topic, partition)
				}
			}
		}
	case *consumerMembership:
		d := m.Describe()
		return func() {
			for _, member := range d.Members {
				b.Members = append(b.Members, Member{member.ID, member.InstanceID, member.ClientID, member.ClientHost})
				for _, p := range member.Assigned {
					b.assign(d.Topics[p.Topic], p.Index)
				}
			}
		}
	}
	panic(fmt.Sprintf("BUG: groups: unknown membership %T", members))
}

func (c *Coordinator) serveReset(ctx context.Context, q *operatorRequest) (Overview, error) {
	caller := q.caller()
	for _, r := range q.Resets {
		if r.Partition < 0 || r.Partition >= model.MaxShards || r.Offset < 0 {
			return Overview{}, fmt.Errorf("reset partition %d to offset %d: out of range", r.Partition, r.Offset)
		}
	}
	if err := c.probeLog(ctx, caller.Key); err != nil {
		return Overview{}, err
	}
	return Overview{}, c.withGroup(ctx, caller, existing|paced, func(g *group) error { return g.reset(q) })
}

// reset applies all resets of q, or none.
func (g *group) reset(q *operatorRequest) error {
	if slices.ContainsFunc(g.consumerMemberships(), func(m membership) bool { return m.MemberCount() > 0 }) {
		return ErrNotEmpty
	}
	topic := g.topics[q.Topic]
	if topic == nil || topic.id.streamID != q.StreamID {
		return ErrNotFound
	}
	stream := g.streamOf(topic.id)
	if stream == nil {
		return ErrNotFound
	}
	var growth int64
	for _, r := range q.Resets {
		current := int64(NoOffset)
		if stored, exists := topic.partitions[r.Partition]; exists {
			current = max(stored.Offset, NoOffset)
		}
		if r.Expected != nil && current != *r.Expected && current != r.Offset {
			return ErrMoved
		}
		growth += g.growthOf(topic.id, r.Partition, "")
	}
	if growth > 0 && !g.allowsGrowth(growth) {
		return ErrQuotaReached
	}
	nowMillis := g.table.config.Now().UnixMilli()
	for _, r := range q.Resets {
		position := Position{Offset: r.Offset, LeaderEpoch: -1}
		g.storeOffset(topic.id, r.Partition, storedOffset{position, nowMillis, stream.Incarnation()})
		g.supersedePending(topic.id, r.Partition, math.MaxUint64)
	}
	return nil
}
