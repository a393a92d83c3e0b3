// Package rest describes each route of the broker's HTTP listeners once: its pattern, its permission, the types of
// its bodies and its documentation. It is not part of the stable API; package api has the types of the bodies.
//
// Everything else follows from that table:
//
//   - Package admin binds a handler to each [Operation], and derives routing, authorization and auditing from it.
//   - The command felix builds its requests with [Operation.At].
//   - [OpenAPI] returns the OpenAPI document, and a test generates docs/reference/http-api.md.
//
// The types of the bodies are type parameters, so a handler or a call with another type does not compile.
//
// To add an operation, declare it in one of the files operations_*.go, and bind its handler in admin/routes.go.
// The texts are Markdown in which a tilde stands for a backquote. The table is immutable after initialization.
package rest
