package groups

import (
	"context"
	"slices"
	"time"

	"felix/broker/internal/kafka/groups/classic"
)

// This file connects package classic to the coordinator.

// A classicMembership stores the entries of its group unchanged.
type classicMembership struct{ *classic.Group }

func (g *group) classicConfig() classic.Config {
	return classic.Config{
		InitialDelay: g.table.config.InitialRebalanceDelay,
		MaxBytes:     MaxMembershipBytes,
		AllowsGrowth: g.allowsGrowth,
		NewID:        newID,
	}
}

func (g *group) newClassicMembership() classicMembership {
	return classicMembership{classic.New(g.classicConfig())}
}

func restoreClassicMembership(g *group, entries map[string][]byte) (membership, error) {
	restored, err := classic.Restore(g.classicConfig(), g.now(), entries)
	return classicMembership{restored}, err
}

func (m classicMembership) protocol() Protocol { return Classic }

func (m classicMembership) stateName() string { return m.State().String() }

func (m classicMembership) validateCommit(now time.Duration, sender Sender, _ []Commit) error {
	return m.ValidateCommit(now, classic.Identity{MemberID: sender.MemberID, InstanceID: sender.InstanceID},
		sender.Generation)
}

func (m classicMembership) validateFetch(Sender) error { return nil }

func (m classicMembership) abandon(now time.Duration) {
	var all []classic.Identity
	for _, member := range m.Describe().Members {
		all = append(all, member.Identity)
	}
	m.Leave(now, all)
}

// withClassicGroup is like withGroup for a request of a member. A missing group, or a group of another protocol,
// has no such member.
func (c *Coordinator) withClassicGroup(
	ctx context.Context, caller Caller, memberID string, a access, operation func(*group, classicMembership) error,
) error {
	if caller.Name == "" {
		return ErrInvalidName
	}
	err := c.withSubgroup(ctx, caller, selector{protocol: Classic, memberID: memberID}, a, func(g *group) error {
		m, isClassic := g.members.(classicMembership)
		if !isClassic {
			return classic.ErrUnknownMember
		}
		return operation(g, m)
	})
	if err == ErrNotFound {
		return classic.ErrUnknownMember
	}
	return err
}

// Join adds a member to a classic group or updates it. It blocks until the join phase ends, the broker stops
// coordinating the group, or ctx ends. All errors are in the result.
func (c *Coordinator) Join(ctx context.Context, caller Caller, r *classic.JoinRequest) classic.JoinResult {
	result, err := c.join(ctx, caller, r)
	if err == ErrNotFound {
		err = classic.ErrUnknownMember
	}
	if err != nil {
		return classic.JoinResult{Err: err, MemberID: r.MemberID}
	}
	return result
}

func (c *Coordinator) join(
	ctx context.Context, caller Caller, r *classic.JoinRequest,
) (result classic.JoinResult, err error) {
	switch {
	case caller.Name == "":
		return result, ErrInvalidName
	case r.SessionTimeout < c.config.MinSessionTimeout, r.SessionTimeout > MaxSessionTimeout:
		return result, ErrSessionTimeout
	}
	topics, isComplete := classic.SubscribedTopics(r.ProtocolType, r.Protocols)
	if !isComplete && !caller.mayUseAllTopics() {
		return result, &ForbiddenError{}
	}
	if err := caller.authorizeTopics(slices.Values(topics)); err != nil {
		return result, err
	}
	a := existing
	if r.MemberID == "" {
		a = creating
	}
	var joined *group
	results := make(chan classic.JoinResult, 1)
	s := selector{protocol: Classic, memberID: r.MemberID, topics: topics, isOpaque: !isComplete}
	err = c.withSubgroup(ctx, caller, s, a|paced, func(g *group) error {
		m, isClassic := g.members.(classicMembership)
		if !isClassic {
			if g.members.MemberCount() > 0 || g.isShareGroupInUse() {
				return classic.ErrInconsistentProtocol
			}
			m = g.newClassicMembership()
			g.setMembership(m)
		}
		joined = g
		m.Join(g.now(), r, func(result classic.JoinResult) { results <- result })
		return nil
	})
	if err != nil {
		return result, err
	}
	return awaitResult(ctx, caller, joined, results)
}

// Sync returns a member's assignment. It blocks like Join until the leader has provided the assignments and they
// are committed. All errors are in the result.
func (c *Coordinator) Sync(ctx context.Context, caller Caller, r *classic.SyncRequest) classic.SyncResult {
	var synced *group
	results := make(chan classic.SyncResult, 1)
	err := c.withClassicGroup(ctx, caller, r.MemberID, existing, func(g *group, m classicMembership) error {
		synced = g
		m.Sync(g.now(), r, func(result classic.SyncResult) { results <- result })
		return nil
	})
	var result classic.SyncResult
	if err == nil {
		result, err = awaitResult(ctx, caller, synced, results)
	}
	if err != nil {
		return classic.SyncResult{Err: err}
	}
	return result
}

// Heartbeat renews the session of a member of a classic group.
func (c *Coordinator) Heartbeat(ctx context.Context, caller Caller, who classic.Identity, generation int32) error {
	return c.withClassicGroup(ctx, caller, who.MemberID, existing, func(g *group, m classicMembership) error {
		return m.Heartbeat(g.now(), who, generation)
	})
}

// Leave removes members from a classic group, and returns an error or nil for each.
func (c *Coordinator) Leave(ctx context.Context, caller Caller, leaving []classic.Identity) (errs []error, err error) {
	memberID := ""
	if len(leaving) > 0 {
		memberID = leaving[0].MemberID
	}
	err = c.withClassicGroup(ctx, caller, memberID, confirmed, func(g *group, m classicMembership) error {
		errs = m.Leave(g.now(), leaving)
		return nil
	})
	if err != classic.ErrUnknownMember {
		return errs, err
	}
	for range leaving {
		errs = append(errs, err)
	}
	return errs, nil
}

// DescribeClassic describes a classic group. It returns ErrNotFound for a group of another protocol.
func (c *Coordinator) DescribeClassic(ctx context.Context, caller Caller) (d classic.Description, err error) {
	err = c.withSubgroup(ctx, caller, selector{protocol: Classic}, confirmed, func(g *group) error {
		if err := g.authorizeView(caller); err != nil {
			return err
		}
		m, isClassic := g.members.(classicMembership)
		if !isClassic || !g.hasState() {
			return ErrNotFound
		}
		d = m.Describe()
		return nil
	})
	return d, err
}
