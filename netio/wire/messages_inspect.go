package wire

import "felix/wal/record"

// ShardInspect requests the state of a shard as seen by the receiving broker.
type ShardInspect struct {
	TenantID, Namespace, Name string
	Kind                      ShardKind
	Shard                     uint32
	RequestID                 uint64
}

func (m *ShardInspect) MessageType() string { return TypeShardInspect }

func (m *ShardInspect) fields(f *fieldCodec) {
	f.str("tenant_id", &m.TenantID)
	f.str("namespace", &m.Namespace)
	f.str("name", &m.Name)
	twoValueEnum(f, "kind", &m.Kind, ShardKindStream, ShardKindCache)
	num(f, "shard", &m.Shard)
	num(f, "request_id", &m.RequestID)
}

// ShardInspectInfo is the response to ShardInspect.
type ShardInspectInfo struct {
	View      ShardView
	RequestID uint64
}

// ShardView is a broker's view of the state of a shard. A standalone broker sets only Tail and the
// fields declared before Generation.
type ShardView struct {
	NodeID  string // empty outside a cluster
	Shards  uint32 // shard count of the stream or cache
	Role    string // leader, follower, none
	Phase   string // unassigned, opening, fencing, active, draining, closed, failed
	Serving bool
	Reason  string // machine-readable cause if Serving is false; may be empty
	Detail  string // human-readable form of Reason; may be empty

	Generation    uint64
	HasGeneration bool
	// Assignment, Fence, Lease and Replicas hold uninterpreted JSON values, or nil if absent.
	Assignment            []byte
	Fence                 []byte
	Lease                 []byte
	Tail                  record.Offset // offset of the next record
	HasTail               bool
	Committed             record.Offset // first offset that is not yet visible to readers
	HasCommitted          bool
	AcceptedGeneration    uint64
	HasAcceptedGeneration bool
	Replicas              []byte
}

func (m *ShardInspectInfo) MessageType() string { return TypeShardInspectInfo }

func (m *ShardInspectInfo) fields(f *fieldCodec) {
	f.requiredObject("view", m.View.fields)
	num(f, "request_id", &m.RequestID)
}

func (v *ShardView) fields(f *fieldCodec) {
	f.str("node_id", &v.NodeID)
	num(f, "shards", &v.Shards)
	f.str("role", &v.Role)
	f.str("phase", &v.Phase)
	f.boolean("serving", &v.Serving)
	f.optStr("reason", &v.Reason)
	f.optStr("detail", &v.Detail)
	optNum(f, "generation", &v.Generation, &v.HasGeneration)
	f.optRaw("assignment", &v.Assignment)
	f.optRaw("fence", &v.Fence)
	f.optRaw("lease", &v.Lease)
	optNum(f, "tail", &v.Tail, &v.HasTail)
	optNum(f, "committed", &v.Committed, &v.HasCommitted)
	optNum(f, "accepted_generation", &v.AcceptedGeneration, &v.HasAcceptedGeneration)
	f.optRaw("replicas", &v.Replicas)
}

// SubscriptionsList requests a page of a broker's subscriptions, ordered by stream, shard and
// subscriber ID.
type SubscriptionsList struct {
	Filter    SubscriptionFilter
	Limit     uint32 // page size, from 1 to MaxSubscriptionsPage
	HasLimit  bool   // if false, the page size is DefaultSubscriptionsPage
	Cursor    SubscriptionCursor
	HasCursor bool // if set, the page starts after Cursor
	RequestID uint64
}

// The default and maximum number of entries in a page of subscriptions.
const (
	DefaultSubscriptionsPage = 100
	MaxSubscriptionsPage     = 1000
)

// SubscriptionFilter selects the subscriptions to list. An empty field matches every subscription.
type SubscriptionFilter struct {
	TenantID, Namespace, Stream string
	Shard                       uint32
	HasShard                    bool
	Principal                   string
	Dropping                    bool // match only subscriptions that have dropped records
}

// SubscriptionCursor is a position in the ordered list of subscriptions, used for pagination.
type SubscriptionCursor struct {
	Scope
	Shard        uint32
	SubscriberID uint64
}

func (m *SubscriptionsList) MessageType() string { return TypeSubscriptionsList }

func (m *SubscriptionsList) fields(f *fieldCodec) {
	f.requiredObject("filter", m.Filter.fields)
	optNum(f, "limit", &m.Limit, &m.HasLimit)
	f.optObject("cursor", &m.HasCursor, m.Cursor.fields)
	num(f, "request_id", &m.RequestID)
}

func (v *SubscriptionFilter) fields(f *fieldCodec) {
	f.optStr("tenant_id", &v.TenantID)
	f.optStr("namespace", &v.Namespace)
	f.optStr("stream", &v.Stream)
	optNum(f, "shard", &v.Shard, &v.HasShard)
	f.optStr("principal", &v.Principal)
	f.optBool("dropping", &v.Dropping)
}

func (c *SubscriptionCursor) fields(f *fieldCodec) {
	c.Scope.fields(f)
	num(f, "shard", &c.Shard)
	num(f, "subscriber_id", &c.SubscriberID)
}

// SubscriptionsListInfo is the response to SubscriptionsList.
type SubscriptionsListInfo struct {
	NodeID        string // empty outside a cluster
	Subscriptions []SubscriptionEntry
	NextCursor    SubscriptionCursor
	HasNextCursor bool // more subscriptions may follow after NextCursor
	RequestID     uint64
}

// SubscriptionEntry describes a subscription in a SubscriptionsListInfo.
type SubscriptionEntry struct {
	Scope
	Shard             uint32
	SubscriberID      uint64 // ID that the broker uses for the subscription
	SubscriptionID    uint64 // ID of the subscription on its connection
	HasSubscriptionID bool
	Connection        uint64        // the broker's ID for the connection; 0 if unknown
	Peer              string        // host:port of the client; empty if unknown
	Principal         string        // empty if unknown
	Policy            string        // overflow policy of the queue: block, drop_new or drop_old
	Depth             uint64        // number of queued frames
	Capacity          uint64        // queue capacity in frames
	Dropped           uint64        // number of dropped records
	Position          record.Offset // offset after the last record removed from the queue
	HasPosition       bool
	Tail              record.Offset // first offset that is not yet visible to readers
	AgeMillis         uint64
}

func (m *SubscriptionsListInfo) MessageType() string { return TypeSubscriptionsListInfo }

func (m *SubscriptionsListInfo) fields(f *fieldCodec) {
	f.str("node_id", &m.NodeID)
	const shortestEntry = `{"tenant_id":"","namespace":"","stream":"","shard":0,"subscriber_id":0,` +
		`"policy":"","depth":0,"capacity":0,"dropped":0,"tail":0,"age_ms":0}`
	objectList(f, "subscriptions", &m.Subscriptions, len(shortestEntry), (*SubscriptionEntry).fields)
	f.optObject("next_cursor", &m.HasNextCursor, m.NextCursor.fields)
	num(f, "request_id", &m.RequestID)
}

func (e *SubscriptionEntry) fields(f *fieldCodec) {
	e.Scope.fields(f)
	num(f, "shard", &e.Shard)
	num(f, "subscriber_id", &e.SubscriberID)
	optNum(f, "subscription_id", &e.SubscriptionID, &e.HasSubscriptionID)
	optNonzero(f, "connection", &e.Connection)
	f.optStr("peer", &e.Peer)
	f.optStr("principal", &e.Principal)
	f.str("policy", &e.Policy)
	num(f, "depth", &e.Depth)
	num(f, "capacity", &e.Capacity)
	num(f, "dropped", &e.Dropped)
	optNum(f, "position", &e.Position, &e.HasPosition)
	num(f, "tail", &e.Tail)
	num(f, "age_ms", &e.AgeMillis)
}
