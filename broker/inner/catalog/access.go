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
	ctx context.Context, by rbac.Identity, tenant string, change rbac.Change,
) (revision uint64, err error) {
	return c.do(ctx, func() (*entry, error) {
		t, err := c.state.findTenant(tenant)
		if err == nil && by.Revalidate != nil {
			err = by.Revalidate(c.state.accessOf(by.Tenant))
		}
		if err != nil {
			return nil, err
		}
		done, err := t.rights().Check(c.state.accessOf(by.Tenant).Grants(by), &change)
		if done || err != nil {
			return nil, err
		}
		return &entry{Op: opAccess, Tenant: tenant, Change: &change}, nil
	}, nil)
}

// ViewAccess has look read who may do what in a tenant; one that is not there has nothing. look must neither block nor
// keep what it sees. It waits for a change that is being applied, not for the journal's disk.
func (c *Catalog) ViewAccess(tenant string, look func(*rbac.Tenant)) {
	c.tenants.RLock()
	defer c.tenants.RUnlock()
	look(c.state.accessOf(tenant))
}

// Issuers returns those of all tenants.
func (c *Catalog) Issuers() (all []rbac.Issuer) {
	c.tenants.RLock()
	defer c.tenants.RUnlock()
	for _, t := range c.state.tenants.byName {
		if t.access != nil {
			all = slices.AppendSeq(all, maps.Values(t.access.Issuers))
		}
	}
	return all
}

// Secured is as State.Secured.
func (c *Catalog) Secured() bool {
	c.tenants.RLock()
	defer c.tenants.RUnlock()
	return c.state.Secured()
}

func (st *State) accessOf(tenant string) *rbac.Tenant {
	if t := st.tenants.byName[tenant]; t != nil {
		return t.rights()
	}
	return rbac.NewTenant(tenant)
}

func (t *tenant) rights() *rbac.Tenant {
	if t.access == nil {
		return rbac.NewTenant(t.Name)
	}
	return t.access
}
