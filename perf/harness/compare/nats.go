package main

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"runtime"
	"sync"
	"sync/atomic"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"

	"felix/perf/load"
)

// A natsMode selects the NATS feature that a target uses.
type natsMode string

const (
	modeCoreNATS     natsMode = "core"              // publish and subscribe without storage
	modeMemoryStream natsMode = "JetStream, memory" // a stream in memory
	modeFileStream   natsMode = "JetStream, files"  // a stream in files

	modeReplicatedStream natsMode = "JetStream, files, R3"

	modeRequestReply natsMode = "request and reply" // a second client echoes each request

	// modeWorkQueue uses file-backed JetStream work queues with periodic fsync. A consumer sends its
	// ack without waiting for a confirmation.
	modeWorkQueue natsMode = "work queue"
	// These modes use JetStream key-value buckets.
	modeMemoryKV natsMode = "KV, memory"
	modeFileKV   natsMode = "KV, files"
)

// These constants limit the buffers of a NATS run.
const (
	maxMemoryStreamRecords = 65536 // per in-memory stream
	maxMemoryStreamBytes   = 64 << 20
	// maxSubscriberPendingBytes is the size of the buffer that nats.go keeps per subscriber. An
	// overflow invalidates the run.
	maxSubscriberPendingBytes = 256 << 20
	maxBufferedRecords        = 64 << 10       // records buffered between nats.go and the load generator
	nearInfiniteTimeout       = 48 * time.Hour // without a deadline, nats.go starts a timer for every call
)

// A natsTarget implements load.Target for a NATS server.
type natsTarget struct {
	server  *load.Process
	mode    natsMode
	variant natsVariant
}

func (t natsTarget) Info() load.TargetInfo {
	return load.TargetInfo{BrokerName: "nats-server, " + string(t.mode)}
}

// publisherConnCount returns the number of connections that the publishers share. It matches the
// felix client over TCP, which opens four per listening core.
func publisherConnCount() int { return 4 * min(runtime.NumCPU(), 8) }

func (t natsTarget) FetchCounters(ctx context.Context) (load.Counters, error) {
	c, err := t.server.FelixTarget().FetchCounters(ctx)
	if t.mode == modeRequestReply || t.mode == modeMemoryKV {
		delete(c, load.AppendedRecords) // it would count replies and omit gets
	}
	return c, err
}

// shortID returns a random name. It is short because NATS sends and parses subjects and headers with
// every record.
func shortID() string { return rand.Text()[:8] }

// A natsStream implements load.Stream. It has variant.streams subjects, each with its own JetStream
// stream unless the mode is core NATS.
type natsStream struct {
	natsTarget
	config         load.Config
	name           string
	maxAge         time.Duration // of a record in a JetStream stream; 0 means no limit
	compression    jetstream.StoreCompression
	publisherConns []natsConn // shared by the publishers, round robin

	mu    sync.Mutex
	conns []*nats.Conn // of publishers and subscribers; guarded by mu

	newestConsumerJobs chan jetstream.Msg // feeds the workers of the newest queue consumer
}

func (t natsTarget) Open(ctx context.Context, c load.Config) (load.Stream, error) {
	s := &natsStream{natsTarget: t, config: c, name: shortID()}
	if err := s.open(ctx); err != nil {
		return nil, errors.Join(err, s.Close(ctx))
	}
	return s, nil
}

func (s *natsStream) open(ctx context.Context) error {
	for range publisherConnCount() {
		nc, err := s.connect()
		if err != nil {
			return err
		}
		s.publisherConns = append(s.publisherConns, nc)
	}
	switch s.mode {
	case modeCoreNATS:
		return nil
	case modeRequestReply:
		return s.startResponder(ctx)
	case modeMemoryKV, modeFileKV:
		return s.createBuckets(ctx)
	}
	var err error
	js := s.publisherConns[0].js
	for shard := 0; err == nil && shard < s.variant.streams; shard++ {
		c := jetstream.StreamConfig{
			Name: s.streamName(shard), Subjects: []string{s.subject(shard)}, Storage: jetstream.FileStorage,
			AllowBatchPublish: s.variant.method == fastPublish, AllowAtomicPublish: s.variant.method == atomicBatch,
			MaxAge: s.maxAge, Compression: s.compression,
		}
		if s.mode == modeMemoryStream {
			c.Storage, c.Discard = jetstream.MemoryStorage, jetstream.DiscardOld
			c.MaxMsgs, c.MaxBytes = maxMemoryStreamRecords, maxMemoryStreamBytes
		}
		if s.config.Scenario == load.ScenarioQueue {
			c.Retention = jetstream.WorkQueuePolicy
		}
		if s.mode == modeReplicatedStream {
			err = s.createReplicatedStream(ctx, js, c)
		} else {
			_, err = js.CreateStream(ctx, c)
		}
	}
	return err
}

// createReplicatedStream creates a stream with three replicas, and moves its leadership to the server
// that the clients are connected to.
func (s *natsStream) createReplicatedStream(ctx context.Context, js jetstream.JetStream, c jetstream.StreamConfig) (err error) {
	c.Replicas = 3
	here := s.publisherConns[0].ConnectedServerName()
	for range 250 {
		var made jetstream.Stream
		made, err = js.CreateStream(ctx, c)
		if err == nil && made.CachedInfo().Cluster.Leader == here {
			return nil
		}
		request := fmt.Appendf(nil, `{"placement":{"preferred":%q}}`, here)
		s.publisherConns[0].Request("$JS.API.STREAM.LEADER.STEPDOWN."+c.Name, request, time.Second)
		<-time.After(20 * time.Millisecond)
	}
	return fmt.Errorf("server %s did not become the leader of %s: %v", here, c.Name, err)
}

// A natsConn is a connection with its JetStream interface.
type natsConn struct {
	*nats.Conn
	js     jetstream.JetStream
	closed chan struct{}
}

// connect opens a connection, which Close closes.
func (s *natsStream) connect(options ...nats.Option) (c natsConn, err error) {
	c.closed = make(chan struct{})
	c.Conn, err = nats.Connect("tls://"+s.server.Listen, append(options,
		nats.RootCAs(s.server.CAFile), nats.Timeout(time.Minute),
		nats.ClosedHandler(func(*nats.Conn) { close(c.closed) }),
		// the record counts detect losses
		nats.ErrorHandler(func(*nats.Conn, *nats.Subscription, error) {}))...)
	if err != nil {
		return c, err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.conns = append(s.conns, c.Conn)
	c.js, err = jetstream.New(c.Conn)
	return c, err
}

// startResponder echoes requests sequentially on a separate connection.
func (s *natsStream) startResponder(ctx context.Context) error {
	nc, err := s.connect()
	if err != nil {
		return err
	}
	_, err = nc.Subscribe(s.subject(0), func(m *nats.Msg) { _ = m.Respond(m.Data) })
	return errors.Join(err, flush(ctx, nc.Conn))
}

func (s *natsStream) subject(shard int) string { return fmt.Sprintf("%s.%d", s.name, shard) }

func (s *natsStream) streamName(shard int) string { return fmt.Sprintf("%s-%d", s.name, shard) }

func (s *natsStream) usesBuckets() bool { return s.mode == modeMemoryKV || s.mode == modeFileKV }

func flush(ctx context.Context, nc *nats.Conn) error {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	return nc.FlushWithContext(ctx)
}

// Close closes the connections. A standalone server's streams are deleted with its directory.
func (s *natsStream) Close(ctx context.Context) (err error) {
	if s.mode == modeReplicatedStream && len(s.publisherConns) > 0 {
		for i := range s.variant.streams { // They would slow later runs on the same servers.
			err = errors.Join(err, s.publisherConns[0].js.DeleteStream(ctx, s.streamName(i)))
		}
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, nc := range s.conns {
		nc.Close()
	}
	return err
}

// A publisher implements load.Publisher. Its send function publishes a batch and passes the result
// to reportOutcome.
type publisher struct {
	conn          *nats.Conn
	subjects      []string // indexed by key number + 1; index 0 is for records without a key
	reportOutcome load.OutcomeFunc
	send          func(batchID int, subject string, records [][]byte)
	stop          func() // waits for work that send started; may be nil
}

func (s *natsStream) NewPublisher(
	ctx context.Context, index int, keys []string, reportOutcome load.OutcomeFunc,
) (load.Publisher, error) {
	// A publisher sends all its keys to one stream, which keeps each key in order and allows the
	// longest batches. Work queues are the exception, because every consumer's stream needs jobs.
	shard := index % s.variant.streams
	nc := s.publisherConns[index%len(s.publisherConns)]
	p := &publisher{conn: nc.Conn, subjects: []string{s.subject(shard)}, reportOutcome: reportOutcome}
	for i := range keys {
		if s.mode == modeWorkQueue {
			shard = i % s.variant.streams
		}
		p.subjects = append(p.subjects, s.subject(shard))
	}
	var err error
	switch {
	case s.usesBuckets():
		return p, s.configureBucketPublisher(ctx, p, nc.js, s.streamName(shard), keys)
	case s.mode == modeCoreNATS && s.config.NoAcks:
		p.send = func(batchID int, subject string, records [][]byte) {
			if p.write(batchID, subject, records) {
				reportOutcome(batchID, load.PublishOutcome{Status: load.SentWithoutAck}, time.Time{})
			}
		}
	case s.mode == modeCoreNATS:
		p.usePingAsAck(s.config.InFlightBatches)
	case s.mode == modeRequestReply:
		p.useBlockingCalls(func(ctx context.Context, subject string, record []byte) error {
			_, err := p.conn.RequestWithContext(ctx, subject, record)
			return err
		})
	case s.variant.method == syncPublish:
		p.useBlockingCalls(func(ctx context.Context, subject string, record []byte) error {
			_, err := nc.js.Publish(ctx, subject, record)
			return err
		})
	case s.variant.method == fastPublish:
		err = p.useFastBatches(s.config)
	case s.variant.method == atomicBatch:
		err = p.useAtomicBatches(s.config)
	default:
		err = p.useAsyncAckHandler(s.config)
	}
	return p, err
}

func (p *publisher) Publish(_ context.Context, batchID, key int, records [][]byte) {
	p.send(batchID, p.subjects[key+1], records)
}

// Flush waits for a ping response, which the server sends after reading all earlier messages.
func (p *publisher) Flush(ctx context.Context) error {
	if p.stop != nil {
		p.stop()
	}
	return flush(ctx, p.conn)
}

// outcomeFromError converts a publish error. After an error the outcome is unknown, because part of
// the batch may have been stored.
func outcomeFromError(err error) load.PublishOutcome {
	if err != nil {
		return load.PublishOutcome{Status: load.OutcomeUnknown, Err: err}
	}
	return load.PublishOutcome{Status: load.Acked}
}

// write publishes a batch without waiting for an ack. On failure it reports the batch's outcome and
// returns false.
func (p *publisher) write(batchID int, subject string, records [][]byte) (ok bool) {
	for _, record := range records {
		if err := p.conn.Publish(subject, record); err != nil {
			p.reportOutcome(batchID, outcomeFromError(err), time.Now())
			return false
		}
	}
	return true
}

// useBlockingCalls makes p publish single records by calling f, which waits for the response.
func (p *publisher) useBlockingCalls(f func(ctx context.Context, subject string, record []byte) error) {
	ctx, cancel := context.WithTimeout(context.Background(), nearInfiniteTimeout)
	p.stop = cancel
	p.send = func(batchID int, subject string, records [][]byte) {
		err := f(ctx, subject, records[0])
		p.reportOutcome(batchID, outcomeFromError(err), time.Now())
	}
}

// usePingAsAck makes p treat the response to a ping after a batch as the batch's acknowledgement: the
// server has then read the batch and queued it for every subscriber. One ping covers all waiting
// batches.
func (p *publisher) usePingAsAck(inFlight int) {
	tokens := make(chan int, inFlight) // large enough that sending never blocks
	var pinging sync.WaitGroup
	started := false
	p.send = func(batchID int, subject string, records [][]byte) {
		if !started {
			started = true
			pinging.Go(func() {
				for batchID := range tokens {
					waiting := []int{batchID}
					for range len(tokens) {
						waiting = append(waiting, <-tokens)
					}
					o := outcomeFromError(flush(context.Background(), p.conn))
					at := time.Now()
					for _, batchID := range waiting {
						p.reportOutcome(batchID, o, at)
					}
				}
			})
		}
		if p.write(batchID, subject, records) {
			tokens <- batchID
		}
	}
	p.stop = func() {
		close(tokens)
		pinging.Wait()
	}
}

// An inFlightBatch holds the reusable messages of one batch ID and tracks their acknowledgements.
type inFlightBatch struct {
	messages        []nats.Msg
	unackedMessages atomic.Int64          // messages not yet acknowledged
	err             atomic.Pointer[error] // error of any failed message
}

// useAsyncAckHandler makes p publish to JetStream asynchronously and process acknowledgements in the
// callbacks of nats.go.
func (p *publisher) useAsyncAckHandler(c load.Config) error {
	batches, owner := make([]inFlightBatch, c.InFlightBatches), make(map[*nats.Msg]int, c.InFlightBatches*c.BatchRecords)
	for batchID := range batches {
		batches[batchID].messages = make([]nats.Msg, c.BatchRecords)
		for i := range batches[batchID].messages {
			m := &batches[batchID].messages[i]
			m.Data = make([]byte, c.PayloadBytes)
			owner[m] = batchID
		}
	}
	acknowledged := func(m *nats.Msg, err error) {
		batchID := owner[m]
		b := &batches[batchID]
		if err != nil {
			b.err.Store(&err)
		}
		if b.unackedMessages.Add(-1) > 0 {
			return
		}
		o := outcomeFromError(nil)
		if failed := b.err.Swap(nil); failed != nil {
			o = outcomeFromError(*failed)
		}
		p.reportOutcome(batchID, o, time.Now())
	}
	js, err := jetstream.New(p.conn,
		// the load generator limits the window
		jetstream.WithPublishAsyncMaxPending(c.InFlightBatches*c.BatchRecords+1),
		jetstream.WithPublishAsyncAckHandler(func(_ jetstream.JetStream, m *nats.Msg, _ *jetstream.PubAck) {
			acknowledged(m, nil)
		}),
		jetstream.WithPublishAsyncErrHandler(func(_ jetstream.JetStream, m *nats.Msg, err error) { acknowledged(m, err) }))
	p.send = func(batchID int, subject string, records [][]byte) {
		b := &batches[batchID]
		b.unackedMessages.Store(int64(len(records)))
		for i, record := range records {
			m := &b.messages[i]
			m.Subject = subject
			copy(m.Data, record) // nats.go may resend the message
			if _, err := js.PublishMsgAsync(m); err != nil {
				acknowledged(m, err)
			}
		}
	}
	return err
}

// A subscriber receives every record of a stream on its own connection.
type subscriber struct {
	mu             sync.Mutex
	buffered       []*nats.Msg   // guarded by mu
	bufferNonEmpty chan struct{} // signalled when buffered becomes non-empty
	bufferDrained  chan struct{} // signalled when a full buffer has been taken
	spareBuffer    []*nats.Msg   // owned by receive
}

func (s *natsStream) Subscribe(ctx context.Context, index int, _ bool) (load.ReceiveFunc, error) {
	if s.config.Scenario == load.ScenarioQueue {
		return s.newQueueWorker(ctx, index)
	}
	if s.usesBuckets() {
		return s.startWatch(ctx)
	}
	nc, err := s.connect()
	if err != nil {
		return nil, err
	}
	in := &subscriber{bufferNonEmpty: make(chan struct{}, 1), bufferDrained: make(chan struct{}, 1)}
	sub, err := nc.Subscribe(s.name+".*", func(m *nats.Msg) { in.deliver(m, nc.closed) })
	if err != nil {
		return nil, err
	}
	return in.receive, errors.Join(sub.SetPendingLimits(-1, maxSubscriberPendingBytes), flush(ctx, nc.Conn))
}

// notify sends a signal on c unless one is already pending.
func notify(c chan struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

// deliver is the callback that nats.go calls for each record. It blocks while the buffer is full.
func (s *subscriber) deliver(m *nats.Msg, closed <-chan struct{}) {
	s.mu.Lock()
	s.buffered = append(s.buffered, m)
	n := len(s.buffered)
	s.mu.Unlock()
	if n == 1 {
		notify(s.bufferNonEmpty)
	}
	if n >= maxBufferedRecords {
		select {
		case <-s.bufferDrained:
		case <-closed:
		}
	}
}

// receive waits for records and calls handle for each buffered record.
func (s *subscriber) receive(ctx context.Context, handle func(load.Record)) error {
	select {
	case <-s.bufferNonEmpty:
	case <-ctx.Done():
		return ctx.Err()
	}
	s.mu.Lock()
	s.buffered, s.spareBuffer = s.spareBuffer[:0], s.buffered
	s.mu.Unlock()
	if len(s.spareBuffer) >= maxBufferedRecords {
		notify(s.bufferDrained)
	}
	for i, m := range s.spareBuffer {
		handle(load.Record{Payload: m.Data})
		s.spareBuffer[i] = nil
	}
	return nil
}
