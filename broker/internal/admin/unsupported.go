package admin

import (
	"fmt"
	"net/http"
	"strings"

	"felix/broker/api"
)

// This file rejects the parts of a request that only a newer broker would understand.

const unsupportedRemedy = "check its spelling, or upgrade the broker"

// writeUnsupported sends an error response with api.ReasonUnsupported.
func writeUnsupported(w http.ResponseWriter, status int, code, message string) {
	writeErrorBody(w, status, api.Error{Code: code, Message: message, Reason: api.ReasonUnsupported})
}

// withKnownParameters makes an operation other than a GET reject the query parameters that operations.go does not list.
// A parameter of a newer client may restrict a change, so ignoring it could change more than the caller intended.
func withKnownParameters(pattern string, handle http.HandlerFunc) http.HandlerFunc {
	method, path, _ := strings.Cut(pattern, " ")
	if method == http.MethodGet || !strings.HasPrefix(path, "/v1/") {
		return handle
	}
	known := map[string]bool{"tenant": true} // selects the tenant of the credential on every route
	for _, p := range queryParametersOf(pattern) {
		known[p.name] = true
	}
	return func(w http.ResponseWriter, r *http.Request) {
		for name := range r.URL.Query() {
			if !known[name] {
				writeUnsupported(w, http.StatusBadRequest, api.CodeInvalidRequest,
					fmt.Sprintf("unknown query parameter %.100q; %s", name, unsupportedRemedy))
				return
			}
		}
		handle(w, r)
	}
}

// queryParametersOf returns the documented query parameters of a route.
func queryParametersOf(pattern string) []parameter {
	for _, group := range operationGroups {
		for _, o := range group.operations {
			if o.route == pattern {
				return o.query
			}
		}
	}
	return nil
}
