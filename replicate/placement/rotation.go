package placement

import (
	"fmt"
	"maps"
	"slices"
)

// A CAPhase is a phase of the rotation of the cluster's certificate authority (CA). The values are
// stored in the catalog.
type CAPhase string

// The phases of a rotation, in order. A phase begins when every member has confirmed the previous
// phase, so any two members always accept each other's certificates.
const (
	CATrust   CAPhase = "trust"   // nodes trust the new CA in addition to the old CA
	CAReissue CAPhase = "reissue" // nodes present certificates from the new CA
	CARetire  CAPhase = "retire"  // nodes stop trusting the old CA
	CADone    CAPhase = "done"
)

var nextCAPhase = map[CAPhase]CAPhase{CATrust: CAReissue, CAReissue: CARetire, CARetire: CADone}

// A CARotation is the state of the latest rotation of the cluster's CA. It is immutable.
type CARotation struct {
	Phase CAPhase `json:"phase"`
	// Cert is the new CA's certificate, and CrossCert is a certificate for the same key that the old
	// CA has signed. Both are DER-encoded.
	Cert      []byte `json:"cert"`
	CrossCert []byte `json:"cross_cert"`
	// SealedKeys holds the new CA's private key for each node that still needs it, encrypted with that
	// node's public key. Neither a backup nor another node can decrypt it.
	SealedKeys map[NodeID][]byte `json:"sealed_keys,omitempty"`
	// Confirmed lists the nodes that have stored the current phase on disk and act on it.
	Confirmed []NodeID `json:"confirmed,omitempty"`
	// Excluded lists the nodes that existed at the start and have not been sent the new key.
	Excluded []NodeID `json:"excluded,omitempty"`
}

// InProgress reports whether a rotation has started and not finished. r may be nil.
func (r *CARotation) InProgress() bool { return r != nil && r.Phase != CADone }

// IsMember reports whether the node with the given ID may connect to its peers.
func (l *Layout) IsMember(id NodeID) bool {
	n := l.Node(id)
	return n != nil && n.State != Removed && n.KeyFingerprint != ""
}

// AwaitedByCARotation returns the members that have not confirmed the current phase of the rotation.
func (l *Layout) AwaitedByCARotation() []Node {
	if !l.CARotation.InProgress() {
		return nil
	}
	return slices.DeleteFunc(l.CurrentNodes(), func(n Node) bool {
		return !l.IsMember(n.ID) || slices.Contains(l.CARotation.Confirmed, n.ID)
	})
}

// FormerMembersWithCAKey returns the removed nodes that may know the key of the newest CA.
func (l *Layout) FormerMembersWithCAKey() []Node {
	return slices.DeleteFunc(slices.Clone(l.Nodes), func(n Node) bool {
		return l.IsMember(n.ID) || l.CARotation != nil && slices.Contains(l.CARotation.Excluded, n.ID)
	})
}

// A KeySealer returns the new CA's private key, encrypted for a node, or nil if it does not know the
// node's public key.
type KeySealer func(Node) []byte

// StartCARotation begins a rotation to a new CA on behalf of node self. It returns a nil step if a
// rotation is already in progress.
func (l *Layout) StartCARotation(self NodeID, cert, crossCert []byte, seal KeySealer) (*Step, error) {
	if l.CARotation.InProgress() {
		return nil, nil
	}
	r := &CARotation{Phase: CATrust, Cert: cert, CrossCert: crossCert, SealedKeys: map[NodeID][]byte{}}
	for _, n := range l.Nodes {
		r.Excluded = append(r.Excluded, n.ID)
	}
	r.sealKeys(l, l.CurrentNodes(), seal)
	if r.SealedKeys[self] == nil {
		return rejectf("node %s is leaving the cluster; rotate the CA through another broker", l.NodeName(self))
	}
	return &Step{Layout{CARotation: r}, "the rotation of the CA begins"}, nil
}

// sealKeys adds a sealed key for each of nodes that has none and is not being removed. It reports
// whether it has added any.
func (r *CARotation) sealKeys(l *Layout, nodes []Node, seal KeySealer) (added bool) {
	for _, n := range nodes {
		if r.SealedKeys[n.ID] != nil || n.State == Leaving || !l.IsMember(n.ID) {
			continue
		}
		if sealed := seal(n); sealed != nil {
			r.SealedKeys[n.ID] = sealed
			r.Excluded = slices.DeleteFunc(r.Excluded, func(id NodeID) bool { return id == n.ID })
			added = true
		}
	}
	return added
}

// AdvanceCARotation returns the next step that node self can contribute to the rotation, or nil if
// there is none. applied is the phase that self has stored and acts on. Any node can take any step,
// so a rotation needs no node that directs it.
func (l *Layout) AdvanceCARotation(self NodeID, applied CAPhase, seal KeySealer) *Step {
	if !l.CARotation.InProgress() || !l.IsMember(self) || applied != l.CARotation.Phase {
		return nil
	}
	r := *l.CARotation
	r.Excluded = slices.Clone(r.Excluded)
	r.SealedKeys = map[NodeID][]byte{}
	maps.Copy(r.SealedKeys, l.CARotation.SealedKeys)
	awaited := l.AwaitedByCARotation()
	var reason string
	switch {
	case !slices.Contains(r.Confirmed, self):
		r.Confirmed = append(slices.Clone(r.Confirmed), self)
		reason = fmt.Sprintf("%s has completed phase %s of the CA rotation", l.NodeName(self), r.Phase)
	case len(awaited) == 0:
		r.Phase = nextCAPhase[r.Phase]
		r.Confirmed = nil
		if r.Phase != CAReissue {
			r.SealedKeys = nil // every member has the key on disk
		}
		reason = fmt.Sprintf("the CA rotation enters phase %s", r.Phase)
	case r.Phase != CARetire && r.sealKeys(l, awaited, seal):
		reason = l.NodeName(self) + " passes the new CA key to further brokers"
	default:
		return nil
	}
	return &Step{Layout{CARotation: &r}, reason}
}
