package membership

import (
	"bytes"
	"cmp"
	"context"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"slices"
	"strings"
	"time"

	"felix/broker/api"
	"felix/broker/internal/base/netaddr"
	"felix/broker/internal/catalog"
	"felix/broker/internal/catalog/datadir"
	"felix/broker/internal/cluster"
	"felix/core"
	"felix/core/compat"
	"felix/core/pace"
	"felix/replicate/peer"
	"felix/replicate/placement"
)

// This file implements joining a cluster:
//
//  1. The new broker generates its node key, and repeats a join request until it is accepted or
//     rejected.
//  2. A member verifies the secret, waits for its operator's approval if the invitation requires
//     that, checks that the invitation's creator still has access, and adds the key to the
//     catalog. It responds with the cluster identity and a snapshot of the catalog.
//  3. The new broker stores the identity, then the catalog, and starts as a member.
//
// Every step is idempotent, so the next start resumes an interrupted join. Placement assigns
// replicas to a node only after it has been reachable once.

const (
	// joinTokenPrefix begins a join token. The rest is a peer.JoinToken as JSON, in unpadded
	// base64url.
	joinTokenPrefix = "fxj_"
	// maxPeerAddrBytes is more than the longest DNS name with a port.
	maxPeerAddrBytes  = 512
	joinRetryInterval = 100 * time.Millisecond
	// joinWaitLogInterval is how often a broker that is waiting for its cluster logs the reason.
	joinWaitLogInterval = 10 * time.Second
	// initialReplicationTimeout limits how long the brokers of a new cluster delay serving clients
	// while their lanes are being replicated.
	initialReplicationTimeout = 30 * time.Second

	mustJoinMessage = "must_join is set (after a lost disk, in /etc/felix/disk-lost)"
)

// A joinRequest asks a member to add a node to its cluster. Without a Node, it only queries the
// peer's state.
type joinRequest struct {
	Node *placement.Node `json:"node,omitempty"`
	senderVersions
}

// senderVersions holds the cluster versions that the sender of a request supports.
type senderVersions struct {
	Min compat.Version `json:"min_version,omitempty"`
	Max compat.Version `json:"version"`
}

func (m *Membership) ownVersions() senderVersions {
	return senderVersions(m.config.Versions)
}

// check returns an error for the sender's operator unless the sender can be a member of the cluster.
func (s senderVersions) check(layout *placement.Layout) error {
	return compat.Range(s).Check(layout.Version())
}

// A joinResponse is the response to a joinRequest. Identity and Catalog are set if the node was
// admitted.
type joinResponse struct {
	IsMember        bool                     `json:"is_member"`              // the responder belongs to a cluster
	HasData         bool                     `json:"has_data"`               // the responder has streams or identities
	MaxVersion      compat.Version           `json:"max_version,omitempty"`  // the newest version of the responder's build
	RetryReason     string                   `json:"retry_reason,omitempty"` // why the request must be repeated later
	RejectionReason string                   `json:"rejection,omitempty"`    // why the request has failed permanently
	Identity        *datadir.ClusterIdentity `json:"identity,omitempty"`
	Catalog         json.RawMessage          `json:"catalog,omitempty"`
}

// encodeJoinToken returns the text of a join token file.
func encodeJoinToken(token peer.JoinToken) string {
	text, _ := json.Marshal(token) // strings and bytes always encode
	return joinTokenPrefix + base64.RawURLEncoding.EncodeToString(text)
}

// joinHandler adapts a Membership to peer.JoinHandler, which serves join requests.
type joinHandler Membership

// JoinHandler returns the handler for the join requests that arrive at the peer port.
func (m *Membership) JoinHandler() peer.JoinHandler { return (*joinHandler)(m) }

// Secret returns the secret that a joining node must prove it knows. ticket is an invitation ID,
// catalogRefetchTicket, or "" for the secret in cluster_secret_file. It implements peer.JoinHandler.
func (h *joinHandler) Secret(ticket string, certified bool) ([]byte, error) {
	switch ticket {
	case catalogRefetchTicket:
		if h.node.Load() == nil {
			return nil, errors.New("this peer is starting, or does not belong to a cluster")
		}
		if !certified {
			return nil, errors.New("the requester has no certificate from the cluster's current CA")
		}
		return h.identity.CatalogRefetchSecret(), nil
	case "":
		return h.sharedSecret()
	}
	if v := (*Membership)(h).findInvitation(ticket); v != nil && h.config.ClusterNow().Before(v.expires) {
		return v.secret, nil
	}
	return nil, errors.New("the token has expired (tokens last an hour, or until their broker restarts); " +
		"get a new token with `felix cluster invite`")
}

// sharedSecret returns the content of cluster_secret_file. It reads the file for each request, so
// that replacing or deleting the file revokes the old secret at once.
func (h *joinHandler) sharedSecret() ([]byte, error) {
	if h.config.ReadSecret == nil {
		return nil, errors.New("this peer has no cluster_secret_file; give all brokers the same file, " +
			"or use `felix cluster invite`")
	}
	secret, err := h.config.ReadSecret()
	if err != nil {
		// The requester is not authenticated, so it must not learn the details.
		return nil, errors.New("this peer cannot use its cluster_secret_file; check that file's content and " +
			"permissions, or use `felix cluster invite`")
	}
	return secret, nil
}

// HandleJoin serves an authenticated join or catalog request. key is the fingerprint of the
// sender's node key, and remoteAddr is the sender's address. It implements peer.JoinHandler.
func (h *joinHandler) HandleJoin(ctx context.Context, ticket, key, remoteAddr string, body []byte) any {
	if ticket == catalogRefetchTicket {
		return (*Membership)(h).serveCatalog(ctx, key, body)
	}
	n := h.node.Load()
	response := &joinResponse{IsMember: n != nil || h.isMember.Load(), HasData: h.hasStandaloneData}
	response.MaxVersion = (*Membership)(h).ownVersions().Max
	var request joinRequest
	if json.Unmarshal(body, &request) != nil || request.Node == nil {
		return response
	}
	if n != nil {
		// This check comes first, so that an incompatible broker does not even use up its invitation.
		if err := request.check(n.Catalog.Layout()); err != nil {
			response.RejectionReason = err.Error()
			h.auditRejectedJoin(ticket, remoteAddr, response.RejectionReason)
			return response
		}
	}
	request.Node.KeyFingerprint = key
	v := (*Membership)(h).findInvitation(ticket)
	if v != nil {
		v.mu.Lock()
		defer v.mu.Unlock()
	}
	switch {
	case n == nil:
		response.RetryReason = "still starting"
	case !netaddr.IsDNSName(request.Node.Name) || !netaddr.IsAdvertisable(request.Node.Addr) ||
		request.Node.Cores < 1 || request.Node.Cores > core.MaxCores:
		response.RejectionReason = "the new broker's name, address or core count is not valid"
	case request.Node.Zone != "" && !netaddr.IsDNSName(request.Node.Zone) || len(request.Node.Addr) > maxPeerAddrBytes:
		response.RejectionReason = "the zone or the address of the new broker is too long or not valid"
	case isLoopback(request.Node.Addr) && !isLoopback(remoteAddr):
		response.RejectionReason = fmt.Sprintf(
			"no other machine can reach the new broker at %s; start it with --listen 0.0.0.0:PORT", request.Node.Addr)
	case v != nil:
		(*Membership)(h).revalidateInvitation(v)
		response.RetryReason, response.RejectionReason = v.claim(request.Node, remoteAddr)
	case ticket != "":
		response.RejectionReason = "the token has expired; get a new token with `felix cluster invite`"
	}
	if response.RejectionReason != "" {
		h.auditRejectedJoin(ticket, remoteAddr, response.RejectionReason)
		h.OnAuthFailure(remoteAddr, body)
	}
	if response.RetryReason != "" || response.RejectionReason != "" {
		return response
	}

	err := h.admitNode(ctx, n, v, &request, remoteAddr, response)
	rejectedPrefix := placement.ErrRejected.Error() + ": "
	switch {
	case errors.Is(err, placement.ErrRejected) && (ticket != "" || !errors.Is(err, placement.ErrRetryLater)):
		response.RejectionReason = strings.TrimPrefix(err.Error(), rejectedPrefix)
		h.auditRejectedJoin(ticket, remoteAddr, response.RejectionReason)
	case err != nil:
		response.RetryReason = strings.TrimPrefix(err.Error(), rejectedPrefix)
	}
	if v != nil {
		v.Error = response.RejectionReason + response.RetryReason
		if err == nil {
			v.State = api.InvitationJoined
		}
	}
	return response
}

// auditRejectedJoin records a join request that was rejected although it had the right secret.
func (h *joinHandler) auditRejectedJoin(ticket, remoteAddr, reason string) {
	if h.node.Load() == nil {
		return
	}
	h.catalog.Audit.RecordRateLimited(catalog.AuditEvent{
		Actor:  catalog.Actor{Time: h.config.Now().UTC(), RemoteAddr: remoteAddr},
		Action: "reject_join", Object: cmp.Or(ticket, "cluster_secret_file"), Reason: reason,
	})
}

func isLoopback(addr string) bool { return net.ParseIP(netaddr.StripPort(addr)).IsLoopback() }

// OnAuthFailure is called for a join request that was rejected. It detects a member that has
// restarted with an empty disk and presents its old join token, and reports that member's data as
// lost. Because the request is not authenticated, it is believed only if it comes from the host of
// a member that is currently unreachable. It implements peer.JoinHandler.
func (h *joinHandler) OnAuthFailure(remoteAddr string, body []byte) {
	var request joinRequest
	n := h.node.Load()
	if n == nil || json.Unmarshal(body, &request) != nil || request.Node == nil {
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	v := n.View()
	for id := range v.UnreachableFor {
		if old := v.Node(id); old.Name == request.Node.Name || old.Addr == request.Node.Addr {
			// If the lookup fails, the member is only reported as unreachable.
			ips, _ := h.config.Network.LookupHost(ctx, netaddr.StripPort(old.Addr))
			isRemote := func(ip netip.Addr) bool { return ip.Unmap().String() == netaddr.StripPort(remoteAddr) }
			if slices.ContainsFunc(ips, isRemote) {
				h.config.Host.MarkDataLost(old.Name)
			}
		}
	}
}

// admitNode adds a node to the catalog, and puts the cluster identity and a catalog snapshot into the
// response. invited is nil if the node has presented the shared secret; otherwise the caller holds
// invited.mu.
func (h *joinHandler) admitNode(
	ctx context.Context, n *cluster.Node, invited *invitation, request *joinRequest, remoteAddr string,
	response *joinResponse,
) error {
	actor := catalog.Actor{Time: h.config.Now().UTC(), RemoteAddr: remoteAddr}
	if invited != nil {
		actor.Principal, actor.PrincipalTenant = invited.Creator, invited.CreatorTenant
	}
	ctx = catalog.WithActor(ctx, actor)
	if _, err := n.ExecuteCommand(ctx, false, func(v *placement.View) (*placement.Step, error) {
		// A quorum has confirmed the catalog, and the step commits only if no other change precedes
		// it, so no revocation or finalization can be missed here.
		if err := request.check(v.Layout); err != nil {
			return nil, fmt.Errorf("%w: %w", placement.ErrRejected, err)
		}
		if !v.IsMember(n.Self) {
			return nil, fmt.Errorf("%w: the inviting broker was removed from the cluster; join through another broker",
				placement.ErrRejected)
		}
		if invited != nil {
			if err := invited.checkCreator(); err != nil {
				return nil, fmt.Errorf("%w: %w; get a new token with `felix cluster invite`", placement.ErrRejected, err)
			}
		}
		return v.AdmitNode(*request.Node)
	}); err != nil {
		return err
	}
	(*Membership)(h).savePeers()
	response.Identity = new((*Membership)(h).Identity())
	response.Catalog = h.catalog.Snapshot()
	nodes := h.catalog.Layout().Nodes
	i := slices.IndexFunc(nodes, func(node placement.Node) bool {
		return node.KeyFingerprint == request.Node.KeyFingerprint
	})
	response.Identity.NodeID = nodes[i].ID
	return nil
}

// A joinOutcome is the result of JoinIfNeeded.
type joinOutcome int

const (
	membershipUnchanged joinOutcome = iota
	joinedCluster                   // the data directory now has the cluster's catalog
	mustBootstrap                   // this broker has to bootstrap the cluster for its peers
)

// JoinIfNeeded joins a cluster if JoinFile or Peers is set and the data directory does not belong to a
// cluster yet. It waits for the other brokers until ctx ends. An existing member with a corrupt
// catalog refetches the catalog instead (see refetch.go).
func (m *Membership) JoinIfNeeded(ctx context.Context) (err error) {
	m.outcome, err = m.join(ctx)
	return err
}

func (m *Membership) join(ctx context.Context) (outcome joinOutcome, err error) {
	c := &m.config
	if c.ReadSecret != nil {
		m.joinSecret, err = c.ReadSecret()
		if err != nil {
			return membershipUnchanged, err
		}
	}
	member, err := m.recoverCatalog(ctx)
	if err != nil || member || c.JoinFile == "" && len(c.Peers) == 0 {
		return membershipUnchanged, err
	}
	j, state, err := m.config.Dir.LoadJournal()
	if err != nil {
		return membershipUnchanged, err
	}
	defer j.Close()
	if state.Layout() != nil {
		return membershipUnchanged, nil
	}
	m.hasStandaloneData = state.HasUserData() || state.Revision() == 0 && m.config.Dir.MayHaveRecords()
	if err := m.openPeerPort(""); err != nil {
		return membershipUnchanged, err
	}

	var response *joinResponse
	err = m.retryWhileWaiting(ctx, func() (waitReason string, err error) {
		token, waitReason, err := m.findJoinTarget(ctx)
		if token != nil {
			response, waitReason, err = m.requestJoin(ctx, *token)
		}
		return waitReason, err
	})
	if err != nil || response == nil {
		return mustBootstrap, err
	}
	state, err = catalog.Replay([][]byte{response.Catalog})
	if err != nil {
		return membershipUnchanged, fmt.Errorf("read the catalog of the cluster: %w", err)
	}
	if err := m.config.Dir.ResetVersion(state.Version().Required); err != nil {
		return membershipUnchanged, err
	}
	m.identity = *response.Identity
	if err := m.config.Dir.WriteClusterIdentity(m.identity); err != nil {
		return membershipUnchanged, err
	}
	m.config.Log.Info("cluster: this broker has joined", "cluster", m.identity.ClusterID)
	return joinedCluster, j.Reset(state)
}

// retryWhileWaiting calls try repeatedly for as long as try returns a reason to wait. It stops
// early if try fails or ctx ends. It logs the reason after a short delay, and then every
// joinWaitLogInterval.
func (m *Membership) retryWhileWaiting(ctx context.Context, try func() (waitReason string, err error)) error {
	for lastLogged := m.config.Elapsed() - joinWaitLogInterval + 2*joinRetryInterval; ; {
		waitReason, err := try()
		if waitReason == "" || err != nil {
			return err
		}
		m.config.Host.ReportWaiting(waitReason)
		if m.config.Elapsed()-lastLogged >= joinWaitLogInterval {
			lastLogged = m.config.Elapsed()
			m.config.Log.Warn("cluster: waiting: " + waitReason)
		}
		if !pace.Sleep(ctx, joinRetryInterval) {
			return fmt.Errorf("the broker has not joined (%w): %s", context.Cause(ctx), waitReason)
		}
	}
}

// findJoinTarget returns a token that names the broker to send the join request to, or else a
// reason to wait. If it returns neither, this broker must bootstrap the cluster. That happens when
// all peers have responded, none is in a cluster, and this broker either has data or has the oldest
// build, whose cluster version the others support. A tie goes to the lowest key fingerprint.
func (m *Membership) findJoinTarget(ctx context.Context) (_ *peer.JoinToken, waitReason string, err error) {
	c := &m.config
	if c.JoinFile != "" {
		token, err := readJoinToken(c.JoinFile)
		return token, "", err
	}
	if m.joinSecret == nil {
		return nil, "", errors.New("cluster_peers is set, but cluster_secret_file is not; give all brokers a " +
			"file with the same secret, for example from `openssl rand -hex 32`")
	}
	ownKey, ownVersion := m.mesh.Fingerprint(), m.ownVersions().Max
	listed := false // this broker is among the peers
	for _, addr := range c.Peers {
		var response joinResponse
		token := peer.JoinToken{Addr: addr, Secret: m.joinSecret}
		key, err := m.mesh.Join(ctx, token, joinRequest{}, &response)
		hasPriority := cmp.Or(cmp.Compare(response.MaxVersion, ownVersion), cmp.Compare(key, ownKey)) < 0
		switch {
		case errors.Is(err, peer.ErrJoinRejected):
			return nil, "", fmt.Errorf("contact peer %s: %w", addr, err)
		case err != nil:
			waitReason = fmt.Sprintf("peer %s does not respond (%v), and a new cluster needs all peers", addr, err)
		case compat.CheckPeer(response.MaxVersion) != nil:
			return nil, "", fmt.Errorf("peer %s %w", addr, compat.CheckPeer(response.MaxVersion))
		case response.IsMember:
			return &token, "", nil
		case key == ownKey:
			listed = true
		case response.HasData && m.hasStandaloneData:
			return nil, "", fmt.Errorf("peer %s and this broker (%s) both have data; a cluster can grow from "+
				"only one broker, so start the others with empty data directories", addr, m.config.Dir.Path())
		case response.HasData || !m.hasStandaloneData && hasPriority:
			waitReason = cmp.Or(waitReason, "peer "+addr+" has to bootstrap the cluster")
		}
	}
	if c.MustJoin {
		return nil, "no broker in cluster_peers belongs to a cluster, and " + mustJoinMessage +
			"; start a broker that has the data, or remove must_join to bootstrap a new cluster", nil
	}
	if !listed {
		waitReason = cmp.Or(waitReason, "this broker is not listed in cluster_peers, and those brokers have no cluster yet")
	}
	return nil, waitReason, nil
}

// readJoinToken reads and decodes a file that contains the output of encodeJoinToken.
func readJoinToken(file string) (token *peer.JoinToken, err error) {
	text, err := os.ReadFile(file)
	if err != nil {
		return nil, fmt.Errorf("join is %q, which cannot be read: %w; give the file that `felix cluster invite` has written",
			file, datadir.UnwrapPathError(err))
	}
	text, ok := bytes.CutPrefix(bytes.TrimSpace(text), []byte(joinTokenPrefix))
	text, err = base64.RawURLEncoding.AppendDecode(nil, text)
	if !ok || err != nil || json.Unmarshal(text, &token) != nil || token == nil || token.InvitationID == "" ||
		token.AuthorityFingerprint == "" {
		return nil, fmt.Errorf("join is %q, which holds no token; give the file that `felix cluster invite` has written",
			file)
	}
	return token, nil
}

// requestJoin sends a join request. It returns the response if this broker was admitted, or else a
// reason to retry or a permanent error.
func (m *Membership) requestJoin(
	ctx context.Context, token peer.JoinToken,
) (response *joinResponse, waitReason string, err error) {
	if m.hasStandaloneData {
		return nil, "", fmt.Errorf("join the cluster at %s: data directory %s already contains streams or identities, "+
			"which joining would discard; use an empty data directory, or run `felix cluster invite` on this broker "+
			"to start a cluster with its data", token.Addr, m.config.Dir.Path())
	}
	response = new(joinResponse)
	_, err = m.mesh.Join(ctx, token, joinRequest{new(m.nodeRecord()), m.ownVersions()}, response)
	switch {
	case errors.Is(err, peer.ErrJoinRejected):
		return nil, "", fmt.Errorf("join the cluster at %s: %w", token.Addr, err)
	case err != nil:
		return nil, fmt.Sprintf("the broker at %s does not respond (%v); check its peer_advertise and the firewall",
			token.Addr, err), nil
	case compat.CheckPeer(response.MaxVersion) != nil:
		return nil, "", fmt.Errorf("join the cluster: the broker at %s %w",
			token.Addr, compat.CheckPeer(response.MaxVersion))
	case response.RejectionReason != "":
		return nil, "", fmt.Errorf("join the cluster at %s: rejected: %s", token.Addr, response.RejectionReason)
	case response.Identity == nil:
		return nil, fmt.Sprintf("the broker at %s is not ready to admit this node: %s", token.Addr, response.RetryReason), nil
	}
	return response, "", nil
}
