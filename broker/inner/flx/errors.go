package flx

import (
	"errors"
	"fmt"
	"time"

	"felix/broker/inner/catalog"
	"felix/broker/inner/service"
	"felix/broker/inner/shard"
	"felix/netio/wire"
)

// A refusal is why a publish is not appended, or another request not served.
type refusal struct {
	code    wire.Code
	retry   wire.Retry // what the client may do; 0 means what goes with the code
	message string
	reason  string // detail of the code; empty when there is none
	// retryAfterMillis is a detail, too: the least wait before another try; 0 when there is none.
	retryAfterMillis uint64
	// producer is the reason of a publish_refused, for idempotent producers; Kind 0 when it is none.
	producer wire.RefusalReason
	moved    *shard.Shard // of not_leader
}

// refusef returns a refusal with a message and what goes with its code.
func refusef(code wire.Code, format string, args ...any) *refusal {
	return &refusal{code: code, message: fmt.Sprintf(format, args...)}
}

// outOfOrder refuses a batch of an idempotent producer for its sequence.
func outOfOrder(why wire.RefusalReason, format string, args ...any) *refusal {
	return &refusal{producer: why, message: fmt.Sprintf(format, args...)}
}

func (r *refusal) class() wire.Retry {
	if r.retry == 0 {
		return r.code.DefaultRetry()
	}
	return r.retry
}

// denies reports that the request was not judged by what it asks for, but by who asks.
func (r *refusal) denies() bool {
	return r.code == wire.CodeForbidden || r.code == wire.CodeRevoked || r.code == wire.CodeDraining
}

// Error makes a refusal an error, so that it can be the cause with which a context ends.
func (r *refusal) Error() string { return r.message }

func (r *refusal) hasDetail() bool { return r.reason != "" || r.retryAfterMillis != 0 }

func invalid(format string, args ...any) *refusal {
	return &refusal{code: wire.CodeInvalidRequest, message: fmt.Sprintf(format, args...)}
}

// kindCodes maps each kind of service error to its FLX1 code, retry class and reason.
var kindCodes = [service.NumKinds]refusal{
	service.KindInvalid:         {code: wire.CodeInvalidRequest},
	service.KindUnauthenticated: {code: wire.CodeUnauthenticated},
	service.KindForbidden:       {code: wire.CodeForbidden},
	service.KindRevoked:         {code: wire.CodeRevoked},
	service.KindSessionExpired:  {code: wire.CodeDraining},
	service.KindNotFound:        {code: wire.CodeNotFound},
	service.KindGroupDeleted:    {code: wire.CodeNotFound, retry: wire.RetryFatal, reason: wire.ReasonGroupDeleted},
	service.KindLimitExceeded:   {code: wire.CodeLimitExceeded},
	service.KindOverloaded:      {code: wire.CodeOverloaded},
	service.KindQueueFull:       {code: wire.CodeOverloaded, reason: wire.ReasonPublishQueueFull},
	service.KindQuotaExceeded:   {code: wire.CodeOverloaded, reason: wire.ReasonTenantQuota},
	service.KindStorageFailed:   {code: wire.CodeStorage, retry: wire.RetryRetry},
	service.KindOutcomeUnknown:  {code: wire.CodeStorage, retry: wire.RetryOutcomeUnknown},
	service.KindDataLost:        {code: wire.CodeStorage, retry: wire.RetryFatal},
	service.KindNotLeader:       {code: wire.CodeNotLeader},
	service.KindNoLeader:        {code: wire.CodeShardUnavailable, reason: wire.ReasonOwnerUnavailable},
	service.KindLeaderLost:      {code: wire.CodeLeadershipLost},
	service.KindTimeout:         {code: wire.CodeUnacknowledged},
	service.KindNotDelivered:    {code: wire.CodeStaleClaim},
	service.KindStaleDelivery:   {code: wire.CodeStaleClaim, retry: wire.RetryFatal},
	service.KindInternal:        {code: wire.CodeInternal, retry: wire.RetryOutcomeUnknown},
}

// refusalFor converts an error of package service or catalog for the client. It returns nil for nil.
func refusalFor(err error) *refusal {
	if err == nil {
		return nil
	}
	e, ok := errors.AsType[*service.Error](err)
	if !ok {
		return catalogRefusal(err)
	}
	r := kindCodes[e.Kind]
	r.message, r.moved = e.Message, e.Shard
	// Rounded up, so that a client that waits this long does not retry too early.
	r.retryAfterMillis = uint64((e.RetryAfter + time.Millisecond - 1) / time.Millisecond)
	return &r
}

// logRefusal converts a failure that any request to s can have; see service.ShardError.
func logRefusal(o shard.Outcome, s *shard.Shard) *refusal {
	return refusalFor(service.ShardError(o, s))
}

// groupRefusal converts the outcome of a group request. It returns nil if the request succeeded.
func groupRefusal(s *shard.Shard, r *shard.GroupRequest) *refusal {
	return refusalFor(service.GroupError(s, r))
}

// notFound reports a missing object; noun is "stream" or "cache".
func notFound(noun, tenant, namespace, name string) *refusal {
	return refusalFor(service.NotFound(noun, tenant, namespace, name))
}

// catalogRefusal converts an error of package catalog for the client.
func catalogRefusal(err error) *refusal {
	var limit *catalog.LimitError
	switch {
	case errors.As(err, &limit):
		return &refusal{code: wire.CodeLimitExceeded, message: err.Error()}
	case errors.Is(err, catalog.ErrNotFound):
		return &refusal{code: wire.CodeNotFound, message: err.Error()}
	case errors.Is(err, catalog.ErrInvalid), errors.As(err, new(*catalog.ConflictError)):
		return &refusal{code: wire.CodeInvalidRequest, message: err.Error()}
	case errors.Is(err, catalog.ErrNoQuorum):
		return &refusal{code: wire.CodeShardUnavailable, reason: wire.ReasonNotAssigned, message: err.Error()}
	case errors.Is(err, catalog.ErrJournal):
		// The stream may be there after a restart; the request that would have made it has done nothing.
		return &refusal{code: wire.CodeStorage, retry: wire.RetryRetry, message: err.Error()}
	}
	return &refusal{code: wire.CodeInternal, retry: wire.RetryRetry, message: err.Error()}
}

// refusalMessage is the answer that refuses a request with an id: a redirect where the client
// follows one, else an error.
func (st *clientStream) refusalMessage(r *refusal, id uint64) wire.Message {
	shared := st.features.Has(wire.FeatureSharedStream)
	if r.moved != nil {
		if owner, _ := st.conn.server.leaderOf(r.moved); owner.NodeID != "" {
			if st.features.Has(wire.FeatureRedirect) && !shared {
				return (*wire.NotLeader)(&owner)
			}
			r = refusef(r.code, "%s: %s at %s", r.message, owner.NodeID, owner.Addr)
		}
	}
	e := st.errorFor(r)
	e.RequestID, e.HasRequestID = id, id > 0 && shared
	return e
}

// errorFor is the JSON error for the stream's client, without the parts it did not offer to read.
func (st *clientStream) errorFor(r *refusal) *wire.Error {
	hasCode := st.features.Has(wire.FeatureErrorCodes)
	return &wire.Error{
		Message: r.message, Code: r.code, Retry: r.class(), HasCode: hasCode,
		Reason: r.reason, RetryAfterMillis: r.retryAfterMillis, HasDetail: hasCode && r.hasDetail(),
	}
}
