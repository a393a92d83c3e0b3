package otelfelix_test

import (
	"context"
	"errors"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"go.opentelemetry.io/otel/baggage"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/propagation"
	sdktrace "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"
	"go.opentelemetry.io/otel/trace"

	"felix/client"
	"felix/client/clienttest"
	"felix/client/otelfelix"
	"felix/wal/record"
)

// A fixture is a broker with the durable stream "orders", a traced client and a span recorder.
type fixture struct {
	t        *testing.T
	ctx      context.Context
	c        *otelfelix.Client
	tracer   trace.Tracer
	recorder *tracetest.SpanRecorder
}

func newFixture(t *testing.T, opts ...otelfelix.Option) *fixture {
	t.Parallel()
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	t.Cleanup(cancel)
	recorder := tracetest.NewSpanRecorder()
	provider := sdktrace.NewTracerProvider(sdktrace.WithSpanProcessor(recorder))
	propagator := propagation.NewCompositeTextMapPropagator(propagation.TraceContext{}, propagation.Baggage{})
	opts = append(opts, otelfelix.WithTracerProvider(provider), otelfelix.WithPropagator(propagator))
	c := otelfelix.Wrap(clienttest.Run(t).Client(), opts...)
	f := &fixture{t: t, ctx: ctx, c: c, tracer: provider.Tracer("test"), recorder: recorder}
	f.must(c.CreateStream(ctx, "orders", client.StreamOptions{}))
	return f
}

func (f *fixture) must(err error) {
	f.t.Helper()
	if err != nil {
		f.t.Fatal(err)
	}
}

// publish publishes a record and returns its span.
func (f *fixture) publish(opts ...client.PublishOption) sdktrace.ReadOnlySpan {
	f.t.Helper()
	_, err := f.c.Publish(f.ctx, "orders", []byte("tea"), opts...)
	f.must(err)
	return f.last("publish orders")
}

func (f *fixture) group() *otelfelix.Group {
	f.t.Helper()
	g, err := f.c.Group("orders", "billing")
	f.must(err)
	f.t.Cleanup(func() { g.Close() })
	return g
}

func (f *fixture) claim(g *otelfelix.Group) client.Claim {
	f.t.Helper()
	for m, err := range g.Messages(f.ctx) {
		f.must(err)
		return m
	}
	f.t.Fatal("Messages ended without an error")
	return client.Claim{}
}

// last returns the span with the given name that ended last.
func (f *fixture) last(name string) sdktrace.ReadOnlySpan {
	f.t.Helper()
	for _, span := range slices.Backward(f.recorder.Ended()) {
		if span.Name() == name {
			return span
		}
	}
	f.t.Fatalf("no span %q has ended", name)
	return nil
}

// wantSpan checks the kind of a span, and that it has the given "name=value" attributes. The span must be
// marked as failed if and only if they include error.type.
func (f *fixture) wantSpan(span sdktrace.ReadOnlySpan, kind trace.SpanKind, attributes ...string) {
	f.t.Helper()
	var got []string
	for _, a := range span.Attributes() {
		got = append(got, strings.TrimPrefix(string(a.Key), "messaging.")+"="+a.Value.String())
	}
	operation, stream, _ := strings.Cut(span.Name(), " ")
	for _, want := range append(attributes, "system=felix", "operation.name="+operation, "destination.name="+stream) {
		if !slices.Contains(got, want) {
			f.t.Errorf("%s has the attributes %q, want %q", span.Name(), got, want)
		}
	}
	wantFailed := strings.Contains(strings.Join(attributes, " "), "error.type=")
	if span.SpanKind() != kind || (span.Status().Code == codes.Error) != wantFailed {
		f.t.Errorf("%s has the kind %v and the status %v", span.Name(), span.SpanKind(), span.Status())
	}
}

// wantRelations checks the parent of a span, which is nil for a root span, and its links.
func (f *fixture) wantRelations(span, parent sdktrace.ReadOnlySpan, links ...sdktrace.ReadOnlySpan) {
	f.t.Helper()
	var want trace.SpanContext
	if parent != nil {
		want = parent.SpanContext()
	}
	if got := span.Parent(); got.SpanID() != want.SpanID() || got.TraceID() != want.TraceID() {
		f.t.Errorf("%s has the parent %v, want %v", span.Name(), got.SpanID(), want.SpanID())
	}
	isSame := func(link sdktrace.Link, target sdktrace.ReadOnlySpan) bool {
		return link.SpanContext.SpanID() == target.SpanContext().SpanID()
	}
	if !slices.EqualFunc(span.Links(), links, isSame) {
		f.t.Errorf("%s has the links %v, want %d particular links", span.Name(), span.Links(), len(links))
	}
}

func TestEveryPublishMethodReachesSubscribers(t *testing.T) {
	f := newFixture(t)
	sub, err := f.c.Subscribe(f.ctx, "orders", client.FromEarliest())
	f.must(err)
	defer sub.Close()
	p, err := f.c.Publisher("orders")
	f.must(err)
	user, err := baggage.Parse("user=ann")
	f.must(err)
	ctx, checkout := f.tracer.Start(baggage.ContextWithBaggage(f.ctx, user), "checkout")
	checkout.End()
	handler := f.c.Handler(func(ctx context.Context, _ client.Msg) error {
		if got := baggage.FromContext(ctx).String(); got != "user=ann" {
			t.Errorf("the handler has the baggage %q", got)
		}
		return nil
	})
	// verify checks the span of the last publish, and processes its records.
	verify := func(err error, count int, attributes ...string) {
		t.Helper()
		f.must(err)
		publish := f.last("publish orders")
		f.wantSpan(publish, trace.SpanKindProducer,
			append(attributes, "operation.type=send", "destination.partition.id=0")...)
		f.wantRelations(publish, f.last("checkout"))
		for range count {
			m, err := sub.Next(f.ctx)
			f.must(err)
			f.must(handler(f.ctx, m))
			f.wantSpan(f.last("process orders"), trace.SpanKindConsumer, "operation.type=process")
			f.wantRelations(f.last("process orders"), publish, publish)
		}
	}
	data, batch := []byte("tea"), [][]byte{{1}, {2}}

	_, err = f.c.Publish(ctx, "orders", data)
	verify(err, 1, "felix.offset=0")
	_, err = f.c.PublishBatch(ctx, "orders", client.Records(batch...))
	verify(err, 2, "felix.offset=1", "batch.message_count=2")
	_, err = p.Publish(ctx, data)
	verify(err, 1, "felix.offset=3")
	_, err = p.PublishBatch(ctx, client.Records(batch...))
	verify(err, 2, "felix.offset=4", "batch.message_count=2")
	p.PublishAsync(ctx, data, nil)
	verify(p.Flush(ctx), 1, "felix.offset=6")
	result := make(chan error, 1)
	p.PublishBatchAsync(ctx, client.Records(batch...), func(_ client.Ack, err error) { result <- err })
	verify(<-result, 2, "felix.offset=7", "batch.message_count=2")

	_, _, err = f.c.PublishIf(ctx, "orders", 9, client.Records(batch...))
	f.must(err)
	publish := f.last("publish orders")
	f.wantSpan(publish, trace.SpanKindProducer, "felix.offset=9")
	m, err := sub.Next(f.ctx)
	f.must(err)
	f.must(handler(f.ctx, m))
	f.wantRelations(f.last("process orders"), publish, publish)
}

func TestFlushReportsFailedAsyncPublish(t *testing.T) {
	f := newFixture(t)
	p, err := f.c.Publisher("orders")
	f.must(err)
	p.PublishAsync(f.ctx, nil, nil, client.ToShard(7))
	if err := p.Flush(f.ctx); !errors.Is(err, client.ErrInvalid) {
		t.Errorf("Flush: %v", err)
	}
	f.wantSpan(f.last("publish orders"), trace.SpanKindProducer, "error.type=invalid_request")
	f.must(p.Close(f.ctx))
}

func TestGroupContinuesTrace(t *testing.T) {
	f := newFixture(t)
	publish, g := f.publish(client.Header(record.IDHeader, "42")), f.group()

	declined := errors.New("card declined")
	m := f.claim(g)
	if err := g.Handler(func(context.Context, client.Claim) error { return declined })(f.ctx, m); err != declined {
		t.Errorf("the handler's error became %v", err)
	}
	f.wantSpan(f.last("process orders"), trace.SpanKindConsumer, "error.type=*errors.errorString",
		"consumer.group.name=billing", "felix.delivery.attempt=1", "felix.offset=0", "message.id=42")
	f.must(g.Nack(f.ctx, m, time.Millisecond))
	f.wantSpan(f.last("nack orders"), trace.SpanKindClient, "operation.type=settle")
	f.wantRelations(f.last("nack orders"), publish, publish)

	f.must(g.Handler(func(ctx context.Context, m client.Claim) error { return g.Ack(ctx, m) })(f.ctx, f.claim(g)))
	process := f.last("process orders")
	f.wantSpan(process, trace.SpanKindConsumer, "felix.delivery.attempt=2")
	f.wantRelations(process, publish, publish)
	f.wantRelations(f.last("ack orders"), process, publish)

	first, second := f.publish(), f.publish()
	f.must(g.Ack(f.ctx, f.claim(g), f.claim(g)))
	f.wantSpan(f.last("ack orders"), trace.SpanKindClient, "batch.message_count=2", "consumer.group.name=billing")
	f.wantRelations(f.last("ack orders"), nil, first, second)

	// A record without a trace context starts a trace.
	_, err := f.c.Client.Publish(f.ctx, "orders", nil)
	f.must(err)
	f.must(g.DeadLetter(f.ctx, f.claim(g)))
	f.wantRelations(f.last("dead_letter orders"), nil)
}

func TestRunTracesHandler(t *testing.T) {
	f := newFixture(t)
	published := []sdktrace.ReadOnlySpan{f.publish(), f.publish()}
	ctx, cancel := context.WithCancel(f.ctx)
	defer cancel()
	f.must(f.group().Run(ctx, func(_ context.Context, m client.Claim) error {
		if m.Offset == 0 {
			return client.Permanent(errors.New("card declined"))
		}
		cancel()
		panic("out of tea")
	}, client.OnError(func(error) {})))

	processed := f.recorder.Ended()[len(published):]
	if len(processed) != len(published) {
		t.Fatalf("%d process spans have ended", len(processed))
	}
	for i, errorType := range []string{"*errors.errorString", "panic"} {
		f.wantSpan(processed[i], trace.SpanKindConsumer, "error.type="+errorType)
		f.wantRelations(processed[i], published[i], published[i])
	}
}

func TestLinksOnly(t *testing.T) {
	f := newFixture(t, otelfelix.WithLinksOnly())
	publish, g := f.publish(), f.group()
	f.must(g.Handler(func(context.Context, client.Claim) error { return nil })(f.ctx, f.claim(g)))
	f.wantRelations(f.last("process orders"), nil, publish)
}

func TestRequestAndReplyShareTrace(t *testing.T) {
	f := newFixture(t)
	if _, err := f.c.Request(f.ctx, "orders", client.Envelope{}); !errors.Is(err, client.ErrNoServer) {
		t.Fatalf("without a server: %v", err)
	}
	f.wantSpan(f.last("request orders"), trace.SpanKindProducer, "error.type=no_server")

	var serving sync.WaitGroup
	defer serving.Wait()
	ctx, cancel := context.WithCancel(f.ctx)
	defer cancel()
	serving.Go(func() {
		err := f.c.Serve(ctx, "orders", func(ctx context.Context, request client.Envelope) (client.Envelope, error) {
			_, lookup := f.tracer.Start(ctx, "lookup")
			defer lookup.End()
			if len(request.Data) == 0 {
				return client.Envelope{}, errors.New("no item")
			}
			return request, nil
		})
		if err != nil {
			t.Errorf("Serve: %v", err)
		}
	})
	reply, err := f.c.Request(ctx, "orders", client.Envelope{Data: []byte("tea")})
	for errors.Is(err, client.ErrNoServer) {
		reply, err = f.c.Request(ctx, "orders", client.Envelope{Data: []byte("tea")})
	}
	if err != nil || string(reply.Data) != "tea" {
		t.Fatalf("reply %q, %v", reply.Data, err)
	}
	request, process := f.last("request orders"), f.last("process orders")
	f.wantSpan(request, trace.SpanKindProducer, "operation.type=send")
	f.wantSpan(process, trace.SpanKindConsumer, "operation.type=process")
	f.wantRelations(request, nil, process)
	f.wantRelations(process, request, request)
	f.wantRelations(f.last("lookup"), process)

	if _, err := f.c.Request(ctx, "orders", client.Envelope{}); err == nil {
		t.Fatal("the handler's error was lost")
	}
	f.wantSpan(f.last("request orders"), trace.SpanKindProducer, "error.type=*client.HandlerError")
	f.wantSpan(f.last("process orders"), trace.SpanKindConsumer, "error.type=*errors.errorString")
}

// The tests of package docs cannot compile the guide's example, because it imports this module.
func TestGuideShowsExample(t *testing.T) {
	guide, err := os.ReadFile("../../docs/guides/go/tracing.md")
	if err != nil {
		t.Fatal(err)
	}
	example, err := os.ReadFile("example_test.go")
	if err != nil {
		t.Fatal(err)
	}
	_, rest, _ := strings.Cut(string(guide), "```golang\n")
	block, _, _ := strings.Cut(rest, "```")
	if block == "" || !strings.Contains(string(example), block) {
		t.Errorf("example_test.go does not contain the code of docs/guides/go/tracing.md:\n%s", block)
	}
}

func TestTransactionPropagatesItsSpansAndReportsItsOutcome(t *testing.T) {
	f := newFixture(t)
	publish := func(tx *otelfelix.Tx) error { return tx.Publish("orders", []byte("tea")) }
	f.must(f.c.Transact(f.ctx, publish))
	published := f.last("publish orders")
	f.wantSpan(published, trace.SpanKindProducer)
	g := f.group()
	m := f.claim(g)
	f.must(g.Ack(f.ctx, m))
	f.wantRelations(f.last("ack orders"), published, published)

	err := f.c.Transact(f.ctx, func(tx *otelfelix.Tx) error { return errors.Join(publish(tx), tx.Ack(m)) })
	if !errors.Is(err, client.ErrStaleClaim) {
		t.Fatalf("a transaction with a settled claim returned %v", err)
	}
	f.wantSpan(f.last("publish orders"), trace.SpanKindProducer, "error.type=stale_claim")
}
