package broker

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net"
	"os"
	"slices"
	"strings"
	"time"

	"felix/broker/api"
	"felix/broker/inner/catalog"
	"felix/broker/inner/cluster"
	"felix/broker/inner/datadir"
	"felix/core"
	"felix/replicate/peer"
	"felix/replicate/placement"
)

// This file is how a broker comes into a cluster:
//
//	the new one   makes its key; knocks until it is welcome; keeps the charter, then the catalog; starts as a member
//	a member      checks the secret, and asks its operator; has the catalog admit the key; answers with both
//
// Each step can be done again, so a join that dies half way goes on with the next start. Placement counts on a node
// once it has been heard.

const (
	tokenPrefix        = "fxj_"
	invitationLifetime = time.Hour
	maxInvitations     = 1024
	// maxPeerAddrBytes is more than the longest DNS name with a port.
	maxPeerAddrBytes  = 512
	joinRetryInterval = 100 * time.Millisecond
	// waitLogInterval is how often a broker that waits says what for.
	waitLogInterval = 10 * time.Second
	// initialReplicationTimeout bounds how long the brokers of a new cluster keep clients waiting for the copies of their lanes.
	initialReplicationTimeout = 30 * time.Second

	mustJoinText = "must_join is set (after a lost disk, in /etc/felix/disk-lost)"
)

// A joinRequest is a join request. Without a Node it only probes the peer.
type joinRequest struct {
	Node    *placement.Node
	Version int
}

// A joinResponse is the response to a knock.
type joinResponse struct {
	IsMember, HasData bool   // of who answers
	RetryReason       string // why to knock again
	Rejection         string
	Identity          *datadir.ClusterIdentity
	Catalog           json.RawMessage
}

// An invitation is a token that was given out. It is gone with the process.
type invitation struct {
	api.Invitation
	secret     []byte
	autoAccept bool
}

// Invite returns a token with which one broker can join within an hour, without anybody being asked. A broker that is
// alone becomes the first node of a cluster.
func (b *Broker) Invite() (token string, err error) {
	made, err := b.member.Invite(true)
	return made.Token, err
}

// Invite implements admin.Cluster.
func (m *membership) Invite(auto bool) (made api.Invitation, err error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	now := m.b.config.Now()
	if lifecycle(m.b.state.Load()) > serving {
		return made, ErrClosed
	}
	maps.DeleteFunc(m.invitations, func(_ string, v *invitation) bool { return now.Sub(v.Expires) > invitationLifetime })
	if len(m.invitations) >= maxInvitations {
		return made, &catalog.LimitError{Resource: "invitations", Limit: maxInvitations, Hint: "use one, or wait for an hour"}
	}
	if m.Node() == nil {
		if err := m.bootstrap(); err != nil {
			return made, err
		}
	}
	made = api.Invitation{
		ID: rand.Text(), State: api.InvitationOpen, Expires: now.Add(invitationLifetime).UTC(), Addr: m.addr,
		CAFingerprint: peer.Fingerprint(m.identity.CACert),
	}
	v := &invitation{made, []byte(rand.Text()), auto}
	m.invitations[v.ID] = v
	text, err := json.Marshal(peer.JoinToken{Addr: v.Addr, Ticket: v.ID, Secret: v.secret, AuthorityFingerprint: v.CAFingerprint})
	made.Token = tokenPrefix + base64.RawURLEncoding.EncodeToString(text)
	return made, err
}

// Invitation implements admin.Cluster.
func (m *membership) Invitation(id string, decision api.InvitationState) (api.Invitation, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	v := m.invitations[id]
	switch {
	case v == nil:
		return api.Invitation{}, fmt.Errorf("invitation %w: %q; a restart of the broker ends them", catalog.ErrNotFound, id)
	case decision == api.InvitationAccepted && v.State == api.InvitationPending, decision == api.InvitationDeclined && v.State != api.InvitationJoined:
		v.State = decision
	}
	return v.Invitation, nil
}

// joinHandler adapts a membership to peer.JoinHandler, which serves join requests.
type joinHandler membership

// Secret implements peer.JoinHandler.
func (d *joinHandler) Secret(ticket string) ([]byte, error) {
	if ticket == refetchTicket {
		if d.node.Load() == nil {
			return nil, errors.New("it is starting, or does not belong to a cluster")
		}
		return d.identity.RefetchSecret(), nil
	}
	if ticket == "" && d.joinSecret == nil {
		return nil, errors.New("it has no cluster_secret_file; give all brokers the same, or use `felix cluster invite`")
	} else if ticket == "" {
		return d.joinSecret, nil
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	if v := d.invitations[ticket]; v != nil && d.b.config.Now().Before(v.Expires) {
		return v.secret, nil
	}
	return nil, errors.New("the token has expired, after an hour or with a restart of the broker that made it; get " +
		"another one with `felix cluster invite`")
}

// HandleJoin implements peer.JoinHandler.
func (d *joinHandler) HandleJoin(ctx context.Context, ticket, key, from string, body []byte) any {
	if ticket == refetchTicket {
		return (*membership)(d).serveCatalog(ctx, key, body)
	}
	n := d.node.Load()
	w := &joinResponse{IsMember: n != nil || d.isMember.Load(), HasData: d.hasData}
	var k joinRequest
	if json.Unmarshal(body, &k) != nil || k.Node == nil {
		return w
	}
	switch k.Node.KeyFingerprint = key; {
	case n == nil:
		w.RetryReason = "it starts"
	case !validDNSName(k.Node.Name) || !validAdvertise(k.Node.Addr) || k.Node.Cores < 1 || k.Node.Cores > core.MaxCores:
		w.Rejection = "the name, the address or the cores of the new broker are not valid"
	case k.Node.Zone != "" && !validDNSName(k.Node.Zone) || len(k.Node.Addr) > maxPeerAddrBytes:
		w.Rejection = "the zone or the address of the new broker is too long or not valid"
	case isLoopback(k.Node.Addr) && !isLoopback(from):
		w.Rejection = fmt.Sprintf("no other machine can reach the new broker at %s; start it with --listen 0.0.0.0:PORT",
			k.Node.Addr)
	case ticket != "":
		w.RetryReason, w.Rejection = d.claimInvitation(ticket, k.Node, from)
	}
	if w.Rejection != "" {
		d.OnAuthFailure(from, body)
	}
	if w.RetryReason != "" || w.Rejection != "" {
		return w
	}

	err := d.admit(ctx, n, &k, from, w)
	switch {
	case errors.Is(err, placement.ErrRejected) && (ticket != "" || !errors.Is(err, placement.ErrRetryLater)):
		w.Rejection = strings.TrimPrefix(err.Error(), "refused: ")
	case err != nil:
		w.RetryReason = strings.TrimPrefix(err.Error(), "refused: ")
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	if v := d.invitations[ticket]; v != nil {
		if v.Error = w.Rejection + w.RetryReason; err == nil {
			v.State = api.InvitationJoined
		}
	}
	return w
}

func isLoopback(addr string) bool { return net.ParseIP(advertiseHost(addr)).IsLoopback() }

// OnAuthFailure implements peer.JoinHandler. A member that comes back with an empty disk shows the token that it once joined with.
// Anybody could say so, hence only the word of its own machine counts, and only while it is away.
func (d *joinHandler) OnAuthFailure(from string, body []byte) {
	var k joinRequest
	n := d.node.Load()
	if n == nil || json.Unmarshal(body, &k) != nil || k.Node == nil {
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	v := n.View()
	for id := range v.Unreachable {
		if old := v.Node(id); old.Name == k.Node.Name || old.Addr == k.Node.Addr {
			hosts, _ := net.DefaultResolver.LookupHost(ctx, advertiseHost(old.Addr)) // else it is only known to be gone
			if slices.Contains(hosts, advertiseHost(from)) {
				d.b.monitor.MarkDataLost(old.Name)
			}
		}
	}
}

// claimInvitation binds an invitation to the first key that presents it, and returns why that key is refused or must wait.
func (d *joinHandler) claimInvitation(ticket string, joiner *placement.Node, from string) (wait, rejection string) {
	d.mu.Lock()
	defer d.mu.Unlock()
	v := d.invitations[ticket]
	if v.State == api.InvitationOpen || v.State == api.InvitationAccepted && v.Key == joiner.KeyFingerprint && v.Name != joiner.Name {
		if v.State, v.Name, v.Key, v.From = api.InvitationPending, joiner.Name, joiner.KeyFingerprint, from; v.autoAccept {
			v.State = api.InvitationAccepted
		}
	}
	switch {
	case v.State == api.InvitationDeclined:
		rejection = "the invitation was declined; get another one with `felix cluster invite`"
	case v.Key != joiner.KeyFingerprint:
		rejection = fmt.Sprintf("the token was used already, by %s from %s; get another one with `felix cluster invite`",
			v.Name, v.From)
	case v.State == api.InvitationPending:
		wait = "`felix cluster invite` asks its operator about the key " + joiner.KeyFingerprint
	}
	return wait, rejection
}

// admit adds a node to the catalog and fills w with what the node needs to start.
func (d *joinHandler) admit(ctx context.Context, n *cluster.Node, k *joinRequest, from string, w *joinResponse) error {
	if err := cluster.CheckVersion(d.b.catalog.Layout(), k.Version); err != nil {
		return fmt.Errorf("%w: the new broker: %w", placement.ErrRejected, err)
	}
	ctx = catalog.WithCause(ctx, catalog.Cause{At: d.b.config.Now().UTC(), From: from})
	if _, err := n.Execute(ctx, false, func(v *placement.View) (*placement.Step, error) {
		return v.Admit(*k.Node)
	}); err != nil {
		return err
	}
	(*membership)(d).savePeers()
	w.Identity, w.Catalog = new(d.identity), d.b.catalog.Snapshot()
	nodes := d.b.catalog.Layout().Nodes
	w.Identity.NodeID = nodes[slices.IndexFunc(nodes, func(o placement.Node) bool { return o.KeyFingerprint == k.Node.KeyFingerprint })].ID
	return nil
}

// An joinOutcome is what a start has made of Join and Peers.
type joinOutcome int

const (
	membershipUnchanged joinOutcome = iota
	joinedCluster                   // the directory has the catalog of a cluster now
	mustBootstrap                   // this broker is to found one for the others
)

// joinIfNeeded joins a cluster, if the settings say so and the directory is of none. It waits for the others until ctx ends.
// A member with a corrupt catalog fetches it again instead (refetch.go).
func (m *membership) joinIfNeeded(ctx context.Context) (outcome joinOutcome, err error) {
	c := &m.b.config.Cluster
	if c.SecretFile != "" {
		if m.joinSecret, err = readSecret("cluster_secret_file", c.SecretFile); err != nil {
			return membershipUnchanged, err
		}
	}
	member, err := m.recoverCatalog(ctx)
	if err != nil || member || c.Join == "" && c.Peers == "" {
		return membershipUnchanged, err
	}
	j, state, err := m.b.dir.LoadJournal()
	if err != nil {
		return membershipUnchanged, err
	}
	defer j.Close()
	if state.Layout() != nil {
		return membershipUnchanged, nil
	}
	m.hasData = state.Used() || state.Revision() == 0 && m.b.dir.MayHaveRecords()
	if err := m.listen(""); err != nil {
		return membershipUnchanged, err
	}

	var w *joinResponse
	err = m.retryWhileWaiting(ctx, func() (wait string, err error) {
		var token *peer.JoinToken
		if token, wait, err = m.findJoinTarget(ctx); token != nil {
			w, wait, err = m.requestJoin(ctx, *token)
		}
		return wait, err
	})
	if err != nil || w == nil {
		return mustBootstrap, err
	}
	state, err = catalog.Replay([][]byte{w.Catalog})
	if err != nil {
		return membershipUnchanged, fmt.Errorf("read the catalog of the cluster: %w", err)
	}
	m.identity = *w.Identity
	if err := m.b.dir.WriteClusterIdentity(m.identity); err != nil {
		return membershipUnchanged, err
	}
	m.b.log.Info("cluster: this broker has joined", "cluster", m.identity.ClusterID)
	return joinedCluster, j.Reset(state)
}

// retryWhileWaiting tries until there is nothing to wait for.
func (m *membership) retryWhileWaiting(ctx context.Context, try func() (wait string, err error)) error {
	for lastLogged := m.b.elapsed() - waitLogInterval + 2*joinRetryInterval; ; {
		wait, err := try()
		if wait == "" || err != nil {
			return err
		}
		if m.b.elapsed()-lastLogged >= waitLogInterval {
			lastLogged = m.b.elapsed()
			m.b.log.Warn("cluster: this broker waits: " + wait)
		}
		select {
		case <-time.After(joinRetryInterval):
		case <-ctx.Done():
			return fmt.Errorf("the broker has not joined (%w): %s", context.Cause(ctx), wait)
		}
	}
}

// findJoinTarget returns where to send the join request. If it returns neither a pass nor a reason to wait, this broker
// bootstraps the cluster: every peer has answered, none is in a cluster, and this one has data or else the lowest key.
func (m *membership) findJoinTarget(ctx context.Context) (_ *peer.JoinToken, wait string, err error) {
	c := &m.b.config.Cluster
	if c.Join != "" {
		token, err := readJoinToken(c.Join)
		return token, "", err
	}
	if m.joinSecret == nil {
		return nil, "", errors.New("cluster_peers is set, and cluster_secret_file is not; give all brokers a file with the " +
			"same secret, as `openssl rand -hex 32` prints one")
	}
	own, listed := m.mesh.Fingerprint(), false
	for _, addr := range c.peers() {
		var w joinResponse
		token := peer.JoinToken{Addr: addr, Secret: m.joinSecret}
		switch key, err := m.mesh.Join(ctx, token, joinRequest{}, &w); {
		case errors.Is(err, peer.ErrJoinRejected):
			return nil, "", fmt.Errorf("the peer %s has %w", addr, err)
		case err != nil:
			wait = fmt.Sprintf("the peer %s does not answer (%v), and a cluster is formed only when all have", addr, err)
		case w.IsMember:
			return &token, "", nil
		case key == own:
			listed = true
		case w.HasData && m.hasData:
			return nil, "", fmt.Errorf("the peer %s has data of its own, and so has this broker in %s; a cluster grows from "+
				"one broker: start the others with empty data directories", addr, m.b.dir.Path())
		case w.HasData || !m.hasData && key < own:
			wait = cmp.Or(wait, "the peer "+addr+" is to found the cluster")
		}
	}
	if c.MustJoin {
		return nil, "none of cluster_peers answers for a cluster, and " + mustJoinText +
			"; start a broker that has the data, or take must_join out to found a new cluster", nil
	}
	if !listed {
		wait = cmp.Or(wait, "it is none of cluster_peers, who have no cluster yet")
	}
	return nil, wait, nil
}

func readJoinToken(file string) (token *peer.JoinToken, err error) {
	text, err := os.ReadFile(file)
	if err != nil {
		return nil, fmt.Errorf("join is %q, which cannot be read: %w; give the file that `felix cluster invite` has written",
			file, datadir.Cause(err))
	}
	text, ok := bytes.CutPrefix(bytes.TrimSpace(text), []byte(tokenPrefix))
	text, err = base64.RawURLEncoding.AppendDecode(nil, text)
	if !ok || err != nil || json.Unmarshal(text, &token) != nil || token == nil || token.Ticket == "" ||
		token.AuthorityFingerprint == "" {
		return nil, fmt.Errorf("join is %q, which holds no token; give the file that `felix cluster invite` has written",
			file)
	}
	return token, nil
}

// requestJoin asks to be let in.
func (m *membership) requestJoin(ctx context.Context, token peer.JoinToken) (w *joinResponse, wait string, err error) {
	if m.hasData {
		return nil, "", fmt.Errorf("%s has streams or identities of its own, which the cluster at %s would not have; join "+
			"with an empty data directory, or invite the others from this broker", m.b.dir.Path(), token.Addr)
	}
	w = new(joinResponse)
	switch _, err = m.mesh.Join(ctx, token, joinRequest{new(m.nodeRecord()), cluster.Version}, w); {
	case errors.Is(err, peer.ErrJoinRejected):
		return nil, "", fmt.Errorf("joining at %s is %w", token.Addr, err)
	case err != nil:
		return nil, fmt.Sprintf("the broker at %s does not answer (%v); check its peer_advertise and the firewall",
			token.Addr, err), nil
	case w.Rejection != "":
		return nil, "", fmt.Errorf("joining at %s is refused: %s", token.Addr, w.Rejection)
	case w.Identity == nil:
		return nil, fmt.Sprintf("the broker at %s says: %s", token.Addr, w.RetryReason), nil
	}
	return w, "", nil
}

// start starts the node. When brokers form a new cluster it waits until the lanes are replicated, so that
// no record is acknowledged from a single disk. A standalone broker that grows into a cluster has
// acknowledged such records already.
func (m *membership) start(ctx context.Context, n *cluster.Node, outcome joinOutcome) (err error) {
	m.mu.Lock()
	if n != nil {
		err = m.startNode(n)
	} else if outcome == mustBootstrap {
		err = m.bootstrap()
	}
	m.mu.Unlock()
	peers := len(m.b.config.Cluster.peers())
	if err != nil || outcome == membershipUnchanged || peers == 0 || m.b.catalog.Counts().Shards > 0 {
		return err
	}
	start := m.b.elapsed()
	return m.retryWhileWaiting(ctx, func() (wait string, _ error) {
		if r := m.Node().Report(); (!r.Stable || len(r.Nodes) < peers) && m.b.elapsed()-start < initialReplicationTimeout {
			wait = "the lanes of the new cluster get their copies"
		}
		return wait, nil
	})
}
