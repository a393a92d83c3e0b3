package kafka

import (
	"context"
	"encoding/binary"
	"fmt"
	"sync/atomic"

	"felix/broker/internal/base/quota"
	"felix/broker/internal/kafka/groups"
	"felix/broker/internal/service"
	"felix/broker/internal/shard"
	"felix/broker/rbac"
	"felix/netio"
	"felix/netio/flow"
	"felix/wal/record"
)

// A client is the identity behind a connection. It holds the session and the budgets that all APIs use, checks
// permissions on the namespace, and looks up its topics.
type client struct {
	socket  *socket
	service *service.Service
	id      string // from the header of the latest request

	// These fields are set once, before the field authenticated is set. Any goroutine may read them afterwards.
	session       *service.Session
	namespace     string
	memory        *flow.Meter // the connection's meter in the tenant's meter
	shares        service.Shares
	authenticated atomic.Bool

	tenantBytes    []byte // session.Tenant, for lookups
	namespaceBytes []byte // namespace, for lookups
	topicScratch   []byte // the name of the topic that was looked up last

	// checkedEpoch is the permission epoch for which Server.Run has verified the session.
	checkedEpoch    atomic.Uint64
	checkingSession atomic.Bool
}

// setSession makes the client authenticated, and gives it its shares of the budgets. It may be called only once.
func (c *client) setSession(session *service.Session, namespace string) {
	tenant := session.Account.Usage.Memory
	session.Core = c.socket.transport.FlowCore()
	c.session, c.namespace = session, namespace
	c.tenantBytes, c.namespaceBytes = []byte(session.Tenant), []byte(namespace)
	c.memory = c.socket.transport.Meter(tenant)
	c.shares = *c.service.Budgets().NewShares(session.Core, tenant, c.memory)
	c.authenticated.Store(true)
}

// needsSessionCheck reports whether the session's permissions may have changed since their last check. If
// it returns true, the caller must call checkSession.
func (c *client) needsSessionCheck() bool {
	return c.authenticated.Load() && c.session.PermissionEpoch() != c.checkedEpoch.Load() &&
		!c.checkingSession.Swap(true)
}

// checkSession closes the connection if its session was revoked or has expired. It may block as
// service.Session.Grants does.
func (c *client) checkSession() {
	defer c.checkingSession.Store(false)
	_, epoch, err := c.session.Grants()
	if err != nil {
		c.socket.abort(netio.LogAuthFailed, "the session of %s has ended: %v", c.session.Principal, err)
	}
	c.checkedEpoch.Store(epoch)
}

// closeIfStalled closes the connection if it holds contended memory and transfers too slowly; see
// Server.endStalledTransfers. It is safe for concurrent use.
func (c *client) closeIfStalled(requests, responses *flow.Contention) {
	if !c.authenticated.Load() {
		return
	}
	s := c.socket
	switch {
	case requests != nil && requests.MustEnd(c.shares.Requests, &s.reading.Transfer, s.input.bytesRead.Load()):
		s.abort(netio.LogSlowFrame, "tenant %q held memory for which other clients waited", c.session.Tenant)
	case responses != nil && s.writing.SizeBytes() > 0 &&
		responses.MustEnd(c.shares.Responses, &s.writing.Transfer, s.deliveredBytes()):
		s.abort(netio.LogUnreadResponses, "tenant %q held memory for which other clients waited", c.session.Tenant)
	default:
		return
	}
	c.session.Account.Usage.RecordHit(quota.Memory)
}

// awaitMemory blocks while the tenant exceeds its share of the broker's memory, or until ctx ends.
func (c *client) awaitMemory(ctx context.Context) error {
	return c.service.Tenants().MemoryLimit.Await(ctx, c.session.Account.Usage.Memory)
}

// exceedsMemory reports whether awaitMemory would block.
func (c *client) exceedsMemory() bool {
	return c.service.Tenants().MemoryLimit.IsExceeded(c.session.Account.Usage.Memory)
}

// chargeConnection charges memory to the connection. If the tenant then exceeds its share, the broker closes the
// tenant's largest connections.
func (c *client) chargeConnection(bytes int64) {
	c.memory.Add(flow.MemoryConnections, bytes)
	c.service.Tenants().MemoryLimit.Check(c.session.Account.Usage.Memory)
}

// namespaceObject returns the connection's namespace, which plays the part of Kafka's cluster resource.
func (c *client) namespaceObject() rbac.Object { return rbac.ObjectAt(c.session.Tenant, c.namespace) }

// groupObject returns the permission object for a group's use of a topic, or of all topics if topic is empty. No
// rule can name a group whose name felix would reject, so such a group needs the permission for the whole topic.
func (c *client) groupObject(group, topic string) rbac.Object {
	switch {
	case topic == "" || checkTopicName(topic) != nil:
		return rbac.ObjectAt(c.session.Tenant, c.namespace)
	case record.CheckName("group", group) != nil:
		return rbac.ObjectAt(c.session.Tenant, c.namespace, topic)
	}
	return rbac.ObjectAt(c.session.Tenant, c.namespace, topic, group)
}

// authorizeView returns an error with the code CLUSTER_AUTHORIZATION_FAILED unless the client meets viewRequirement.
func (c *client) authorizeView(acl rbac.Action) error {
	err := c.session.Authorize(new(viewRequirement(acl)), c.namespaceObject())
	if err == nil {
		return nil
	}
	c.socket.closeIfDenialIsRetriable(err)
	return adminErrorf(codeClusterAuthorizationFailed,
		"the request requires ns.view on namespace:%s/%s; ask an administrator for it", c.session.Tenant, c.namespace)
}

// allowsClusterAction reports whether the client may make a request that Kafka authorizes on its cluster resource, and
// that felix allows to every client with a native permission. Any of actions suffices, anywhere in the namespace.
func (c *client) allowsClusterAction(actions rbac.Action) bool {
	grants, _, err := c.session.Grants()
	return err == nil && (grants.HasNativeActions() || grants.AllowedActionsWithin(c.namespaceObject())&actions != 0)
}

// authorizeClusterAction is like allowsClusterAction, but audits a rejection and returns its error.
func (c *client) authorizeClusterAction(actions rbac.Action) error {
	if c.allowsClusterAction(actions) {
		return nil
	}
	required := rbac.Requirement{Actions: actions, ObjectKind: "namespace", AnyActionSuffices: true}
	if err := c.session.Authorize(&required, c.namespaceObject()); err != nil {
		c.socket.closeIfDenialIsRetriable(err)
		return adminErrorf(codeClusterAuthorizationFailed, "%v", err)
	}
	return nil
}

// lookupTopic authorizes a request and returns the stream with the given name. It never creates a stream and
// never waits for the catalog, so it can miss a stream that another broker has just created. errorCode
// converts the error.
func (c *client) lookupTopic(required *rbac.Requirement, name string) (*shard.Stream, error) {
	if err := checkTopicName(name); err != nil {
		return nil, err
	}
	c.topicScratch = append(c.topicScratch[:0], name...)
	stream, err := c.session.Lookup(required, nil, c.tenantBytes, c.namespaceBytes, c.topicScratch)
	if stream == nil && err == nil {
		err = service.NotFound("stream", c.session.Tenant, c.namespace, name)
	}
	return stream, err
}

// tryLookupTopic is like lookupTopic, but returns nil instead of blocking or failing.
func (c *client) tryLookupTopic(required *rbac.Requirement, name []byte) *shard.Stream {
	stream := c.session.TryLookupStream(required, c.tenantBytes, c.namespaceBytes, name)
	if stream == nil || checkTopicName(stream.Config.Name) != nil {
		return nil
	}
	return stream
}

// findTopicByID returns the stream with the given topic ID, or nil if there is no such stream or the client
// may not see it.
func (c *client) findTopicByID(id [16]byte) *shard.Stream {
	stream := c.session.StreamByID(c.namespace, binary.BigEndian.Uint64(id[8:]))
	if stream == nil || topicID(stream) != id || !c.mayDescribe(stream) {
		return nil
	}
	return stream
}

func (c *client) mayDescribe(stream *shard.Stream) bool {
	return c.session.Allows(describeRequirement, service.PermissionObject(stream))
}

// listTopics returns the streams of the connection's namespace that the client may see, sorted by name.
func (c *client) listTopics() (topics []*shard.Stream, err error) {
	scan, err := c.session.ScanStreams(&rbac.Requirement{}, c.session.Tenant, c.namespace, "*", "")
	for more := true; more && err == nil; {
		var streams []*shard.Stream
		streams, more, err = scan.Next()
		for _, stream := range streams {
			if c.mayDescribe(stream) {
				topics = append(topics, stream)
			}
		}
	}
	return topics, err
}

// topicID returns the ID of a topic. A stream that replaces a deleted stream has another ID.
func topicID(stream *shard.Stream) [16]byte { return groups.TopicUUID(stream) }

// checkTopicName returns an error that wraps errInvalidTopic unless name is a valid name for a stream.
func checkTopicName(name string) error {
	if err := record.CheckName("stream", name); err != nil {
		return fmt.Errorf("%w: %w", errInvalidTopic, err)
	}
	return nil
}
