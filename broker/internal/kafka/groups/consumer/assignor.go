package consumer

import (
	"cmp"
	"container/heap"
	"slices"
)

// Names of the server-side assignors.
const (
	Uniform = "uniform"
	Range   = "range"
)

// maxBalancingPasses limits the search for a better balance between members with different
// subscriptions. At the limit, the assignment is complete but may be uneven.
const maxBalancingPasses = 16

// An assignee is a member while an assignor computes its target assignment.
type assignee struct {
	*member
	topicCount int         // number of existing topics to which the member subscribes
	next       []Partition // the new target assignment, in any order
	load       int         // number of partitions that the member will have
}

// A subscribedTopic is an existing topic with at least one subscriber.
type subscribedTopic struct {
	Topic
	subscribers []*assignee
	owners      []*assignee // by partition index; nil while a partition is unassigned
}

// assignRange gives each subscriber of a topic a contiguous range of its partitions. Topics with
// the same subscribers and the same partition count are therefore divided in the same way.
func assignRange(topics []*subscribedTopic) {
	for _, t := range topics {
		base, extra := len(t.owners)/len(t.subscribers), len(t.owners)%len(t.subscribers)
		index := 0
		for i, a := range t.subscribers {
			end := index + base
			if i < extra {
				end++
			}
			for ; index < end; index++ {
				t.owners[index] = a
			}
		}
	}
}

// assignUniform balances the partition counts of the members and moves few partitions. If all
// members subscribe to the same topics, the counts differ by at most one, and no assignment with
// that property moves fewer partitions.
func assignUniform(members []*assignee, topics []*subscribedTopic) {
	members = slices.DeleteFunc(slices.Clone(members), func(a *assignee) bool { return a.topicCount == 0 })
	byID := make(map[TopicID]*subscribedTopic, len(topics))
	total := 0
	for _, t := range topics {
		byID[t.ID] = t
		total += len(t.owners)
	}
	homogeneous := !slices.ContainsFunc(members, func(a *assignee) bool { return a.topicCount != len(topics) })

	largerShares := 0
	for _, a := range members {
		kept := slices.DeleteFunc(slices.Clone(a.target), func(p Partition) bool {
			t := byID[p.Topic]
			return t == nil || int(p.Index) >= len(t.owners) || !a.subscribesTo(t.Name)
		})
		if share := total / len(members); homogeneous && len(kept) > share {
			if largerShares < total%len(members) {
				largerShares++
				share++
			}
			// Giving up the highest indexes spreads every topic over the members.
			slices.SortStableFunc(kept, func(p, q Partition) int { return cmp.Compare(p.Index, q.Index) })
			kept = kept[:share]
		}
		for _, p := range kept {
			byID[p.Topic].owners[p.Index] = a
		}
		a.load = len(kept)
	}

	// Topics with few subscribers leave the least choice, so they are assigned first.
	slices.SortStableFunc(topics, func(t, u *subscribedTopic) int {
		return cmp.Compare(len(t.subscribers), len(u.subscribers))
	})
	for _, t := range topics {
		t.assignUnowned()
	}
	moved := !homogeneous
	for pass := 0; moved && pass < maxBalancingPasses; pass++ {
		moved = false
		for _, t := range topics {
			moved = t.balance() || moved
		}
	}
}

// assignUnowned gives each unassigned partition to the subscriber with the fewest partitions.
func (t *subscribedTopic) assignUnowned() {
	if !slices.Contains(t.owners, nil) {
		return
	}
	recipients := newLoadHeap(t.subscribers, 1)
	for index, owner := range t.owners {
		if owner == nil {
			t.owners[index] = recipients.top()
			recipients.addToTop(1)
		}
	}
}

// balance moves partitions from their most loaded owner to the least loaded subscriber while that
// reduces the difference between the two. It reports whether it moved a partition.
func (t *subscribedTopic) balance() (moved bool) {
	owned := map[*assignee][]int{}
	var owners []*assignee
	for index, a := range t.owners {
		if owned[a] == nil {
			owners = append(owners, a)
		}
		owned[a] = append(owned[a], index)
	}
	// A change through one heap leaves an outdated key in the other. That can end the loop early,
	// but only after a move, and a move causes another pass.
	donors, recipients := newLoadHeap(owners, -1), newLoadHeap(t.subscribers, 1)
	for donors.Len() > 0 && donors.top().load > recipients.top().load+1 {
		donor := donors.top()
		last := len(owned[donor]) - 1
		t.owners[owned[donor][last]] = recipients.top()
		owned[donor] = owned[donor][:last]
		recipients.addToTop(1)
		if last == 0 {
			donor.load--
			heap.Pop(donors)
		} else {
			donors.addToTop(-1)
		}
		moved = true
	}
	return moved
}

// A loadHeap orders members by load, and by their original position if the loads are equal.
type loadHeap struct {
	entries []loadEntry
	sign    int // 1 puts the lowest load on top, and -1 the highest
}

type loadEntry struct {
	key, position int
	member        *assignee
}

func newLoadHeap(members []*assignee, sign int) *loadHeap {
	h := &loadHeap{entries: make([]loadEntry, len(members)), sign: sign}
	for i, a := range members {
		h.entries[i] = loadEntry{sign * a.load, i, a}
	}
	heap.Init(h)
	return h
}

func (h *loadHeap) top() *assignee { return h.entries[0].member }

// addToTop changes the load of the top member and restores the order.
func (h *loadHeap) addToTop(partitions int) {
	h.top().load += partitions
	h.entries[0].key = h.sign * h.top().load
	heap.Fix(h, 0)
}

func (h *loadHeap) Len() int      { return len(h.entries) }
func (h *loadHeap) Swap(i, j int) { h.entries[i], h.entries[j] = h.entries[j], h.entries[i] }
func (h *loadHeap) Push(e any)    { h.entries = append(h.entries, e.(loadEntry)) }

func (h *loadHeap) Pop() any {
	last := h.entries[len(h.entries)-1]
	h.entries = h.entries[:len(h.entries)-1]
	return last
}

func (h *loadHeap) Less(i, j int) bool {
	a, b := h.entries[i], h.entries[j]
	return a.key < b.key || a.key == b.key && a.position < b.position
}
