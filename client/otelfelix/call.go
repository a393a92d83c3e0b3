package otelfelix

import (
	"context"
	"fmt"

	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/baggage"
	"go.opentelemetry.io/otel/trace"

	"felix/client"
)

// withTraceHeaders returns e with the headers that propagate ctx. They take precedence over headers of
// the same name, which a handler may have copied from its request. If they do not fit, the
// error goes to OpenTelemetry's error handler and the result is e.
func (t *tracer) withTraceHeaders(ctx context.Context, e client.Envelope) client.Envelope {
	traced := e
	for name, value := range t.inject(ctx) {
		if err := traced.AddHeader(name, value); err != nil {
			otel.Handle(fmt.Errorf("otelfelix: propagate the trace context: %w", err))
			return e
		}
	}
	return traced
}

// Request calls [client.Client.Request] in a request span. If the server is traced
// too and replies, the span links to the server's process span.
func (c *Client) Request(
	ctx context.Context, stream string, request client.Envelope,
) (client.Envelope, error) {
	ctx, span := c.tracer.start(ctx, opRequest, stream)
	defer span.End()
	reply, err := c.Client.Request(ctx, stream, c.tracer.withTraceHeaders(ctx, request))
	if link := trace.LinkFromContext(c.tracer.extract(ctx, reply.Headers)); link.SpanContext.IsValid() {
		span.AddLink(link)
	}
	return reply, recordError(span, err)
}

// Serve is like [client.Client.Serve], but calls handler in a process span, which is
// a child of the request span. The reply carries the context of the process span, without baggage.
func (c *Client) Serve(ctx context.Context, stream string,
	handler func(context.Context, client.Envelope) (client.Envelope, error), options ...client.ServeOption) error {
	traced := func(ctx context.Context, request client.Envelope) (client.Envelope, error) {
		ctx = c.tracer.extract(ctx, request.Headers)
		ctx, span := c.tracer.start(ctx, opProcess, stream, linkTo(ctx))
		defer span.End()
		reply, err := handler(ctx, request)
		if err != nil {
			return client.Envelope{}, recordError(span, err)
		}
		return c.tracer.withTraceHeaders(baggage.ContextWithoutBaggage(ctx), reply), nil
	}
	return c.Client.Serve(ctx, stream, traced, options...)
}
