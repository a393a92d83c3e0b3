package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"felix/netio/sockets"
	"felix/perf/load"
)

// corpusBytes is the amount of data after which payloads repeat. It exceeds every unit of compression,
// the largest of which is a NATS block of 8 MB.
const corpusBytes = 32 << 20

var randomCorpus = sync.OnceValue(func() []byte {
	data := make([]byte, corpusBytes)
	rand.NewChaCha8([32]byte{}).Read(data)
	return data
})

// jsonCorpus returns the lines of a web server's log, which zstd reduces to about an eighth.
var jsonCorpus = sync.OnceValue(func() (data []byte) {
	const line = `{"time":"2026-01-05T10:%02d:%02d.%03dZ","level":"info","service":"checkout","host":"web-%d",` +
		`"method":"GET","path":"/api/v1/orders/%d","status":200,"duration_ms":%d,"trace":"%08x",` +
		`"agent":"Mozilla/5.0 (X11; Linux x86_64)"}`
	r := rand.New(rand.NewPCG(0, 0))
	for len(data) < corpusBytes {
		data = fmt.Appendf(data, line, r.IntN(60), r.IntN(60), r.IntN(1000), r.IntN(20), r.IntN(100_000),
			r.IntN(300), r.Uint32())
	}
	return data
})

// A benchTopic is an existing Kafka topic or set of NATS streams. It is both the load.Target and the
// load.Stream of one run. It fills the payloads from a corpus, and counts the acknowledged records.
type benchTopic struct {
	load.Stream
	publishers     int
	logFilePattern string // matches the files with Kafka's or NATS's records, below the data directory
	consumerDialer countingDialer

	corpus       []byte
	onPublish    func() // called before each batch
	ackedRecords atomic.Int64
}

func (t *benchTopic) Info() load.TargetInfo                                  { return load.TargetInfo{} }
func (t *benchTopic) Open(context.Context, load.Config) (load.Stream, error) { return t, nil }
func (t *benchTopic) FetchCounters(context.Context) (load.Counters, error)   { return nil, nil }

// Close keeps the topic, so that its size can be measured after the run.
func (t *benchTopic) Close(context.Context) error { return nil }

func (t *benchTopic) NewPublisher(ctx context.Context, index int, keys []string,
	report load.OutcomeFunc) (load.Publisher, error) {
	p, err := t.Stream.NewPublisher(ctx, index, keys, func(batchID int, outcome load.PublishOutcome, at time.Time) {
		if outcome.Status == load.Acked {
			t.ackedRecords.Add(sustainedBatchRecords)
		}
		report(batchID, outcome, at)
	})
	return &corpusPublisher{Publisher: p, topic: t}, err
}

// A corpusPublisher overwrites each payload, except for its timestamps, with the next part of a corpus.
// The load generator's own payloads repeat in every batch, so they would compress far too well.
type corpusPublisher struct {
	load.Publisher
	topic  *benchTopic
	unused []byte
}

func (p *corpusPublisher) Publish(ctx context.Context, batchID, key int, records [][]byte) {
	p.topic.onPublish()
	for _, record := range records {
		if len(p.unused) < len(record) {
			p.unused = p.topic.corpus
		}
		copied := copy(record[load.TimestampHeaderBytes:], p.unused)
		p.unused = p.unused[copied:]
	}
	p.Publisher.Publish(ctx, batchID, key, records)
}

// fill publishes about the given number of batches as fast as possible.
func (t *benchTopic) fill(r run, batches int) {
	ctx, stop := context.WithCancel(r.Context())
	defer stop()
	t.corpus = randomCorpus()
	t.onPublish = func() {
		if t.ackedRecords.Load() >= int64(batches)*sustainedBatchRecords {
			stop()
		}
	}
	config := sustainedRow{duration: 10 * time.Minute}.config(t.publishers)
	config.InFlightBatches /= 4 // a stopped run waits only briefly for its last acks
	report, err := load.Run(ctx, t, config)
	r.Must(err)
	if report.Invalid || report.AckedRecords != report.OfferedRecords {
		r.Fatalf("publish the backlog: %q %q", report.Runs[0].InvalidReasons, report.Runs[0].Warnings)
	}
}

// readAll blocks until a new subscriber has received as many records as were acknowledged.
func (t *benchTopic) readAll(ctx context.Context) error {
	receive, err := t.Subscribe(ctx, 0, false)
	for unread := t.ackedRecords.Load(); err == nil && unread > 0; {
		err = receive(ctx, func(load.Record) { unread-- })
	}
	return err
}

// A countingDialer counts the bytes that its connections receive, including the overhead of TLS.
type countingDialer struct{ receivedBytes atomic.Int64 }

func (d *countingDialer) Dial(network, addr string) (net.Conn, error) {
	return d.dialFrom(context.Background(), sockets.OS, network, addr)
}

func (d *countingDialer) dialFrom(ctx context.Context, from sockets.Network, network, addr string) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	conn, err := from.DialContext(ctx, network, addr)
	if err != nil {
		return nil, err
	}
	return countingConn{conn, d}, nil
}

type countingConn struct {
	net.Conn
	dialer *countingDialer
}

func (c countingConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	c.dialer.receivedBytes.Add(int64(n))
	return n, err
}
