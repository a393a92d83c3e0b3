package consumer

import (
	"iter"
	"maps"
	"math"
	"time"
)

// Never is the deadline of a group without members.
const Never = time.Duration(math.MaxInt64)

// A Member is an element of a MemberTable. Only its deadline may change while it is in the table.
type Member interface {
	ID() string
	// Subscription returns the distinct names of the member's topics.
	Subscription() []string
	// MemoryBytes returns the approximate memory of the member.
	MemoryBytes() int64
	// Deadline returns the time at which the member expires. The table must learn of it through WatchDeadline.
	Deadline() time.Duration
}

// A MemberTable holds the members of a consumer group or a share group. It tracks their subscriptions, their memory
// and the expiry of their sessions.
type MemberTable[M Member] struct {
	byID         map[string]M
	subscribers  map[string]int // number of subscribers by topic name
	memoryBytes  int64
	nextDeadline time.Duration // lower bound of the members' deadlines
}

// NewMemberTable returns an empty table.
func NewMemberTable[M Member]() MemberTable[M] {
	return MemberTable[M]{byID: map[string]M{}, subscribers: map[string]int{}, nextDeadline: Never}
}

// Get returns the member with the given ID, or the zero value.
func (t *MemberTable[M]) Get(id string) M { return t.byID[id] }

// Len returns the number of members.
func (t *MemberTable[M]) Len() int { return len(t.byID) }

// All yields the members in no particular order.
func (t *MemberTable[M]) All() iter.Seq[M] { return maps.Values(t.byID) }

// Subscribers returns the number of subscribers of each subscribed topic. The caller must not modify the result.
func (t *MemberTable[M]) Subscribers() map[string]int { return t.subscribers }

// MemoryBytes returns the memory of all members, in constant time.
func (t *MemberTable[M]) MemoryBytes() int64 { return t.memoryBytes }

// Add inserts a member whose ID is not in the table.
func (t *MemberTable[M]) Add(m M) {
	t.byID[m.ID()] = m
	t.memoryBytes += m.MemoryBytes()
	for _, name := range m.Subscription() {
		t.subscribers[name]++
	}
}

// Remove is the reverse of Add. It keeps NextDeadline, so that the caller can change the member and add it again.
func (t *MemberTable[M]) Remove(m M) {
	delete(t.byID, m.ID())
	t.memoryBytes -= m.MemoryBytes()
	for _, name := range m.Subscription() {
		t.subscribers[name]--
		if t.subscribers[name] == 0 {
			delete(t.subscribers, name)
		}
	}
}

// Shrink releases the memory that the table keeps for removed members and subscriptions.
func (t *MemberTable[M]) Shrink() {
	t.byID = maps.Collect(maps.All(t.byID))
	t.subscribers = maps.Collect(maps.All(t.subscribers))
}

// NextDeadline returns a time before which no member expires, or Never.
func (t *MemberTable[M]) NextDeadline() time.Duration { return t.nextDeadline }

// WatchDeadline includes the given time in NextDeadline and returns it.
func (t *MemberTable[M]) WatchDeadline(at time.Duration) time.Duration {
	t.nextDeadline = min(t.nextDeadline, at)
	return at
}

// Expire calls evict for each member whose deadline has passed. evict must remove the member.
func (t *MemberTable[M]) Expire(now time.Duration, evict func(M)) {
	if now < t.nextDeadline {
		return
	}
	t.nextDeadline = Never
	for _, m := range t.byID {
		if now >= m.Deadline() {
			evict(m)
		} else {
			t.WatchDeadline(m.Deadline())
		}
	}
}
