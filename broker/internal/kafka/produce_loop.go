package kafka

import (
	"encoding/binary"

	"felix/broker/internal/base/txn"
	"felix/broker/internal/kafka/connection"
	"felix/broker/internal/kafka/txnapi"
	"felix/broker/internal/shard"
	"felix/broker/internal/transaction/participant"
	"felix/broker/rbac"
	"felix/core"
	"felix/netio/flow"
	"felix/netio/kafkabatch"
)

// maxLoopTopics limits the topics of a Produce request, or of a Fetch without a session, on the loop. That many names
// fit into one produceRun.
const maxLoopTopics = 32

// hasTurn reports whether a Produce request could start without a wait for the client or for the rate quota.
func (a *produceAPI) hasTurn() bool {
	return a.client.Shares.Responses.Held() < maxUnreadProduceBytes &&
		a.responses.Length() < connection.MaxPendingResponses &&
		a.client.Session.ChargeAccepted(flow.Volume{}) == 0
}

// tryProduce is like produce on the loop, for a request that is buffered in input. It first acquires everything for
// which produce could wait. It returns false, and has had no effect, if that is not possible. The caller has checked
// hasTurn.
func (a *produceAPI) tryProduce(l *core.Loop, r *connection.Request, input *flow.Chunk) bool {
	bodyBytes := r.Remaining
	streams, convertedBytes := a.scanRequest(r)
	r.Remaining = bodyBytes
	if convertedBytes == 0 {
		return false
	}
	chunk := a.chunkPool.TryBorrow(a.client.Shares.Requests, convertedBytes)
	if chunk == nil {
		return false
	}
	p := produceReader{api: a, request: r, input: input, loop: l, streams: streams, run: newProduceRun(a)}
	p.run.chunk, p.run.free = chunk, chunk.Buf
	if p.execute(a.socket.Ctx, a.responses.TakeTicket()) != nil {
		a.socket.Close()
	}
	return true
}

// scanRequest consumes a buffered request, and returns the authorized stream of each topic and a bound for the
// converted records. The bound is 0 if the request is invalid, involves compression, exceeds one run, or needs a
// transaction coordinator.
func (a *produceAPI) scanRequest(r *connection.Request) (streams []*shard.Stream, convertedBytes int) {
	isValid := r.Version >= produceVersionRecordBatches
	length := func(fixedBytes int) int {
		n, err := r.ReadLength(fixedBytes)
		isValid = isValid && err == nil
		return n
	}
	take := func(n int) []byte {
		field, err := r.TakeBuffered(n)
		isValid = isValid && err == nil
		return field
	}
	transaction := a.transactions.KeyOf(string(take(max(length(2), 0))))
	take(2 + 4) // acks and timeout
	topicCount, batchCount := length(4), 0
	if transaction.Name != "" && !a.isKnownWriter(transaction) || topicCount > maxLoopTopics {
		return nil, 0
	}
	for range topicCount {
		stream := a.client.TryLookupTopic(&rbac.KafkaProduce, take(length(2)))
		partitionCount := length(4)
		if stream == nil || stream.Compression().IsCodec() ||
			partitionCount < 0 || partitionCount >= maxRunBatches-batchCount {
			return nil, 0
		}
		batchCount += partitionCount
		streams = append(streams, stream)
		for range partitionCount {
			index := take(4)
			batch := take(length(4))
			bound, isUncompressed := kafkabatch.DecodedBytesBound(batch)
			isValid = isValid && isUncompressed && r.SkipTags() == nil
			if isValid && transaction.Name != "" {
				isValid = hasJoined(stream, binary.BigEndian.Uint32(index), transaction, batch)
			}
			convertedBytes += bound
		}
		isValid = isValid && r.SkipTags() == nil
	}
	if !isValid || r.SkipTags() != nil || convertedBytes > flow.MaxPooledBytes {
		return nil, 0
	}
	return streams, convertedBytes
}

// isKnownWriter reports, without blocking, whether the client is known to be allowed to use a transactional ID.
func (a *produceAPI) isKnownWriter(key txn.Key) bool {
	required := rbac.KafkaTransact
	grants := a.client.Session.TryGrants()
	return grants != nil && len(key.Name) <= txn.MaxNameBytes &&
		grants.Authorize(required, rbac.TransactionObject(key.Tenant, key.Namespace, key.Name)) == nil
}

// hasJoined reports whether a shard of stream takes part in the transaction of a batch's producer.
func hasJoined(stream *shard.Stream, index uint32, key txn.Key, batch []byte) bool {
	header, err := kafkabatch.ParseHeader(batch)
	shards := stream.Shards()
	if err != nil || index >= uint32(len(shards)) {
		return false
	}
	_, ok := participant.Joined(shards[index], key, txnapi.ProducerOf(header.ProducerID, header.ProducerEpoch))
	return ok
}
