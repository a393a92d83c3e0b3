package flx

import (
	"errors"
	"fmt"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
	"felix/broker/internal/queue"
	"felix/broker/internal/service"
	"felix/broker/internal/shard"
	"felix/core/compat"
	"felix/netio/wire"
)

// A rejection is an FLX1 error before it is encoded for a particular client. Functions return a nil
// *rejection on success.
type rejection struct {
	code          wire.Code
	retryOverride wire.Retry // 0 selects the default retry class of code
	message       string
	reason        string // machine-readable detail; may be empty
	// retryAfterMillis is the minimum wait before a retry, or 0 if there is none.
	retryAfterMillis uint64
	// publishRefusalReason makes the response a publish_refused message if its Kind is not 0.
	publishRefusalReason wire.RefusalReason
	movedShard           *shard.Shard // for not_leader, the shard whose leader the response names
}

// rejectf returns a rejection with a formatted message and the default retry class of code.
func rejectf(code wire.Code, format string, args ...any) *rejection {
	return &rejection{code: code, message: fmt.Sprintf(format, args...)}
}

// producerRejection returns a rejection that is sent as publish_refused, for a wrong sequence
// number or expected offset.
func producerRejection(cause wire.RefusalReason, format string, args ...any) *rejection {
	return &rejection{publishRefusalReason: cause, message: fmt.Sprintf(format, args...)}
}

func (r *rejection) retryClass() wire.Retry {
	if r.retryOverride == 0 {
		return r.code.DefaultRetry()
	}
	return r.retryOverride
}

// isAccessDenied reports whether the cause is the client's permissions or session, rather than the
// content of the request.
func (r *rejection) isAccessDenied() bool {
	return r.code == wire.CodeForbidden || r.code == wire.CodeRevoked || r.code == wire.CodeDraining
}

// Error implements error, so that a rejection can be the cause of a context's cancellation.
func (r *rejection) Error() string { return r.message }

func (r *rejection) hasDetail() bool { return r.reason != "" || r.retryAfterMillis != 0 }

func invalidRequest(format string, args ...any) *rejection {
	return &rejection{code: wire.CodeInvalidRequest, message: fmt.Sprintf(format, args...)}
}

// rejectionByKind maps each kind of service error to its FLX1 code, retry class and reason.
var rejectionByKind = [service.NumErrorKinds]rejection{
	service.KindInvalid:         {code: wire.CodeInvalidRequest},
	service.KindUnauthenticated: {code: wire.CodeUnauthenticated},
	service.KindForbidden:       {code: wire.CodeForbidden},
	service.KindRevoked:         {code: wire.CodeRevoked},
	service.KindSessionExpired:  {code: wire.CodeDraining},
	service.KindNotFound:        {code: wire.CodeNotFound},
	service.KindGroupDeleted:    {code: wire.CodeNotFound, retryOverride: wire.RetryFatal, reason: wire.ReasonGroupDeleted},
	service.KindLimitExceeded:   {code: wire.CodeLimitExceeded},
	service.KindOverloaded:      {code: wire.CodeOverloaded},
	service.KindQueueFull:       {code: wire.CodeOverloaded, reason: wire.ReasonPublishQueueFull},
	service.KindQuotaExceeded:   {code: wire.CodeOverloaded, reason: wire.ReasonTenantQuota},
	service.KindStorageFailed:   {code: wire.CodeStorage, retryOverride: wire.RetryRetry},
	service.KindOutcomeUnknown:  {code: wire.CodeStorage, retryOverride: wire.RetryOutcomeUnknown},
	service.KindDataLost:        {code: wire.CodeStorage, retryOverride: wire.RetryFatal},
	service.KindNotLeader:       {code: wire.CodeNotLeader},
	service.KindNoLeader:        {code: wire.CodeShardUnavailable, reason: wire.ReasonOwnerUnavailable},
	service.KindLeaderLost:      {code: wire.CodeLeadershipLost},
	service.KindTimeout:         {code: wire.CodeUnacknowledged},
	service.KindNotDelivered:    {code: wire.CodeStaleClaim},
	service.KindStaleDelivery:   {code: wire.CodeStaleClaim, retryOverride: wire.RetryFatal},
	service.KindInternal:        {code: wire.CodeInternal, retryOverride: wire.RetryOutcomeUnknown},
}

// rejectionFor converts an error of package service or catalog for the client. It returns nil for nil.
func rejectionFor(err error) *rejection {
	if err == nil {
		return nil
	}
	e, ok := errors.AsType[*service.Error](err)
	if !ok {
		return catalogRejection(err)
	}
	r := rejectionByKind[e.Kind]
	r.message, r.movedShard = e.Message, e.Shard
	// Rounded up, so that a client that waits this long does not retry too early.
	r.retryAfterMillis = uint64((e.RetryAfter + time.Millisecond - 1) / time.Millisecond)
	return &r
}

// shardRejection converts a shard outcome that is not specific to one request type, such as a lost
// leadership, to a rejection. See service.ShardError.
func shardRejection(o model.Outcome, s *shard.Shard) *rejection {
	return rejectionFor(service.ShardError(o, s))
}

// groupRejection converts the outcome of a group request. It returns nil if the request succeeded.
func groupRejection(s *shard.Shard, r *queue.Header) *rejection {
	return rejectionFor(service.GroupError(s, r.Group, &r.Status))
}

// notFoundRejection reports a missing object; noun is "stream" or "cache".
func notFoundRejection(noun, tenant, namespace, name string) *rejection {
	return rejectionFor(service.NotFound(noun, tenant, namespace, name))
}

// catalogRejection converts an error of package catalog for the client.
func catalogRejection(err error) *rejection {
	var limit *catalog.LimitError
	switch {
	case errors.As(err, &limit):
		return &rejection{code: wire.CodeLimitExceeded, message: err.Error()}
	case errors.Is(err, catalog.ErrChangeRate):
		return &rejection{code: wire.CodeOverloaded, reason: wire.ReasonTenantQuota, message: err.Error()}
	case errors.Is(err, catalog.ErrNotFound):
		return &rejection{code: wire.CodeNotFound, message: err.Error()}
	case errors.Is(err, catalog.ErrInvalid), errors.As(err, new(*catalog.ConflictError)):
		return &rejection{code: wire.CodeInvalidRequest, message: err.Error()}
	case errors.As(err, new(*compat.FeatureError)):
		return &rejection{code: wire.CodeInvalidRequest, reason: wire.ReasonUpgradeRequired, message: err.Error()}
	case errors.Is(err, catalog.ErrNoQuorum):
		return &rejection{code: wire.CodeShardUnavailable, reason: wire.ReasonNotAssigned, message: err.Error()}
	case errors.Is(err, catalog.ErrJournalWrite):
		// The stream may exist after a restart, but the request that tried to create it had no
		// other effect.
		return &rejection{code: wire.CodeStorage, retryOverride: wire.RetryRetry, message: err.Error()}
	}
	return &rejection{code: wire.CodeInternal, retryOverride: wire.RetryRetry, message: err.Error()}
}

// rejectionMessage returns the response for the rejected request with the given ID. It is a
// redirect if the shard has another leader and the client can follow one, and otherwise an error.
func (st *clientStream) rejectionMessage(r *rejection, id uint64) wire.Message {
	shared := st.features.Has(wire.FeatureMultiplexedRequests)
	if r.movedShard != nil {
		if owner := st.conn.server.leaderOf(r.movedShard); owner.NodeID != "" {
			if st.features.Has(wire.FeatureRedirect) && !shared {
				return (*wire.NotLeader)(&owner)
			}
			r = rejectf(r.code, "%s: %s at %s", r.message, owner.NodeID, owner.Addr)
		}
	}
	e := st.toWireError(r)
	e.RequestID, e.HasRequestID = id, id > 0 && shared
	return e
}

// toWireError converts r to a JSON error. It omits the code and details if the client does not support
// them.
func (st *clientStream) toWireError(r *rejection) *wire.Error {
	hasCode := st.features.Has(wire.FeatureErrorCodes)
	return &wire.Error{
		Message: r.message, Code: r.code, Retry: r.retryClass(), HasCode: hasCode,
		Reason: r.reason, RetryAfterMillis: r.retryAfterMillis, HasDetail: hasCode && r.hasDetail(),
	}
}
