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

func (m *ShardInspect) encodeOrDecode(f *fieldCodec) {
	f.stringField("tenant_id", &m.TenantID)
	f.stringField("namespace", &m.Namespace)
	f.stringField("name", &m.Name)
	f.twoValueEnumField("kind", &m.Kind, ShardKindStream, ShardKindCache)
	f.uintField("shard", &m.Shard)
	f.uintField("request_id", &m.RequestID)
}

// ShardInspectInfo is the response to ShardInspect.
type ShardInspectInfo struct {
	View      ShardView
	RequestID uint64
}

// ShardView is a broker's view of the state of a shard. A standalone broker sets only Tail and the
// fields declared before Generation.
type ShardView struct {
	NodeID           string // empty outside a cluster
	Shards           uint32 // shard count of the stream or cache
	Role             string // leader, follower, none
	Phase            string // unassigned, opening, fencing, active, draining, closed, failed
	Serving          bool
	NotServingReason string // machine-readable cause if Serving is false; may be empty
	NotServingDetail string // human-readable form of NotServingReason; may be empty

	Generation    uint64
	HasGeneration bool
	// The fields whose names end in JSON hold uninterpreted JSON values, or nil if absent.
	AssignmentJSON        []byte
	FenceJSON             []byte
	LeaseJSON             []byte
	Tail                  record.Offset // offset of the next record
	HasTail               bool
	Committed             record.Offset // first offset that is not yet visible to readers
	HasCommitted          bool
	AcceptedGeneration    uint64
	HasAcceptedGeneration bool
	ReplicasJSON          []byte
}

func (m *ShardInspectInfo) MessageType() string { return TypeShardInspectInfo }

func (m *ShardInspectInfo) encodeOrDecode(f *fieldCodec) {
	f.objectField("view", m.View.encodeOrDecode)
	f.uintField("request_id", &m.RequestID)
}

func (v *ShardView) encodeOrDecode(f *fieldCodec) {
	f.stringField("node_id", &v.NodeID)
	f.uintField("shards", &v.Shards)
	f.stringField("role", &v.Role)
	f.stringField("phase", &v.Phase)
	f.boolField("serving", &v.Serving)
	f.optionalStringField("reason", &v.NotServingReason)
	f.optionalStringField("detail", &v.NotServingDetail)
	f.optionalUintField("generation", &v.Generation, &v.HasGeneration)
	f.optionalRawJSONField("assignment", &v.AssignmentJSON)
	f.optionalRawJSONField("fence", &v.FenceJSON)
	f.optionalRawJSONField("lease", &v.LeaseJSON)
	f.optionalUintField("tail", &v.Tail, &v.HasTail)
	f.optionalUintField("committed", &v.Committed, &v.HasCommitted)
	f.optionalUintField("accepted_generation", &v.AcceptedGeneration, &v.HasAcceptedGeneration)
	f.optionalRawJSONField("replicas", &v.ReplicasJSON)
}

// SubscriptionsList requests a page of a broker's subscriptions, ordered by stream, shard and
// subscriber ID.
type SubscriptionsList struct {
	Filter    SubscriptionFilter
	Limit     uint32 // page size, from 1 to MaxSubscriptionsPageSize
	HasLimit  bool   // if false, the page size is DefaultSubscriptionsPageSize
	Cursor    SubscriptionCursor
	HasCursor bool // if set, the page starts after Cursor
	RequestID uint64
}

// The default and maximum number of entries in a page of subscriptions.
const (
	DefaultSubscriptionsPageSize = 100
	MaxSubscriptionsPageSize     = 1000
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

func (m *SubscriptionsList) encodeOrDecode(f *fieldCodec) {
	f.objectField("filter", m.Filter.encodeOrDecode)
	f.optionalUintField("limit", &m.Limit, &m.HasLimit)
	f.optionalObjectField("cursor", &m.HasCursor, m.Cursor.encodeOrDecode)
	f.uintField("request_id", &m.RequestID)
}

func (v *SubscriptionFilter) encodeOrDecode(f *fieldCodec) {
	f.optionalStringField("tenant_id", &v.TenantID)
	f.optionalStringField("namespace", &v.Namespace)
	f.optionalStringField("stream", &v.Stream)
	f.optionalUintField("shard", &v.Shard, &v.HasShard)
	f.optionalStringField("principal", &v.Principal)
	f.optionalBoolField("dropping", &v.Dropping)
}

func (c *SubscriptionCursor) encodeOrDecode(f *fieldCodec) {
	c.Scope.encodeOrDecode(f)
	f.uintField("shard", &c.Shard)
	f.uintField("subscriber_id", &c.SubscriberID)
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
	ConnectionID      uint64        // the broker's ID for the connection; 0 if unknown
	ClientAddr        string        // host:port of the client; empty if unknown
	Principal         string        // empty if unknown
	OverflowPolicy    string        // overflow policy of the queue: block, drop_new or drop_old
	QueueDepth        uint64        // number of queued frames
	QueueCapacity     uint64        // queue capacity in frames
	DroppedRecords    uint64        // number of dropped records
	Position          record.Offset // offset after the last record removed from the queue
	HasPosition       bool
	Tail              record.Offset // first offset that is not yet visible to readers
	AgeMillis         uint64
}

func (m *SubscriptionsListInfo) MessageType() string { return TypeSubscriptionsListInfo }

func (m *SubscriptionsListInfo) encodeOrDecode(f *fieldCodec) {
	f.stringField("node_id", &m.NodeID)
	const shortestEntry = `{"tenant_id":"","namespace":"","stream":"","shard":0,"subscriber_id":0,` +
		`"policy":"","depth":0,"capacity":0,"dropped":0,"tail":0,"age_ms":0}`
	f.objectArrayField("subscriptions", &m.Subscriptions, len(shortestEntry), (*SubscriptionEntry).encodeOrDecode)
	f.optionalObjectField("next_cursor", &m.HasNextCursor, m.NextCursor.encodeOrDecode)
	f.uintField("request_id", &m.RequestID)
}

func (e *SubscriptionEntry) encodeOrDecode(f *fieldCodec) {
	e.Scope.encodeOrDecode(f)
	f.uintField("shard", &e.Shard)
	f.uintField("subscriber_id", &e.SubscriberID)
	f.optionalUintField("subscription_id", &e.SubscriptionID, &e.HasSubscriptionID)
	f.omitZeroUintField("connection", &e.ConnectionID)
	f.optionalStringField("peer", &e.ClientAddr)
	f.optionalStringField("principal", &e.Principal)
	f.stringField("policy", &e.OverflowPolicy)
	f.uintField("depth", &e.QueueDepth)
	f.uintField("capacity", &e.QueueCapacity)
	f.uintField("dropped", &e.DroppedRecords)
	f.optionalUintField("position", &e.Position, &e.HasPosition)
	f.uintField("tail", &e.Tail)
	f.uintField("age_ms", &e.AgeMillis)
}
