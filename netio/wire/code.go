package wire

import "strconv"

// Code identifies the cause of an error in logs and metrics. To decide how to react, clients use
// the Retry class that accompanies the code.
type Code uint16

// The error codes. The value 0 is never sent; it represents a missing code or an unknown code name.
const (
	CodeUnauthenticated  Code = 1
	CodeForbidden        Code = 2
	CodeNotFound         Code = 3
	CodeInvalidRequest   Code = 4
	CodeShardUnavailable Code = 5
	CodeNotLeader        Code = 6
	CodeQuorumTimeout    Code = 7
	CodeLeadershipLost   Code = 8
	CodeUnacknowledged   Code = 9
	CodeOverloaded       Code = 10
	CodeLimitExceeded    Code = 11
	CodeDraining         Code = 12
	CodeInternal         Code = 13
	CodeStorage          Code = 14
	CodeStaleClaim       Code = 15
	CodeRevoked          Code = 16
	CodeStaleWidth       Code = 17
)

// Retry is the retry class of an error. It indicates whether the request may have been applied and
// how a client can retry it.
type Retry uint8

const (
	RetryRetry          Retry = 1 // not applied; retry, preferably on another broker
	RetryAfter          Retry = 2 // not applied; retry after the suggested delay
	RetryRedirect       Retry = 3 // not applied; retry on the broker that owns the shard
	RetryOutcomeUnknown Retry = 4 // the request may have been applied
	RetryFatal          Retry = 5 // not applied; a retry would fail as well
)

// Reasons refine the code of an error. ReasonPublishQueueFull and ReasonTenantQuota accompany
// CodeOverloaded, and the other reasons of the published protocol accompany CodeShardUnavailable.
const (
	ReasonNotAssigned       = "not_assigned"
	ReasonOwnerUnavailable  = "owner_unavailable"
	ReasonNotReady          = "not_ready"
	ReasonStale             = "stale"
	ReasonFenced            = "fenced"
	ReasonMoving            = "moving"
	ReasonRegionNotRoutable = "region_not_routable"
	ReasonNoServer          = "no_server"     // felix extension: no client serves calls on the stream
	ReasonWrongBroker       = "wrong_broker"  // felix extension: see FeatureBrokerIdentity
	ReasonGroupDeleted      = "group_deleted" // felix extension: the consumer's group was deleted
	ReasonPublishQueueFull  = "publish_queue_full"
	ReasonTenantQuota       = "tenant_quota"
)

// ReasonUpgradeRequired accompanies CodeInvalidRequest when a request uses a feature whose cluster
// version has not been finalized. It is a felix extension.
const ReasonUpgradeRequired = "upgrade_required"

// ReasonIncarnationMismatch accompanies CodeInvalidRequest when Scope.Incarnation is not the
// stream's current incarnation. It is a felix extension.
const ReasonIncarnationMismatch = "incarnation_mismatch"

// ReasonSubscriberFenced accompanies the rejected commit of a named subscription that was taken over,
// reset or deleted. It is a felix extension.
const ReasonSubscriberFenced = "subscriber_fenced"

// codes holds the JSON name and the default retry class of each Code.
var codes = [...]struct {
	name  string
	retry Retry
}{
	CodeUnauthenticated:  {"unauthenticated", RetryFatal},
	CodeForbidden:        {"forbidden", RetryFatal},
	CodeNotFound:         {"not_found", RetryAfter},
	CodeInvalidRequest:   {"invalid_request", RetryFatal},
	CodeShardUnavailable: {"shard_unavailable", RetryRetry},
	CodeNotLeader:        {"not_leader", RetryRedirect},
	CodeQuorumTimeout:    {"quorum_timeout", RetryOutcomeUnknown},
	CodeLeadershipLost:   {"leadership_lost", RetryOutcomeUnknown},
	CodeUnacknowledged:   {"unacknowledged", RetryOutcomeUnknown},
	CodeOverloaded:       {"overloaded", RetryAfter},
	CodeLimitExceeded:    {"limit_exceeded", RetryFatal},
	CodeDraining:         {"draining", RetryRetry},
	CodeInternal:         {"internal", RetryOutcomeUnknown},
	CodeStorage:          {"storage", RetryOutcomeUnknown},
	CodeStaleClaim:       {"stale_claim", RetryRetry},
	CodeRevoked:          {"revoked", RetryFatal},
	CodeStaleWidth:       {"stale_width", RetryRetry},
}

var retryNames = [...]string{
	RetryRetry:          "retry",
	RetryAfter:          "retry_after",
	RetryRedirect:       "redirect",
	RetryOutcomeUnknown: "outcome_unknown",
	RetryFatal:          "fatal",
}

// Known reports whether c is an error code defined in this package.
func (c Code) Known() bool { return c > 0 && int(c) < len(codes) }

// String returns the code's name in JSON messages, or "code_N" for an unknown code N.
func (c Code) String() string {
	if !c.Known() {
		return "code_" + strconv.Itoa(int(c))
	}
	return codes[c].name
}

// ParseCode returns the code with the given JSON name, and false if the name is unknown.
func ParseCode(name string) (Code, bool) {
	for c := CodeUnauthenticated; int(c) < len(codes); c++ {
		if codes[c].name == name {
			return c, true
		}
	}
	return 0, false
}

// DefaultRetry returns the retry class to use for c when an error does not specify a class. It
// returns RetryFatal for an unknown code.
func (c Code) DefaultRetry() Retry {
	if !c.Known() {
		return RetryFatal
	}
	return codes[c].retry
}

// String returns the class's name in JSON messages, or "fatal" for an unknown class.
func (r Retry) String() string { return retryNames[r.fatalIfUnknown()] }

// ParseRetry returns the retry class with the given JSON name, or RetryFatal if the name is
// unknown.
func ParseRetry(name string) Retry {
	for r := RetryRetry; r <= RetryFatal; r++ {
		if retryNames[r] == name {
			return r
		}
	}
	return RetryFatal
}

// fatalIfUnknown returns r if it is a known retry class, and RetryFatal otherwise.
func (r Retry) fatalIfUnknown() Retry {
	if r < RetryRetry || r > RetryFatal {
		return RetryFatal
	}
	return r
}
