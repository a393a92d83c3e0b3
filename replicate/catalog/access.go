package catalog

import (
	"context"

	"felix/replicate/rights"
)

// A Cause is who has asked for a change, kept in its entry.
type Cause struct {
	Principal string
	From      string `json:",omitempty"` // address
	At        int64  // Unix seconds
}

type causeKey struct{}

// WithCause returns a context whose commands are kept with their cause.
func WithCause(ctx context.Context, c Cause) context.Context {
	return context.WithValue(ctx, causeKey{}, &c)
}

// ChangeAccess changes who may do what in a tenant, or its quota, when by may do so. revision is 0 when all is as asked.
// Errors wrap those of package rights, or are a *LimitError.
func (c *Catalog) ChangeAccess(
	ctx context.Context, by rights.Identity, tenant string, change rights.Change,
) (revision uint64, err error) {
	return c.do(ctx, func() (*entry, error) {
		t, err := c.state.findTenant(tenant)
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
func (c *Catalog) ViewAccess(tenant string, look func(*rights.Tenant)) {
	c.tenants.RLock()
	defer c.tenants.RUnlock()
	look(c.state.accessOf(tenant))
}

// Secured is as State.Secured.
func (c *Catalog) Secured() bool {
	c.tenants.RLock()
	defer c.tenants.RUnlock()
	return c.state.Secured()
}

func (st *State) accessOf(tenant string) *rights.Tenant {
	if t := st.tenants.byName[tenant]; t != nil {
		return t.rights()
	}
	return rights.NewTenant(tenant)
}

func (t *tenant) rights() *rights.Tenant {
	if t.access == nil {
		return rights.NewTenant(t.Name)
	}
	return t.access
}
