package membership

import (
	"log/slog"
	"net/netip"
	"time"

	"felix/broker/internal/catalog/datadir"
	"felix/broker/internal/cluster"
	"felix/core/compat"
	"felix/netio/sockets"
)

// Config configures a Membership. broker.ClusterConfig documents the settings in the first group.
type Config struct {
	Name, Zone       string
	JoinFile         string
	Peers            []string
	MustJoin, Rejoin bool
	ListenAddr       netip.AddrPort
	Advertise        string // a host or host:port, not empty
	// ReadSecret returns the current content of cluster_secret_file. It is nil without that setting.
	ReadSecret func() ([]byte, error)

	Dir      *datadir.Dir
	Identity datadir.NodeIdentity // applies until the broker belongs to a cluster
	Cores    int
	Versions compat.Range // the cluster versions of this build

	Host       Host
	Network    sockets.Network
	Now        func() time.Time     // this broker's wall clock
	ClusterNow func() time.Time     // the cluster's wall clock, for times that other brokers also evaluate
	Elapsed    func() time.Duration // a monotonic clock
	Log        *slog.Logger
}

// A Host is the rest of the broker. Its methods must be safe for concurrent use.
type Host interface {
	// NewNode adds the cores, the storage and the handlers to a configuration, and returns the result of cluster.New.
	NewNode(cluster.Config) *cluster.Node
	// AnnounceListeners tells a started node at which addresses it serves clients.
	AnnounceListeners(n *cluster.Node, peerHost string)

	// IssueCertificate issues the client-facing certificate from the cluster's CA, unless certificate files are
	// configured. It replaces tls/cert.pem with the roots that clients must trust, which are the same on all nodes.
	IssueCertificate(identity datadir.ClusterIdentity, peerHost string) error
	// IssueRestoredCertificate is like IssueCertificate for a standalone broker.
	IssueRestoredCertificate(*datadir.PortableCA) error
	// DevCertificatePEM returns the development certificate with its key, or nil if certificate files are configured.
	DevCertificatePEM() ([]byte, error)

	// CheckRunning returns an error once the broker has begun to stop.
	CheckRunning() error
	// ReportWaiting publishes the reason why a starting broker waits for its peers.
	ReportWaiting(reason string)
	// RecordEviction counts a connection that the peer port has closed to admit another.
	RecordEviction(remote netip.Addr)
	// MarkDataLost reports that a member has restarted with an empty data directory.
	MarkDataLost(nodeName string)
	// InvalidateSessions makes the sessions of a tenant, or of all tenants for "", check their credentials again.
	InvalidateSessions(tenant string)
	// RequiresAuth reports whether clients must authenticate.
	RequiresAuth() bool
}
