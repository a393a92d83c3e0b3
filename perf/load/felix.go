package load

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"net/http"
	"net/netip"
	"net/url"
	"slices"
	"strings"
	"sync"
	"time"

	"felix/broker"
	"felix/client"
)

// Felix is a felix broker that is driven through the public Go client.
type Felix struct {
	// Addr is the HOST:PORT of the broker.
	Addr string
	// Admin is the HOST:PORT or http://HOST:PORT of its admin listener. Without it no stream can be made, so that one
	// must exist, and nothing is compared with the broker's counts.
	Admin string
	// AdminTransport sends the requests to Admin. Nil means http.DefaultTransport.
	AdminTransport http.RoundTripper
	// AdminToken returns the bearer token for a request to Admin. Nil means Token.
	AdminToken func(context.Context) (string, error)
	// CAFile is a PEM file with the certificates to trust. Without it those of the system are trusted.
	CAFile string
	// Tenant and Namespace of the stream; "default" without them.
	Tenant, Namespace string
	Token             string
	// Transport is the only one to dial the broker over, unless it is client.Auto.
	Transport client.Transport
	// PublishOptions are those of all publishers.
	PublishOptions []client.PublishOption
	// Cores is how many addresses the broker announces, one per listening core; each gets a connection.
	Cores int
}

const (
	// maxReaderClients bounds the clients of subscribers that read; beyond it they share them in turn.
	maxReaderClients = 64
	// clientDeadline is how long the client tries again.
	clientDeadline = 15 * time.Second
	// connectionBytes is what a client and the kernel hold per connection at most: 4 publish streams of 4 MiB, a send
	// window of 64 MiB, and 14 MiB in the buffers of both sockets.
	connectionBytes = (16 + 64 + 14) << 20
)

func (f Felix) Info() Info {
	return Info{Broker: "felix", BufferBytes: int64(max(f.Cores, 1)) * connectionBytes}
}

func (f Felix) Counters(ctx context.Context) (Counters, error) {
	if f.Admin == "" {
		return Counters{}, nil
	}
	response, err := f.AdminRequest(ctx, http.MethodGet, "/metrics", nil)
	return parseMetrics(response), err
}

// withDefaultNames returns f with tenant and namespace.
func (f Felix) withDefaultNames() Felix {
	f.Tenant, f.Namespace = cmp.Or(f.Tenant, broker.DefaultName), cmp.Or(f.Namespace, broker.DefaultName)
	return f
}

func (f Felix) Open(ctx context.Context, c Config) (Stream, error) {
	f = f.withDefaultNames()
	s := &felixStream{felix: f, config: c, name: c.Stream}
	var err error
	if s.writer, err = f.Dial(ctx); err != nil {
		return nil, err
	}
	switch {
	case c.Stream == "" && f.Admin == "":
		err = errors.New("a stream is needed, and only the admin listener makes one; name either")
	case c.Stream == "":
		s.name = "bench-" + strings.ToLower(rand.Text())
		err = f.CreateStream(ctx, s.name, c)
	case f.Admin != "":
		_, err = f.AdminRequest(ctx, http.MethodGet, f.collectionPath("stream")+"/"+url.PathEscape(c.Stream), nil)
	default: // a broker that makes streams on first use makes it now
		if _, err = s.writer.StreamInfo(ctx, c.Stream); errors.Is(err, client.ErrNotFound) {
			err = fmt.Errorf("%w: %q in namespace %s of tenant %s", ErrNoStream, c.Stream, f.Namespace, f.Tenant)
		}
	}
	if err != nil {
		return nil, errors.Join(err, s.writer.Close())
	}
	return s, nil
}

// A felixStream is a stream and the clients that use it.
type felixStream struct {
	felix  Felix
	config Config
	name   string
	writer *client.Client // of all publishers

	mu          sync.Mutex
	readers     []*client.Client // by place; guarded by mu
	slowClients []*client.Client // of subscribers that do not read; guarded by mu

	cacheClients []*cacheClient  // of a cache, by index
	groups       []*client.Group // of a queue, by consumer
	stopWatches  []func()        // of watches
}

// Dial makes a client with one connection to each core of the broker.
func (f Felix) Dial(ctx context.Context) (*client.Client, error) {
	f = f.withDefaultNames()
	options := []client.Option{
		client.WithTenant(f.Tenant), client.WithNamespace(f.Namespace), client.WithToken(f.Token),
		client.WithTuning(client.Tuning{Deadline: clientDeadline, CloseTimeout: clientDeadline}),
		client.WithTransport(f.Transport),
	}
	if f.CAFile != "" {
		options = append(options, client.WithCAFile(f.CAFile))
	}
	if addr, err := netip.ParseAddrPort(f.Addr); err == nil && addr.Addr().IsLoopback() {
		options = append(options, client.WithServerName("localhost"))
	}
	return client.Dial(ctx, f.Addr, options...)
}

func (s *felixStream) Publisher(ctx context.Context, index int, keys []string, settle Settle) (Publisher, error) {
	if s.config.Scenario.UsesCache() {
		return s.newCacheClient(ctx, index, keys, settle)
	}
	options := slices.Clone(s.felix.PublishOptions)
	if s.config.Unacked {
		options = append(options, client.NoAck())
	}
	out, err := s.writer.Publisher(s.name, options...)
	if err != nil {
		return nil, err
	}
	window := s.config.window()
	p := &felixPublisher{out: out, synchronous: !s.config.Unacked && window == 1 &&
		s.config.Batch == 1, keyOptions: [][]client.PublishOption{nil}}
	for _, key := range keys {
		p.keyOptions = append(p.keyOptions, []client.PublishOption{client.Key(key)})
	}
	for token := range window {
		p.callbacks = append(p.callbacks, func(_ client.Ack, err error) {
			switch {
			case err != nil:
				settle(token, outcomeFromError(err), time.Now())
			case s.config.Unacked:
				settle(token, Outcome{Status: Sent}, time.Time{})
			default:
				settle(token, Outcome{Status: Acked}, time.Now())
			}
		})
	}
	return p, nil
}

// outcomeFromError says what an error of the client means.
func outcomeFromError(err error) Outcome {
	var rejection *client.Error
	if errors.As(err, &rejection) && rejection.Retry != client.RetryOutcomeUnknown {
		return Outcome{Rejected, err}
	}
	return Outcome{Unknown, err}
}

// A felixPublisher takes answers where the client reads them.
type felixPublisher struct {
	out         *client.Publisher
	synchronous bool                      // one at a time: Publish waits for the answer itself, as a program does
	keyOptions  [][]client.PublishOption  // by number of the key + 1; the first is none
	callbacks   []func(client.Ack, error) // by token
}

func (p *felixPublisher) Publish(ctx context.Context, token, key int, records [][]byte) {
	options, done := p.keyOptions[key+1], p.callbacks[token]
	switch {
	case p.synchronous:
		done(p.out.Publish(ctx, records[0], options...))
	case len(records) == 1:
		p.out.PublishAsync(ctx, records[0], done, options...)
	default:
		p.out.PublishBatchAsync(ctx, records, done, options...)
	}
}

func (p *felixPublisher) Flush(ctx context.Context) error { return p.out.Flush(ctx) }

func (s *felixStream) Subscribe(ctx context.Context, index int, slow bool) (Receive, error) {
	if s.config.Scenario == Queue {
		return s.newQueueWorker(ctx, index)
	}
	c, err := s.subscriberClient(ctx, index, slow)
	if err != nil {
		return nil, err
	}
	if s.config.Scenario == Watch {
		return s.watch(ctx, c)
	}
	sub, err := c.Subscribe(ctx, s.name, client.FromLatest())
	if err != nil {
		return nil, err
	}
	return func(ctx context.Context, handle func(Record)) error {
		b, err := sub.NextBatch(ctx)
		var gap *client.GapError
		switch {
		case errors.As(err, &gap):
			return nil // the offsets behind it tell the same
		case err != nil:
			return err
		}
		for offset, payload := range b.All() {
			handle(Record{Shard: b.Shard, Offset: uint64(offset), HasOffset: true, Payload: payload})
		}
		b.Release()
		return nil
	}, nil
}

// subscriberClient is the client of a subscriber. A slow one has its own, whose flow control holds up nobody else.
func (s *felixStream) subscriberClient(ctx context.Context, index int, slow bool) (*client.Client, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if slot := index % maxReaderClients; !slow && slot < len(s.readers) {
		return s.readers[slot], nil
	}
	c, err := s.felix.Dial(ctx)
	switch {
	case err != nil:
		return nil, err
	case slow:
		s.slowClients = append(s.slowClients, c)
	default:
		s.readers = append(s.readers, c)
	}
	return c, nil
}

func (s *felixStream) Close(ctx context.Context) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, end := range s.stopWatches {
		end()
	}
	var closing sync.WaitGroup
	for _, g := range s.groups {
		closing.Go(func() { _ = g.Close() })
	}
	closing.Wait()
	for _, c := range append(append(s.readers, s.slowClients...), s.writer) {
		closing.Go(func() { _ = c.Close() }) // every answer that counts was taken before
	}
	closing.Wait()
	if s.config.Stream != "" {
		return nil
	}
	kind := s.config.Scenario.resourceKind()
	if err := s.felix.deleteResource(ctx, kind, s.name); err != nil {
		return fmt.Errorf("%s %s was left behind: %w", kind, s.name, err)
	}
	return nil
}
