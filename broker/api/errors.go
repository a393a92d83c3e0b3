package api

import (
	"errors"
	"fmt"
	"net/http"
)

// Values of [Error.Code]. Each comment begins with the HTTP status that accompanies the code.
const (
	// CodeInvalidRequest (400) means that a parameter or the body is malformed or out of range.
	CodeInvalidRequest = "invalid_request"
	// CodeUnauthenticated (401) means that the credential is missing, invalid, expired or revoked.
	CodeUnauthenticated = "unauthenticated"
	// CodeForbidden (403) means that the caller lacks a required permission.
	CodeForbidden = "forbidden"
	// CodeNotFound (404) means that the route or the requested object does not exist.
	CodeNotFound = "not_found"
	// CodeMethodNotAllowed (405) means that the route does not support the HTTP method.
	CodeMethodNotAllowed = "method_not_allowed"
	// CodeConflict (409) means that the request contradicts the current state, for example because
	// the object already exists with different settings.
	CodeConflict = "conflict"
	// CodeLimitExceeded (409) means that the request would exceed a limit on the number or size of
	// objects.
	CodeLimitExceeded = "limit_exceeded"
	// CodeUpgradeRequired (409) means that the request uses a feature whose cluster version has not been
	// finalized. The broker has changed nothing.
	CodeUpgradeRequired = "upgrade_required"
	// CodeConfigRejected (409) means that a reload found an invalid configuration and changed nothing.
	CodeConfigRejected = "config_rejected"
	// CodeNotMoving (409) means that a shard has no move in progress that could be canceled.
	CodeNotMoving = "not_moving"
	// CodeNotStranded (409) means that a shard cannot be abandoned because it still has a leader.
	CodeNotStranded = "not_stranded"
	// CodePreconditionFailed (412) means that the condition in If-Match or If-None-Match does not hold.
	CodePreconditionFailed = "precondition_failed"
	// CodeTooLarge (413) means that the request body exceeds 64 KiB.
	CodeTooLarge = "too_large"
	// CodeQuotaReached (429) means that the tenant has used up a quota.
	CodeQuotaReached = "quota_reached"
	// CodeInternal (500) means that the broker failed for a reason unrelated to the request.
	CodeInternal = "internal"
	// CodeBusy (503) means that the broker changed nothing and that the request can be retried.
	CodeBusy = "busy"
	// CodeUnavailable (503) means that the request did not complete and may have taken effect.
	CodeUnavailable = "unavailable"
	// CodeNoQuorum (503) means that the broker cannot reach a quorum of the replicas that the
	// request needs.
	CodeNoQuorum = "no_quorum"
	// CodeIncomplete (503) means that a request for several shards or dead letters failed after it
	// may have changed some of them. The message describes the progress.
	CodeIncomplete = "incomplete"
	// CodeStarting (503) means that the broker is still recovering or waiting for its cluster. It has
	// changed nothing, and the message describes its progress.
	CodeStarting = "starting"
)

// Values of [Error.Reason] for [CodeNotFound].
const (
	// ReasonTenantNotFound means that the tenant in the request path does not exist.
	ReasonTenantNotFound = "tenant_not_found"
	// ReasonNamespaceNotFound means that the namespace in the request path does not exist.
	ReasonNamespaceNotFound = "namespace_not_found"
	// ReasonKeyNotFound means that the cache exists, but has no such value or counter.
	ReasonKeyNotFound = "key_not_found"
)

// ReasonUnsupported is the [Error.Reason] for a route, method, query parameter or body field that the broker does
// not know. Unless the request has a spelling mistake, it needs a newer broker. Nothing was changed.
const ReasonUnsupported = "unsupported"

// An Error is the broker's response to a failed request.
type Error struct {
	// Status is the HTTP status code. It is set by [Client] and is not part of the JSON body.
	Status int `json:"-"`
	// Code classifies the failure. A newer broker may send a code that has no constant here.
	Code string `json:"code"`
	// Message explains the failure to a person. Its wording may change between versions.
	Message string `json:"message"`
	// Reason refines Code. It is usually empty, and a newer broker may send other values than the Reason constants.
	Reason string `json:"reason,omitempty"`
}

// Error returns the broker's message.
func (e *Error) Error() string { return e.Message }

// ErrInvalidUTF8 is returned for a request body that contains a string with invalid UTF-8. Such a
// request is not sent, because JSON encoding would silently change the string.
var ErrInvalidUTF8 = errors.New("api: encode request: string is not valid UTF-8")

// ErrInvalidName is returned for a path in which a name is empty, "." or "..". Such a request is not sent,
// because a proxy that cleans the path would apply it to the parent of the object.
var ErrInvalidName = errors.New(`api: a name in the path is empty, "." or ".."`)

// ErrTLSRequired is returned if the client used plain HTTP and the admin listener expects HTTPS.
var ErrTLSRequired = errors.New("api: the admin listener requires TLS; use an https URL")

// ErrInsecureHTTP is returned instead of sending a token over plain HTTP to another machine.
var ErrInsecureHTTP = errors.New("api: refusing to send a token over plain HTTP to another machine; " +
	"use an https URL, or set Client.AllowInsecureHTTP")

// An UnexpectedResponseError reports a response that is not in the format of the REST API. It
// usually means that the address belongs to a proxy or to a program other than felix.
type UnexpectedResponseError struct {
	Status int    // HTTP status code
	Path   string // path of the request, without the query
}

// Error describes the response.
func (e *UnexpectedResponseError) Error() string {
	return fmt.Sprintf("request %s: response with status %d %s is not from a felix broker",
		e.Path, e.Status, http.StatusText(e.Status))
}
