package client

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"felix/netio/wire"
	"felix/wal/record"
)

// What went wrong, to be tested with errors.Is. An *Error matches by its code and class.
var (
	// ErrNotFound: the broker does not know the tenant, namespace or stream. Nothing was applied.
	ErrNotFound = errors.New("client: not found")
	// ErrOverloaded: the broker refused for lack of room. Nothing was applied; wait at least Error.RetryAfter.
	ErrOverloaded = errors.New("client: broker is overloaded")
	// ErrUnauthenticated: the token is missing, wrong or revoked.
	ErrUnauthenticated = errors.New("client: unauthenticated")
	// ErrForbidden: the token does not allow the request.
	ErrForbidden = errors.New("client: forbidden")
	// ErrInvalid: the request cannot be carried out as it stands. Nothing was sent or applied.
	ErrInvalid = errors.New("client: invalid request")
	// ErrUnsupported: the broker does not serve this kind of request. Nothing was sent.
	ErrUnsupported = errors.New("client: not supported by the broker")
	// ErrUnavailable: no broker could be reached, or none serves the shard now. Nothing was applied.
	ErrUnavailable = errors.New("client: unavailable")
	// ErrNoServer: no client serves the stream to which a request went.
	ErrNoServer = errors.New("client: no server")
	// ErrOutcomeUnknown: the request may have been applied or not, because its answer was lost or says so.
	ErrOutcomeUnknown = errors.New("client: outcome unknown")
	// ErrPartial: a change to several shards or records was applied to some of them and failed for
	// others. Such an error also matches ErrOutcomeUnknown.
	ErrPartial = errors.New("client: partly applied")
	// ErrStorage: the broker's disk failed. Error.Retry says whether a publish may have been kept (RetryOutcomeUnknown)
	// or was not (RetryRetry), and whether reading again may help.
	ErrStorage = errors.New("client: the broker's disk failed")
	// ErrStaleClaim: the record has been handed out again since, or the claims of its group have ended.
	ErrStaleClaim = errors.New("client: stale claim")
	// ErrClosed: the client, publisher, subscription or consumer was closed.
	ErrClosed = errors.New("client: closed")
	// ErrGroupDeleted: the group of a consumer was deleted. The error also matches ErrNotFound. A new
	// Group with the same name creates the group again, at the oldest record.
	ErrGroupDeleted = errors.New("client: group deleted")
	// ErrStreamDeleted: the stream of a subscription was deleted.
	ErrStreamDeleted = errors.New("client: stream deleted")
	// ErrIncarnationChanged: an offset belongs to an earlier Incarnation of the stream, or a watched
	// cache was recreated with a different number of shards. Nothing was applied. Discard saved
	// positions and start again.
	ErrIncarnationChanged = errors.New("client: incarnation changed")
)

// Code says why a broker refused; act on Retry, not on it. The names are those of wire.Code.
type Code = wire.Code

// Retry is what may be done after a failure.
type Retry = wire.Retry

// The classes of an Error.
const (
	RetryRetry          = wire.RetryRetry          // nothing was applied: try again
	RetryAfter          = wire.RetryAfter          // nothing was applied: try again after Error.RetryAfter
	RetryRedirect       = wire.RetryRedirect       // nothing was applied: another broker serves the shard
	RetryOutcomeUnknown = wire.RetryOutcomeUnknown // it may have been applied
	RetryFatal          = wire.RetryFatal          // nothing was applied, and trying again does not help
)

// An Error is a request that failed. Get it with errors.As. It is not changed after it was returned.
type Error struct {
	Op         string        // "publish", "subscribe", "connect", ...
	Stream     string        // empty when the request names none
	Code       Code          // 0 when the failure is the client's or the network's, or an old broker sent none
	Retry      Retry         // what may be done
	Reason     string        // refines Code; empty for most
	RetryAfter time.Duration // least wait before another try; 0 when the broker named none
	Message    string        // for people
	Err        error         // cause, nil when the broker refused
}

// Error names the operation, the stream, what went wrong and what that means.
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

// Unwrap returns the cause.
func (e *Error) Unwrap() error { return e.Err }

// sentinelByCode are the errors that stand for a code.
var sentinelByCode = map[Code]error{
	wire.CodeNotFound: ErrNotFound, wire.CodeOverloaded: ErrOverloaded, wire.CodeUnauthenticated: ErrUnauthenticated,
	wire.CodeRevoked: ErrUnauthenticated, wire.CodeForbidden: ErrForbidden, wire.CodeStorage: ErrStorage,
	wire.CodeInvalidRequest: ErrInvalid, wire.CodeStaleClaim: ErrStaleClaim,
}

// Is matches the sentinel errors of this package by code and class.
func (e *Error) Is(target error) bool {
	switch target {
	case ErrOutcomeUnknown:
		return e.Retry == RetryOutcomeUnknown
	case ErrPartial:
		return e.Reason == reasonPartial
	case ErrIncarnationChanged:
		return e.Reason == wire.ReasonIncarnationMismatch
	case ErrGroupDeleted:
		return e.Reason == wire.ReasonGroupDeleted
	case ErrNoServer:
		return e.Reason == wire.ReasonNoServer
	case ErrUnavailable:
		switch e.Code {
		case 0:
			return e.Retry == RetryRetry
		case wire.CodeShardUnavailable, wire.CodeNotLeader, wire.CodeDraining:
			return e.Retry != RetryOutcomeUnknown
		}
		return false
	}
	return target == sentinelByCode[e.Code]
}

// A GapError says that the records [From, To) of a shard were missed: dropped for a subscriber that was too slow, or no
// longer kept when it came back. The subscription goes on with To.
type GapError struct {
	Stream   string
	Shard    uint32
	From, To Offset

	op string // empty stands for subscribe
}

func (e *GapError) Error() string {
	if e.op == watchOp {
		return fmt.Sprintf("client: %s %q: shard %d: changes before version %d may have been missed; "+
			"the current values follow", e.op, e.Stream, e.Shard, e.To)
	}
	if e.LostLog() {
		return fmt.Sprintf("client: %s %q: shard %d: the broker has lost its log, with the records from offset %d on; "+
			"it goes on at %d", cmp.Or(e.op, "subscribe"), e.Stream, e.Shard, e.From, e.To)
	}
	return fmt.Sprintf("client: %s %q: shard %d: %d records missed, offsets %d to %d",
		cmp.Or(e.op, "subscribe"), e.Stream, e.Shard, e.To-e.From, e.From, e.To-1)
}

// LostLog reports that the broker has lost the log of the shard and its operator has given it up. How many records there
// were is not known then: To is far beyond them.
func (e *GapError) LostLog() bool { return record.LostBetween(e.From, e.To) }

// A CursorError says that a subscription cannot start at an offset, or a page be read from there. Start at Available,
// or at the earliest or latest record.
type CursorError struct {
	Op        string // "subscribe" or "read"
	Stream    string
	Shard     uint32
	Requested Offset
	Available Offset // the oldest offset kept, or, when InFuture, the shard's next one
	InFuture  bool   // Requested was never published; otherwise it is no longer kept
}

func (e *CursorError) Error() string {
	if e.InFuture {
		return fmt.Sprintf("client: %s %q: shard %d: offset %d is in the future, the next one is %d",
			e.Op, e.Stream, e.Shard, e.Requested, e.Available)
	}
	if e.LostLog() {
		return fmt.Sprintf("client: %s %q: shard %d: the broker has lost its log, with offset %d; it goes on at %d",
			e.Op, e.Stream, e.Shard, e.Requested, e.Available)
	}
	return fmt.Sprintf("client: %s %q: shard %d: offset %d is no longer kept, the oldest one is %d",
		e.Op, e.Stream, e.Shard, e.Requested, e.Available)
}

// LostLog reports that Requested is not kept because the broker has lost the log of the shard.
func (e *CursorError) LostLog() bool {
	return !e.InFuture && record.LostBetween(e.Requested, e.Available)
}

// invalidf is a refusal before anything was sent.
func invalidf(op, stream, format string, args ...any) *Error {
	return &Error{
		Op: op, Stream: stream, Code: wire.CodeInvalidRequest, Retry: RetryFatal, Message: fmt.Sprintf(format, args...),
	}
}

// unsupportedError is the refusal to send what the broker did not announce.
func unsupportedError(op, stream, feature string) *Error {
	return &Error{
		Op: op, Stream: stream, Retry: RetryFatal, Message: "the broker does not serve " + feature, Err: ErrUnsupported,
	}
}

// recreatedError reports that a stream or cache was replaced by another one of the same name.
func recreatedError(op, stream, format string, args ...any) *Error {
	e := invalidf(op, stream, format, args...)
	e.Reason = wire.ReasonIncarnationMismatch
	return e
}

func closedError(op, stream string) *Error {
	return &Error{Op: op, Stream: stream, Retry: RetryFatal, Err: ErrClosed}
}

// unavailableError is a failure of the network before anything was applied.
func unavailableError(op, stream string, cause error) *Error {
	return &Error{Op: op, Stream: stream, Retry: RetryRetry, Err: cause}
}

// outcomeUnknownError is a failure of the network, or of the caller's patience, after something was sent.
func outcomeUnknownError(op, stream string, cause error) *Error {
	return &Error{Op: op, Stream: stream, Retry: RetryOutcomeUnknown, Err: cause}
}

// reasonPartial is the Reason of an Error that matches ErrPartial.
const reasonPartial = "partly_applied"

// partialError reports that a change made the given progress although one part of it failed. It
// does not wrap the *Error of that part, whose sentinels would claim that nothing was applied.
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

// contextError is the end of a caller's context before anything was sent.
func contextError(op, stream string, ctx context.Context) *Error {
	return &Error{Op: op, Stream: stream, Retry: RetryFatal, Message: "nothing was sent", Err: context.Cause(ctx)}
}

// brokerError is an error message of the broker. An error without a code is one of an old broker: its class is that of a
// request whose connection failed.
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

// withOp returns e under the name of the caller's operation.
func (e *Error) withOp(op, stream string) *Error {
	if e.Op == op && e.Stream == stream {
		return e
	}
	named := *e
	named.Op, named.Stream = op, stream
	return &named
}

// asError returns err as an *Error of the operation: as it is when it is one, else as unavailable.
func asError(op, stream string, err error) *Error {
	var e *Error
	if errors.As(err, &e) {
		return e.withOp(op, stream)
	}
	return unavailableError(op, stream, err)
}

// dialError classifies a failed handshake. What cannot get better by itself is fatal: a certificate that does not
// verify, a protocol that the peer does not speak.
func dialError(addr string, err error) *Error {
	e := &Error{Op: "connect", Retry: RetryRetry, Message: addr, Err: err}
	if isFatalQUIC(err) || isFatalTLS(err) {
		e.Retry = RetryFatal
	}
	return e
}
