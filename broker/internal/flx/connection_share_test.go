package flx

import (
	"testing"

	"felix/broker/internal/base/quota"
	"felix/broker/rbac"
	"felix/netio/wire"
)

func TestQUICConnectionCountsForEveryTenant(t *testing.T) {
	f := startServer(t, fixtureOptions{})
	f.createStream("updates", 1, 0)
	f.setQuota(rbac.Quota{Connections: 1})
	f.connect().openAuthenticated()
	p := f.connect()
	k, other := p.open(), authMessage()
	other.TenantID = "t2"
	k.send(other)
	k.readMessage()
	k = p.open()
	k.send(authMessage())
	k.wantError(wire.CodeOverloaded)
}

func TestTenantsShareTheConnectionLimits(t *testing.T) {
	for name, limits := range map[string][2]int{"total": {4, -1}, "per address": {-1, 4}} {
		t.Run(name, func(t *testing.T) {
			f := startServer(t, fixtureOptions{change: func(c *testConfig) {
				c.Limits.Connections, c.Limits.ConnectionsPerIP = limits[0], limits[1]
			}})
			f.service.Tenants().SetShared(true)
			f.connect().openAuthenticated()
			f.connect().openAuthenticated()
			k := f.connect().open()
			k.send(authMessage())
			k.wantError(wire.CodeOverloaded)
			if hits := f.service.Tenants().Tenant("t1").Hits(quota.Connections); hits != 1 {
				t.Errorf("%d hits, want 1", hits)
			}
			k, other := f.connect().open(), authMessage()
			other.TenantID = "t2"
			k.send(other)
			if e, rejected := k.readMessage().(*wire.Error); rejected {
				t.Errorf("another tenant: %+v", e)
			}
		})
	}
}
