package txncheck

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/klauspost/compress/snappy"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/core/pace"
)

// maxAttempts limits the attempts of a request. With the backoff, they outlast a failover.
const maxAttempts = 40

// transactionTimeouts has one timeout that most faults exceed, and one that lets a transaction survive a failover.
var transactionTimeouts = []time.Duration{time.Second, 6 * time.Second}

// explainedErrors lists the final errors that fencing or a timeout can cause.
var explainedErrors = []error{
	kerr.ProducerFenced, kerr.InvalidProducerEpoch, kerr.InvalidTxnState, kerr.TransactionAbortable,
}

// A call is a request of a producer. It is immutable, so it can be repeated at any time.
type call struct {
	subject string // see kafkaClient.send
	request kmsg.Request
	writes  []*write // of a Produce request
}

// A producer runs Kafka transactions on one goroutine.
type producer struct {
	*Workload
	name       string
	group      string
	usesKIP890 bool
	rng        *rand.Rand

	connections     *kafkaClient // only for the requests that the producer waits for
	sendDelayedEnd  func()       // if not nil, delivers an earlier EndTxn on the connections of its time
	transactionalID string
	id              int64
	epoch           int16
	needsEpoch      bool // the next transaction must begin with InitProducerId
	sequences       map[partition]int32
	epochCalls      []call // the requests of the current epoch
}

func (w *Workload) newProducer(name string, usesKIP890 bool) *producer {
	return &producer{
		Workload: w, name: name, group: "group-of-" + name, usesKIP890: usesKIP890, rng: w.newRand(name),
		transactionalID: name, needsEpoch: true, connections: w.kafka.fork(),
	}
}

func (p *producer) run() {
	for p.pause(p.rng) {
		if p.needsEpoch {
			p.initialize()
		} else if !p.runTransaction() {
			p.needsEpoch = true
		}
	}
}

// initialize starts a new epoch, which fences the earlier ones, and reports whether it has succeeded.
func (p *producer) initialize() bool {
	response, _, err := p.execute(call{subject: p.transactionalID, request: &kmsg.InitProducerIDRequest{
		Version: 4, TransactionalID: new(p.transactionalID), ProducerID: -1, ProducerEpoch: -1,
		TransactionTimeoutMillis: int32(pick(p.rng, transactionTimeouts).Milliseconds()),
	}})
	if err == nil {
		result := response.(*kmsg.InitProducerIDResponse)
		p.startEpoch(result.ProducerID, result.ProducerEpoch)
	}
	return err == nil
}

// startEpoch switches to a new epoch, and repeats some of the last requests of the previous epoch.
func (p *producer) startEpoch(id int64, epoch int16) {
	for _, c := range p.epochCalls[max(0, len(p.epochCalls)-8):] {
		if c.request.Key() != kmsg.InitProducerID.Int16() && p.rng.IntN(3) == 0 {
			p.sendLater(c)
		}
	}
	p.id = id
	p.epoch = epoch
	p.needsEpoch = false
	p.sequences = map[partition]int32{}
	p.epochCalls = nil
}

// runTransaction runs one transaction with a random ending, and reports whether the epoch is still usable.
func (p *producer) runTransaction() bool {
	owner := fmt.Sprintf("%s, producer %d, epoch %d", p.transactionalID, p.id, p.epoch)
	t := p.history.begin(owner, pick(p.rng, []string{"", p.group}))
	p.config.Logf("transaction %d of %s begins", t.number, owner)
	if !p.writeAll(t) {
		return false
	}
	if p.sendDelayedEnd != nil {
		p.sendDelayedEnd()
		p.sendDelayedEnd = nil
	}
	// This partition belongs to the transaction, but may have no record of it yet.
	strayPartition := p.randomPartition(p.rng, Streams...)
	strayWrite := func() call { return p.produceCall(p.history.begin("a late write of "+owner, ""), strayPartition) }
	if !p.addPartition(strayPartition) {
		return false
	}
	switch choice := p.rng.IntN(100); {
	case !p.pause(p.rng) || choice < 1:
		p.history.count("abandoned transactions")
		p.transactionalID = fmt.Sprint(p.name, "-", t.number)
		p.epochCalls = nil
		return false
	case choice < 8:
		return p.becomeZombie(t, strayWrite())
	case choice < 16: // the write races with the abort
		stray := strayWrite()
		p.producers.Go(func() { p.sendLate(stray) })
		pace.Sleep(p.ctx, time.Duration(p.rng.Int64N(int64(2*time.Millisecond))))
		return p.end(t, false) && p.usesKIP890
	case choice < 24: // the write and a commit arrive after the abort
		stray := strayWrite()
		end := p.endCall(true)
		if !p.end(t, false) {
			return false
		}
		p.sendLate(end)
		p.sendLate(stray)
		p.sendLaterInNextEpoch(stray)
		return p.usesKIP890
	case choice < 36:
		return p.endAfterReconnecting(t, p.rng.IntN(2) == 0)
	default:
		return p.end(t, choice >= 45)
	}
}

// writeAll sends the records and the group offset of t, and reports whether all were acknowledged.
func (p *producer) writeAll(t *transaction) bool {
	for range 1 + p.rng.IntN(4) {
		target := p.randomPartition(p.rng, Streams...)
		if !p.addPartition(target) || !p.produce(t, target) {
			return false
		}
	}
	if t.group == "" {
		return true
	}
	addGroup := call{subject: p.transactionalID, request: &kmsg.AddOffsetsToTxnRequest{
		Version: 3, TransactionalID: p.transactionalID, ProducerID: p.id, ProducerEpoch: p.epoch, Group: t.group,
	}}
	offsets := []kmsg.TxnOffsetCommitRequestTopicPartition{{Offset: t.number, LeaderEpoch: -1}}
	commit := call{subject: t.group, request: &kmsg.TxnOffsetCommitRequest{
		Version: p.version(3, 5), TransactionalID: p.transactionalID, ProducerID: p.id, ProducerEpoch: p.epoch,
		Group: t.group, Generation: -1, Topics: []kmsg.TxnOffsetCommitRequestTopic{{Topic: Source, Partitions: offsets}},
	}}
	return (p.usesKIP890 || p.succeeds(addGroup)) && p.succeeds(commit)
}

// produce sends one or two batches, and reports whether they were acknowledged.
func (p *producer) produce(t *transaction, target partition) bool {
	first := p.produceCall(t, target)
	if p.rng.IntN(10) == 0 { // a pipelined batch arrives after its predecessor was rejected
		second := p.produceCall(t, target)
		p.sendLate(second)
		return p.succeeds(first) && p.succeeds(second)
	}
	isStored := p.succeeds(first)
	if isStored && p.rng.IntN(5) == 0 {
		p.sendLater(first)
	}
	return isStored
}

func (p *producer) addPartition(target partition) bool {
	return p.usesKIP890 || p.succeeds(call{subject: p.transactionalID, request: &kmsg.AddPartitionsToTxnRequest{
		Version: 3, TransactionalID: p.transactionalID, ProducerID: p.id, ProducerEpoch: p.epoch,
		Topics: []kmsg.AddPartitionsToTxnRequestTopic{{Topic: target.stream, Partitions: []int32{target.shard}}},
	}})
}

// becomeZombie starts a new epoch, as a successor would. The old epoch then tries to write and to commit.
func (p *producer) becomeZombie(t *transaction, produce call) bool {
	commit := p.endCall(true)
	if !p.initialize() {
		return false
	}
	p.history.count("zombies")
	p.sendLater(produce)
	rng := p.forkRand()
	p.producers.Go(func() {
		p.pause(rng)
		if _, err := p.send(p.kafka, commit); err == nil {
			p.history.report(ZombieCommit, "%v", t)
		}
	})
	return true
}

// end commits or aborts t, and reports whether that was acknowledged.
func (p *producer) end(t *transaction, commits bool) bool {
	if commits {
		p.history.setState(t, inDoubt)
	}
	response, attempts, err := p.execute(p.endCall(commits))
	switch {
	case !commits:
		p.history.setState(t, aborted)
		p.history.count("aborts")
	case err == nil:
		p.history.setState(t, committed)
		p.history.count(map[bool]string{false: oldCommits, true: newCommits}[p.usesKIP890])
	case attempts == 1 && slices.Contains(explainedErrors, err):
		p.history.setState(t, aborted)
		p.history.count("rejected Kafka commits")
	default:
		p.history.count("Kafka commits in doubt")
	}
	if err == nil && p.usesKIP890 {
		result := response.(*kmsg.EndTxnResponse)
		p.startEpoch(result.ProducerID, result.ProducerEpoch)
	}
	return err == nil
}

// endAfterReconnecting imitates an EndTxn that is stuck in the network until the next transaction has begun, while its
// retry on a new connection succeeds. This sequence tore transactions in Jepsen's analysis of Bufstream.
func (p *producer) endAfterReconnecting(t *transaction, commits bool) bool {
	abandoned, request := p.connections, p.endCall(commits).request
	p.connections = p.kafka.fork()
	p.sendDelayedEnd = func() {
		abandoned.sendOnIdleAndClose(request)
		p.history.count("delayed ends")
	}
	return p.end(t, commits)
}

func (p *producer) succeeds(c call) bool {
	_, _, err := p.execute(c)
	return err == nil
}

// execute repeats c until it gets a final response, at most maxAttempts times.
func (p *producer) execute(c call) (response kmsg.Response, attempts int, err error) {
	p.epochCalls = append(p.epochCalls, c)
	for {
		attempts++
		response, err = p.send(p.connections, c)
		if errors.Is(err, errNoResponse) {
			p.needsEpoch = true
		}
		if err != nil && !isRetriable(err) && !slices.Contains(explainedErrors, err) {
			p.fail(fmt.Sprintf("%s of %s for %s", kmsg.NameForKey(c.request.Key()), p.name, c.subject), err)
		}
		if !isRetriable(err) || attempts == maxAttempts || p.ctx.Err() != nil {
			return response, attempts, err
		}
		pace.Sleep(p.ctx, time.Duration(p.rng.Int64N(int64(attempts*attempts)*int64(time.Millisecond))))
	}
}

// send sends c once, and records the acknowledged offsets. Any goroutine may call it.
func (p *producer) send(via *kafkaClient, c call) (kmsg.Response, error) {
	response, err := via.send(c.subject, c.request)
	var numbers []int
	for i, record := range c.writes {
		numbers = append(numbers, record.number)
		if err == nil {
			p.history.onStored(record, response.(*kmsg.ProduceResponse).Topics[0].Partitions[0].BaseOffset+int64(i))
		}
	}
	p.config.Logf("%s: %s for %s %v: %.60v", p.name, kmsg.NameForKey(c.request.Key()), c.subject, numbers, err)
	return response, err
}

// sendLate sends a request whose producer no longer waits for it. Any goroutine may call it.
func (p *producer) sendLate(c call) {
	_, _ = p.send(p.kafka, c) // only its effect on the history matters
	p.history.count("late requests")
}

// sendLater sends c after a random delay, while the producer continues.
func (p *producer) sendLater(c call) {
	rng := p.forkRand()
	p.producers.Go(func() {
		p.pause(rng)
		p.sendLate(c)
	})
}

// sendLaterInNextEpoch is like sendLater for a request of the transaction that has just ended.
func (p *producer) sendLaterInNextEpoch(c call) {
	if p.usesKIP890 {
		p.sendLater(c)
	} else {
		p.epochCalls = append(p.epochCalls, c)
	}
}

func (p *producer) forkRand() *rand.Rand { return rand.New(rand.NewPCG(p.rng.Uint64(), 0)) }

func (p *producer) version(old, withKIP890 int16) int16 {
	if p.usesKIP890 {
		return withKIP890
	}
	return old
}

func (p *producer) endCall(commits bool) call {
	return call{subject: p.transactionalID, request: &kmsg.EndTxnRequest{
		Version: p.version(3, 5), TransactionalID: p.transactionalID, ProducerID: p.id, ProducerEpoch: p.epoch,
		Commit: commits,
	}}
}

// produceCall adds a few records to t, and returns the request with their batch.
func (p *producer) produceCall(t *transaction, target partition) call {
	var writes []*write
	for range 1 + p.rng.IntN(3) {
		writes = append(writes, p.history.add(t, target, p.randomWrite(p.rng)))
	}
	batch := p.encodeBatch(p.sequences[target], writes)
	p.sequences[target] += int32(len(writes))
	return call{subject: target.String(), writes: writes, request: &kmsg.ProduceRequest{
		Version: p.version(9, 12), TransactionID: new(p.transactionalID), Acks: -1,
		TimeoutMillis: int32(requestTimeout.Milliseconds()),
		Topics: []kmsg.ProduceRequestTopic{{
			Topic: target.stream, Partitions: []kmsg.ProduceRequestTopicPartition{{Partition: target.shard, Records: batch}},
		}},
	}}
}

// These constants describe version 2 of Kafka's record batch.
const (
	snappyAttribute        = 0x02
	transactionalAttribute = 0x10
	lengthEnd              = 12 // the length counts the bytes after this position
	checksumEnd            = 21 // the checksum covers the bytes after this position
)

func (p *producer) encodeBatch(sequence int32, writes []*write) []byte {
	now := time.Now().UnixMilli()
	batch := kmsg.RecordBatch{
		Magic: 2, Attributes: transactionalAttribute, FirstTimestamp: now, MaxTimestamp: now,
		ProducerID: p.id, ProducerEpoch: p.epoch, FirstSequence: sequence,
		NumRecords: int32(len(writes)), LastOffsetDelta: int32(len(writes) - 1),
	}
	for i, w := range writes {
		record := kmsg.Record{OffsetDelta: int32(i), Key: w.key(), Value: w.value()}
		record.Length = int32(len(record.AppendTo(nil)) - 1) // a length of zero takes one byte
		batch.Records = record.AppendTo(batch.Records)
	}
	if p.rng.IntN(3) == 0 {
		batch.Attributes |= snappyAttribute
		batch.Records = snappy.Encode(nil, batch.Records)
	}
	encoded := batch.AppendTo(nil)
	binary.BigEndian.PutUint32(encoded[lengthEnd-4:], uint32(len(encoded)-lengthEnd))
	checksum := crc32.Checksum(encoded[checksumEnd:], crc32.MakeTable(crc32.Castagnoli))
	binary.BigEndian.PutUint32(encoded[checksumEnd-4:], checksum)
	return encoded
}
