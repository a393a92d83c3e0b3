package wire

// Auth is the first message on every client stream. It carries the client's credentials and the
// flags and features that the client offers. With FeatureTokenRenewal, a later Auth replaces the
// stream's token.
type Auth struct {
	TenantID          string
	Token             string // may be empty
	ClientFlags       Flags  // frame layouts that the client understands
	HasClientFlags    bool   // if false, the broker responds with OK instead of AuthOK
	ClientFeatures    Features
	HasClientFeatures bool
	// SessionSecret optionally holds the AuthOK.SessionSecret of another TCP connection of the same
	// client. The broker then treats both connections as a single client.
	SessionSecret string
	// ClientName is an optional label that is shown to operators. It does not affect behaviour.
	ClientName string

	// HeartbeatMillis is the heartbeat interval that the client requests (FeatureHeartbeat).
	HeartbeatMillis    uint32
	HasHeartbeatMillis bool

	// ClusterID and InstanceID are the values from an earlier AuthOK that the client expects again
	// (FeatureBrokerIdentity). An empty value is omitted and matches every broker.
	ClusterID, InstanceID string

	NamedFeatures NamedFeatures // named features that the client understands
}

func (m *Auth) MessageType() string { return TypeAuth }

func (m *Auth) encodeOrDecode(f *fieldCodec) {
	f.stringField("tenant_id", &m.TenantID)
	f.stringField("token", &m.Token)
	f.optionalUintField("client_flags", &m.ClientFlags, &m.HasClientFlags)
	f.featuresField("client_features", "client_features_hi", &m.ClientFeatures, &m.HasClientFeatures)
	f.optionalStringField("client_name", &m.ClientName)
	f.optionalStringField("session", &m.SessionSecret)
	f.optionalUintField("heartbeat_ms", &m.HeartbeatMillis, &m.HasHeartbeatMillis)
	f.optionalStringField("cluster_id", &m.ClusterID)
	f.optionalStringField("instance_id", &m.InstanceID)
	f.namedFeaturesField("felix_features", &m.NamedFeatures)
}

// OfferedFlags returns the frame layouts that the client understands, which are OriginalV1Flags if
// it sent no flags.
func (m *Auth) OfferedFlags() Flags {
	if !m.HasClientFlags {
		return OriginalV1Flags
	}
	return m.ClientFlags
}

// AuthOK is the successful response to an Auth that included client flags.
type AuthOK struct {
	ServerFlags       Flags // flags that the client offered and the broker implements
	ServerFeatures    Features
	HasServerFeatures bool
	ListenerPorts     []uint16 // additional ports on the same host; omitted if empty
	PublishWindow     uint32   // maximum publishes in flight per stream or connection
	HasPublishWindow  bool     // set only if the client offered FeaturePublishPipeline
	MaxFrameBytes     uint32   // largest payload of a frame; 0 unless the client offered FeatureMultiplexedRequests
	SessionSecret     string   // secret for Auth.SessionSecret of the client's other connections; TCP only

	Identity BrokerIdentity // set only if the client offered FeatureBrokerIdentity

	NamedFeatures NamedFeatures // named features that the client offered and the broker serves
}

// A BrokerIdentity identifies the broker that a client has reached. Empty fields are omitted.
type BrokerIdentity struct {
	// ClusterID is the same for all brokers of a cluster. A standalone broker reports the ID of the
	// cluster that it would bootstrap, which lasts as long as its data directory.
	ClusterID string
	// NodeID identifies the broker within its cluster. The node ID of its core N has the suffix
	// ".N".
	NodeID string
	// InstanceID is random for each start of a standalone broker, and empty in a cluster. It
	// distinguishes brokers that run on clones of the same data directory.
	InstanceID string
}

// Matches reports whether the broker is acceptable to a client that expects a cluster and an
// instance. An empty argument matches every broker. The instance is ignored once the broker has
// become a member of a cluster.
func (id BrokerIdentity) Matches(clusterID, instanceID string) bool {
	if clusterID != "" && clusterID != id.ClusterID {
		return false
	}
	return instanceID == "" || id.InstanceID == "" || instanceID == id.InstanceID
}

func (m *AuthOK) MessageType() string { return TypeAuthOK }

func (m *AuthOK) encodeOrDecode(f *fieldCodec) {
	f.uintField("server_flags", &m.ServerFlags)
	f.featuresField("server_features", "server_features_hi", &m.ServerFeatures, &m.HasServerFeatures)
	f.optionalUintArrayField("listener_ports", &m.ListenerPorts)
	f.optionalUintField("publish_window", &m.PublishWindow, &m.HasPublishWindow)
	f.omitZeroUintField("max_frame_bytes", &m.MaxFrameBytes)
	f.optionalStringField("session", &m.SessionSecret)
	f.optionalStringField("cluster_id", &m.Identity.ClusterID)
	f.optionalStringField("node_id", &m.Identity.NodeID)
	f.optionalStringField("instance_id", &m.Identity.InstanceID)
	f.namedFeaturesField("felix_features", &m.NamedFeatures)
}

// OK is a success response without data. The broker sends it for StreamCreate, StreamDelete,
// GroupConsume, an Auth without client flags, and a CachePut without a request ID.
type OK struct{}

func (m *OK) MessageType() string        { return TypeOK }
func (m *OK) encodeOrDecode(*fieldCodec) {}

// Error is the response to a failed request. Without a request ID, it refers to the only
// outstanding request on its stream, or to the stream as a whole.
type Error struct {
	Message string // human-readable description

	// Code and Retry are valid if HasCode is set. Reason and RetryAfterMillis also require
	// HasDetail. The broker sends them only to clients that offered FeatureErrorCodes. An unknown
	// code is decoded as Code 0, with its name in CodeName.
	Code             Code
	CodeName         string
	Retry            Retry
	HasCode          bool
	Reason           string
	RetryAfterMillis uint64 // minimum delay before a retry; 0 means no delay
	HasDetail        bool

	RequestID    uint64
	HasRequestID bool // set only with FeatureMultiplexedRequests and on consumer streams
}

func (m *Error) MessageType() string { return TypeError }

func (m *Error) encodeOrDecode(f *fieldCodec) {
	f.messageField(&m.Message)
	m.encodeOrDecodeErrorFields(f)
	f.optionalUintField("request_id", &m.RequestID, &m.HasRequestID)
}

// encodeOrDecodeErrorFields encodes or decodes the code, retry class and detail of m.
func (m *Error) encodeOrDecodeErrorFields(f *fieldCodec) {
	f.encodeOrDecodeErrorFields(errorFieldRefs{
		code:             &m.Code,
		codeName:         &m.CodeName,
		retry:            &m.Retry,
		hasCode:          &m.HasCode,
		reason:           &m.Reason,
		retryAfterMillis: &m.RetryAfterMillis,
		hasDetail:        &m.HasDetail,
	})
}

// Unsupported is the response to a request whose type the broker does not implement. It is sent
// only to clients that offered FeatureUnsupported.
type Unsupported struct {
	RequestType  string
	Extension    string // name of the extension if RequestType is "extension"; otherwise empty
	RequestID    uint64
	HasRequestID bool
}

func (m *Unsupported) MessageType() string { return TypeUnsupported }

func (m *Unsupported) encodeOrDecode(f *fieldCodec) {
	f.stringField("request_type", &m.RequestType)
	f.optionalStringField("extension", &m.Extension)
	f.optionalUintField("request_id", &m.RequestID, &m.HasRequestID)
}

// Extension is a generic request that the protocol reserves for named extensions. A broker that
// does not implement the extension responds with Unsupported.
type Extension struct {
	Name         string
	RequestID    uint64
	HasRequestID bool
	Body         []byte // copy of the uninterpreted JSON value; nil if absent
}

func (m *Extension) MessageType() string { return TypeExtension }

func (m *Extension) encodeOrDecode(f *fieldCodec) {
	f.stringField("name", &m.Name)
	f.lenientRequestIDField(&m.RequestID, &m.HasRequestID)
	f.optionalRawJSONField("body", &m.Body)
}

// Unsupported builds the response that tells the sender that the extension requested by m is not
// supported. Send it only to a peer that offered FeatureUnsupported.
func (m *Extension) Unsupported() *Unsupported {
	return &Unsupported{
		RequestType:  TypeExtension,
		Extension:    m.Name,
		RequestID:    m.RequestID,
		HasRequestID: m.HasRequestID,
	}
}

// Topology requests the addresses of the brokers that a client can connect to.
type Topology struct{}

func (m *Topology) MessageType() string        { return TypeTopology }
func (m *Topology) encodeOrDecode(*fieldCodec) {}

// TopologyView is the response to Topology.
type TopologyView struct {
	Brokers []Broker // only brokers that clients can reach; an empty list is valid
}

// Broker is the node ID and client address of a broker in a TopologyView.
type Broker struct {
	NodeID string
	Addr   string // host:port
}

func (m *TopologyView) MessageType() string { return TypeTopologyView }

func (m *TopologyView) encodeOrDecode(f *fieldCodec) {
	f.objectArrayField("brokers", &m.Brokers, len(`{"node_id":"","addr":""}`), (*Broker).encodeOrDecode)
}

func (b *Broker) encodeOrDecode(f *fieldCodec) {
	f.stringField("node_id", &b.NodeID)
	f.stringField("addr", &b.Addr)
}

// NotLeader redirects a request to the broker that owns the shard. It is sent only to clients that
// offered FeatureRedirect.
type NotLeader struct {
	NodeID     string
	Addr       string // host:port; empty if unknown
	Generation uint64
}

func (m *NotLeader) MessageType() string { return TypeNotLeader }

func (m *NotLeader) encodeOrDecode(f *fieldCodec) {
	f.stringField("node_id", &m.NodeID)
	f.optionalStringField("addr", &m.Addr)
	f.uintField("generation", &m.Generation)
}
