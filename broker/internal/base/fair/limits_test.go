package fair

import (
	"context"
	"testing"
	"testing/synctest"
	"time"
)

func TestSlotsPerOwnerLimitEachTenantSeparately(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := NewSemaphore(Limits{SlotsPerOwner: 2})
		expectEntry := func(tenant string, want bool) (release func()) {
			t.Helper()
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			defer cancel()
			release, err := s.Acquire(ctx, Owner{Name: tenant})
			if (err == nil) != want {
				t.Fatalf("tenant %s got the error %v, want entry: %v", tenant, err, want)
			}
			return release
		}
		releaseFirst := expectEntry("a", true)
		releaseSecond := expectEntry("a", true)
		expectEntry("a", false)
		releaseOther := expectEntry("b", true)
		releaseFirst()
		releaseThird := expectEntry("a", true)
		releaseSecond()
		releaseThird()
		releaseOther()
		if len(s.owners) > 0 {
			t.Errorf("the semaphore still remembers %d tenants", len(s.owners))
		}
	})
}
