package groups

import (
	"cmp"
	"context"
	"slices"
	"strconv"
	"strings"

	"felix/broker/internal/kafka/groups/share"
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

// summarize describes memberships as one group, which has the protocol and the state of the first.
func summarize(key Key, memberships ...membership) Summary {
	first := memberships[0]
	s := Summary{Key: key, Protocol: first.protocol(), ProtocolType: first.ProtocolType(), State: first.stateName()}
	for _, m := range memberships {
		s.Members += m.MemberCount()
	}
	return s
}

func sortSummaries(list []Summary) {
	slices.SortFunc(list, func(a, b Summary) int {
		return cmp.Or(strings.Compare(a.Tenant, b.Tenant), strings.Compare(a.Namespace, b.Namespace),
			strings.Compare(a.Name, b.Name), cmp.Compare(a.Protocol, b.Protocol), cmp.Compare(b.Members, a.Members))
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
			g := t.findGroup(key)
			if g == nil {
				continue
			}
			if memberships := g.consumerMemberships(); len(memberships) > 0 {
				s := summarize(key, memberships...)
				s.Topics, s.Offsets = topicsOf(memberships), g.offsets(nil)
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
// name. A name occurs at most once for each protocol. callerFor returns the client's permissions for the named group.
// The only error is ErrLoading.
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
			root := t.findGroup(key)
			if root == nil {
				continue
			}
			for g := range root.all() {
				if g.hasState() && g.authorizeView(callerFor(key.Name)) == nil {
					list = append(list, summarize(key, g.members))
				}
			}
		}
		t.mu.Unlock()
	}
	sortSummaries(list)
	return slices.CompactFunc(list,
		func(a, b Summary) bool { return a.Name == b.Name && a.Protocol == b.Protocol }), nil
}

// checkDeletion returns an error unless the caller may delete the root g with all its subgroups. It also returns the
// topics of the name's share group.
func (g *group) checkDeletion(caller Caller) (shareTopics []share.Topic, _ error) {
	if err := caller.authorizeTopics(g.offsetTopics); err != nil {
		return nil, err
	}
	members := 0
	for subgroup := range g.all() {
		if err := subgroup.authorizeMembers(caller); err != nil {
			return nil, err
		}
		members += subgroup.members.MemberCount()
		if m, isShare := subgroup.members.(shareMembership); isShare {
			shareTopics = m.AddedTopics()
		}
	}
	// A request does not say whether it means the consumer group or the share group of that name.
	if members > 0 || len(shareTopics) > 0 && g.hasOffsets() {
		return nil, ErrNotEmpty
	}
	return shareTopics, nil
}

// PrepareDeletion returns the error of Delete, or else the topics whose native groups the caller must delete first.
func (c *Coordinator) PrepareDeletion(ctx context.Context, caller Caller) (shareTopics []share.Topic, err error) {
	err = c.withGroup(ctx, caller, confirmed, func(g *group) (err error) {
		shareTopics, err = g.checkDeletion(caller)
		return err
	})
	return shareTopics, err
}

// Delete deletes a group with its committed and pending offsets. It fails with ErrNotEmpty if the group has members, or
// if its name has both offsets and the topics of a share group.
func (c *Coordinator) Delete(ctx context.Context, caller Caller) error {
	return c.withGroup(ctx, caller, confirmed, func(g *group) error {
		if _, err := g.checkDeletion(caller); err != nil {
			return err
		}
		for _, subgroup := range slices.Clone(g.subgroups) {
			subgroup.clear()
			g.table.flush(subgroup)
		}
		g.clear()
		return nil
	})
}
