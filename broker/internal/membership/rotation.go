package membership

import (
	"bytes"
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"slices"

	"felix/broker/api"
	"felix/broker/health"
	"felix/broker/internal/catalog"
	"felix/broker/internal/catalog/datadir"
	"felix/broker/internal/cluster"
	"felix/replicate/peer"
	"felix/replicate/placement"
)

// This file rotates the cluster's certificate authority (CA). The catalog holds the whole state of a
// rotation; see placement.CARotation. In each phase, every broker
//
//  1. derives its new cluster identity from the catalog and writes it to meta/cluster,
//  2. starts to use it, and closes the peer connections that it no longer trusts,
//  3. confirms the phase in the catalog.
//
// Each step can be repeated, and no broker has a special role, so restarts and leader changes only
// delay a rotation.

// maxCrossCerts limits how many rotations a client can miss before it needs the current CA
// certificate. Each adds about 450 bytes to the handshake.
const maxCrossCerts = 4

var errNoClusterCA = fmt.Errorf("%w: a standalone broker has no CA; to replace its certificate, delete tls/ "+
	"in the data directory and restart it", placement.ErrRejected)

// Identity returns a copy of the cluster identity.
func (m *Membership) Identity() datadir.ClusterIdentity {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.identity
}

// CAStatus describes the newest CA and the progress of its rotation. It implements admin.Cluster.
func (m *Membership) CAStatus() (api.CAStatus, error) {
	n := m.Node()
	if n == nil {
		return api.CAStatus{}, errNoClusterCA
	}
	der := m.Identity().CACert
	v := n.View()
	status := api.CAStatus{Phase: api.CAPhaseDone}
	if r := v.CARotation; r != nil {
		status.Phase, der = string(r.Phase), r.Cert
	}
	cert, err := x509.ParseCertificate(der)
	if err != nil {
		return status, fmt.Errorf("parse the CA certificate: %w", err)
	}
	status.Fingerprint, status.Expires = peer.Fingerprint(der), cert.NotAfter
	for _, node := range v.AwaitedByCARotation() {
		awaited := api.AwaitedBroker{Name: node.Name}
		if node.State == placement.Leaving {
			awaited.Obstacle = "it is leaving; the rotation continues once it has been removed"
		} else if v.NodeStatuses[node.ID] == nil {
			awaited.Obstacle = "it is unreachable; start it, or run `felix cluster nodes rm " + node.Name + "`"
		}
		status.WaitingFor = append(status.WaitingFor, awaited)
	}
	for _, node := range v.FormerMembersWithCAKey() {
		status.KnownToRemoved = append(status.KnownToRemoved, node.Name)
	}
	return status, nil
}

// RotateCA starts a rotation unless one is in progress, and returns without waiting for its end. It
// implements admin.Cluster.
func (m *Membership) RotateCA(ctx context.Context) (api.CAStatus, error) {
	n := m.Node()
	if n == nil {
		return api.CAStatus{}, errNoClusterCA
	}
	identity, now := m.Identity(), m.config.Now()
	next, err := peer.NewAuthority(identity.ClusterID, now)
	if err != nil {
		return api.CAStatus{}, err
	}
	crossCert, err := peer.Authority{Cert: identity.CACert, Key: identity.CAKey}.CrossSign(next, now)
	if err != nil {
		return api.CAStatus{}, err
	}
	_, err = n.ExecuteCommand(ctx, false, func(v *placement.View) (*placement.Step, error) {
		if r := v.CARotation; r != nil && !bytes.Equal(r.Cert, identity.CACert) {
			return nil, nil // a rotation is in progress, or was when this request arrived
		}
		return v.StartCARotation(n.Self, next.Cert, crossCert, m.keySealer(next.Key))
	})
	if err != nil {
		return api.CAStatus{}, err
	}
	return m.CAStatus()
}

func (m *Membership) keySealer(caKey []byte) placement.KeySealer {
	return func(node placement.Node) []byte { return m.mesh.Seal(node.KeyFingerprint, caKey) }
}

// maintainTrust closes the connections of removed nodes and does this broker's part of CA rotations.
// It runs after each change of the catalog and every MaintenanceInterval, until ctx ends.
func (m *Membership) maintainTrust(ctx context.Context, n *cluster.Node) {
	c := m.catalog
	// inUse is false from a change of the identity until the peer and client ports have adopted it.
	inUse := true
	for ctx.Err() == nil {
		revision := c.Revision()
		layout := c.Layout()
		caKey, err := m.storeRotationPhase(layout.CARotation, &inUse)
		if err == nil && !inUse {
			err = m.useIdentity(n)
			inUse = err == nil
		}
		n.SetFault(health.PeerRejected, "the rotation of the CA", err)
		m.mesh.CloseRevoked(func(id cluster.NodeID) bool { return c.Layout().IsMember(id) })
		if err == nil && caKey != nil {
			m.advanceRotation(ctx, n, layout, caKey)
		}
		wait, cancel := context.WithTimeout(ctx, MaintenanceInterval)
		_ = c.WaitForRevision(wait, revision+1) // a timeout also starts the next round
		cancel()
	}
}

// storeRotationPhase makes the cluster identity match the phase of r, on disk and in memory, and
// clears *inUse if that changes the identity. It returns the new CA's key, or nil if no rotation is
// in progress or this node has not received the key yet.
func (m *Membership) storeRotationPhase(r *placement.CARotation, inUse *bool) (caKey []byte, err error) {
	if !r.InProgress() {
		return nil, nil
	}
	before := m.Identity()
	switch sealed := r.SealedKeys[before.NodeID]; {
	case bytes.Equal(before.CACert, r.Cert):
		caKey = before.CAKey
	case r.Phase == placement.CARetire:
		return nil, m.MetaFileError(datadir.ClusterIdentityFile, errors.New("it is older than the catalog"))
	case sealed == nil:
		return nil, nil
	default:
		caKey, err = m.mesh.Unseal(sealed)
		if err != nil {
			return nil, fmt.Errorf("decrypt the new CA key: %w; replace this broker", err)
		}
	}
	next := IdentityInPhase(before, r, caKey)
	if bytes.Equal(next.OtherCACert, before.OtherCACert) {
		return caKey, nil // each phase changes that field, so this phase was stored earlier
	}
	if err := m.config.Dir.WriteClusterIdentity(next); err != nil {
		return nil, err
	}
	*inUse = false
	m.mu.Lock()
	defer m.mu.Unlock()
	// The other fields are read without the lock, so they must not be written.
	m.identity.CACert = next.CACert
	m.identity.CAKey = next.CAKey
	m.identity.OtherCACert = next.OtherCACert
	m.identity.CrossCerts = next.CrossCerts
	m.identity.FormerCAFingerprints = next.FormerCAFingerprints
	m.identity.PreClusterCertPEM = next.PreClusterCertPEM
	return caKey, nil
}

// IdentityInPhase returns the identity of a node in the phase of r, given its identity in that or the previous phase
// and the new CA's key.
func IdentityInPhase(before datadir.ClusterIdentity, r *placement.CARotation, caKey []byte) datadir.ClusterIdentity {
	next := before
	if !bytes.Equal(before.CACert, r.Cert) {
		next.OtherCACert = r.Cert
		if r.Phase == placement.CAReissue {
			next.CACert, next.CAKey, next.OtherCACert = r.Cert, caKey, before.CACert
			next.CrossCerts = append([][]byte{r.CrossCert}, before.CrossCerts...)
			next.CrossCerts = next.CrossCerts[:min(len(next.CrossCerts), maxCrossCerts)]
			next.FormerCAFingerprints = append(slices.Clone(before.FormerCAFingerprints), peer.Fingerprint(before.CACert))
		}
	}
	if r.Phase == placement.CARetire {
		// Every former member has the key of the pre-cluster certificate too.
		next.OtherCACert, next.PreClusterCertPEM = nil, nil
	}
	return next
}

// useIdentity issues new certificates for the peer port and the client port.
func (m *Membership) useIdentity(n *cluster.Node) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	return errors.Join(m.configureMesh(n), m.issueCertificate())
}

// advanceRotation commits this node's next step of the rotation, if there is one. The node acts on
// the phase in the layout applied.
func (m *Membership) advanceRotation(ctx context.Context, n *cluster.Node, applied *placement.Layout, caKey []byte) {
	r, seal := applied.CARotation, m.keySealer(caKey)
	if applied.AdvanceCARotation(n.Self, r.Phase, seal) == nil {
		return
	}
	ctx = catalog.WithActor(ctx, catalog.Actor{Time: m.config.Now().UTC()})
	// After a failure, the next round of maintainTrust tries again.
	_, _ = n.ExecuteCommand(ctx, false, func(v *placement.View) (*placement.Step, error) {
		if !bytes.Equal(v.CARotation.Cert, r.Cert) {
			return nil, nil // a later rotation has started
		}
		return v.AdvanceCARotation(n.Self, r.Phase, seal), nil
	})
}
