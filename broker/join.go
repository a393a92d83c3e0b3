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
	tokenPrefix    = "fxj_"
	invitationLife = time.Hour
	maxInvitations = 1024
	// maxPeerAddrBytes is more than the longest DNS name with a port.
	maxPeerAddrBytes = 512
	knockInterval    = 100 * time.Millisecond
	// waitNotice is how often a broker that waits says what for.
	waitNotice = 10 * time.Second
	// formWait bounds how long the brokers of a new cluster keep clients waiting for the copies of their lanes.
	formWait = 30 * time.Second

	mustJoinIsSet = "must_join is set (after a lost disk, in /etc/felix/disk-lost)"
)

// A knock is a join request. Without a Node it only probes the peer.
type knock struct {
	Node    *placement.Node
	Version int
}

// A welcome is the response to a knock.
type welcome struct {
	Member, Used bool   // of who answers
	Wait         string // why to knock again
	Refusal      string
	Charter      *datadir.ClusterIdentity
	Catalog      json.RawMessage
}

// An invitation is a token that was given out. It is gone with the process.
type invitation struct {
	api.Invitation
	secret []byte
	auto   bool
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
	if state(m.b.state.Load()) > serving {
		return made, ErrClosed
	}
	maps.DeleteFunc(m.invitations, func(_ string, v *invitation) bool { return now.Sub(v.Expires) > invitationLife })
	if len(m.invitations) >= maxInvitations {
		return made, &catalog.LimitError{Resource: "invitations", Limit: maxInvitations, Hint: "use one, or wait for an hour"}
	}
	if m.Node() == nil {
		if err := m.found(); err != nil {
			return made, err
		}
	}
	made = api.Invitation{
		ID: rand.Text(), State: api.InvitationOpen, Expires: now.Add(invitationLife).UTC(), Addr: m.addr,
		CAFingerprint: peer.Fingerprint(m.charter.CACert),
	}
	v := &invitation{made, []byte(rand.Text()), auto}
	m.invitations[v.ID] = v
	text, err := json.Marshal(peer.JoinToken{Addr: v.Addr, Ticket: v.ID, Secret: v.secret, AuthorityFingerprint: v.CAFingerprint})
	made.Token = tokenPrefix + base64.RawURLEncoding.EncodeToString(text)
	return made, err
}

// Invitation implements admin.Cluster.
func (m *membership) Invitation(id string, verdict api.InvitationState) (api.Invitation, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	v := m.invitations[id]
	switch {
	case v == nil:
		return api.Invitation{}, fmt.Errorf("invitation %w: %q; a restart of the broker ends them", catalog.ErrNotFound, id)
	case verdict == api.InvitationAccepted && v.State == api.InvitationPending, verdict == api.InvitationDeclined && v.State != api.InvitationJoined:
		v.State = verdict
	}
	return v.Invitation, nil
}

// door adapts a membership to peer.JoinHandler, which serves join requests.
type door membership

// Secret implements peer.JoinHandler.
func (d *door) Secret(ticket string) ([]byte, error) {
	if ticket == refetchTicket {
		if d.node.Load() == nil {
			return nil, errors.New("it is starting, or does not belong to a cluster")
		}
		return d.charter.RefetchSecret(), nil
	}
	if ticket == "" && d.secret == nil {
		return nil, errors.New("it has no cluster_secret_file; give all brokers the same, or use `felix cluster invite`")
	} else if ticket == "" {
		return d.secret, nil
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
func (d *door) HandleJoin(ctx context.Context, ticket, key, from string, body []byte) any {
	if ticket == refetchTicket {
		return (*membership)(d).serveCatalog(ctx, key, body)
	}
	n := d.node.Load()
	w := &welcome{Member: n != nil || d.belongs.Load(), Used: d.used}
	var k knock
	if json.Unmarshal(body, &k) != nil || k.Node == nil {
		return w
	}
	switch k.Node.KeyFingerprint = key; {
	case n == nil:
		w.Wait = "it starts"
	case !validDNSName(k.Node.Name) || !validAdvertise(k.Node.Addr) || k.Node.Cores < 1 || k.Node.Cores > core.MaxCores:
		w.Refusal = "the name, the address or the cores of the new broker are not valid"
	case k.Node.Zone != "" && !validDNSName(k.Node.Zone) || len(k.Node.Addr) > maxPeerAddrBytes:
		w.Refusal = "the zone or the address of the new broker is too long or not valid"
	case onLoopback(k.Node.Addr) && !onLoopback(from):
		w.Refusal = fmt.Sprintf("no other machine can reach the new broker at %s; start it with --listen 0.0.0.0:PORT",
			k.Node.Addr)
	case ticket != "":
		w.Wait, w.Refusal = d.present(ticket, k.Node, from)
	}
	if w.Refusal != "" {
		d.OnAuthFailure(from, body)
	}
	if w.Wait != "" || w.Refusal != "" {
		return w
	}

	err := d.admit(ctx, n, &k, from, w)
	switch {
	case errors.Is(err, placement.ErrRejected) && (ticket != "" || !errors.Is(err, placement.ErrRetryLater)):
		w.Refusal = strings.TrimPrefix(err.Error(), "refused: ")
	case err != nil:
		w.Wait = strings.TrimPrefix(err.Error(), "refused: ")
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	if v := d.invitations[ticket]; v != nil {
		if v.Error = w.Refusal + w.Wait; err == nil {
			v.State = api.InvitationJoined
		}
	}
	return w
}

func onLoopback(addr string) bool { return net.ParseIP(advertiseHost(addr)).IsLoopback() }

// OnAuthFailure implements peer.JoinHandler. A member that comes back with an empty disk shows the token that it once joined with.
// Anybody could say so, hence only the word of its own machine counts, and only while it is away.
func (d *door) OnAuthFailure(from string, body []byte) {
	var k knock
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

// present binds an invitation to the first key that presents it, and returns why that key is refused or must wait.
func (d *door) present(ticket string, guest *placement.Node, from string) (wait, refusal string) {
	d.mu.Lock()
	defer d.mu.Unlock()
	v := d.invitations[ticket]
	if v.State == api.InvitationOpen || v.State == api.InvitationAccepted && v.Key == guest.KeyFingerprint && v.Name != guest.Name {
		if v.State, v.Name, v.Key, v.From = api.InvitationPending, guest.Name, guest.KeyFingerprint, from; v.auto {
			v.State = api.InvitationAccepted
		}
	}
	switch {
	case v.State == api.InvitationDeclined:
		refusal = "the invitation was declined; get another one with `felix cluster invite`"
	case v.Key != guest.KeyFingerprint:
		refusal = fmt.Sprintf("the token was used already, by %s from %s; get another one with `felix cluster invite`",
			v.Name, v.From)
	case v.State == api.InvitationPending:
		wait = "`felix cluster invite` asks its operator about the key " + guest.KeyFingerprint
	}
	return wait, refusal
}

// admit adds a node to the catalog and fills w with what the node needs to start.
func (d *door) admit(ctx context.Context, n *cluster.Node, k *knock, from string, w *welcome) error {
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
	w.Charter, w.Catalog = new(d.charter), d.b.catalog.Snapshot()
	nodes := d.b.catalog.Layout().Nodes
	w.Charter.NodeID = nodes[slices.IndexFunc(nodes, func(o placement.Node) bool { return o.KeyFingerprint == k.Node.KeyFingerprint })].ID
	return nil
}

// An entrance is what a start has made of Join and Peers.
type entrance int

const (
	asBefore entrance = iota
	joined            // the directory has the catalog of a cluster now
	founding          // this broker is to found one for the others
)

// enter joins a cluster, if the settings say so and the directory is of none. It waits for the others until ctx ends.
// A member with a corrupt catalog fetches it again instead (refetch.go).
func (m *membership) enter(ctx context.Context) (how entrance, err error) {
	c := &m.b.config.Cluster
	if c.SecretFile != "" {
		if m.secret, err = readSecret("cluster_secret_file", c.SecretFile); err != nil {
			return asBefore, err
		}
	}
	member, err := m.recoverCatalog(ctx)
	if err != nil || member || c.Join == "" && c.Peers == "" {
		return asBefore, err
	}
	j, state, err := m.b.dir.LoadJournal()
	if err != nil {
		return asBefore, err
	}
	defer j.Close()
	if state.Layout() != nil {
		return asBefore, nil
	}
	m.used = state.Used() || state.Revision() == 0 && m.b.dir.MayHaveRecords()
	if err := m.listen(""); err != nil {
		return asBefore, err
	}

	var w *welcome
	err = m.persist(ctx, func() (wait string, err error) {
		var pass *peer.JoinToken
		if pass, wait, err = m.findPass(ctx); pass != nil {
			w, wait, err = m.knock(ctx, *pass)
		}
		return wait, err
	})
	if err != nil || w == nil {
		return founding, err
	}
	state, err = catalog.Replay([][]byte{w.Catalog})
	if err != nil {
		return asBefore, fmt.Errorf("read the catalog of the cluster: %w", err)
	}
	m.charter = *w.Charter
	if err := m.b.dir.WriteClusterIdentity(m.charter); err != nil {
		return asBefore, err
	}
	m.b.log.Info("cluster: this broker has joined", "cluster", m.charter.ClusterID)
	return joined, j.Reset(state)
}

// persist tries until there is nothing to wait for.
func (m *membership) persist(ctx context.Context, try func() (wait string, err error)) error {
	for said := m.b.elapsed() - waitNotice + 2*knockInterval; ; {
		wait, err := try()
		if wait == "" || err != nil {
			return err
		}
		if m.b.elapsed()-said >= waitNotice {
			said = m.b.elapsed()
			m.b.log.Warn("cluster: this broker waits: " + wait)
		}
		select {
		case <-time.After(knockInterval):
		case <-ctx.Done():
			return fmt.Errorf("the broker has not joined (%w): %s", context.Cause(ctx), wait)
		}
	}
}

// findPass returns where to send the join request. If it returns neither a pass nor a reason to wait, this broker
// bootstraps the cluster: every peer has answered, none is in a cluster, and this one has data or else the lowest key.
func (m *membership) findPass(ctx context.Context) (_ *peer.JoinToken, wait string, err error) {
	c := &m.b.config.Cluster
	if c.Join != "" {
		pass, err := readToken(c.Join)
		return pass, "", err
	}
	if m.secret == nil {
		return nil, "", errors.New("cluster_peers is set, and cluster_secret_file is not; give all brokers a file with the " +
			"same secret, as `openssl rand -hex 32` prints one")
	}
	own, listed := m.mesh.Fingerprint(), false
	for _, addr := range c.peers() {
		var w welcome
		pass := peer.JoinToken{Addr: addr, Secret: m.secret}
		switch key, err := m.mesh.Join(ctx, pass, knock{}, &w); {
		case errors.Is(err, peer.ErrJoinRejected):
			return nil, "", fmt.Errorf("the peer %s has %w", addr, err)
		case err != nil:
			wait = fmt.Sprintf("the peer %s does not answer (%v), and a cluster is formed only when all have", addr, err)
		case w.Member:
			return &pass, "", nil
		case key == own:
			listed = true
		case w.Used && m.used:
			return nil, "", fmt.Errorf("the peer %s has data of its own, and so has this broker in %s; a cluster grows from "+
				"one broker: start the others with empty data directories", addr, m.b.dir.Path())
		case w.Used || !m.used && key < own:
			wait = cmp.Or(wait, "the peer "+addr+" is to found the cluster")
		}
	}
	if c.MustJoin {
		return nil, "none of cluster_peers answers for a cluster, and " + mustJoinIsSet +
			"; start a broker that has the data, or take must_join out to found a new cluster", nil
	}
	if !listed {
		wait = cmp.Or(wait, "it is none of cluster_peers, who have no cluster yet")
	}
	return nil, wait, nil
}

func readToken(file string) (pass *peer.JoinToken, err error) {
	text, err := os.ReadFile(file)
	if err != nil {
		return nil, fmt.Errorf("join is %q, which cannot be read: %w; give the file that `felix cluster invite` has written",
			file, datadir.Cause(err))
	}
	text, ok := bytes.CutPrefix(bytes.TrimSpace(text), []byte(tokenPrefix))
	text, err = base64.RawURLEncoding.AppendDecode(nil, text)
	if !ok || err != nil || json.Unmarshal(text, &pass) != nil || pass == nil || pass.Ticket == "" ||
		pass.AuthorityFingerprint == "" {
		return nil, fmt.Errorf("join is %q, which holds no token; give the file that `felix cluster invite` has written",
			file)
	}
	return pass, nil
}

// knock asks to be let in.
func (m *membership) knock(ctx context.Context, pass peer.JoinToken) (w *welcome, wait string, err error) {
	if m.used {
		return nil, "", fmt.Errorf("%s has streams or identities of its own, which the cluster at %s would not have; join "+
			"with an empty data directory, or invite the others from this broker", m.b.dir.Path(), pass.Addr)
	}
	w = new(welcome)
	switch _, err = m.mesh.Join(ctx, pass, knock{new(m.record()), cluster.Version}, w); {
	case errors.Is(err, peer.ErrJoinRejected):
		return nil, "", fmt.Errorf("joining at %s is %w", pass.Addr, err)
	case err != nil:
		return nil, fmt.Sprintf("the broker at %s does not answer (%v); check its peer_advertise and the firewall",
			pass.Addr, err), nil
	case w.Refusal != "":
		return nil, "", fmt.Errorf("joining at %s is refused: %s", pass.Addr, w.Refusal)
	case w.Charter == nil:
		return nil, fmt.Sprintf("the broker at %s says: %s", pass.Addr, w.Wait), nil
	}
	return w, "", nil
}

// takePart starts the node. When brokers form a new cluster it waits until the lanes are replicated, so that
// no record is acknowledged from a single disk. A standalone broker that grows into a cluster has
// acknowledged such records already.
func (m *membership) takePart(ctx context.Context, n *cluster.Node, how entrance) (err error) {
	m.mu.Lock()
	if n != nil {
		err = m.begin(n)
	} else if how == founding {
		err = m.found()
	}
	m.mu.Unlock()
	peers := len(m.b.config.Cluster.peers())
	if err != nil || how == asBefore || peers == 0 || m.b.catalog.Counts().Shards > 0 {
		return err
	}
	began := m.b.elapsed()
	return m.persist(ctx, func() (wait string, _ error) {
		if r := m.Node().Report(); (!r.Stable || len(r.Nodes) < peers) && m.b.elapsed()-began < formWait {
			wait = "the lanes of the new cluster get their copies"
		}
		return wait, nil
	})
}
