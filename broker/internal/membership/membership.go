package membership

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"net/netip"
	"os"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"felix/broker/api"
	"felix/broker/internal/base/netaddr"
	"felix/broker/internal/catalog"
	"felix/broker/internal/catalog/datadir"
	"felix/broker/internal/cluster"
	"felix/broker/internal/service/auth"
	"felix/broker/rbac"
	"felix/core/pace"
	"felix/replicate/peer"
	"felix/replicate/placement"
)

const (
	// MaintenanceInterval is the time between two calls of RunMaintenance.
	MaintenanceInterval = time.Second
	// leadershipTransferTimeout limits how long Drain waits for other brokers to take over the
	// lanes.
	leadershipTransferTimeout = 5 * time.Second
	// DrainForwardingPeriod is how long Drain keeps forwarding requests after it has transferred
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

	denylistMu  sync.Mutex // serializes changes of denylist and guards denylistLen
	denylistLen int

	// denylist is the set of subjects that this broker rejects until it restarts. Its keys are
	// [2]string{tenant, subject}.
	denylist       sync.Map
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

// Resume prepares a restarted member to take part in its cluster. It checks the
// identity files against the catalog's layout, opens the peer port and issues the client-facing
// certificate. layout is nil for a standalone broker.
func (m *Membership) Resume(layout *placement.Layout, keyring *datadir.Keyring) error {
	m.keyring = keyring
	switch {
	case layout == nil && m.config.Rejoin:
		return fmt.Errorf("--rejoin is set, but %s does not belong to a cluster; remove the flag, or join "+
			"with an empty data directory", m.config.Dir.Path())
	case layout == nil && m.config.MustJoin:
		return fmt.Errorf("%s does not belong to a cluster, and %s; set join or cluster_peers, or remove "+
			"must_join to run standalone", m.config.Dir.Path(), mustJoinMessage)
	case layout == nil:
		return m.loadRestoredCA()
	}
	err := m.loadIdentity()
	if err == nil && m.identity.ClusterID != layout.ClusterID {
		err = fmt.Errorf("it belongs to cluster %s, but the catalog belongs to %s", m.identity.ClusterID, layout.ClusterID)
	}
	self := layout.Node(m.identity.NodeID)
	if err != nil || self == nil {
		return m.MetaFileError(datadir.ClusterIdentityFile, cmp.Or(err, placement.ErrNotFound))
	}
	if m.config.Dir.IsNodeRemoved() {
		return fmt.Errorf("%s records that node %s %w", m.config.Dir.MetaPath(datadir.RemovedMarkerFile), self.Name, peer.ErrRemoved)
	}
	if name := m.config.Name; name != "" && name != self.Name {
		return fmt.Errorf("node_name is %q, but %s belongs to node %s; use that name, or an empty data directory",
			name, m.config.Dir.Path(), self.Name)
	}
	if token, err := readJoinToken(m.config.JoinFile); err == nil && !m.isOwnCA(token.AuthorityFingerprint) {
		return fmt.Errorf("%s belongs to node %s of cluster %s, but the token in %s is for another cluster; "+
			"join with an empty data directory, or remove the token",
			m.config.Dir.Path(), self.Name, layout.ClusterID, m.config.JoinFile)
	}
	m.config.Identity.Name = self.Name
	m.isMember.Store(true)
	if err := m.openPeerPort(self.Addr); err != nil {
		return err
	}
	// Peers would report a node with another key as removed. A recovery clears the key on purpose.
	if key := m.mesh.Fingerprint(); self.KeyFingerprint != "" && key != self.KeyFingerprint {
		return m.MetaFileError(datadir.NodeKeyFile, fmt.Errorf("its fingerprint is %s, but the catalog lists node %s with %s",
			key, self.Name, self.KeyFingerprint))
	}
	return errors.Join(m.issueCertificate(),
		m.keyring.ImportEncryptedSecrets(m.identity.Secret, layout.TokenSecrets))
}

// bootstrap creates a new cluster with this running broker as its first node. The caller holds mu.
func (m *Membership) bootstrap() (err error) {
	ca, err := m.standaloneCA()
	if err != nil {
		return err
	}
	if err := ensureAuthority(&ca, m.config.Identity.ClusterID, m.config.Now()); err != nil {
		return err
	}
	m.identity = ca.Identity()
	m.identity.ClusterID = m.config.Identity.ClusterID
	m.identity.NodeID = 1
	m.identity.Secret = []byte(rand.Text() + rand.Text())
	if err := errors.Join(m.openPeerPort(""), m.config.Dir.WriteClusterIdentity(m.identity)); err != nil {
		return err
	}
	n := m.NewNode()
	if err := m.keyring.BootstrapCluster(m.identity.Secret, func(sealed []byte) error {
		return m.catalog.BootstrapCluster(m.identity.ClusterID, m.nodeRecord(), sealed)
	}); err != nil {
		return err
	}
	m.config.Log.Info("cluster: bootstrapped a new cluster", "cluster", m.identity.ClusterID, "peer_addr", m.advertisedPeerAddr)
	if m.catalog.Layout().IsPaused() {
		m.config.Log.Warn("cluster: placement is paused, as it was in the restored backup; run `felix cluster resume`")
	}
	return errors.Join(m.startNode(n), m.issueCertificate())
}

// NewNode creates this broker's cluster node without starting it.
func (m *Membership) NewNode() *cluster.Node {
	c := &m.config
	n := c.Host.NewNode(cluster.Config{
		Self: m.identity.NodeID, Addr: m.advertisedPeerAddr, SeedAddrs: c.Peers, Zone: c.Zone, Rejoin: c.Rejoin,
		Catalog: m.catalog, Network: m.mesh, Dir: c.Dir.LanesPath(), Now: c.Now, Elapsed: c.Elapsed, Log: c.Log,
	})
	m.local.Attach(n)
	return n
}

// startNode opens the node's replicas and connects it to the client server and to its peers. The
// caller holds mu.
func (m *Membership) startNode(n *cluster.Node) error {
	m.savePeers()
	if err := m.config.Dir.RemoveRestoredCA(); err != nil {
		m.config.Log.Warn("cluster: cannot delete the restored CA, which is no longer needed", "error", err)
	}
	if err := n.Start(); err != nil {
		return errors.Join(err, n.Close())
	}
	m.node.Store(n)
	m.config.Host.AnnounceListeners(n, netaddr.StripPort(m.advertisedPeerAddr))
	if err := m.configureMesh(n); err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(context.Background())
	m.stopTrust = cancel
	m.trustTask.Go(func() { m.maintainTrust(ctx, n) })
	return nil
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

// catalogStaleness returns how long ago this node last confirmed that its catalog was current. The
// time of that confirmation survives restarts: it is stored, accurate to a minute, as the
// modification time of meta/cluster.
func (m *Membership) catalogStaleness(n *cluster.Node) time.Duration {
	staleness, confirmedSinceStart := n.CatalogStaleness()
	file := m.config.Dir.MetaPath(datadir.ClusterIdentityFile)
	now := m.config.Now()
	info, err := os.Stat(file)
	switch {
	case err != nil:
	case !confirmedSinceStart:
		return max(staleness, now.Sub(info.ModTime())-time.Minute)
	case now.Add(-staleness).Sub(info.ModTime()) > time.Minute:
		// A failure only makes the catalog look older after a restart.
		_ = os.Chtimes(file, now, now.Add(-staleness))
	}
	return staleness
}

const staleCatalogMessage = "this broker has not reached its cluster's quorum for longer than " +
	"access_stale_max, so it rejects clients whose permissions may have been revoked; " +
	"use another broker, or the socket admin.sock on this broker's machine"

// isTooStaleFor reports whether the catalog is too old to admit a credential. Root credentials do not depend on it. An
// operator may still read the status and the metrics, because alerts depend on them during a loss of quorum.
func (m *Membership) isTooStaleFor(c *auth.Credential) bool {
	if !m.catalogIsStale.Load() || c.Root {
		return false
	}
	// After a long stop, clients must not wait for the next RunMaintenance.
	staleness, confirmedSinceStart := m.Node().CatalogStaleness()
	if confirmedSinceStart && staleness < MaintenanceInterval {
		return false
	}
	grants := m.catalog.Access.Tenant(c.Tenant).Grants(c.Identity)
	return !c.IsForStatus || grants.AllowedActions(rbac.ClusterObject) == 0
}

// CheckCredential rejects a credential that is on this broker's denylist, or for which the catalog is too
// stale. It implements auth.Config.CheckCredentialLocally.
func (m *Membership) CheckCredential(c *auth.Credential) error {
	if m.isTooStaleFor(c) {
		return fmt.Errorf("%w: %s; %w", auth.ErrSessionExpired, staleCatalogMessage, auth.ErrBusy)
	}
	for _, subject := range append([]string{c.Principal}, c.Groups...) {
		if m.IsDenied(c.Tenant, subject) {
			return fmt.Errorf("%w: %s is denied on this broker", auth.ErrRevoked, subject)
		}
	}
	return nil
}

// maxLocalDenylistEntries limits the entries of the broker-local denylist, over all tenants. A
// subject has at most rbac.MaxSubjectBytes, so the list uses about 1 MiB at most.
const maxLocalDenylistEntries = 1000

// SetDenied adds a subject to this broker's in-memory denylist, or removes it. It needs no quorum.
// It implements admin.Cluster.
func (m *Membership) SetDenied(tenant, subject string, denied bool) error {
	if err := m.updateDenylist(tenant, subject, denied); err != nil {
		return err
	}
	m.config.Host.InvalidateSessions(tenant)
	return nil
}

func (m *Membership) updateDenylist(tenant, subject string, denied bool) error {
	m.denylistMu.Lock()
	defer m.denylistMu.Unlock()
	key := [2]string{tenant, subject}
	exists := m.IsDenied(tenant, subject)
	switch {
	case !denied && !exists:
		return fmt.Errorf("denylist entry for %.100q in tenant %.100q %w on this broker; check the subject and the broker",
			subject, tenant, rbac.ErrNotFound)
	case !denied:
		m.denylist.Delete(key)
		m.denylistLen--
	case exists:
	case m.denylistLen >= maxLocalDenylistEntries:
		return &rbac.LimitError{
			Resource: "local denylist entries of a broker",
			Limit:    maxLocalDenylistEntries,
			Hint:     "remove an entry with `felix cluster deny --remove SUBJECT`, or use `felix access deny`",
		}
	default:
		m.denylist.Store(key, true)
		m.denylistLen++
	}
	return nil
}

// IsDenied reports whether a subject is on this broker's denylist. It implements admin.Cluster.
func (m *Membership) IsDenied(tenant, subject string) bool {
	_, denied := m.denylist.Load([2]string{tenant, subject})
	return denied
}

// UnreadyReasons returns the cluster-related reasons why clients should use another broker.
func (m *Membership) UnreadyReasons() (reasons []string) {
	n := m.Node()
	if n == nil {
		return nil
	}
	if n.Removed() {
		return []string{"this broker " + peer.ErrRemoved.Error()}
	}
	r := n.Report()
	if !slices.ContainsFunc(r.Lanes, func(l api.LaneReport) bool { return l.Leader != "" }) {
		reasons = append(reasons, "no lane has a leader that this broker can reach")
	}
	if m.catalogIsStale.Load() {
		reasons = append(reasons, staleCatalogMessage)
	} else if m.config.Host.RequiresAuth() && m.catalog.Freshness.IsReturning() {
		reasons = append(reasons, "this broker has not caught up with its cluster's catalog")
	}
	return reasons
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
