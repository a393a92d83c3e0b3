package consumer

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"encoding/binary"
	"iter"
	"maps"
	"slices"
	"time"
)

// A TopicID identifies a topic. A topic that is deleted and created again has a new ID.
type TopicID [16]byte

// A Topic is the metadata on which an assignment depends.
type Topic struct {
	Name       string
	ID         TopicID
	Partitions int32
}

// A Partition is the unit of assignment.
type Partition struct {
	Topic TopicID
	Index int32
}

func (p Partition) compare(q Partition) int {
	if p.Topic != q.Topic {
		return bytes.Compare(p.Topic[:], q.Topic[:])
	}
	return cmp.Compare(p.Index, q.Index)
}

// contains reports whether the sorted list includes p.
func contains(sorted []Partition, p Partition) bool {
	_, found := slices.BinarySearchFunc(sorted, p, Partition.compare)
	return found
}

// An assignment costs one unit of work for each partition and for each subscription of a member to
// a topic. After an assignment of more than freeWork units, the next assignment waits for
// pausePerWork per unit. A unit takes less than 1 us, so a group uses at most about 5 % of a CPU.
const (
	freeWork     = 2000
	pausePerWork = 20 * time.Microsecond
)

// Topics returns the topics to which a member subscribes by name or by regular expression. Topics
// that do not exist are included.
func (g *Group) Topics() iter.Seq[string] { return maps.Keys(g.members.Subscribers()) }

// lookUpTopics replaces g.topics with the current metadata, and returns a hash of that metadata.
func (g *Group) lookUpTopics(now time.Duration) (hash uint64) {
	clear(g.topics)
	g.partitionCount = 0
	for name := range g.members.Subscribers() {
		if topic, exists := g.config.Lookup(name); exists {
			g.topics[name] = topic
			g.partitionCount += int64(topic.Partitions)
			hash += topic.hash()
		}
	}
	g.nextLookup = now + time.Duration(len(g.members.Subscribers()))*pausePerWork
	return hash
}

// hash is part of the stored format. A change would cause one rebalance of every group.
func (t Topic) hash() uint64 {
	var b [len(t.ID) + 4]byte
	copy(b[:], t.ID[:])
	binary.BigEndian.PutUint32(b[len(t.ID):], uint32(t.Partitions))
	sum := sha256.Sum256(b[:])
	return binary.BigEndian.Uint64(sum[:])
}

// assignor returns the assignor that most members have asked for. Uniform wins a tie.
func (g *Group) assignor() string {
	votes := map[string]int{}
	for m := range g.members.All() {
		votes[m.assignor]++
	}
	if votes[Range] > votes[Uniform] {
		return Range
	}
	return Uniform
}

// assign computes the target assignment for the group epoch.
func (g *Group) assign(now time.Duration) {
	members := make([]*assignee, 0, g.members.Len())
	for m := range g.members.All() {
		members = append(members, &assignee{member: m})
	}
	// Static members keep their position, and thus their range, when their member IDs change.
	slices.SortFunc(members, func(a, b *assignee) int {
		return cmp.Or(cmp.Compare(cmp.Or(a.instanceID, a.id), cmp.Or(b.instanceID, b.id)), cmp.Compare(a.id, b.id))
	})

	work := 0
	var topics []*subscribedTopic
	byName := make(map[string]*subscribedTopic, len(g.topics))
	for _, a := range members {
		work += len(a.topics)
		for _, name := range a.topics {
			t := byName[name]
			if t == nil {
				topic, exists := g.topics[name]
				if !exists {
					continue
				}
				t = &subscribedTopic{Topic: topic, owners: make([]*assignee, topic.Partitions)}
				byName[name] = t
				topics = append(topics, t)
				work += len(t.owners)
			}
			t.subscribers = append(t.subscribers, a)
			a.topicCount++
		}
	}

	if g.assignor() == Range {
		assignRange(topics)
	} else {
		assignUniform(members, topics)
	}

	for _, t := range topics {
		for index, a := range t.owners {
			a.next = append(a.next, Partition{t.ID, int32(index)})
		}
	}
	for _, a := range members {
		slices.SortFunc(a.next, Partition.compare)
		if !slices.Equal(a.next, a.target) {
			a.target = a.next
			g.markChanged(a.id)
		}
	}
	g.assignmentEpoch = g.epoch
	g.headerChanged = true
	g.settledAt = now + g.config.HeartbeatInterval
	if work > freeWork {
		g.nextAssignment = now + time.Duration(work)*pausePerWork
	}
}
