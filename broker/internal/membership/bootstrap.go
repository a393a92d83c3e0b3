package membership

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"

	"felix/broker/internal/base/netaddr"
	"felix/broker/internal/catalog/datadir"
	"felix/broker/internal/cluster"
	"felix/replicate/peer"
	"felix/replicate/placement"
)

// This file starts the node, after a restart or a join, or as the first node of a new cluster.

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
		return fmt.Errorf("%s records that node %s %w",
			m.config.Dir.MetaPath(datadir.RemovedMarkerFile), self.Name, peer.ErrRemoved)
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
	m.config.Log.Info("cluster: bootstrapped a new cluster", "cluster", m.identity.ClusterID,
		"peer_addr", m.advertisedPeerAddr)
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

// Start starts the result n of NewNode. n is nil if the catalog has no layout; Start then bootstraps
// a cluster if JoinIfNeeded has chosen this broker for that.
//
// When several brokers form a new cluster, Start waits until the lanes are replicated, so that no
// record is acknowledged while it is on only one disk. It does not wait if shards already exist,
// because their records were acknowledged that way by the standalone broker.
func (m *Membership) Start(ctx context.Context, n *cluster.Node) (err error) {
	m.mu.Lock()
	if n != nil {
		err = m.startNode(n)
	} else if m.outcome == mustBootstrap {
		err = m.bootstrap()
	}
	m.mu.Unlock()
	peers := len(m.config.Peers)
	if err != nil || m.outcome == membershipUnchanged || peers == 0 || m.catalog.Counts().Shards > 0 {
		return err
	}
	start := m.config.Elapsed()
	return m.retryWhileWaiting(ctx, func() (waitReason string, _ error) {
		r := m.Node().Report()
		if (!r.Stable || len(r.Nodes) < peers) && m.config.Elapsed()-start < initialReplicationTimeout {
			waitReason = "the lanes of the new cluster are being replicated"
		}
		return waitReason, nil
	})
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
