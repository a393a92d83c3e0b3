package kafka

import (
	"context"
	"encoding/binary"

	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/broker/internal/base/txn"
	"felix/broker/internal/base/txnindex"
	"felix/broker/internal/kafka/codes"
	"felix/broker/internal/kafka/connection"
	"felix/broker/internal/kafka/txnapi"
	"felix/broker/internal/shard"
	"felix/broker/internal/transaction/coordinator"
	"felix/broker/internal/transaction/participant"
	"felix/broker/rbac"
	"felix/netio/kafkabatch"
)

// This file lets the shards of a Produce request join its transaction; see "Transactions" in doc.go.

var (
	errNoTransactionalID = produceErrorf(codes.TransactionalIDAuthorizationFailed,
		"the batch is transactional, but its request has no transactional ID")
	errSeveralProducers = produceErrorf(codes.InvalidProducerIDMapping,
		"the transactional batches of a request must have the same producer ID and epoch")
	errUnacknowledgedTransaction = produceErrorf(codes.InvalidRequiredAcks,
		"a transactional batch has acks=0; use acks=all")
	errJoinLost = produceErrorf(codes.NotEnoughReplicas,
		"the partition has left the transaction or changed its leader, and nothing was stored; send the batch again")
)

// A produceTransaction holds the transaction of the Produce request that a connection is reading.
type produceTransaction struct {
	key      txn.Key      // zero if the request has no transactional ID
	producer txn.Producer // zero before the first transactional batch
	// topicsRemaining is the value of Request.Remaining before the array of topics.
	topicsRemaining int
	// joins holds the results of the request's joins. It is nil before the first join.
	joins map[*shard.Shard]joinResult
	// transientFailure replaces further joins, so that a request waits for a missing coordinator only once.
	transientFailure *produceError
}

// A joinResult holds the transaction that a shard has joined, or the rejection of its batches.
type joinResult struct {
	id        txn.ID
	rejection *produceError
}

// readTransactionalID reads and authorizes the request's transactional ID, or sets p.rejection.
func (p *produceReader) readTransactionalID() error {
	r := p.request
	length, err := r.ReadLength(2)
	if err != nil || length <= 0 {
		return err
	}
	if length > txn.MaxNameBytes {
		p.rejection = p.transactionError(coordinator.ErrInvalidName)
		return r.Discard(length)
	}
	id := make([]byte, length)
	if err := r.ReadFull(id); err != nil {
		return err
	}
	if p.loop != nil {
		p.transaction.key = p.api.transactions.KeyOf(string(id)) // scanRequest has authorized it.
		p.transaction.transientFailure = errJoinLost             // A shard can leave the transaction after scanRequest.
		return nil
	}
	p.transaction.key, err = p.api.transactions.AuthorizedKey(string(id), rbac.TransactionWrite)
	if err != nil {
		p.rejection = p.transactionError(err)
	}
	return nil
}

// transactionError returns the rejection for an error of Transactions.AuthorizedKey or participant.Join.
func (p *produceReader) transactionError(err error) *produceError {
	if code, ok := txnapi.ParticipantCode(err); ok {
		return &produceError{code, err}
	}
	return &produceError{txnapi.Code(err, &kmsg.ProduceRequest{Version: p.format.version}), err}
}

// assignTransaction sets b.Transaction for a transactional batch, or returns the reason to reject the batch. It blocks
// on the coordinator if the shard has not joined the transaction.
func (p *produceReader) assignTransaction(ctx context.Context, b *produceBatch, h kafkabatch.Header) *produceError {
	t := &p.transaction
	producer := txnapi.ProducerOf(h.ProducerID, h.ProducerEpoch)
	b.ProducerID = producer.ID | txnindex.SequenceIDBit
	switch {
	case t.key.Name == "":
		return errNoTransactionalID
	case h.ProducerID <= 0:
		return p.transactionError(txn.ErrUnknownProducer)
	case t.producer.ID != 0 && t.producer != producer:
		return errSeveralProducers
	case p.format.acks == 0:
		return errUnacknowledgedTransaction
	}
	t.producer = producer
	result, ok := t.resultFor(b.Shard)
	if !ok {
		p.join(ctx, b.Shard)
		result = t.joins[b.Shard]
	}
	b.Transaction = result.id
	return result.rejection
}

// resultFor returns false if s has to join the transaction.
func (t *produceTransaction) resultFor(s *shard.Shard) (joinResult, bool) {
	if result, ok := t.joins[s]; ok {
		return result, true
	}
	if id, ok := participant.Joined(s, t.key, t.producer); ok {
		return joinResult{id: id}, true
	}
	return joinResult{rejection: t.transientFailure}, t.transientFailure != nil
}

// join lets s join the transaction, and stores the result in p.transaction. The first join of a buffered request
// includes the request's other shards, so that the coordinator stores all of them with one write.
func (p *produceReader) join(ctx context.Context, s *shard.Shard) {
	t := &p.transaction
	shards := []*shard.Shard{s}
	if t.joins == nil && p.request.Body != nil {
		shards = connection.Distinct(append(shards, p.findShardsToJoin()...))
	}
	if t.joins == nil {
		t.joins = make(map[*shard.Shard]joinResult, len(shards))
	}
	if p.run.chunk != nil { // converted batches must not wait for the coordinator
		p.submitRun()
	}
	_ = p.api.socket.AwaitRequestRate(ctx) // Join reports the end of ctx
	enlistment := txn.Enlistment{Key: t.key, Producer: t.producer, MayAdd: p.format.version >= produceVersionImplicitAdd}
	id, errs := participant.Join(ctx, p.api.transactions.Coordinator, enlistment, shards)
	for i, s := range shards {
		result := joinResult{id: id}
		if errs != nil && errs[i] != nil {
			result.rejection = p.transactionError(errs[i])
			if txnapi.IsTransient(errs[i]) {
				t.transientFailure = result.rejection
			}
		}
		t.joins[s] = result
	}
}

// findShardsToJoin returns the shards of a buffered request to which the client may publish, and which have not joined
// its transaction. It keeps the position in the request. It stops at a malformed field, which the caller reaches later.
func (p *produceReader) findShardsToJoin() (found []*shard.Shard) {
	r := p.request
	defer func(remaining int) { r.Remaining = remaining }(r.Remaining)
	r.Remaining = p.transaction.topicsRemaining
	var err error
	readLength := func(fixedBytes int) (length int) {
		if err == nil {
			length, err = r.ReadLength(fixedBytes)
		}
		return max(length, 0)
	}
	take := func(n int) (field []byte) {
		if err == nil {
			field, err = r.TakeBuffered(n)
		}
		return field
	}
	entryCount := 0
	for range readLength(4) {
		shards := p.api.publishableShards(string(take(readLength(2))))
		partitionCount := readLength(4)
		entryCount += 1 + partitionCount
		if entryCount > maxProduceEntries {
			return found
		}
		for range partitionCount {
			index := take(4)
			take(readLength(4))
			if err != nil || r.SkipTags() != nil {
				return found
			}
			if i := binary.BigEndian.Uint32(index); i < uint32(len(shards)) {
				if _, ok := p.transaction.resultFor(shards[i]); !ok {
					found = append(found, shards[i])
				}
			}
		}
		if err != nil || r.SkipTags() != nil {
			return found
		}
	}
	return found
}

// publishableShards returns the shards of a topic, or nil if the client cannot publish to it. It audits nothing.
func (a *produceAPI) publishableShards(topic string) []*shard.Shard {
	if !a.client.Session.Allows(rbac.KafkaProduce, rbac.ObjectAt(a.client.Session.Tenant, a.client.Namespace, topic)) {
		return nil
	}
	stream, err := a.client.LookupTopic(&rbac.KafkaProduce, topic)
	if err != nil {
		return nil
	}
	return stream.Shards()
}
