package membership

import (
	"slices"
	"testing"
)

// The configured peers later become the seed addresses of the node.
func TestListingKnownPeersKeepsTheConfiguredPeers(t *testing.T) {
	m := newTestMembership(t) // without meta/peers
	configured := []string{"c:5100", "a:5100", "c:5100"}
	m.config.Peers = slices.Clone(configured)
	if _, others := m.knownPeerAddrs(); !slices.Equal(others, []string{"a:5100", "c:5100"}) {
		t.Errorf("the known peers are %q", others)
	}
	if !slices.Equal(m.config.Peers, configured) {
		t.Errorf("the configured peers have changed to %q", m.config.Peers)
	}
}
