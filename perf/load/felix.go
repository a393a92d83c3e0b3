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
	"strconv"
	"strings"
	"sync"
	"time"

	"felix/broker"
	"felix/client"
)

// Felix is a Target that drives a felix broker through the public Go client.
type Felix struct {
	// Addr is the HOST:PORT of the broker.
	Addr string
	// AdminAddr is the HOST:PORT or http://HOST:PORT of the broker's admin listener. If it is empty,
	// Config.Stream must name an existing stream, and the results are not checked against the
	// broker's metrics.
	AdminAddr string
	// AllowInsecureHTTP allows sending the token to an AdminAddr on another machine without TLS.
	AllowInsecureHTTP bool
	// AdminTransport sends the requests to AdminAddr. Nil means http.DefaultTransport.
	AdminTransport http.RoundTripper
	// AdminToken returns the bearer token for a request to AdminAddr. If it is nil, the Token field
	// is used.
	AdminToken func(context.Context) (string, error)
	// CAFile is the path of a PEM file with the trusted CA certificates. If it is empty, the system
	// roots are used.
	CAFile string
	// Tenant and Namespace locate the stream. Each defaults to "default".
	Tenant, Namespace string
	Token             string
	// Transport restricts the client to one transport. With client.Auto, the client chooses.
	Transport client.Transport
	// ListenerCount is the number of addresses that the broker advertises, one per listening core.
	// A client opens a connection to each of them.
	ListenerCount int
}

const (
	// maxReaderClients limits the number of clients used by reading subscribers. Additional
	// subscribers share these clients round-robin.
	maxReaderClients = 64
	// clientRetryTimeout is how long the client retries a request.
	clientRetryTimeout = 15 * time.Second
	// bufferBytesPerConnection is the maximum amount of data that the client and the kernel buffer
	// for one connection. It is the sum of four 4 MiB client streams for publishing, a 64 MiB send
	// window, and 14 MiB of socket buffers at the two ends.
	bufferBytesPerConnection = (16 + 64 + 14) << 20
)

// Info implements Target.
func (f Felix) Info() TargetInfo {
	return TargetInfo{BrokerName: "felix", MaxBufferedBytes: int64(max(f.ListenerCount, 1)) * bufferBytesPerConnection}
}

// FetchCounters implements Target by reading the broker's /metrics endpoint.
func (f Felix) FetchCounters(ctx context.Context) (Counters, error) {
	if f.AdminAddr == "" {
		return Counters{}, nil
	}
	response, err := f.AdminRequest(ctx, http.MethodGet, "/metrics", nil)
	return parseMetrics(response), err
}

// withDefaultNames returns f with an empty Tenant or Namespace replaced by the default name.
func (f Felix) withDefaultNames() Felix {
	f.Tenant, f.Namespace = cmp.Or(f.Tenant, broker.DefaultName), cmp.Or(f.Namespace, broker.DefaultName)
	return f
}

// connectionSettings holds the fields of a Felix that Dial uses, in a form that can be sent to
// another process.
type connectionSettings struct {
	Addr, CAFile, Tenant, Namespace, Token string
	Transport                              client.Transport
}

func (f Felix) connectionSettings() connectionSettings {
	return connectionSettings{f.Addr, f.CAFile, f.Tenant, f.Namespace, f.Token, f.Transport}
}

func (s connectionSettings) felix() Felix {
	return Felix{Addr: s.Addr, CAFile: s.CAFile, Tenant: s.Tenant, Namespace: s.Namespace, Token: s.Token, Transport: s.Transport}
}

// Open implements Target.
func (f Felix) Open(ctx context.Context, c Config) (Stream, error) {
	f = f.withDefaultNames()
	s := &felixStream{target: f, config: c, name: c.Stream}
	var err error
	s.publishClient, err = f.Dial(ctx)
	if err != nil {
		return nil, err
	}
	switch {
	case c.Stream == "" && f.AdminAddr == "":
		err = errors.New("no stream to use: specify an existing stream, or an admin address to create one")
	case c.Stream == "":
		s.name = "bench-" + strings.ToLower(rand.Text())
		err = f.CreateStream(ctx, s.name, c)
	case f.AdminAddr != "":
		_, err = f.AdminRequest(ctx, http.MethodGet, f.collectionPath("stream")+"/"+url.PathEscape(c.Stream), nil)
	default:
		_, err = s.publishClient.StreamInfo(ctx, c.Stream)
		if errors.Is(err, client.ErrNotFound) {
			err = fmt.Errorf("%w: %q in namespace %s of tenant %s", ErrNoStream, c.Stream, f.Namespace, f.Tenant)
		}
	}
	if err != nil {
		return nil, errors.Join(err, s.publishClient.Close())
	}
	return s, nil
}

// A felixStream implements Stream for a felix stream or cache. It owns the clients of one run.
type felixStream struct {
	target        Felix
	config        Config
	name          string
	publishClient *client.Client // shared by the publishers; nil in a subscriber process

	mu                    sync.Mutex
	extraPublishClients   []*client.Client // with ConnectionPerPublisher, of all publishers but the first; guarded by mu
	readerClients         []*client.Client // clients of reading subscribers; guarded by mu
	slowSubscriberClients []*client.Client // one client per slow subscriber; guarded by mu

	cacheClients   []*cacheClient  // cache scenarios: one per publisher
	consumerGroups []*client.Group // ScenarioQueue: one per consumer
	stopWatches    []func()        // ScenarioWatch: one per watcher
}

// Dial returns a new client for the broker. The client uses one connection per broker core, and the
// caller must close it.
func (f Felix) Dial(ctx context.Context) (*client.Client, error) {
	f = f.withDefaultNames()
	options := []client.Option{
		client.WithTenant(f.Tenant), client.WithNamespace(f.Namespace), client.WithToken(f.Token),
		client.WithTuning(client.Tuning{RetryTimeout: clientRetryTimeout, CloseTimeout: clientRetryTimeout}),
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

func (s *felixStream) NewPublisher(ctx context.Context, index int, keys []string, reportOutcome OutcomeFunc) (Publisher, error) {
	c, err := s.publisherClient(ctx, index)
	if err != nil {
		return nil, err
	}
	if s.config.Scenario.UsesCache() {
		return s.newCacheClient(ctx, c, index, keys, reportOutcome)
	}
	var options []client.PublisherOption
	if s.config.NoAcks {
		options = append(options, client.NoAck())
	}
	out, err := c.Publisher(s.name, options...)
	if err != nil {
		return nil, err
	}
	window := s.config.maxBatchesInFlight()
	p := &felixPublisher{
		publisher:    out,
		synchronous:  !s.config.NoAcks && window == 1 && s.config.BatchRecords == 1,
		optionsByKey: [][]client.SendOption{nil},
	}
	for _, key := range keys {
		p.optionsByKey = append(p.optionsByKey, []client.SendOption{client.Key(key)})
	}
	if s.config.MessageIDs {
		p.nextID = []byte(rand.Text()[:idPrefixBytes])
	}
	for batchID := range window {
		p.ackCallbacks = append(p.ackCallbacks, func(_ client.Ack, err error) {
			switch {
			case err != nil:
				reportOutcome(batchID, outcomeFromError(err), time.Now())
			case s.config.NoAcks:
				reportOutcome(batchID, PublishOutcome{Status: SentWithoutAck}, time.Time{})
			default:
				reportOutcome(batchID, PublishOutcome{Status: Acked}, time.Now())
			}
		})
	}
	return p, nil
}

// publisherClient returns the client for the publisher with the given index.
func (s *felixStream) publisherClient(ctx context.Context, index int) (*client.Client, error) {
	if !s.config.ConnectionPerPublisher || index == 0 {
		return s.publishClient, nil
	}
	c, err := s.target.Dial(ctx)
	if err != nil {
		return nil, err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.extraPublishClients = append(s.extraPublishClients, c)
	return c, nil
}

// outcomeFromError classifies a client error as Rejected or OutcomeUnknown.
func outcomeFromError(err error) PublishOutcome {
	if rejection, ok := errors.AsType[*client.Error](err); ok && rejection.Retry != client.RetryOutcomeUnknown {
		return PublishOutcome{Rejected, err}
	}
	return PublishOutcome{OutcomeUnknown, err}
}

// A felixPublisher implements Publisher with the client's completion callbacks, which run on the
// goroutine that reads the acks.
type felixPublisher struct {
	publisher    *client.Publisher
	synchronous  bool                      // use the blocking Publish call, with one record in flight
	optionsByKey [][]client.SendOption     // indexed by key index + 1; element 0 means no key
	ackCallbacks []func(client.Ack, error) // indexed by batch ID
	nextID       []byte                    // a random prefix and a counter; nil without Config.MessageIDs
	idCount      uint64
	batch        []client.BatchRecord // reused by each publish
}

// idPrefixBytes is the length of the part of a message ID that identifies its publisher.
const idPrefixBytes = 10

func (p *felixPublisher) Publish(ctx context.Context, batchID, key int, records [][]byte) {
	options, done := p.optionsByKey[key+1], p.ackCallbacks[batchID]
	if p.nextID != nil {
		p.idCount++
		p.nextID = strconv.AppendUint(p.nextID[:idPrefixBytes], p.idCount, 36)
		var buf [3]client.SendOption
		// Ordered keeps records without a key in shard 0, as in a run without IDs.
		options = append(append(buf[:0], options...), client.Ordered(), client.ID(string(p.nextID)))
	}
	switch {
	case p.synchronous:
		done(p.publisher.Publish(ctx, records[0], options...))
	case len(records) == 1:
		p.publisher.PublishAsync(ctx, records[0], done, options...)
	default:
		p.batch = p.batch[:0]
		for _, data := range records {
			p.batch = append(p.batch, client.BatchRecord{Data: data})
		}
		p.publisher.PublishBatchAsync(ctx, p.batch, done, options...)
	}
}

func (p *felixPublisher) Flush(ctx context.Context) error { return p.publisher.Flush(ctx) }

func (s *felixStream) Subscribe(ctx context.Context, index int, slow bool) (ReceiveFunc, error) {
	if s.config.Scenario == ScenarioQueue {
		return s.newQueueWorker(ctx, index)
	}
	c, err := s.subscriberClient(ctx, index, slow)
	if err != nil {
		return nil, err
	}
	if s.config.Scenario == ScenarioWatch {
		return s.startWatch(ctx, c)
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
			return nil // The reader detects the gap from the following offsets.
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

// subscriberClient returns the client for the subscriber with the given index. Each slow subscriber
// gets its own client, so that its flow control does not stall other subscribers.
func (s *felixStream) subscriberClient(ctx context.Context, index int, slow bool) (*client.Client, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if slot := index % maxReaderClients; !slow && slot < len(s.readerClients) {
		return s.readerClients[slot], nil
	}
	c, err := s.target.Dial(ctx)
	switch {
	case err != nil:
		return nil, err
	case slow:
		s.slowSubscriberClients = append(s.slowSubscriberClients, c)
	default:
		s.readerClients = append(s.readerClients, c)
	}
	return c, nil
}

// closeClients ends all watches and consumers, and closes all connections.
func (s *felixStream) closeClients() {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, end := range s.stopWatches {
		end()
	}
	var closing sync.WaitGroup
	for _, g := range s.consumerGroups {
		closing.Go(func() { _ = g.Close() })
	}
	closing.Wait()
	clients := slices.Concat(s.readerClients, s.slowSubscriberClients, s.extraPublishClients)
	if s.publishClient != nil {
		clients = append(clients, s.publishClient)
	}
	for _, c := range clients {
		closing.Go(func() { _ = c.Close() }) // All relevant acks have already been received.
	}
	closing.Wait()
}

func (s *felixStream) Close(ctx context.Context) error {
	s.closeClients()
	if s.config.Stream != "" {
		return nil
	}
	kind := s.config.Scenario.resourceKind()
	if err := s.target.deleteResource(ctx, kind, s.name); err != nil {
		return fmt.Errorf("delete temporary %s %s: %w", kind, s.name, err)
	}
	return nil
}
