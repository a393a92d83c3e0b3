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
	// Certificates begin a day early, for clocks that are behind.
	clockSkewAllowance                        = 24 * time.Hour
	leafValidityYears, authorityValidityYears = 10, 50
	// peerOrgUnit marks the certificates that are issued for peers.
	peerOrgUnit = "felix peer"
)

// An Authority signs the certificates of a cluster. Both fields are DER.
type Authority struct {
	Cert []byte `json:"cert"`
	Key  []byte `json:"key"`
}

// NewKey returns a private key as DER.
func NewKey() ([]byte, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, err
	}
	return x509.MarshalECPrivateKey(key)
}

// NewAuthority creates the certificate authority of a new cluster.
func NewAuthority(cluster string, now time.Time) (Authority, error) {
	key, err := NewKey()
	if err != nil {
		return Authority{}, err
	}
	cert, err := Authority{}.Issue(key, now, &x509.Certificate{
		Subject: pkix.Name{CommonName: "felix cluster " + cluster}, NotAfter: now.AddDate(authorityValidityYears, 0, 0), IsCA: true,
		MaxPathLenZero: true, KeyUsage: x509.KeyUsageCertSign,
	})
	if err != nil {
		return Authority{}, err
	}
	return Authority{cert.Certificate[0], key}, nil
}

// Issue signs a certificate for a key. With the zero Authority the key signs it itself.
func (a Authority) Issue(keyDER []byte, now time.Time, c *x509.Certificate) (*tls.Certificate, error) {
	key, err := x509.ParseECPrivateKey(keyDER)
	if err != nil {
		return nil, err
	}
	c.NotBefore, c.BasicConstraintsValid, c.KeyUsage = now.Add(-clockSkewAllowance), true, c.KeyUsage|x509.KeyUsageDigitalSignature
	if c.NotAfter.IsZero() {
		c.NotAfter = now.AddDate(leafValidityYears, 0, 0)
	}
	parent, signer := c, crypto.Signer(key)
	if a.Cert != nil {
		if parent, err = x509.ParseCertificate(a.Cert); err != nil {
			return nil, err
		}
		if signer, err = x509.ParseECPrivateKey(a.Key); err != nil {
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

// issuePeer returns what a broker shows to the others, with the authority's certificate behind it.
func (a Authority) issuePeer(key []byte, now time.Time) (*tls.Certificate, error) {
	cert, err := a.Issue(key, now, &x509.Certificate{
		Subject:     pkix.Name{OrganizationalUnit: []string{peerOrgUnit}},
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
	})
	if err == nil && a.Cert != nil {
		cert.Certificate = append(cert.Certificate, a.Cert)
	}
	return cert, err
}

// verify returns the fingerprint of the key of a peer's certificate, or says what is wrong with it.
func (a Authority) verify(leaf *x509.Certificate, now time.Time) (key string, err error) {
	signer, err := x509.ParseCertificate(a.Cert)
	switch {
	case err != nil:
		return "", err
	case leaf.CheckSignatureFrom(signer) != nil:
		return "", fmt.Errorf("its certificate is of %.64q, not of %q; a node with another cluster's data joins with an "+
			"empty data directory", leaf.Issuer.CommonName, signer.Subject.CommonName)
	case !slices.Contains(leaf.Subject.OrganizationalUnit, peerOrgUnit):
		return "", errors.New("its certificate was not issued for a peer; clients connect to the port of `listen`")
	case now.Before(leaf.NotBefore) || now.After(leaf.NotAfter):
		return "", fmt.Errorf("its certificate is good from %s to %s, and the other's clock says %s; set the wrong clock, "+
			"and restart that broker, which renews its certificate", leaf.NotBefore.Format(time.DateOnly),
			leaf.NotAfter.Format(time.DateOnly), now.UTC().Format(time.DateOnly))
	}
	return Fingerprint(leaf.RawSubjectPublicKeyInfo), nil
}

// Fingerprint names a key or a certificate, as ssh does.
func Fingerprint(der []byte) string {
	sum := sha256.Sum256(der)
	return "SHA256:" + base64.RawStdEncoding.EncodeToString(sum[:])
}
