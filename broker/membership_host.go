package broker

import (
	"cmp"
	"crypto/x509"
	"encoding/pem"
	"net/netip"
	"os"
	"time"

	"felix/affinity/platform"
	"felix/broker/internal/base/netaddr"
	"felix/broker/internal/catalog/datadir"
	"felix/broker/internal/cluster"
	"felix/broker/internal/membership"
	"felix/netio/traffic"
)

// peerPortOffset is added to the client port to get the default peer port.
const peerPortOffset = 100

// newMembership returns the broker's membership. The cores and the data directory must exist.
func (b *Broker) newMembership() *membership.Membership {
	c := &b.config
	config := membership.Config{
		Name: c.Cluster.Name, Zone: c.Cluster.Zone, JoinFile: c.Cluster.Join, Peers: c.Cluster.peerAddrs(),
		MustJoin: c.Cluster.MustJoin, Rejoin: c.Cluster.Rejoin,
		Dir: b.dir, Identity: b.identity, Cores: len(b.cores.hosts), Versions: c.effectiveBuild().Versions,
		Host: membershipHost{b}, Network: b.network, Now: c.Now, ClusterNow: b.clusterNow, Elapsed: b.uptime, Log: b.log,
	}
	config.ListenAddr, config.Advertise = c.resolvePeerAddr()
	if file := c.Cluster.SecretFile; file != "" {
		config.ReadSecret = func() ([]byte, error) { return readSecretFile("cluster_secret_file", file) }
	}
	return membership.New(config)
}

// resolvePeerAddr applies the defaults of ClusterConfig.Listen and ClusterConfig.Advertise.
func (c *checkedConfig) resolvePeerAddr() (listen netip.AddrPort, advertise string) {
	listen, _ = parseAddr(c.Cluster.Listen)
	if !listen.IsValid() {
		port := c.listenAddr.Port()
		if port != 0 {
			port += peerPortOffset
		}
		listen = netip.AddrPortFrom(c.listenAddr.Addr(), port)
	}
	host := listen.Addr().String()
	if listen.Addr().IsUnspecified() {
		hostName, _ := os.Hostname()
		host = cmp.Or(netaddr.StripPort(c.Advertise), hostName)
	}
	return listen, cmp.Or(c.Cluster.Advertise, host)
}

// membershipHost adapts a Broker to membership.Host, which documents the methods.
type membershipHost struct{ b *Broker }

func (h membershipHost) NewNode(c cluster.Config) *cluster.Node {
	b := h.b
	c.ProcessID = randomUint64()
	c.Clocks = b.clocks
	c.Hosts = b.cores.hosts
	c.LogOptions = b.store.ReplicaOptions
	c.OnLogAttached = b.store.WriteOnLoop
	c.RecoveryProgress = b.startup.reportLane
	c.RepairBytesPerSec = func() int64 { return b.reloader.currentConfig().Cluster.RepairBytesPerSec }
	c.AuthorizeForwarded = b.service.AuthorizeForwarded
	c.Handlers = b.peerHandlers()
	c.DiskPressure = b.disk.newPressureGauge()
	c.Work = func() (time.Duration, uint64) { return platform.ProcessCPUTime(), traffic.TotalBytes() }
	c.LowOnDisk = func() bool { // more than 80 % full
		disk, err := b.disk.usageForPlacement()
		return err == nil && disk.UsedBytes > 4*disk.FreeBytes
	}
	return cluster.New(c)
}

func (h membershipHost) AnnounceListeners(n *cluster.Node, peerHost string) {
	if h.b.listeners.kafka != nil {
		n.SetKafkaAddr(h.b.listeners.advertisedKafkaAddr(peerHost))
	}
	n.SetClientAddrs(h.b.listeners.flx.Addrs(peerHost))
}

func (h membershipHost) IssueCertificate(identity datadir.ClusterIdentity, peerHost string) error {
	if h.b.config.TLSCert != "" {
		return nil
	}
	cert, err := h.b.credentials.newClusterCertificate(identity, peerHost)
	if err != nil {
		return h.b.membership.MetaFileError(datadir.ClusterIdentityFile, err)
	}
	return h.b.credentials.useIssuedCertificate(cert)
}

func (h membershipHost) IssueRestoredCertificate(ca *datadir.PortableCA) error {
	if h.b.config.TLSCert != "" {
		return nil
	}
	cert, err := h.b.credentials.newRestoredCertificate(ca)
	if err != nil {
		return err
	}
	return h.b.credentials.useIssuedCertificate(cert)
}

func (h membershipHost) DevCertificatePEM() ([]byte, error) {
	if h.b.config.TLSCert != "" {
		return nil, nil
	}
	pair := h.b.credentials.cert.Load().keyPair
	key, err := x509.MarshalPKCS8PrivateKey(pair.PrivateKey)
	return append(chainPEM(pair), pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key})...), err
}

func (h membershipHost) CheckRunning() error {
	if h.b.lifecycle.state() > stateServing {
		return ErrClosed
	}
	return nil
}

func (h membershipHost) RecordEviction(remote netip.Addr) {
	if h.b.lifecycle.state() == stateServing { // the peer port opens before the service exists
		h.b.service.RecordEviction("peer", remote)
	}
}

func (h membershipHost) ReportWaiting(reason string)      { h.b.startup.reportWaiting(reason) }
func (h membershipHost) MarkDataLost(nodeName string)     { h.b.monitor.MarkDataLost(nodeName) }
func (h membershipHost) InvalidateSessions(tenant string) { h.b.auth.sessions.Invalidate(tenant) }
func (h membershipHost) RequiresAuth() bool               { return h.b.RequiresAuth() }
