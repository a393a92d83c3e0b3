package main

import (
	"context"
	"errors"
	"sync"

	"felix/client"
	"felix/perf/load"
)

// An asked target is felix with requests in place of records: another client answers each with what it holds.
type asked struct {
	load.Felix
	handlers int // that may run at a time
}

// service is the stream that the requests go to. It ends with the broker.
const service = "service"

// Requests are no records to the broker.
func (t asked) Counters(ctx context.Context) (load.Counters, error) {
	c, err := t.Felix.Counters(ctx)
	delete(c, load.AppendedRecords)
	return c, err
}

func (t asked) Open(ctx context.Context, c load.Config) (load.Stream, error) {
	if err := t.CreateStream(ctx, service, c); err != nil {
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
	s := &serving{caller: caller, server: server}
	ctx, stop := context.WithCancelCause(ctx)
	s.ended.Go(func() {
		reply := func(_ context.Context, data []byte) ([]byte, error) { return data, nil }
		stop(server.Serve(ctx, service, reply, client.Concurrency(t.handlers)))
	})
	for err = client.ErrNoServer; errors.Is(err, client.ErrNoServer); {
		_, err = caller.Request(ctx, service, nil)
	}
	if err != nil {
		return nil, errors.Join(err, context.Cause(ctx), s.Close(ctx))
	}
	return s, nil
}

// A serving stream is a client that asks and one that answers.
type serving struct {
	caller, server *client.Client
	ended          sync.WaitGroup // of the server
}

func (s *serving) Publisher(_ context.Context, _ int, _ []string, settle load.Settle) (load.Publisher, error) {
	p := &publisher{subjects: []string{service}, settle: settle}
	p.call(func(_ context.Context, stream string, record []byte) error {
		// Felix tells the server of a deadline, which sets a timer; NATS does not.
		_, err := s.caller.Request(context.Background(), stream, record)
		return err
	})
	return p, nil
}

// There is nothing to read.
func (s *serving) Subscribe(context.Context, int, bool) (load.Receive, error) {
	return nil, errors.ErrUnsupported
}

func (s *serving) Close(context.Context) error {
	err := errors.Join(s.caller.Close(), s.server.Close())
	s.ended.Wait()
	return err
}
