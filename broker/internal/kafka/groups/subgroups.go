package groups

import (
	"context"
	"fmt"
	"iter"
	"slices"
	"strconv"
	"strings"

	"felix/broker/internal/kafka/groups/classic"
)

// This file keeps apart the principals that use one name for different topics; see "Subgroups" in the package
// documentation.

// maxSubgroups limits the subgroups of a name. Beyond it, a join fails with ErrQuotaReached.
const maxSubgroups = 64

// errSpansSubgroups rejects a member that would share partitions with the members of another subgroup.
var errSpansSubgroups = fmt.Errorf("%w: other clients use this group ID separately for some of these topics; "+
	"stop them, or use another group ID", classic.ErrInconsistentProtocol)

// A selector holds the parts of a request that determine its subgroup.
type selector struct {
	protocol Protocol
	memberID string
	topics   []string // that the request subscribes to or commits
	isOpaque bool     // the request is a join with unknown topics, such as that of a Connect worker
	// checksOwnTopics spares the caller the permission for the topics of other members. The operation must authorize
	// it.
	checksOwnTopics bool
}

// classicOrConsumer is the protocol of a selector for a commit.
const classicOrConsumer = Protocol(len(protocols))

func (s *selector) acceptsProtocol(p Protocol) bool {
	return p == s.protocol || s.protocol == classicOrConsumer && p != Share
}

// root returns the first subgroup of g's name, which holds the offsets and the other subgroups.
func (g *group) root() *group {
	if g.parent != nil {
		return g.parent
	}
	return g
}

// all yields the other subgroups after the root g. The caller may remove them.
func (g *group) all() iter.Seq[*group] {
	return func(yield func(*group) bool) {
		if !yield(g) {
			return
		}
		for _, other := range slices.Clone(g.subgroups) {
			if !yield(other) {
				return
			}
		}
	}
}

// storedKey returns the key of the entries of g's membership.
func (g *group) storedKey() Key {
	key := g.key
	if g.number > 0 {
		key.Namespace += "/" + strconv.Itoa(g.number)
	}
	return key
}

// parseStoredKey reverses storedKey.
func parseStoredKey(stored Key) (key Key, number int) {
	namespace, suffix, _ := strings.Cut(stored.Namespace, "/")
	number, _ = strconv.Atoi(suffix) // 0 without a suffix
	return Key{stored.Tenant, namespace, stored.Name}, number
}

// numbered returns the subgroup of the root g with the given number, or nil.
func (g *group) numbered(number int) *group {
	return g.find(func(other *group) bool { return other.number == number })
}

func (g *group) find(matches func(*group) bool) *group {
	for other := range g.all() {
		if matches(other) {
			return other
		}
	}
	return nil
}

// addSubgroup adds an empty subgroup to the root g, regardless of quotas.
func (g *group) addSubgroup(number int) *group {
	added := g.table.emptyGroup(g.key)
	added.parent, added.number, added.namespaceRevision = g, number, g.namespaceRevision
	g.subgroups = append(g.subgroups, added)
	return added
}

// isVacantFor reports whether a membership of the given protocol may replace that of g.
func (g *group) isVacantFor(p Protocol) bool {
	return g.isIdle() && !g.isShareGroupInUse() && (p != Share || !g.hasOffsets())
}

// overlaps reports whether g is already in use for a topic of s.
func (g *group) overlaps(s *selector) bool {
	subscribed, isComplete := g.members.Topics()
	if s.isOpaque {
		return !isComplete
	}
	if len(s.topics) == 0 {
		return false
	}
	isWanted := make(map[string]bool, len(s.topics))
	for _, topic := range s.topics {
		isWanted[topic] = true
		if s.protocol == Share && g.topics[topic] != nil {
			return true
		}
	}
	for topic := range subscribed {
		if isWanted[topic] {
			return true
		}
	}
	return false
}

// selectSubgroup returns the subgroup of the root g that a request concerns, or nil if it needs a new one. isNew means
// that the client may start to use a subgroup with this request.
func (g *group) selectSubgroup(caller Caller, s *selector, isNew bool) (selected *group, _ error) {
	isMember := func(other *group) bool { return s.memberID != "" && other.members.HasMember(s.memberID) }
	if len(g.subgroups) == 0 && (caller.Principal == "" || isMember(g)) {
		return g, nil
	}
	for other := range g.all() {
		if other.overlaps(s) {
			if selected != nil {
				return nil, errSpansSubgroups
			}
			selected = other
		}
	}
	isShare := func(other *group) bool { return s.protocol == Share && other.members.protocol() == Share }
	isOwn := func(other *group) bool {
		return !other.isVacantFor(s.protocol) && (caller.Principal == "" || caller.Principal == other.principal)
	}
	isVacant := func(other *group) bool { return other.isVacantFor(s.protocol) }
	isAllowed := func(other *group) bool {
		return s.acceptsProtocol(other.members.protocol()) && other.authorizeMembers(caller) == nil
	}
	isAllowedAndActive := func(other *group) bool { return !other.isIdle() && isAllowed(other) }
	preferences := [...]func(*group) bool{isMember, isShare, isAllowedAndActive, isAllowed}
	if isNew {
		preferences[2], preferences[3] = isOwn, isVacant
	}
	for i := 0; selected == nil && i < len(preferences); i++ {
		selected = g.find(preferences[i])
	}
	if selected == nil && !isNew && s.memberID == "" && s.protocol != Share {
		return g, nil // The root gives the reason for the rejection.
	}
	return selected, nil
}

// withSubgroup is like withGroup for an operation on the membership that s selects.
func (c *Coordinator) withSubgroup(
	ctx context.Context, caller Caller, s selector, a access, operation func(*group) error,
) error {
	return c.withGroup(ctx, caller, a, func(root *group) error {
		g, err := root.selectSubgroup(caller, &s, a&creating != 0)
		if g == nil && err == nil {
			g, err = root.createSubgroup(a)
		}
		if err != nil {
			return err
		}
		if g != root {
			defer g.table.flush(g)
		}
		if !s.checksOwnTopics {
			if err := g.authorizeMembers(caller); err != nil {
				return err
			}
		}
		isFirst := g.isIdle() && a&creating != 0 || g.principal == "" && g.members.HasMember(s.memberID)
		err = operation(g)
		if err == nil && isFirst {
			g.principal = caller.Principal
		}
		return err
	})
}

// createSubgroup calls addSubgroup if the access and the limits allow it.
func (g *group) createSubgroup(a access) (*group, error) {
	if a&creating == 0 {
		return nil, ErrNotFound
	}
	for number := 1; number < maxSubgroups; number++ {
		if g.numbered(number) == nil {
			if !admitsGroup(g.tenant, g.key) {
				break
			}
			return g.addSubgroup(number), nil
		}
	}
	return nil, ErrQuotaReached
}

// validateCommit returns nil if the sender may commit offsets to the root g.
func (g *group) validateCommit(caller Caller, sender Sender, commits []Commit) error {
	s := selector{protocol: classicOrConsumer, memberID: sender.MemberID}
	isOutsider := sender.Generation < 0
	for i := 0; isOutsider && i < len(commits); i++ {
		if i == 0 || commits[i].Stream != commits[i-1].Stream {
			s.topics = append(s.topics, commits[i].Stream.Config.Name)
		}
	}
	selected, err := g.selectSubgroup(caller, &s, isOutsider)
	switch {
	case err != nil, selected == nil && !isOutsider:
		return classic.ErrUnknownMember
	case selected == nil, isOutsider && caller.Principal != "" && selected.isVacantFor(Classic):
		return nil
	}
	if err := selected.authorizeMembers(caller); err != nil {
		return err
	}
	return selected.members.validateCommit(g.now(), sender, commits)
}

// validateFetch returns nil if the sender may read the offsets of the root g. Only the consumer protocol names a
// member.
func (g *group) validateFetch(caller Caller, sender Sender) error {
	if sender.MemberID == "" && sender.Generation < 0 {
		return nil
	}
	selected, err := g.selectSubgroup(caller, &selector{protocol: Consumer, memberID: sender.MemberID}, false)
	if selected == nil {
		return err
	}
	return selected.members.validateFetch(sender)
}

// consumerMemberships returns the memberships of the root g that monitoring shows as one consumer group. They are the
// classic and consumer memberships with members, or else one empty membership. The result is empty if the name is only
// that of a share group.
func (g *group) consumerMemberships() (list []membership) {
	for other := range g.all() {
		if m := other.members; m.protocol() != Share && m.MemberCount() > 0 {
			list = append(list, m)
		}
	}
	switch {
	case len(list) > 0:
		return list
	case g.members.protocol() != Share && g.hasState():
		return []membership{g.members}
	case g.hasOffsets():
		return []membership{g.newClassicMembership()}
	}
	return nil
}

// topicsOf returns the distinct topics to which the members of the memberships subscribe.
func topicsOf(memberships []membership) (topics []string) {
	for _, m := range memberships {
		subscribed, _ := m.Topics()
		topics = slices.AppendSeq(topics, subscribed)
	}
	return topics
}
