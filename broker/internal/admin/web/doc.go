// Package web has the parts of an HTTP request that all handlers of packages admin and httpdata share: the caller,
// the parameters, the decoding of the body, the mapping of errors to responses, and the limits on unread responses.
//
// A [Handler] takes a [Request] and the decoded body, and returns the response body or an error. [Bind] joins it to an
// operation of package rest. Package admin authorizes the request first, and passes an error to [Request.Fail].
// A handler with a binary or streamed response writes to [Request.Writer] instead. Its results are then ignored.
//
// # Request bodies
//
// A body is one JSON object. It is decoded by the rules of encoding/json, so the case of field names does not
// matter, with these exceptions:
//
//   - An unknown or repeated field is an error. Ignoring a misspelled "retention" could lose records.
//   - Invalid UTF-8 and unpaired surrogates are errors. Replacing them would make distinct keys and payloads equal.
//
// # Threading
//
// A Request belongs to the goroutine of its connection. A [Listener] and [Writer.Revoke] are safe for concurrent use.
package web
