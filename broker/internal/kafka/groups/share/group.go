package share

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"hash/fnv"
	"iter"
	"maps"
	"math"
	"slices"
	"time"

	"felix/broker/internal/kafka/groups/consumer"
)

const (
	// MaxMembers limits the members of a group. It is the largest value of Kafka's group.share.max.size.
	MaxMembers = 1000
	// MaxTopics limits the topics to which one member subscribes. Each heartbeat looks up all of them.
	MaxTopics = 1000
	// pendingInterval is the heartbeat interval of a member that waits for one of its topics.
	pendingInterval = time.Second
)

// Approximate memory of the structures, excluding their strings.
const (
	groupOverheadBytes  = 1 << 10 // includes the settings
	memberOverheadBytes = 256
	nameOverheadBytes   = 80 // a topic of the group, or one member's subscription to one topic
)

// A Topic is a stream with a number of its partitions, which are counted from 0.
type Topic struct {
	Name       string
	StreamID   uint64
	ID         consumer.TopicID // not stored, because a restore from a backup changes it
	Partitions int32
}

// Config holds the broker's settings for a group.
type Config struct {
	SessionTimeout    time.Duration // a member without a heartbeat for this long is removed
	HeartbeatInterval time.Duration
	// MaxBytes limits Group.MemoryBytes.
	MaxBytes int64
	// AllowsGrowth reports whether the group may use the given additional bytes of memory.
	AllowsGrowth func(bytes int64) bool
	// Lookup returns the current stream of a name with all its partitions. It must not block.
	Lookup func(name string) (topic Topic, exists bool)
}

// A Group is the membership of one share group.
type Group struct {
	config Config

	epoch    int32 // the highest epoch of any member; it also advances when a member leaves
	members  consumer.MemberTable[*member]
	topics   map[string]Topic
	settings map[string]string // replaced instead of modified

	topicBytes int64           // the approximate memory of topics
	changed    map[string]bool // keys of the records that TakeChanges must write or delete
}

type member struct {
	profile
	epoch          int32
	previousEpoch  int32 // the member still has this epoch if the response with the current epoch was lost
	assignmentHash uint64
	deadline       time.Duration
}

func (m *member) ID() string              { return m.id }
func (m *member) Subscription() []string  { return m.names }
func (m *member) Deadline() time.Duration { return m.deadline }

// A profile holds the fields that a member chooses.
type profile struct {
	id, rackID, clientID, clientHost string
	names                            []string // sorted; replaced instead of modified
}

func (p *profile) MemoryBytes() int64 {
	bytes := memberOverheadBytes + len(p.id) + len(p.rackID) + len(p.clientID) + len(p.clientHost)
	for _, name := range p.names {
		bytes += nameOverheadBytes + len(name)
	}
	return int64(bytes)
}

// New returns an empty group, which has no records.
func New(config Config) *Group {
	return &Group{
		config: config, members: consumer.NewMemberTable[*member](), topics: map[string]Topic{},
		changed: map[string]bool{},
	}
}

// A Heartbeat is the request with which a member joins, stays in and leaves a group. A nil field means that the value
// is the same as in the member's previous heartbeat.
type Heartbeat struct {
	MemberID             string
	MemberEpoch          int32 // consumer.JoinEpoch, consumer.LeaveEpoch or the member's epoch
	ClientID, ClientHost string
	RackID               *string
	Names                []string // the subscribed topics
}

// A Response is the result of a successful heartbeat.
type Response struct {
	MemberEpoch int32
	Interval    time.Duration // time until the next heartbeat; 0 after leaving
	Assignment  []Topic       // sorted by name; nil if the member already knows its assignment
}

func reject(code consumer.Code, format string, args ...any) error {
	return &consumer.Error{Code: code, Message: fmt.Sprintf(format, args...)}
}

// Validate returns a *consumer.Error if the heartbeat is invalid regardless of the group's state.
func (h *Heartbeat) Validate() error {
	const maxBytes = consumer.MaxIDBytes
	isTooLong := func(name string) bool { return len(name) > maxBytes }
	switch {
	case h.MemberID == "" || isTooLong(h.MemberID):
		return reject(consumer.InvalidRequest, "the member ID has %d bytes; use 1 to %d", len(h.MemberID), maxBytes)
	case h.RackID != nil && (*h.RackID == "" || isTooLong(*h.RackID)):
		return reject(consumer.InvalidRequest, "the rack ID has %d bytes; use 1 to %d", len(*h.RackID), maxBytes)
	case h.MemberEpoch < consumer.LeaveEpoch:
		return reject(consumer.InvalidRequest, "member epoch %d is invalid", h.MemberEpoch)
	case h.MemberEpoch == consumer.JoinEpoch && len(h.Names) == 0:
		return reject(consumer.InvalidRequest, "a joining member must subscribe to a topic")
	case len(h.Names) > MaxTopics:
		return reject(consumer.InvalidRequest, "the member subscribes to %d topics; use at most %d",
			len(h.Names), MaxTopics)
	case slices.ContainsFunc(h.Names, isTooLong):
		return reject(consumer.InvalidRequest, "a topic name has more than %d bytes", maxBytes)
	}
	return nil
}

// Heartbeat serves a heartbeat that has passed Validate. The error is a *consumer.Error.
func (g *Group) Heartbeat(now time.Duration, h *Heartbeat) (Response, error) {
	m, err := g.findMember(h)
	if err != nil {
		return Response{}, err
	}
	if h.MemberEpoch == consumer.LeaveEpoch {
		g.evict(m)
		return Response{MemberEpoch: consumer.LeaveEpoch}, nil
	}
	if g.ChangesProfile(h) {
		m, err = g.updateMember(m, h)
		if err != nil {
			return Response{}, err
		}
	}
	g.renewSession(now, m)

	assignment := g.assignmentOf(m)
	if hash := hashAssignment(assignment); hash != m.assignmentHash || h.MemberEpoch == consumer.JoinEpoch {
		g.advanceEpoch()
		m.epoch = g.epoch
		m.previousEpoch = h.MemberEpoch
		m.assignmentHash = hash
		g.changed[kindMember+m.id] = true
	}
	response := Response{MemberEpoch: m.epoch, Interval: g.config.HeartbeatInterval}
	if len(assignment) < len(m.names) {
		response.Interval = min(response.Interval, pendingInterval)
	}
	// Clients repeat their subscription after an error, when they may have missed an assignment.
	if h.MemberEpoch != m.epoch || h.Names != nil {
		response.Assignment = assignment
	}
	return response, nil
}

// findMember returns the member that has sent a heartbeat, or nil for a new member.
func (g *Group) findMember(h *Heartbeat) (*member, error) {
	m := g.members.Get(h.MemberID)
	switch {
	case m == nil && h.MemberEpoch != consumer.JoinEpoch:
		return nil, reject(consumer.UnknownMemberID, "member %q is not in the group; join again", h.MemberID)
	case m == nil && g.members.Len() >= MaxMembers:
		return nil, reject(consumer.GroupMaxSizeReached, "the group has reached its limit of %d members", MaxMembers)
	case h.MemberEpoch <= consumer.JoinEpoch, h.MemberEpoch == m.epoch, h.MemberEpoch == m.previousEpoch:
		return m, nil
	}
	return nil, reject(consumer.FencedMemberEpoch, "member %q sent epoch %d, but its epoch is %d; join again",
		m.id, h.MemberEpoch, m.epoch)
}

// updatedProfile returns the profile of a member after a heartbeat. m is nil for a new member.
func updatedProfile(m *member, h *Heartbeat) (p profile) {
	if m != nil {
		p = m.profile
	}
	p.id = h.MemberID
	p.clientID = h.ClientID[:min(len(h.ClientID), consumer.MaxIDBytes)]
	p.clientHost = h.ClientHost
	if h.RackID != nil {
		p.rackID = *h.RackID
	}
	if h.Names != nil {
		p.names = slices.Compact(slices.Sorted(slices.Values(h.Names)))
	}
	return p
}

// ChangesProfile reports whether h would add a member, or rewrite the stored subscription of a member that stays.
func (g *Group) ChangesProfile(h *Heartbeat) bool {
	m := g.members.Get(h.MemberID)
	if m == nil || h.MemberEpoch == consumer.LeaveEpoch {
		return h.MemberEpoch == consumer.JoinEpoch
	}
	p := updatedProfile(m, h)
	return p.rackID != m.rackID || p.clientID != m.clientID || p.clientHost != m.clientHost ||
		!slices.Equal(p.names, m.names)
}

// updateMember applies the fields of h to m, or adds a member if m is nil.
func (g *Group) updateMember(m *member, h *Heartbeat) (*member, error) {
	updated := updatedProfile(m, h)
	growth := updated.MemoryBytes()
	if m != nil {
		growth -= m.MemoryBytes()
	}
	if err := g.checkGrowth(growth); err != nil {
		return nil, err
	}
	if m == nil {
		m = new(member)
	} else {
		g.members.Remove(m)
	}
	m.profile = updated
	g.members.Add(m)
	g.changed[kindMember+m.id] = true
	return m, nil
}

func (g *Group) checkGrowth(bytes int64) error {
	switch {
	case bytes <= 0:
	case g.MemoryBytes()+bytes > g.config.MaxBytes:
		return reject(consumer.GroupMaxSizeReached, "the group's members and topics would need %d bytes, and the "+
			"limit is %d; use several groups", g.MemoryBytes()+bytes, g.config.MaxBytes)
	case !g.config.AllowsGrowth(bytes):
		return reject(consumer.GroupMaxSizeReached, "the tenant has no memory for %d more bytes of this group; "+
			"delete unused groups or raise the tenant's quota", bytes)
	}
	return nil
}

// evict removes a member and its record.
func (g *Group) evict(m *member) {
	g.members.Remove(m)
	g.advanceEpoch()
	g.changed[kindMember+m.id] = true
	if g.members.Len() == 0 {
		g.members = consumer.NewMemberTable[*member]() // has no deadline
	}
}

func (g *Group) advanceEpoch() {
	g.epoch = g.epoch%math.MaxInt32 + 1
	g.changed[kindHeader] = true
}

func (g *Group) renewSession(now time.Duration, m *member) {
	m.deadline = g.members.WatchDeadline(now + g.config.SessionTimeout)
}

// assignmentOf returns the partitions of a member. The result is not nil.
func (g *Group) assignmentOf(m *member) []Topic {
	assignment := []Topic{}
	for _, name := range m.names {
		if topic, ok := g.currentTopic(name); ok {
			assignment = append(assignment, topic)
		}
	}
	return assignment
}

// currentTopic returns a topic of the group with its ID, unless its stream was deleted.
func (g *Group) currentTopic(name string) (topic Topic, ok bool) {
	added, wasAdded := g.topics[name]
	topic, exists := g.config.Lookup(name)
	topic.Partitions = min(topic.Partitions, added.Partitions)
	return topic, wasAdded && exists && topic.StreamID == added.StreamID
}

func hashAssignment(assignment []Topic) uint64 {
	hash := fnv.New64a()
	for _, topic := range assignment {
		hash.Write(binary.BigEndian.AppendUint32(topic.ID[:], uint32(topic.Partitions)))
	}
	return hash.Sum64()
}

// A PendingTopic is a topic whose native group must be created or verified before a heartbeat.
type PendingTopic struct {
	Topic
	// WasAdded means that the group has all partitions of the topic. The native group then exists, unless a native
	// client has deleted it.
	WasAdded bool
}

// PendingTopics returns the subscribed topics with partitions that the group lacks. For a joining member, it returns
// all subscribed topics that exist. The error is that of Heartbeat for an unknown or fenced member, or a full group.
func (g *Group) PendingTopics(h *Heartbeat) (pending []PendingTopic, err error) {
	m, err := g.findMember(h)
	if err != nil || h.MemberEpoch == consumer.LeaveEpoch {
		return nil, err
	}
	for _, name := range updatedProfile(m, h).names {
		topic, exists := g.config.Lookup(name)
		added := g.topics[name]
		wasAdded := added.StreamID == topic.StreamID && added.Partitions >= topic.Partitions
		if exists && (!wasAdded || h.MemberEpoch == consumer.JoinEpoch) {
			pending = append(pending, PendingTopic{topic, wasAdded})
		}
	}
	return pending, nil
}

// AddTopic records that the native group exists in the partitions of topic. It ignores a report that is older than an
// earlier report. The error is a *consumer.Error.
func (g *Group) AddTopic(topic Topic) error {
	added, wasAdded := g.topics[topic.Name]
	if cmp.Or(cmp.Compare(topic.StreamID, added.StreamID), cmp.Compare(topic.Partitions, added.Partitions)) <= 0 {
		return nil
	}
	if !wasAdded {
		if err := g.checkGrowth(topicBytes(topic.Name)); err != nil {
			return err
		}
		g.topicBytes += topicBytes(topic.Name)
	}
	g.topics[topic.Name] = topic
	g.changed[kindTopic+topic.Name] = true
	g.changed[kindHeader] = true
	return nil
}

func topicBytes(name string) int64 { return int64(nameOverheadBytes + len(name)) }

// RemoveTopic removes the named topic, if the group has it.
func (g *Group) RemoveTopic(name string) {
	if _, wasAdded := g.topics[name]; wasAdded {
		delete(g.topics, name)
		g.topicBytes -= topicBytes(name)
		g.changed[kindTopic+name] = true
	}
}

// RemoveDeletedTopics removes the topics whose streams no longer exist.
func (g *Group) RemoveDeletedTopics() {
	for name := range g.topics {
		if _, ok := g.currentTopic(name); !ok {
			g.RemoveTopic(name)
		}
	}
}

// AddedTopics returns the group's topics whose streams exist, sorted by name.
func (g *Group) AddedTopics() (topics []Topic) {
	for _, name := range slices.Sorted(maps.Keys(g.topics)) {
		if topic, ok := g.currentTopic(name); ok {
			topics = append(topics, topic)
		}
	}
	return topics
}

// TopicNames yields the names of the subscribed topics and of AddedTopics, each once.
func (g *Group) TopicNames() iter.Seq[string] {
	return func(yield func(string) bool) {
		for name := range g.members.Subscribers() {
			if !yield(name) {
				return
			}
		}
		for name := range g.topics {
			if g.members.Subscribers()[name] > 0 {
				continue
			}
			if _, ok := g.currentTopic(name); ok && !yield(name) {
				return
			}
		}
	}
}

// Settings returns the group's settings, which the caller must not modify.
func (g *Group) Settings() map[string]string { return g.settings }

// ChangeSettings sets the given settings, and deletes those with an empty value. The caller has validated them, which
// limits their size.
func (g *Group) ChangeSettings(changes map[string]string) {
	settings := make(map[string]string)
	maps.Copy(settings, g.settings)
	maps.Copy(settings, changes)
	maps.DeleteFunc(settings, func(_, value string) bool { return value == "" })
	if !maps.Equal(settings, g.settings) {
		g.settings = settings
		g.changed[kindHeader] = true
	}
}

// HasLastingState reports whether the group has topics or settings, which do not expire.
func (g *Group) HasLastingState() bool { return len(g.topics) > 0 || len(g.settings) > 0 }

// HasMember reports whether the ID belongs to a member.
func (g *Group) HasMember(id string) bool { return g.members.Get(id) != nil }

// SubscriptionOf returns the topics of a member, or nil if it is unknown. The caller must not modify the result.
func (g *Group) SubscriptionOf(id string) []string {
	if m := g.members.Get(id); m != nil {
		return m.names
	}
	return nil
}

// MemberCount returns the number of members.
func (g *Group) MemberCount() int { return g.members.Len() }

// MemoryBytes returns the approximate memory of the group, in constant time.
func (g *Group) MemoryBytes() int64 {
	return groupOverheadBytes + g.members.MemoryBytes() + g.topicBytes
}

// Shrink releases the memory that the group keeps for removed members and topics.
func (g *Group) Shrink() {
	g.members.Shrink()
	g.topics = maps.Collect(maps.All(g.topics))
	g.changed = maps.Collect(maps.All(g.changed))
}

// NextDeadline returns the time at which the owner must call Expire, or consumer.Never.
func (g *Group) NextDeadline() time.Duration { return g.members.NextDeadline() }

// Expire removes the members that have exceeded the session timeout.
func (g *Group) Expire(now time.Duration) { g.members.Expire(now, g.evict) }

// State returns Kafka's name for the state of the group: Empty or Stable.
func (g *Group) State() string {
	if g.members.Len() == 0 {
		return "Empty"
	}
	return "Stable"
}

// A Description is a snapshot of a group. Its slices must not be modified.
type Description struct {
	State   string
	Epoch   int32
	Topics  []Topic             // as returned by AddedTopics
	Members []MemberDescription // sorted by ID
}

// A MemberDescription is a snapshot of a member, which is assigned all Description.Topics that are in its Names.
type MemberDescription struct {
	ID, RackID, ClientID, ClientHost string
	Epoch                            int32
	Names                            []string
}

// Describe returns a snapshot of the group.
func (g *Group) Describe() Description {
	d := Description{State: g.State(), Epoch: g.epoch, Topics: g.AddedTopics()}
	byID := func(a, b *member) int { return cmp.Compare(a.id, b.id) }
	for _, m := range slices.SortedFunc(g.members.All(), byID) {
		d.Members = append(d.Members, MemberDescription{m.id, m.rackID, m.clientID, m.clientHost, m.epoch, m.names})
	}
	return d
}
