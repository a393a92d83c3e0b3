package kafka_test

import (
	"encoding/binary"
	"fmt"
	"math"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/kversion"

	felixbroker "felix/broker"
	"felix/broker/internal/base/txn"
	"felix/netio/memnet"
)

// A dialect holds the request versions of one generation of clients, and the errors that these clients expect.
type dialect struct {
	initVersion, addVersion, produceVersion, endVersion int16
	fenced, notOpen                                     string
}

var (
	oldestDialect = dialect{0, 0, 3, 0, "INVALID_PRODUCER_EPOCH", "INVALID_TXN_STATE"}
	middleDialect = dialect{5, 3, 11, 4, "PRODUCER_FENCED", "TRANSACTION_ABORTABLE"}
	kip890Dialect = dialect{5, 3, 12, 5, "PRODUCER_FENCED", "INVALID_PRODUCER_EPOCH"}
)

// forEachDialect runs a test with a new broker, whose topic "t" has three partitions, and the transactional ID "app".
func forEachDialect(t *testing.T, test func(*testing.T, *testBroker, *transactor)) {
	t.Parallel()
	for _, d := range []dialect{oldestDialect, middleDialect, kip890Dialect} {
		memnet.Run(t, fmt.Sprint("Produce v", d.produceVersion), func(t *testing.T) {
			b := startBroker(t)
			b.createTopic("t", 3)
			test(t, b, newTransactor(b.dialRaw(), d, "app"))
		})
	}
}

// wantCodes sends a request, and compares the names of all error codes in its response with want.
func (c *rawConn) wantCodes(want string, request kmsg.Request) kmsg.Response {
	c.t.Helper()
	response := c.do(request)
	if got := strings.Join(errorNames(reflect.ValueOf(response).Elem()), " "); got != want {
		c.t.Fatalf("%s: got the errors %q, want %q", kmsg.NameForKey(request.Key()), got, want)
	}
	return response
}

func errorNames(v reflect.Value) (names []string) {
	for field, value := range v.Fields() {
		if field.Name == "ErrorCode" && value.Int() != 0 {
			names = append(names, kerr.TypedErrorForCode(int16(value.Int())).Message)
		} else if value.Kind() == reflect.Slice && value.Type().Elem().Kind() == reflect.Struct {
			for i := range value.Len() {
				names = append(names, errorNames(value.Index(i))...)
			}
		}
	}
	return names
}

// A transactor builds the requests of a transactional producer for the topic "t".
type transactor struct {
	*rawConn
	dialect
	name  string
	id    int64
	epoch int16
}

const transactionTimeout = 20 * time.Second

func newTransactor(c *rawConn, d dialect, name string) *transactor {
	c.t.Helper()
	p := &transactor{rawConn: c, dialect: d, name: name, id: -1, epoch: -1}
	response := p.wantCodes("", p.init()).(*kmsg.InitProducerIDResponse)
	p.id, p.epoch = response.ProducerID, response.ProducerEpoch
	return p
}

func (p *transactor) init() *kmsg.InitProducerIDRequest {
	return &kmsg.InitProducerIDRequest{
		Version: p.initVersion, TransactionalID: &p.name, ProducerID: p.id, ProducerEpoch: p.epoch,
		TransactionTimeoutMillis: int32(transactionTimeout.Milliseconds()),
	}
}

func (p *transactor) add(partitions ...int32) *kmsg.AddPartitionsToTxnRequest {
	return &kmsg.AddPartitionsToTxnRequest{
		Version: p.addVersion, TransactionalID: p.name, ProducerID: p.id, ProducerEpoch: p.epoch,
		Topics: []kmsg.AddPartitionsToTxnRequestTopic{{Topic: "t", Partitions: partitions}},
	}
}

func (p *transactor) addGroup() *kmsg.AddOffsetsToTxnRequest {
	return &kmsg.AddOffsetsToTxnRequest{
		Version: p.addVersion, TransactionalID: p.name, ProducerID: p.id, ProducerEpoch: p.epoch, Group: "g",
	}
}

// produce returns a request with one value for each of the first partitions.
func (p *transactor) produce(sequence int32, values ...string) *kmsg.ProduceRequest {
	request := produceRequestFor("t")
	request.Version, request.TransactionID = p.produceVersion, &p.name
	spec := batchSpec{producer: p.id, epoch: p.epoch, sequence: sequence, attributes: transactionalAttribute}
	for i, value := range values {
		request.Topics[0].Partitions = append(request.Topics[0].Partitions,
			kmsg.ProduceRequestTopicPartition{Partition: int32(i), Records: spec.encode(value)})
	}
	return request
}

func (p *transactor) end(decision txn.Decision) *kmsg.EndTxnRequest {
	return &kmsg.EndTxnRequest{
		Version: p.endVersion, TransactionalID: p.name, ProducerID: p.id, ProducerEpoch: p.epoch,
		Commit: decision == txn.Commit,
	}
}

func (p *transactor) marker(decision txn.Decision) *kmsg.WriteTxnMarkersRequest {
	return &kmsg.WriteTxnMarkersRequest{Version: 1, Markers: []kmsg.WriteTxnMarkersRequestMarker{{
		ProducerID: p.id, ProducerEpoch: p.epoch, Committed: decision == txn.Commit,
		Topics: []kmsg.WriteTxnMarkersRequestMarkerTopic{{Topic: "t", Partitions: []int32{0}}},
	}}}
}

// begin adds the partitions, unless the dialect leaves that to Produce.
func (p *transactor) begin(partitions ...int32) {
	p.t.Helper()
	if p.dialect != kip890Dialect {
		p.wantCodes("", p.add(partitions...))
	}
}

// finish ends the transaction and waits for its markers.
func (p *transactor) finish(decision txn.Decision) {
	p.t.Helper()
	response := p.wantCodes("", p.end(decision)).(*kmsg.EndTxnResponse)
	if p.dialect == kip890Dialect {
		p.id, p.epoch = response.ProducerID, response.ProducerEpoch
	}
	p.awaitMarkers()
}

// firstSequence returns the sequence number with which a transaction begins after the given number of records.
func (p *transactor) firstSequence(earlierRecords int32) int32 {
	if p.dialect == kip890Dialect {
		return 0
	}
	return earlierRecords
}

func (p *transactor) describe() kmsg.DescribeTransactionsResponseTransactionState {
	request := &kmsg.DescribeTransactionsRequest{TransactionalIDs: []string{p.name}}
	return p.do(request).(*kmsg.DescribeTransactionsResponse).TransactionStates[0]
}

func (p *transactor) awaitMarkers() {
	p.t.Helper()
	waitFor(p.t, "the markers", func() bool { return strings.HasPrefix(p.describe().State, "Complete") })
}

// wantSettled requires that "t" has no open transaction, and compares the committed values of its partitions with want.
func (c *rawConn) wantSettled(want string) {
	c.t.Helper()
	request := fetchFrom("t", 0, 0, 0)
	request.IsolationLevel = 1
	var got [3][]string
	for i, p := range c.wantCodes("", request).(*kmsg.FetchResponse).Topics[0].Partitions {
		if p.LastStableOffset != p.HighWatermark {
			c.t.Errorf("partition %d has an open transaction at offset %d", i, p.LastStableOffset)
		}
		options := kgo.ProcessFetchPartitionOpts{IsolationLevel: kgo.ReadCommitted()}
		fetched, _ := kgo.ProcessFetchPartition(options, &p, kgo.DefaultDecompressor(), nil)
		for _, r := range fetched.Records {
			got[i] = append(got[i], fmt.Sprintf("%.8s", r.Value))
		}
	}
	if fmt.Sprint(got) != want {
		c.t.Errorf("the committed values are %v, want %s", got, want)
	}
}

func TestLateAndRepeatedTransactionalRequests(t *testing.T) {
	forEachDialect(t, func(t *testing.T, b *testBroker, p *transactor) {
		p.begin(0, 1, 2)
		p.expectProduced("0 0 1 0 0", p.produce(0, "a", "b"), p.produce(1, "c"), p.produce(0, "a", "b"))
		late := *p
		p.finish(txn.Abort)
		p.wantCodes("", late.end(txn.Abort))
		p.wantCodes("INVALID_TXN_STATE", late.end(txn.Commit))
		p.expectProduced(p.notOpen, late.produce(2, "late"))
		p.expectProduced(strings.TrimSpace(strings.Repeat(p.notOpen+" ", 3)), late.produce(0, "a", "b", "late"))
		p.wantSettled("[[] [] []]")

		// The client has given up its first connection, on which requests are still in flight.
		p.rawConn = b.dialRaw()
		p.begin(0)
		p.expectProduced("3", p.produce(p.firstSequence(2), "d"))
		if p.dialect == kip890Dialect {
			late.expectProduced("INVALID_PRODUCER_EPOCH", late.produce(2, "late"))
			late.do(late.end(txn.Abort))
		} else {
			late.send(late.end(txn.Abort))
			late.awaitClose()
		}
		p.finish(txn.Commit)
		p.wantSettled("[[d] [] []]")
	})
}

func TestFencedProducerChangesNothing(t *testing.T) {
	forEachDialect(t, func(t *testing.T, b *testBroker, zombie *transactor) {
		zombie.begin(0)
		zombie.expectProduced("0", zombie.produce(0, "zombie"))
		p := newTransactor(b.dialRaw(), zombie.dialect, zombie.name)
		p.begin(0)
		p.expectProduced("2", p.produce(0, "a"))
		zombie.expectProduced("INVALID_PRODUCER_EPOCH INVALID_PRODUCER_EPOCH", zombie.produce(1, "x", "y"))
		for _, request := range []kmsg.Request{zombie.add(1), zombie.addGroup(), zombie.end(txn.Abort)} {
			zombie.wantCodes(zombie.fenced, request)
		}
		p.expectProduced("3", p.produce(1, "b"))
		p.finish(txn.Commit)
		p.wantSettled("[[a b] [] []]")
	})
}

func TestTransactionContinuesAfterRestartUntilItsTimeout(t *testing.T) {
	forEachDialect(t, func(t *testing.T, b *testBroker, p *transactor) {
		p.begin(0, 1, 2)
		large := strings.Repeat("x", 400<<10) // the request is too large to be buffered
		p.expectProduced("0 0 0", p.produce(0, large, large, large))
		b.restart()
		p.rawConn = b.dialRaw()
		p.expectProduced("0 1", p.produce(0, large), p.produce(1, "a"))
		if p.dialect != kip890Dialect { // the new coordinator checks that the connection is not abandoned
			p.wantCodes("CONCURRENT_TRANSACTIONS", p.end(txn.Commit))
		}
		p.finish(txn.Commit)
		p.begin(0)
		p.expectProduced("3", p.produce(p.firstSequence(2), "expired"))
		p.awaitMarkers()
		p.wantCodes(p.fenced, p.end(txn.Commit))
		p.wantSettled("[[xxxxxxxx a] [xxxxxxxx] [xxxxxxxx]]")
	})
}

func TestInvalidTransactionalRequests(t *testing.T) {
	forEachDialect(t, func(t *testing.T, b *testBroker, p *transactor) {
		must(t, b.CreateStream(testContext(t), felixbroker.StreamConfig{Name: "memory", InMemory: true, Shards: 1}))
		add, produce := p.add(0), p.produce(0, "x")
		add.Topics[0].Topic, produce.Topics[0].Topic = "memory", "memory"
		p.wantCodes("POLICY_VIOLATION", add)
		p.wantCodes("POLICY_VIOLATION", produce)
		p.wantCodes("OPERATION_NOT_ATTEMPTED UNKNOWN_TOPIC_OR_PARTITION", p.add(0, 3))
		if p.dialect != kip890Dialect {
			p.wantCodes(p.notOpen, p.produce(0, "not added"))
		}
		for _, name := range []string{strings.Repeat("x", txn.MaxNameBytes+1), "\xff"} {
			invalid := *p
			invalid.name = name
			p.wantCodes("INVALID_REQUEST", invalid.init())
			p.wantCodes("INVALID_REQUEST", invalid.produce(0, "x"))
		}
		if state := p.describe().State; state != "Empty" {
			t.Errorf("the state is %s", state)
		}

		other := newTransactor(p.rawConn, p.dialect, strings.Repeat("ü/*", txn.MaxNameBytes/4))
		other.begin(0, 1)
		mixed := other.produce(0, "a", "b")
		mixed.Topics[0].Partitions[1] = p.produce(0, "x", "y").Topics[0].Partitions[1]
		p.expectProduced("0 INVALID_PRODUCER_ID_MAPPING", mixed)
		other.finish(txn.Commit)
		p.wantSettled("[[a] [] []]")
	})
}

func TestOtherApplicationCannotDisturbTransaction(t *testing.T) {
	forEachDialect(t, func(t *testing.T, b *testBroker, p *transactor) {
		const on = "transaction.write transaction:default/default/"
		p.rawConn = b.dialRawWithKey(b.createKey("app", on+"app", "stream.manage stream:default/default/t"))
		key := b.createKey("other", on+"other-*", "stream.publish stream:default/default/t")
		other := newTransactor(b.dialRawWithKey(key), p.dialect, "other-1")
		other.wantCodes("GROUP_AUTHORIZATION_FAILED", other.addGroup())
		secret := other.add(0)
		secret.Topics[0].Topic = "secret"
		other.wantCodes("TOPIC_AUTHORIZATION_FAILED", secret)

		// A plain batch with the stolen ID and a high epoch must not fence its owner.
		other.expectBatches("0", batchSpec{producer: p.id, epoch: math.MaxInt16}.encode("plain"))
		p.begin(0)
		p.expectProduced("1", p.produce(0, "a"))
		thief := *p
		thief.rawConn = other.rawConn
		for _, request := range []kmsg.Request{
			p.init(), p.add(1), p.addGroup(), p.produce(1, "x"), p.end(txn.Abort), p.marker(txn.Abort),
			&kmsg.DescribeTransactionsRequest{TransactionalIDs: []string{p.name}},
			&kmsg.FindCoordinatorRequest{Version: 3, CoordinatorType: 1, CoordinatorKey: p.name},
		} {
			thief.wantCodes("TRANSACTIONAL_ID_AUTHORIZATION_FAILED", request)
		}
		thief.name = other.name
		for _, request := range []kmsg.Request{thief.add(0), thief.produce(1, "x"), thief.end(txn.Abort)} {
			thief.wantCodes("INVALID_PRODUCER_ID_MAPPING", request)
		}
		listed := other.do(&kmsg.ListTransactionsRequest{}).(*kmsg.ListTransactionsResponse).TransactionStates
		if len(listed) != 1 || listed[0].TransactionalID != other.name {
			t.Errorf("the other application sees %+v", listed)
		}
		other.expectBatches("2", batchSpec{producer: 7}.encode("plain"))
		if seen, all := other.activeProducers(), p.activeProducers(); len(seen) != 1 || len(all) != 2 {
			t.Errorf("a publisher sees the producers %+v, and a manager %+v", seen, all)
		}
		p.expectProduced("3", p.produce(1, "b"))
		p.finish(txn.Commit)
		p.wantSettled("[[plain a plain b] [] []]")
	})
}

func (c *rawConn) activeProducers() []kmsg.DescribeProducersResponseTopicPartitionActiveProducer {
	c.t.Helper()
	topics := []kmsg.DescribeProducersRequestTopic{{Topic: "t", Partitions: []int32{0}}}
	response := c.wantCodes("", &kmsg.DescribeProducersRequest{Topics: topics}).(*kmsg.DescribeProducersResponse)
	return response.Topics[0].Partitions[0].ActiveProducers
}

func TestMarkerOfAToolAbortsTheWholeTransaction(t *testing.T) {
	forEachDialect(t, func(t *testing.T, b *testBroker, p *transactor) {
		p.begin(0, 1)
		p.expectProduced("0 0", p.produce(0, "a", "b"))
		if d := p.describe(); d.State != "Ongoing" || len(d.Topics) != 1 || len(d.Topics[0].Partitions) != 2 {
			t.Errorf("the description is %+v", d)
		}
		if got := p.activeProducers(); len(got) != 1 || got[0].ProducerID != p.id || got[0].CurrentTxnStartOffset != 0 {
			t.Errorf("the producers are %+v", got)
		}
		p.wantCodes("INVALID_REQUEST", p.marker(txn.Commit))
		wrongEpoch := p.marker(txn.Abort)
		wrongEpoch.Markers[0].ProducerEpoch++
		p.wantCodes("INVALID_PRODUCER_EPOCH", wrongEpoch)
		p.wantCodes("", p.marker(txn.Abort))
		p.awaitMarkers()
		p.wantCodes("INVALID_TXN_STATE", p.marker(txn.Abort))
		p.wantCodes(p.fenced, p.end(txn.Commit))
		p.wantSettled("[[] [] []]")
	})
}

func TestTransactionalClientsThroughRollingRestart(t *testing.T) {
	t.Parallel()
	memnet.Run(t, "Kafka 2.8", func(t *testing.T) { testTransactionsThroughRestarts(t, kversion.V2_8_0()) })
	memnet.Run(t, "latest", func(t *testing.T) { testTransactionsThroughRestarts(t, kversion.Stable()) })
}

func testTransactionsThroughRestarts(t *testing.T, versions *kversion.Versions) {
	brokers := startCluster(t)
	brokers[0].createTopic("t", 3)
	producer := brokers[0].newClient(kgo.TransactionalID("app"), kgo.MaxVersions(versions),
		kgo.RecordPartitioner(kgo.ManualPartitioner()))
	produce := func(value string) {
		var records []*kgo.Record
		for partition := range int32(3) {
			records = append(records, &kgo.Record{Topic: "t", Partition: partition, Value: []byte(value)})
		}
		must(t, producer.ProduceSync(testContext(t), records...).FirstErr())
	}
	var want []string
	for _, b := range brokers {
		must(t, producer.BeginTransaction())
		produce("aborted")
		must(t, producer.EndTransaction(testContext(t), kgo.TryAbort))
		must(t, producer.BeginTransaction())
		produce("before")
		b.restart()
		produce("after")
		must(t, producer.EndTransaction(testContext(t), kgo.TryCommit))
		want = append(want, "before", "after")
	}
	consumer := brokers[0].newClient(kgo.ConsumeTopics("t"), kgo.FetchIsolationLevel(kgo.ReadCommitted()))
	var got [3][]string
	for len(slices.Concat(got[:]...)) < len(got)*len(want) {
		fetches := consumer.PollFetches(testContext(t))
		must(t, fetches.Err())
		fetches.EachRecord(func(r *kgo.Record) { got[r.Partition] = append(got[r.Partition], string(r.Value)) })
	}
	for partition, values := range got {
		if !slices.Equal(values, want) {
			t.Errorf("partition %d has %q, want %q", partition, values, want)
		}
	}
}

// The broker reads ahead in a request to find the partitions that must join the transaction.
func TestTruncatedTransactionalProduceClosesTheConnection(t *testing.T) {
	forEachDialect(t, func(t *testing.T, b *testBroker, p *transactor) {
		p.epoch++ // no join succeeds, so every request is read ahead
		request := p.produce(0, "a")
		firstBytes := len(frameOf(request))
		request.Topics = append(request.Topics, request.Topics[0])
		frame := frameOf(request)
		for size := firstBytes; size < len(frame); size++ {
			binary.BigEndian.PutUint32(frame, uint32(size-4))
			c := b.dialRaw()
			_, err := c.Write(frame[:size])
			must(t, err)
			c.awaitClose()
			c.Close()
		}
		p.wantSettled("[[] [] []]")
	})
}
