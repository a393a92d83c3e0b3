package service

import (
	"context"
	"errors"

	"felix/broker/internal/catalog"
	"felix/broker/internal/service/auth"
	"felix/broker/rbac"
)

// This file lets the Kafka listener authenticate users, and read and change a tenant's access control state.

// BeginSCRAM starts a SCRAM exchange; see auth.Sessions.BeginSCRAM. It first confirms the catalog, because the
// challenge contains the user's salt. The error has KindOverloaded if the client should retry.
func (s *Service) BeginSCRAM(
	ctx context.Context, mechanism, message string, resolve func(name string) (tenant, user string),
) (*auth.SCRAMExchange, error) {
	if err := s.catalog.Freshness.Confirm(ctx); err == catalog.ErrCatchingUp {
		return nil, errorf(KindOverloaded, "%v", err)
	}
	return s.config.Sessions.BeginSCRAM(mechanism, message, resolve)
}

// Access returns an immutable snapshot of the access control state of the session's tenant. The caller must
// authorize what it reveals.
func (s *Session) Access() *rbac.Tenant { return s.service.catalog.Access.Tenant(s.Tenant) }

// OriginOf returns the arguments besides the principal with which rbac.Tenant.HasEnded recognizes a session's client.
func OriginOf(s *Session) (via string, revision uint64) {
	identity := s.identity.Load()
	return identity.AuthenticatedBy, identity.TenantRevision()
}

// ChangeAccess authorizes a change to the session's tenant, and blocks until it is stored and audited. A missing
// permission is audited and has KindForbidden. The other errors are those of catalog.Access.Change.
func (s *Session) ChangeAccess(change rbac.Change) error {
	if _, _, err := s.Grants(); err != nil {
		return err
	}
	credential := &s.identity.Load().Credential
	caller := credential.Identity
	caller.Revalidate = credential.CheckNotRevoked
	_, err := s.service.catalog.Access.Change(s.catalogContext(), caller, s.Tenant, change)
	if errors.Is(err, rbac.ErrForbidden) || errors.Is(err, auth.ErrRevoked) {
		return s.rejectForbidden(err.Error(), nil, "")
	}
	return err
}
