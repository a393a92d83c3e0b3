package admin

import (
	"context"
	"fmt"

	"felix/broker/internal/admin/web"
	"felix/broker/rbac"
)

// This file keeps a caller without a credential from locking itself out. The first change to access control turns
// authentication on, so that caller cannot send a second request to grant a role.

// firstIdentityRoles are the roles of a key or user with which an anonymous caller turns authentication on.
var firstIdentityRoles = []string{"role:admin", "role:operator"}

// firstAdministratorCommand uses the Unix socket, which stays usable.
const firstAdministratorCommand = "felix key create NAME --role admin,operator"

// endsAnonymousAccess reports whether c would turn authentication on for a caller that has no credential.
func (s *Server) endsAnonymousAccess(r *web.Request, c *rbac.Change) bool {
	credential := r.Caller.Credential
	return s.config.FirstIdentityEnablesAuth && credential != nil && credential.IsAnonymous() && !c.IsQuota() &&
		!c.Remove
}

// createFirstIdentity is like applyRBACChange, but accepts only a key or a user, and grants it firstIdentityRoles.
func (s *Server) createFirstIdentity(r *web.Request, c rbac.Change) (revision uint64, err error) {
	var principal string
	switch {
	case c.Key != nil:
		principal = keyJSON(*c.Key).Principal
	case c.User != nil:
		principal = rbac.UserSubjectPrefix + c.User.Name
	default:
		return 0, fmt.Errorf("%w: this change would turn authentication on and lock you out; first create a key or "+
			"a user and authenticate with it, or run on the broker's machine: %s", rbac.ErrConflict,
			firstAdministratorCommand)
	}
	access, tenant := &s.config.Catalog.Access, r.PathValue("tenant")
	// A user must get its roles even if the caller disconnects.
	ctx, cancel := context.WithTimeout(context.WithoutCancel(r.Context()), web.ResponseTimeout)
	defer cancel()
	revision, err = access.Change(ctx, r.Caller.Identity, tenant, c)
	if err != nil {
		return 0, err
	}
	for _, role := range firstIdentityRoles {
		binding := rbac.Change{RoleBinding: &rbac.RoleBinding{User: principal, Role: role}}
		if _, err := access.Change(ctx, rootIdentity, tenant, binding); err != nil {
			// The cause is not wrapped, because its code could claim that nothing has changed.
			return 0, fmt.Errorf("%s was created and authentication is on, but granting %s failed: %v; "+
				"run on the broker's machine: %s", principal, role, err, firstAdministratorCommand)
		}
	}
	return revision, nil
}
