// Package otelfelix adds OpenTelemetry tracing to the felix client. It is a separate module, so that
// programs without tracing do not depend on OpenTelemetry. docs/guides/go/tracing.md is the guide.
//
// [Wrap] returns a [Client] that records a span for each publish and request, and sends the span's
// context in the headers of the message. [Group.Run], [Group.Handler] and [Client.Handler] continue
// the trace in the consumer. Methods that this package does not declare belong to the wrapped value,
// and record no span. A wrapper is safe for concurrent use if the wrapped value is.
//
// # Spans
//
// The spans follow the semantic conventions for messaging, with the attribute names of version 1.43.
// A span is named after its operation and stream, such as "publish orders".
//
//	operation               type     kind
//	publish, request        send     producer
//	process                 process  consumer
//	ack, nack, dead_letter  settle   client
//
// # Decisions
//
// The conventions call the span context that travels with a message its creation context. The records of
// a batch share their headers, so the send span is the creation context of all of them, and there are no
// create spans. There are no receive spans either, because the broker pushes records and the client
// prefetches them.
//
// A process or settle span always links to the creation context of its records. The creation context of
// a single record is also the span's parent, unless the caller's context already has a span or
// [WithLinksOnly] is given. The conventions allow this parent, and it shows a record's path as one trace.
//
// The package wraps the client instead of installing hooks, so the client's data path has no code for
// tracing.
package otelfelix
