package consumer

import (
	"cmp"
	"iter"
	"maps"
	"math"
	"slices"
	"time"
)

// Approximate memory of the structures, excluding their strings.
const (
	groupOverheadBytes        = 1 << 10
	memberOverheadBytes       = 512 + MaxIDBytes // includes the member ID
	subscriptionOverheadBytes = 48               // one member's subscription to one topic
	topicOverheadBytes        = 160
	partitionOverheadBytes    = 96
)

// Heartbeat intervals during a rebalance. The interval grows with the group, so that the group
// sends at most 500 heartbeats per second.
const (
	minRebalanceInterval       = 100 * time.Millisecond
	rebalanceIntervalPerMember = 2 * time.Millisecond
)

// initialEpoch is the epoch of a new group. It is above JoinEpoch, so that a member has a valid
// epoch even before the first assignment.
const initialEpoch = 1

// Config holds the settings of a group.
type Config struct {
	SessionTimeout    time.Duration // a member without a heartbeat for this long is removed
	HeartbeatInterval time.Duration // the interval outside of rebalances
	MaxMembers        int
	// MaxBytes limits the growth of Group.MemoryBytes through new members and subscriptions. It thereby
	// limits the cost of an assignment and the size of the records.
	MaxBytes int64
	// AllowsGrowth reports whether the group may use the given additional bytes of memory.
	AllowsGrowth func(bytes int64) bool
	// Lookup returns the current metadata of a topic. It must not block.
	Lookup func(name string) (topic Topic, exists bool)
}

// A Group is the membership of one consumer group. It is not safe for concurrent use.
type Group struct {
	config Config

	// Replicated state.
	epoch           int32 // advances whenever the input of the assignor changes
	assignmentEpoch int32 // the group epoch for which the target assignment was computed
	members         MemberTable[*member]
	topicsHash      uint64 // hash of the topic metadata of the group epoch

	// Indexes of the replicated state.
	instances map[string]*member // static members by instance ID
	held      map[Partition]bool // partitions that are assigned to a member or being revoked

	topics         map[string]Topic // the subscribed topics that existed at the last lookup
	partitionCount int64            // sum over topics

	settledAt      time.Duration // end of the short heartbeat intervals after an assignment
	nextAssignment time.Duration // earliest time of the next assignment
	nextLookup     time.Duration // earliest time of the next lookup of unchanged subscriptions

	// The records that TakeChanges must write or delete. The maps are keyed by member ID.
	headerChanged      bool
	changedProfiles    map[string]bool
	changedAssignments map[string]bool
}

// New returns an empty group.
func New(config Config) *Group {
	return &Group{
		config:             config,
		epoch:              initialEpoch,
		assignmentEpoch:    initialEpoch,
		members:            NewMemberTable[*member](),
		topics:             map[string]Topic{},
		instances:          map[string]*member{},
		held:               map[Partition]bool{},
		headerChanged:      true,
		changedProfiles:    map[string]bool{},
		changedAssignments: map[string]bool{},
	}
}

// MemberCount returns the number of members, including static members that are away.
func (g *Group) MemberCount() int { return g.members.Len() }

// Regex returns the regular expression to which a member subscribes, or "" if there is none.
func (g *Group) Regex(memberID string) string {
	if m := g.members.Get(memberID); m != nil {
		return m.regex
	}
	return ""
}

// HasMember reports whether the ID belongs to a member.
func (g *Group) HasMember(id string) bool { return g.members.Get(id) != nil }

func (g *Group) markChanged(memberID string) { g.changedAssignments[memberID] = true }

// MemoryBytes returns the approximate memory of the group, in constant time.
func (g *Group) MemoryBytes() int64 {
	partitions := max(g.partitionCount, int64(len(g.held)))
	return groupOverheadBytes + g.members.MemoryBytes() + int64(len(g.members.Subscribers()))*topicOverheadBytes +
		partitions*partitionOverheadBytes
}

// Shrink releases the memory that the group keeps for removed members, subscriptions and partitions.
func (g *Group) Shrink() {
	g.members.Shrink()
	g.instances = maps.Collect(maps.All(g.instances))
	g.held = maps.Collect(maps.All(g.held))
	g.topics = maps.Collect(maps.All(g.topics))
	g.changedProfiles = maps.Collect(maps.All(g.changedProfiles))
	g.changedAssignments = maps.Collect(maps.All(g.changedAssignments))
}

// NextDeadline returns the time at which the owner must call Expire, or Never. It takes constant time.
func (g *Group) NextDeadline() time.Duration { return g.members.NextDeadline() }

func (g *Group) renewSession(now time.Duration, m *member) {
	m.sessionDeadline = g.members.WatchDeadline(now + g.config.SessionTimeout)
}

func (g *Group) advanceEpoch() {
	g.epoch = g.epoch%math.MaxInt32 + 1
	g.headerChanged = true
}

// Heartbeat serves a heartbeat that has passed Validate. The caller must commit the group's changes
// before it sends the response. The error is an *Error.
func (g *Group) Heartbeat(now time.Duration, h *Heartbeat) (Response, error) {
	m, err := g.findMember(h)
	if err != nil {
		return Response{}, err
	}
	if h.MemberEpoch < 0 {
		g.leave(now, m, h.MemberEpoch)
		return Response{MemberEpoch: h.MemberEpoch}, nil
	}
	isNew := m == nil
	if isNew {
		m = &member{id: h.MemberID}
	}
	updated := m.profile.updatedBy(h)
	needsAssignment := !m.hasSameSubscription(&updated)
	if isNew || m.id != h.MemberID || m.epoch == LeaveStaticEpoch || !m.equal(&updated) {
		if err := g.checkLimits(m, isNew, &updated); err != nil {
			return Response{}, err
		}
		assignor := g.assignor()
		g.update(m, isNew, h.MemberID, updated)
		needsAssignment = needsAssignment || g.assignor() != assignor
	}
	if needsAssignment || now >= g.nextLookup {
		hash := g.lookUpTopics(now)
		needsAssignment = needsAssignment || hash != g.topicsHash
		g.topicsHash = hash
	}
	if needsAssignment {
		g.advanceEpoch()
	}
	if g.assignmentEpoch != g.epoch && now >= g.nextAssignment {
		g.assign(now)
	}

	assignmentChanged := g.reconcile(now, m, h.Owned)
	g.renewSession(now, m)
	response := Response{MemberEpoch: m.epoch, Interval: g.interval(now, m)}
	if assignmentChanged || h.isFull() {
		response.Assignment = partitionsOf(m.assigned)
	}
	return response, nil
}

// findMember returns the member that a heartbeat continues or replaces, or nil for a new member.
func (g *Group) findMember(h *Heartbeat) (*member, error) {
	m := g.members.Get(h.MemberID)
	joins := h.MemberEpoch == JoinEpoch
	if h.InstanceID != nil {
		instance := g.instances[*h.InstanceID]
		switch {
		case instance == nil && !joins:
			return nil, reject(UnknownMemberID, "instance %q is not in the group; join again", *h.InstanceID)
		case instance == nil || instance == m:
		case !joins:
			return nil, reject(FencedInstanceID, "member %q has replaced member %q as instance %q",
				instance.id, h.MemberID, *h.InstanceID)
		case instance.epoch != LeaveStaticEpoch:
			return nil, reject(UnreleasedInstanceID, "instance ID %q is in use by member %q; give each consumer "+
				"its own group.instance.id, or wait until the other session expires", *h.InstanceID, instance.id)
		case m != nil:
			return nil, reject(InvalidRequest, "member %q is already in the group; join as instance %q with a "+
				"new member ID", h.MemberID, *h.InstanceID)
		default:
			return instance, nil
		}
	}
	switch {
	case joins:
		return m, nil
	case m == nil:
		return nil, unknownMember(h.MemberID)
	case h.MemberEpoch < 0 || h.MemberEpoch == m.epoch:
		return m, nil
	case h.MemberEpoch == m.previousEpoch && h.Owned != nil && m.isAssignedAll(h.Owned):
		// The response with the current epoch was lost.
		return m, nil
	}
	return nil, reject(FencedMemberEpoch, "member %q sent epoch %d, but its epoch is %d; give up all partitions "+
		"and join again", m.id, h.MemberEpoch, m.epoch)
}

func unknownMember(id string) error {
	return reject(UnknownMemberID, "member %.255q is not in the group; join again", id)
}

func (m *member) isAssignedAll(partitions []Partition) bool {
	return !slices.ContainsFunc(partitions, func(p Partition) bool {
		_, found := findGrant(m.assigned, p)
		return !found
	})
}

// ChangesProfile reports whether h would rewrite the stored subscription and settings of a member that stays.
func (g *Group) ChangesProfile(h *Heartbeat) bool {
	m := g.members.Get(h.MemberID)
	if m == nil || h.MemberEpoch < JoinEpoch {
		return false
	}
	updated := m.updatedBy(h)
	return !updated.equal(&m.profile)
}

// updatedBy returns the profile with the fields that a heartbeat has set.
func (p profile) updatedBy(h *Heartbeat) profile {
	set := func(field, value *string) {
		if value != nil {
			*field = *value
		}
	}
	previous := p
	set(&p.instanceID, h.InstanceID)
	set(&p.rackID, h.RackID)
	set(&p.assignor, h.Assignor)
	set(&p.regex, h.Regex)
	p.clientID = h.ClientID[:min(len(h.ClientID), MaxIDBytes)]
	p.clientHost = h.ClientHost
	if h.RebalanceTimeout >= 0 {
		p.rebalanceTimeout = h.RebalanceTimeout
	}
	if (h.Names != nil || h.MemberEpoch == JoinEpoch) && !slices.Equal(h.Names, p.names) {
		p.names = sortedSet(h.Names)
	}
	if h.Regex == nil && h.MemberEpoch == JoinEpoch {
		p.regex = ""
	}
	if p.regex == "" {
		p.matches = nil
	} else if h.Matches != nil && !slices.Equal(h.Matches, p.matches) {
		p.matches = sortedSet(h.Matches)
	}
	if !p.hasSameSubscription(&previous) {
		p.topics = unionOf(p.names, p.matches)
	}
	return p
}

// unionOf merges two sorted sets. The result may share memory with them.
func unionOf(names, matches []string) []string {
	switch {
	case len(matches) == 0:
		return names
	case len(names) == 0:
		return matches
	}
	return sortedSet(names, matches)
}

// checkLimits returns an *Error if the group has no capacity for a new member or a larger profile.
func (g *Group) checkLimits(m *member, isNew bool, updated *profile) error {
	growth := updated.MemoryBytes()
	if !isNew {
		growth -= m.MemoryBytes()
	}
	for _, name := range updated.topics {
		if g.members.Subscribers()[name] == 0 {
			topic, _ := g.config.Lookup(name)
			growth += topicOverheadBytes + int64(topic.Partitions)*partitionOverheadBytes
		}
	}
	switch {
	case isNew && g.members.Len() >= g.config.MaxMembers:
		return reject(GroupMaxSizeReached, "the group has reached its limit of %d members", g.config.MaxMembers)
	case len(updated.topics) > MaxTopics:
		return reject(GroupMaxSizeReached, "the member subscribes to %d topics; use at most %d",
			len(updated.topics), MaxTopics)
	case growth > 0 && g.MemoryBytes()+growth > g.config.MaxBytes:
		return reject(GroupMaxSizeReached, "the group's members and subscriptions would need %d bytes, and the "+
			"limit is %d; use several groups", g.MemoryBytes()+growth, g.config.MaxBytes)
	case growth > 0 && !g.config.AllowsGrowth(growth):
		return reject(GroupMaxSizeReached, "the tenant has no memory for %d more bytes of this group; delete "+
			"unused groups or raise the tenant's quota", growth)
	}
	return nil
}

// update stores a member under the given ID and with a new profile. A static member that returns
// inherits the partitions of its predecessor.
func (g *Group) update(m *member, isNew bool, id string, updated profile) {
	if !isNew {
		g.remove(m)
	}
	if m.epoch == LeaveStaticEpoch {
		m.epoch = JoinEpoch
	}
	m.id = id
	m.profile = updated
	g.add(m)
	g.markChanged(id)
	g.changedProfiles[id] = true
}

// add inserts a member into the group and its indexes.
func (g *Group) add(m *member) {
	g.members.Add(m)
	if m.instanceID != "" {
		g.instances[m.instanceID] = m
	}
	for _, held := range slices.Concat(m.assigned, m.revoking) {
		g.held[held.Partition] = true
	}
}

// remove is the reverse of add.
func (g *Group) remove(m *member) {
	g.members.Remove(m)
	delete(g.instances, m.instanceID)
	g.release(m.assigned)
	g.release(m.revoking)
	g.markChanged(m.id)
	g.changedProfiles[m.id] = true
}

// evict removes a member for good. The next heartbeat of another member reassigns its partitions.
func (g *Group) evict(m *member) {
	g.remove(m)
	g.advanceEpoch()
	if g.members.Len() == 0 {
		g.assignmentEpoch = g.epoch // nothing is left to assign
		// New maps release the memory of the old maps.
		g.topics = map[string]Topic{}
		g.members = NewMemberTable[*member]()
		g.held = map[Partition]bool{}
		g.partitionCount = 0
		g.topicsHash = 0
	}
}

func (g *Group) leave(now time.Duration, m *member, epoch int32) {
	if epoch == LeaveEpoch {
		g.evict(m)
		return
	}
	g.release(m.revoking)
	m.revoking = nil
	for i := range m.assigned {
		m.assigned[i].epoch = JoinEpoch
	}
	m.epoch = LeaveStaticEpoch
	m.previousEpoch = JoinEpoch
	g.renewSession(now, m)
	g.markChanged(m.id)
}

// interval returns the time until a member's next heartbeat. It is short while the member has work
// left, and for one regular interval after an assignment, because members tend to start and stop
// together and a member learns of a rebalance only from a heartbeat.
func (g *Group) interval(now time.Duration, m *member) time.Duration {
	regular := g.config.HeartbeatInterval
	if m.isReconciled(g.epoch) && now >= g.settledAt {
		return regular
	}
	return min(regular, max(minRebalanceInterval, time.Duration(g.members.Len())*rebalanceIntervalPerMember))
}

// Expire removes the members that have exceeded the session timeout or their rebalance timeout.
func (g *Group) Expire(now time.Duration) { g.members.Expire(now, g.evict) }

// CheckCommit returns an *Error unless a member may commit offsets for all the partitions. An
// earlier epoch is valid for a partition that the member has held since that epoch (KIP-1251). A
// negative epoch, which tools and consumers without a subscription send, needs an empty group.
func (g *Group) CheckCommit(memberID string, epoch int32, partitions iter.Seq[Partition]) error {
	if epoch < 0 && g.members.Len() == 0 {
		return nil
	}
	m := g.members.Get(memberID)
	switch {
	case m == nil:
		return unknownMember(memberID)
	case epoch == m.epoch:
		return nil
	case epoch > m.epoch:
		return staleEpoch(m, epoch)
	}
	for p := range partitions {
		held, found := findGrant(m.assigned, p)
		if !found {
			held, found = findGrant(m.revoking, p)
		}
		if !found || epoch < held.epoch {
			return staleEpoch(m, epoch)
		}
	}
	return nil
}

// CheckFetch returns an *Error unless a member has the given epoch. A request without a member ID
// and with a negative epoch comes from a tool and is always valid.
func (g *Group) CheckFetch(memberID string, epoch int32) error {
	m := g.members.Get(memberID)
	switch {
	case memberID == "" && epoch < 0:
		return nil
	case m == nil:
		return unknownMember(memberID)
	case epoch != m.epoch:
		return staleEpoch(m, epoch)
	}
	return nil
}

func staleEpoch(m *member, epoch int32) error {
	return reject(StaleMemberEpoch, "member %q sent epoch %d, but its epoch is %d; retry after the next heartbeat",
		m.id, epoch, m.epoch)
}

// State returns Kafka's name for the state of the group: Empty, Assigning, Reconciling or Stable.
func (g *Group) State() string {
	switch {
	case g.members.Len() == 0:
		return "Empty"
	case g.assignmentEpoch != g.epoch:
		return "Assigning"
	}
	for m := range g.members.All() {
		if !m.isReconciled(g.assignmentEpoch) {
			return "Reconciling"
		}
	}
	return "Stable"
}

// A Description is a snapshot of a group. Its slices must not be modified.
type Description struct {
	State           string
	Epoch           int32
	AssignmentEpoch int32
	Assignor        string
	Topics          map[TopicID]string // names of the subscribed topics that exist
	Members         []MemberDescription
}

// A MemberDescription is a snapshot of a member. An empty string is a value that was not set.
type MemberDescription struct {
	ID, InstanceID, RackID string
	ClientID, ClientHost   string
	Epoch                  int32
	Names                  []string
	Regex                  string
	Assigned, Target       []Partition // Assigned includes the partitions that the member has yet to release
}

// Describe returns a snapshot of the group, with the members sorted by ID.
func (g *Group) Describe() Description {
	d := Description{
		State: g.State(), Epoch: g.epoch, AssignmentEpoch: g.assignmentEpoch, Assignor: g.assignor(),
		Topics: make(map[TopicID]string, len(g.topics)),
	}
	for name, topic := range g.topics {
		d.Topics[topic.ID] = name
	}
	for m := range g.members.All() {
		held := partitionsOf(slices.Concat(m.assigned, m.revoking))
		slices.SortFunc(held, Partition.compare)
		d.Members = append(d.Members, MemberDescription{
			ID: m.id, InstanceID: m.instanceID, RackID: m.rackID, ClientID: m.clientID, ClientHost: m.clientHost,
			Epoch: m.epoch, Names: m.names, Regex: m.regex, Assigned: held, Target: m.target,
		})
	}
	slices.SortFunc(d.Members, func(a, b MemberDescription) int { return cmp.Compare(a.ID, b.ID) })
	return d
}
