package membership

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"slices"
	"strings"
	"time"

	"felix/broker/internal/catalog"
	"felix/broker/internal/catalog/datadir"
	"felix/broker/internal/cluster"
	"felix/replicate/peer"
	"felix/replicate/placement"
)

// This file recovers a cluster member whose catalog journal is corrupt, truncated or missing. Before
// the member opens any lane, it fetches a snapshot of the catalog from a peer's join handler.
//
// The snapshot must not be older than the catalog that the member had. A member deletes the replicas
// that its catalog does not assign to it, so an older catalog could make it delete acknowledged
// records. catalog.end gives the required revision. If that file is lost too, the peer has to
// confirm with a quorum that its catalog is current.

const (
	// catalogRefetchTicket is sent in place of an invitation ID to request the catalog from a peer. It
	// cannot collide with an invitation ID, because those are upper case.
	catalogRefetchTicket = "catalog"
	// catalogRefetchTimeout is how long a starting broker tries to fetch the catalog from its peers
	// before the start fails.
	catalogRefetchTimeout = time.Minute
	// catalogRevisionWaitTimeout limits how long a peer waits for the required revision before it
	// responds.
	catalogRevisionWaitTimeout = time.Second
)

// A catalogRequest asks a peer for a snapshot of its catalog.
type catalogRequest struct {
	NodeID cluster.NodeID `json:"member"`
	senderVersions
	MinRevision uint64 `json:"min_revision"` // 0 if the member does not know its last revision
}

// A catalogResponse holds either a snapshot or the reason why there is none.
type catalogResponse struct {
	Catalog          json.RawMessage `json:"catalog,omitempty"`
	Error            string          `json:"error,omitempty"`
	ErrorIsPermanent bool            `json:"final,omitempty"` // a retry cannot succeed
}

// serveCatalog handles a catalogRequest. key is the fingerprint of the sender's node key, which
// must belong to a current member. The cluster's secret is not sufficient, because the disk of a
// removed member has it too.
func (m *Membership) serveCatalog(ctx context.Context, key string, body []byte) catalogResponse {
	var request catalogRequest
	if err := json.Unmarshal(body, &request); err != nil {
		return catalogResponse{Error: "parse catalog request: " + err.Error(), ErrorIsPermanent: true}
	}
	c := m.catalog
	if request.MinRevision == 0 {
		if c.CatchUp(ctx) != nil {
			return catalogResponse{Error: "no quorum confirms that its catalog is current"}
		}
	} else {
		ctx, cancel := context.WithTimeout(ctx, catalogRevisionWaitTimeout)
		defer cancel()
		if c.WaitForRevision(ctx, request.MinRevision) != nil {
			return catalogResponse{Error: fmt.Sprintf("its catalog is at revision %d, and revision %d is needed",
				c.Revision(), request.MinRevision)}
		}
	}
	layout := c.Layout()
	node := layout.Node(request.NodeID)
	if node == nil || node.State == placement.Removed || node.KeyFingerprint != key {
		return catalogResponse{Error: "this node is unknown or " + peer.ErrRemoved.Error(), ErrorIsPermanent: true}
	}
	if err := request.check(layout); err != nil {
		return catalogResponse{Error: err.Error(), ErrorIsPermanent: true}
	}
	return catalogResponse{Catalog: c.Snapshot()}
}

// savePeers writes the members' addresses to meta/peers if they have changed. A failure is logged
// once, and the next call tries again.
func (m *Membership) savePeers() {
	m.peersMu.Lock()
	defer m.peersMu.Unlock()
	addrs := map[cluster.NodeID]string{}
	for _, node := range m.catalog.Layout().CurrentNodes() {
		addrs[node.ID] = node.Addr
	}
	if maps.Equal(addrs, m.savedPeerAddrs) {
		return
	}
	err := m.config.Dir.WritePeers(addrs)
	if err == nil {
		m.savedPeerAddrs = addrs
	} else if !m.savingPeersFailed {
		m.config.Log.Warn("cluster: the peer addresses were not saved", "file", m.config.Dir.MetaPath(datadir.PeersFile),
			"error", err)
	}
	m.savingPeersFailed = err != nil
}

// knownPeerAddrs returns this member's last peer address, if it is known, and all addresses at which
// other members may be listening.
func (m *Membership) knownPeerAddrs() (own string, others []string) {
	saved, err := m.config.Dir.ReadPeers()
	if err != nil {
		m.config.Log.Warn("cluster: the saved peer addresses cannot be read", "error", err)
	}
	own = saved[m.identity.NodeID]
	others = slices.AppendSeq(slices.Clone(m.config.Peers), maps.Values(saved))
	if token, err := readJoinToken(m.config.JoinFile); err == nil {
		others = append(others, token.Addr)
	}
	slices.Sort(others)
	return own, slices.DeleteFunc(slices.Compact(others), func(addr string) bool { return addr == own })
}

// recoverCatalog checks the catalog of a cluster member and, if it is corrupt, fetches a new copy
// from a peer, which blocks for up to catalogRefetchTimeout. It reports whether the data directory
// belongs to a cluster member.
func (m *Membership) recoverCatalog(ctx context.Context) (isMember bool, err error) {
	dir := m.config.Dir
	if _, err := os.Stat(dir.MetaPath(datadir.ClusterIdentityFile)); errors.Is(err, fs.ErrNotExist) {
		return false, nil
	}
	isMember, corruption := dir.CheckMemberCatalog()
	if !errors.As(corruption, new(datadir.CorruptCatalogError)) {
		return isMember, corruption
	}
	if err := m.refetchCatalog(ctx, corruption); err != nil {
		return false, fmt.Errorf("fetch the catalog from a peer: %w; it is needed because %w", err, corruption)
	}
	return true, nil
}

// refetchCatalog replaces the corrupt journal with a peer's snapshot, and keeps the corrupt file.
func (m *Membership) refetchCatalog(ctx context.Context, corruption error) error {
	dir := m.config.Dir
	if err := m.loadIdentity(); err != nil {
		return m.MetaFileError(datadir.ClusterIdentityFile, err)
	}
	if _, err := os.Stat(dir.MetaPath(datadir.NodeKeyFile)); err != nil {
		return m.MetaFileError(datadir.NodeKeyFile, err) // openPeerPort must not generate another key
	}
	own, addrs := m.knownPeerAddrs()
	if len(addrs) == 0 {
		return errors.New("no peer is known; if there is one, give its address in cluster_peers")
	}
	m.isMember.Store(true) // keeps empty peers from bootstrapping a second cluster meanwhile
	if err := m.openPeerPort(own); err != nil {
		return err
	}
	if err := m.configureMesh(nil); err != nil { // the peers require a certificate from the CA
		return m.MetaFileError(datadir.ClusterIdentityFile, err)
	}
	minRevision := dir.LastCatalogRevision() // 0 if catalog.end is lost too
	m.config.Log.Warn("cluster: the catalog is corrupt; fetching it from a peer", "cause", corruption)

	ctx, cancel := context.WithTimeout(ctx, catalogRefetchTimeout)
	defer cancel()
	var state *catalog.State
	var lastWait string
	err := m.retryWhileWaiting(ctx, func() (waitReason string, err error) {
		state, waitReason, err = m.fetchCatalogFromAnyPeer(ctx, addrs, minRevision)
		if waitReason != "" && ctx.Err() != nil && lastWait != "" {
			return lastWait, nil // more useful than the errors of an interrupted round
		}
		lastWait = waitReason
		return waitReason, err
	})
	if err != nil {
		return err
	}

	kept, err := dir.ReplaceCatalog(state)
	if err != nil {
		return err
	}
	m.config.Log.Warn("cluster: the catalog was fetched from a peer",
		"revision", state.Revision(), "corrupt_journal", kept)
	return nil
}

// fetchCatalogFromAnyPeer tries each address once. It returns a catalog, a reason to retry, or a
// permanent error.
func (m *Membership) fetchCatalogFromAnyPeer(
	ctx context.Context, addrs []string, minRevision uint64,
) (state *catalog.State, waitReason string, err error) {
	request := catalogRequest{NodeID: m.identity.NodeID, senderVersions: m.ownVersions(), MinRevision: minRevision}
	token := peer.JoinToken{
		InvitationID: catalogRefetchTicket,
		Secret:       m.identity.CatalogRefetchSecret(),
	}
	var reasons []string
	for _, addr := range addrs {
		token.Addr = addr
		var response catalogResponse
		var err error
		for _, token.AuthorityFingerprint = range m.trustedCAFingerprints() {
			_, err = m.mesh.Join(ctx, token, request, &response)
			if !errors.Is(err, peer.ErrJoinRejected) {
				break
			}
		}
		switch {
		case errors.Is(err, peer.ErrJoinRejected):
			reasons = append(reasons, addr+": it is starting, or is not a member of this cluster")
		case err != nil:
			reasons = append(reasons, addr+": "+err.Error())
		case response.ErrorIsPermanent:
			return nil, "", fmt.Errorf("the peer %s rejects the request: %s", addr, response.Error)
		case response.Error != "":
			reasons = append(reasons, addr+": "+response.Error)
		default:
			state, err := catalog.Replay([][]byte{response.Catalog})
			return state, "", err
		}
	}
	return nil, "no peer has sent the catalog (" + strings.Join(reasons, "; ") +
		"); start the other brokers", nil
}
