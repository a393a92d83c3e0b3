package kafka

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/broker/internal/base/fair"
	"felix/broker/internal/base/model"
	"felix/broker/internal/kafka/codes"
	"felix/broker/internal/kafka/connection"
	"felix/broker/internal/kafka/metadata"
	"felix/broker/internal/kafka/txnapi"
	"felix/broker/internal/service"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/dedup"
	"felix/broker/rbac"
	"felix/core"
	"felix/netio/flow"
	"felix/netio/kafkabatch"
	"felix/wal/record"
)

// This file reads Produce requests and validates their batches, on the connection's reader or loop. The other steps are
// in produce_memory.go (conversion), produce_run.go (the event loop) and produce_sequences.go (idempotence).

const (
	// maxBufferedProduceBytes is the size up to which a request is read at once. A larger request is read and
	// submitted batch by batch.
	maxBufferedProduceBytes = flow.MaxPooledBytes
	// maxProduceEntries limits the topics and partitions of one request together, and with them the size of
	// its response. A request with more entries closes the connection.
	maxProduceEntries = 1 << 14
	// maxUnreadProduceBytes is the size of a connection's unread responses at which it stops reading requests.
	maxUnreadProduceBytes = 64 << 10
	// departedProducerGrace is how long a request of a client that has disconnected waits for the rate quota.
	departedProducerGrace = 30 * time.Second
)

// The versions of Produce that introduce a field or a feature.
const (
	produceVersionThrottle      = 1
	produceVersionAppendTime    = 2
	produceVersionRecordBatches = 3 // also the transactional ID
	produceVersionStartOffset   = 5
	produceVersionZstd          = 7
	produceVersionErrorMessage  = 8
	produceVersionLeaderHints   = 10
	produceVersionImplicitAdd   = 12 // a batch adds its partition to the transaction (KIP-890)
)

// A produceError is the reason why a batch was not appended, together with its Kafka error code.
type produceError struct {
	code int16
	err  error
}

func produceErrorf(code int16, format string, args ...any) *produceError {
	return &produceError{code, fmt.Errorf(format, args...)}
}

// A produceAPI serves the Produce and InitProducerId requests of a connection.
type produceAPI struct {
	socket              *connection.Socket
	client              *connection.Client
	responses           *connection.ResponseQueue
	transactions        *txnapi.Transactions
	service             *service.Service
	topology            *metadata.Topology
	chunkPool           *flow.ChunkPool
	conversionOverdraft *fair.Semaphore
	now                 func() time.Time

	// runCount is the number of runs that have been submitted and still hold memory. runFinished is signaled
	// when it has decreased, and only the reader receives from it.
	runCount    atomic.Int32
	runFinished chan struct{}
	// needsForwarding is set once the connection has sent a batch that a former leader would forward.
	needsForwarding atomic.Bool

	// The reader owns these fields.
	lastConvertedBytes int     // the size of the latest converted batch
	lastExpansion      float64 // the growth factor of the latest compressed batch

	// The loop owns the remaining fields.
	oldestRun, newestRun *produceRun          // the runs whose part of a response has not been encoded; linked by next
	frame                []byte               // the response that is being encoded
	chargedFrameBytes    int64                // the part of frame that is charged to Client.Memory
	hints                metadata.LeaderHints // of frame
	failures             failedBatches
}

// A produceReader holds the state of the Produce request that a connection is reading.
type produceReader struct {
	api     *produceAPI
	request *connection.Request
	run     *produceRun // collects the batches that have not been submitted
	format  produceFormat
	input   *flow.Chunk // holds the batch that is being prepared

	// loop is nil except in tryProduce. streams then holds the streams of the remaining topics.
	loop    *core.Loop
	streams []*shard.Stream

	transaction produceTransaction

	rejection  *produceError // applies to all batches
	entryCount int           // topics and partitions so far
	// unpackedBytes counts the converted records, and the bytes that failed conversions may have produced.
	unpackedBytes int64
	isOverQuota   bool // the rate quota has rejected a batch, and so rejects the remaining batches
}

// produce handles a Produce request. It returns once all batches have been submitted to the connection's loop, which
// writes the response.
func (a *produceAPI) produce(ctx context.Context, r *connection.Request) error {
	if err := a.awaitProduceTurn(ctx); err != nil {
		return err
	}
	ticket, err := a.responses.Reserve(ctx)
	if err != nil {
		return err
	}
	p := produceReader{api: a, request: r, run: newProduceRun(a)}
	return p.execute(ctx, ticket)
}

// execute reads the request and submits its batches.
func (p *produceReader) execute(ctx context.Context, ticket connection.ResponseTicket) error {
	a, r := p.api, p.request
	p.format = produceFormat{ticket: ticket, version: r.Version, flexible: r.Flexible}
	p.run.template = r.BeginFrame(p.run.template)
	err := p.readRequest(ctx)
	throttle := a.client.Session.ChargeAccepted(flow.Volume{})
	if r.Version >= produceVersionThrottle {
		p.run.template = binary.BigEndian.AppendUint32(p.run.template, uint32(throttle.Milliseconds()))
	}
	p.format.wantsResponse = p.format.wantsResponse && err == nil
	p.run.endsRequest = true
	p.run.submit(p.loop, p.format)
	return err
}

// awaitProduceTurn blocks until the connection may read a Produce request, or until ctx ends. The wait for the quota
// precedes the request, so that a client cannot avoid it by opening another connection.
func (a *produceAPI) awaitProduceTurn(ctx context.Context) error {
	if a.client.Shares.Responses.Held() >= maxUnreadProduceBytes {
		if err := a.responses.AwaitIdle(ctx); err != nil {
			return err
		}
	}
	if a.client.Session.ChargeAccepted(flow.Volume{}) > 0 {
		a.socket.HandlerStart.Store(int64(a.socket.Now() + departedProducerGrace))
		a.client.Session.AwaitPublishQuota(ctx)
		a.socket.HandlerStart.Store(0)
	}
	return a.client.AwaitMemory(ctx)
}

// submitRun passes the collected batches to the loop and starts another run.
func (p *produceReader) submitRun() {
	p.run.submit(p.loop, p.format)
	p.run = newProduceRun(p.api)
}

func (p *produceReader) readRequest(ctx context.Context) error {
	r := p.request
	if r.Body == nil && r.Remaining <= maxBufferedProduceBytes {
		chunk, err := r.BufferBody(ctx)
		if err != nil {
			return err
		}
		defer r.ReleaseBody(chunk)
		p.input = chunk
	}
	if r.Version >= produceVersionRecordBatches {
		if err := p.readTransactionalID(); err != nil {
			return err
		}
	}
	// The timeout after acks is ignored, because the broker's own deadlines apply.
	if err := r.ReadFull(r.Scratch[:2+4]); err != nil {
		return err
	}
	p.format.acks = int16(binary.BigEndian.Uint16(r.Scratch[:]))
	p.format.wantsResponse = p.format.acks != 0
	p.transaction.topicsRemaining = r.Remaining
	topicCount, err := p.readEntryCount()
	if err != nil {
		return err
	}
	for range topicCount {
		if err := p.readTopic(ctx); err != nil {
			return err
		}
	}
	return r.SkipTags()
}

// readEntryCount reads the length of an array of topics or partitions, and repeats it in the response.
func (p *produceReader) readEntryCount() (int, error) {
	count, err := p.request.ReadLength(4)
	if err != nil {
		return 0, err
	}
	if count < 0 || count > maxProduceEntries-p.entryCount {
		return 0, connection.Malformedf("a Produce request has a null array, or more than %d topics and partitions",
			maxProduceEntries)
	}
	p.entryCount += count
	p.run.template = connection.AppendLength(p.run.template, count, 4, p.format.flexible)
	return count, nil
}

// A produceTopic is the result of looking up a topic of a Produce request.
type produceTopic struct {
	name          string
	stream        *shard.Stream
	rejection     *produceError // set if stream is nil
	maxBatchBytes int
}

func (p *produceReader) readTopic(ctx context.Context) error {
	r := p.request
	length, err := r.ReadLength(2)
	if err != nil {
		return err
	}
	if length < 0 || length > len(r.Scratch) {
		return connection.Malformedf("a Produce request has a topic name of %d bytes", length)
	}
	if err := r.ReadFull(r.Scratch[:length]); err != nil {
		return err
	}
	topic := p.lookupTopic(string(r.Scratch[:length]))
	p.run.template = append(connection.AppendLength(p.run.template, length, 2, p.format.flexible), topic.name...)
	partitionCount, err := p.readEntryCount()
	if err != nil {
		return err
	}
	for range partitionCount {
		if err := p.readPartition(ctx, &topic); err != nil {
			return err
		}
	}
	p.run.template = connection.AppendEmptyTags(p.run.template, p.format.flexible)
	if p.run.isFull() {
		p.submitRun()
	}
	return r.SkipTags()
}

func (p *produceReader) lookupTopic(name string) produceTopic {
	if p.rejection != nil {
		return produceTopic{name: name, rejection: p.rejection}
	}
	var stream *shard.Stream
	var err error
	if p.loop != nil {
		stream, p.streams = p.streams[0], p.streams[1:]
	} else {
		stream, err = p.api.client.LookupTopic(&rbac.KafkaProduce, name)
	}
	switch {
	case errors.Is(err, codes.ErrInvalidTopic):
		return produceTopic{name: name, rejection: &produceError{codes.UnknownTopicOrPartition, err}}
	case err != nil:
		return produceTopic{name: name, rejection: &produceError{codes.Of(err), err}}
	}
	limit := p.api.service.Limits().FrameBytes
	limit = min(cmp.Or(stream.Settings().MaxMessageBytes, limit), limit)
	return produceTopic{name: name, stream: stream, maxBatchBytes: limit}
}

func (p *produceReader) readPartition(ctx context.Context, topic *produceTopic) error {
	r := p.request
	if err := r.ReadFull(r.Scratch[:4]); err != nil {
		return err
	}
	b := produceBatch{partition: topicPartition{topic.name, int32(binary.BigEndian.Uint32(r.Scratch[:]))}}
	size, err := r.ReadLength(4)
	if err != nil {
		return err
	}
	size = max(size, 0) // null is as invalid as an empty batch
	b.rejection = p.checkTarget(&b, topic, size)
	switch {
	case b.rejection != nil:
		err = r.Discard(size)
	case r.Body != nil:
		var batch []byte
		batch, err = r.TakeBuffered(size)
		if err == nil {
			err = p.prepare(ctx, &b, batch)
		}
	default:
		var chunk *flow.Chunk
		chunk, err = r.ReadChunk(ctx, size)
		if err == nil {
			p.input = chunk
			err = p.prepare(ctx, &b, chunk.Buf[:size])
			chunk.Release()
		}
	}
	if err != nil {
		return err
	}
	b.templateOffset = len(p.run.template)
	p.run.batches = append(p.run.batches, b)
	if b.rejection == nil && p.loop == nil {
		added := &p.run.batches[len(p.run.batches)-1]
		p.run.compressedBytes += p.api.client.Session.Compress(p.api.client.Shares.Requests, &added.Publish)
	}
	// A run must not hold memory while the reader waits for the client.
	if r.Body == nil || p.run.isFull() {
		// Batches without records need no chunk, so the memory budget alone would not stop them from flooding the
		// loop.
		runLimit := maxProduceRuns
		if (p.run.isFull() || b.rejection != nil) && p.api.client.Shares.Requests.Exhausted() {
			runLimit = 0
		}
		p.submitRun()
		if err := p.api.awaitRunCount(ctx, runLimit); err != nil {
			return err
		}
	}
	return r.SkipTags()
}

// checkTarget sets the shard of a batch of size bytes, or returns the reason to reject the batch without reading it.
func (p *produceReader) checkTarget(b *produceBatch, topic *produceTopic, size int) *produceError {
	if topic.rejection != nil {
		return topic.rejection
	}
	shards, index := topic.stream.Shards(), b.partition.index
	switch {
	case index < 0 || int(index) >= len(shards):
		return produceErrorf(codes.UnknownTopicOrPartition, "topic %s has no partition %d", topic.name, index)
	case p.format.version < produceVersionRecordBatches:
		return produceErrorf(codes.UnsupportedForMessageFormat, "use a client for Kafka 0.11 or later")
	case p.format.acks < -1 || p.format.acks > 1:
		return produceErrorf(codes.InvalidRequiredAcks, "acks is %d; use 0, 1 or -1 (all)", p.format.acks)
	case size > topic.maxBatchBytes:
		return produceErrorf(codes.MessageTooLarge, "the batch has %d bytes, and the limit of topic %s is %d; send "+
			"smaller batches, or raise max.message.bytes and max_frame_bytes", size, topic.name, topic.maxBatchBytes)
	}
	b.Shard = shards[index]
	return nil
}

// prepare validates, converts and admits a batch, or sets b.rejection. The run retains p.input if b refers to it. It
// returns an error if ctx ends while it waits for memory.
func (p *produceReader) prepare(ctx context.Context, b *produceBatch, batch []byte) error {
	header, err := kafkabatch.ParseHeader(batch)
	if err != nil {
		b.rejection = conversionError(err)
		return nil
	}
	b.rejection = p.checkHeader(header)
	if b.rejection != nil {
		return nil
	}
	b.FromKafka, b.HasAttributes = true, true
	b.WantsAck = true // so that the deadlines also limit how long a batch with acks=0 holds memory
	b.RecordCount = uint32(header.RecordCount)
	if header.ProducerID >= 0 {
		b.Idempotent, b.ProducerID = true, uint64(header.ProducerID)
		b.RecordSequence = dedup.NewRecordSequence(header.ProducerEpoch, header.BaseSequence, b.RecordCount)
		b.DelaysRedirect = b.Shard.Stream().Config.Durable && p.api.topology.Node.MayForwardKafkaBatches()
	}
	if header.IsTransactional {
		b.rejection = p.assignTransaction(ctx, b, header)
		if b.rejection != nil {
			return nil
		}
	}
	if b.DelaysRedirect {
		p.api.needsForwarding.Store(true)
	}
	if err := p.convert(ctx, b, batch); err != nil || b.rejection != nil {
		return err
	}
	b.rejection = p.checkTimestamps(b)
	if b.rejection != nil {
		return nil
	}
	if err := p.api.client.Session.AdmitUncharged(&b.Publish); err != nil {
		b.rejection = &produceError{codes.Of(err), err}
		if rejected, ok := errors.AsType[*service.Error](err); ok && rejected.Kind == service.KindInvalid {
			b.rejection.code = codes.InvalidRecord
			if rejected.IsTooLarge {
				b.rejection.code = codes.MessageTooLarge
			}
		}
		return nil
	}
	p.run.holdCompressed(b.Compressed, batch, p.input)
	p.api.client.Session.ChargeAccepted(flow.Volume{Records: int64(b.RecordCount)})
	return nil
}

func (p *produceReader) checkHeader(header kafkabatch.Header) *produceError {
	switch {
	case header.IsControl:
		return produceErrorf(codes.InvalidRecord, "a producer must not send a control batch")
	case header.ProducerID >= 0 && header.ProducerEpoch < 0:
		return produceErrorf(codes.InvalidRecord, "producer %d sent the negative epoch %d",
			header.ProducerID, header.ProducerEpoch)
	case header.Codec == kafkabatch.CodecZstd && p.format.version < produceVersionZstd:
		return produceErrorf(codes.UnsupportedCompressionType, "zstd requires version %d of Produce",
			produceVersionZstd)
	}
	return nil
}

// checkTimestamps applies the topic's limit on future timestamps to a converted batch. It reads the records, because
// some clients leave the maximum timestamp of the header unset.
func (p *produceReader) checkTimestamps(b *produceBatch) *produceError {
	settings := b.Shard.Stream().Settings()
	limit := settings.TopicConfig.MaxAheadMillis()
	if limit == math.MaxInt64 || settings.LogAppendTime {
		return nil
	}
	now := p.api.now()
	latest := record.TimestampsOf(b.Records).MaxMillis(now.UnixMicro())
	if latest <= now.UnixMilli() || latest-now.UnixMilli() <= limit {
		return nil
	}
	return produceErrorf(codes.InvalidTimestamp, "the timestamp %d is more than %d ms ahead of the broker's clock; "+
		"correct the producer's clock, or raise %s", latest, limit, model.SettingMaxAheadMillis)
}

// conversionError returns the rejection for an error of package kafkabatch.
func conversionError(err error) *produceError {
	code := codes.InvalidRecord
	switch {
	case errors.Is(err, kafkabatch.ErrCorrupt):
		code = codes.CorruptMessage
	case errors.Is(err, kafkabatch.ErrOldFormat):
		code = codes.UnsupportedForMessageFormat
	case errors.Is(err, kafkabatch.ErrUnsupportedCodec):
		code = codes.UnsupportedCompressionType
	case errors.Is(err, kafkabatch.ErrTooLarge):
		code = codes.MessageTooLarge
	}
	return &produceError{code, err}
}

// initProducerID gives a producer without transactions a random ID, which needs no state and no coordination between
// brokers. As in Kafka, such a producer gets a new ID if it asks for the next epoch.
func (a *produceAPI) initProducerID(
	ctx context.Context, req *kmsg.InitProducerIDRequest,
) (*kmsg.InitProducerIDResponse, error) {
	response := kmsg.NewPtrInitProducerIDResponse()
	response.ProducerID, response.ProducerEpoch = -1, -1
	switch {
	case (req.ProducerID == -1) != (req.ProducerEpoch == -1):
		response.ErrorCode = codes.InvalidRequest
	case req.TransactionalID != nil:
		producer, err := a.transactions.InitTransactions(ctx, req)
		response.ErrorCode = txnapi.Code(err, req)
		if err == nil {
			response.ProducerID, response.ProducerEpoch = int64(producer.ID), producer.Epoch
		}
	case a.client.AuthorizeClusterAction(rbac.KafkaClusterIdempotentWrite|rbac.KafkaTopicWrite) != nil:
		response.ErrorCode = codes.ClusterAuthorizationFailed
	default:
		var random [8]byte
		rand.Read(random[:])
		response.ProducerID = int64(binary.BigEndian.Uint64(random[:]) & math.MaxInt64)
		response.ProducerEpoch = 0
	}
	return response, nil
}
