package quota

import "sync"

// groupNames counts a tenant's consumer groups for the resource Groups. A group counts once, however many shards it
// uses, so the quota never rejects a group on only some of its shards. It is safe for concurrent use.
type groupNames struct {
	mu sync.Mutex
	// shards holds, by stream ID and group, the number of shards on this broker that store the group's position.
	shards map[uint64]map[string]int
}

// AddGroupShards changes the number of shards of a stream's consumer group by delta, and updates the usage of Groups.
func (t *Tenant) AddGroupShards(streamID uint64, group string, delta int) {
	n := &t.groupNames
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.shards == nil {
		n.shards = make(map[uint64]map[string]int)
	}
	if n.shards[streamID] == nil {
		n.shards[streamID] = make(map[string]int)
	}
	shards := n.shards[streamID]
	before := len(shards)
	shards[group] += delta
	if shards[group] == 0 {
		delete(shards, group)
	}
	t.Add(Groups, int64(len(shards)-before))
	if len(shards) == 0 {
		delete(n.shards, streamID)
	}
}

// AllowsGroup reports whether a stream's consumer group already counts, and otherwise calls AdmitGroup.
func (t *Tenant) AllowsGroup(streamID uint64, group string) bool {
	if t.Limit(Groups) == 0 {
		return true
	}
	t.groupNames.mu.Lock()
	defer t.groupNames.mu.Unlock()
	return t.groupNames.shards[streamID][group] > 0 || t.AdmitGroup()
}
