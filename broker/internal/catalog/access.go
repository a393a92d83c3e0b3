package catalog

import (
	"context"
	"maps"
	"slices"

	"felix/broker/rbac"
)

// ChangeAccess changes a tenant's permissions, credentials or quota, if caller is authorized to
// make the change. It returns the revision of the change, or 0 if the tenant was already in the
// requested state. A rejected change yields an error that wraps an error of package rbac, or a
// *LimitError.
func (c *Catalog) ChangeAccess(
	ctx context.Context, caller rbac.Identity, tenant string, change rbac.Change,
) (revision uint64, err error) {
	return c.execute(ctx, func() (*entry, error) {
		t, err := c.state.findTenant(tenant)
		if err == nil && caller.Revalidate != nil {
			err = caller.Revalidate(c.state.tenantAccess(caller.Tenant))
		}
		if err != nil {
			return nil, err
		}
		done, err := t.accessOrEmpty().CheckChange(c.state.tenantAccess(caller.Tenant).Grants(caller), &change)
		if done || err != nil {
			return nil, err
		}
		return &entry{Op: opChangeAccess, Tenant: tenant, AccessChange: &change}, nil
	}, nil)
}

// ViewAccess calls view with a tenant's access state, which is empty if the tenant does not
// exist. view must not block, and must not modify or retain its argument. ViewAccess may wait
// while an entry is applied in memory, but never waits for the disk.
func (c *Catalog) ViewAccess(tenant string, view func(*rbac.Tenant)) {
	c.stateMu.RLock()
	defer c.stateMu.RUnlock()
	view(c.state.tenantAccess(tenant))
}

// Issuers returns the token issuers (identity providers) of all tenants, in no particular order.
func (c *Catalog) Issuers() (all []rbac.Issuer) {
	c.stateMu.RLock()
	defer c.stateMu.RUnlock()
	for _, t := range c.state.tenants.byName {
		if t.access != nil {
			all = slices.AppendSeq(all, maps.Values(t.access.Issuers))
		}
	}
	return all
}

// HasAccessControl reports whether access control was ever configured; see State.HasAccessControl.
func (c *Catalog) HasAccessControl() bool {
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
