package broker

import (
	"cmp"
	"context"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/binary"
	"encoding/pem"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"

	"felix/broker/api"
	"felix/broker/inner/auth"
	"felix/broker/inner/cluster"
	"felix/broker/inner/datadir"
	"felix/broker/rbac"
	"felix/replicate/peer"
	"felix/replicate/placement"
)

// This file wires a broker into its cluster. join.go joins or bootstraps one.

// ClusterConfig says how a broker finds the others. The zero value is a broker that is alone until it invites somebody.
type ClusterConfig struct {
	// Name is that of this node when it joins or founds a cluster [node_name]. Empty means felix- and eight digits.
	Name string
	// Zone is the node's failure domain [zone]. A lane's copies are spread over three zones if there are that many.
	Zone string
	// Listen is IP:port for other brokers [peer_listen]. Empty means the address of Listen with its port plus 100.
	Listen string
	// Advertise is the host or host:port that other brokers are told [peer_advertise]. Empty means that of Listen, else of
	// the clients' Advertise, else the host name.
	Advertise string
	// Join is a file with the token of an invitation [join]. A broker that has joined no longer needs it.
	Join string
	// Peers are host:port of the peer ports of brokers, with commas between them, this one's too [cluster_peers]. When all
	// of them run and none is in a cluster they form one; else this one joins theirs. Later they are where it looks for
	// brokers whose addresses have changed. All have the same SecretFile [cluster_secret_file].
	Peers, SecretFile string
	// MustJoin keeps the broker from running alone and from founding a cluster [must_join]. It is for a machine that has
	// lost its disk, where either would look healthy and have none of the records.
	MustJoin bool
	// Rejoin gives up the copies in the data directory, which was put back from an image. Felixd has it as a flag only.
	Rejoin bool
	// RepairBytesPerSec bounds the bytes a second that this node fetches for its copies [repair_bytes_per_sec]. Zero means 256 MiB.
	RepairBytesPerSec int64
	// MaxStaleness is how long a broker admits clients while it is cut off from the quorum and may miss revocations
	// [access_stale_max]. Zero means 12 h, -1 for ever.
	MaxStaleness time.Duration
}

const (
	peerPortOffset = 100
	// leadershipTransferTimeout bounds how long a broker that stops waits for others to lead.
	leadershipTransferTimeout = 5 * time.Second
	// forwardingLinger is how long it forwards after that. Published clients learn the new owners from those answers.
	forwardingLinger = 250 * time.Millisecond
)

func (c *ClusterConfig) peers() []string {
	return strings.Fields(strings.ReplaceAll(c.Peers, ",", " "))
}

func (c *ClusterConfig) check() error {
	var problems []error
	addProblem := func(format string, args ...any) { problems = append(problems, fmt.Errorf(format, args...)) }
	if c.Name != "" && !validDNSName(c.Name) {
		addProblem("node_name is %q; give letters, digits, - and dots, as in a host name", c.Name)
	}
	if c.Zone != "" && !validDNSName(c.Zone) {
		addProblem("zone is %q; give letters, digits, - and dots, as in a host name", c.Zone)
	}
	if _, err := parseAddr(c.Listen); c.Listen != "" && err != nil {
		addProblem("peer_listen is %q, %w; give IP:port, for example 10.0.0.1:5100", c.Listen, err)
	}
	if c.Advertise != "" && !validAdvertise(c.Advertise) {
		addProblem("peer_advertise is %q; give the host or host:port that other brokers should connect to", c.Advertise)
	}
	for _, addr := range c.peers() {
		if !validAdvertise(addr) || advertiseHost(addr) == addr {
			addProblem("cluster_peers is %q; give host:port of each broker's peer port, with commas between them", c.Peers)
			break
		}
	}
	return errors.Join(problems...)
}

// A membership is a broker's part in a cluster, or in one to come. Its methods may be called from any goroutine.
type membership struct {
	b        *Broker
	node     atomic.Pointer[cluster.Node] // nil while it is alone
	isMember atomic.Bool                  // it is about to have one

	mu          sync.Mutex
	mesh        *peer.Mesh              // nil until the peer port is needed
	addr        string                  // at which others reach it
	identity    datadir.ClusterIdentity // fixed once there is a node
	joinSecret  []byte                  // of SecretFile; fixed before there is a mesh
	hasData     bool                    // it has streams or identities of its own; likewise
	invitations map[string]*invitation

	peersMu           sync.Mutex // guards the next two fields; see savePeers
	savedPeers        map[cluster.NodeID]string
	savingPeersFailed bool

	removed     context.Context // see Broker.Removed
	markRemoved context.CancelFunc

	denylistMu  sync.Mutex // serializes changes of barred and guards denylistLen
	denylistLen int

	denylist sync.Map    // tenant and subject, as [2]string, that this broker refuses until it ends
	stale    atomic.Bool // see Cluster.MaxStaleness
}

// Node returns the broker's node, nil while it is alone.
func (m *membership) Node() *cluster.Node { return m.node.Load() }

// listen opens the peer port. before is the address that the catalog has.
func (m *membership) listen(before string) error {
	c := &m.b.config
	if m.mesh != nil {
		return nil
	}
	key, err := m.b.dir.ReadNodeKey()
	if errors.Is(err, fs.ErrNotExist) && before == "" {
		if key, err = peer.NewKey(); err == nil {
			err = m.b.dir.WriteNodeKey(key)
		}
	}
	if err != nil {
		return m.metaFileError(datadir.NodeKeyFile, err)
	}
	addr, _ := parseAddr(c.Cluster.Listen)
	if !addr.IsValid() {
		addr = netip.AddrPortFrom(c.listen.Addr(), min(c.listen.Port(), 1)*(c.listen.Port()+peerPortOffset))
	}
	config := peer.Config{Key: key, JoinHandler: (*joinHandler)(m), Now: c.Now, Log: m.b.log}
	if had, _ := netip.ParseAddrPort(before); addr.Port() == 0 {
		m.mesh, _ = peer.Listen(netip.AddrPortFrom(addr.Addr(), had.Port()), config) // where the others look first
	}
	if m.mesh == nil {
		if m.mesh, err = peer.Listen(addr, config); err != nil {
			return fmt.Errorf("the port for other brokers, %s, cannot be had (%w); stop the process that has it, or choose "+
				"another with --peer-listen", addr, err)
		}
	}
	host := addr.Addr().String()
	if name, _ := os.Hostname(); addr.Addr().IsUnspecified() {
		host = cmp.Or(advertiseHost(c.Advertise), name)
	}
	if m.addr = cmp.Or(c.Cluster.Advertise, host); advertiseHost(m.addr) == m.addr {
		m.addr = net.JoinHostPort(m.addr, strconv.Itoa(int(m.mesh.Port())))
	}
	return nil
}

func (m *membership) metaFileError(name string, err error) error {
	return fmt.Errorf("%s cannot be used: %w; put it back, or let this broker join again with an empty data directory",
		m.b.dir.MetaPath(name), datadir.Cause(err))
}

// nodeRecord returns this broker as the catalog is to have it.
func (m *membership) nodeRecord() placement.Node {
	c := &m.b.config.Cluster
	return placement.Node{
		Name: m.b.identity.Name, KeyFingerprint: m.mesh.Fingerprint(), Addr: m.addr, Zone: c.Zone, Cores: len(m.b.hosts),
	}
}

// authority returns the cluster's certificate authority.
func (m *membership) authority() peer.Authority {
	return peer.Authority{Cert: m.identity.CACert, Key: m.identity.CAKey}
}

func (m *membership) loadIdentity() (err error) {
	m.identity, err = m.b.dir.ReadClusterIdentity()
	return err
}

// resume prepares to rejoin the cluster recorded in the catalog, if there is one.
func (m *membership) resume(layout *placement.Layout) error {
	b := m.b
	if layout == nil && b.config.Cluster.Rejoin {
		return fmt.Errorf("--rejoin is given, and %s is of no cluster; leave it out, or join with an empty data directory",
			b.dir.Path())
	} else if layout == nil && b.config.Cluster.MustJoin {
		return fmt.Errorf("%s is of no cluster, and %s; give join or cluster_peers, or take must_join out to start alone",
			b.dir.Path(), mustJoinText)
	} else if layout == nil {
		return nil
	}
	err := m.loadIdentity()
	if err == nil && m.identity.ClusterID != layout.ID {
		err = fmt.Errorf("it is of the cluster %s, and the catalog of %s", m.identity.ClusterID, layout.ID)
	}
	self := layout.Node(m.identity.NodeID)
	if err != nil || self == nil {
		return m.metaFileError(datadir.ClusterFile, cmp.Or(err, placement.ErrNotFound))
	}
	if b.dir.IsRemoved() {
		return fmt.Errorf("%s says that the node %s %w", b.dir.MetaPath(datadir.RemovedFile), self.Name, peer.ErrRemoved)
	}
	if err := cluster.CheckVersion(layout, cluster.Version); err != nil {
		return fmt.Errorf("this felix cannot use %s: %w", b.dir.Path(), err)
	}
	if name := b.config.Cluster.Name; name != "" && name != self.Name {
		return fmt.Errorf("node_name is %q, and %s is the data of the node %s; give that name, or an empty data directory",
			name, b.dir.Path(), self.Name)
	}
	if token, err := readJoinToken(b.config.Cluster.Join); err == nil &&
		token.AuthorityFingerprint != peer.Fingerprint(m.identity.CACert) {
		return fmt.Errorf("%s is the data of the node %s in the cluster %s, and the token in %s is of another one; join "+
			"with an empty data directory, or leave the token out", b.dir.Path(), self.Name, layout.ID, b.config.Cluster.Join)
	}
	b.identity.Name = self.Name
	m.isMember.Store(true)
	if err := m.listen(self.Addr); err != nil {
		return err
	}
	// Peers would report a node with another key as removed. A recovery clears the key on purpose.
	if key := m.mesh.Fingerprint(); self.KeyFingerprint != "" && key != self.KeyFingerprint {
		return m.metaFileError(datadir.NodeKeyFile, fmt.Errorf("its fingerprint is %s, and that of the node %s is %s",
			key, self.Name, self.KeyFingerprint))
	}
	return errors.Join(m.issueCertificate(), b.keyring.AdoptSealed(m.identity.Secret, layout.Secrets))
}

// bootstrap bootstraps a cluster with this running broker as its first node. The mutex is held.
func (m *membership) bootstrap() (err error) {
	b := m.b
	ca, err := peer.NewAuthority(b.identity.ClusterID, b.config.Now())
	if err != nil {
		return err
	}
	m.identity = datadir.ClusterIdentity{
		ClusterID: b.identity.ClusterID,
		NodeID:    1,
		CACert:    ca.Cert,
		CAKey:     ca.Key,
		Secret:    []byte(rand.Text() + rand.Text()),
	}
	if key, err := os.ReadFile(filepath.Join(b.dir.Path(), "tls", "key.pem")); err == nil && b.config.TLSCert == "" {
		m.identity.StandalonePEM = append(b.CertificatePEM(), key...)
	}
	if err := errors.Join(m.listen(""), m.b.dir.WriteClusterIdentity(m.identity)); err != nil {
		return err
	}
	n := m.newNode()
	if err := b.keyring.Bootstrap(m.identity.Secret, func(sealed []byte) error {
		return b.catalog.Found(m.identity.ClusterID, cluster.Version, m.nodeRecord(), sealed)
	}); err != nil {
		return err
	}
	b.log.Info("cluster: this broker has founded one", "cluster", m.identity.ClusterID, "peer_addr", m.addr)
	return errors.Join(m.startNode(n), m.issueCertificate())
}

func (m *membership) newNode() *cluster.Node {
	b, c := m.b, &m.b.config
	var process [8]byte
	rand.Read(process[:])
	return cluster.New(cluster.Config{
		Self: m.identity.NodeID, ProcessID: binary.LittleEndian.Uint64(process[:]), Version: cluster.Version, Addr: m.addr,
		Seeds: c.Cluster.peers(), Zone: c.Cluster.Zone, Hosts: b.hosts, Catalog: b.catalog, Network: m.mesh,
		Dir: b.dir.LanesPath(), LogOptions: b.store.ReplicaOptions,
		RepairBytesPerSec: func() int64 { return b.currentConfig().Cluster.RepairBytesPerSec },
		Rejoin:            c.Cluster.Rejoin, AuthorizeForwarded: b.service.AuthorizeForwarded, Now: c.Now, Elapsed: b.elapsed, Log: b.log,
		HandleQuery: b.monitor.HandleQuery,
		LowOnDisk: func() bool {
			var disk unix.Statfs_t
			return unix.Statfs(b.dir.Path(), &disk) == nil && disk.Blocks-disk.Bfree > 4*disk.Bavail
		},
	})
}

// startNode opens the copies and takes part.
func (m *membership) startNode(n *cluster.Node) error {
	m.savePeers()
	n.Start()
	m.b.server.Enter(n)
	m.node.Store(n)
	n.SetClientAddrs(m.b.server.Addrs(advertiseHost(m.addr)))
	return m.mesh.SetHost(n, m.authority())
}

// issueCertificate issues the client-facing certificate from the cluster's CA, unless certificate files are configured.
// The trust file replaces the development certificate and is the same on all nodes.
func (m *membership) issueCertificate() error {
	b, c := m.b, &m.b.config
	if c.TLSCert != "" {
		return nil
	}
	hostName, _ := os.Hostname()
	names := certNamesFor(hostName, advertiseHost(c.Advertise), advertiseHost(m.addr), c.listen.Addr().String())
	leaf := &x509.Certificate{
		Subject: pkix.Name{CommonName: "felix"}, DNSNames: names.dns,
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth},
	}
	for _, ip := range names.ips {
		leaf.IPAddresses = append(leaf.IPAddresses, ip.AsSlice())
	}
	key, err := peer.NewKey()
	if err != nil {
		return err
	}
	pair, err := m.authority().Issue(key, c.Now(), leaf)
	if err != nil {
		return m.metaFileError(datadir.ClusterFile, err)
	}
	cert := &certificate{
		pair: *pair, pem: pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: m.identity.CACert}),
		file: filepath.Join(b.dir.Path(), "tls", "cert.pem"), summary: "of the cluster " + m.identity.ClusterID,
	}
	if first, err := tls.X509KeyPair(m.identity.StandalonePEM, m.identity.StandalonePEM); err == nil &&
		first.Leaf.NotAfter.Sub(c.Now()) > devCertRenewalMargin {
		cert.standalone, cert.pem = &first, append(chainPEM(first), cert.pem...)
	}
	b.credentials.cert.Store(cert)
	err = os.MkdirAll(filepath.Dir(cert.file), 0o755)
	if err == nil && !fileHasContent(cert.file, cert.pem) {
		err = datadir.WriteFileAtomic(cert.file, cert.pem, 0o644)
	}
	if err != nil {
		return certStoreError(filepath.Dir(cert.file), err)
	}
	if c.TLSCertExport == "" {
		return nil
	}
	return exportCertificate(c.TLSCertExport, cert.pem)
}

// maintain shares quotas, and notices when the catalog has gone stale. It is called every second.
func (m *membership) maintain() {
	n, limit := m.Node(), m.b.currentConfig().Cluster.MaxStaleness
	if n == nil {
		return
	}
	if n.Removed() && m.removed.Err() == nil {
		m.b.log.Warn("cluster: this broker " + peer.ErrRemoved.Error())
		_ = m.b.dir.MarkRemoved() // else the next start is told again
		m.markRemoved()
	}
	m.savePeers()
	m.b.service.ShareUsage(n.ExchangeGossip)
	if stale := limit > 0 && m.catalogStaleness(n) > limit; m.stale.Swap(stale) != stale {
		m.b.sessions.Invalidate("")
	}
}

// catalogStaleness is cluster.Node.CatalogStaleness over restarts: the file meta/cluster has the time of the last news, to the minute.
func (m *membership) catalogStaleness(n *cluster.Node) time.Duration {
	stale, ever := n.CatalogStaleness()
	file, now := m.b.dir.MetaPath(datadir.ClusterFile), m.b.config.Now()
	switch info, err := os.Stat(file); {
	case err != nil:
	case !ever:
		return max(stale, now.Sub(info.ModTime())-time.Minute)
	case now.Add(-stale).Sub(info.ModTime()) > time.Minute:
		_ = os.Chtimes(file, now, now.Add(-stale)) // else the next start is stale sooner
	}
	return stale
}

const staleCatalogText = "this broker has not heard of its cluster's majority for longer than access_stale_max, and lets " +
	"nobody in whose rights may have been taken since"

// checkCredential is identity.Config.LocalCheck.
func (m *membership) checkCredential(c *auth.Credential) error {
	if m.stale.Load() && !c.Root {
		return fmt.Errorf("%w: %s; %w", auth.ErrSessionExpired, staleCatalogText, auth.ErrBusy)
	}
	for _, subject := range append([]string{c.Principal}, c.Groups...) {
		if m.IsDenied(c.Tenant, subject) {
			return fmt.Errorf("%w: %s is denied on this broker", auth.ErrRevoked, subject)
		}
	}
	return nil
}

// maxLocalDenials limits the broker-local bars of all tenants together. A subject has at most
// rights.MaxSubjectBytes, so they use about 1 MiB at most.
const maxLocalDenials = 1000

// SetDenied implements admin.Cluster.
func (m *membership) SetDenied(tenant, subject string, denied bool) error {
	if err := m.updateDenylist(tenant, subject, denied); err != nil {
		return err
	}
	m.b.sessions.Invalidate(tenant)
	return nil
}

func (m *membership) updateDenylist(tenant, subject string, denied bool) error {
	m.denylistMu.Lock()
	defer m.denylistMu.Unlock()
	key := [2]string{tenant, subject}
	exists := m.IsDenied(tenant, subject)
	switch {
	case !denied && !exists:
		return fmt.Errorf("bar of %.100q in tenant %.100q %w on this broker; check the subject and the broker",
			subject, tenant, rbac.ErrNotFound)
	case !denied:
		m.denylist.Delete(key)
		m.denylistLen--
	case exists:
	case m.denylistLen >= maxLocalDenials:
		return &rbac.LimitError{
			Resource: "local bars of a broker",
			Limit:    maxLocalDenials,
			Hint:     "lift one with `felix cluster deny --remove SUBJECT`, or use `felix access deny`",
		}
	default:
		m.denylist.Store(key, true)
		m.denylistLen++
	}
	return nil
}

// IsDenied implements admin.Cluster.
func (m *membership) IsDenied(tenant, subject string) bool {
	_, denied := m.denylist.Load([2]string{tenant, subject})
	return denied
}

// unreadyReasons returns why clients should go to another broker.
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
	if m.stale.Load() {
		reasons = append(reasons, staleCatalogText)
	}
	return reasons
}

func (m *membership) transferLeadership(ctx context.Context) {
	if n := m.Node(); n != nil {
		ctx, cancel := context.WithTimeout(ctx, leadershipTransferTimeout)
		defer cancel()
		if n.TransferLeadership(ctx); len(n.Brokers()) > 0 {
			select {
			case <-time.After(forwardingLinger):
			case <-ctx.Done():
			}
		}
	}
}

func (m *membership) close() error {
	m.mu.Lock()
	mesh := m.mesh
	m.mu.Unlock()
	if mesh != nil {
		mesh.Close()
	}
	if n := m.Node(); n != nil {
		m.savePeers()
		return n.Close()
	}
	return nil
}

// Removed is closed when the broker has been removed from its cluster. It serves nothing from then on, and is to be
// closed.
func (b *Broker) Removed() <-chan struct{} { return b.member.removed.Done() }

// ClusterReport is the state of a cluster as one broker sees it.
type ClusterReport = api.ClusterReport

// ClusterReport returns the state of the broker's cluster, nil while it is alone.
func (b *Broker) ClusterReport() *ClusterReport {
	if n := b.member.Node(); n != nil {
		return n.Report()
	}
	return nil
}
