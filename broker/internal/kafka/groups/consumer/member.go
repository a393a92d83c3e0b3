package consumer

import (
	"slices"
	"time"
)

// A member is a consumer in a group.
type member struct {
	id string
	profile

	epoch         int32 // LeaveStaticEpoch while a static member has left temporarily
	previousEpoch int32
	target        []Partition // sorted
	assigned      []grant     // sorted; the partitions that the member may consume
	revoking      []grant     // sorted; the partitions that the member must give up

	// The deadlines are not replicated. revokeDeadline applies only while revoking is not empty.
	sessionDeadline time.Duration
	revokeDeadline  time.Duration
}

func (m *member) ID() string             { return m.id }
func (m *member) Subscription() []string { return m.topics }

// A profile is the information that a member provides about itself.
type profile struct {
	instanceID       string // empty for a dynamic member
	rackID           string
	clientID         string
	clientHost       string
	assignor         string // empty if the member has no preference
	regex            string
	rebalanceTimeout time.Duration
	names            []string // sorted; the subscription by name
	matches          []string // sorted; the topics that match regex and that the member may read
	topics           []string // sorted; the union of names and matches
}

// A grant is a partition together with the member epoch in which the member received it.
type grant struct {
	Partition
	epoch int32
}

func findGrant(sorted []grant, p Partition) (grant, bool) {
	i, found := slices.BinarySearchFunc(sorted, p, func(g grant, p Partition) int { return g.compare(p) })
	if !found {
		return grant{}, false
	}
	return sorted[i], true
}

// grantsAny reports whether the sorted grants include any of the partitions.
func grantsAny(sorted []grant, partitions []Partition) bool {
	return len(sorted) > 0 && slices.ContainsFunc(partitions, func(p Partition) bool {
		_, found := findGrant(sorted, p)
		return found
	})
}

func partitionsOf(grants []grant) []Partition {
	partitions := make([]Partition, len(grants))
	for i, g := range grants {
		partitions[i] = g.Partition
	}
	return partitions
}

// sortedSet returns the distinct names of all lists in a new, sorted slice.
func sortedSet(lists ...[]string) []string {
	names := slices.Concat(lists...)
	slices.Sort(names)
	return slices.Clone(slices.Compact(names))
}

func (p *profile) subscribesTo(topic string) bool {
	_, found := slices.BinarySearch(p.topics, topic)
	return found
}

func (p *profile) hasSameSubscription(q *profile) bool {
	return p.regex == q.regex && slices.Equal(p.names, q.names) && slices.Equal(p.matches, q.matches)
}

func (p *profile) equal(q *profile) bool {
	return p.instanceID == q.instanceID && p.rackID == q.rackID && p.clientID == q.clientID &&
		p.clientHost == q.clientHost && p.assignor == q.assignor && p.rebalanceTimeout == q.rebalanceTimeout &&
		p.hasSameSubscription(q)
}

// MemoryBytes returns the approximate memory of a member without its partitions. It exceeds the size
// of the member's records.
func (p *profile) MemoryBytes() int64 {
	bytes := memberOverheadBytes + len(p.instanceID) + len(p.rackID) + len(p.clientID) + len(p.clientHost)
	for _, name := range slices.Concat(p.names, p.matches) {
		bytes += subscriptionOverheadBytes + len(name)
	}
	return int64(bytes + len(p.regex))
}

// isReconciled reports whether the member has exactly its target assignment of the given epoch.
func (m *member) isReconciled(assignmentEpoch int32) bool {
	return m.epoch == assignmentEpoch && len(m.revoking) == 0 && len(m.assigned) == len(m.target)
}

// Deadline returns the time at which the member is removed unless it makes progress.
func (m *member) Deadline() time.Duration {
	if len(m.revoking) > 0 && m.revokeDeadline < m.sessionDeadline {
		return m.revokeDeadline
	}
	return m.sessionDeadline
}

// reconcile moves a member towards its target assignment and reports whether the partitions that it
// may consume have changed. owned lists the partitions that the member reports, or is nil if it
// reports nothing.
func (g *Group) reconcile(now time.Duration, m *member, owned []Partition) (changed bool) {
	mayOwnAny := func(grants []grant) bool { return len(grants) > 0 && (owned == nil || grantsAny(grants, owned)) }
	if m.isReconciled(g.assignmentEpoch) || mayOwnAny(m.revoking) {
		return false
	}
	hasRevoked := len(m.revoking) > 0
	g.release(m.revoking)
	m.revoking = nil

	var kept, lost []grant
	for _, held := range m.assigned {
		if contains(m.target, held.Partition) {
			kept = append(kept, held)
		} else {
			lost = append(lost, held)
		}
	}
	if mayOwnAny(lost) {
		// The member stays in its epoch, so that it can still commit the offsets of these partitions.
		m.assigned = kept
		m.revoking = lost
		m.revokeDeadline = g.members.WatchDeadline(now + m.rebalanceTimeout)
		g.markChanged(m.id)
		return true
	}
	g.release(lost)

	keptCount := len(kept)
	for _, p := range m.target {
		if !g.held[p] {
			g.held[p] = true
			kept = append(kept, grant{p, g.assignmentEpoch})
		}
	}
	changed = len(lost) > 0 || len(kept) > keptCount
	if changed {
		slices.SortFunc(kept, func(a, b grant) int { return a.compare(b.Partition) })
		m.assigned = kept
	}
	if changed || hasRevoked || m.epoch != g.assignmentEpoch {
		g.markChanged(m.id)
	}
	if m.epoch != g.assignmentEpoch {
		m.previousEpoch = m.epoch
		m.epoch = g.assignmentEpoch
	}
	return changed
}

// release makes partitions available to other members.
func (g *Group) release(grants []grant) {
	for _, held := range grants {
		delete(g.held, held.Partition)
	}
}
