package otelfelix

import (
	"context"
	"sync/atomic"

	"go.opentelemetry.io/otel/attribute"
	semconv "go.opentelemetry.io/otel/semconv/v1.43.0"
	"go.opentelemetry.io/otel/trace"

	"felix/client"
)

// startPublish starts a publish span, and returns opts with the headers that propagate it. The new headers
// come first, so that a header of the same name in opts takes precedence. O must admit a client.RecordOption.
func startPublish[O any](
	t *tracer, ctx context.Context, stream string, opts []O, attributes ...attribute.KeyValue,
) (trace.Span, []O) {
	ctx, span := t.start(ctx, opPublish, stream, trace.WithAttributes(attributes...))
	headers := t.inject(ctx)
	all := make([]O, 0, len(headers)+len(opts))
	for name, value := range headers {
		all = append(all, any(client.Header(name, value)).(O))
	}
	return span, append(all, opts...)
}

// endPublish records the result of a publish and ends its span.
func endPublish(span trace.Span, ack client.Ack, err error) {
	if err == nil {
		span.SetAttributes(shardAttribute(ack.Shard))
	}
	if ack.HasOffset {
		span.SetAttributes(offsetKey.Int64(int64(ack.Offset)))
	}
	recordError(span, err)
	span.End()
}

// Publish calls [client.Client.Publish] in a publish span. The headers that propagate the span count
// towards the size of the record.
func (c *Client) Publish(
	ctx context.Context, stream string, data []byte, opts ...client.PublishOption,
) (client.Ack, error) {
	span, opts := startPublish(c.tracer, ctx, stream, opts)
	ack, err := c.Client.Publish(ctx, stream, data, opts...)
	endPublish(span, ack, err)
	return ack, err
}

// PublishBatch calls [client.Client.PublishBatch] in one publish span, which all the records refer to.
func (c *Client) PublishBatch(
	ctx context.Context, stream string, batch []client.BatchRecord, opts ...client.PublishOption,
) (client.Ack, error) {
	span, opts := startPublish(c.tracer, ctx, stream, opts, semconv.MessagingBatchMessageCount(len(batch)))
	ack, err := c.Client.PublishBatch(ctx, stream, batch, opts...)
	endPublish(span, ack, err)
	return ack, err
}

// PublishIf calls [client.Client.PublishIf] in a publish span. If the condition does not hold, the span
// has no offset and is not marked as failed.
func (c *Client) PublishIf(
	ctx context.Context, stream string, next client.Offset, batch []client.BatchRecord, opts ...client.PublishIfOption,
) (offset client.Offset, ok bool, err error) {
	span, opts := startPublish(c.tracer, ctx, stream, opts, semconv.MessagingBatchMessageCount(len(batch)))
	defer span.End()
	offset, ok, err = c.Client.PublishIf(ctx, stream, next, batch, opts...)
	if ok {
		span.SetAttributes(offsetKey.Int64(int64(offset)))
	}
	return offset, ok, recordError(span, err)
}

// A Publisher is a [client.Publisher] that traces its publishes.
type Publisher struct {
	publisher *client.Publisher
	tracer    *tracer
	stream    string
	// firstErr is the first failure since the last Flush among publishes without a callback. The wrapped
	// publisher does not report it, because the wrapper always passes a callback.
	firstErr atomic.Pointer[error]
}

// Publisher is like [client.Client.Publisher], but returns a publisher that traces its publishes.
func (c *Client) Publisher(stream string, opts ...client.PublisherOption) (*Publisher, error) {
	p, err := c.Client.Publisher(stream, opts...)
	if err != nil {
		return nil, err
	}
	return &Publisher{publisher: p, tracer: c.tracer, stream: stream}, nil
}

// Publish calls [client.Publisher.Publish] in a publish span.
func (p *Publisher) Publish(ctx context.Context, data []byte, opts ...client.SendOption) (client.Ack, error) {
	span, opts := startPublish(p.tracer, ctx, p.stream, opts)
	ack, err := p.publisher.Publish(ctx, data, opts...)
	endPublish(span, ack, err)
	return ack, err
}

// PublishBatch calls [client.Publisher.PublishBatch] in one publish span.
func (p *Publisher) PublishBatch(
	ctx context.Context, batch []client.BatchRecord, opts ...client.SendOption,
) (client.Ack, error) {
	span, opts := startPublish(p.tracer, ctx, p.stream, opts, semconv.MessagingBatchMessageCount(len(batch)))
	ack, err := p.publisher.PublishBatch(ctx, batch, opts...)
	endPublish(span, ack, err)
	return ack, err
}

// PublishAsync calls [client.Publisher.PublishAsync] in a publish span, which ends before done is called.
// The span ends on the goroutine that reads acknowledgements, so use a span processor that does not
// block, such as the SDK's batch processor.
func (p *Publisher) PublishAsync(
	ctx context.Context, data []byte, done func(client.Ack, error), opts ...client.SendOption,
) {
	span, opts := startPublish(p.tracer, ctx, p.stream, opts)
	p.publisher.PublishAsync(ctx, data, p.callback(span, done), opts...)
}

// PublishBatchAsync is like PublishAsync, but calls [client.Publisher.PublishBatchAsync].
func (p *Publisher) PublishBatchAsync(
	ctx context.Context, batch []client.BatchRecord, done func(client.Ack, error), opts ...client.SendOption,
) {
	span, opts := startPublish(p.tracer, ctx, p.stream, opts, semconv.MessagingBatchMessageCount(len(batch)))
	p.publisher.PublishBatchAsync(ctx, batch, p.callback(span, done), opts...)
}

// callback returns a function that ends the span, and then calls done or saves the error for Flush.
func (p *Publisher) callback(span trace.Span, done func(client.Ack, error)) func(client.Ack, error) {
	return func(ack client.Ack, err error) {
		endPublish(span, ack, err)
		switch {
		case done != nil:
			done(ack, err)
		case err != nil:
			p.firstErr.CompareAndSwap(nil, new(err))
		}
	}
}

// Flush is like [client.Publisher.Flush].
func (p *Publisher) Flush(ctx context.Context) error {
	return p.flushResult(p.publisher.Flush(ctx))
}

// Close is like [client.Publisher.Close].
func (p *Publisher) Close(ctx context.Context) error {
	return p.flushResult(p.publisher.Close(ctx))
}

// flushResult returns the result of a Flush in which the wrapped publisher returned err. If err is not
// nil, a saved failure remains for the next Flush.
func (p *Publisher) flushResult(err error) error {
	if err != nil {
		return err
	}
	if saved := p.firstErr.Swap(nil); saved != nil {
		return *saved
	}
	return nil
}
