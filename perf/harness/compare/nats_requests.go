package main

import (
	"context"
	"errors"
	"sync"

	"felix/client"
	"felix/perf/load"
)

// A requestTarget drives felix with requests instead of publishes. A second client echoes each
// request.
type requestTarget struct {
	load.Felix
	maxConcurrentHandlers int // maximum number of concurrent handlers
}

// serviceStream is the stream that receives the requests.
const serviceStream = "service"

// FetchCounters omits the record count, because the broker does not count requests as records.
func (t requestTarget) FetchCounters(ctx context.Context) (load.Counters, error) {
	c, err := t.Felix.FetchCounters(ctx)
	delete(c, load.AppendedRecords)
	return c, err
}

func (t requestTarget) Open(ctx context.Context, c load.Config) (load.Stream, error) {
	if err := t.CreateStream(ctx, serviceStream, c); err != nil {
		return nil, err
	}
	caller, err := t.Dial(ctx)
	if err != nil {
		return nil, err
	}
	server, err := t.Dial(ctx)
	if err != nil {
		return nil, errors.Join(err, caller.Close())
	}
	s := &requestStream{caller: caller, server: server}
	ctx, stop := context.WithCancelCause(ctx)
	s.serveTask.Go(func() {
		reply := func(_ context.Context, request client.Envelope) (client.Envelope, error) {
			return request, nil
		}
		stop(server.Serve(ctx, serviceStream, reply, client.Concurrency(t.maxConcurrentHandlers)))
	})
	for err = client.ErrNoServer; errors.Is(err, client.ErrNoServer); {
		_, err = caller.Request(ctx, serviceStream, client.Envelope{})
	}
	if err != nil {
		return nil, errors.Join(err, context.Cause(ctx), s.Close(ctx))
	}
	return s, nil
}

// A requestStream implements load.Stream with a calling client and a serving client.
type requestStream struct {
	caller, server *client.Client
	serveTask      sync.WaitGroup // waits for Serve to return
}

func (s *requestStream) NewPublisher(
	_ context.Context, _ int, _ []string, reportOutcome load.OutcomeFunc,
) (load.Publisher, error) {
	p := &publisher{subjects: []string{serviceStream}, reportOutcome: reportOutcome}
	p.useBlockingCalls(func(_ context.Context, stream string, record []byte) error {
		// Use no deadline: felix would forward it to the server, which starts a timer. NATS does
		// not.
		_, err := s.caller.Request(context.Background(), stream, client.Envelope{Data: record})
		return err
	})
	return p, nil
}

// Subscribe is not supported, because requests are not stored.
func (s *requestStream) Subscribe(context.Context, int, bool) (load.ReceiveFunc, error) {
	return nil, errors.ErrUnsupported
}

func (s *requestStream) Close(context.Context) error {
	err := errors.Join(s.caller.Close(), s.server.Close())
	s.serveTask.Wait()
	return err
}
