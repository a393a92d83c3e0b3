package otelfelix

import (
	"context"
	"errors"
	"maps"
	"strconv"

	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/propagation"
	semconv "go.opentelemetry.io/otel/semconv/v1.43.0"
	"go.opentelemetry.io/otel/trace"

	"felix/client"
)

// scopeName is the instrumentation scope of the spans.
const scopeName = "felix/client/otelfelix"

// These attributes are specific to felix.
const (
	offsetKey  = attribute.Key("messaging.felix.offset")
	attemptKey = attribute.Key("messaging.felix.delivery.attempt")
)

// A Client is a [client.Client] that traces publishes, requests and the handling of requests.
type Client struct {
	*client.Client
	tracer *tracer
}

// An Option configures [Wrap].
type Option func(*config)

type config struct {
	provider   trace.TracerProvider
	propagator propagation.TextMapPropagator
	linksOnly  bool
}

// WithTracerProvider sets the provider of the tracer. The default is the global provider.
func WithTracerProvider(provider trace.TracerProvider) Option {
	return func(c *config) { c.provider = provider }
}

// WithPropagator sets the propagator that writes and reads the headers. The default is the global
// propagator, which propagates nothing until the program calls otel.SetTextMapPropagator.
func WithPropagator(propagator propagation.TextMapPropagator) Option {
	return func(c *config) { c.propagator = propagator }
}

// WithLinksOnly keeps the spans of consumers out of the publisher's trace, to which they still link.
// Use it if records are delayed, replayed or read by many subscribers. It does not affect requests.
func WithLinksOnly() Option {
	return func(c *config) { c.linksOnly = true }
}

// Wrap returns a tracing wrapper of c. Closing either of them closes both.
func Wrap(c *client.Client, opts ...Option) *Client {
	cfg := config{provider: otel.GetTracerProvider(), propagator: otel.GetTextMapPropagator()}
	for _, apply := range opts {
		apply(&cfg)
	}
	return &Client{Client: c, tracer: &tracer{
		spans:      cfg.provider.Tracer(scopeName, trace.WithSchemaURL(semconv.SchemaURL)),
		propagator: cfg.propagator,
		linksOnly:  cfg.linksOnly,
	}}
}

// A tracer starts spans and propagates their context. It is immutable.
type tracer struct {
	spans      trace.Tracer
	propagator propagation.TextMapPropagator
	linksOnly  bool
}

// An operation determines the name, the kind and the messaging.operation attributes of a span.
type operation struct {
	name          string
	operationType attribute.KeyValue
	kind          trace.SpanKind
}

var (
	opPublish    = operation{"publish", semconv.MessagingOperationTypeSend, trace.SpanKindProducer}
	opRequest    = operation{"request", semconv.MessagingOperationTypeSend, trace.SpanKindProducer}
	opProcess    = operation{"process", semconv.MessagingOperationTypeProcess, trace.SpanKindConsumer}
	opAck        = operation{"ack", semconv.MessagingOperationTypeSettle, trace.SpanKindClient}
	opNack       = operation{"nack", semconv.MessagingOperationTypeSettle, trace.SpanKindClient}
	opDeadLetter = operation{"dead_letter", semconv.MessagingOperationTypeSettle, trace.SpanKindClient}
)

// start starts the span of an operation on a stream.
func (t *tracer) start(
	ctx context.Context, op operation, stream string, opts ...trace.SpanStartOption,
) (context.Context, trace.Span) {
	opts = append(opts, trace.WithSpanKind(op.kind), trace.WithAttributes(
		semconv.MessagingSystemKey.String("felix"),
		semconv.MessagingOperationName(op.name),
		op.operationType,
		semconv.MessagingDestinationName(stream),
	))
	return t.spans.Start(ctx, op.name+" "+stream, opts...)
}

// inject returns the headers that propagate the span and the baggage of ctx.
func (t *tracer) inject(ctx context.Context) map[string]string {
	headers := propagation.MapCarrier{}
	t.propagator.Inject(ctx, headers)
	return headers
}

// extract returns ctx with the span context and the baggage that the headers carry. The span of ctx is
// removed even if the headers carry none.
func (t *tracer) extract(ctx context.Context, headers client.Headers) context.Context {
	carrier := propagation.MapCarrier(maps.Collect(headers.All()))
	return t.propagator.Extract(trace.ContextWithSpanContext(ctx, trace.SpanContext{}), carrier)
}

// linkTo returns an option that links a span to the span of ctx, if ctx has a span.
func linkTo(ctx context.Context) trace.SpanStartOption {
	link := trace.LinkFromContext(ctx)
	if !link.SpanContext.IsValid() {
		return trace.WithLinks()
	}
	return trace.WithLinks(link)
}

func shardAttribute(shard uint32) attribute.KeyValue {
	return semconv.MessagingDestinationPartitionID(strconv.FormatUint(uint64(shard), 10))
}

// recordError marks the span as failed, unless err is nil. It returns err.
func recordError(span trace.Span, err error) error {
	if err != nil {
		span.SetAttributes(errorType(err))
		span.SetStatus(codes.Error, err.Error())
	}
	return err
}

// errorClasses gives the error.type of errors that have no code from the broker, or whose code is too
// general. The first match applies.
var errorClasses = []struct {
	err  error
	name string
}{
	{context.DeadlineExceeded, "timeout"},
	{context.Canceled, "canceled"},
	{client.ErrNoServer, "no_server"},
	{client.ErrClosed, "closed"},
	{client.ErrOutcomeUnknown, "outcome_unknown"},
	{client.ErrUnavailable, "unavailable"},
}

// errorType returns the attribute error.type, which must have few distinct values. Its value is a name
// from errorClasses, an error code of the protocol, or else the Go type of the innermost error.
func errorType(err error) attribute.KeyValue {
	for _, class := range errorClasses {
		if errors.Is(err, class.err) {
			return semconv.ErrorTypeKey.String(class.name)
		}
	}
	if e, ok := errors.AsType[*client.Error](err); ok && e.Code.Known() {
		return semconv.ErrorTypeKey.String(e.Code.String())
	}
	for cause := errors.Unwrap(err); cause != nil; cause = errors.Unwrap(err) {
		err = cause
	}
	return semconv.ErrorType(err)
}
