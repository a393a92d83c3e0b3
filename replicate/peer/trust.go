package peer

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/hpke"
	"crypto/x509"
	"errors"
	"fmt"
	"slices"
	"time"

	"felix/netio/tcp"
	"felix/replicate"
)

// This file supports the removal of members and the rotation of the certificate authority.

// A memberConn describes an open connection to or from a member.
type memberConn struct {
	node   replicate.NodeID
	leaf   *x509.Certificate // the member's certificate
	issuer []byte            // the DER-encoded CA certificate that verified leaf
}

// verify checks that leaf is a valid peer certificate from a trusted authority, and returns that
// authority's certificate.
func (l *localIdentity) verify(leaf *x509.Certificate, now time.Time) (issuer []byte, err error) {
	err = errors.New("this node does not belong to a cluster")
	// The node's own authority comes last, so that the error describes it.
	for _, issuer := range slices.Backward(l.trusted) {
		err = Authority{Cert: issuer}.verifyPeerCert(leaf, now)
		if err == nil {
			return issuer, nil
		}
	}
	return nil, err
}

// trackConn registers an authenticated connection for CloseRevoked until the returned function is
// called.
func (m *Mesh) trackConn(self *localIdentity, c *tcp.Conn, node replicate.NodeID) (untrack func()) {
	leaf := c.Certificates()[0]
	issuer, _ := self.verify(leaf, m.Now()) // after an error, CloseRevoked closes the connection
	m.memberConns.Store(c, memberConn{node, leaf, issuer})
	return func() { m.memberConns.Delete(c) }
}

// CloseRevoked closes the connections to and from nodes that are no longer members, and the
// connections that were verified with an authority that is no longer trusted. The caller must call
// it periodically, because it misses connections that are still in their handshake.
func (m *Mesh) CloseRevoked(isMember func(replicate.NodeID) bool) {
	trusted := m.identity.Load().trusted
	for key, value := range m.memberConns.Range {
		conn := value.(memberConn)
		isIssuer := func(cert []byte) bool { return bytes.Equal(cert, conn.issuer) }
		if !isMember(conn.node) || !slices.ContainsFunc(trusted, isIssuer) {
			key.(*tcp.Conn).Close()
		}
	}
}

// sealInfo is the HPKE context string of sealed keys. It is part of the catalog's format.
const sealInfo = "felix CA key"

// Seal encrypts secret with HPKE (RFC 9180), so that only the holder of the node key with the given
// fingerprint can read it. It returns nil unless that key belongs to this node or to a connected
// member.
func (m *Mesh) Seal(keyFingerprint string, secret []byte) []byte {
	leaves := []*x509.Certificate{m.identity.Load().cert.Leaf}
	for _, value := range m.memberConns.Range {
		leaves = append(leaves, value.(memberConn).leaf)
	}
	for _, leaf := range leaves {
		if Fingerprint(leaf.RawSubjectPublicKeyInfo) != keyFingerprint {
			continue
		}
		sealed, err := sealFor(leaf, secret)
		if err != nil {
			m.Log.Warn("cluster: the CA key cannot be encrypted for a node", "key", keyFingerprint, "error", err)
		}
		return sealed
	}
	return nil
}

func sealFor(leaf *x509.Certificate, secret []byte) ([]byte, error) {
	signingKey, ok := leaf.PublicKey.(*ecdsa.PublicKey)
	if !ok {
		return nil, fmt.Errorf("the node key has the unsupported type %T", leaf.PublicKey)
	}
	exchangeKey, err := signingKey.ECDH()
	if err != nil {
		return nil, err
	}
	recipient, err := hpke.NewDHKEMPublicKey(exchangeKey)
	if err != nil {
		return nil, err
	}
	return hpke.Seal(recipient, hpke.HKDFSHA256(), hpke.AES256GCM(), []byte(sealInfo), secret)
}

// Unseal decrypts a secret that Seal has encrypted for this node.
func (m *Mesh) Unseal(sealed []byte) ([]byte, error) {
	signingKey, err := x509.ParseECPrivateKey(m.Key)
	if err != nil {
		return nil, err
	}
	exchangeKey, err := signingKey.ECDH()
	if err != nil {
		return nil, err
	}
	recipient, err := hpke.NewDHKEMPrivateKey(exchangeKey)
	if err != nil {
		return nil, err
	}
	return hpke.Open(recipient, hpke.HKDFSHA256(), hpke.AES256GCM(), []byte(sealInfo), sealed)
}
