package broker

import (
	"cmp"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"fmt"
	"os"
	"path/filepath"

	"felix/broker/internal/base/netaddr"
	"felix/broker/internal/catalog/datadir"
	"felix/replicate/peer"
)

// This file creates the certificates that a broker presents if it has no certificate files.

// loadDevCertificate loads or creates the development certificate and exports it, unless the broker
// already has a certificate.
func (k *credentials) loadDevCertificate() error {
	c := k.config
	if k.cert.Load() != nil {
		return nil
	}
	hostName, err := os.Hostname()
	if err != nil {
		k.log.Warn("cannot determine the host name; the development certificate will not include it", "error", err)
	}
	names := certNamesFor(hostName, netaddr.StripPort(c.Advertise), netaddr.StripPort(c.Kafka.Advertise))
	names.addListenIP(c.listenAddr.Addr())
	names.addListenIP(c.kafka.listenAddr.Addr())
	cert, err := loadOrCreateDevCertificate(filepath.Join(k.dir.Path(), "tls"), names, k.startTime)
	k.cert.Store(cert)
	if err != nil || c.TLSCertExport == "" {
		return err
	}
	return exportCertificate(c.TLSCertExport, cert.trustPEM)
}

// startupCertificate returns the certificate that the admin listener presents until the catalog
// shows whether this broker belongs to a cluster. Clients that trusted the broker before its restart
// trust this certificate too. A new broker gets a temporary self-signed certificate. No file is
// written, because tls/cert.pem must not name a root that the broker will not use.
func (k *credentials) startupCertificate() (*certificate, error) {
	if configured := k.cert.Load(); configured != nil {
		return configured, nil
	}
	// Later steps of the startup report files that cannot be read.
	peerHost := netaddr.StripPort(cmp.Or(k.config.Cluster.Advertise, k.config.Cluster.Listen))
	if identity, err := k.dir.ReadClusterIdentity(); err == nil {
		if cert, err := k.newClusterCertificate(identity, peerHost); err == nil {
			return cert, nil
		}
	}
	if ca, _ := k.dir.ReadRestoredCA(); ca != nil {
		return k.newRestoredCertificate(ca)
	}
	dir := filepath.Join(k.dir.Path(), "tls")
	if pair, err := tls.LoadX509KeyPair(filepath.Join(dir, "cert.pem"), filepath.Join(dir, "key.pem")); err == nil {
		return &certificate{keyPair: pair}, nil
	}
	pair, err := k.issueServerCertificate(peer.Authority{}, peerHost)
	if err != nil {
		return nil, err
	}
	return &certificate{keyPair: *pair}, nil
}

// useIssuedCertificate presents a result of newClusterCertificate to clients, and writes the roots that they
// must trust.
func (k *credentials) useIssuedCertificate(cert *certificate) error {
	c := &k.config
	k.cert.Store(cert)
	err := os.MkdirAll(filepath.Dir(cert.file), 0o755)
	if err == nil && !fileHasContent(cert.file, cert.trustPEM) {
		err = datadir.WriteFileAtomic(cert.file, cert.trustPEM, 0o644)
	}
	if err != nil {
		return certStoreError(filepath.Dir(cert.file), err)
	}
	if c.TLSCertExport == "" {
		return nil
	}
	return exportCertificate(c.TLSCertExport, cert.trustPEM)
}

// newClusterCertificate returns a client-facing certificate from the CA in identity.
func (k *credentials) newClusterCertificate(identity datadir.ClusterIdentity, peerHost string) (*certificate, error) {
	pair, err := k.issueServerCertificate(peer.Authority{Cert: identity.CACert, Key: identity.CAKey}, peerHost)
	if err != nil {
		return nil, err
	}
	ca, err := x509.ParseCertificate(identity.CACert)
	if err != nil {
		return nil, err
	}
	pair.Certificate = append(pair.Certificate, identity.CrossCerts...)
	cert := &certificate{
		keyPair:   *pair,
		caExpires: ca.NotAfter,
		trustPEM:  pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: identity.CACert}),
		file:      filepath.Join(k.dir.Path(), "tls", "cert.pem"),
		summary:   "issued by cluster " + identity.ClusterID,
	}
	if identity.OtherCACert != nil {
		other := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: identity.OtherCACert})
		cert.trustPEM = append(cert.trustPEM, other...)
	}
	standalone, err := tls.X509KeyPair(identity.PreClusterCertPEM, identity.PreClusterCertPEM)
	if err != nil {
		return cert, nil // the cluster has no pre-cluster certificate
	}
	// The file lists the certificate for longer than this broker presents it, because another broker may
	// be one phase behind in a rotation, or may have started earlier.
	cert.trustPEM = append(chainPEM(standalone), cert.trustPEM...)
	isReissued := len(identity.CrossCerts) > 0
	if !isReissued && standalone.Leaf.NotAfter.Sub(k.config.Now()) > devCertRenewalMargin {
		cert.preClusterCert = &standalone
	}
	return cert, nil
}

// issueServerCertificate returns a new key with a certificate for this broker's host names and for
// peerHost. With the zero Authority, the certificate is self-signed.
func (k *credentials) issueServerCertificate(ca peer.Authority, peerHost string) (*tls.Certificate, error) {
	c := &k.config
	hostName, _ := os.Hostname()
	names := certNamesFor(hostName, netaddr.StripPort(c.Advertise), peerHost, c.listenAddr.Addr().String(),
		netaddr.StripPort(c.Kafka.Advertise), c.kafka.listenAddr.Addr().String())
	leaf := &x509.Certificate{
		Subject: pkix.Name{CommonName: "felix"}, DNSNames: names.dns,
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth},
	}
	for _, ip := range names.ips {
		leaf.IPAddresses = append(leaf.IPAddresses, ip.AsSlice())
	}
	key, err := peer.NewKey()
	if err != nil {
		return nil, err
	}
	return ca.Issue(key, c.Now(), leaf)
}

func (k *credentials) newRestoredCertificate(ca *datadir.PortableCA) (*certificate, error) {
	peerHost := netaddr.StripPort(cmp.Or(k.config.Cluster.Advertise, k.config.Cluster.Listen))
	cert, err := k.newClusterCertificate(ca.Identity(), peerHost)
	if err != nil {
		return nil, fmt.Errorf("issue a certificate from the restored CA: %w; delete tls/ in the data directory, "+
			"and give the clients the new certificate", err)
	}
	cert.summary = "issued by the restored CA"
	return cert, nil
}
