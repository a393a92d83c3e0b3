package client_test

import (
	"bytes"
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"log"
	"log/slog"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"felix/broker"
	"felix/client"
)

// startBroker starts an embedded broker, in place of a broker that a real program would connect to.
func startBroker() *broker.Broker {
	b, err := broker.Start(context.Background(), broker.Config{})
	if err != nil {
		log.Fatal(err)
	}
	return b
}

// connect starts a broker and connects to it, as the first lines of Example do.
func connect() (ctx context.Context, c *client.Client, stop func()) {
	broker := startBroker()
	ctx = context.Background()
	c, err := client.Dial(ctx, broker.Addr().String(), client.WithCAFile(broker.CAFile()))
	if err != nil {
		log.Fatal(err)
	}
	return ctx, c, func() {
		c.Close()
		broker.Close()
	}
}

func Example() {
	broker := startBroker()
	defer broker.Close()
	ctx := context.Background()

	c, err := client.Dial(ctx, broker.Addr().String(), client.WithCAFile(broker.CAFile()))
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	ack, err := c.Publish(ctx, "orders", []byte("two coffees"), client.Key("table-7"))
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("stored at offset", ack.Offset)

	sub, err := c.Subscribe(ctx, "orders", client.FromEarliest())
	if err != nil {
		log.Fatal(err)
	}
	defer sub.Close()
	for m, err := range sub.All(ctx) {
		if err != nil {
			log.Fatal(err)
		}
		fmt.Printf("%d: %s\n", m.Offset, m.Data)
		break
	}
	// Output:
	// stored at offset 0
	// 0: two coffees
}

// A gateway authenticates with its certificate, and acts on behalf of a user who has an API key.
func ExampleClient_As() {
	broker := startBroker()
	defer broker.Close()
	ctx, dir := context.Background(), broker.DataDir()
	if err := os.WriteFile(dir+"/ann.key", []byte("what felix key create has printed"), 0o600); err != nil {
		log.Fatal(err)
	}

	gateway, err := client.Dial(ctx, broker.Addr().String(), client.WithCAFile(broker.CAFile()),
		client.WithCertificate(dir+"/tls/cert.pem", dir+"/tls/key.pem"), client.WithTransport(client.QUIC))
	if err != nil {
		log.Fatal(err)
	}
	defer gateway.Close()
	ann, err := gateway.As(ctx, client.WithKeyFile(dir+"/ann.key"))
	if err != nil {
		log.Fatal(err)
	}
	defer ann.Close()

	_, err = ann.Publish(ctx, "orders", []byte("one tea"))
	fmt.Println(err, "with connections of her own:", ann.Stats()[0].Connections)
	// Output: <nil> with connections of her own: 0
}

// One client serves the requests of other clients. The broker stores nothing.
func ExampleClient_Request() {
	ctx, c, stop := connect()
	defer stop()

	go c.Serve(ctx, "greetings", func(_ context.Context, request client.Envelope) (client.Envelope, error) {
		return client.Envelope{Data: fmt.Appendf(nil, "hello %s", request.Data)}, nil
	}, client.Concurrency(8))
	reply, err := c.Request(ctx, "greetings", client.Envelope{Data: []byte("felix")})
	for errors.Is(err, client.ErrNotFound) || errors.Is(err, client.ErrNoServer) { // Serve may not have registered yet
		reply, err = c.Request(ctx, "greetings", client.Envelope{Data: []byte("felix")})
	}
	if err != nil {
		log.Fatal(err)
	}
	fmt.Printf("%s\n", reply.Data)
	// Output: hello felix
}

// A Publisher keeps many publishes in flight. Close waits for all of them and returns the first
// failure.
func ExamplePublisher() {
	ctx, c, stop := connect()
	defer stop()

	p, err := c.Publisher("orders")
	if err != nil {
		log.Fatal(err)
	}
	for i := range 997 {
		p.PublishAsync(ctx, fmt.Appendf(nil, "order %d", i), nil)
	}
	// The records of a batch get consecutive offsets.
	p.PublishBatchAsync(ctx, client.Records([]byte("order 997"), []byte("order 998")), nil)
	p.PublishAsync(ctx, []byte("order 999"), func(ack client.Ack, err error) {
		fmt.Println("the last one is at offset", ack.Offset)
	})
	if err := p.Close(ctx); err != nil {
		log.Fatal(err)
	}
	// Output: the last one is at offset 999
}

// NoAck suits records that may be lost. Flush waits until the broker has read them.
func ExampleNoAck() {
	ctx, c, stop := connect()
	defer stop()

	p, err := c.Publisher("clicks", client.NoAck())
	if err != nil {
		log.Fatal(err)
	}
	for range 100 {
		if _, err := p.Publish(ctx, []byte("click")); err != nil {
			log.Fatal(err)
		}
	}
	if err := p.Flush(ctx); err != nil {
		log.Fatal(err)
	}
	ack, err := c.Publish(ctx, "clicks", []byte("last"))
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(ack.Offset)
	// Output: 100
}

// A subscription reports missed records as a GapError and then continues.
func ExampleGapError() {
	ctx, c, stop := connect()
	defer stop()
	if _, err := c.Publish(ctx, "orders", []byte("hello")); err != nil {
		log.Fatal(err)
	}

	sub, err := c.Subscribe(ctx, "orders", client.FromEarliest())
	if err != nil {
		log.Fatal(err)
	}
	for m, err := range sub.All(ctx) {
		var gap *client.GapError
		switch {
		case errors.As(err, &gap):
			fmt.Printf("shard %d: missed %d to %d; log lost: %t\n", gap.Shard, gap.From, gap.To-1, gap.LostLog())
		case err != nil:
			log.Fatal(err)
		default:
			fmt.Printf("%s\n", m.Data)
			return
		}
	}
	// Output: hello
}

func ExampleError() {
	ctx, c, stop := connect()
	defer stop()

	_, err := c.Publish(ctx, "orders", make([]byte, 20<<20))
	var e *client.Error
	if errors.As(err, &e) && errors.Is(err, client.ErrInvalid) {
		fmt.Println(e.Code, "-", e.Retry)
	}
	// Output: invalid_request - fatal
}

// If the broker auto-creates streams, a publisher needs CreateStream only for non-default options.
func ExampleClient_CreateStream() {
	ctx, c, stop := connect()
	defer stop()

	if err := c.CreateStream(ctx, "orders", client.StreamOptions{Shards: 8, MaxAge: 7 * 24 * time.Hour}); err != nil {
		log.Fatal(err)
	}
	// Shards can be added later, but the records of a key are not ordered across that change.
	if err := c.GrowStream(ctx, "orders", 16); err != nil {
		log.Fatal(err)
	}
	info, err := c.StreamInfo(ctx, "orders")
	fmt.Println(info.Shards, err)
	fmt.Println(c.DeleteStream(ctx, "orders"))
	// Output:
	// 16 <nil>
	// <nil>
}

// A second publish with the same ID stores nothing.
func ExampleID() {
	ctx, c, stop := connect()
	defer stop()
	for range 2 { // as if the program had crashed before it marked the outbox row as sent
		ack, err := c.Publish(ctx, "orders", []byte("two coffees"), client.ID("outbox-row-42"))
		if err != nil {
			log.Fatal(err)
		}
		fmt.Println(ack.Offset, ack.Duplicate)
	}
	// Output:
	// 0 false
	// 0 true
}

// A tombstone tells Kafka applications that its key was deleted.
func ExampleNullValue() {
	ctx, c, stop := connect()
	defer stop()
	deletedAt := time.Date(2030, time.March, 1, 12, 0, 0, 0, time.UTC)
	_, err := c.Publish(ctx, "customers", nil,
		client.Key("customer-1"), client.NullValue(), client.Timestamp(deletedAt), client.NullHeader("reason"))
	if err != nil {
		log.Fatal(err)
	}

	sub, err := c.Subscribe(ctx, "customers", client.FromEarliest())
	if err != nil {
		log.Fatal(err)
	}
	defer sub.Close()
	m, err := sub.Next(ctx)
	if err != nil {
		log.Fatal(err)
	}
	if m.IsNull {
		fmt.Printf("%s was deleted at %v\n", m.Key, m.Timestamp.UTC())
	}
	for name, value := range m.Headers.AllBytes() {
		fmt.Println(name, "is null:", value == nil)
	}
	// Output:
	// customer-1 was deleted at 2030-03-01 12:00:00 +0000 UTC
	// reason is null: true
}

// A consumer group receives each record when it is due.
func ExampleDelay() {
	ctx, c, stop := connect()
	defer stop()
	tomorrow := time.Now().AddDate(0, 0, 1)
	if _, err := c.Publish(ctx, "reminders", []byte("tomorrow"), client.DeliverAt(tomorrow)); err != nil {
		log.Fatal(err)
	}
	if _, err := c.Publish(ctx, "reminders", []byte("soon"), client.Delay(20*time.Millisecond)); err != nil {
		log.Fatal(err)
	}
	g, err := c.Group("reminders", "senders")
	if err != nil {
		log.Fatal(err)
	}
	defer g.Close()
	for claim, err := range g.Messages(ctx) {
		if err != nil {
			log.Fatal(err)
		}
		fmt.Println(string(claim.Data))
		break
	}
	// Output:
	// soon
}

// Subscribers receive the key and headers with each record.
func ExampleHeader() {
	ctx, c, stop := connect()
	defer stop()
	_, err := c.Publish(ctx, "orders", []byte("two coffees"), client.Key("table-7"), client.Header("waiter", "ann"))
	if err != nil {
		log.Fatal(err)
	}

	sub, err := c.Subscribe(ctx, "orders", client.FromEarliest())
	if err != nil {
		log.Fatal(err)
	}
	defer sub.Close()
	m, err := sub.Next(ctx)
	if err != nil {
		log.Fatal(err)
	}
	fmt.Printf("%s for %s, by %s\n", m.Data, m.Key, m.Headers.Get("waiter"))
	for name, value := range m.Headers.All() {
		fmt.Println(name, "is", value)
	}
	// Output:
	// two coffees for table-7, by ann
	// waiter is ann
}

// ReadPage reads a durable stream without a subscription, here starting an hour ago.
func ExampleClient_ReadPage() {
	ctx, c, stop := connect()
	defer stop()
	if _, err := c.Publish(ctx, "orders", []byte("tea"), client.Key("table-7")); err != nil {
		log.Fatal(err)
	}

	from, ok, err := c.OffsetForTime(ctx, "orders", 0, time.Now().Add(-time.Hour))
	if err != nil || !ok {
		log.Fatal("nothing since then: ", err)
	}
	page, err := c.ReadPage(ctx, "orders", 0, from, client.ReadOptions{})
	if err != nil {
		log.Fatal(err)
	}
	for _, r := range page.Records {
		fmt.Printf("%d: %s for %s\n", r.Offset, r.Data, r.Key)
	}
	// Output: 0: tea for table-7
}

// Shutdown waits for the acknowledgements of in-flight publishes, whereas Close waits only briefly.
func ExampleClient_Shutdown() {
	ctx, c, stop := connect()
	defer stop()
	p, err := c.Publisher("orders")
	if err != nil {
		log.Fatal(err)
	}
	p.PublishAsync(ctx, []byte("tea"), func(ack client.Ack, err error) { fmt.Println(ack.Offset, err) })

	ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	if err := c.Shutdown(ctx); err != nil {
		log.Fatal(err)
	}
	// Output: 0 <nil>
}

// NextBatch is efficient for many small records, because the memory of a released batch is reused.
func ExampleSubscription_NextBatch() {
	ctx, c, stop := connect()
	defer stop()
	if _, err := c.PublishBatch(ctx, "orders", client.Records([]byte("tea"), []byte("cake"))); err != nil {
		log.Fatal(err)
	}

	sub, err := c.Subscribe(ctx, "orders", client.FromEarliest())
	if err != nil {
		log.Fatal(err)
	}
	batch, err := sub.NextBatch(ctx)
	if err != nil {
		log.Fatal(err)
	}
	for offset, data := range batch.All() {
		fmt.Printf("%d: %s\n", offset, data)
	}
	batch.Release()
	// Output:
	// 0: tea
	// 1: cake
}

// These start options all select the same record. The last subscription continues where the first
// one ended.
func ExampleSubscribeOption() {
	ctx, c, stop := connect()
	defer stop()
	start := time.Now().Add(-time.Minute)
	if _, err := c.Publish(ctx, "orders", []byte("tea")); err != nil {
		log.Fatal(err)
	}

	first, err := c.Subscribe(ctx, "orders", client.FromOffset(0), client.Shard(0))
	if err != nil {
		log.Fatal(err)
	}
	positions := first.Positions()
	for _, options := range [][]client.SubscribeOption{
		{client.FromEarliest(), client.QueueCapacity(64)},
		{client.FromTime(start), client.WithDetails()},
		{client.FromLatest(), client.FromOffsets(positions), client.FromNamespace("default")},
	} {
		sub, err := c.Subscribe(ctx, "orders", options...)
		if err != nil {
			log.Fatal(err)
		}
		m, err := sub.Next(ctx)
		fmt.Println(string(m.Data), m.Time.After(start), err)
	}
	// Output:
	// tea false <nil>
	// tea true <nil>
	// tea false <nil>
}

// The first three options select where records go. The others select the delivery guarantee.
func ExamplePublishOption() {
	ctx, c, stop := connect()
	defer stop()
	for _, option := range []client.PublishOption{
		client.Key("table-7"), client.Ordered(), client.ToShard(0),
		client.AtLeastOnce(), client.AtMostOnce(), client.NoAck(),
	} {
		if _, err := c.Publish(ctx, "orders", []byte("tea"), option, client.InNamespace("terrace")); err != nil {
			log.Fatal(err)
		}
	}
	// Output:
}

// Trust roots and credentials can come from files and constants, or be computed by the program.
func ExampleOption() {
	broker := startBroker()
	defer broker.Close()
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(broker.CertificatePEM())
	// The client calls this function for every connection.
	token := func(context.Context) (string, error) { return "secret", nil }
	for _, options := range [][]client.Option{
		{client.WithCAFile(broker.CAFile()), client.WithToken("secret"), client.WithName("till"),
			client.WithTenant("cafe"), client.WithNamespace("bar"), client.WithZone("eu-west-1a")},
		{client.WithRootCAs(roots), client.WithPassword("ann", "secret")},
		{client.WithRootCAs(roots), client.WithTokenFunc(token), client.WithServerName("localhost"),
			client.WithLogger(slog.Default()), client.WithTuning(client.Tuning{RetryTimeout: time.Minute})},
	} {
		c, err := client.Dial(context.Background(), broker.Addr().String(), options...)
		if err != nil {
			log.Fatal(err)
		}
		fmt.Println(c.Close())
	}
	// Output:
	// <nil>
	// <nil>
	// <nil>
}

func ExampleParseTransport() {
	fmt.Println(client.ParseTransport("quic"))
	// Output: quic <nil>
}

// Stats reports the client's connections.
func ExampleClient_Stats() {
	broker := startBroker()
	defer broker.Close()
	ctx := context.Background()
	for _, transport := range []client.Transport{client.Auto, client.QUIC} {
		c, err := client.Dial(ctx, broker.Addr().String(),
			client.WithCAFile(broker.CAFile()), client.WithTransport(transport))
		if err != nil {
			log.Fatal(err)
		}
		s := c.Stats()[0]
		fmt.Println(s.Transport, s.Connections, s.Reconnects)
		c.Close()
	}
	// Output:
	// tcp 1 0
	// quic 1 0
}

// Every exported function is used in an example, except for the methods that fmt and errors call.
func TestExamplesUseAll(t *testing.T) {
	files, err := filepath.Glob("*.go")
	check(t, err)
	var examples []byte
	for _, file := range files {
		if strings.HasPrefix(file, "example") {
			more, err := os.ReadFile(file)
			check(t, err)
			examples = append(examples, more...)
		}
	}
	exported := regexp.MustCompile(`(?m)^func (?:\(\w+ \*?[A-Z]\w*\) )?([A-Z]\w*)`)
	found := 0
	for _, file := range files {
		if strings.HasSuffix(file, "_test.go") {
			continue
		}
		source, err := os.ReadFile(file)
		check(t, err)
		for _, f := range exported.FindAllSubmatch(source, -1) {
			found++
			name := string(f[1])
			if !slices.Contains([]string{"Error", "Unwrap", "Is", "String"}, name) &&
				!bytes.Contains(examples, []byte("."+name+"(")) {
				t.Errorf("%s: %s is in no example", file, name)
			}
		}
	}
	if found < 50 {
		t.Errorf("%d functions were found", found)
	}
}

func ExampleCompression() {
	ctx, c, stop := connect()
	defer stop()
	var batch [][]byte
	for i := range 100 {
		batch = append(batch, fmt.Appendf(nil, `{"level":"info","request":%d}`, i))
	}
	// The batches of one stream may have different codecs.
	for _, codec := range []client.Codec{client.Zstd, client.LZ4, client.Snappy, client.Gzip, client.NoCompression} {
		if _, err := c.PublishBatch(ctx, "logs", client.Records(batch...), client.Compression(codec)); err != nil {
			log.Fatal(err)
		}
	}

	sub, err := c.Subscribe(ctx, "logs", client.FromEarliest())
	if err != nil {
		log.Fatal(err)
	}
	defer sub.Close()
	m, err := sub.Next(ctx)
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(string(m.Data))
	// Output: {"level":"info","request":0}
}
