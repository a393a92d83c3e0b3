package flx

import (
	"context"
	"fmt"

	"felix/broker/inner/shard"
	"felix/netio/flow"
	"felix/netio/wire"
)

// This file holds records that come and go by the admin listener to the quotas of those on the wire. The caller has
// checked the rights.

// A RefusedError is a refusal as a client on the wire would get it.
type RefusedError struct {
	Code    wire.Code
	Quota   bool // the tenant's quota is the reason
	Message string
}

func (e *RefusedError) Error() string { return e.Message }

func (r *refusal) asError() error {
	if r == nil {
		return nil
	}
	return &RefusedError{r.code, r.reason == wire.ReasonTenantQuota, r.message}
}

// Publish appends a to a.Shard, at whichever broker serves that, and waits for the ack. After an error that is no
// *RefusedError the shard may still own a, and append it.
func (s *Server) Publish(ctx context.Context, a *shard.Append) error {
	t := s.enter(a.Shard.Stream().Config.Tenant)
	defer s.accounts.leave(t)
	var refused *refusal
	switch most := s.limits.Load().FrameBytes; {
	case len(a.Records) > most:
		refused = refusef(wire.CodeInvalidRequest, "the record has %d bytes, and max_frame_bytes is %d; send a smaller one",
			len(a.Records), most)
	case len(a.Publisher) > wire.MaxPublisherBytes:
		refused = refusef(wire.CodeInvalidRequest, "the principal is %q; that of a publisher may have %d bytes",
			brief(a.Publisher), wire.MaxPublisherBytes)
	case t.full.Load():
		refused = t.noRoom(a.Shard.Stream())
	}
	if refused == nil {
		refused = t.overQuota(len(a.Records), a.Count)
	}
	if refused != nil {
		return refused.asError()
	}
	done, err := a.Shard.AppendOffCore(a)
	if err != nil {
		return err
	}
	select {
	case <-done:
		return (&publish{Append: *a}).outcome(0).asError()
	case <-ctx.Done():
		return ctx.Err()
	}
}

// ChargeRead takes bytes out of what a tenant may be sent. The error is a *RefusedError.
func (s *Server) ChargeRead(tenant string, bytes int) error {
	t := s.enter(tenant)
	defer s.accounts.leave(t)
	if q := t.reads.Load(); q != nil && bytes > 0 && q.Try(flow.Volume{Bytes: int64(bytes)}) > 0 {
		t.counts.quotaOther.Add(1)
		return &RefusedError{wire.CodeOverloaded, true, fmt.Sprintf(
			"tenant %q has been sent the %d bytes per second of its quota; try again later", tenant, q.PerSecond().Bytes)}
	}
	return nil
}
