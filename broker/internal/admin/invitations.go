package admin

import (
	"bytes"
	"fmt"
	"net/http"
	"strings"
	"time"

	"felix/broker/api"
	"felix/broker/internal/service/auth"
	"felix/broker/rbac"
)

const createInvitationRoute = "POST /v1/cluster/invitations"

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

// invitationCreator describes the sender of a request that creates an invitation.
func (s *Server) invitationCreator(r *http.Request) InvitationCreator {
	caller := callerOf(r)
	creator := InvitationCreator{Tenant: caller.Tenant, Principal: caller.Principal}
	if caller.credential == nil {
		return creator
	}
	credential := *caller.credential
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
	if t.Grants(credential.Identity).Authorize(rbac.RouteRequirements[createInvitationRoute], rbac.ClusterObject) != nil {
		return fmt.Errorf("%s no longer has the permission cluster.manage", credential.Principal)
	}
	return nil
}

func (s *Server) createInvitation(w http.ResponseWriter, r *http.Request) {
	var body api.InvitationRequest
	if !readBody(w, r, &body) {
		return
	}
	invitation, err := s.config.Cluster.Invite(body.AutoApprove, s.invitationCreator(r))
	w.(*auditWriter).auditBody = map[string]any{"id": invitation.ID, "auto": body.AutoApprove}
	writeResult(w, invitation, err)
}

func (s *Server) listInvitations(w http.ResponseWriter, r *http.Request) {
	writeJSON(w, http.StatusOK, s.config.Cluster.Invitations(r.Context()))
}

func (s *Server) getOrPatchInvitation(w http.ResponseWriter, r *http.Request) {
	var body api.InvitationRequest
	if r.Method != http.MethodPatch || readBody(w, r, &body) {
		found, err := s.config.Cluster.GetOrDecideInvitation(r.Context(), r.PathValue("invitation"), body.State)
		writeResult(w, found, err)
	}
}

func (s *Server) revokeInvitation(w http.ResponseWriter, r *http.Request) {
	v, err := s.config.Cluster.GetOrDecideInvitation(r.Context(), r.PathValue("invitation"), api.InvitationRevoked)
	if err == nil && v.State == api.InvitationJoined {
		err = fmt.Errorf("%w: %s has already joined with invitation %s; remove it with `felix cluster nodes rm %[2]s`",
			rbac.ErrConflict, v.JoinerName, v.ID)
	}
	writeResult(w, v, err)
}
