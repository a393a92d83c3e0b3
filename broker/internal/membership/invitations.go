package membership

import (
	"cmp"
	"context"
	"crypto/rand"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"felix/broker/api"
	"felix/broker/internal/catalog"
	"felix/broker/internal/cluster"
	"felix/broker/internal/shard/route"
	"felix/replicate/peer"
	"felix/replicate/placement"
)

// An invitation is known only to the broker that has issued it, because its token names that broker.
// The other brokers list and revoke it through an invitationQuery.

const (
	invitationLifetime = time.Hour
	maxInvitations     = 1024
)

// An InvitationCreator is the caller that has requested an invitation.
type InvitationCreator struct {
	Tenant, Principal string
	// Expires is the expiry of the caller's credential, which the invitation must not outlive. Zero
	// means never.
	Expires time.Time
	// Recheck returns an error if the caller could no longer create the invitation. It does not wait
	// for I/O. It is nil for a caller whose access cannot be revoked.
	Recheck func() error
}

// An invitation is the state of a join token that this broker has issued. It is kept only in
// memory.
type invitation struct {
	secret         []byte
	expires        time.Time
	autoAccept     bool
	recheckCreator func() error // see InvitationCreator; may be nil

	// mu guards Invitation. It is held while a node is being admitted, so that a revocation either
	// prevents the join or reports it.
	mu sync.Mutex
	api.Invitation
}

// Invite creates an invitation, and bootstraps a cluster if the broker is standalone. Unless
// autoAccept is true, an operator has to approve the joining node. It implements admin.Cluster.
func (m *Membership) Invite(autoAccept bool, creator InvitationCreator) (created api.Invitation, err error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	now := m.config.ClusterNow()
	if err := m.config.Host.CheckRunning(); err != nil {
		return created, err
	}
	m.forgetOldInvitations(now)
	if len(m.invitations) >= maxInvitations {
		return created, &catalog.LimitError{
			Resource: "invitations", Limit: maxInvitations, Hint: "use an existing invitation, or wait for an hour",
		}
	}
	if m.Node() == nil {
		if err := m.bootstrap(); err != nil {
			return created, err
		}
	}
	expires := now.Add(invitationLifetime)
	if !creator.Expires.IsZero() && creator.Expires.Before(expires) {
		expires = creator.Expires
	}
	created = api.Invitation{
		ID:            rand.Text(),
		State:         api.InvitationOpen,
		Expires:       expires.UTC(),
		Addr:          m.advertisedPeerAddr,
		CAFingerprint: peer.Fingerprint(m.identity.CACert),
		Broker:        m.config.Identity.Name,
		Creator:       creator.Principal,
		CreatorTenant: creator.Tenant,
	}
	v := &invitation{
		Invitation: created, secret: []byte(rand.Text()), expires: expires, autoAccept: autoAccept,
		recheckCreator: creator.Recheck,
	}
	m.invitations[v.ID] = v
	created.Token = encodeJoinToken(peer.JoinToken{
		Addr: v.Addr, InvitationID: v.ID, Secret: v.secret, AuthorityFingerprint: v.CAFingerprint,
	})
	return created, nil
}

// forgetOldInvitations deletes the invitations that expired more than invitationLifetime ago. The
// caller holds m.mu.
func (m *Membership) forgetOldInvitations(now time.Time) {
	maps.DeleteFunc(m.invitations, func(_ string, v *invitation) bool { return now.Sub(v.expires) > invitationLifetime })
}

// findInvitation returns this broker's invitation with the given ID, or nil.
func (m *Membership) findInvitation(id string) *invitation {
	if m.Node() == nil {
		return nil // without waiting for m.mu, which a starting node holds while it recovers its logs
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.invitations[id]
}

// isUsable reports whether a broker may still join with the invitation. The caller holds v.mu.
func (v *invitation) isUsable() bool {
	return v.State == api.InvitationOpen || v.State == api.InvitationPending || v.State == api.InvitationAccepted
}

// checkCreator revokes the invitation and returns an error if its creator has lost access. The
// caller holds v.mu.
func (v *invitation) checkCreator() error {
	if v.recheckCreator == nil {
		return nil
	}
	err := v.recheckCreator()
	if err == nil {
		return nil
	}
	err = fmt.Errorf("the invitation's creator has lost access (%w)", err)
	if v.isUsable() {
		v.State, v.Error = api.InvitationRevoked, err.Error()
	}
	return err
}

// revalidateInvitation ends an invitation that has expired, that names a former CA, or whose creator
// has lost access. The caller holds v.mu.
func (m *Membership) revalidateInvitation(v *invitation) {
	switch {
	case !v.isUsable():
	case !m.config.ClusterNow().Before(v.expires):
		v.State, v.Error = api.InvitationExpired, "the token has expired"
	case v.CAFingerprint != peer.Fingerprint(m.Identity().CACert):
		v.State, v.Error = api.InvitationRevoked, "the cluster's CA was rotated after the invitation was created"
	default:
		_ = v.checkCreator() // the result is in v.State
	}
}

// claim binds an invitation to the first node key that presents it. It returns why the joiner must
// wait or is rejected, or two empty strings if it may join. The caller holds v.mu.
func (v *invitation) claim(joiner *placement.Node, remoteAddr string) (waitReason, rejection string) {
	renamed := v.State == api.InvitationAccepted && v.JoinerKeyFingerprint == joiner.KeyFingerprint && v.JoinerName != joiner.Name
	if v.State == api.InvitationOpen || renamed {
		v.State = api.InvitationPending
		v.JoinerName = joiner.Name
		v.JoinerKeyFingerprint = joiner.KeyFingerprint
		v.JoinerAddr = remoteAddr
		if v.autoAccept {
			v.State = api.InvitationAccepted
		}
	}
	const remedy = "; get a new token with `felix cluster invite`"
	switch {
	case v.State == api.InvitationDeclined:
		rejection = "the invitation was declined" + remedy
	case v.State == api.InvitationRevoked, v.State == api.InvitationExpired:
		rejection = v.Error + remedy
	case v.JoinerKeyFingerprint != joiner.KeyFingerprint:
		rejection = fmt.Sprintf("the token was used already, by %s from %s%s", v.JoinerName, v.JoinerAddr, remedy)
	case v.State == api.InvitationPending:
		waitReason = "`felix cluster invite` is waiting for the operator to approve the key " + joiner.KeyFingerprint
	}
	return waitReason, rejection
}

var invitationsMethod = route.Method[invitationQuery, []api.Invitation]{Name: "invitations"}

// An invitationQuery asks a broker for its invitations.
type invitationQuery struct {
	ID       string              `json:"id,omitempty"`       // selects one invitation; empty selects all
	Decision api.InvitationState `json:"decision,omitempty"` // is applied first, if the state allows it
}

// Handler returns the handler with which other brokers list and decide this broker's invitations.
func (m *Membership) Handler() route.Handler {
	return invitationsMethod.Handler(func(_ context.Context, q invitationQuery) ([]api.Invitation, error) {
		return m.handleInvitationQuery(q), nil
	})
}

// handleInvitationQuery executes a query on this broker's invitations.
func (m *Membership) handleInvitationQuery(q invitationQuery) (found []api.Invitation) {
	m.mu.Lock()
	m.forgetOldInvitations(m.config.ClusterNow())
	all := maps.Clone(m.invitations)
	m.mu.Unlock()
	for id, v := range all {
		if q.ID != "" && id != q.ID {
			continue
		}
		v.mu.Lock()
		m.revalidateInvitation(v)
		switch {
		case q.Decision == api.InvitationAccepted && v.State == api.InvitationPending,
			q.Decision == api.InvitationDeclined && v.isUsable():
			v.State = q.Decision
		case q.Decision == api.InvitationRevoked && v.isUsable():
			v.State, v.Error = q.Decision, "the invitation was revoked"
		}
		found = append(found, v.Invitation)
		v.mu.Unlock()
	}
	return found
}

// queryInvitations executes a query on all members, or only on this broker if it has the requested
// invitation. It blocks until all members have responded or timed out.
func (m *Membership) queryInvitations(ctx context.Context, q invitationQuery) api.InvitationList {
	list := api.InvitationList{Items: append([]api.Invitation{}, m.handleInvitationQuery(q)...)}
	if q.ID != "" && len(list.Items) > 0 {
		return list
	}
	n := m.local
	members := slices.DeleteFunc(n.Others(), func(id cluster.NodeID) bool { return !n.Layout().IsMember(id) })
	for r := range n.CallAll(ctx, members, invitationsMethod, q) {
		list.Items = append(list.Items, r.Result...)
		if r.Err != nil {
			list.Unreachable = append(list.Unreachable, r.NodeName)
		}
	}
	slices.Sort(list.Unreachable)
	return list
}

// Invitations returns the invitations of all reachable brokers. It implements admin.Cluster.
func (m *Membership) Invitations(ctx context.Context) api.InvitationList {
	list := m.queryInvitations(ctx, invitationQuery{})
	slices.SortFunc(list.Items, func(a, b api.Invitation) int {
		return cmp.Or(a.Expires.Compare(b.Expires), cmp.Compare(a.ID, b.ID))
	})
	return list
}

// GetOrDecideInvitation applies an operator's decision to an invitation of any broker, if the
// invitation's state allows that, and returns the invitation. It implements admin.Cluster.
func (m *Membership) GetOrDecideInvitation(
	ctx context.Context, id string, decision api.InvitationState,
) (api.Invitation, error) {
	list := m.queryInvitations(ctx, invitationQuery{ID: id, Decision: decision})
	switch {
	case len(list.Items) > 0:
		return list.Items[0], nil
	case len(list.Unreachable) > 0:
		return api.Invitation{}, fmt.Errorf("invitation %.64q may belong to %s, which cannot be reached; "+
			"an invitation also ends when its broker stops or its creator loses access",
			id, strings.Join(list.Unreachable, " or "))
	}
	return api.Invitation{}, fmt.Errorf("invitation %w: %.64q; invitations do not survive a broker restart",
		catalog.ErrNotFound, id)
}
