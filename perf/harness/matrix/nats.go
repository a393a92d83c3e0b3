package main

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"hash/fnv"
	"os"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"

	"felix/perf/load"
)

// A mode selects the NATS feature that a target uses.
type mode string

const (
	core   mode = "core"              // publish and subscribe without storage
	memory mode = "JetStream, memory" // a stream in memory
	file   mode = "JetStream, files"  // a stream in files

	replicated mode = "JetStream, files, R3"

	requests mode = "request and reply" // a second client echoes each request

	// These modes use a file-backed JetStream work queue with periodic fsync. With plainAck the
	// consumer only sends its ack; with doubleAck it also waits for the server's confirmation.
	plainAck  mode = "work queue, acks sent"
	doubleAck mode = "work queue, acks confirmed"
	// These modes use JetStream key-value buckets.
	memoryKeys mode = "KV, memory"
	fileKeys   mode = "KV, files"
)

// These constants limit the buffers of a NATS run.
const (
	streamRecords = 65536 // per in-memory stream, as in felix
	streamBytes   = 64 << 20
	// nats.go's buffer per subscriber; an overflow invalidates the run
	pendingBytes       = 256 << 20
	maxBufferedRecords = 64 << 10       // records buffered between nats.go and the load generator
	noDeadline         = 48 * time.Hour // without a deadline, nats.go starts a timer for every call
)

// A natsTarget implements load.Target for a NATS server.
type natsTarget struct {
	server *load.Process
	mode   mode
}

func (t natsTarget) Info() load.Info {
	// Per connection, this is the user-space buffering plus the kernel's maximum socket buffers.
	return load.Info{Broker: "nats-server, " + string(t.mode),
		BufferBytes: int64(connections()) * (64<<10 + tcpMax("rmem") + tcpMax("wmem"))}
}

func tcpMax(which string) (n int64) {
	text, _ := os.ReadFile("/proc/sys/net/ipv4/tcp_" + which)
	_, _ = fmt.Sscan(string(text), new(int64), new(int64), &n)
	return n
}

// connections returns the number of connections that the publishers share. It matches the felix
// client over TCP, which opens four per listening core.
func connections() int { return 4 * min(runtime.NumCPU(), 8) }

func (t natsTarget) Counters(ctx context.Context) (load.Counters, error) {
	c, err := t.server.Felix().Counters(ctx)
	if t.mode == requests || t.mode == memoryKeys {
		delete(c, load.AppendedRecords) // it would count replies and omit gets
	}
	return c, err
}

// A natsStream implements load.Stream. It has one subject per shard.
type natsStream struct {
	natsTarget
	config load.Config
	name   string
	conns  []*nats.Conn // shared by the publishers, round robin

	mu              sync.Mutex
	subscriberConns []*nats.Conn // the subscribers' connections; guarded by mu

	bucket jetstream.KeyValue // nil unless the mode uses a bucket
	jobs   chan jetstream.Msg // feeds the workers of the newest queue consumer
}

func (t natsTarget) Open(ctx context.Context, c load.Config) (load.Stream, error) {
	s := &natsStream{natsTarget: t, config: c, name: "bench-" + strings.ToLower(rand.Text())}
	if err := s.open(ctx); err != nil {
		return nil, errors.Join(err, s.Close(ctx))
	}
	return s, nil
}

func (s *natsStream) open(ctx context.Context) error {
	for range connections() {
		nc, err := s.connect()
		if err != nil {
			return err
		}
		s.conns = append(s.conns, nc)
	}
	switch s.mode {
	case core:
		return nil
	case requests:
		return s.startResponder(ctx)
	case memoryKeys, fileKeys:
		return s.openBucket(ctx)
	}
	js, err := jetstream.New(s.conns[0])
	for shard := 0; err == nil && shard < s.config.Shards; shard++ {
		c := jetstream.StreamConfig{Name: fmt.Sprintf("%s-%d",
			s.name, shard), Subjects: []string{s.subject(shard)}, Storage: jetstream.FileStorage}
		if s.mode == memory {
			c.Storage, c.Discard = jetstream.MemoryStorage, jetstream.DiscardOld
			c.MaxMsgs, c.MaxBytes = streamRecords, streamBytes
		}
		if s.config.Scenario == load.Queue {
			c.Retention = jetstream.WorkQueuePolicy
		}
		if s.mode == replicated {
			err = s.createReplicated(ctx, js, c)
		} else {
			_, err = js.CreateStream(ctx, c)
		}
	}
	return err
}

// createReplicated creates a stream with three replicas, and moves its leadership to the server
// that the clients are connected to.
func (s *natsStream) createReplicated(ctx context.Context, js jetstream.JetStream, c jetstream.StreamConfig) (err error) {
	c.Replicas = 3
	here := s.conns[0].ConnectedServerName()
	for range 50 {
		var made jetstream.Stream
		made, err = js.CreateStream(ctx, c)
		if err == nil && made.CachedInfo().Cluster.Leader == here {
			return nil
		}
		request := fmt.Appendf(nil, `{"placement":{"preferred":%q}}`, here)
		s.conns[0].Request("$JS.API.STREAM.LEADER.STEPDOWN."+c.Name, request, time.Second)
		<-time.After(100 * time.Millisecond)
	}
	return fmt.Errorf("server %s did not become the leader of %s: %v", here, c.Name, err)
}

func (s *natsStream) connect() (*nats.Conn, error) {
	return nats.Connect("tls://"+s.server.Listen, nats.RootCAs(s.server.CAFile), nats.Timeout(time.Minute),
		// the record counts detect losses
		nats.ErrorHandler(func(*nats.Conn, *nats.Subscription, error) {}))
}

// startResponder echoes requests sequentially on a separate connection.
func (s *natsStream) startResponder(ctx context.Context) error {
	nc, err := s.connect()
	if err != nil {
		return err
	}
	s.subscriberConns = append(s.subscriberConns, nc)
	_, err = nc.Subscribe(s.subject(0), func(m *nats.Msg) { _ = m.Respond(m.Data) })
	return errors.Join(err, flush(ctx, nc))
}

func (s *natsStream) subject(shard int) string { return fmt.Sprintf("%s.%d", s.name, shard) }

func flush(ctx context.Context, nc *nats.Conn) error {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	return nc.FlushWithContext(ctx)
}

// Close closes the connections. The streams are deleted together with the server's directory.
func (s *natsStream) Close(context.Context) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, nc := range append(s.conns, s.subscriberConns...) {
		nc.Close()
	}
	return nil
}

// A publisher implements load.Publisher. Its send function publishes a batch and reports the
// outcome to settle.
type publisher struct {
	conn     *nats.Conn // nil for requests to felix
	subjects []string   // indexed by key number + 1; index 0 is for records without a key
	settle   load.Settle
	send     func(token int, subject string, records [][]byte)
	stop     func() // waits for work that send started; may be nil
}

func (s *natsStream) Publisher(
	ctx context.Context, index int, keys []string, settle load.Settle,
) (load.Publisher, error) {
	p := &publisher{conn: s.conns[index%len(s.conns)], subjects: []string{s.subject(0)}, settle: settle}
	for _, key := range keys {
		h := fnv.New32a()
		h.Write([]byte(key))
		p.subjects = append(p.subjects, s.subject(int(h.Sum32()%uint32(s.config.Shards))))
	}
	js, err := jetstream.New(p.conn)
	switch {
	case s.bucket != nil:
		return p, s.useBucket(ctx, p, keys)
	case s.mode == core && s.config.Unacked:
		p.send = func(token int, subject string, records [][]byte) {
			if p.write(token, subject, records) {
				settle(token, load.Outcome{Status: load.Sent}, time.Time{})
			}
		}
	case s.mode == core:
		p.ackByPing(s.config.InFlight)
	case s.mode == requests:
		p.useBlockingCalls(func(ctx context.Context, subject string, record []byte) error {
			_, err := p.conn.RequestWithContext(ctx, subject, record)
			return err
		})
	case s.config.InFlight == 1 && s.config.Batch == 1:
		p.useBlockingCalls(func(ctx context.Context, subject string, record []byte) error {
			_, err := js.Publish(ctx, subject, record)
			return err
		})
	default:
		err = p.ackByHandler(s.config)
	}
	return p, err
}

func (p *publisher) Publish(_ context.Context, token, key int, records [][]byte) {
	p.send(token, p.subjects[key+1], records)
}

// Flush waits for a ping response, which the server sends after reading all earlier messages.
func (p *publisher) Flush(ctx context.Context) error {
	if p.stop != nil {
		p.stop()
	}
	if p.conn == nil {
		return nil
	}
	return flush(ctx, p.conn)
}

// outcome converts a publish error. After an error the outcome is unknown, because part of the
// batch may have been stored.
func outcome(err error) load.Outcome {
	if err != nil {
		return load.Outcome{Status: load.Unknown, Err: err}
	}
	return load.Outcome{Status: load.Acked}
}

// write publishes a batch without waiting. On failure it settles the batch and returns false.
func (p *publisher) write(token int, subject string, records [][]byte) (ok bool) {
	for _, record := range records {
		if err := p.conn.Publish(subject, record); err != nil {
			p.settle(token, outcome(err), time.Now())
			return false
		}
	}
	return true
}

// useBlockingCalls makes p publish single records by calling f, which waits for the response.
func (p *publisher) useBlockingCalls(f func(ctx context.Context, subject string, record []byte) error) {
	ctx, cancel := context.WithTimeout(context.Background(), noDeadline)
	p.stop = cancel
	p.send = func(token int, subject string, records [][]byte) {
		err := f(ctx, subject, records[0])
		p.settle(token, outcome(err), time.Now())
	}
}

// ackByPing makes p treat the response to a ping after a batch as the batch's acknowledgement: the
// server has then read the batch and queued it for every subscriber. One ping covers all waiting
// batches.
func (p *publisher) ackByPing(inFlight int) {
	tokens := make(chan int, inFlight) // large enough that sending never blocks
	var pinging sync.WaitGroup
	started := false
	p.send = func(token int, subject string, records [][]byte) {
		if !started {
			started = true
			pinging.Go(func() {
				for token := range tokens {
					waiting := []int{token}
					for range len(tokens) {
						waiting = append(waiting, <-tokens)
					}
					o := outcome(flush(context.Background(), p.conn))
					at := time.Now()
					for _, token := range waiting {
						p.settle(token, o, at)
					}
				}
			})
		}
		if p.write(token, subject, records) {
			tokens <- token
		}
	}
	p.stop = func() {
		close(tokens)
		pinging.Wait()
	}
}

// A batch holds the reusable messages of one in-flight token and tracks their acknowledgements.
type batch struct {
	messages []nats.Msg
	unacked  atomic.Int64          // messages not yet acknowledged
	err      atomic.Pointer[error] // error of any failed message
}

// ackByHandler makes p publish to JetStream asynchronously and process acknowledgements in the
// callbacks of nats.go.
func (p *publisher) ackByHandler(c load.Config) error {
	batches, owner := make([]batch, c.InFlight), make(map[*nats.Msg]int, c.InFlight*c.Batch)
	for token := range batches {
		batches[token].messages = make([]nats.Msg, c.Batch)
		for i := range batches[token].messages {
			m := &batches[token].messages[i]
			m.Data = make([]byte, c.Size)
			owner[m] = token
		}
	}
	acknowledged := func(m *nats.Msg, err error) {
		token := owner[m]
		b := &batches[token]
		if err != nil {
			b.err.Store(&err)
		}
		if b.unacked.Add(-1) > 0 {
			return
		}
		o := outcome(nil)
		if failed := b.err.Swap(nil); failed != nil {
			o = outcome(*failed)
		}
		p.settle(token, o, time.Now())
	}
	js, err := jetstream.New(p.conn,
		// the load generator limits the window
		jetstream.WithPublishAsyncMaxPending(c.InFlight*c.Batch+1),
		jetstream.WithPublishAsyncAckHandler(func(_ jetstream.JetStream, m *nats.Msg, _ *jetstream.PubAck) {
			acknowledged(m, nil)
		}),
		jetstream.WithPublishAsyncErrHandler(func(_ jetstream.JetStream, m *nats.Msg, err error) { acknowledged(m, err) }))
	p.send = func(token int, subject string, records [][]byte) {
		b := &batches[token]
		b.unacked.Store(int64(len(records)))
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
	mu      sync.Mutex
	ready   []*nats.Msg   // guarded by mu
	more    chan struct{} // signalled when ready becomes non-empty
	drained chan struct{} // signalled when a full buffer has been taken
	spare   []*nats.Msg   // owned by receive
}

func (s *natsStream) Subscribe(ctx context.Context, index int, _ bool) (load.Receive, error) {
	if s.config.Scenario == load.Queue {
		return s.worker(ctx, index)
	}
	if s.bucket != nil {
		return s.watch(ctx)
	}
	nc, err := s.connect()
	if err != nil {
		return nil, err
	}
	s.mu.Lock()
	s.subscriberConns = append(s.subscriberConns, nc)
	s.mu.Unlock()
	in := &subscriber{more: make(chan struct{}, 1), drained: make(chan struct{}, 1)}
	closed := make(chan struct{})
	nc.SetClosedHandler(func(*nats.Conn) { close(closed) })
	sub, err := nc.Subscribe(s.name+".*", func(m *nats.Msg) { in.deliver(m, closed) })
	if err != nil {
		return nil, err
	}
	return in.receive, errors.Join(sub.SetPendingLimits(-1, pendingBytes), flush(ctx, nc))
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
	s.ready = append(s.ready, m)
	n := len(s.ready)
	s.mu.Unlock()
	if n == 1 {
		notify(s.more)
	}
	if n >= maxBufferedRecords {
		select {
		case <-s.drained:
		case <-closed:
		}
	}
}

// receive waits for records and passes all buffered records to take.
func (s *subscriber) receive(ctx context.Context, take func(load.Record)) error {
	select {
	case <-s.more:
	case <-ctx.Done():
		return ctx.Err()
	}
	s.mu.Lock()
	s.ready, s.spare = s.spare[:0], s.ready
	s.mu.Unlock()
	if len(s.spare) >= maxBufferedRecords {
		notify(s.drained)
	}
	for i, m := range s.spare {
		take(load.Record{Payload: m.Data})
		s.spare[i] = nil
	}
	return nil
}
