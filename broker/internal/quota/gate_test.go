package quota

import (
	"context"
	"testing"
	"testing/synctest"
	"time"
)

func TestGateLimitsEachTenantSeparately(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		gate := NewGate(2)
		expectEntry := func(tenant string, want bool) {
			t.Helper()
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			defer cancel()
			if err := gate.Enter(ctx, tenant); (err == nil) != want {
				t.Fatalf("tenant %s got the error %v, want entry: %v", tenant, err, want)
			}
		}
		expectEntry("a", true)
		expectEntry("a", true)
		expectEntry("a", false)
		expectEntry("b", true)
		gate.Leave("a")
		expectEntry("a", true)
		for _, tenant := range []string{"a", "a", "b"} {
			gate.Leave(tenant)
		}
		if len(gate.tenants) > 0 {
			t.Errorf("the gate still remembers %d tenants", len(gate.tenants))
		}
	})
}
