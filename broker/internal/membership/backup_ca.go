package membership

import (
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"time"

	"felix/broker/internal/catalog/datadir"
	"felix/replicate/peer"
)

// This file carries the certificate authority (CA) through a backup. A restore writes it to tls/restored-ca.
// The standalone broker issues its certificate from that file as a member would, and moves the CA to meta/cluster when
// it bootstraps a cluster.

// ExportCA returns the body of a backup.FrameCA.
func (m *Membership) ExportCA() ([]byte, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if layout := m.catalog.Layout(); layout != nil {
		if layout.CARotation.InProgress() { // a restore could revive the CA that the operator is replacing
			return nil, errors.New("the CA is being rotated; " +
				"wait until `felix cluster ca` shows that the rotation is done, or omit --include-ca")
		}
		return json.Marshal(m.identity.PortableCA())
	}
	ca, err := m.standaloneCA()
	if err != nil {
		return nil, err
	}
	if ca.CACert == nil && ca.PreClusterCertPEM == nil {
		return nil, errors.New("this standalone broker uses tls_cert and has no CA of its own; " +
			"omit --include-ca, and give the restored broker the same tls_cert and tls_key")
	}
	return json.Marshal(ca)
}

// standaloneCA returns the restored CA of a standalone broker, or else its development certificate if it has one.
func (m *Membership) standaloneCA() (datadir.PortableCA, error) {
	if m.restoredCA != nil {
		return *m.restoredCA, nil
	}
	certificate, err := m.config.Host.DevCertificatePEM()
	return datadir.PortableCA{PreClusterCertPEM: certificate}, err
}

// ensureAuthority adds a new authority with the given name to ca, unless ca has one.
func ensureAuthority(ca *datadir.PortableCA, name string, now time.Time) error {
	if ca.CACert != nil {
		return nil
	}
	authority, err := peer.NewAuthority(name, now)
	ca.CACert, ca.CAKey = authority.Cert, authority.Key
	return err
}

// ImportCA decodes and checks a result of ExportCA. A development certificate gets a new authority for the host names
// that it does not cover.
func ImportCA(encoded []byte, now time.Time) (*datadir.PortableCA, error) {
	if encoded == nil {
		return nil, errors.New("the backup has no CA; take it with `felix backup --include-ca`, or omit --keep-ca")
	}
	ca := new(datadir.PortableCA)
	if err := json.Unmarshal(encoded, ca); err != nil {
		return nil, fmt.Errorf("read the CA of the backup: %w; omit --keep-ca", err)
	}
	if err := ensureAuthority(ca, "restored", now); err != nil {
		return nil, err
	}
	cert, err := x509.ParseCertificate(ca.CACert)
	if err != nil {
		return nil, fmt.Errorf("read the CA of the backup: %w; omit --keep-ca", err)
	}
	if now.After(cert.NotAfter) {
		return nil, fmt.Errorf("the CA of the backup expired on %s; omit --keep-ca, and give the clients the new certificate",
			cert.NotAfter.Format(time.DateOnly))
	}
	return ca, nil
}

// loadRestoredCA issues the certificate of a standalone broker from the CA that a restore has kept, if there is one.
func (m *Membership) loadRestoredCA() (err error) {
	m.restoredCA, err = m.config.Dir.ReadRestoredCA()
	if m.restoredCA == nil {
		return err
	}
	return m.config.Host.IssueRestoredCertificate(m.restoredCA)
}
