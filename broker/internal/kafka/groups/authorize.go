package groups

import "iter"

// This file has the permission checks of invariant 6. Each returns nil or a *ForbiddenError.

// mayUseAllTopics reports whether the caller needs no permission for the single topics of a group.
func (c Caller) mayUseAllTopics() bool { return c.MayUseGroup || c.MayUse("") }

// mayUseName reports whether the caller may use the group's name for any purpose.
func (c Caller) mayUseName() bool { return c.mayUseAllTopics() || c.MayUseAnyTopic() }

// authorizeTopics requires the permission for each of the topics.
func (c Caller) authorizeTopics(topics iter.Seq[string]) error {
	if c.mayUseAllTopics() {
		return nil
	}
	for topic := range topics {
		if !c.MayUse(topic) {
			return &ForbiddenError{topic}
		}
	}
	return nil
}

// offsetTopics yields the existing topics for which g has committed or pending offsets, possibly twice.
func (g *group) offsetTopics(yield func(string) bool) {
	for name, topic := range g.topics {
		if g.streamOf(topic.id) != nil && !yield(name) {
			return
		}
	}
	for topic := range g.pending.byTopic {
		if g.streamOf(topic) != nil && !yield(topic.name) {
			return
		}
	}
}

// hasAllowedTopic reports whether the caller may use a topic that g subscribes to or has offsets for.
func (g *group) hasAllowedTopic(caller Caller) bool {
	subscribed, _ := g.members.Topics()
	for _, topics := range [...]iter.Seq[string]{subscribed, g.offsetTopics} {
		for topic := range topics {
			if caller.MayUse(topic) {
				return true
			}
		}
	}
	return false
}

// authorizeName requires the permission for the name on any topic. It tries the group's own topics first, which is
// faster than a search of the rules.
func (g *group) authorizeName(caller Caller) error {
	if caller.mayUseAllTopics() || g.hasAllowedTopic(caller) || caller.MayUseAnyTopic() {
		return nil
	}
	return &ForbiddenError{}
}

// authorizeMembers requires the permission for all topics of the membership.
func (g *group) authorizeMembers(caller Caller) error {
	subscribed, isComplete := g.members.Topics()
	if !isComplete && !caller.mayUseAllTopics() {
		return &ForbiddenError{}
	}
	return caller.authorizeTopics(subscribed)
}

// authorizeOffsetList hides a name that has offsets, but none of the caller's topics in any subgroup of the root g.
func (g *group) authorizeOffsetList(caller Caller) error {
	if g.find(func(other *group) bool { return other.hasAllowedTopic(caller) }) != nil {
		return nil
	}
	return caller.authorizeTopics(g.offsetTopics)
}

// authorizeView is like authorizeMembers, and also hides a subgroup that has offsets but none of the caller's topics.
func (g *group) authorizeView(caller Caller) error {
	if err := g.authorizeMembers(caller); err != nil || caller.mayUseAllTopics() || g.hasAllowedTopic(caller) {
		return err
	}
	if err := caller.authorizeTopics(g.offsetTopics); err != nil {
		return err
	}
	return g.authorizeName(caller)
}
