package catalog

import (
	"context"
	"maps"
	"slices"

	"felix/broker/rbac"
)

// ChangeAccess changes who may do what in a tenant, or its quota, when by may do so. revision is 0 when all is as
// asked. Errors wrap those of package rights, or are a *LimitError.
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
		done, err := t.accessOrEmpty().Check(c.state.tenantAccess(caller.Tenant).Grants(caller), &change)
		if done || err != nil {
			return nil, err
		}
		return &entry{Op: opAccess, Tenant: tenant, AccessChange: &change}, nil
	}, nil)
}

// ViewAccess has look read who may do what in a tenant; one that is not there has nothing. look must neither block nor
// keep what it sees. It waits for a change that is being applied, not for the journal's disk.
func (c *Catalog) ViewAccess(tenant string, observe func(*rbac.Tenant)) {
	c.stateMu.RLock()
	defer c.stateMu.RUnlock()
	observe(c.state.tenantAccess(tenant))
}

// Issuers returns those of all tenants.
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

// Secured is as State.Secured.
func (c *Catalog) Secured() bool {
	c.stateMu.RLock()
	defer c.stateMu.RUnlock()
	return c.state.Secured()
}

func (st *State) tenantAccess(tenant string) *rbac.Tenant {
	if t := st.tenants.byName[tenant]; t != nil {
		return t.accessOrEmpty()
	}
	return rbac.NewTenant(tenant)
}

func (t *tenant) accessOrEmpty() *rbac.Tenant {
	if t.access == nil {
		return rbac.NewTenant(t.Name)
	}
	return t.access
}
