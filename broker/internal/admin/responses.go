package admin

import (
	"context"
	"fmt"
	"sync"
	"time"

	"felix/broker/internal/admin/web"
	"felix/broker/internal/base/fair"
	"felix/broker/internal/base/quota"
)

// This file limits the GET requests of a tenant, and ends the responses whose caller has lost its permission.

const (
	// maxConcurrentGetsPerTenant limits the GET requests for which one tenant's responses are being
	// built. A slot is released when the response starts. Further requests wait for up to
	// web.SlotTimeout. Operators are exempt.
	maxConcurrentGetsPerTenant = 4
	// reauthorizeInterval is the time between the permission checks of a running response.
	reauthorizeInterval = 500 * time.Millisecond
)

// withResponseGuard wraps the handler of an authorized GET request. The request waits for a slot of
// its tenant. While its response runs, which for a backup, a profile or a download can be long, the
// caller is authorized again every reauthorizeInterval.
func (s *Server) withResponseGuard(serve serveFunc) serveFunc {
	return func(r *web.Request) error {
		guard, caller, need := r.Writer, r.Caller, r.Route.Needs
		guard.Owner = caller.Owner()
		if guard.Owner != web.OperatorOwner {
			if s.getSlots.WaiterCount(fair.Owner{Name: guard.Owner}) >= 2*maxConcurrentGetsPerTenant {
				s.config.Service.Tenants().Tenant(guard.Owner).RecordHit(quota.HTTPReads)
			}
			release, err := web.AcquireSlot(r.Context(), s.getSlots, guard.Owner, web.SlotTimeout)
			if err != nil {
				return fmt.Errorf("%d other requests of the tenant are running: %w",
					maxConcurrentGetsPerTenant, web.ErrBusy)
			}
			guard.EndBuilding = sync.OnceFunc(release)
			defer guard.EndBuilding()
			// The permission may have been revoked during the wait.
			if err := s.authorize(r); err != nil {
				return err
			}
		}
		session := caller.Session
		if session == nil { // the Unix socket
			return serve(r)
		}
		ctx, cancel := context.WithCancel(r.Context())
		defer cancel()
		object := need.ResolveObject(r.PathValue)
		watcher := time.AfterFunc(reauthorizeInterval, func() {
			ticks := time.Tick(reauthorizeInterval)
			for ctx.Err() == nil {
				grants, err := s.config.Sessions.Recheck(session, s.config.Now())
				if ctx.Err() == nil && (err != nil || grants.Authorize(need, object) != nil) {
					guard.Revoke()
					cancel()
				}
				select {
				case <-ticks:
				case <-ctx.Done():
				}
			}
		})
		defer watcher.Stop()
		return serve(r.WithContext(ctx))
	}
}
