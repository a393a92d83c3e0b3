package catalog

import (
	"context"
	"errors"

	"felix/broker/internal/base/fair"
	"felix/broker/internal/base/quota"
	"felix/broker/rbac"
)

// Access reads and changes the permissions, credentials and stored quotas of tenants.
type Access struct{ catalog *Catalog }

// maxUnlockedChecks is how often Access.Change checks a change without holding the catalog's mutex.
// If the permissions change after each of these checks, it checks the change once more under the
// mutex, so that a tenant cannot prevent a revocation by changing its rules all the time.
const maxUnlockedChecks = 3

// errCheckOutdated reports that permissions have changed since an accessCheck was made.
var errCheckOutdated = errors.New("permissions changed during the check")

// An accessCheck is the result of checking a change against snapshots of the access state.
type accessCheck struct {
	// target and callerTenant are the snapshots of the tenant to change and of the caller's tenant.
	target, callerTenant *rbac.Tenant
	alreadyApplied       bool
	err                  error
}

// Change changes a tenant's permissions, credentials or quota, if caller is authorized to
// make the change. It returns the revision of the change, or 0 if the tenant was already in the
// requested state. A rejected change yields an error that wraps an error of package rbac, or a
// *LimitError.
//
// The change is checked without a lock that other tenants need. A change that is rejected or has no
// effect therefore never waits for their commands. A revocation goes ahead of waiting commands.
func (a *Access) Change(
	ctx context.Context, caller rbac.Identity, tenant string, change rbac.Change,
) (revision uint64, err error) {
	// Only an operator can change a quota, and must be able to do so for a tenant that is at its rate.
	if change.Quota == nil && !caller.Root {
		sizeBytes := estimateAccessChangeBytes(&change)
		if err := a.catalog.Quotas.admitChange(ctx, tenant, sizeBytes, change.IsRevocation()); err != nil {
			return 0, err
		}
	}
	revision, err = a.change(ctx, caller, tenant, change)
	if errors.As(err, new(*LimitError)) {
		a.catalog.cfg.Tenants.Tenant(tenant).RecordHit(quota.AccessControl)
	}
	return revision, err
}

// change implements Change for a change that the tenant's rate has admitted.
func (a *Access) change(
	ctx context.Context, caller rbac.Identity, tenant string, change rbac.Change,
) (revision uint64, err error) {
	c := a.catalog
	if err := c.RequireQuorum(ctx); err != nil {
		return 0, err
	}
	c.stateMu.RLock()
	t, err := c.state.findTenant(tenant)
	c.stateMu.RUnlock()
	if err != nil {
		return 0, err
	}
	owner := fair.Owner{Name: caller.Tenant, Urgent: change.IsRevocation()}
	if caller.Root {
		owner.Name = ""
	}
	release, err := t.accessChangeTurns.Acquire(ctx, owner)
	if err != nil {
		return 0, err
	}
	defer release()
	ctx = context.WithValue(ctx, commandOwnerContextKey{}, owner)
	for attempt := 1; ; attempt++ {
		check := a.check(a.Tenant(tenant), a.Tenant(caller.Tenant), caller, &change)
		if check.alreadyApplied || check.err != nil {
			return 0, check.err
		}
		a.measureStates(t, &change)
		revision, err = c.execute(ctx, func() (*entry, error) {
			if _, err := c.state.findTenant(tenant); err != nil {
				return nil, err
			}
			target, callerTenant := c.state.tenantAccess(tenant), c.state.tenantAccess(caller.Tenant)
			if target.Revision != check.target.Revision || callerTenant.Revision != check.callerTenant.Revision {
				if attempt < maxUnlockedChecks {
					return nil, errCheckOutdated
				}
				check = a.check(target, callerTenant, caller, &change)
			}
			if check.alreadyApplied || check.err != nil {
				return nil, check.err
			}
			return &entry{Op: opChangeAccess, Tenant: tenant, AccessChange: new(target.CompleteChange(change))}, nil
		}, nil)
		if err != errCheckOutdated {
			return revision, err
		}
	}
}

// check authorizes and validates a change to target. It needs no lock.
func (a *Access) check(
	target, callerTenant *rbac.Tenant, caller rbac.Identity, change *rbac.Change,
) accessCheck {
	check := accessCheck{target: target, callerTenant: callerTenant}
	if caller.Revalidate != nil {
		check.err = caller.Revalidate(callerTenant)
	}
	if check.err != nil {
		return check
	}
	var nowUnix int64
	if now := a.catalog.cfg.Entropy.NowMicros; now != nil {
		nowUnix = now() / 1e6
	}
	check.alreadyApplied, check.err = target.CheckChange(callerTenant.Grants(caller), change, nowUnix)
	if check.err == nil && a.catalog.cfg.NeedsBackupKey {
		check.err = rejectFirstPassword(target, change)
	}
	return check
}

// Tenant returns an immutable snapshot of a tenant's access state, which is empty if the tenant does not exist. It may
// wait while an entry is applied in memory, but never waits for the disk.
func (a *Access) Tenant(tenant string) *rbac.Tenant {
	c := a.catalog
	c.stateMu.RLock()
	defer c.stateMu.RUnlock()
	return c.state.tenantAccess(tenant)
}

// View passes the result of Tenant to view. It has the signature that auth.NewSessions needs.
func (a *Access) View(tenant string, view func(*rbac.Tenant)) { view(a.Tenant(tenant)) }

// Issuers returns the token issuers (identity providers) of all tenants, in no particular order.
func (a *Access) Issuers() (all []rbac.Issuer) {
	c := a.catalog
	c.stateMu.RLock()
	defer c.stateMu.RUnlock()
	for _, t := range c.state.tenants.byName {
		if t.access == nil {
			continue
		}
		for url := range t.access.Issuers {
			issuer, _ := t.access.Issuer(url)
			all = append(all, issuer)
		}
	}
	return all
}

// Tenants returns immutable snapshots of the tenants that have access state, in no particular order.
func (a *Access) Tenants() (all []*rbac.Tenant) {
	c := a.catalog
	c.stateMu.RLock()
	defer c.stateMu.RUnlock()
	for _, t := range c.state.tenants.byName {
		if t.access != nil {
			all = append(all, t.access)
		}
	}
	return all
}

// IsConfigured reports whether access control was ever configured; see State.HasAccessControl.
func (a *Access) IsConfigured() bool {
	c := a.catalog
	c.stateMu.RLock()
	defer c.stateMu.RUnlock()
	return c.state.HasAccessControl()
}

// tenantAccess returns the access state of the named tenant, or an empty state if the tenant does
// not exist.
func (st *State) tenantAccess(tenant string) *rbac.Tenant {
	if t := st.tenants.byName[tenant]; t != nil {
		return t.accessOrEmpty()
	}
	return rbac.NewTenant(tenant)
}

// accessOrEmpty returns the tenant's access state, or a new empty state if it has none yet.
func (t *tenant) accessOrEmpty() *rbac.Tenant {
	if t.access == nil {
		return rbac.NewTenant(t.Name)
	}
	return t.access
}
