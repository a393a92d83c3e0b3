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
// An asynchronous publish ends its span when the acknowledgement arrives, and [Tx.Publish] when its
// transaction ends. A request span lasts until the reply, and is the parent of the server's span.
// [Group.Run] settles records in the background, without a span. Cache operations, commits, Tx.Ack and
// reads of pages or batches are not traced.
//
// Every span has the attributes messaging.system ("felix"), messaging.operation.name,
// messaging.operation.type and messaging.destination.name (the stream). These are added where they apply:
//
//	messaging.destination.partition.id  the shard
//	messaging.felix.offset              the offset of the record, or of a batch's first record
//	messaging.batch.message_count       the number of records in a batch or an Ack
//	messaging.message.id                the message ID of a consumed record
//	messaging.consumer.group.name       the group
//	messaging.felix.delivery.attempt    the attempt, starting at 1
//	error.type                          timeout, canceled, no_server, closed, outcome_unknown, unavailable,
//	                                    panic, an error code, or the Go type of the innermost error
//
// # Limits
//
// The header traceparent adds 69 bytes to each record, whether or not the trace is sampled, and counts
// against quotas and size limits. If the trace headers do not fit, a publish fails with ErrInvalid. A
// request or reply is sent without them, and the error goes to OpenTelemetry's error handler. A
// traceparent that the caller passes to a publish replaces the context of the publish span.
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
