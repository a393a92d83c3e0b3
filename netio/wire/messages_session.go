package wire

// Auth opens every stream of a client, and renews it (FeatureTokenRenewal).
type Auth struct {
	TenantID          string
	Token             string // may be empty
	ClientFlags       Flags  // frames that the client can read
	HasClientFlags    bool   // false: the answer is OK instead of AuthOK
	ClientFeatures    Features
	HasClientFeatures bool
	// Session is AuthOK.Session of another TCP connection of the same client. Both then count as one client. Empty is absent.
	Session string
	// ClientName is what the client calls itself, for operators. Nothing is decided by it. Empty is absent.
	ClientName string

	// HeartbeatMillis is the heartbeat interval that the client requests (FeatureHeartbeat).
	HeartbeatMillis    uint32
	HasHeartbeatMillis bool

	// ClusterID and InstanceID are the values of an earlier AuthOK that the client expects again
	// (FeatureBrokerIdentity). Empty is absent and matches every broker.
	ClusterID, InstanceID string
}

func (m *Auth) MessageType() string { return TypeAuth }

func (m *Auth) fields(f *fieldCodec) {
	f.str("tenant_id", &m.TenantID)
	f.str("token", &m.Token)
	optNum(f, "client_flags", &m.ClientFlags, &m.HasClientFlags)
	f.features("client_features", "client_features_hi", &m.ClientFeatures, &m.HasClientFeatures)
	f.optStr("client_name", &m.ClientName)
	f.optStr("session", &m.Session)
	optNum(f, "heartbeat_ms", &m.HeartbeatMillis, &m.HasHeartbeatMillis)
	f.optStr("cluster_id", &m.ClusterID)
	f.optStr("instance_id", &m.InstanceID)
}

// OfferedFlags returns what the client can read: OriginalV1Flags when it says nothing.
func (m *Auth) OfferedFlags() Flags {
	if !m.HasClientFlags {
		return OriginalV1Flags
	}
	return m.ClientFlags
}

// AuthOK answers an Auth that carried client flags.
type AuthOK struct {
	ServerFlags       Flags // what the broker implements and the client offered
	ServerFeatures    Features
	HasServerFeatures bool
	ListenerPorts     []uint16 // further ports of the same host; none is the same as absent
	PublishWindow     uint32   // unanswered publishes per stream or connection
	HasPublishWindow  bool     // only to a client that offered FeaturePublishPipeline
	Session           string   // over TCP only: a secret that joins further connections to this client; empty is absent

	Identity BrokerIdentity // only to a client that offered FeatureBrokerIdentity
}

// A BrokerIdentity tells a client which broker it has reached. Empty fields are absent.
type BrokerIdentity struct {
	// ClusterID is the same for all brokers of a cluster. A standalone broker reports the ID of the
	// cluster that it would bootstrap, which lasts as long as its data directory.
	ClusterID string
	// NodeID names the broker in its cluster. The NodeID of each of its cores adds ".N".
	NodeID string
	// InstanceID is random for each start of a standalone broker, and empty in a cluster. It
	// distinguishes brokers that run on copies of one data directory.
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

func (m *AuthOK) fields(f *fieldCodec) {
	num(f, "server_flags", &m.ServerFlags)
	f.features("server_features", "server_features_hi", &m.ServerFeatures, &m.HasServerFeatures)
	optNumbers(f, "listener_ports", &m.ListenerPorts)
	optNum(f, "publish_window", &m.PublishWindow, &m.HasPublishWindow)
	f.optStr("session", &m.Session)
	f.optStr("cluster_id", &m.Identity.ClusterID)
	f.optStr("node_id", &m.Identity.NodeID)
	f.optStr("instance_id", &m.Identity.InstanceID)
}

// OK answers an Auth without client flags, StreamCreate and StreamDelete.
type OK struct{}

func (m *OK) MessageType() string { return TypeOK }
func (m *OK) fields(*fieldCodec)  {}

// Error refuses the one request on its stream.
type Error struct {
	Message string // for people

	// Code, Retry, Reason and RetryAfterMillis count with HasCode, the last two with HasDetail besides. They are sent only to a client that
	// offered FeatureErrorCodes. A code that this package does not know has Code 0 and its name in CodeName.
	Code             Code
	CodeName         string
	Retry            Retry
	HasCode          bool
	Reason           string
	RetryAfterMillis uint64 // milliseconds; 0 is none
	HasDetail        bool

	RequestID    uint64
	HasRequestID bool // only with FeatureSharedStream
}

func (m *Error) MessageType() string { return TypeError }

func (m *Error) fields(f *fieldCodec) {
	f.str("message", &m.Message)
	m.errorFields(f)
	optNum(f, "request_id", &m.RequestID, &m.HasRequestID)
}

func (m *Error) errorFields(f *fieldCodec) {
	f.errorFields(errorFieldRefs{&m.Code, &m.CodeName, &m.Retry, &m.HasCode, &m.Reason, &m.RetryAfterMillis, &m.HasDetail})
}

// Unsupported answers a request of a type that the broker does not serve, for a client that offered FeatureUnsupported.
type Unsupported struct {
	RequestType  string
	Extension    string // name of the extension when RequestType is "extension"; empty is absent
	RequestID    uint64
	HasRequestID bool
}

func (m *Unsupported) MessageType() string { return TypeUnsupported }

func (m *Unsupported) fields(f *fieldCodec) {
	f.str("request_type", &m.RequestType)
	f.optStr("extension", &m.Extension)
	optNum(f, "request_id", &m.RequestID, &m.HasRequestID)
}

// Extension is a request of the reserved area. A broker without extensions answers Unsupported.
type Extension struct {
	Name         string
	RequestID    uint64
	HasRequestID bool
	Body         []byte // one JSON value as it stands in the message, a copy; nil is absent
}

func (m *Extension) MessageType() string { return TypeExtension }

func (m *Extension) fields(f *fieldCodec) {
	f.str("name", &m.Name)
	f.lenientRequestID(&m.RequestID, &m.HasRequestID)
	f.optRaw("body", &m.Body)
}

// Unsupported returns the answer for a peer that offered FeatureUnsupported.
func (m *Extension) Unsupported() *Unsupported {
	return &Unsupported{RequestType: TypeExtension, Extension: m.Name, RequestID: m.RequestID, HasRequestID: m.HasRequestID}
}

// Topology asks for the brokers that a client may dial.
type Topology struct{}

func (m *Topology) MessageType() string { return TypeTopology }
func (m *Topology) fields(*fieldCodec)  {}

// TopologyView answers Topology.
type TopologyView struct {
	Brokers []Broker // only addresses that clients can reach; none is a good answer
}

// Broker is one entry of a TopologyView.
type Broker struct {
	NodeID string
	Addr   string // host:port
}

func (m *TopologyView) MessageType() string { return TypeTopologyView }

func (m *TopologyView) fields(f *fieldCodec) {
	objectList(f, "brokers", &m.Brokers, len(`{"node_id":"","addr":""}`), (*Broker).fields)
}

func (b *Broker) fields(f *fieldCodec) {
	f.str("node_id", &b.NodeID)
	f.str("addr", &b.Addr)
}

// NotLeader redirects a request to the broker that owns the shard. Only for clients that offered FeatureRedirect.
type NotLeader struct {
	NodeID     string
	Addr       string // host:port; empty is absent
	Generation uint64
}

func (m *NotLeader) MessageType() string { return TypeNotLeader }

func (m *NotLeader) fields(f *fieldCodec) {
	f.str("node_id", &m.NodeID)
	f.optStr("addr", &m.Addr)
	num(f, "generation", &m.Generation)
}
