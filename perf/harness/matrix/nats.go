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

// How a target uses NATS.
type mode string

const (
	core   mode = "core"              // publish and subscribe, nothing is kept
	memory mode = "JetStream, memory" // a stream in memory
	file   mode = "JetStream, files"  // a stream in files

	replicated mode = "JetStream, files, R3"

	requests mode = "request and reply" // another client answers each with what it holds

	// A work queue of JetStream in files, which are synced later. An ack is sent, or is answered as well.
	plainAck  mode = "work queue, acks sent"
	doubleAck mode = "work queue, acks answered"
	// Key-value buckets of JetStream.
	memoryKeys mode = "KV, memory"
	fileKeys   mode = "KV, files"
)

// Bounds.
const (
	streamRecords = 65536 // of a stream in memory, as in felix
	streamBytes   = 64 << 20
	pendingBytes  = 256 << 20      // that nats.go keeps for a subscriber; what comes beyond is lost, and the run void
	maxTaken      = 64 << 10       // records that a subscriber has taken from it and the engine has not
	noDeadline    = 48 * time.Hour // nats.go wants a deadline, or sets a timer for each call: this never comes
)

// A target drives a nats-server.
type target struct {
	server *load.Process
	mode   mode
}

func (t target) Info() load.Info {
	// What the client and the server buffer, and what the kernel gives a socket at most, per connection.
	return load.Info{Broker: "nats-server, " + string(t.mode),
		BufferBytes: int64(connections()) * (64<<10 + tcpMax("rmem") + tcpMax("wmem"))}
}

func tcpMax(which string) (n int64) {
	text, _ := os.ReadFile("/proc/sys/net/ipv4/tcp_" + which)
	_, _ = fmt.Sscan(string(text), new(int64), new(int64), &n)
	return n
}

// connections is how many the publishers share: as many as the felix client has over TCP, four per listening core.
func connections() int { return 4 * min(runtime.NumCPU(), 8) }

func (t target) Counters(ctx context.Context) (load.Counters, error) {
	c, err := t.server.Felix().Counters(ctx)
	if t.mode == requests || t.mode == memoryKeys {
		delete(c, load.AppendedRecords) // which has the replies, too, and no gets
	}
	return c, err
}

// A stream of NATS is the subjects of a run.
type natsStream struct {
	target
	config load.Config
	name   string
	conns  []*nats.Conn // of publishers, used in turn

	mu  sync.Mutex
	own []*nats.Conn // of subscribers; guarded by mu

	bucket jetstream.KeyValue // nil without one
	jobs   chan jetstream.Msg // of the newest consumer of a queue
}

func (t target) Open(ctx context.Context, c load.Config) (load.Stream, error) {
	s := &natsStream{target: t, config: c, name: "bench-" + strings.ToLower(rand.Text())}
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
		return s.reply(ctx)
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
			err = s.replicate(ctx, js, c)
		} else {
			_, err = js.CreateStream(ctx, c)
		}
	}
	return err
}

// replicate creates a stream with three copies, and has the server lead it that the clients are connected to.
func (s *natsStream) replicate(ctx context.Context, js jetstream.JetStream, c jetstream.StreamConfig) (err error) {
	c.Replicas = 3
	here := s.conns[0].ConnectedServerName()
	for range 50 {
		var made jetstream.Stream
		if made, err = js.CreateStream(ctx, c); err == nil && made.CachedInfo().Cluster.Leader == here {
			return nil
		}
		wish := fmt.Appendf(nil, `{"placement":{"preferred":%q}}`, here)
		s.conns[0].Request("$JS.API.STREAM.LEADER.STEPDOWN."+c.Name, wish, time.Second)
		<-time.After(100 * time.Millisecond)
	}
	return fmt.Errorf("%s does not come to lead %s: %v", here, c.Name, err)
}

func (s *natsStream) connect() (*nats.Conn, error) {
	return nats.Connect("tls://"+s.server.Listen, nats.RootCAs(s.server.CAFile), nats.Timeout(time.Minute),
		nats.ErrorHandler(func(*nats.Conn, *nats.Subscription, error) {})) // what is lost is found by the counts
}

// reply answers requests over a connection of its own, one after the other.
func (s *natsStream) reply(ctx context.Context) error {
	nc, err := s.connect()
	if err != nil {
		return err
	}
	s.own = append(s.own, nc)
	_, err = nc.Subscribe(s.subject(0), func(m *nats.Msg) { _ = m.Respond(m.Data) })
	return errors.Join(err, flush(ctx, nc))
}

func (s *natsStream) subject(shard int) string { return fmt.Sprintf("%s.%d", s.name, shard) }

func flush(ctx context.Context, nc *nats.Conn) error {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	return nc.FlushWithContext(ctx)
}

// The server's store goes with the server.
func (s *natsStream) Close(context.Context) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, nc := range append(s.conns, s.own...) {
		nc.Close()
	}
	return nil
}

// A publisher publishes batches with send, which gives each its outcome.
type publisher struct {
	conn     *nats.Conn // nil for felix, which is called
	subjects []string   // by number of the key + 1; the first is that of records without key
	settle   load.Settle
	send     func(token int, subject string, records [][]byte)
	end      func() // waits for what send has started; nil when there is nothing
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
				settle(token, load.Outcome{Fate: load.Sent}, time.Time{})
			}
		}
	case s.mode == core:
		p.answerByPing(s.config.InFlight)
	case s.mode == requests:
		p.call(func(ctx context.Context, subject string, record []byte) error {
			_, err := p.conn.RequestWithContext(ctx, subject, record)
			return err
		})
	case s.config.InFlight == 1 && s.config.Batch == 1:
		p.call(func(ctx context.Context, subject string, record []byte) error {
			_, err := js.Publish(ctx, subject, record)
			return err
		})
	default:
		err = p.answerByHandler(s.config)
	}
	return p, err
}

func (p *publisher) Publish(_ context.Context, token, key int, records [][]byte) {
	p.send(token, p.subjects[key+1], records)
}

// Flush waits for an answer of the server, which it gives when it has read everything before.
func (p *publisher) Flush(ctx context.Context) error {
	if p.end != nil {
		p.end()
	}
	if p.conn == nil {
		return nil
	}
	return flush(ctx, p.conn)
}

// outcome is what an error of a publish means: some of a batch may be there.
func outcome(err error) load.Outcome {
	if err != nil {
		return load.Outcome{Fate: load.Unknown, Err: err}
	}
	return load.Outcome{Fate: load.Acked}
}

// write writes a batch, and settles it when that fails.
func (p *publisher) write(token int, subject string, records [][]byte) (ok bool) {
	for _, record := range records {
		if err := p.conn.Publish(subject, record); err != nil {
			p.settle(token, outcome(err), time.Now())
			return false
		}
	}
	return true
}

// call publishes one record after the other, each by a call that waits for its answer.
func (p *publisher) call(f func(ctx context.Context, subject string, record []byte) error) {
	ctx, cancel := context.WithTimeout(context.Background(), noDeadline)
	p.end = cancel
	p.send = func(token int, subject string, records [][]byte) {
		err := f(ctx, subject, records[0])
		p.settle(token, outcome(err), time.Now())
	}
}

// answerByPing takes the server's answer to a ping behind a batch as the answer to it: the server has read the batch
// and queued it for every subscriber. One ping stands for all batches that wait for one.
func (p *publisher) answerByPing(inFlight int) {
	tokens := make(chan int, inFlight) // room for all, so that sending never blocks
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
	p.end = func() {
		close(tokens)
		pinging.Wait()
	}
}

// A batch is a token's messages, which are made once and used again, and how they fare.
type batch struct {
	messages []nats.Msg
	left     atomic.Int64          // messages without an answer
	err      atomic.Pointer[error] // of one that failed
}

// answerByHandler publishes to JetStream and takes answers where nats.go reads them.
func (p *publisher) answerByHandler(c load.Config) error {
	batches, owner := make([]batch, c.InFlight), make(map[*nats.Msg]int, c.InFlight*c.Batch)
	for token := range batches {
		batches[token].messages = make([]nats.Msg, c.Batch)
		for i := range batches[token].messages {
			m := &batches[token].messages[i]
			m.Data = make([]byte, c.Size)
			owner[m] = token
		}
	}
	answered := func(m *nats.Msg, err error) {
		token := owner[m]
		b := &batches[token]
		if err != nil {
			b.err.Store(&err)
		}
		if b.left.Add(-1) > 0 {
			return
		}
		o := outcome(nil)
		if failed := b.err.Swap(nil); failed != nil {
			o = outcome(*failed)
		}
		p.settle(token, o, time.Now())
	}
	js, err := jetstream.New(p.conn,
		jetstream.WithPublishAsyncMaxPending(c.InFlight*c.Batch+1), // the window is the engine's
		jetstream.WithPublishAsyncAckHandler(func(_ jetstream.JetStream, m *nats.Msg, _ *jetstream.PubAck) {
			answered(m, nil)
		}),
		jetstream.WithPublishAsyncErrHandler(func(_ jetstream.JetStream, m *nats.Msg, err error) { answered(m, err) }))
	p.send = func(token int, subject string, records [][]byte) {
		b := &batches[token]
		b.left.Store(int64(len(records)))
		for i, record := range records {
			m := &b.messages[i]
			m.Subject = subject
			copy(m.Data, record) // nats.go may send it again
			if _, err := js.PublishMsgAsync(m); err != nil {
				answered(m, err)
			}
		}
	}
	return err
}

// A subscriber gets every record of a stream, on a connection of its own.
type subscriber struct {
	mu    sync.Mutex
	ready []*nats.Msg   // guarded by mu
	more  chan struct{} // a token when ready is not empty
	room  chan struct{} // a token when ready was taken
	spare []*nats.Msg   // owned by receive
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
	s.own = append(s.own, nc)
	s.mu.Unlock()
	in := &subscriber{more: make(chan struct{}, 1), room: make(chan struct{}, 1)}
	closed := make(chan struct{})
	nc.SetClosedHandler(func(*nats.Conn) { close(closed) })
	sub, err := nc.Subscribe(s.name+".*", func(m *nats.Msg) { in.deliver(m, closed) })
	if err != nil {
		return nil, err
	}
	return in.receive, errors.Join(sub.SetPendingLimits(-1, pendingBytes), flush(ctx, nc))
}

// tell leaves a token unless there is one.
func tell(c chan struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

// deliver is called by nats.go, one record after the other. It waits while there is no room.
func (s *subscriber) deliver(m *nats.Msg, closed <-chan struct{}) {
	s.mu.Lock()
	s.ready = append(s.ready, m)
	n := len(s.ready)
	s.mu.Unlock()
	if n == 1 {
		tell(s.more)
	}
	if n >= maxTaken {
		select {
		case <-s.room:
		case <-closed:
		}
	}
}

// receive takes everything that is there.
func (s *subscriber) receive(ctx context.Context, take func(load.Record)) error {
	select {
	case <-s.more:
	case <-ctx.Done():
		return ctx.Err()
	}
	s.mu.Lock()
	s.ready, s.spare = s.spare[:0], s.ready
	s.mu.Unlock()
	if len(s.spare) >= maxTaken {
		tell(s.room)
	}
	for i, m := range s.spare {
		take(load.Record{Payload: m.Data})
		s.spare[i] = nil
	}
	return nil
}
