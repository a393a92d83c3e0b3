package connection

import (
	"context"
	"encoding/binary"
	"fmt"
	"sync/atomic"

	"felix/broker/internal/base/quota"
	"felix/broker/internal/kafka/codes"
	"felix/broker/internal/kafka/groups"
	"felix/broker/internal/service"
	"felix/broker/internal/shard"
	"felix/broker/rbac"
	"felix/netio"
	"felix/netio/flow"
	"felix/wal/record"
)

// A Client is the identity behind a connection. It holds the session and the budgets that all APIs use, checks
// permissions on the namespace, and looks up its topics.
type Client struct {
	Socket  *Socket
	Service *service.Service
	ID      string // from the header of the latest request

	// These fields are set once, before the field authenticated is set. Any goroutine may read them afterwards.
	Session       *service.Session
	Namespace     string
	Memory        *flow.Meter // the connection's meter in the tenant's meter
	Shares        service.Shares
	authenticated atomic.Bool

	TenantBytes    []byte // Session.Tenant, for lookups
	NamespaceBytes []byte // Namespace, for lookups
	TopicScratch   []byte // the name of the topic that was looked up last

	// checkedEpoch is the permission epoch for which kafka.Server.Run has verified the session.
	checkedEpoch    atomic.Uint64
	checkingSession atomic.Bool
}

// SetSession makes the client authenticated, and gives it its shares of the budgets. It may be called only once.
func (c *Client) SetSession(session *service.Session, namespace string) {
	tenant := session.Account.Usage.Memory
	session.Core = c.Socket.Transport.FlowCore()
	c.Session, c.Namespace = session, namespace
	c.TenantBytes, c.NamespaceBytes = []byte(session.Tenant), []byte(namespace)
	c.Memory = c.Socket.Transport.Meter(tenant)
	c.Shares = *c.Service.Budgets().NewShares(session.Core, tenant, c.Memory)
	c.authenticated.Store(true)
}

// NeedsSessionCheck reports whether the session's permissions may have changed since their last check. If
// it returns true, the caller must call CheckSession.
func (c *Client) NeedsSessionCheck() bool {
	return c.authenticated.Load() && c.Session.PermissionEpoch() != c.checkedEpoch.Load() &&
		!c.checkingSession.Swap(true)
}

// CheckSession closes the connection if its session was revoked or has expired. It may block as
// service.Session.Grants does.
func (c *Client) CheckSession() {
	defer c.checkingSession.Store(false)
	_, epoch, err := c.Session.Grants()
	if err != nil {
		c.Socket.abort(netio.LogAuthFailed, "the session of %s has ended: %v", c.Session.Principal, err)
	}
	c.checkedEpoch.Store(epoch)
}

// CloseIfStalled closes the connection if it holds contended memory and transfers too slowly; see
// kafka.Server.endStalledTransfers. It is safe for concurrent use.
func (c *Client) CloseIfStalled(requests, responses *flow.Contention) {
	if !c.authenticated.Load() {
		return
	}
	s := c.Socket
	switch {
	case requests != nil && requests.MustEnd(c.Shares.Requests, &s.Reading.Transfer, s.Input.BytesRead.Load()):
		s.abort(netio.LogSlowFrame, "tenant %q held memory for which other clients waited", c.Session.Tenant)
	case responses != nil && s.writing.SizeBytes() > 0 &&
		responses.MustEnd(c.Shares.Responses, &s.writing.Transfer, s.deliveredBytes()):
		s.abort(netio.LogUnreadResponses, "tenant %q held memory for which other clients waited", c.Session.Tenant)
	default:
		return
	}
	c.Session.Account.Usage.RecordHit(quota.Memory)
}

// AwaitMemory blocks while the tenant exceeds its share of the broker's memory, or until ctx ends.
func (c *Client) AwaitMemory(ctx context.Context) error {
	return c.Service.Tenants().MemoryLimit.Await(ctx, c.Session.Account.Usage.Memory)
}

// ExceedsMemory reports whether AwaitMemory would block.
func (c *Client) ExceedsMemory() bool {
	return c.Service.Tenants().MemoryLimit.IsExceeded(c.Session.Account.Usage.Memory)
}

// ChargeConnection charges memory to the connection. If the tenant then exceeds its share, the broker closes the
// tenant's largest connections.
func (c *Client) ChargeConnection(bytes int64) {
	c.Memory.Add(flow.MemoryConnections, bytes)
	c.Service.Tenants().MemoryLimit.Check(c.Session.Account.Usage.Memory)
}

// NamespaceObject returns the connection's namespace, which plays the part of Kafka's cluster resource.
func (c *Client) NamespaceObject() rbac.Object { return rbac.ObjectAt(c.Session.Tenant, c.Namespace) }

// GroupObject returns the permission object for a group's use of a topic, or of all topics if topic is empty. No
// rule can name a group whose name felix would reject, so such a group needs the permission for the whole topic.
func (c *Client) GroupObject(group, topic string) rbac.Object {
	switch {
	case topic == "" || CheckTopicName(topic) != nil:
		return rbac.ObjectAt(c.Session.Tenant, c.Namespace)
	case record.CheckName("group", group) != nil:
		return rbac.ObjectAt(c.Session.Tenant, c.Namespace, topic)
	}
	return rbac.ObjectAt(c.Session.Tenant, c.Namespace, topic, group)
}

// AuthorizeView returns an error with the code CLUSTER_AUTHORIZATION_FAILED unless the client meets ViewRequirement.
func (c *Client) AuthorizeView(acl rbac.Action) error {
	err := c.Session.Authorize(new(ViewRequirement(acl)), c.NamespaceObject())
	if err == nil {
		return nil
	}
	c.Socket.CloseIfDenialIsRetriable(err)
	return codes.Errorf(codes.ClusterAuthorizationFailed,
		"the request requires ns.view on namespace:%s/%s; ask an administrator for it", c.Session.Tenant, c.Namespace)
}

// AllowsClusterAction reports whether the client may make a request that Kafka authorizes on its cluster resource, and
// that felix allows to every client with a native permission. Any of actions suffices, anywhere in the namespace.
func (c *Client) AllowsClusterAction(actions rbac.Action) bool {
	grants, _, err := c.Session.Grants()
	return err == nil && (grants.HasNativeActions() || grants.AllowedActionsWithin(c.NamespaceObject())&actions != 0)
}

// AuthorizeClusterAction is like AllowsClusterAction, but audits a rejection and returns its error.
func (c *Client) AuthorizeClusterAction(actions rbac.Action) error {
	if c.AllowsClusterAction(actions) {
		return nil
	}
	required := rbac.Requirement{Actions: actions, ObjectKind: "namespace", AnyActionSuffices: true}
	if err := c.Session.Authorize(&required, c.NamespaceObject()); err != nil {
		c.Socket.CloseIfDenialIsRetriable(err)
		return codes.Errorf(codes.ClusterAuthorizationFailed, "%v", err)
	}
	return nil
}

// LookupTopic authorizes a request and returns the stream with the given name. It never creates a stream and
// never waits for the catalog, so it can miss a stream that another broker has just created. codes.Of
// converts the error.
func (c *Client) LookupTopic(required *rbac.Requirement, name string) (*shard.Stream, error) {
	if err := CheckTopicName(name); err != nil {
		return nil, err
	}
	c.TopicScratch = append(c.TopicScratch[:0], name...)
	stream, err := c.Session.Lookup(required, nil, c.TenantBytes, c.NamespaceBytes, c.TopicScratch)
	if stream == nil && err == nil {
		err = service.NotFound("stream", c.Session.Tenant, c.Namespace, name)
	}
	return stream, err
}

// TryLookupTopic is like LookupTopic, but returns nil instead of blocking or failing.
func (c *Client) TryLookupTopic(required *rbac.Requirement, name []byte) *shard.Stream {
	stream := c.Session.TryLookupStream(required, c.TenantBytes, c.NamespaceBytes, name)
	if stream == nil || CheckTopicName(stream.Config.Name) != nil {
		return nil
	}
	return stream
}

// FindTopicByID returns the stream with the given topic ID, or nil if there is no such stream or the client
// may not see it.
func (c *Client) FindTopicByID(id [16]byte) *shard.Stream {
	stream := c.Session.StreamByID(c.Namespace, binary.BigEndian.Uint64(id[8:]))
	if stream == nil || TopicID(stream) != id || !c.MayDescribe(stream) {
		return nil
	}
	return stream
}

func (c *Client) MayDescribe(stream *shard.Stream) bool {
	return c.Session.Allows(DescribeRequirement, service.PermissionObject(stream))
}

// ListTopics returns the streams of the connection's namespace that the client may see, sorted by name.
func (c *Client) ListTopics() (topics []*shard.Stream, err error) {
	scan, err := c.Session.ScanStreams(&rbac.Requirement{}, c.Session.Tenant, c.Namespace, "*", "")
	for more := true; more && err == nil; {
		var streams []*shard.Stream
		streams, more, err = scan.Next()
		for _, stream := range streams {
			if c.MayDescribe(stream) {
				topics = append(topics, stream)
			}
		}
	}
	return topics, err
}

// TopicID returns the ID of a topic. A stream that replaces a deleted stream has another ID.
func TopicID(stream *shard.Stream) [16]byte { return groups.TopicUUID(stream) }

// CheckTopicName returns an error that wraps codes.ErrInvalidTopic unless name is a valid name for a stream.
func CheckTopicName(name string) error {
	if err := record.CheckName("stream", name); err != nil {
		return fmt.Errorf("%w: %w", codes.ErrInvalidTopic, err)
	}
	return nil
}
