package client

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"time"

	"felix/netio/wire"
	"felix/wal/record"
)

// Sentinel errors for use with [errors.Is]. An [Error] matches them according to its code, reason
// and retry class.
var (
	// ErrNotFound means that the tenant, namespace, stream, cache or group does not exist. Nothing
	// was applied.
	ErrNotFound = errors.New("client: not found")
	// ErrOverloaded means that the broker rejected the request for lack of capacity. Nothing was
	// applied. Wait for at least Error.RetryAfter before retrying.
	ErrOverloaded = errors.New("client: broker is overloaded")
	// ErrUnauthenticated means that the token is missing, invalid or revoked.
	ErrUnauthenticated = errors.New("client: unauthenticated")
	// ErrForbidden means that the caller lacks the permission for the request.
	ErrForbidden = errors.New("client: forbidden")
	// ErrInvalid means that the request or one of its arguments is invalid. Nothing was applied.
	ErrInvalid = errors.New("client: invalid request")
	// ErrUnsupported means that the broker does not support this type of request. Nothing was
	// applied.
	ErrUnsupported = errors.New("client: not supported by the broker")
	// ErrUnavailable means that no broker was reachable, or that no broker currently serves the
	// shard. Nothing was applied.
	ErrUnavailable = errors.New("client: unavailable")
	// ErrNoServer means that Request failed because no client is running Serve for the stream.
	ErrNoServer = errors.New("client: no server")
	// ErrOutcomeUnknown means that the request may or may not have been applied. Either the
	// response was lost, or the broker itself could not determine the outcome. Such an error never
	// matches a sentinel that means that nothing was applied, even if a broker rejected a later attempt.
	ErrOutcomeUnknown = errors.New("client: outcome unknown")
	// ErrPartial means that a change to several shards or records succeeded for some of them and
	// failed for the rest. Such an error also matches ErrOutcomeUnknown.
	ErrPartial = errors.New("client: partly applied")
	// ErrStorage means that the broker's disk failed. For a publish, Error.Retry is
	// RetryOutcomeUnknown if the records may have been stored, and RetryRetry if they were not. For
	// a read, Error.Retry indicates whether a retry can succeed.
	ErrStorage = errors.New("client: the broker's disk failed")
	// ErrStaleClaim means that the consumer no longer holds the lease on a record, because the
	// record was redelivered or the leases of its group were revoked.
	ErrStaleClaim = errors.New("client: stale claim")
	// ErrClosed means that the client, publisher, subscription or consumer was closed.
	ErrClosed = errors.New("client: closed")
	// ErrGroupDeleted means that the consumer's group was deleted. The error also matches
	// ErrNotFound, unless its outcome is unknown. A new Group with the same name recreates the group,
	// starting at the oldest record.
	ErrGroupDeleted = errors.New("client: group deleted")
	// ErrStreamDeleted means that the subscribed or consumed stream or the watched cache was deleted.
	ErrStreamDeleted = errors.New("client: stream deleted")
	// ErrIncarnationChanged means that an offset belongs to an earlier Incarnation of the stream,
	// or that a watched cache was recreated with a different shard count. Nothing was applied.
	// Discard saved positions and start again.
	ErrIncarnationChanged = errors.New("client: incarnation changed")
)

// Code is the protocol error code with which a broker rejected a request. Its String method returns
// a name such as "not_found". Use [Retry], not the code, to decide whether to retry.
type Code = wire.Code

// Retry classifies a failure by whether the request was applied and whether it can be retried.
type Retry = wire.Retry

// The retry classes of an [Error].
const (
	RetryRetry          = wire.RetryRetry          // not applied; retry
	RetryAfter          = wire.RetryAfter          // not applied; retry after Error.RetryAfter
	RetryRedirect       = wire.RetryRedirect       // not applied; another broker serves the shard
	RetryOutcomeUnknown = wire.RetryOutcomeUnknown // may have been applied
	RetryFatal          = wire.RetryFatal          // not applied; a retry would fail too
)

// An Error describes a failed operation. Extract it with [errors.As], or compare it to the sentinel
// errors with [errors.Is]. The client does not modify an Error after returning it.
type Error struct {
	Op         string        // operation, such as "publish", "subscribe" or "connect"
	Stream     string        // stream or cache name; empty if the operation has none
	Code       Code          // 0 for client and network failures, and if the broker sent no code
	Retry      Retry         // whether the request was applied and can be retried
	Reason     string        // machine-readable detail of Code; usually empty
	RetryAfter time.Duration // minimum wait before a retry; 0 if the broker specified none
	Message    string        // human-readable description
	Err        error         // underlying cause; nil if the broker rejected the request
}

// Error returns the operation, the stream and the cause, followed by retry advice if there is any.
func (e *Error) Error() string {
	text := "client: " + e.Op
	if e.Stream != "" {
		text += fmt.Sprintf(" %q", e.Stream)
	}
	if e.Code != 0 {
		text += ": " + e.Code.String()
	}
	if e.Reason != "" {
		text += " (" + e.Reason + ")"
	}
	if e.Message != "" {
		text += ": " + e.Message
	}
	if e.Err != nil {
		text += ": " + e.Err.Error()
	}
	if e.Retry == RetryOutcomeUnknown && e.Reason != reasonPartial {
		text += "; it may have been applied or not"
	}
	if e.RetryAfter > 0 {
		text += fmt.Sprintf("; retry after %v", e.RetryAfter)
	}
	return text
}

// Unwrap returns the underlying cause, which may be nil. If the outcome of e is unknown, so is that of its cause.
func (e *Error) Unwrap() error {
	if e.Retry != RetryOutcomeUnknown {
		return e.Err
	}
	if cause, ok := e.Err.(*Error); ok {
		return cause.withUnknownOutcome()
	}
	if slices.Contains(notAppliedSentinels, e.Err) {
		return nil
	}
	return e.Err
}

// notAppliedSentinels lists the sentinel errors that mean that nothing was applied.
var notAppliedSentinels = []error{
	ErrNotFound, ErrOverloaded, ErrInvalid, ErrUnsupported, ErrUnavailable, ErrIncarnationChanged,
}

// sentinelByCode maps broker error codes to the sentinel errors that they match.
var sentinelByCode = map[Code]error{
	wire.CodeNotFound: ErrNotFound, wire.CodeOverloaded: ErrOverloaded, wire.CodeUnauthenticated: ErrUnauthenticated,
	wire.CodeRevoked: ErrUnauthenticated, wire.CodeForbidden: ErrForbidden, wire.CodeStorage: ErrStorage,
	wire.CodeInvalidRequest: ErrInvalid, wire.CodeStaleClaim: ErrStaleClaim,
}

// Is reports whether e matches target, a sentinel error of this package.
func (e *Error) Is(target error) bool {
	if e.Retry == RetryOutcomeUnknown && slices.Contains(notAppliedSentinels, target) {
		return false
	}
	switch target {
	case ErrOutcomeUnknown:
		return e.Retry == RetryOutcomeUnknown
	case ErrPartial:
		return e.Reason == reasonPartial
	case ErrIncarnationChanged:
		return e.Reason == wire.ReasonIncarnationMismatch
	case ErrGroupDeleted:
		return e.Reason == wire.ReasonGroupDeleted
	case ErrFenced:
		return e.Reason == wire.ReasonSubscriberFenced
	case ErrNoServer:
		return e.Reason == wire.ReasonNoServer
	case ErrUnavailable:
		switch e.Code {
		case 0:
			return e.Retry == RetryRetry
		case wire.CodeShardUnavailable, wire.CodeNotLeader, wire.CodeDraining:
			return true
		}
		return false
	}
	return target == sentinelByCode[e.Code]
}

// A GapError reports that a subscription missed the records [From, To) of a shard. The broker
// either dropped them because the subscriber was too slow, or had deleted them by the time the
// subscriber reconnected. In a compacted stream, it can also mean that tombstones have expired, so
// a table must be loaded again. The error is not fatal: the subscription continues at To. [Cache.Watch]
// uses the same type to report missed changes.
type GapError struct {
	Stream   string
	Shard    uint32
	From, To Offset

	op string // operation name for the message; empty means "subscribe"
}

// Error describes the missed range.
func (e *GapError) Error() string {
	if e.op == watchOp {
		return fmt.Sprintf("client: %s %q: shard %d: changes before version %d may have been missed; "+
			"the current values follow", e.op, e.Stream, e.Shard, e.To)
	}
	if e.LostLog() {
		return fmt.Sprintf("client: %s %q: shard %d: the broker lost the shard's log, including all records from offset %d; "+
			"the shard resumes at offset %d", cmp.Or(e.op, "subscribe"), e.Stream, e.Shard, e.From, e.To)
	}
	if e.To > math.MaxUint32 { // Every skip of offsets ends above this value, so the range may include one.
		return fmt.Sprintf("client: %s %q: shard %d: records missed between offsets %d and %d",
			cmp.Or(e.op, "subscribe"), e.Stream, e.Shard, e.From, e.To-1)
	}
	return fmt.Sprintf("client: %s %q: shard %d: %d records missed, offsets %d to %d",
		cmp.Or(e.op, "subscribe"), e.Stream, e.Shard, e.To-e.From, e.From, e.To-1)
}

// LostLog reports whether the gap exists because the broker lost the shard's log and an operator
// accepted the loss. In that case the number of missed records is unknown, and To is far beyond the
// last record that existed.
func (e *GapError) LostLog() bool { return record.CrossesGeneration(e.From, e.To) }

// A CursorError reports that a subscription or read cannot start at the requested offset. Start at
// Available instead, or at the earliest or latest record.
type CursorError struct {
	Op        string // "subscribe" or "read"
	Stream    string
	Shard     uint32
	Requested Offset
	// Available is the oldest retained offset, or the shard's next offset if InFuture is set.
	Available Offset
	InFuture  bool // true if Requested is not written yet, false if it is no longer retained
}

// Error describes the requested and the available offset.
func (e *CursorError) Error() string {
	if e.InFuture {
		return fmt.Sprintf("client: %s %q: shard %d: offset %d is beyond the end of the shard; the next offset is %d",
			e.Op, e.Stream, e.Shard, e.Requested, e.Available)
	}
	if e.LostLog() {
		return fmt.Sprintf("client: %s %q: shard %d: the broker lost the shard's log, including offset %d; it resumes at %d",
			e.Op, e.Stream, e.Shard, e.Requested, e.Available)
	}
	return fmt.Sprintf("client: %s %q: shard %d: offset %d is no longer retained; the oldest offset is %d",
		e.Op, e.Stream, e.Shard, e.Requested, e.Available)
}

// LostLog reports whether Requested is unavailable because the broker lost the shard's log.
func (e *CursorError) LostLog() bool {
	return !e.InFuture && record.CrossesGeneration(e.Requested, e.Available)
}

// invalidf returns an ErrInvalid error for a request that the client rejects without sending it.
func invalidf(op, stream, format string, args ...any) *Error {
	return &Error{
		Op: op, Stream: stream, Code: wire.CodeInvalidRequest, Retry: RetryFatal, Message: fmt.Sprintf(format, args...),
	}
}

// unsupportedError returns an ErrUnsupported error for a feature that the broker lacks.
func unsupportedError(op, stream, feature string) *Error {
	return &Error{
		Op: op, Stream: stream, Retry: RetryFatal, Err: ErrUnsupported,
		Message: "upgrade the broker to use " + feature,
	}
}

// recreatedError returns an ErrIncarnationChanged error for a stream or cache that was deleted and
// created again under the same name.
func recreatedError(op, stream, format string, args ...any) *Error {
	e := invalidf(op, stream, format, args...)
	e.Reason = wire.ReasonIncarnationMismatch
	return e
}

func closedError(op, stream string) *Error {
	return &Error{Op: op, Stream: stream, Retry: RetryFatal, Err: ErrClosed}
}

// unavailableError returns a retryable ErrUnavailable error for a failure that occurred before
// anything was applied.
func unavailableError(op, stream string, cause error) *Error {
	return &Error{Op: op, Stream: stream, Retry: RetryRetry, Err: cause}
}

// outcomeUnknownError returns an ErrOutcomeUnknown error for a request that was sent but got no
// response, because the connection failed or the caller stopped waiting.
func outcomeUnknownError(op, stream string, cause error) *Error {
	return &Error{Op: op, Stream: stream, Retry: RetryOutcomeUnknown, Err: cause}
}

// reasonPartial is the Reason of an Error that matches ErrPartial.
const reasonPartial = "partly_applied"

// partialError returns an ErrPartial error. progress describes the parts that succeeded, and
// failure is the error of a part that failed. The result does not wrap the *Error of that part,
// because its sentinels would imply that nothing was applied.
func partialError(failure error, progress string) *Error {
	part, ok := errors.AsType[*Error](failure)
	if !ok {
		part = &Error{Op: "request", Err: failure}
	}
	e := &Error{
		Op: part.Op, Stream: part.Stream, Retry: RetryOutcomeUnknown, Reason: reasonPartial,
		Message: progress + "; first failure", Err: part.Err,
	}
	if part.Message != "" {
		e.Message += ": " + part.Message
	}
	for {
		inner, ok := errors.AsType[*Error](e.Err)
		if !ok {
			return e
		}
		e.Message += ": " + cmp.Or(inner.Message, inner.Op)
		e.Err = inner.Err
	}
}

// contextError returns the error for a context that ended before the request was sent.
func contextError(op, stream string, ctx context.Context) *Error {
	return &Error{Op: op, Stream: stream, Retry: RetryFatal, Message: "nothing was sent", Err: context.Cause(ctx)}
}

// brokerError converts an error response to an *Error. An error without a code is
// classified as RetryOutcomeUnknown, like a failed connection.
func brokerError(op, stream string, m *wire.Error) *Error {
	e := &Error{Op: op, Stream: stream, Retry: RetryOutcomeUnknown, Message: m.Message}
	if m.HasCode {
		e.Code, e.Retry, e.Reason = m.Code, m.Retry, m.Reason
		e.RetryAfter = time.Duration(m.RetryAfterMillis) * time.Millisecond
		if m.Code == 0 {
			e.Message = m.CodeName + ": " + m.Message
		}
	}
	return e
}

// withOp returns e with the given operation and stream. It copies e if they differ.
func (e *Error) withOp(op, stream string) *Error {
	if e.Op == op && e.Stream == stream {
		return e
	}
	named := *e
	named.Op, named.Stream = op, stream
	return &named
}

// withUnknownOutcome returns e with the retry class RetryOutcomeUnknown. It copies e if its class differs.
func (e *Error) withUnknownOutcome() *Error {
	if e.Retry == RetryOutcomeUnknown {
		return e
	}
	unknown := *e
	unknown.Retry = RetryOutcomeUnknown
	return &unknown
}

// asError converts err to an *Error for the given operation. An error that does not wrap an *Error
// becomes ErrUnavailable.
func asError(op, stream string, err error) *Error {
	if e, ok := errors.AsType[*Error](err); ok {
		return e.withOp(op, stream)
	}
	return unavailableError(op, stream, err)
}

// dialError classifies a failed handshake. Failures that a retry cannot fix, such as an untrusted
// certificate or a protocol mismatch, are fatal.
func dialError(addr string, err error) *Error {
	e := &Error{Op: "connect", Retry: RetryRetry, Message: addr, Err: err}
	if isFatalQUIC(err) || isFatalTLS(err) {
		e.Retry = RetryFatal
	}
	return e
}
