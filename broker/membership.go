package broker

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
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"felix/affinity/platform"
	"felix/broker/api"
	"felix/broker/internal/base/netaddr"
	"felix/broker/internal/catalog/datadir"
	"felix/broker/internal/cluster"
	"felix/broker/internal/service/auth"
	"felix/broker/rbac"
	"felix/core/pace"
	"felix/netio/traffic"
	"felix/replicate/peer"
	"felix/replicate/placement"
)

// This file connects a broker to its cluster. join.go has the protocol for joining or bootstrapping
// a cluster.

// ClusterConfig configures a broker's cluster membership. With the zero value, a new broker is
// standalone until Broker.Invite is called. The names in brackets are felixd's settings.
type ClusterConfig struct {
	// Name is the node's name in the cluster [node_name]. It cannot change after the node has
	// joined. The default is "felix-" and eight random hexadecimal digits.
	Name string
	// Zone is the node's failure domain [zone]. A lane's replicas are spread evenly over the
	// zones.
	Zone string
	// Listen is the IP:port for connections from other brokers [peer_listen]. The default is
	// Config.ListenAddr with 100 added to the port.
	Listen string
	// Advertise is the host or host:port at which other brokers reach this broker [peer_advertise].
	// The default is the IP of Listen or, if that is a wildcard, the host of Config.Advertise or
	// the machine's host name.
	Advertise string
	// Join is the path of a file that contains a join token [join]. It is not needed after the
	// broker has joined.
	Join string
	// Peers is a comma-separated list of the brokers' peer addresses as host:port, including this
	// broker's [cluster_peers]. If a listed broker belongs to a cluster, this broker joins it.
	// Otherwise the brokers bootstrap a cluster once all of them are running. A member also uses the
	// list to find brokers whose addresses have changed.
	Peers string
	// SecretFile is the path of a file with the secret that all brokers in Peers share
	// [cluster_secret_file].
	SecretFile string
	// MustJoin prevents the broker from running standalone and from bootstrapping a cluster
	// [must_join]. Set it on a machine that has lost its disk, which would otherwise look healthy
	// without having any records.
	MustJoin bool
	// Rejoin discards the replicas in the data directory and fetches them again. Use it after
	// restoring the directory from a disk image. felixd offers it only as the flag --rejoin.
	Rejoin bool
	// RepairBytesPerSec limits the rate at which this node fetches older records for new, lagging
	// or corrupt replicas [repair_bytes_per_sec]. The default is 256 MiB per second.
	RepairBytesPerSec int64
	// MaxStaleness is how long the broker keeps admitting clients while it cannot reach a quorum
	// and may therefore miss revocations [access_stale_max]. The default is 5 min, and -1 means no
	// limit.
	MaxStaleness time.Duration
}

const (
	// peerPortOffset is added to the client port to get the default peer port.
	peerPortOffset = 100
	// leadershipTransferTimeout limits how long Drain waits for other brokers to take over the
	// lanes.
	leadershipTransferTimeout = 5 * time.Second
	// drainForwardingPeriod is how long Drain keeps forwarding requests after it has transferred
	// leadership. Clients learn the new leaders from the responses.
	drainForwardingPeriod = 250 * time.Millisecond
)

func (c *ClusterConfig) peerAddrs() []string {
	return strings.Fields(strings.ReplaceAll(c.Peers, ",", " "))
}

func (c *ClusterConfig) check() error {
	var problems []error
	addProblem := func(format string, args ...any) { problems = append(problems, fmt.Errorf(format, args...)) }
	if c.Name != "" && !netaddr.IsDNSName(c.Name) {
		addProblem("node_name is %q; give letters, digits, - and dots, as in a host name", c.Name)
	}
	if c.Zone != "" && !netaddr.IsDNSName(c.Zone) {
		addProblem("zone is %q; give letters, digits, - and dots, as in a host name", c.Zone)
	}
	if _, err := parseAddr(c.Listen); c.Listen != "" && err != nil {
		addProblem("peer_listen is %q, %w; give IP:port, for example 10.0.0.1:5100", c.Listen, err)
	}
	if c.Advertise != "" && !netaddr.IsAdvertisable(c.Advertise) {
		addProblem("peer_advertise is %q; give the host or host:port that other brokers should connect to", c.Advertise)
	}
	for _, addr := range c.peerAddrs() {
		if !netaddr.IsAdvertisable(addr) || netaddr.StripPort(addr) == addr {
			addProblem("cluster_peers is %q; give host:port of each broker's peer port, with commas between them", c.Peers)
			break
		}
	}
	return errors.Join(problems...)
}

// A membership manages a broker's participation in a cluster, including joining and inviting. A
// standalone broker has a membership without a node. Its methods may be called from any goroutine.
type membership struct {
	broker   *Broker
	node     atomic.Pointer[cluster.Node] // nil while the broker is standalone
	isMember atomic.Bool                  // set during startup, before node, if the broker belongs to a cluster

	mu                 sync.Mutex
	mesh               *peer.Mesh              // nil until the peer port is needed
	advertisedPeerAddr string                  // advertised peer address
	identity           datadir.ClusterIdentity // once node is set, only a CA rotation changes it
	joinSecret         []byte                  // content of SecretFile; immutable once mesh is set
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
	catalogIsStale atomic.Bool // the catalog is older than ClusterConfig.MaxStaleness
}

// Node returns the broker's cluster node, or nil while the broker is standalone.
func (m *membership) Node() *cluster.Node { return m.node.Load() }

// openPeerPort opens the peer port, unless it is already open. previousAddr is this node's last
// known peer address. If it is empty, the node is new, and a missing node key is generated.
func (m *membership) openPeerPort(previousAddr string) error {
	c := &m.broker.config
	if m.mesh != nil {
		return nil
	}
	key, err := m.broker.dir.ReadNodeKey()
	if errors.Is(err, fs.ErrNotExist) && previousAddr == "" {
		key, err = peer.NewKey()
		if err == nil {
			err = m.broker.dir.WriteNodeKey(key)
		}
	}
	if err != nil {
		return m.metaFileError(datadir.NodeKeyFile, err)
	}
	addr, _ := parseAddr(c.Cluster.Listen)
	if !addr.IsValid() {
		port := c.listenAddr.Port()
		if port != 0 {
			port += peerPortOffset
		}
		addr = netip.AddrPortFrom(c.listenAddr.Addr(), port)
	}
	config := peer.Config{
		Key: key, JoinHandler: (*joinHandler)(m), Network: m.broker.network, Now: c.Now, Log: m.broker.log,
	}
	config.OnEvict = func(remote netip.Addr) {
		if m.broker.lifecycle.state() == stateServing { // the port opens before the service exists
			m.broker.service.RecordEviction("peer", remote)
		}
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
	host := addr.Addr().String()
	if addr.Addr().IsUnspecified() {
		hostName, _ := os.Hostname()
		host = cmp.Or(netaddr.StripPort(c.Advertise), hostName)
	}
	m.advertisedPeerAddr = cmp.Or(c.Cluster.Advertise, host)
	if netaddr.StripPort(m.advertisedPeerAddr) == m.advertisedPeerAddr {
		m.advertisedPeerAddr = net.JoinHostPort(m.advertisedPeerAddr, strconv.Itoa(int(m.mesh.Port())))
	}
	return nil
}

// metaFileError wraps an error about the named cluster file under meta/ with its path and a remedy.
func (m *membership) metaFileError(name string, err error) error {
	return fmt.Errorf("%s cannot be used: %w; restore it, or rejoin with an empty data directory",
		m.broker.dir.MetaPath(name), datadir.UnwrapPathError(err))
}

// nodeRecord returns the catalog's description of this broker.
func (m *membership) nodeRecord() placement.Node {
	c := &m.broker.config.Cluster
	return placement.Node{
		Name:           m.broker.identity.Name,
		KeyFingerprint: m.mesh.Fingerprint(),
		Addr:           m.advertisedPeerAddr,
		Zone:           c.Zone,
		Cores:          len(m.broker.cores.hosts),
	}
}

// configureMesh makes the peer port serve host, which may be nil, with the authorities in the cluster
// identity.
func (m *membership) configureMesh(host peer.Host) error {
	return m.mesh.SetHost(host, peer.Authority{Cert: m.identity.CACert, Key: m.identity.CAKey}, m.identity.OtherCACert)
}

// isOwnCA reports whether a fingerprint belongs to a past, current or upcoming CA of this cluster.
func (m *membership) isOwnCA(fingerprint string) bool {
	return slices.Contains(m.trustedCAFingerprints(), fingerprint) ||
		slices.Contains(m.identity.FormerCAFingerprints, fingerprint)
}

// trustedCAFingerprints returns the fingerprint of the CA, and of the second CA during a rotation.
func (m *membership) trustedCAFingerprints() []string {
	fingerprints := []string{peer.Fingerprint(m.identity.CACert)}
	if m.identity.OtherCACert != nil {
		fingerprints = append(fingerprints, peer.Fingerprint(m.identity.OtherCACert))
	}
	return fingerprints
}

func (m *membership) loadIdentity() (err error) {
	m.identity, err = m.broker.dir.ReadClusterIdentity()
	return err
}

// resumeAfterRestart prepares a restarted member to take part in its cluster. It checks the
// identity files against the catalog's layout, opens the peer port and issues the client-facing
// certificate. layout is nil for a standalone broker.
func (m *membership) resumeAfterRestart(layout *placement.Layout) error {
	b := m.broker
	switch {
	case layout == nil && b.config.Cluster.Rejoin:
		return fmt.Errorf("--rejoin is set, but %s does not belong to a cluster; remove the flag, or join "+
			"with an empty data directory", b.dir.Path())
	case layout == nil && b.config.Cluster.MustJoin:
		return fmt.Errorf("%s does not belong to a cluster, and %s; set join or cluster_peers, or remove "+
			"must_join to run standalone", b.dir.Path(), mustJoinMessage)
	case layout == nil:
		return m.loadRestoredCA()
	}
	err := m.loadIdentity()
	if err == nil && m.identity.ClusterID != layout.ClusterID {
		err = fmt.Errorf("it belongs to cluster %s, but the catalog belongs to %s", m.identity.ClusterID, layout.ClusterID)
	}
	self := layout.Node(m.identity.NodeID)
	if err != nil || self == nil {
		return m.metaFileError(datadir.ClusterIdentityFile, cmp.Or(err, placement.ErrNotFound))
	}
	if b.dir.IsNodeRemoved() {
		return fmt.Errorf("%s records that node %s %w", b.dir.MetaPath(datadir.RemovedMarkerFile), self.Name, peer.ErrRemoved)
	}
	if name := b.config.Cluster.Name; name != "" && name != self.Name {
		return fmt.Errorf("node_name is %q, but %s belongs to node %s; use that name, or an empty data directory",
			name, b.dir.Path(), self.Name)
	}
	if token, err := readJoinToken(b.config.Cluster.Join); err == nil && !m.isOwnCA(token.AuthorityFingerprint) {
		return fmt.Errorf("%s belongs to node %s of cluster %s, but the token in %s is for another cluster; "+
			"join with an empty data directory, or remove the token",
			b.dir.Path(), self.Name, layout.ClusterID, b.config.Cluster.Join)
	}
	b.identity.Name = self.Name
	m.isMember.Store(true)
	if err := m.openPeerPort(self.Addr); err != nil {
		return err
	}
	// Peers would report a node with another key as removed. A recovery clears the key on purpose.
	if key := m.mesh.Fingerprint(); self.KeyFingerprint != "" && key != self.KeyFingerprint {
		return m.metaFileError(datadir.NodeKeyFile, fmt.Errorf("its fingerprint is %s, but the catalog lists node %s with %s",
			key, self.Name, self.KeyFingerprint))
	}
	return errors.Join(m.issueCertificate(),
		b.auth.keyring.ImportEncryptedSecrets(m.identity.Secret, layout.TokenSecrets))
}

// bootstrap creates a new cluster with this running broker as its first node. The caller holds mu.
func (m *membership) bootstrap() (err error) {
	b := m.broker
	ca, err := m.standaloneCA()
	if err != nil {
		return err
	}
	if err := ensureAuthority(&ca, b.identity.ClusterID, b.config.Now()); err != nil {
		return err
	}
	m.identity = ca.Identity()
	m.identity.ClusterID = b.identity.ClusterID
	m.identity.NodeID = 1
	m.identity.Secret = []byte(rand.Text() + rand.Text())
	if err := errors.Join(m.openPeerPort(""), m.broker.dir.WriteClusterIdentity(m.identity)); err != nil {
		return err
	}
	n := m.newNode()
	if err := b.auth.keyring.BootstrapCluster(m.identity.Secret, func(sealed []byte) error {
		return b.catalog.BootstrapCluster(m.identity.ClusterID, m.nodeRecord(), sealed)
	}); err != nil {
		return err
	}
	b.log.Info("cluster: bootstrapped a new cluster", "cluster", m.identity.ClusterID, "peer_addr", m.advertisedPeerAddr)
	if b.catalog.Layout().IsPaused() {
		b.log.Warn("cluster: placement is paused, as it was in the restored backup; run `felix cluster resume`")
	}
	return errors.Join(m.startNode(n), m.issueCertificate())
}

// newNode creates this broker's cluster node without starting it.
func (m *membership) newNode() *cluster.Node {
	b, c := m.broker, &m.broker.config
	n := cluster.New(cluster.Config{
		Self:               m.identity.NodeID,
		ProcessID:          randomUint64(),
		Clocks:             b.clocks,
		Addr:               m.advertisedPeerAddr,
		SeedAddrs:          c.Cluster.peerAddrs(),
		Zone:               c.Cluster.Zone,
		Hosts:              b.cores.hosts,
		Catalog:            b.catalog,
		Network:            m.mesh,
		Dir:                b.dir.LanesPath(),
		LogOptions:         b.store.ReplicaOptions,
		OnLogAttached:      b.store.WriteOnLoop,
		RecoveryProgress:   b.startup.reportLane,
		RepairBytesPerSec:  func() int64 { return b.reloader.currentConfig().Cluster.RepairBytesPerSec },
		Rejoin:             c.Cluster.Rejoin,
		AuthorizeForwarded: b.service.AuthorizeForwarded,
		Now:                c.Now,
		Elapsed:            b.uptime,
		Log:                b.log,
		Handlers:           b.peerHandlers(),
		DiskPressure:       b.disk.newPressureGauge(),
		Work:               func() (time.Duration, uint64) { return platform.ProcessCPUTime(), traffic.TotalBytes() },
		LowOnDisk: func() bool { // more than 80 % full
			disk, err := b.disk.usageForPlacement()
			return err == nil && disk.UsedBytes > 4*disk.FreeBytes
		},
	})
	b.node.Attach(n)
	return n
}

// startNode opens the node's replicas and connects it to the client server and to its peers. The
// caller holds mu.
func (m *membership) startNode(n *cluster.Node) error {
	m.savePeers()
	if err := m.broker.dir.RemoveRestoredCA(); err != nil {
		m.broker.log.Warn("cluster: cannot delete the restored CA, which is no longer needed", "error", err)
	}
	if err := n.Start(); err != nil {
		return errors.Join(err, n.Close())
	}
	m.node.Store(n)
	if m.broker.listeners.kafka != nil {
		n.SetKafkaAddr(m.broker.listeners.advertisedKafkaAddr(netaddr.StripPort(m.advertisedPeerAddr)))
	}
	n.SetClientAddrs(m.broker.listeners.flx.Addrs(netaddr.StripPort(m.advertisedPeerAddr)))
	if err := m.configureMesh(n); err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(context.Background())
	m.stopTrust = cancel
	m.trustTask.Go(func() { m.maintainTrust(ctx, n) })
	return nil
}

// issueCertificate issues the client-facing certificate from the cluster's CA, unless certificate
// files are configured. It replaces tls/cert.pem with the roots that clients must trust, which are
// the same on all nodes.
func (m *membership) issueCertificate() error {
	b, c := m.broker, &m.broker.config
	if c.TLSCert != "" {
		return nil
	}
	cert, err := b.credentials.newClusterCertificate(m.identity, netaddr.StripPort(m.advertisedPeerAddr))
	if err != nil {
		return m.metaFileError(datadir.ClusterIdentityFile, err)
	}
	return b.credentials.useIssuedCertificate(cert)
}

// runMaintenance runs every second. It detects this node's removal, saves the peer addresses,
// exchanges quota usage with the peers, and checks whether the catalog is stale.
func (m *membership) runMaintenance() {
	n, limit := m.Node(), m.broker.reloader.currentConfig().Cluster.MaxStaleness
	if n == nil {
		return
	}
	if n.Removed() && m.removedCtx.Err() == nil {
		m.broker.log.Warn("cluster: this broker " + peer.ErrRemoved.Error())
		// if this fails, the peers report the removal again after a restart
		_ = m.broker.dir.MarkNodeRemoved()
		m.markRemoved()
	}
	m.savePeers()
	m.broker.service.ExchangeUsageWithPeers(n.ExchangeGossip)
	stale := limit > 0 && m.catalogStaleness(n) > limit
	if m.catalogIsStale.Swap(stale) != stale {
		m.broker.auth.sessions.Invalidate("")
	}
}

// catalogStaleness returns how long ago this node last confirmed that its catalog was current. The
// time of that confirmation survives restarts: it is stored, accurate to a minute, as the
// modification time of meta/cluster.
func (m *membership) catalogStaleness(n *cluster.Node) time.Duration {
	staleness, confirmedSinceStart := n.CatalogStaleness()
	file := m.broker.dir.MetaPath(datadir.ClusterIdentityFile)
	now := m.broker.config.Now()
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
func (m *membership) isTooStaleFor(c *auth.Credential) bool {
	if !m.catalogIsStale.Load() || c.Root {
		return false
	}
	// After a long stop, clients must not wait for the next runMaintenance.
	staleness, confirmedSinceStart := m.Node().CatalogStaleness()
	if confirmedSinceStart && staleness < maintenanceInterval {
		return false
	}
	grants := m.broker.catalog.Access.Tenant(c.Tenant).Grants(c.Identity)
	return !c.IsForStatus || grants.AllowedActions(rbac.ClusterObject) == 0
}

// checkCredential rejects a credential that is on this broker's denylist, or for which the catalog is too
// stale. It implements auth.Config.CheckCredentialLocally.
func (m *membership) checkCredential(c *auth.Credential) error {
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
func (m *membership) SetDenied(tenant, subject string, denied bool) error {
	if err := m.updateDenylist(tenant, subject, denied); err != nil {
		return err
	}
	m.broker.auth.sessions.Invalidate(tenant)
	return nil
}

func (m *membership) updateDenylist(tenant, subject string, denied bool) error {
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
func (m *membership) IsDenied(tenant, subject string) bool {
	_, denied := m.denylist.Load([2]string{tenant, subject})
	return denied
}

// unreadyReasons returns the cluster-related reasons why clients should use another broker.
func (m *membership) unreadyReasons() (reasons []string) {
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
	} else if m.broker.RequiresAuth() && m.broker.catalog.Freshness.IsReturning() {
		reasons = append(reasons, "this broker has not caught up with its cluster's catalog")
	}
	return reasons
}

// transferLeadership moves the leadership of this node's lanes to other brokers, and then waits for
// drainForwardingPeriod.
func (m *membership) transferLeadership(ctx context.Context) {
	if n := m.Node(); n != nil {
		ctx, cancel := context.WithTimeout(ctx, leadershipTransferTimeout)
		defer cancel()
		n.TransferLeadership(ctx)
		if len(n.ClientEndpoints()) > 0 {
			pace.Sleep(ctx, drainForwardingPeriod)
		}
	}
}

func (m *membership) close() error {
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

// Removed returns a channel that is closed when the broker has been removed from its cluster. The
// broker then serves no more requests, and the caller should close it.
func (b *Broker) Removed() <-chan struct{} { return b.membership.removedCtx.Done() }

// A ClusterReport is the state of a cluster as seen by a single broker.
type ClusterReport = api.ClusterReport

// ClusterReport returns the state of the broker's cluster, or nil if the broker is standalone.
func (b *Broker) ClusterReport() *ClusterReport {
	if n := b.membership.Node(); n != nil {
		return n.Report()
	}
	return nil
}
