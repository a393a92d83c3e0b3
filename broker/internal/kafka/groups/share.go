package groups

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"slices"
	"time"

	"felix/broker/internal/base/errcode"
	"felix/broker/internal/base/quota"
	"felix/broker/internal/kafka/groups/consumer"
	"felix/broker/internal/kafka/groups/share"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/route"
)

// This file connects package share to the coordinator.

// A subgroup is either a share group or a group of the other protocols.
var (
	ErrShareGroup    = errors.New("the group is a share group; use another group ID, or delete that group")
	ErrNotShareGroup = errcode.ErrNotShareGroup
)

// A shareMembership stores each record of its group as an entry.
type shareMembership struct{ *share.Group }

// ShareTopicOf returns a stream as a topic with all its partitions.
func ShareTopicOf(stream *shard.Stream) share.Topic {
	return share.Topic{
		Name: stream.Config.Name, StreamID: stream.ID, ID: TopicUUID(stream), Partitions: int32(stream.ShardCount()),
	}
}

func (g *group) shareConfig() share.Config {
	c := g.table.config
	tenant, namespace := []byte(g.key.Tenant), []byte(g.key.Namespace)
	return share.Config{
		SessionTimeout:    c.ConsumerSessionTimeout,
		HeartbeatInterval: c.HeartbeatInterval(),
		MaxBytes:          MaxMembershipBytes,
		AllowsGrowth:      g.allowsGrowth,
		Lookup: func(name string) (share.Topic, bool) {
			stream := c.Catalog.Streams.Resolve(tenant, namespace, []byte(name))
			if stream == nil {
				return share.Topic{}, false
			}
			return ShareTopicOf(stream), true
		},
	}
}

func restoreShareMembership(g *group, entries map[string][]byte) (membership, error) {
	restored, err := share.Restore(g.shareConfig(), g.now(), entries)
	return shareMembership{restored}, err
}

func (m shareMembership) protocol() Protocol { return Share }

func (m shareMembership) stateName() string { return m.State() }

func (m shareMembership) ProtocolType() string { return "share" }

func (m shareMembership) Topics() (topics iter.Seq[string], isComplete bool) {
	return m.TopicNames(), true
}

func (m shareMembership) validateCommit(time.Duration, Sender, []Commit) error { return ErrShareGroup }

func (m shareMembership) validateFetch(Sender) error { return nil }

// abandon does nothing, because no request of this protocol waits for other members.
func (m shareMembership) abandon(time.Duration) {}

// isShareGroupInUse reports whether g is a share group with members, topics or settings.
func (g *group) isShareGroupInUse() bool {
	m, isShare := g.members.(shareMembership)
	return isShare && (m.MemberCount() > 0 || m.HasLastingState())
}

// withShareGroup is like withSubgroup for a share group. A group of another protocol that has neither members nor
// offsets counts as missing, and is replaced if a is creating.
func (c *Coordinator) withShareGroup(
	ctx context.Context, caller Caller, s selector, a access, operation func(*group, *share.Group) error,
) error {
	s.protocol = Share
	return c.withSubgroup(ctx, caller, s, a, func(g *group) error {
		m, isShare := g.members.(shareMembership)
		switch {
		case isShare:
		case !g.isIdle() || g.hasOffsets():
			return ErrNotShareGroup
		case a&creating == 0:
			return ErrNotFound
		default:
			m = shareMembership{share.New(g.shareConfig())}
			g.setMembership(m)
		}
		return operation(g, m.Group)
	})
}

// A PrepareFunc creates the native groups of the pending topics, given the settings of their share group. It returns
// the topics for which it has succeeded. The other topics are pending again at the next heartbeat. An error rejects
// the heartbeat.
type PrepareFunc func(pending []share.PendingTopic, settings map[string]string) ([]share.Topic, error)

// ShareHeartbeat serves a heartbeat that has passed its Validate method, and waits until the group's state is
// committed. If the member has pending topics, it first calls prepare without a lock.
func (c *Coordinator) ShareHeartbeat(
	ctx context.Context, caller Caller, h *share.Heartbeat, prepare PrepareFunc,
) (response share.Response, err error) {
	for _, topic := range h.Names {
		if !caller.MayUse(topic) {
			return response, fmt.Errorf("%w: %w", ErrForbiddenSubscription, &ForbiddenError{topic})
		}
	}
	a := existing
	if h.MemberEpoch == consumer.JoinEpoch {
		a = creating | paced
	}
	var pending []share.PendingTopic
	var settings map[string]string
	// The members of a share group do not affect each other, so the caller needs only the topics of its own member.
	s := selector{memberID: h.MemberID, topics: h.Names, checksOwnTopics: true}
	withMember := func(operation func(*group, *share.Group) error) error {
		return c.withShareGroup(ctx, caller, s, a, func(g *group, m *share.Group) error {
			if err := caller.authorizeTopics(slices.Values(m.SubscriptionOf(h.MemberID))); err != nil {
				return err
			}
			return operation(g, m)
		})
	}
	err = withMember(func(_ *group, m *share.Group) (err error) {
		settings = m.Settings()
		pending, err = m.PendingTopics(h)
		return err
	})
	var prepared []share.Topic
	if err == nil && len(pending) > 0 {
		prepared, err = prepare(pending, settings)
	}
	if err != nil {
		return response, err
	}
	err = withMember(func(g *group, m *share.Group) (err error) {
		// Other heartbeats must not wait for the write rate, because they keep the session alive.
		if a == existing && g.tenant.GroupWriteDelay(g.now()) > 0 && m.ChangesProfile(h) {
			g.tenant.RecordHit(quota.GroupWriteRate)
			return ErrWriteRate
		}
		if err := addTopics(m, prepared); err != nil {
			return err
		}
		response, err = m.Heartbeat(g.now(), h)
		return err
	})
	return response, err
}

func addTopics(m *share.Group, topics []share.Topic) error {
	for _, topic := range topics {
		if err := m.AddTopic(topic); err != nil {
			return err
		}
	}
	return nil
}

// DescribeShare describes a share group. It returns ErrNotShareGroup for a group of another protocol.
func (c *Coordinator) DescribeShare(ctx context.Context, caller Caller) (d share.Description, err error) {
	err = c.withShareGroup(ctx, caller, selector{}, confirmed, func(_ *group, m *share.Group) error {
		d = m.Describe()
		return nil
	})
	return d, err
}

// AddShareTopics adds topics whose native groups exist to a share group, and creates that group if it is missing. The
// caller must already be authorized for the topics.
func (c *Coordinator) AddShareTopics(ctx context.Context, caller Caller, topics []share.Topic) error {
	var s selector
	for _, topic := range topics {
		s.topics = append(s.topics, topic.Name)
	}
	return c.withShareGroup(ctx, caller, s, creating|paced, func(_ *group, m *share.Group) error {
		return addTopics(m, topics)
	})
}

// RemoveShareTopic removes a topic whose native group has been deleted from a share group.
func (c *Coordinator) RemoveShareTopic(ctx context.Context, caller Caller, topic string) error {
	return c.withShareGroup(ctx, caller, selector{}, existing, func(_ *group, m *share.Group) error {
		m.RemoveTopic(topic)
		return nil
	})
}

// ShareSettings holds the settings of a share group, and the topics that they apply to.
type ShareSettings struct {
	Values map[string]string `json:"values,omitempty"` // must not be modified
	// Topics has the sorted names of the group's topics and of the topics to which its members subscribe.
	Topics []string `json:"topics,omitempty"`
}

// A settingsRequest reads the settings of a share group, after applying any changes.
type settingsRequest struct {
	Tenant    string            `json:"tenant"`
	Namespace string            `json:"namespace"`
	Group     string            `json:"group"`
	Principal string            `json:"principal,omitzero"`
	Changes   map[string]string `json:"changes,omitempty"`
}

// Kafka clients send the requests for settings to any broker.
var settingsCall = route.Method[settingsRequest, ShareSettings]{Name: "share_group_settings"}

func init() {
	shard.Handle(&settingsCall, func(ctx context.Context, s *shard.Shard, q settingsRequest) (r ShareSettings, err error) {
		err = serveCall(s, func(c *Coordinator) (err error) {
			r, err = c.serveSettings(ctx, q)
			return err
		})
		return r, err
	})
}

// serveSettings executes a request that another broker or this broker has authorized.
func (c *Coordinator) serveSettings(ctx context.Context, q settingsRequest) (settings ShareSettings, _ error) {
	trusted := Caller{Key: Key{q.Tenant, q.Namespace, q.Group}, MayUse: func(string) bool { return true }}
	trusted.Principal = q.Principal
	a := confirmed
	if len(q.Changes) > 0 {
		a = creating | paced
	}
	err := c.withShareGroup(ctx, trusted, selector{}, a, func(_ *group, m *share.Group) error {
		m.ChangeSettings(q.Changes)
		settings = ShareSettings{m.Settings(), slices.Sorted(m.TopicNames())}
		return nil
	})
	if err == ErrNotFound {
		return ShareSettings{}, nil
	}
	return settings, err
}

// callSettings sends a request to the group's coordinator, and waits for its response.
func (c *Coordinator) callSettings(
	ctx context.Context, caller Caller, changes map[string]string,
) (ShareSettings, error) {
	s, err := c.Locate(ctx, caller.Key)
	if err != nil {
		return ShareSettings{}, err
	}
	request := settingsRequest{caller.Tenant, caller.Namespace, caller.Name, caller.Principal, changes}
	settings, err := settingsCall.Call(ctx, s.Target(), request)
	if err != nil {
		rejection := errcode.Match(err, ErrQuotaReached, ErrWriteRate, ErrNotShareGroup)
		return ShareSettings{}, cmp.Or(rejection, fmt.Errorf("%w: %v", ErrUnavailable, err))
	}
	return settings, nil
}

// ShareSettings returns the settings of a share group, which are empty if it does not exist. Unlike the other methods,
// it works on any broker. The group's name must be valid UTF-8. The result may name topics that the caller may not use.
func (c *Coordinator) ShareSettings(ctx context.Context, caller Caller) (ShareSettings, error) {
	if !caller.mayUseName() {
		return ShareSettings{}, &ForbiddenError{}
	}
	return c.callSettings(ctx, caller, nil)
}

// ChangeShareSettings applies changes as share.Group.ChangeSettings does, and creates the group if it is missing. It
// works on any broker. The caller must be authorized for all topics, because the group may use any topic later.
func (c *Coordinator) ChangeShareSettings(ctx context.Context, caller Caller, changes map[string]string) error {
	_, err := c.callSettings(ctx, caller, changes)
	return err
}
