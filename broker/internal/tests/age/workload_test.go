package age

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"net"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kversion"
	"github.com/twmb/franz-go/pkg/sasl/plain"

	"felix/broker/internal/objstore/storetest"
	"felix/client"
	"felix/netio/memnet"
)

// dialTLS verifies a broker's certificate against the roots in trustPEM, at the time that now returns.
func (f *fixture) dialTLS(ctx context.Context, addr string, trustPEM []byte, now func() time.Time) (net.Conn, error) {
	conn, err := memnet.For(f.t).DialContext(ctx, "tcp", addr)
	if err != nil {
		return nil, err
	}
	host, _, _ := net.SplitHostPort(addr)
	config := &tls.Config{RootCAs: x509.NewCertPool(), ServerName: host, Time: now}
	config.RootCAs.AppendCertsFromPEM(trustPEM)
	secured := tls.Client(conn, config)
	if err := secured.HandshakeContext(ctx); err != nil {
		conn.Close()
		return nil, err
	}
	return secured, nil
}

func (f *fixture) dial(transport client.Transport) *client.Client {
	c, err := client.Dial(f.ctx, f.brokers[0].Addr().String(), client.WithCAFile(f.brokers[0].CAFile()),
		client.WithTenant(tenant), client.WithToken(f.key), client.WithTransport(transport),
		client.WithLogger(f.logger()))
	f.must(err)
	f.t.Cleanup(func() { c.Close() })
	return c
}

func (f *fixture) dialKafka(options ...kgo.Opt) *kgo.Client {
	trustPEM := f.brokers[0].CertificatePEM()
	c, err := kgo.NewClient(append(options,
		kgo.SeedBrokers(f.brokers[0].KafkaAddr().String()),
		kgo.Dialer(func(ctx context.Context, _, addr string) (net.Conn, error) {
			return f.dialTLS(ctx, addr, trustPEM, time.Now)
		}),
		kgo.MaxVersions(kversion.V4_0_0()), // later versions replace the names of topics with IDs
		kgo.SASL(plain.Auth{User: tenant + "/default", Pass: f.key}.AsMechanism()))...)
	f.must(err)
	f.t.Cleanup(c.Close)
	return c
}

// A workload holds clients that stay open for the whole test.
type workload struct {
	*fixture
	stream         string
	writer, reader *client.Client
	kafka          *kgo.Client
	subscription   *client.Subscription
	jobs           chan client.Msg // the records that a consumer group has received
	acknowledged   []string        // all records of the stream
	rounds         int64
}

func (f *fixture) createTieredStream(name string) {
	f.must(f.dial(client.TCP).CreateStream(f.ctx, name, client.StreamOptions{Tiered: true, LocalMaxAge: day}))
}

func newWorkload(f *fixture, stream string) *workload {
	w := &workload{fixture: f, writer: f.dial(client.TCP), reader: f.dial(client.QUIC), jobs: make(chan client.Msg)}
	w.stream = stream
	w.kafka = f.dialKafka(kgo.ConsumeTopics(w.stream), kgo.FetchIsolationLevel(kgo.ReadCommitted()))
	var err error
	w.subscription, err = w.reader.Subscribe(f.ctx, w.stream, client.FromEarliest())
	f.must(err)
	group, err := w.reader.Group(w.stream, "workers")
	f.must(err)
	f.must(group.Create(f.ctx, client.FromEarliest()))
	stopped := make(chan error)
	go func() {
		stopped <- group.Run(f.t.Context(), func(_ context.Context, claim client.Claim) error {
			select {
			case w.jobs <- claim.Msg:
			case <-f.t.Context().Done():
			}
			return nil
		}, client.Workers(1))
	}()
	f.t.Cleanup(func() { <-stopped })
	return w
}

// runRound writes a record in each of three ways, and requires that each consumer receives them once and in order.
func (w *workload) runRound() {
	ctx, cancel := context.WithTimeout(w.ctx, time.Minute)
	defer cancel()
	w.rounds++
	values := []string{fmt.Sprint("native ", w.rounds), fmt.Sprint("kafka ", w.rounds), fmt.Sprint("tx ", w.rounds)}
	w.must(errorOf(w.writer.Publish(ctx, w.stream, []byte(values[0]))))
	w.must(w.kafka.ProduceSync(ctx, &kgo.Record{Topic: w.stream, Value: []byte(values[1]), Timestamp: w.now()}).FirstErr())
	w.must(w.writer.Transact(ctx, func(tx *client.Tx) error { return tx.Publish(w.stream, []byte(values[2])) }))
	w.acknowledged = append(w.acknowledged, values...)
	for _, want := range values {
		w.receive(ctx, want)
	}
	sum, err := w.writer.Cache("state").Add(ctx, w.stream, 1, 0)
	w.must(err)
	if sum != w.rounds {
		w.fatalf("the counter is %d, want %d", sum, w.rounds)
	}
	memnet.Advance(time.Second) // the group's acknowledgements must arrive before a leap ends their leases
}

func (w *workload) receive(ctx context.Context, want string) {
	event, err := w.subscription.Next(ctx)
	w.must(err)
	var fetches kgo.Fetches
	for fetches.NumRecords() == 0 {
		fetches = w.kafka.PollRecords(ctx, 1)
		w.must(fetches.Err())
	}
	var job client.Msg
	select {
	case job = <-w.jobs:
	case <-ctx.Done():
	}
	got := [...]string{string(event.Data), string(fetches.Records()[0].Value), string(job.Data)}
	if got != [...]string{want, want, want} {
		w.fatalf("the subscription, the Kafka consumer and the group received %q, want %q", got, want)
	}
}

func (w *workload) readAll(stream string) (values []string) {
	ctx, cancel := context.WithTimeout(w.ctx, time.Minute)
	defer cancel()
	subscription, err := w.writer.Subscribe(ctx, stream, client.FromEarliest(), client.UntilEnd())
	w.must(err)
	defer subscription.Close()
	for m, err := range subscription.All(ctx) {
		w.must(err)
		values = append(values, string(m.Data))
	}
	return values
}

// checkAcknowledged reads the whole stream, until its old records come from the object store.
func (w *workload) checkAcknowledged() {
	w.eventually("records are read from the object store", func() bool {
		before := w.store.Count(storetest.Get)
		if got := w.readAll(w.stream); !slices.Equal(got, w.acknowledged) {
			w.fatalf("the stream has %q, want %q", got, w.acknowledged)
		}
		return w.store.Count(storetest.Get) > before
	})
}
