package quota

import (
	"context"
	"sync"
)

// A Gate limits the goroutines of each tenant that do some expensive work at the same time. The cost that a tenant
// imposes on the others then does not grow with the number of its connections. A Gate is safe for concurrent use.
type Gate struct {
	capacity int

	mu      sync.Mutex
	tenants map[string]*tenantGate // the tenants that have entered or wait; guarded by mu
}

type tenantGate struct {
	places chan struct{} // a semaphore
	users  int           // goroutines that have entered or wait; guarded by Gate.mu
}

// NewGate returns a gate that admits capacity goroutines of each tenant.
func NewGate(capacity int) *Gate {
	return &Gate{capacity: capacity, tenants: make(map[string]*tenantGate)}
}

// Enter blocks until the tenant has a free place, in arrival order. The caller must then call Leave. If ctx ends
// first, Enter returns its error.
func (g *Gate) Enter(ctx context.Context, tenant string) error {
	t := g.addUsers(tenant, 1)
	select {
	case t.places <- struct{}{}:
		return nil
	case <-ctx.Done():
		g.addUsers(tenant, -1)
		return ctx.Err()
	}
}

// Leave frees the place that Enter has taken.
func (g *Gate) Leave(tenant string) { <-g.addUsers(tenant, -1).places }

func (g *Gate) addUsers(tenant string, delta int) *tenantGate {
	g.mu.Lock()
	defer g.mu.Unlock()
	t := g.tenants[tenant]
	if t == nil {
		t = &tenantGate{places: make(chan struct{}, g.capacity)}
		g.tenants[tenant] = t
	}
	t.users += delta
	if t.users == 0 {
		delete(g.tenants, tenant)
	}
	return t
}
