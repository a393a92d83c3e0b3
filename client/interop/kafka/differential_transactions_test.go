package kafka

import (
	"slices"
	"strings"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"
)

const (
	// kip890Version is the version of a scenario from which a producer behaves as with transaction.version 2.
	kip890Version            = 5
	transactionTimeoutMillis = 300_000
)

// A transactor builds the requests of a transactional producer for the topic "t" and the group "g".
type transactor struct {
	s     *session
	name  string
	id    int64
	epoch int16
}

func (s *session) newTransactor(name string) *transactor {
	return &transactor{s: s, name: s.name(name), id: -1, epoch: -1}
}

// awaitTransactionCoordinator waits until the broker has created and loaded its store of transactions.
func (s *session) awaitTransactionCoordinator() {
	s.await("the transaction coordinator", func() bool {
		s.send(atLeast(1, s.findCoordinator(1, s.name("probe"))))
		return s.send(s.newTransactor("probe").init()).(*kmsg.InitProducerIDResponse).ErrorCode == 0
	})
}

func (p *transactor) init() *kmsg.InitProducerIDRequest {
	return versioned(p.s, &kmsg.InitProducerIDRequest{
		TransactionalID: &p.name, TransactionTimeoutMillis: transactionTimeoutMillis,
		ProducerID: p.id, ProducerEpoch: p.epoch,
	})
}

// start gets the next epoch. It repeats the request while an earlier transaction is being aborted.
func (p *transactor) start(step string) {
	var response *kmsg.InitProducerIDResponse
	p.s.await("an epoch", func() bool {
		response = p.s.send(p.init()).(*kmsg.InitProducerIDResponse)
		return response.ErrorCode != kerr.ConcurrentTransactions.Code
	})
	p.s.record(step, p.init(), response)
	p.id, p.epoch = response.ProducerID, response.ProducerEpoch
}

func (p *transactor) add(partitions ...int32) *kmsg.AddPartitionsToTxnRequest {
	return versioned(p.s, &kmsg.AddPartitionsToTxnRequest{
		TransactionalID: p.name, ProducerID: p.id, ProducerEpoch: p.epoch,
		Topics: []kmsg.AddPartitionsToTxnRequestTopic{{Topic: p.s.name("t"), Partitions: partitions}},
	})
}

func (p *transactor) addGroup() *kmsg.AddOffsetsToTxnRequest {
	return versioned(p.s, &kmsg.AddOffsetsToTxnRequest{
		TransactionalID: p.name, ProducerID: p.id, ProducerEpoch: p.epoch, Group: p.s.name("g"),
	})
}

// produce returns a request that has version 12 in the scenario's version kip890Version.
func (p *transactor) produce(partition, sequence int32) *kmsg.ProduceRequest {
	b := p.s.batch("value").from(p.id, p.epoch, sequence)
	b.Attributes = 0x10
	request := p.s.produce("t", partition, b.encode())
	request.TransactionID = &p.name
	return atLeast(12-kip890Version+p.s.version, request)
}

func (p *transactor) commitOffset(offset int64) *kmsg.TxnOffsetCommitRequest {
	partitions := []kmsg.TxnOffsetCommitRequestTopicPartition{{Offset: offset, LeaderEpoch: -1}}
	return versioned(p.s, &kmsg.TxnOffsetCommitRequest{
		TransactionalID: p.name, ProducerID: p.id, ProducerEpoch: p.epoch, Group: p.s.name("g"), Generation: -1,
		Topics: []kmsg.TxnOffsetCommitRequestTopic{{Topic: p.s.name("t"), Partitions: partitions}},
	})
}

func (p *transactor) end(commit bool) *kmsg.EndTxnRequest {
	return versioned(p.s, &kmsg.EndTxnRequest{
		TransactionalID: p.name, ProducerID: p.id, ProducerEpoch: p.epoch, Commit: commit,
	})
}

func (p *transactor) describe() *kmsg.DescribeTransactionsRequest {
	return &kmsg.DescribeTransactionsRequest{TransactionalIDs: []string{p.name}}
}

// write begins a transaction with a partition's first record and an offset.
func (p *transactor) write(partition int32, offset int64) {
	if p.s.version < kip890Version {
		p.s.step("add partition", p.add(partition))
		p.s.step("add group", p.addGroup())
	}
	p.s.step("produce", p.produce(partition, 0))
	p.s.step("commit offset", p.commitOffset(offset))
}

// finish ends the transaction, waits for its markers, and then sends late requests.
func (p *transactor) finish(step string, commit bool, partition int32) {
	s := p.s
	response := s.step(step, p.end(commit)).(*kmsg.EndTxnResponse)
	s.await("the markers", func() bool {
		state := s.send(p.describe()).(*kmsg.DescribeTransactionsResponse).TransactionStates[0].State
		return strings.HasPrefix(state, "Complete")
	})
	s.step("repeated "+step, p.end(commit))
	s.step("opposite of "+step, p.end(!commit))
	s.step("produce after "+step, p.produce(partition, 1))
	s.step("offset after "+step, p.commitOffset(99))
	if s.version >= kip890Version {
		p.id, p.epoch = response.ProducerID, response.ProducerEpoch
	}
	p.inspect("after "+step, partition)
}

// inspect records how consumers and tools see the transaction and a partition.
func (p *transactor) inspect(step string, partition int32) {
	s := p.s
	for isolation := range int8(2) {
		fetch := s.fetch("t", partition, 0)
		fetch.IsolationLevel = isolation
		s.step(step, fetch)
		latest := atLeast(2, s.listOffsets("t", partition, latestOffset))
		latest.IsolationLevel = isolation
		s.step(step, latest)
		offsets := atLeast(7, s.fetchOffsets("g", "t", 0))
		offsets.RequireStable = isolation == 1
		s.step(step, offsets)
	}
	s.step(step, p.describe())
	s.step(step, &kmsg.DescribeProducersRequest{Topics: []kmsg.DescribeProducersRequestTopic{
		{Topic: s.name("t"), Partitions: []int32{partition, 99}}, {Topic: s.name("unknown"), Partitions: []int32{0}},
	}})
	for _, request := range []*kmsg.ListTransactionsRequest{
		{DurationFilterMillis: -1, ProducerIDFilters: []int64{p.id}},
		{DurationFilterMillis: -1, StateFilters: []string{"Ongoing", "unknown"}},
		{DurationFilterMillis: transactionTimeoutMillis},
	} {
		response := s.send(versioned(s, request)).(*kmsg.ListTransactionsResponse)
		response.TransactionStates = slices.DeleteFunc(response.TransactionStates,
			func(state kmsg.ListTransactionsResponseTransactionState) bool { return state.TransactionalID != p.name })
		s.record(step, request, response)
	}
}

// sendAll sends every request that is part of a transaction.
func (p *transactor) sendAll(step string) {
	for _, request := range []kmsg.Request{p.add(4), p.addGroup(), p.produce(4, 0), p.commitOffset(98), p.end(true)} {
		p.s.step(step, request)
	}
}

func transactionsScenario(s *session) {
	s.prepareTopic("t", 5)
	s.awaitCoordinator()
	s.awaitTransactionCoordinator()
	p := s.newTransactor("x")
	s.step("unknown ID", p.describe())
	for _, millis := range []int32{0, 1<<31 - 1} {
		s.step("invalid timeout", with(p.init(), func(r *kmsg.InitProducerIDRequest) { r.TransactionTimeoutMillis = millis }))
	}
	p.start("first epoch")
	s.step("empty", p.describe())
	s.step("commit nothing", p.end(true))
	s.step("unknown partition", p.add(0, 99))
	(&transactor{s, s.name("unknown"), p.id, p.epoch}).sendAll("unknown ID")
	(&transactor{s, p.name, p.id + 1_000_000, p.epoch}).sendAll("wrong producer")
	(&transactor{s, p.name, p.id, p.epoch + 5}).sendAll("future epoch")

	p.write(0, 1)
	s.step("duplicate", p.produce(0, 0))
	s.step("gap", p.produce(0, 5))
	p.inspect("open", 0)
	p.finish("commit", true, 0)
	p.write(1, 2)
	p.finish("abort", false, 1)
	former := *p
	p.start("next epoch")
	if s.version >= 3 {
		s.step("repeated next epoch", former.init())
	}

	p.write(2, 3)
	successor := s.newTransactor("x")
	successor.start("fence")
	p.sendAll("fenced")
	if s.version >= 3 {
		s.step("fenced", p.init())
	}

	successor.write(3, 4)
	s.step("abort by a tool", versioned(s, &kmsg.WriteTxnMarkersRequest{Markers: []kmsg.WriteTxnMarkersRequestMarker{{
		ProducerID: successor.id, ProducerEpoch: successor.epoch,
		Topics: []kmsg.WriteTxnMarkersRequestMarkerTopic{{Topic: s.name("t"), Partitions: []int32{3, 99}}},
	}}}))
	s.step("commit after a tool's abort", successor.end(true))
}
