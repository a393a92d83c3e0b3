package api

// A Connection is an open connection of a client. A QUIC connection is listed once for each of its first 16 identities.
type Connection struct {
	ID     string `json:"id"`     // identifies the connection in the whole cluster
	Broker string `json:"broker"` // name of the broker
	// Protocol is "flx1-tcp", "flx1-quic", "kafka" or "http".
	Protocol string `json:"protocol"`
	// Address is the client's IP:port, which a trusted load balancer may have supplied.
	Address string `json:"address"`
	// TenantID is empty until the client has authenticated. For HTTP, it is that of the latest request.
	TenantID  string `json:"tenant_id"`
	Principal string `json:"principal"`
	// ClientName is chosen by the client. It is Kafka's client.id, or HTTP's User-Agent.
	ClientName    string `json:"client_name"`
	AgeSeconds    int64  `json:"age_seconds"`
	ReceivedBytes uint64 `json:"received_bytes"` // from the client, since the connection was opened
	SentBytes     uint64 `json:"sent_bytes"`     // to the client, since the connection was opened
}

// A ConnectionList is a page of the connections of all brokers, sorted by ID.
type ConnectionList struct {
	Items      []Connection `json:"items"`
	NextCursor string       `json:"next_cursor,omitempty"`
	// Missing names each broker whose connections are not included, with the reason.
	Missing []string `json:"missing,omitempty"`
}
