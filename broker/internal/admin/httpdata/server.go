package httpdata

import (
	"context"
	"fmt"

	"felix/broker/internal/admin/web"
	"felix/broker/internal/base/fair"
	"felix/broker/internal/base/quota"
	"felix/broker/internal/cache"
	"felix/broker/internal/service"
	"felix/broker/rest"
)

const (
	// maxConcurrentReads and maxConcurrentReadsPerTenant limit the scans and downloads that are reading
	// records, in total and per tenant. A slot is not held while the client reads the response.
	// Further requests wait for up to web.SlotTimeout.
	maxConcurrentReads          = 8
	maxConcurrentReadsPerTenant = 2
	// maxPayloadResponsesPerTenant limits the responses with complete payloads that one tenant is
	// building or reading. Its requests then wait for each other instead of evicting each other.
	maxPayloadResponsesPerTenant = 2
)

// A Server has the handlers. It is safe for concurrent use.
type Server struct {
	// Reads is shared with the other handlers that read records.
	Reads *ReadLimiter

	service      *service.Service
	payloadSlots *fair.Semaphore // see maxPayloadResponsesPerTenant
}

// NewServer returns handlers that pass their requests to s.
func NewServer(s *service.Service) *Server {
	return &Server{
		Reads: newReadLimiter(), service: s,
		payloadSlots: fair.NewSemaphore(fair.Limits{SlotsPerOwner: maxPayloadResponsesPerTenant}),
	}
}

// Bindings joins the operations on records, jobs and cache entries to their handlers.
func (s *Server) Bindings() []web.Binding {
	return []web.Binding{
		web.Bind(rest.ListRecords, web.WithEvents(liveTailInterval, s.listRecords)),
		web.Bind(rest.PublishRecord, s.publishRecord),
		web.Bind(rest.GetPayload, s.WithPayloadSlot(s.getPayload)),
		web.Bind(rest.ClaimJobs, s.claimJobs),
		web.Bind(rest.AckJob, s.ackJob),
		web.Bind(rest.NackJob, s.nackJob),
		web.Bind(rest.ExtendLease, s.extendLease),
		web.Bind(rest.GetValue, s.withEntry(cache.GetValue, (*entryHandler).getValue)),
		web.Bind(rest.PutValue, s.withEntry(cache.PutValue, (*entryHandler).putValue)),
		web.Bind(rest.DeleteValue, s.withEntry(cache.DeleteValue, (*entryHandler).change)),
		web.Bind(rest.GetCounter, s.withEntry(cache.GetCounter, (*entryHandler).serveCounter)),
		web.Bind(rest.AddToCounter, s.withEntry(cache.AddCounter, (*entryHandler).addToCounter)),
		web.Bind(rest.DeleteCounter, s.withEntry(cache.DeleteCounter, (*entryHandler).change)),
	}
}

// WithPayloadSlot wraps a handler that writes a response which can contain a record of the largest size. The
// request waits for a slot of its tenant, and holds that slot until the client has read the response.
func (s *Server) WithPayloadSlot[B, R any](handle web.Handler[B, R]) web.Handler[B, R] {
	return func(r *web.Request, body B) (response R, _ error) {
		release, err := web.AcquireSlot(r.Context(), s.payloadSlots, r.PathValue("tenant"), web.SlotTimeout)
		if err != nil {
			s.service.Tenants().Tenant(r.PathValue("tenant")).RecordHit(quota.HTTPReads)
			return response, fmt.Errorf("other clients of the tenant are reading payloads: %w", web.ErrBusy)
		}
		defer release()
		return handle(r, body)
	}
}

// A ReadLimiter limits concurrent record reads, in total and per tenant. Tenants take turns.
type ReadLimiter struct{ slots *fair.Semaphore }

func newReadLimiter() *ReadLimiter {
	return &ReadLimiter{fair.NewSemaphore(
		fair.Limits{Slots: maxConcurrentReads, SlotsPerOwner: maxConcurrentReadsPerTenant})}
}

// Run waits for a slot and then calls read. Both together may take web.SlotTimeout. The error wraps web.ErrBusy if
// no slot becomes free.
func (rs *ReadLimiter) Run(r *web.Request, read func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(r.Context(), web.SlotTimeout)
	defer cancel()
	release, err := rs.slots.Acquire(ctx, fair.Owner{Name: r.PathValue("tenant")})
	if err != nil {
		return fmt.Errorf("other requests are reading records: %w", web.ErrBusy)
	}
	defer release()
	return read(ctx)
}
