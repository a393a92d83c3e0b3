package otelfelix

import (
	"context"
	"sync"

	"go.opentelemetry.io/otel/trace"

	"felix/client"
)

// A Tx is a [client.Tx] that traces its publishes.
type Tx struct {
	*client.Tx
	tracer *tracer
	ctx    context.Context // of the call of Transact

	mu    sync.Mutex
	spans []trace.Span // guarded by mu
}

// Transact calls [client.Client.Transact]. The spans of the publishes end when it returns, and are marked as
// failed if it returns an error.
func (c *Client) Transact(ctx context.Context, fn func(tx *Tx) error) (err error) {
	if fn == nil {
		return c.Client.Transact(ctx, nil)
	}
	traced := &Tx{tracer: c.tracer, ctx: ctx}
	defer func() {
		traced.mu.Lock()
		defer traced.mu.Unlock()
		for _, span := range traced.spans {
			recordError(span, err)
			span.End()
		}
	}()
	return c.Client.Transact(ctx, func(tx *client.Tx) error {
		traced.Tx = tx
		return fn(traced)
	})
}

// Publish calls [client.Tx.Publish] in a publish span, which has neither a shard nor an offset.
func (tx *Tx) Publish(stream string, data []byte, opts ...client.TxPublishOption) error {
	span, opts := startPublish(tx.tracer, tx.ctx, stream, opts)
	tx.mu.Lock()
	defer tx.mu.Unlock()
	if err := tx.Tx.Publish(stream, data, opts...); err != nil {
		endPublish(span, client.Ack{}, err)
		return err
	}
	tx.spans = append(tx.spans, span)
	return nil
}
