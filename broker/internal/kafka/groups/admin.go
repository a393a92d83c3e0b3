package groups

import (
	"cmp"
	"context"
	"slices"
	"strconv"
	"strings"
)

// DisplayName returns the group's name with Go's escape sequences for quotes, backslashes, invalid UTF-8 and
// characters that are not printable. Different groups of a namespace have different display names.
func (k Key) DisplayName() string {
	quoted := strconv.Quote(k.Name)
	return quoted[1 : len(quoted)-1]
}

// A Summary describes a group.
type Summary struct {
	Key
	Protocol     Protocol
	ProtocolType string // such as "consumer" or "connect"; empty for a group that only stores offsets
	State        string // Kafka's name, such as "Stable" or "Empty"
	Members      int
	// Topics has the subscribed topics, and Offsets the offsets by topic and partition. Both are sorted, and only
	// Coordinator.Groups sets them.
	Topics  []string
	Offsets []PartitionOffset
}

func (g *group) summary() Summary {
	m := g.members
	return Summary{
		Key: g.key, Protocol: m.protocol(), ProtocolType: m.ProtocolType(),
		State: m.stateName(), Members: m.MemberCount(),
	}
}

func sortSummaries(list []Summary) {
	slices.SortFunc(list, func(a, b Summary) int {
		return cmp.Or(strings.Compare(a.Tenant, b.Tenant), strings.Compare(a.Namespace, b.Namespace),
			strings.Compare(a.Name, b.Name))
	})
}

// HasStorage reports whether this broker's catalog has the internal cache that stores the groups. The first request
// for a Kafka group creates that cache, so there are no groups without it.
func (c *Coordinator) HasStorage() bool { return c.tables.Store() != nil }

// Groups returns the loaded groups that this broker coordinates and for which matches returns true, sorted by key. If
// matches is nil, it returns all groups. It is for monitoring: it waits neither for a load nor for a quorum, and
// includes commits that are in flight. It omits share groups, which are monitored as native groups.
func (c *Coordinator) Groups(matches func(Key) bool) (list []Summary) {
	for t := range c.tables.Loaded() {
		if !t.LockIfValid() {
			continue
		}
		for key := range t.groups {
			if matches != nil && !matches(key) {
				continue
			}
			if g := t.findGroup(key); g != nil && g.members.protocol() != Share {
				s := g.summary()
				topics, _ := g.members.Topics()
				s.Topics, s.Offsets = slices.Collect(topics), g.offsets(nil)
				list = append(list, s)
			}
		}
		t.mu.Unlock()
	}
	for _, s := range list {
		slices.Sort(s.Topics)
		sortOffsets(s.Offsets)
	}
	sortSummaries(list)
	return list
}

// List returns the groups of a namespace that this broker coordinates and that the client may use, sorted by
// name. callerFor returns the client's permissions for the named group. The only error is ErrLoading.
func (c *Coordinator) List(
	ctx context.Context, tenant, namespace string, callerFor func(group string) Caller,
) (list []Summary, err error) {
	store := c.tables.Store()
	if store == nil {
		return nil, nil
	}
	for _, s := range store.Shards() {
		t, err := c.tables.Lock(ctx, tenant, s)
		if err == ErrNotCoordinator {
			continue
		}
		if err != nil {
			return nil, err
		}
		for key := range t.groups {
			if key.Tenant != tenant || key.Namespace != namespace {
				continue
			}
			if g := t.findGroup(key); g != nil && g.authorize(callerFor(key.Name)) == nil {
				list = append(list, g.summary())
			}
		}
		t.mu.Unlock()
	}
	sortSummaries(list)
	return list, nil
}

// Delete deletes a group with its committed and pending offsets. It fails with ErrNotEmpty if the group has members.
func (c *Coordinator) Delete(ctx context.Context, caller Caller) error {
	return c.withGroup(ctx, caller, confirmed, func(g *group) error {
		if g.members.MemberCount() > 0 {
			return ErrNotEmpty
		}
		for _, topic := range g.topics {
			g.removeTopic(topic)
		}
		for topic := range g.pending.byTopic {
			g.removePendingOfTopic(topic)
		}
		g.setMembership(g.newClassicMembership())
		return nil
	})
}
