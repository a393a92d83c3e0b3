// Package api defines the REST API of a felix broker and provides an HTTP client for it. Programs
// use it to manage tenants, streams, caches, consumer groups, access and the cluster. To publish
// and consume records, use package client instead.
//
//	c := &api.Client{BaseURL: "http://" + adminAddr, Token: api.StaticToken(key)}
//	path := api.NamespacePath("default", "default") + "/streams"
//	request := api.StreamRequest{Stream: "orders"}
//	if _, err := c.Do(ctx, http.MethodPost, path, request, nil); err != nil {
//		return err
//	}
//	streams, err := api.ListAll[api.Stream](ctx, c, path, nil)
//
// The Go names and the JSON keys in this package are stable. A later broker may add keys to a
// response, and values to a set such as the error codes, problem codes or states. Programs must
// tolerate both. A broker rejects unknown keys in a request with [ReasonUnsupported].
// A running broker describes all its routes at GET /v1/openapi.json.
//
// # Conventions
//
// A list response is a [List]. Lists accept the query parameters limit and cursor.
//
// A POST that creates an object returns 201, or 200 if an identical object already exists. A DELETE
// returns 204. A failed request returns an [Error]; programs should test its code, not its message.
//
// In a request type, a nil pointer leaves the field out. The broker then uses the default for a new
// object and keeps the current value for an existing object.
//
// A few routes, such as those for identity providers, status and history, have no types in this package.
// Their JSON is stable too. Decode it into a struct with the fields that your program needs.
package api
