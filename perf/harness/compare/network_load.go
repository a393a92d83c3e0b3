package main

import (
	"cmp"
	"context"
	"crypto/tls"
	"encoding/binary"
	"errors"
	"flag"
	"fmt"
	"net"
	"net/http"
	"strconv"
	"sync"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
	"github.com/twmb/franz-go/pkg/kgo"

	"felix/broker/api"
	"felix/client"
	"felix/core/pace"
	"felix/perf/harness/internal/links"
	"felix/perf/harness/internal/scenario"
	"felix/perf/load"
)

const (
	pacedRecordsPerSec = 200
	pacedRecordBytes   = 256
	transactionRecords = 3
	// completionTimeout is how much longer than -duration an operation may take. It also limits the number of
	// operations in flight.
	completionTimeout = 45 * time.Second
)

// An operation performs the request with the given ID, and blocks until it has completed. IDs count from 0.
type operation func(ctx context.Context, id int) error

// An outcome is the result of one operation.
type outcome struct {
	id    int
	start time.Time
	wait  time.Duration
	err   error
}

type outcomes []outcome

// startPaced starts an operation at each interval, whether or not earlier operations have completed. finish ends
// the load and waits for the operations in flight.
func (r run) startPaced(interval time.Duration, do operation) (finish func() outcomes) {
	var mu sync.Mutex
	var all outcomes
	stop := r.Go(func(ctx context.Context) {
		var inFlight sync.WaitGroup
		defer inFlight.Wait()
		began := time.Now()
		for id := 0; ctx.Err() == nil; id++ {
			start := time.Now()
			inFlight.Go(func() {
				ctx, cancel := context.WithTimeout(r.Context(), r.duration+completionTimeout)
				defer cancel()
				err := do(ctx, id)
				mu.Lock()
				defer mu.Unlock()
				all = append(all, outcome{id, start, time.Since(start), err})
			})
			pace.Sleep(ctx, time.Duration(id+1)*interval-time.Since(began))
		}
	})
	return func() outcomes {
		stop()
		return all
	}
}

// startedBetween returns the outcomes of the operations that started in a period.
func (all outcomes) startedBetween(from, to time.Time) (selected outcomes) {
	for _, o := range all {
		if !o.start.Before(from) && o.start.Before(to) {
			selected = append(selected, o)
		}
	}
	return selected
}

// percentile returns a percentile of the waits, including those of failed operations. all must not be empty.
func (all outcomes) percentile(p int) time.Duration {
	var waits []time.Duration
	for _, o := range all {
		waits = append(waits, o.wait)
	}
	return scenario.Percentile(waits, p)
}

// failures counts and describes the errors.
func (all outcomes) failures() (count int, description string) {
	var first error
	for _, o := range all {
		if o.err != nil {
			count++
			first = cmp.Or(first, o.err)
		}
	}
	description = fmt.Sprintf("%d errors in %d", count, len(all))
	if first != nil {
		description += fmt.Sprintf(" (%.160q)", first)
	}
	return count, description
}

// audit compares the outcomes with the number of stored records by ID. An operation is lost if it was acknowledged
// or stored in part, and lacks any of its records.
func (all outcomes) audit(stored map[int]int, recordsEach int) (lost, duplicated int) {
	for _, o := range all {
		switch count := stored[o.id]; {
		case count > recordsEach:
			duplicated++
		case count < recordsEach && (o.err == nil || count > 0):
			lost++
		}
	}
	return lost, duplicated
}

func recordWithID(id, size int) []byte {
	data := randomBytes(size)
	binary.BigEndian.PutUint64(data, uint64(id))
	return data
}

func idOfRecord(data []byte) int { return int(binary.BigEndian.Uint64(data)) }

func shardForID(id int) client.RecordOption { return client.ToShard(uint32(id % networkShards)) }

// An application is a workload that is ready to run.
type application struct {
	do operation
	// readBack calls found with the operation's ID for each stored record.
	readBack func(ctx context.Context, found func(id int))
}

// A pacedWorkload spreads its operations over networkShards shards.
type pacedWorkload struct {
	name        string
	open        func(*testbed) application
	recordsEach int  // records that one operation writes
	hasTarget   bool // the targets for the Go client apply
	isInMemory  bool // a change of leader may erase its records
}

var publishWorkload = pacedWorkload{name: "publish", open: openPublisher, recordsEach: 1, hasTarget: true}

var felixWorkloads = []pacedWorkload{
	publishWorkload,
	{name: "queue", open: openQueue, recordsEach: 1, hasTarget: true},
	{name: "cache", open: cacheOpener(true), recordsEach: 1, hasTarget: true},
	{name: "transaction", open: openTransactions, recordsEach: transactionRecords, hasTarget: true},
	{name: "franz-go", open: producerOpener(true), recordsEach: 1},
	{name: "in-memory", open: cacheOpener(false), recordsEach: 1, isInMemory: true},
}

func (t *testbed) streamApplication(c *client.Client, stream string, do operation) application {
	return application{do, func(ctx context.Context, found func(int)) {
		subscription := must(c.Subscribe(ctx, stream, client.FromEarliest(), client.UntilEnd()))
		defer subscription.Close()
		for m, err := range subscription.All(ctx) {
			t.Must(err)
			found(idOfRecord(m.Data))
		}
	}}
}

func publishTo(c *client.Client, stream string, recordBytes int) operation {
	return func(ctx context.Context, id int) error {
		_, err := c.Publish(ctx, stream, recordWithID(id, recordBytes), shardForID(id))
		return err
	}
}

func openPublisher(t *testbed) application {
	c := t.dial()
	stream := t.newStream(c, networkShards)
	return t.streamApplication(c, stream, publishTo(c, stream, pacedRecordBytes))
}

// receipts passes the result of a reader to the operation that has published the record.
type receipts struct{ channels sync.Map }

func (r *receipts) channel(id int) chan error {
	channel, _ := r.channels.LoadOrStore(id, make(chan error, 1))
	return channel.(chan error)
}

// report does not block. Only the first result for a record counts.
func (r *receipts) report(record []byte, err error) {
	select {
	case r.channel(idOfRecord(record)) <- err:
	default:
	}
}

// after returns an operation that calls publish and then waits for the reader's result.
func (r *receipts) after(publish operation) operation {
	return func(ctx context.Context, id int) error {
		if err := publish(ctx, id); err != nil {
			return err
		}
		select {
		case err := <-r.channel(id):
			return err
		case <-ctx.Done():
			return fmt.Errorf("wait for the delivery of record %d: %w", id, ctx.Err())
		}
	}
}

// mustUnlessEnded is like Must, but ignores the error of a call whose context has ended.
func (r run) mustUnlessEnded(ctx context.Context, err error) {
	if ctx.Err() == nil {
		r.Must(err)
	}
}

// openQueue returns an application whose operation lasts from the publish of a job to the response to its ack.
func openQueue(t *testbed) application {
	c := t.dial()
	stream := t.newStream(c, networkShards)
	group := must(t.dial().Group(stream, "workers"))
	t.Must(group.Create(t.Context(), client.FromEarliest()))
	settled := new(receipts)
	t.Go(func(ctx context.Context) {
		var acks sync.WaitGroup
		defer acks.Wait()
		for claim, err := range group.Messages(ctx) {
			if err != nil {
				t.mustUnlessEnded(ctx, err)
				return
			}
			acks.Go(func() { settled.report(claim.Data, group.Ack(ctx, claim)) })
		}
	})
	return t.streamApplication(c, stream, settled.after(publishTo(c, stream, pacedRecordBytes)))
}

// cacheOpener returns the open function of a workload that puts a new key in each operation.
func cacheOpener(isDurable bool) func(*testbed) application {
	return func(t *testbed) application {
		request := api.CacheRequest{Cache: shortID(), Shards: new(uint32(networkShards)), Durable: &isDurable}
		path := api.NamespacePath("default", "default") + "/caches"
		must(t.cluster.Nodes[0].REST.Do(t.Context(), http.MethodPost, path, request, nil))
		cache := t.dial().Cache(request.Cache)
		put := func(ctx context.Context, id int) error {
			return cache.Put(ctx, strconv.Itoa(id), randomBytes(pacedRecordBytes), 0)
		}
		return application{put, func(ctx context.Context, found func(int)) {
			for key, err := range cache.Keys(ctx, "") {
				t.Must(err)
				found(must(strconv.Atoi(key)))
			}
		}}
	}
}

func openTransactions(t *testbed) application {
	c := t.dial()
	stream := t.newStream(c, networkShards)
	return t.streamApplication(c, stream, func(ctx context.Context, id int) error {
		return c.Transact(ctx, func(tx *client.Tx) (err error) {
			for i := range transactionRecords {
				err = errors.Join(err, tx.Publish(stream, recordWithID(id, pacedRecordBytes), shardForID(id+i)))
			}
			return err
		})
	})
}

// franzMetadataMinAge starts with the default of franz-go, which the other scenarios lower.
var franzMetadataMinAge = flag.Duration("metadata-min-age", 5*time.Second,
	"network: shortest time between two metadata requests of franz-go")

// dialKafkaFrom returns a franz-go client with default timeouts and no linger. The end of the case closes it.
func (t *testbed) dialKafkaFrom(host *links.Host, options ...kgo.Opt) *kgo.Client {
	endpoint := t.kafka
	endpoint.network = host
	c := endpoint.newClient(append(options, kgo.SeedBrokers(t.brokerAddrs(load.KafkaPort)...), kgo.ProducerLinger(0),
		kgo.MetadataMinAge(*franzMetadataMinAge), kgo.RecordPartitioner(kgo.ManualPartitioner()))...)
	t.Cleanup(c.Close)
	return c
}

func kafkaRecordWithID(topic string, id int) *kgo.Record {
	return &kgo.Record{Topic: topic, Partition: int32(id % networkShards), Value: recordWithID(id, pacedRecordBytes)}
}

// produce is like ProduceSync, but also returns if ctx ends while the record is in flight.
func produce(ctx context.Context, producer *kgo.Client, record *kgo.Record) error {
	result := make(chan error, 1)
	producer.Produce(ctx, record, func(_ *kgo.Record, err error) { result <- err })
	select {
	case err := <-result:
		return err
	case <-ctx.Done():
		return ctx.Err()
	}
}

// producerOpener returns the open function of a workload that produces with franz-go to felix or Kafka.
func producerOpener(fsync bool) func(*testbed) application {
	return func(t *testbed) application {
		spec := topicSpec{partitions: networkShards, replicas: len(t.brokers), fsync: fsync}
		topic := t.kafka.createTopic(t.run, spec)
		producer := t.dialKafkaFrom(t.clients[0])
		do := func(ctx context.Context, id int) error { return produce(ctx, producer, kafkaRecordWithID(topic, id)) }
		return application{do, func(ctx context.Context, found func(int)) {
			// Each partition then starts and ends with an empty record.
			t.kafka.probeTopic(t.run, topic, networkShards)
			consumer := t.dialKafkaFrom(t.clients[0], kgo.ConsumeTopics(topic))
			for probes := 0; probes < 2*networkShards; {
				fetches := consumer.PollFetches(ctx)
				t.Must(fetches.Err())
				for _, record := range fetches.Records() {
					if len(record.Value) == 0 {
						probes++
					} else {
						found(idOfRecord(record.Value))
					}
				}
			}
		}}
	}
}

// natsPatience is the interval of pings and the timeout of one attempt to publish. The defaults of nats.go, 2 min and
// 5 s, would hide how fast the servers recover.
const natsPatience = time.Second

// A natsDialer implements nats.CustomDialer.
type natsDialer struct{ host *links.Host }

func (d natsDialer) Dial(network, addr string) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(context.Background(), nats.DefaultTimeout)
	defer cancel()
	conn, err := d.host.DialContext(ctx, network, addr)
	if err != nil {
		return nil, err
	}
	// nats.go does not count missed pings while a write blocks on a full buffer.
	if err := conn.(*net.TCPConn).SetWriteBuffer(4 << 20); err != nil {
		return nil, errors.Join(err, conn.Close())
	}
	return conn, nil
}

// openJetStream creates a replicated stream for each shard. Like the other clients, the application has a connection
// to each server, sends a record to the server that leads its stream at first, and retries without duplicates.
func openJetStream(t *testbed) application {
	var servers []*natsStream
	for _, process := range t.cluster.Processes() {
		s := &natsStream{natsTarget: natsTarget{server: process}, name: shortID()}
		conn := must(s.connect(nats.SetCustomDialer(natsDialer{t.clients[0]}), nats.PingInterval(natsPatience),
			nats.Secure(&tls.Config{ServerName: "example.com"}))) // the name in the certificate of httptest
		t.Cleanup(conn.Close)
		s.publisherConns = []natsConn{conn}
		servers = append(servers, s)
	}
	serverOf := func(shard int) (*natsStream, jetstream.JetStream) {
		s := servers[shard%len(servers)]
		return s, s.publisherConns[0].js
	}
	for shard := range networkShards {
		s, js := serverOf(shard)
		config := jetstream.StreamConfig{Name: s.streamName(shard), Subjects: []string{s.subject(shard)}}
		t.Must(s.createReplicatedStream(t.Context(), js, config))
	}
	publish := func(ctx context.Context, id int) error {
		shard := id % networkShards
		s, js := serverOf(shard)
		record := recordWithID(id, pacedRecordBytes)
		for {
			attempt, cancel := context.WithTimeout(ctx, natsPatience)
			_, err := js.Publish(attempt, s.subject(shard), record, jetstream.WithMsgID(strconv.Itoa(id)))
			cancel()
			if err == nil || !pace.Sleep(ctx, natsPatience/10) {
				return err
			}
		}
	}
	return application{publish, func(ctx context.Context, found func(int)) {
		for shard := range networkShards {
			s, js := serverOf(shard)
			stream := must(js.Stream(ctx, s.streamName(shard)))
			count := stream.CachedInfo().State.Msgs
			messages := must(must(stream.OrderedConsumer(ctx, jetstream.OrderedConsumerConfig{})).Messages())
			t.Cleanup(messages.Stop)
			for range count {
				found(idOfRecord(must(messages.Next(jetstream.NextContext(ctx))).Data()))
			}
		}
	}}
}
