package membership

import (
	"bytes"
	"log/slog"
	"net/netip"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"felix/broker/internal/catalog/datadir"
	"felix/core/compat"
	"felix/replicate/peer"
	"felix/replicate/placement"
)

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// newTestMembership returns a membership with an empty data directory.
func newTestMembership(t *testing.T) *Membership {
	dir, err := datadir.Open(t.TempDir(), compat.Supported())
	must(t, err)
	t.Cleanup(func() { dir.Close() })
	return New(Config{Dir: dir, Log: slog.New(slog.DiscardHandler)})
}

// startRotation gives m a node key and a CA, and returns a rotation that has sealed a new CA's key for m.
func startRotation(t *testing.T, m *Membership) (_ *placement.CARotation, newKey []byte) {
	key, err := peer.NewKey()
	must(t, err)
	m.mesh, err = peer.Listen(netip.MustParseAddrPort("127.0.0.1:0"),
		peer.Config{Key: key, Now: time.Now, Log: m.config.Log})
	must(t, err)
	t.Cleanup(func() { m.mesh.Close() })
	old, err := peer.NewAuthority("cluster", time.Now())
	must(t, err)
	next, err := peer.NewAuthority("cluster", time.Now())
	must(t, err)
	crossCert, err := old.CrossSign(next, time.Now())
	must(t, err)
	m.identity = datadir.ClusterIdentity{
		ClusterID: "cluster", NodeID: 1, Secret: []byte("secret"), CACert: old.Cert, CAKey: old.Key,
	}
	return &placement.CARotation{
		Phase: placement.CATrust, Cert: next.Cert, CrossCert: crossCert,
		SealedKeys: map[placement.NodeID][]byte{1: m.mesh.Seal(m.mesh.Fingerprint(), next.Key)},
	}, next.Key
}

func TestEachPhaseOfARotationIsStoredOnce(t *testing.T) {
	m := newTestMembership(t)
	r, newKey := startRotation(t, m)
	old := m.Identity()
	for _, want := range []struct {
		phase                placement.CAPhase
		cert, key, otherCert []byte
	}{
		{placement.CATrust, old.CACert, old.CAKey, r.Cert},
		{placement.CAReissue, r.Cert, newKey, old.CACert},
		{placement.CARetire, r.Cert, newKey, nil},
	} {
		r.Phase = want.phase
		for _, isRepeated := range []bool{false, true} {
			inUse := true
			caKey, err := m.storeRotationPhase(r, &inUse)
			must(t, err)
			if !bytes.Equal(caKey, newKey) || inUse != isRepeated {
				t.Errorf("phase %s, repeated %t: key is correct: %t, identity is in use: %t",
					r.Phase, isRepeated, bytes.Equal(caKey, newKey), inUse)
			}
			stored, err := m.config.Dir.ReadClusterIdentity()
			must(t, err)
			if !bytes.Equal(stored.CACert, want.cert) || !bytes.Equal(stored.CAKey, want.key) ||
				!bytes.Equal(stored.OtherCACert, want.otherCert) {
				t.Errorf("phase %s has stored the wrong authorities", r.Phase)
			}
			if !reflect.DeepEqual(stored, m.Identity()) {
				t.Errorf("phase %s: the identity in memory differs from the stored identity", r.Phase)
			}
		}
	}
}

func TestRotationWithoutTheNewKeyChangesNothing(t *testing.T) {
	for name, c := range map[string]struct {
		change  func(*placement.CARotation)
		wantErr string
	}{
		"key not sent yet": {func(r *placement.CARotation) { r.SealedKeys = nil }, ""},
		"corrupt key":      {func(r *placement.CARotation) { slices.Reverse(r.SealedKeys[1]) }, "decrypt the new CA key"},
		"missed phases":    {func(r *placement.CARotation) { r.Phase = placement.CARetire }, "older than the catalog"},
	} {
		t.Run(name, func(t *testing.T) {
			m := newTestMembership(t)
			r, _ := startRotation(t, m)
			c.change(r)
			old, inUse := m.Identity(), true
			caKey, err := m.storeRotationPhase(r, &inUse)
			if (err != nil) != (c.wantErr != "") || err != nil && !strings.Contains(err.Error(), c.wantErr) {
				t.Errorf("got error %v, want %q", err, c.wantErr)
			}
			if caKey != nil || !inUse || !reflect.DeepEqual(old, m.Identity()) {
				t.Error("the node has adopted the phase")
			}
		})
	}
}
