package peer

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/base64"
	"errors"
	"fmt"
	"slices"
	"time"
)

const (
	// clockSkewAllowance is how far certificates are backdated, for peers whose clocks are slow.
	clockSkewAllowance = 24 * time.Hour
	leafValidityYears  = 10
	// authorityValidityYears limits how long clients accept a CA. Peers do not check the CA's expiry,
	// so a cluster can still rotate a CA that has expired.
	authorityValidityYears = 5
	// peerOrgUnit is the organizational unit that distinguishes peer certificates from the
	// client-facing certificates of the same authority.
	peerOrgUnit = "felix peer"
)

// An Authority is the certificate authority of a cluster: its certificate and its private key, both
// DER-encoded.
type Authority struct {
	Cert []byte `json:"cert"`
	Key  []byte `json:"key"`
}

// NewKey generates an ECDSA P-256 private key and returns it DER-encoded.
func NewKey() ([]byte, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, err
	}
	return x509.MarshalECPrivateKey(key)
}

// NewAuthority creates a certificate authority for a cluster.
func NewAuthority(cluster string, now time.Time) (Authority, error) {
	key, err := NewKey()
	if err != nil {
		return Authority{}, err
	}
	// The random suffix lets verifiers distinguish the successive authorities of a cluster by name.
	name := pkix.Name{CommonName: "felix cluster " + cluster + " CA " + rand.Text()[:8]}
	cert, err := Authority{}.Issue(key, now, authorityTemplate(name, now.AddDate(authorityValidityYears, 0, 0)))
	if err != nil {
		return Authority{}, err
	}
	return Authority{cert.Certificate[0], key}, nil
}

func authorityTemplate(name pkix.Name, notAfter time.Time) *x509.Certificate {
	return &x509.Certificate{Subject: name, NotAfter: notAfter, IsCA: true, KeyUsage: x509.KeyUsageCertSign}
}

// CrossSign returns a DER-encoded intermediate certificate for next that a has signed. With it, a
// client that trusts only a accepts the certificates that next issues.
func (a Authority) CrossSign(next Authority, now time.Time) ([]byte, error) {
	root, err := x509.ParseCertificate(next.Cert)
	if err != nil {
		return nil, err
	}
	cert, err := a.Issue(next.Key, now, authorityTemplate(root.Subject, root.NotAfter))
	if err != nil {
		return nil, err
	}
	return cert.Certificate[0], nil
}

// Issue signs a certificate for the private key keyDER. It uses c as the template, and modifies it
// to fill in the validity period and key usage. The zero Authority issues a self-signed
// certificate.
func (a Authority) Issue(keyDER []byte, now time.Time, c *x509.Certificate) (*tls.Certificate, error) {
	key, err := x509.ParseECPrivateKey(keyDER)
	if err != nil {
		return nil, err
	}
	c.NotBefore = now.Add(-clockSkewAllowance)
	c.BasicConstraintsValid = true
	c.KeyUsage |= x509.KeyUsageDigitalSignature
	if c.NotAfter.IsZero() {
		c.NotAfter = now.AddDate(leafValidityYears, 0, 0)
	}
	parent, signer := c, crypto.Signer(key)
	if a.Cert != nil {
		parent, err = x509.ParseCertificate(a.Cert)
		if err != nil {
			return nil, err
		}
		signer, err = x509.ParseECPrivateKey(a.Key)
		if err != nil {
			return nil, err
		}
	}
	der, err := x509.CreateCertificate(rand.Reader, c, parent, key.Public(), signer)
	if err != nil {
		return nil, err
	}
	leaf, err := x509.ParseCertificate(der)
	return &tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key, Leaf: leaf}, err
}

// issuePeerCert returns the certificate chain that a broker presents to its peers: a new leaf for key,
// followed by the authority's certificate.
func (a Authority) issuePeerCert(key []byte, now time.Time) (*tls.Certificate, error) {
	cert, err := a.Issue(key, now, &x509.Certificate{
		Subject:     pkix.Name{OrganizationalUnit: []string{peerOrgUnit}},
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
	})
	if err == nil && a.Cert != nil {
		cert.Certificate = append(cert.Certificate, a.Cert)
	}
	return cert, err
}

// verifyPeerCert checks that leaf is a currently valid peer certificate signed by a.
func (a Authority) verifyPeerCert(leaf *x509.Certificate, now time.Time) error {
	signer, err := x509.ParseCertificate(a.Cert)
	switch {
	case err != nil:
		return err
	case leaf.CheckSignatureFrom(signer) != nil:
		return fmt.Errorf("certificate was issued by %.64q, not by %q; a node that has another "+
			"cluster's data, or that has missed a rotation of the CA, must join with an empty data directory",
			leaf.Issuer.CommonName, signer.Subject.CommonName)
	case !slices.Contains(leaf.Subject.OrganizationalUnit, peerOrgUnit):
		return errors.New("certificate was not issued for a peer; clients must connect to the `listen` port")
	case now.Before(leaf.NotBefore) || now.After(leaf.NotAfter):
		return fmt.Errorf("certificate is valid from %s to %s, but the verifying node's date is %s; "+
			"correct the wrong clock and restart that broker to renew its certificate",
			leaf.NotBefore.Format(time.DateOnly), leaf.NotAfter.Format(time.DateOnly),
			now.UTC().Format(time.DateOnly))
	}
	return nil
}

// Fingerprint returns the SHA-256 fingerprint of a DER-encoded key or certificate, in the format
// that OpenSSH uses.
func Fingerprint(der []byte) string {
	sum := sha256.Sum256(der)
	return "SHA256:" + base64.RawStdEncoding.EncodeToString(sum[:])
}
