package classic

import (
	"errors"
	"iter"
	"maps"
	"math"
	"slices"
	"time"
)

// The errors correspond to Kafka's error codes of similar names.
var (
	ErrUnknownMember        = errors.New("the group has no member with this ID")
	ErrIllegalGeneration    = errors.New("the generation is not the group's current generation")
	ErrRebalanceInProgress  = errors.New("the group is rebalancing")
	ErrFencedInstance       = errors.New("another member has taken over the instance ID")
	ErrInconsistentProtocol = errors.New("the group's members use another protocol")
	ErrMemberIDRequired     = errors.New("the member must join again with the assigned ID")
	ErrGroupFull            = errors.New("the group has reached its size limit, or its tenant's quota of memory or storage")
)

// A State is a phase of the protocol. The numbers are stored and must not change.
type State uint8

// The states; see the package documentation.
const (
	Empty               State = 0
	PreparingRebalance  State = 1
	CompletingRebalance State = 2
	Stable              State = 3
)

// String returns Kafka's name of the state.
func (s State) String() string {
	return [...]string{"Empty", "PreparingRebalance", "CompletingRebalance", "Stable"}[s]
}

// Never is the deadline of a group that waits for nothing.
const Never = time.Duration(math.MaxInt64)

// Config holds the settings and dependencies of a Group.
type Config struct {
	// InitialDelay is how long the first rebalance of an empty group waits for further members.
	InitialDelay time.Duration
	// MaxBytes limits Group.MemoryBytes, which exceeds the size of a snapshot.
	MaxBytes int64
	// AllowsGrowth reports whether the group may use the given additional bytes of memory.
	AllowsGrowth func(bytes int64) bool
	// NewID returns a string that it has never returned before, on any broker.
	NewID func() string
}

// Approximate memory of the structures, excluding their strings.
const (
	memberOverheadBytes = 320
	entryOverheadBytes  = 96 // of a protocol, topic or pending member ID
)

// A Protocol is an assignment strategy that a member supports, with the member's input for it.
type Protocol struct {
	Name     string
	Metadata []byte
}

// A member is a client in the group. Its byte slices are replaced but never modified, so results share them.
type member struct {
	id, instanceID       string // instanceID is empty for a dynamic member
	clientID, clientHost string
	sessionTimeout       time.Duration
	rebalanceTimeout     time.Duration
	protocols            []Protocol // in order of preference
	assignment           []byte

	number                            uint64 // names the member's stored entries
	isStored                          bool   // TakeChanges has reported these entries
	profileChanged, assignmentChanged bool   // since TakeChanges last reported the entry

	expiresAt time.Duration
	mustSync  bool // the member has not asked for its assignment in this generation
	onJoined  func(JoinResult)
	onSynced  func(SyncResult)
}

func (m *member) memoryBytes() int64 {
	bytes := memberOverheadBytes + len(m.id) + len(m.instanceID) + len(m.clientID) + len(m.clientHost)
	return int64(bytes+len(m.assignment)) + protocolBytes(m.protocols)
}

func protocolBytes(protocols []Protocol) (bytes int64) {
	for _, p := range protocols {
		bytes += int64(entryOverheadBytes + len(p.Name) + len(p.Metadata))
	}
	return bytes
}

func (m *member) metadataFor(protocol string) []byte {
	for _, p := range m.protocols {
		if p.Name == protocol {
			return p.Metadata
		}
	}
	return nil
}

// A Group is the membership of one group.
type Group struct {
	config       Config
	state        State
	generation   int32
	protocolType string
	protocol     string // selected for the generation
	leader       *member

	members      []*member // oldest first
	byID         map[string]*member
	byInstanceID map[string]*member
	pendingIDs   map[string]time.Duration // IDs that were assigned but not used yet, with their expiry
	joinedCount  int                      // members that wait for the end of the join phase

	supporters    map[string]int // number of members by protocol name
	subscribers   map[string]int // number of members by topic
	opaqueMembers int            // members whose topics are unknown
	memoryBytes   int64

	phaseDeadline time.Duration // end of the join phase, or of the time to sync
	// The first rebalance of an empty group lasts until no member has joined for Config.InitialDelay, but not
	// beyond initialDeadline.
	isInitialRebalance bool
	initialDeadline    time.Duration
	nextDeadline       time.Duration // lower bound of all deadlines

	needsSnapshot  bool     // the group has reached a state that TakeChanges must report
	lastNumber     uint64   // of the newest member
	removedNumbers []uint64 // of the removed members whose entries are still stored
}

// New returns an empty group.
func New(config Config) *Group {
	return &Group{
		config:        config,
		byID:          make(map[string]*member),
		byInstanceID:  make(map[string]*member),
		pendingIDs:    make(map[string]time.Duration),
		supporters:    make(map[string]int),
		subscribers:   make(map[string]int),
		phaseDeadline: Never,
		nextDeadline:  Never,
	}
}

// State returns the group's state.
func (g *Group) State() State { return g.state }

// ProtocolType returns the kind of the current or last members, such as "consumer" or "connect".
func (g *Group) ProtocolType() string { return g.protocolType }

// MemberCount returns the number of members.
func (g *Group) MemberCount() int { return len(g.members) }

// HasMember reports whether the ID belongs to a member, or to a client that has yet to join with it.
func (g *Group) HasMember(id string) bool {
	_, isPending := g.pendingIDs[id]
	return isPending || g.byID[id] != nil
}

// HasPendingIDs reports whether a client has received a member ID with which it has yet to join.
func (g *Group) HasPendingIDs() bool { return len(g.pendingIDs) > 0 }

// MemoryBytes returns the approximate memory of the members, in constant time.
func (g *Group) MemoryBytes() int64 { return g.memoryBytes + int64(len(g.protocolType)) }

// Shrink releases the memory that the group keeps for removed members and subscriptions.
func (g *Group) Shrink() {
	g.members = append([]*member(nil), g.members...)
	g.byID = maps.Collect(maps.All(g.byID))
	g.byInstanceID = maps.Collect(maps.All(g.byInstanceID))
	g.pendingIDs = maps.Collect(maps.All(g.pendingIDs))
	g.supporters = maps.Collect(maps.All(g.supporters))
	g.subscribers = maps.Collect(maps.All(g.subscribers))
}

// Topics returns the topics to which members subscribe. isComplete is false if a member is not a consumer or
// has a malformed subscription.
func (g *Group) Topics() (topics iter.Seq[string], isComplete bool) {
	return maps.Keys(g.subscribers), g.opaqueMembers == 0
}

// NextDeadline returns the time at which the owner must call Expire, or Never. It takes constant time.
func (g *Group) NextDeadline() time.Duration { return g.nextDeadline }

// deadlineAt includes the given time in NextDeadline and returns it.
func (g *Group) deadlineAt(at time.Duration) time.Duration {
	g.nextDeadline = min(g.nextDeadline, at)
	return at
}

func (g *Group) renewSession(now time.Duration, m *member) {
	m.expiresAt = g.deadlineAt(now + m.sessionTimeout)
}

// allowsGrowth reports whether the group may grow by the given bytes, which may be negative.
func (g *Group) allowsGrowth(bytes int64) bool {
	return bytes <= 0 || g.MemoryBytes()+bytes <= g.config.MaxBytes && g.config.AllowsGrowth(bytes)
}

// index adds m to the maps and totals if delta is 1, and removes it if delta is -1. A member must be removed
// while its IDs or protocols change.
func (g *Group) index(m *member, delta int) {
	if delta > 0 {
		g.byID[m.id] = m
		if m.instanceID != "" {
			g.byInstanceID[m.instanceID] = m
		}
	} else {
		delete(g.byID, m.id)
		delete(g.byInstanceID, m.instanceID)
	}
	g.memoryBytes += int64(delta) * m.memoryBytes()
	for _, p := range m.protocols {
		addCount(g.supporters, p.Name, delta)
	}
	topics, isComplete := SubscribedTopics(g.protocolType, m.protocols)
	if !isComplete {
		g.opaqueMembers += delta
	}
	for _, topic := range topics {
		before := len(g.subscribers)
		addCount(g.subscribers, topic, delta)
		g.memoryBytes += int64((len(g.subscribers) - before) * (entryOverheadBytes + len(topic)))
	}
}

func addCount(counts map[string]int, key string, delta int) {
	counts[key] += delta
	if counts[key] == 0 {
		delete(counts, key)
	}
}

func (g *Group) add(m *member) {
	g.members = append(g.members, m)
	g.lastNumber = m.number
	g.index(m, 1)
	if g.leader == nil {
		g.leader = m
	}
}

// removeIf removes the members for which isGone returns true, and reports whether there were any.
func (g *Group) removeIf(isGone func(*member) bool) bool {
	before := len(g.members)
	g.members = slices.DeleteFunc(g.members, func(m *member) bool {
		if !isGone(m) {
			return false
		}
		g.failWaiting(m, ErrUnknownMember)
		g.index(m, -1)
		if m.isStored {
			g.removedNumbers = append(g.removedNumbers, m.number)
		}
		if g.leader == m {
			g.leader = nil
		}
		return true
	})
	if g.leader == nil && len(g.members) > 0 {
		g.leader = g.members[0]
	}
	return len(g.members) < before
}

// failWaiting responds with err to the request for which m waits, if any.
func (g *Group) failWaiting(m *member, err error) {
	g.respondToJoin(m, JoinResult{Err: err, MemberID: m.id})
	m.respondToSync(SyncResult{Err: err})
}

func (g *Group) removePendingID(id string) (existed bool) {
	_, existed = g.pendingIDs[id]
	if existed {
		delete(g.pendingIDs, id)
		g.memoryBytes -= int64(entryOverheadBytes + len(id))
	}
	return existed
}

// An Identity names the sender of a request. InstanceID is empty for a dynamic member.
type Identity struct{ MemberID, InstanceID string }

func (g *Group) find(who Identity) (*member, error) {
	if who.InstanceID != "" {
		holder := g.byInstanceID[who.InstanceID]
		if holder == nil {
			return nil, ErrUnknownMember
		}
		if holder.id != who.MemberID {
			return nil, ErrFencedInstance
		}
	}
	if m := g.byID[who.MemberID]; m != nil {
		return m, nil
	}
	return nil, ErrUnknownMember
}

func (g *Group) findInGeneration(who Identity, generation int32) (*member, error) {
	m, err := g.find(who)
	if err == nil && generation != g.generation {
		return nil, ErrIllegalGeneration
	}
	return m, err
}

// Heartbeat renews a member's session. ErrRebalanceInProgress asks the member to join again.
func (g *Group) Heartbeat(now time.Duration, who Identity, generation int32) error {
	m, err := g.findInGeneration(who, generation)
	if err != nil {
		return err
	}
	g.renewSession(now, m)
	if g.state == PreparingRebalance {
		return ErrRebalanceInProgress
	}
	return nil
}

// ValidateCommit returns nil if the sender may commit offsets, and then renews its session. A client that is
// not a member passes a negative generation, and may commit only while the group is empty.
func (g *Group) ValidateCommit(now time.Duration, who Identity, generation int32) error {
	if generation < 0 && g.state == Empty {
		return nil
	}
	m, err := g.findInGeneration(who, generation)
	if err != nil {
		return err
	}
	if g.state == CompletingRebalance {
		return ErrRebalanceInProgress
	}
	g.renewSession(now, m)
	return nil
}

// Leave removes members and returns an error or nil for each. A static member may be named by its instance ID
// alone.
func (g *Group) Leave(now time.Duration, leaving []Identity) []error {
	errs := make([]error, len(leaving))
	gone := make(map[*member]bool)
	for i, who := range leaving {
		if g.removePendingID(who.MemberID) {
			continue
		}
		if holder := g.byInstanceID[who.InstanceID]; holder != nil && who.MemberID == "" {
			who.MemberID = holder.id
		}
		m, err := g.find(who)
		if err == nil && gone[m] {
			err = ErrUnknownMember
		}
		if err == nil {
			gone[m] = true
		}
		errs[i] = err
	}
	if g.removeIf(func(m *member) bool { return gone[m] }) {
		g.prepareRebalance(now)
	}
	g.completeJoinIfReady(now)
	return errs
}

// Expire removes the members that have timed out, and ends a phase whose time is over.
func (g *Group) Expire(now time.Duration) {
	if now < g.nextDeadline {
		return
	}
	for id, expiresAt := range g.pendingIDs {
		if expiresAt <= now {
			g.removePendingID(id)
		}
	}
	phaseIsOver := g.phaseDeadline <= now
	wasJoining := g.state == PreparingRebalance
	if phaseIsOver {
		g.phaseDeadline = Never
	}
	removed := g.removeIf(func(m *member) bool {
		return !m.isWaiting() && m.expiresAt <= now || phaseIsOver && !wasJoining && m.mustSync
	})
	if removed {
		g.prepareRebalance(now)
	}
	if phaseIsOver && wasJoining {
		g.completeJoin(now)
	}
	g.completeJoinIfReady(now)

	g.nextDeadline = g.phaseDeadline
	for _, expiresAt := range g.pendingIDs {
		g.deadlineAt(expiresAt)
	}
	for _, m := range g.members {
		if !m.isWaiting() {
			g.deadlineAt(m.expiresAt)
		}
	}
}

func (m *member) isWaiting() bool { return m.onJoined != nil || m.onSynced != nil }

// A MemberDescription describes a member. The caller must not modify its slices.
type MemberDescription struct {
	Identity
	ClientID, ClientHost string
	Metadata, Assignment []byte
}

// A Description describes a group. Protocol and the members' metadata are set only if it is stable. During a
// rebalance, the members have their previous assignments.
type Description struct {
	State                  State
	ProtocolType, Protocol string
	Members                []MemberDescription
}

// Describe returns the group's current description.
func (g *Group) Describe() Description {
	d := Description{State: g.state, ProtocolType: g.protocolType}
	if g.state == Stable {
		d.Protocol = g.protocol
	}
	for _, m := range g.members {
		md := MemberDescription{Identity: Identity{m.id, m.instanceID}, ClientID: m.clientID, ClientHost: m.clientHost}
		md.Assignment = m.assignment
		if g.state == Stable {
			md.Metadata = m.metadataFor(g.protocol)
		}
		d.Members = append(d.Members, md)
	}
	return d
}
