package membership

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"felix/broker/internal/base/netaddr"
	"felix/broker/internal/catalog"
	"felix/broker/internal/catalog/datadir"
	"felix/broker/internal/cluster"
	"felix/core/pace"
	"felix/replicate/peer"
	"felix/replicate/placement"
)

const (
	// MaintenanceInterval is the time between two calls of RunMaintenance.
	MaintenanceInterval = time.Second
	// leadershipTransferTimeout limits the wait for other brokers to take over the lanes.
	leadershipTransferTimeout = 5 * time.Second
	// DrainForwardingPeriod is how long a draining broker keeps forwarding requests after it has transferred
	// leadership. Clients learn the new leaders from the responses.
	DrainForwardingPeriod = 250 * time.Millisecond
)

// A Membership manages a broker's participation in a cluster, including joining and inviting. A
// standalone broker has a membership without a node. Its methods may be called from any goroutine.
type Membership struct {
	config  Config
	keyring *datadir.Keyring // see Resume
	catalog *catalog.Catalog // see Attach
	local   *cluster.LocalNode
	outcome joinOutcome // see JoinIfNeeded

	node     atomic.Pointer[cluster.Node] // nil while the broker is standalone
	isMember atomic.Bool                  // set during startup, before node, if the broker belongs to a cluster

	mu                 sync.Mutex
	mesh               *peer.Mesh              // nil until the peer port is needed
	advertisedPeerAddr string                  // advertised peer address
	identity           datadir.ClusterIdentity // once node is set, only a CA rotation changes it
	joinSecret         []byte                  // content of cluster_secret_file; immutable once mesh is set
	hasStandaloneData  bool                    // the broker had its own streams or identities; immutable once mesh is set
	invitations        map[string]*invitation

	restoredCA *datadir.PortableCA // set at startup if a restore has kept the CA; see backup_ca.go

	stopTrust context.CancelFunc // stops maintainTrust; nil until node is set
	trustTask sync.WaitGroup

	peersMu           sync.Mutex // guards the next two fields; see savePeers
	savedPeerAddrs    map[cluster.NodeID]string
	savingPeersFailed bool

	removedCtx  context.Context // cancelled when this node is removed from the cluster
	markRemoved context.CancelFunc

	denylist       denylist
	catalogIsStale atomic.Bool // the catalog is older than the limit of RunMaintenance
}

// New returns the membership of a broker that is starting. It opens nothing.
func New(config Config) *Membership {
	m := &Membership{config: config, invitations: map[string]*invitation{}}
	m.removedCtx, m.markRemoved = context.WithCancel(context.Background())
	return m
}

// Attach supplies the components that the broker creates after Resume. It must precede NewNode and Start.
func (m *Membership) Attach(c *catalog.Catalog, local *cluster.LocalNode) {
	m.catalog, m.local = c, local
}

// Name returns the broker's name, which is final after Resume.
func (m *Membership) Name() string { return m.config.Identity.Name }

// ClusterID returns the ID of the cluster, or the ID that a standalone broker would give to a new cluster.
func (m *Membership) ClusterID() string {
	return cmp.Or(m.identity.ClusterID, m.config.Identity.ClusterID)
}

// ClusterSecret returns the secret that encrypts the signing secrets in the catalog. It is valid once the catalog has a
// layout, and takes no lock, so the catalog's callbacks may call it.
func (m *Membership) ClusterSecret() []byte { return m.identity.Secret }

// PeerAddr returns the advertised address of the peer port, once that is open.
func (m *Membership) PeerAddr() string { return m.advertisedPeerAddr }

// Removed returns a channel that is closed when this node has been removed from its cluster.
func (m *Membership) Removed() <-chan struct{} { return m.removedCtx.Done() }

// Node returns the broker's cluster node, or nil while the broker is standalone.
func (m *Membership) Node() *cluster.Node { return m.node.Load() }

// openPeerPort opens the peer port, unless it is already open. previousAddr is this node's last
// known peer address. If it is empty, the node is new, and a missing node key is generated.
func (m *Membership) openPeerPort(previousAddr string) error {
	c := &m.config
	if m.mesh != nil {
		return nil
	}
	key, err := m.config.Dir.ReadNodeKey()
	if errors.Is(err, fs.ErrNotExist) && previousAddr == "" {
		key, err = peer.NewKey()
		if err == nil {
			err = m.config.Dir.WriteNodeKey(key)
		}
	}
	if err != nil {
		return m.MetaFileError(datadir.NodeKeyFile, err)
	}
	addr := c.ListenAddr
	config := peer.Config{
		Key: key, JoinHandler: m.JoinHandler(), OnEvict: c.Host.RecordEviction, Network: c.Network, Now: c.Now, Log: c.Log,
	}
	if addr.Port() == 0 {
		// Prefer the previous port, because the other brokers try it first.
		previous, _ := netip.ParseAddrPort(previousAddr)
		m.mesh, _ = peer.Listen(netip.AddrPortFrom(addr.Addr(), previous.Port()), config)
	}
	if m.mesh == nil {
		m.mesh, err = peer.Listen(addr, config)
		if err != nil {
			return fmt.Errorf("listen for other brokers on %s: %w; stop the process that uses the port, "+
				"or choose another with --peer-listen", addr, err)
		}
	}
	m.advertisedPeerAddr = c.Advertise
	if netaddr.StripPort(m.advertisedPeerAddr) == m.advertisedPeerAddr {
		m.advertisedPeerAddr = net.JoinHostPort(m.advertisedPeerAddr, strconv.Itoa(int(m.mesh.Port())))
	}
	return nil
}

// MetaFileError wraps an error about the named cluster file under meta/ with its path and a remedy.
func (m *Membership) MetaFileError(name string, err error) error {
	return fmt.Errorf("%s cannot be used: %w; restore it, or rejoin with an empty data directory",
		m.config.Dir.MetaPath(name), datadir.UnwrapPathError(err))
}

// nodeRecord returns the catalog's description of this broker.
func (m *Membership) nodeRecord() placement.Node {
	c := &m.config
	return placement.Node{
		Name:           m.config.Identity.Name,
		KeyFingerprint: m.mesh.Fingerprint(),
		Addr:           m.advertisedPeerAddr,
		Zone:           c.Zone,
		Cores:          c.Cores,
	}
}

// configureMesh makes the peer port serve host, which may be nil, with the authorities in the cluster
// identity.
func (m *Membership) configureMesh(host peer.Host) error {
	return m.mesh.SetHost(host, peer.Authority{Cert: m.identity.CACert, Key: m.identity.CAKey}, m.identity.OtherCACert)
}

// isOwnCA reports whether a fingerprint belongs to a past, current or upcoming CA of this cluster.
func (m *Membership) isOwnCA(fingerprint string) bool {
	return slices.Contains(m.trustedCAFingerprints(), fingerprint) ||
		slices.Contains(m.identity.FormerCAFingerprints, fingerprint)
}

// trustedCAFingerprints returns the fingerprint of the CA, and of the second CA during a rotation.
func (m *Membership) trustedCAFingerprints() []string {
	fingerprints := []string{peer.Fingerprint(m.identity.CACert)}
	if m.identity.OtherCACert != nil {
		fingerprints = append(fingerprints, peer.Fingerprint(m.identity.OtherCACert))
	}
	return fingerprints
}

func (m *Membership) loadIdentity() (err error) {
	m.identity, err = m.config.Dir.ReadClusterIdentity()
	return err
}

func (m *Membership) issueCertificate() error {
	return m.config.Host.IssueCertificate(m.identity, netaddr.StripPort(m.advertisedPeerAddr))
}

// RunMaintenance detects this node's removal, saves the peer addresses, and checks whether the catalog is older than
// maxStaleness, unless that is not positive.
func (m *Membership) RunMaintenance(maxStaleness time.Duration) {
	n := m.Node()
	if n == nil {
		return
	}
	if n.Removed() && m.removedCtx.Err() == nil {
		m.config.Log.Warn("cluster: this broker " + peer.ErrRemoved.Error())
		// if this fails, the peers report the removal again after a restart
		_ = m.config.Dir.MarkNodeRemoved()
		m.markRemoved()
	}
	m.savePeers()
	stale := maxStaleness > 0 && m.catalogStaleness(n) > maxStaleness
	if m.catalogIsStale.Swap(stale) != stale {
		m.config.Host.InvalidateSessions("")
	}
}

// TransferLeadership moves the leadership of this node's lanes to other brokers, and then waits for
// DrainForwardingPeriod.
func (m *Membership) TransferLeadership(ctx context.Context) {
	if n := m.Node(); n != nil {
		ctx, cancel := context.WithTimeout(ctx, leadershipTransferTimeout)
		defer cancel()
		n.TransferLeadership(ctx)
		if len(n.ClientEndpoints()) > 0 {
			pace.Sleep(ctx, DrainForwardingPeriod)
		}
	}
}

// Close closes the peer port and stops the node. The event loops must still be running.
func (m *Membership) Close() error {
	m.mu.Lock()
	mesh, stopTrust := m.mesh, m.stopTrust
	m.mu.Unlock()
	if stopTrust != nil {
		stopTrust()
		m.trustTask.Wait()
	}
	if mesh != nil {
		mesh.Close()
	}
	if n := m.Node(); n != nil {
		m.savePeers()
		return n.Close()
	}
	return nil
}
