package groups

import (
	"iter"
	"maps"
	"time"

	"felix/broker/internal/base/quota"
	"felix/broker/internal/cache"
	"felix/broker/internal/kafka/groups/classic"
	"felix/netio/flow"
)

// A Protocol is a rebalance protocol. The numbers are stored and must not change.
type Protocol uint8

// The rebalance protocols.
const (
	Classic  Protocol = 0 // a member computes the assignments
	Consumer Protocol = 1 // the coordinator computes the assignments (KIP-848)
	Share    Protocol = 2 // all members share all partitions (KIP-932)
)

// protocols describes each Protocol.
var protocols = [...]struct {
	name string
	// restore returns the membership that the entries of TakeChanges describe.
	restore func(g *group, entries map[string][]byte) (membership, error)
}{
	Classic:  {"classic", restoreClassicMembership},
	Consumer: {"consumer", restoreConsumerMembership},
	Share:    {"share", restoreShareMembership},
}

// String returns Kafka's name for groups of the protocol.
func (p Protocol) String() string { return protocols[p].name }

// never is the deadline of a membership that waits for nothing.
const never = classic.Never

// A membership is the state machine of one rebalance protocol for one group. Its methods are called with the
// table locked, and times are those of Config.Elapsed. Every commit calls MemberCount, MemoryBytes, NextDeadline
// and TakeChanges, so they must take constant time if nothing has changed.
type membership interface {
	protocol() Protocol
	// stateName returns Kafka's name of the state, such as "Stable".
	stateName() string
	// ProtocolType returns the kind of the members, such as "consumer". It is empty if there never were any.
	ProtocolType() string
	MemberCount() int
	// HasMember reports whether the ID belongs to a member, or to a client that is about to join.
	HasMember(id string) bool
	MemoryBytes() int64
	// Topics returns the topics to which members subscribe. isComplete is false if they may use any topic.
	Topics() (topics iter.Seq[string], isComplete bool)
	// NextDeadline returns the time at which Expire must be called, or never.
	NextDeadline() time.Duration
	Expire(now time.Duration)
	// Shrink releases the memory that maps and slices keep for removed elements.
	Shrink()
	// validateCommit and validateFetch return nil if the sender may commit or read offsets.
	validateCommit(now time.Duration, sender Sender, commits []Commit) error
	validateFetch(sender Sender) error
	// TakeChanges calls store for each entry that has changed since the previous call, with a nil value to delete
	// it. The membership chooses the names of its entries. The changes are stored atomically.
	TakeChanges(store func(name string, value []byte))
	// abandon fails the requests that wait. The membership is not used afterwards.
	abandon(now time.Duration)
}

// A Sender identifies the member that commits or fetches offsets. A client that is not a member has no IDs and a
// negative generation.
type Sender struct {
	MemberID, InstanceID string
	Generation           int32 // or the member's epoch
	PredatesEpochs       bool  // the request's version is older than the consumer protocol
}

// A group holds the membership of one subgroup. The first subgroup of a name is its root, and also holds the offsets.
// The lock of its table guards it.
type group struct {
	table  *table
	key    Key
	tenant *quota.Tenant
	// namespaceRevision identifies the namespace to which the members belong. It is 0 while there is none.
	namespaceRevision uint64

	parent      *group   // the root, or nil for the root itself
	number      int      // of the subgroup; 0 for the root
	subgroups   []*group // of the root, without itself
	principal   string   // of the first member, or of the first that was heard of since the load
	isForgotten bool

	members         membership
	storedEntries   map[string]struct{}   // names of the membership's stored entries
	obsoleteEntries map[string]struct{}   // stored entries of a replaced membership
	storedHeader    *header               // nil unless the membership has stored entries
	membershipWrite *cache.ExclusiveWrite // the latest write of any subgroup's membership; only in the root
	largeWrite      *cache.ExclusiveWrite // the latest large write of a membership or of offsets; only in the root
	// emptySinceMillis is the Unix time at which the last member left. It is 0 if the group has members or never
	// had any.
	emptySinceMillis int64
	hadMembers       bool // at the previous flush

	topics      map[string]*topicOffsets // by name
	pending     pendingOffsets
	offsetBytes int64 // the memory of topics and pending
	// oldestCommitMillis is a lower bound of the commit times, which spares most sweeps a look at the offsets.
	oldestCommitMillis int64
	newestCommitMillis int64
	countsAsIdle       bool // see quota.Tenant.AddIdleGroups

	chargedBytes  int64
	peakBytes     int64 // the largest chargedBytes since the maps were rebuilt
	timer         *time.Timer
	timerDeadline time.Duration // never unless timer is armed
}

// groupOverheadBytes is the approximate memory of an empty group.
const groupOverheadBytes = 1024

func (k Key) fixedBytes() int64 { return groupOverheadBytes + 3*k.prefixBytes() }

// newGroup adds an empty group, regardless of quotas.
func (t *table) newGroup(key Key) *group {
	g := t.emptyGroup(key)
	t.groups[key] = g
	return g
}

// emptyGroup returns a group that counts against its tenant's quota.
func (t *table) emptyGroup(key Key) *group {
	g := &group{table: t, key: key, tenant: t.config.Tenants.Tenant(key.Tenant), timerDeadline: never}
	g.members = g.newClassicMembership()
	g.topics = make(map[string]*topicOffsets)
	g.storedEntries = make(map[string]struct{})
	g.tenant.Add(quota.Groups, 1)
	return g
}

func (g *group) now() time.Duration { return g.table.config.Elapsed() }

func (g *group) memoryBytes() int64 {
	return g.key.fixedBytes() + g.offsetBytes + g.members.MemoryBytes()
}

// charge sets the bytes that the tenant is charged for g. The memory also serves as the estimate of the
// stored size.
func (g *group) charge(bytes int64) {
	if bytes != g.chargedBytes {
		g.tenant.Memory.Add(flow.MemoryGroups, bytes-g.chargedBytes)
		g.tenant.Add(quota.StoredBytes, bytes-g.chargedBytes)
		g.chargedBytes = bytes
	}
}

// shrinkIfSparse rebuilds the group's maps once it has lost half of its size. Go's maps never shrink, so a client
// could otherwise inflate one group after another without being charged for that memory.
func (g *group) shrinkIfSparse() {
	g.peakBytes = max(g.peakBytes, g.chargedBytes)
	if g.chargedBytes > g.peakBytes/2 {
		return
	}
	g.peakBytes = g.chargedBytes
	g.members.Shrink()
	g.pending.shrink()
	g.storedEntries = maps.Collect(maps.All(g.storedEntries))
	g.topics = maps.Collect(maps.All(g.topics))
	for _, topic := range g.topics {
		topic.partitions = maps.Collect(maps.All(topic.partitions))
	}
}

// hasCapacity reports whether the tenant's groups may grow by the given bytes, in memory and on disk.
func hasCapacity(tenant *quota.Tenant, bytes int64) bool {
	return tenant.AllowsState(bytes) && tenant.AllowsGroupStorage(quota.StoredBytes, bytes)
}

// admitsGroup reports whether the tenant's quotas allow a further group with the given key.
func admitsGroup(tenant *quota.Tenant, key Key) bool {
	return hasCapacity(tenant, key.fixedBytes()) && tenant.AdmitGroup()
}

// allowsGrowth reports whether the tenant has memory for the given bytes and the current operation's growth. If so,
// it charges them until the next flush, because the operations on other shards would otherwise get the same memory.
func (g *group) allowsGrowth(bytes int64) bool {
	total := g.memoryBytes() + bytes
	if !hasCapacity(g.tenant, total-g.chargedBytes) {
		return false
	}
	g.charge(total)
	return true
}

// isIdle reports whether the group has no members and expects none.
func (g *group) isIdle() bool {
	m, isClassic := g.members.(classicMembership)
	return g.members.MemberCount() == 0 && !(isClassic && m.HasPendingIDs())
}

// hasOffsets reports whether the group has committed or pending offsets.
func (g *group) hasOffsets() bool { return len(g.topics) > 0 || !g.pending.isEmpty() }

// hasState reports whether the group has any state apart from other subgroups.
func (g *group) hasState() bool { return g.hasOffsets() || len(g.storedEntries) > 0 || !g.isIdle() }

// setMembership replaces the membership. The next flush deletes the stored entries of the previous membership.
func (g *group) setMembership(m membership) {
	g.members.abandon(g.now())
	g.members = m
	if len(g.storedEntries) > 0 {
		g.obsoleteEntries, g.storedEntries = g.storedEntries, make(map[string]struct{})
	}
}

// clear deletes the offsets and the membership.
func (g *group) clear() {
	for _, topic := range g.topics {
		g.removeTopic(topic)
	}
	for topic := range g.pending.byTopic {
		g.removePendingOfTopic(topic)
	}
	g.setMembership(g.newClassicMembership())
}

// recordMembership records the changes of the membership and of the header in the table.
func (g *group) recordMembership() {
	t := g.table
	for name := range g.obsoleteEntries {
		t.remove(g.storedKey().membershipKey(name))
	}
	g.obsoleteEntries = nil
	g.members.TakeChanges(func(name string, value []byte) {
		if value == nil {
			delete(g.storedEntries, name)
			t.remove(g.storedKey().membershipKey(name))
		} else {
			g.storedEntries[name] = struct{}{}
			t.put(g.storedKey().membershipKey(name), value)
		}
	})
	hasMembers := g.members.MemberCount() > 0
	if hasMembers {
		g.emptySinceMillis = 0
	} else if g.hadMembers {
		g.emptySinceMillis = t.config.Now().UnixMilli()
	}
	g.hadMembers = hasMembers
	if len(t.changes) == 0 && (g.storedHeader == nil || g.storedHeader.namespaceRevision == g.namespaceRevision) {
		return
	}
	h := header{g.members.protocol(), g.emptySinceMillis, g.namespaceRevision}
	if len(g.storedEntries) == 0 {
		g.storedHeader = nil
		t.remove(g.storedKey().headerKey())
	} else if g.storedHeader == nil || *g.storedHeader != h {
		g.storedHeader = &h
		t.put(g.storedKey().headerKey(), h.encode())
	}
}

// minTimerDelay limits the rate of calls of membership.Expire, each of which examines all members.
const minTimerDelay = 20 * time.Millisecond

// armTimer ensures that onTimer runs no later than minTimerDelay after the membership's next deadline.
func (g *group) armTimer() {
	deadline := g.members.NextDeadline()
	if deadline >= g.timerDeadline {
		return
	}
	g.timerDeadline = deadline
	delay := max(deadline-g.now(), minTimerDelay)
	if g.timer == nil {
		g.timer = time.AfterFunc(delay, g.onTimer)
	} else {
		g.timer.Reset(delay)
	}
}

// onTimer locks the table and expires the members that have timed out.
func (g *group) onTimer() {
	t := g.table
	if !t.LockIfValid() {
		return
	}
	defer t.mu.Unlock()
	if !g.isForgotten {
		g.timerDeadline = never
		g.members.Expire(g.now())
		t.flush(g)
	}
}
