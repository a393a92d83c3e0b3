package restore

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"felix/broker/internal/objstore"
	"felix/broker/internal/objstore/storetest"
)

func TestFirstRequestWaitsOnlyForAProxy(t *testing.T) {
	for cause, want := range map[error]error{
		objstore.ErrForeignResponse: nil, storetest.ErrInjected: storetest.ErrInjected,
	} {
		synctest.Test(t, func(t *testing.T) {
			store, start := storetest.Wrap(storetest.NewMemory(time.Now)), time.Now()
			store.Intercept(func(context.Context, storetest.Op, string) error {
				if time.Since(start) < 4*time.Second {
					return cause
				}
				return nil
			})
			if _, _, err := ListAllPoints(t.Context(), store); !errors.Is(err, want) {
				t.Errorf("after %q, the error is %v", cause, err)
			}
		})
	}
}
