package admin

import (
	"bytes"
	"fmt"
	"strings"
	"time"

	"felix/broker/api"
	"felix/broker/internal/admin/web"
	"felix/broker/internal/membership"
	"felix/broker/internal/service/auth"
	"felix/broker/rbac"
	"felix/broker/rest"
)

// invitationCreator describes the sender of a request that creates an invitation.
func (s *Server) invitationCreator(r *web.Request) membership.InvitationCreator {
	caller := r.Caller
	creator := membership.InvitationCreator{Tenant: caller.Tenant, Principal: caller.Principal}
	if caller.Credential == nil {
		return creator
	}
	credential := *caller.Credential
	t := s.config.Catalog.Access.Tenant(credential.Tenant)
	keyAtCreation := apiKeyOf(t, &credential)
	creator.Expires = credential.ExpiresAt(t)
	creator.Recheck = func() error {
		for _, subject := range append([]string{credential.Principal}, credential.Groups...) {
			if s.config.Cluster.IsDenied(credential.Tenant, subject) {
				return fmt.Errorf("%s is denied on this broker", subject)
			}
		}
		current := s.config.Catalog.Access.Tenant(credential.Tenant)
		return checkMayInvite(current, &credential, keyAtCreation.Hash, s.config.Now())
	}
	return creator
}

// apiKeyOf returns the API key that a credential is or was exchanged for, or else the zero APIKey.
func apiKeyOf(t *rbac.Tenant, credential *auth.Credential) rbac.APIKey {
	if name, isKey := strings.CutPrefix(credential.AuthenticatedBy, "key:"); isKey {
		return t.APIKeys[name]
	}
	return rbac.APIKey{}
}

// checkMayInvite returns an error unless a credential is still valid and may create invitations.
// keyHash is the hash that its API key had earlier. A rotation of the key causes an error at once,
// without the overlap that running clients get, because it may be the response to a leak.
func checkMayInvite(t *rbac.Tenant, credential *auth.Credential, keyHash []byte, now time.Time) error {
	if err := credential.CheckNotRevoked(t); err != nil {
		return err
	}
	key := apiKeyOf(t, credential)
	if !bytes.Equal(key.Hash, keyHash) {
		return fmt.Errorf("%s was rotated", credential.AuthenticatedBy)
	}
	if key.ExpiresUnix != 0 && now.Unix() >= key.ExpiresUnix {
		return fmt.Errorf("%s has expired", credential.AuthenticatedBy)
	}
	if t.Grants(credential.Identity).Authorize(rest.CreateInvitation.Needs, rbac.ClusterObject) != nil {
		return fmt.Errorf("%s no longer has the permission cluster.manage", credential.Principal)
	}
	return nil
}

func (s *Server) createInvitation(r *web.Request, body api.InvitationRequest) (api.Invitation, error) {
	invitation, err := s.config.Cluster.Invite(body.AutoApprove, s.invitationCreator(r))
	r.Writer.AuditBody = map[string]any{"id": invitation.ID, "auto": body.AutoApprove}
	return invitation, err
}

func (s *Server) listInvitations(r *web.Request, _ rest.None) (api.InvitationList, error) {
	return s.config.Cluster.Invitations(r.Context()), nil
}

func (s *Server) getInvitation(r *web.Request, _ rest.None) (api.Invitation, error) {
	return s.config.Cluster.GetOrDecideInvitation(r.Context(), r.PathValue("invitation"), "")
}

func (s *Server) decideInvitation(r *web.Request, body api.InvitationRequest) (api.Invitation, error) {
	return s.config.Cluster.GetOrDecideInvitation(r.Context(), r.PathValue("invitation"), body.State)
}

func (s *Server) revokeInvitation(r *web.Request, _ rest.None) (api.Invitation, error) {
	v, err := s.config.Cluster.GetOrDecideInvitation(r.Context(), r.PathValue("invitation"), api.InvitationRevoked)
	if err == nil && v.State == api.InvitationJoined {
		err = fmt.Errorf("%w: %s has already joined with invitation %s; remove it with `felix cluster nodes rm %[2]s`",
			rbac.ErrConflict, v.JoinerName, v.ID)
	}
	return v, err
}
