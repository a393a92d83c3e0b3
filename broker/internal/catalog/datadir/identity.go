package datadir

import (
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"crypto/x509"
	"encoding/base32"
	"encoding/hex"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"strings"
)

// A NodeIdentity holds the names and keys that derive from meta/node-id and meta/secret. They
// survive restarts, so clients accept a restarted broker's QUIC stateless resets, and its Retry
// tokens stay valid.
type NodeIdentity struct {
	// Name is the default node name: "felix-" and 8 hexadecimal digits.
	Name string
	// ClusterID is the ID of the cluster that this broker would bootstrap. A standalone broker
	// reports it too, so that its clients still recognize it after it has become a cluster.
	ClusterID string
	// StatelessResetKey and RetryTokenKey are the keys of the QUIC listeners.
	StatelessResetKey, RetryTokenKey [32]byte
}

// NodeIdentity reads the node's identity, and generates it if the directory is new. A corrupt file
// causes an error and is never replaced, because clients may already depend on its content.
func (d *Dir) NodeIdentity() (NodeIdentity, error) {
	secret, err := d.loadOrCreateRandomHex(secretFile, 0o600, 64)
	if err != nil {
		return NodeIdentity{}, err
	}
	nodeID, err := d.loadOrCreateRandomHex(nodeIDFile, 0o644, 8)
	if err != nil {
		return NodeIdentity{}, err
	}
	clusterKey := deriveKey(secret, "cluster id")
	return NodeIdentity{
		Name:              "felix-" + string(nodeID),
		ClusterID:         strings.ToLower(base32.StdEncoding.EncodeToString(clusterKey[:])[:12]),
		StatelessResetKey: deriveKey(secret, "stateless reset"),
		RetryTokenKey:     deriveKey(secret, "retry token"),
	}, nil
}

// loadOrCreateRandomHex returns the random hexadecimal digits in a file under meta/. If the file does
// not exist, it generates and stores them first.
func (d *Dir) loadOrCreateRandomHex(name string, perm fs.FileMode, digits int) ([]byte, error) {
	path := d.MetaPath(name)
	content, err := d.files.read(path)
	if errors.Is(err, fs.ErrNotExist) {
		random := make([]byte, digits/2)
		rand.Read(random) // never returns an error
		content = hex.AppendEncode(nil, random)
		err = d.files.write(path, content, perm)
	}
	if err != nil && !errors.Is(err, errChecksum) {
		return nil, d.accessError(err)
	}
	if err == nil && len(content) != digits {
		err = fmt.Errorf("found %d bytes, want %d hexadecimal digits", len(content), digits)
	}
	if err != nil {
		return nil, fmt.Errorf("read %s: %w; restore it from a backup, or delete it if clients may "+
			"treat this broker as a new broker", path, err)
	}
	return content, nil
}

// deriveKey derives an independent key for each purpose from secret, using HMAC-SHA256.
func deriveKey(secret []byte, purpose string) (key [32]byte) {
	mac := hmac.New(sha256.New, secret)
	mac.Write([]byte(purpose))
	mac.Sum(key[:0])
	return key
}

// A ClusterIdentity holds the secrets that all nodes of a cluster share, and this node's ID. It is
// stored in meta/cluster and sent to a joining node. A backup includes at most its PortableCA.
type ClusterIdentity struct {
	ClusterID string `json:"cluster_id"`
	NodeID    uint16 `json:"node_id"`
	// CACert and CAKey are the certificate and the private key of the cluster's CA, in DER form.
	CACert []byte `json:"ca_cert"`
	CAKey  []byte `json:"ca_key"`
	// OtherCACert is the second CA certificate that the node trusts during a rotation: first the new
	// certificate, and later the old certificate.
	OtherCACert []byte `json:"other_ca_cert,omitempty"`
	// CrossCerts links CACert to its predecessors, newest first. Each element certifies a CA's key and
	// is signed by the previous CA, so clients that trust only an earlier CA can still connect.
	CrossCerts [][]byte `json:"cross_certs,omitempty"`
	// FormerCAFingerprints identifies all predecessors of CACert.
	FormerCAFingerprints []string `json:"former_ca_fingerprints,omitempty"`
	// Secret is the cluster's shared secret. The key that encrypts the signing secrets in the
	// catalog is derived from it.
	Secret []byte `json:"secret"`
	// PreClusterCertPEM holds the development certificate and key that the first node used before it
	// bootstrapped the cluster. Every node presents it for the host names that it covers, so
	// clients that trust only this certificate keep working. A rotation of the CA discards it.
	PreClusterCertPEM []byte `json:"standalone_pem,omitempty"`
}

// CatalogRefetchSecret returns the secret that authenticates a member when it fetches the catalog
// from a peer to replace its own corrupt copy.
func (c *ClusterIdentity) CatalogRefetchSecret() []byte {
	secret := deriveKey(c.Secret, "refetch catalog")
	return secret[:]
}

// storedClusterIdentity is the payload of meta/cluster.
type storedClusterIdentity struct {
	Format int `json:"format"`
	ClusterIdentity
}

// WriteClusterIdentity atomically replaces meta/cluster.
func (d *Dir) WriteClusterIdentity(identity ClusterIdentity) error {
	stored := storedClusterIdentity{Format: FormatVersion, ClusterIdentity: identity}
	if err := d.files.writeJSON(d.MetaPath(ClusterIdentityFile), stored); err != nil {
		return d.accessError(err)
	}
	return nil
}

// ReadClusterIdentity returns the content of meta/cluster.
func (d *Dir) ReadClusterIdentity() (ClusterIdentity, error) {
	var stored storedClusterIdentity
	err := d.files.readJSON(d.MetaPath(ClusterIdentityFile), &stored)
	return stored.ClusterIdentity, err
}

// ReadNodeKey returns this node's private key in SEC 1 DER form. If the node has no key yet, the
// error wraps fs.ErrNotExist.
func (d *Dir) ReadNodeKey() ([]byte, error) {
	key, err := d.files.read(d.MetaPath(NodeKeyFile))
	if err != nil {
		return nil, err
	}
	if _, err := x509.ParseECPrivateKey(key); err != nil {
		return nil, err
	}
	return key, nil
}

// WriteNodeKey atomically stores this node's private key, which is in SEC 1 DER form.
func (d *Dir) WriteNodeKey(key []byte) error {
	return d.files.write(d.MetaPath(NodeKeyFile), key, 0o600)
}

// peerList is the payload of meta/peers.
type peerList struct {
	Format int               `json:"format"`
	Addrs  map[uint16]string `json:"addrs"` // peer address by node ID
}

// WritePeers atomically stores the peer addresses of the cluster's members, by node ID.
func (d *Dir) WritePeers(addrs map[uint16]string) error {
	return d.files.writeJSON(d.MetaPath(PeersFile), peerList{Format: FormatVersion, Addrs: addrs})
}

// ReadPeers returns the addresses that WritePeers stored.
func (d *Dir) ReadPeers() (map[uint16]string, error) {
	var list peerList
	err := d.files.readJSON(d.MetaPath(PeersFile), &list)
	return list.Addrs, err
}

// MarkNodeRemoved records that this node was removed from its cluster.
func (d *Dir) MarkNodeRemoved() error {
	return WriteFileAtomic(d.MetaPath(RemovedMarkerFile), nil, 0o600)
}

// IsNodeRemoved reports whether MarkNodeRemoved was called for this directory, by any process.
func (d *Dir) IsNodeRemoved() bool {
	_, err := os.Stat(d.MetaPath(RemovedMarkerFile))
	return err == nil
}
