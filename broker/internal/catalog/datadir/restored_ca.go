package datadir

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"

	"felix/wal"
)

// A PortableCA is the part of a ClusterIdentity that clients depend on. A backup includes it on request. It has neither
// the ID nor the secret of the cluster, so the cluster that inherits it rejects the former members.
type PortableCA struct {
	// CACert and CAKey are empty in the backup of a standalone broker that has only a development certificate.
	CACert            []byte   `json:"ca_cert,omitempty"`
	CAKey             []byte   `json:"ca_key,omitempty"`
	CrossCerts        [][]byte `json:"cross_certs,omitempty"`
	PreClusterCertPEM []byte   `json:"standalone_pem,omitempty"`
}

// PortableCA returns the CA of c. The result shares its slices with c.
func (c *ClusterIdentity) PortableCA() *PortableCA {
	return &PortableCA{CACert: c.CACert, CAKey: c.CAKey, CrossCerts: c.CrossCerts, PreClusterCertPEM: c.PreClusterCertPEM}
}

// Identity returns an identity that has only the fields of p.
func (p *PortableCA) Identity() ClusterIdentity {
	return ClusterIdentity{CACert: p.CACert, CAKey: p.CAKey, CrossCerts: p.CrossCerts, PreClusterCertPEM: p.PreClusterCertPEM}
}

// restoredCAPath is under tls/, so that deleting that directory replaces the certificate of any standalone broker.
func (d *Dir) restoredCAPath() string { return filepath.Join(d.path, "tls", "restored-ca") }

// WriteRestoredCA stores the CA that a restore has kept.
func (d *Dir) WriteRestoredCA(ca *PortableCA) error {
	if err := os.MkdirAll(filepath.Dir(d.restoredCAPath()), 0o755); err != nil {
		return d.accessError(err)
	}
	payload, _ := json.Marshal(ca) // bytes always encode
	if err := writeChecksummed(d.restoredCAPath(), payload, 0o600); err != nil {
		return d.accessError(err)
	}
	return wal.OSFS{}.SyncDir(d.path)
}

// ReadRestoredCA returns the CA that WriteRestoredCA has stored, or nil if there is none.
func (d *Dir) ReadRestoredCA() (*PortableCA, error) {
	payload, err := readChecksummed(d.restoredCAPath())
	if errors.Is(err, fs.ErrNotExist) || errors.Is(err, syscall.ENOTDIR) {
		return nil, nil
	}
	if err != nil && !errors.Is(err, errChecksum) {
		return nil, fmt.Errorf("read the certificates in %s: %w; make that directory and its files readable and "+
			"writable for this user", filepath.Dir(d.restoredCAPath()), UnwrapPathError(err))
	}
	ca := new(PortableCA)
	if err != nil || json.Unmarshal(payload, ca) != nil {
		return nil, fmt.Errorf("%s is corrupt; copy it from another restore of the same backup, or delete it and "+
			"give the clients the new certificate", d.restoredCAPath())
	}
	return ca, nil
}

// RemoveRestoredCA deletes the file of WriteRestoredCA, if it exists.
func (d *Dir) RemoveRestoredCA() error { return os.RemoveAll(d.restoredCAPath()) }
