package broker

import (
	"bytes"
	"cmp"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"fmt"
	"io/fs"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"felix/broker/internal/base/netaddr"
	"felix/broker/internal/catalog/datadir"
)

// A development certificate is renewed only at startup, so its lifetime is long. It is renewed if
// less than devCertRenewalMargin remains, so a broker can always run for at least that long.
const (
	devCertLifetime      = 10 * 365 * 24 * time.Hour
	devCertRenewalMargin = 30 * 24 * time.Hour
)

// A certificate is the broker's TLS certificate, together with the PEM data that clients must
// trust.
type certificate struct {
	keyPair  tls.Certificate
	trustPEM []byte // the chain in PEM, without the key
	file     string // absolute path of a file that contains pem
	summary  string // see unstable.Summary
	// caExpires is the expiry of the cluster's CA. It is zero unless that CA has issued keyPair.
	caExpires time.Time
	// issuersExpire holds the expiry of each issuer in tls_cert that was valid when the file was read.
	issuersExpire []time.Time
	// preClusterCert is the certificate that the cluster's first node used while it was
	// standalone, or nil.
	preClusterCert *tls.Certificate
}

// firstExpiry returns the earliest expiry of the certificates that clients need for a handshake.
func (c *certificate) firstExpiry() time.Time {
	expiries := append([]time.Time{c.keyPair.Leaf.NotAfter}, c.issuersExpire...)
	if !c.caExpires.IsZero() {
		expiries = append(expiries, c.caExpires)
	}
	if c.preClusterCert != nil {
		expiries = append(expiries, c.preClusterCert.Leaf.NotAfter)
	}
	return slices.MinFunc(expiries, time.Time.Compare)
}

// selectForHandshake returns the certificate to present in a handshake. That is the certificate
// that the cluster's first node used while it was standalone, if it covers the requested host name.
// Otherwise it is this broker's own certificate.
func (c *certificate) selectForHandshake(hello *tls.ClientHelloInfo) *tls.Certificate {
	if c.preClusterCert != nil &&
		c.preClusterCert.Leaf.VerifyHostname(
			cmp.Or(hello.ServerName, netaddr.StripPort(hello.Conn.LocalAddr().String()))) == nil {
		return c.preClusterCert
	}
	return &c.keyPair
}

// devCertNames holds the subject alternative names of a generated certificate.
type devCertNames struct {
	dns []string
	ips []netip.Addr
	// listenIPs are added to a new certificate. A stored certificate need not have them, because replacing it would lock
	// out the clients that trust it.
	listenIPs []netip.Addr
}

// addListenIP adds ip to n.listenIPs, unless it is invalid, a wildcard, or already in n.
func (n *devCertNames) addListenIP(ip netip.Addr) {
	ip = ip.Unmap().WithZone("")
	if ip.IsValid() && !ip.IsUnspecified() && !slices.Contains(n.ips, ip) && !slices.Contains(n.listenIPs, ip) {
		n.listenIPs = append(n.listenIPs, ip)
	}
}

// certNamesFor returns localhost, the two loopback addresses and the valid hosts, sorted and
// without duplicates.
func certNamesFor(hosts ...string) devCertNames {
	names := devCertNames{
		dns: []string{"localhost"},
		ips: []netip.Addr{netip.AddrFrom4([4]byte{127, 0, 0, 1}), netip.IPv6Loopback()},
	}
	for _, name := range hosts {
		if ip, err := netip.ParseAddr(name); err == nil {
			names.ips = append(names.ips, ip.Unmap().WithZone(""))
		} else if netaddr.IsDNSName(name) {
			names.dns = append(names.dns, strings.ToLower(name))
		}
	}
	slices.Sort(names.dns)
	names.dns = slices.Compact(names.dns)
	slices.SortFunc(names.ips, netip.Addr.Compare)
	names.ips = slices.Compact(names.ips)
	return names
}

// loadOrCreateDevCertificate returns the development certificate in dir. It generates a new
// certificate if the stored certificate is missing or isDevCertReusable rejects it.
//
// The certificate is a self-signed leaf and not a CA. The published clients reject a CA as a server
// certificate, but trust a leaf that they were given as a root.
func loadOrCreateDevCertificate(dir string, names devCertNames, now time.Time) (*certificate, error) {
	certFile, keyFile := filepath.Join(dir, "cert.pem"), filepath.Join(dir, "key.pem")
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return nil, certStoreError(dir, err)
	}
	pair, err := tls.LoadX509KeyPair(certFile, keyFile)
	if errors.Is(err, fs.ErrPermission) {
		return nil, certStoreError(dir, err)
	}
	if err != nil || !isDevCertReusable(pair.Leaf, names, now) {
		if err := generateCertificate(certFile, keyFile, names, now); err != nil {
			return nil, certStoreError(dir, err)
		}
		pair, err = tls.LoadX509KeyPair(certFile, keyFile)
		if err != nil {
			return nil, certStoreError(dir, err)
		}
	}
	return &certificate{
		keyPair:  pair,
		trustPEM: chainPEM(pair),
		file:     certFile,
		summary:  "development, valid until " + pair.Leaf.NotAfter.Format(time.DateOnly),
	}, nil
}

func certStoreError(dir string, err error) error {
	return fmt.Errorf("store the development certificate in %s: %w; make that directory writable for this "+
		"user, or set tls_cert and tls_key", dir, datadir.UnwrapPathError(err))
}

// isDevCertReusable reports whether a stored certificate has exactly the given DNS names, covers names.ips, and stays
// valid for at least devCertRenewalMargin.
func isDevCertReusable(leaf *x509.Certificate, names devCertNames, now time.Time) bool {
	if leaf == nil || leaf.IsCA || now.Before(leaf.NotBefore) || now.After(leaf.NotAfter.Add(-devCertRenewalMargin)) {
		return false
	}
	for _, ip := range names.ips {
		if leaf.VerifyHostname(ip.String()) != nil {
			return false
		}
	}
	return slices.Equal(leaf.DNSNames, names.dns)
}

// generateCertificate writes a new key and a self-signed certificate. A crash between the two
// writes leaves a mismatched pair, which the next start replaces.
func generateCertificate(certFile, keyFile string, names devCertNames, now time.Time) error {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return err
	}
	template := x509.Certificate{
		Subject:               pkix.Name{CommonName: "felix development"},
		NotBefore:             now.Add(-time.Hour), // tolerates clients whose clock is slow
		NotAfter:              now.Add(devCertLifetime),
		KeyUsage:              x509.KeyUsageDigitalSignature,
		ExtKeyUsage:           []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth},
		BasicConstraintsValid: true,
		DNSNames:              names.dns,
	}
	for _, ip := range slices.Concat(names.ips, names.listenIPs) {
		template.IPAddresses = append(template.IPAddresses, ip.AsSlice())
	}
	der, err := x509.CreateCertificate(rand.Reader, &template, &template, &key.PublicKey, key)
	if err != nil {
		return err
	}
	keyDER, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		return err
	}
	keyPEM := pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: keyDER})
	if err := datadir.WriteFileAtomic(keyFile, keyPEM, 0o600); err != nil {
		return err
	}
	return datadir.WriteFileAtomic(certFile, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der}), 0o644)
}

// chainPEM encodes the certificates of a pair, without its key.
func chainPEM(pair tls.Certificate) []byte {
	var chain bytes.Buffer
	for _, der := range pair.Certificate {
		// writes to a Buffer cannot fail
		pem.Encode(&chain, &pem.Block{Type: "CERTIFICATE", Bytes: der})
	}
	return chain.Bytes()
}

// exportCertificate writes the PEM that clients need to the path of tls_cert_export.
func exportCertificate(file string, content []byte) error {
	if fileHasContent(file, content) {
		return nil
	}
	if err := datadir.WriteFileAtomic(file, content, 0o644); err != nil {
		return fmt.Errorf("tls_cert_export is %q, which cannot be written: %w; give a path in a directory "+
			"that this user can write", file, datadir.UnwrapPathError(err))
	}
	return nil
}

// fileHasContent reports whether the file at path exists and holds exactly content.
func fileHasContent(path string, content []byte) bool {
	stored, err := os.ReadFile(path)
	return err == nil && bytes.Equal(stored, content)
}
