package httpdata

import (
	"context"
	"errors"
	"net/http/httptest"
	"testing"
	"testing/synctest"

	"felix/broker/internal/admin/web"
)

func TestOneTenantCannotTakeAllReadSlots(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		rs := newReadLimiter()
		read := func(tenant string, work func()) error {
			r := httptest.NewRequest("GET", "/", nil)
			r.SetPathValue("tenant", tenant)
			return rs.Run(&web.Request{Request: r}, func(context.Context) error { work(); return nil })
		}
		for range maxConcurrentReads {
			go read("greedy", func() { <-t.Context().Done() })
		}
		synctest.Wait()
		if other, own := read("other", func() {}), read("greedy", func() {}); other != nil ||
			!errors.Is(own, web.ErrBusy) {
			t.Errorf("another tenant: %v; the same: %v", other, own)
		}
	})
}
