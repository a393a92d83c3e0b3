package queue

import (
	"cmp"
	"maps"
	"slices"
	"sync"
	"time"

	"felix/broker/internal/queue/queuestate"
	"felix/broker/internal/shard"
	"felix/core"
)

// This file ends the long leases of clients whose identity was removed. Leases store only a member ID, so the leader
// that grants or extends a long lease remembers the member's identity, in memory.

const (
	// maxUntrackedLease is the longest lease that simply expires after the removal of its holder. It equals the default
	// lease, whose deliveries therefore pay nothing.
	maxUntrackedLease = 30 * time.Second
	// maxLeaseHolderBytes limits the leaseHolders of a core. The leases of further holders last until their deadlines.
	maxLeaseHolderBytes = 4 << 20
	// leaseHolderBytes is the memory of a holder apart from its identity, including the longest name of a group.
	leaseHolderBytes = 384
)

// A leaseHolder is a member of a shard's group.
type leaseHolder struct {
	shard  *shard.Shard
	group  string
	member uint32
}

// A holding has the Header.CallerIdentity of a leaseHolder, and the end of its last lease on the loops' clock.
type holding struct {
	identity string
	until    time.Duration
}

// leaseHolders has the holders of long leases in the shards of a core. It is safe for concurrent use.
type leaseHolders struct {
	mu        sync.Mutex
	holdings  map[leaseHolder]holding
	sizeBytes int
}

// track records that the caller gets a lease of the given length, and returns the member ID for the lease. An anonymous
// consumer's long leases get an ID that is derived from its identity.
func (t *leaseHolders) track(l *core.Loop, r *Header, member uint32, lease time.Duration) uint32 {
	holder, caller := leaseHolder{r.shard, r.Group, member}, r.CallerIdentity
	if lease <= maxUntrackedLease || len(caller) == 0 {
		return holder.member
	}
	if holder.member == 0 {
		holder.member = MemberID(string(caller), "")
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	h, isKnown := t.holdings[holder]
	addedBytes := len(caller) - len(h.identity)
	if !isKnown {
		addedBytes += leaseHolderBytes
	}
	if t.sizeBytes+addedBytes > maxLeaseHolderBytes {
		return holder.member
	}
	t.sizeBytes += addedBytes
	if h.identity != string(caller) {
		h.identity = string(caller)
	}
	h.until = max(h.until, l.Now()+lease)
	t.holdings[holder] = h
	return holder.member
}

// trackExtension calls track if s is a long extension of a current delivery, and sets the new lease holder of s.
func (t *leaseHolders) trackExtension(l *core.Loop, r *Header, g *queuestate.Group, s *Settlement) {
	if s.Op != Extend || s.Delay <= maxUntrackedLease {
		return
	}
	if c, ok := g.Claim(s.From); ok && (s.DeliveryID == 0 || s.DeliveryID == c.DeliveryID) {
		s.MemberID = t.track(l, r, cmp.Or(s.MemberID, c.MemberID), min(s.Delay, LimitsOf(r.shard).MaxVisibility))
	}
}

// takeEnded forgets the holders whose leases have expired. It also forgets and returns those whose identity has ended.
// It calls hasEnded without the lock, for which the loop waits.
func (t *leaseHolders) takeEnded(now time.Duration, hasEnded func(identity []byte) bool) (ended []leaseHolder) {
	t.mu.Lock()
	all := maps.Clone(t.holdings)
	t.mu.Unlock()
	isEnded := make(map[string]bool)
	for holder, h := range all {
		if _, isChecked := isEnded[h.identity]; !isChecked {
			isEnded[h.identity] = hasEnded([]byte(h.identity))
		}
		if (isEnded[h.identity] || now > h.until) && t.forget(holder, h) && isEnded[h.identity] {
			ended = append(ended, holder)
		}
	}
	return ended
}

// forget removes a holder and returns true, unless its holding has changed.
func (t *leaseHolders) forget(holder leaseHolder, h holding) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.holdings[holder] != h {
		return false
	}
	delete(t.holdings, holder)
	t.sizeBytes -= leaseHolderBytes + len(h.identity)
	return true
}

// EndLeasesOfRemovedOffCore ends the long leases that the shards of h have granted to identities for which hasEnded
// returns true, as if their holders had left the group. now is core.Group.NowOffCore. It does not wait
// for the shards.
func EndLeasesOfRemovedOffCore(h *shard.Host, now time.Duration, hasEnded func(identity []byte) bool) {
	for _, holder := range serviceOf(h).leaseHolders.takeEnded(now, hasEnded) {
		leave := &Member{
			Group: holder.group, MustExist: true, ForwardToLeader: true, Op: Leave, MemberID: holder.member,
		}
		_ = submitOffCore(holder.shard, leave) // fails only if the broker is stopping
	}
}

// mayLeaseLong reports whether r can get a lease that leaseHolders tracks.
func mayLeaseLong(r Request) bool {
	switch r := r.(type) {
	case *Poll:
		return r.MaxRecords > 0 && (r.Lease == 0 || r.Lease > maxUntrackedLease)
	case *Settle:
		return r.Op == Extend && r.Delay > maxUntrackedLease
	case *SettleBatch:
		return slices.ContainsFunc(r.Settlements, func(s Settlement) bool {
			return s.Op == Extend && s.Delay > maxUntrackedLease
		})
	}
	return false
}
