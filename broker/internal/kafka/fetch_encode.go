package kafka

import (
	"context"
	"encoding/binary"
	"math/bits"
	"sync"

	"felix/broker/internal/kafka/codes"
	"felix/broker/internal/kafka/connection"
	"felix/broker/internal/kafka/metadata"
	"felix/broker/internal/shard/logread"
	"felix/core/poison"
	"felix/netio/flow"
	"felix/netio/kafkabatch"
	"felix/wal/record"
)

// This file writes Fetch responses of versions 4 to 16 by hand. Each record is copied once, from a frame or a
// read buffer into the response. Package kmsg would copy every batch again.

// Upper bounds of the parts of a Fetch response in any version, without topic names, topic IDs and record batches.
const (
	fetchHeaderBytes           = 96 // includes the header of a batch that turns out to be empty
	fetchTopicFramingBytes     = 16
	fetchPartitionFramingBytes = 48
)

// The versions of Fetch that added a feature.
const (
	fetchVersionLogStart     = 5
	fetchVersionStorageError = 6
	fetchVersionSessions     = 7
	fetchVersionZstd         = 10
	fetchVersionReadReplica  = 11
	fetchVersionTopicIDs     = 13
	fetchVersionLeaderHints  = 16
)

// readCommitted is the isolation level of a consumer that skips aborted transactions.
const readCommitted = 1

// fetchBufferPools holds unused buffers of up to maxFetchBytes, indexed by the binary logarithm of their size.
var fetchBufferPools [bits.UintSize]sync.Pool

// A fetchBuffer is the memory of a Fetch response, which is reserved from the response budget. The
// request owns it, and releases it after the response has been written.
type fetchBuffer struct {
	share  *flow.Share
	buffer *[]byte // nil while nothing is reserved
}

// roundFetchBufferSize returns the size of the buffer for a response of up to size bytes.
func roundFetchBufferSize(size int) int {
	if size > maxFetchBytes {
		return size
	}
	return 1 << bits.Len(uint(size-1))
}

func fetchBufferPool(roundedSize int) *sync.Pool {
	return &fetchBufferPools[bits.TrailingZeros(uint(roundedSize))]
}

// tryAcquire makes b hold at least size bytes, if that needs no wait. Otherwise b holds nothing afterwards.
func (b *fetchBuffer) tryAcquire(size int) bool {
	if b.buffer != nil && len(*b.buffer) >= size {
		return true
	}
	b.release()
	size = roundFetchBufferSize(size)
	if !b.share.TryReserve(int64(size)) {
		return false
	}
	b.allocate(size)
	return true
}

// acquire is like tryAcquire for an empty b, but blocks until the memory is available or ctx ends.
func (b *fetchBuffer) acquire(ctx context.Context, size int) error {
	size = roundFetchBufferSize(size)
	if err := b.share.Reserve(ctx, int64(size)); err != nil {
		return err
	}
	b.allocate(size)
	return nil
}

func (b *fetchBuffer) allocate(roundedSize int) {
	if roundedSize <= maxFetchBytes {
		b.buffer, _ = fetchBufferPool(roundedSize).Get().(*[]byte)
	}
	if b.buffer == nil {
		b.buffer = new(make([]byte, roundedSize))
	} else {
		poison.CheckFilled(*b.buffer, "a fetch buffer")
	}
}

// bytes returns the buffer as an empty slice.
func (b *fetchBuffer) bytes() []byte { return (*b.buffer)[:0] }

// release returns the buffer and its reservation, if b has any.
func (b *fetchBuffer) release() {
	if b.buffer == nil {
		return
	}
	size := len(*b.buffer)
	if size <= maxFetchBytes {
		poison.Fill(*b.buffer)
		fetchBufferPool(size).Put(b.buffer)
	}
	b.buffer = nil
	b.share.Release(int64(size))
}

// wantedBytes returns the size that the partition's batch can have within the partition's own limit.
func (p *fetchPartition) wantedBytes() int {
	if p.code != codes.None || p.followerID != 0 || !p.HasRecords() {
		return 0
	}
	bytes, records := p.SizeBound()
	if bytes >= p.MaxBytes || records >= p.MaxBytes {
		return max(p.MaxBytes, 1)
	}
	if p.shard.Transactions() != nil {
		// Transactions prevent the merging of batches. A stored batch is about as large as the header that it needs.
		bytes += min(bytes, records*(kafkabatch.EncodedBytesBound(0, 0)+abortedEntryBytes))
	}
	return min(kafkabatch.EncodedBytesBound(bytes, records), p.MaxBytes)
}

// A fetchEncoder encodes one Fetch response. Only the addresses of hinted leaders can outgrow its buffer.
type fetchEncoder struct {
	call       *fetchCall
	frame      []byte
	throttleAt int // position of throttle_time_ms in frame

	capacityBytes int // the part of the buffer that the record batches may use
	batchBytes    int // the size of the finished record batches before the encoder has compressed them
	sentBytes     int // their size in frame
	// oversizedBytes is set if the first record does not fit into the buffer. It is the capacity that the record
	// needs. The response is then incomplete.
	oversizedBytes int
	// isCutShort is set if decompressed records did not fit into the buffer, although the limits allow more.
	isCutShort bool

	batch           kafkabatch.Encoder
	batchLimitBytes int   // limit of the current batch, and of any further batches of its partition
	leaderEpoch     int32 // of the current partition
	hasRecords      bool  // the response has at least one record
	// historyCodec is the codec of the current partition's last compressed record that has survived compaction by key.
	historyCodec kafkabatch.Codec
	aborted      abortedList // of the current partition
	hints        metadata.LeaderHints
}

func newFetchEncoder(f *fetchCall, buffer []byte) *fetchEncoder {
	return &fetchEncoder{call: f, frame: buffer, capacityBytes: cap(buffer) - f.framingBytes}
}

// encode reads the records of the topics and encodes the response. It may block on the disk. The only error is that
// of ctx.
func (e *fetchEncoder) encode(ctx context.Context, topics []responseTopic) error {
	r := e.call.request
	e.frame = r.BeginFrame(e.frame)
	e.throttleAt = len(e.frame)
	e.appendInt32(0)
	if r.Version >= fetchVersionSessions {
		e.appendInt16(codes.None)
		e.appendInt32(e.call.session.id)
	}
	e.appendLength(len(topics))
	for _, topic := range topics {
		e.appendTopicKey(topic.key)
		e.appendLength(len(topic.partitions))
		for _, p := range topic.partitions {
			earlierBytes := e.batchBytes
			if err := e.appendPartition(ctx, p); err != nil || e.oversizedBytes > 0 {
				return err
			}
			p.isServed = e.batchBytes > earlierBytes
		}
		e.appendEmptyTags()
	}
	e.frame = e.hints.AppendEndpoints(e.frame, r.Flexible)
	return nil
}

// appendTopicKey appends the ID or the name of a topic, depending on the version.
func (e *fetchEncoder) appendTopicKey(key topicKey) {
	r := e.call.request
	if r.Version >= fetchVersionTopicIDs {
		e.frame = append(e.frame, key.id[:]...)
		return
	}
	e.frame = connection.AppendLength(e.frame, len(key.name), 2, r.Flexible)
	e.frame = append(e.frame, key.name...)
}

// finish returns the complete frame.
func (e *fetchEncoder) finish(throttleMillis int32) []byte {
	binary.BigEndian.PutUint32(e.frame[e.throttleAt:], uint32(throttleMillis))
	return connection.EndFrame(e.frame)
}

// appendPartition appends a partition with its records or its error.
func (e *fetchEncoder) appendPartition(ctx context.Context, p *fetchPartition) error {
	code := p.code
	if code == codes.None && p.Err != nil {
		code = readErrorCode(p.shard, p.Err)
	}
	start := len(e.frame)
	e.appendPartitionHeader(p, code)
	if code != codes.None || p.followerID != 0 || !e.shouldRead(p) {
		e.appendLength(0)
		e.appendPartitionTags(p)
		return nil
	}
	if p.NeedsDiskRead() && ctx.Err() != nil {
		return ctx.Err()
	}
	if err := e.appendBatch(p); err != nil {
		e.frame = e.frame[:start]
		e.appendPartitionHeader(p, readErrorCode(p.shard, err))
		e.appendLength(0)
	}
	e.appendPartitionTags(p)
	return nil
}

func (e *fetchEncoder) appendPartitionTags(p *fetchPartition) {
	if p.encodedCode == codes.None || e.call.request.Version < fetchVersionLeaderHints {
		e.appendEmptyTags()
		return
	}
	hint := e.hints.Add(e.call.api.topology, p.namedShard(), p.encodedCode, p.clientEpoch)
	e.frame = hint.AppendTags(e.frame, metadata.FetchTagCurrentLeader)
}

// remainingBytes returns the size that further record batches may have. It can be negative.
func (e *fetchEncoder) remainingBytes() int {
	return min(e.call.limitBytes, e.capacityBytes) - e.batchBytes
}

// shouldRead reports whether p has records and the response has space for them. A read from the disk loads whole
// batches, so it is left to a later request if much of its result would not fit.
func (e *fetchEncoder) shouldRead(p *fetchPartition) bool {
	if !p.HasRecords() || !e.hasRecords {
		return p.HasRecords()
	}
	if p.NeedsDiskRead() {
		return p.MaxBytes > 0 && e.remainingBytes() >= min(p.wantedBytes(), e.call.limitBytes/2)
	}
	return e.remainingBytes() > 0
}

// appendPartitionHeader appends the fields of a partition that precede its records.
func (e *fetchEncoder) appendPartitionHeader(p *fetchPartition, code int16) {
	version := e.call.request.Version
	if code == codes.KafkaStorageError && version < fetchVersionStorageError {
		code = codes.NotLeaderOrFollower
	}
	p.encodedCode = code
	p.encoded = p.bounds()
	if code != codes.None {
		p.encoded = unknownBounds
	}
	e.appendInt32(p.index)
	e.appendInt16(code)
	e.appendInt64(p.encoded.end)
	e.appendInt64(p.encoded.stableEnd)
	if version >= fetchVersionLogStart {
		e.appendInt64(p.encoded.start)
	}
	e.aborted = abortedList{position: len(e.frame)}
	// The list of aborted transactions is null for read_uncommitted, and if Kafka could not read the partition.
	if p.code != codes.None || code == codes.None && e.call.message.IsolationLevel == readCommitted {
		e.appendLength(0)
	} else {
		e.appendLength(-1)
	}
	if version >= fetchVersionReadReplica {
		e.appendInt32(e.call.preferredReplica(p))
	}
}

// appendBatch appends the records of p with their length. Compressed batches are copied, and each run of other records
// becomes one batch. See the package documentation for compacted topics.
func (e *fetchEncoder) appendBatch(p *fetchPartition) error {
	e.batchLimitBytes = min(p.MaxBytes, e.remainingBytes())
	isLimitedByBuffer := e.batchLimitBytes < min(p.MaxBytes, e.call.limitBytes-e.batchBytes)
	lengthAt := len(e.frame)
	e.appendLength(min(p.wantedBytes(), max(e.batchLimitBytes, 0))) // an estimate, corrected below
	batchAt := len(e.frame)
	e.batch.Begin(e.frame, int64(p.From), p.leaderEpoch)
	e.leaderEpoch = p.leaderEpoch
	e.historyCodec = kafkabatch.CodecNone
	err := p.ReadOffCore(e.batchLimitBytes, e.acceptsCompressed, e.addBatch)
	if p.ExceedsSizeBound() && isLimitedByBuffer {
		e.isCutShort = true
	}
	e.frame = e.batch.Finish()
	batch := e.frame[batchAt:]
	e.batchBytes += len(batch)
	if e.historyCodec != kafkabatch.CodecNone {
		batch = e.call.api.client.Session.CompressFetched(p.shard.Stream(), batch, e.historyCodec, e.allowsZstd())
		e.frame = e.frame[:batchAt+len(batch)]
	}
	e.sentBytes += len(batch)

	var scratch [binary.MaxVarintLen32]byte
	length := connection.AppendLength(scratch[:0], len(batch), 4, e.call.request.Flexible)
	if lengthAt+len(length) != batchAt {
		e.frame = append(e.frame[:lengthAt+len(length)], batch...)
	}
	copy(e.frame[lengthAt:], length)
	e.insertAborted()
	return err
}

// addBatch adds records to the current batch until it reaches its limit. The first record of a response may
// exceed all limits, so that the client makes progress.
func (e *fetchEncoder) addBatch(b logread.Batch) (added int, wantsMore bool) {
	if b.Count == 0 {
		e.addTailMarker(b.Base)
		return 0, false
	}
	if b.IsTransactional() {
		return e.addTransactional(b)
	}
	return e.addRecords(b, kafkabatch.Transaction{})
}

// addRecords implements addBatch for records that belong to t.
func (e *fetchEncoder) addRecords(b logread.Batch, t kafkabatch.Transaction) (added int, wantsMore bool) {
	if b.Compressed != nil {
		return e.addCompressed(b, t)
	}
	emptyBatchBytes := kafkabatch.EncodedBytesBound(0, 0)
	e.batch.SkipTo(int64(b.Base))
	e.batch.SetTransaction(t)
	e.batch.SetTimestampType(b.IsLogAppendTime(), b.AppendMicros)
	for rest := b.Records; len(rest) > 0; added++ {
		var stored []byte
		stored, rest = record.Next(rest)
		size := e.batch.Len() + kafkabatch.EncodedBytesBound(len(stored), 1) - emptyBatchBytes
		if !e.admit(size) {
			return added, false
		}
		e.batch.Add(stored, b.HasAttributes, b.AppendMicros)
		if b.Codec != kafkabatch.CodecNone {
			e.historyCodec = b.Codec
		}
	}
	return added, true
}

// allowsZstd reports whether the client can decompress zstd.
func (e *fetchEncoder) allowsZstd() bool { return e.call.request.Version >= fetchVersionZstd }

// acceptsCompressed reports whether the client receives a stored body as it is. Otherwise it receives the records
// uncompressed: an old client does not know zstd (KIP-110), and a body may exceed the limit of the whole response.
func (e *fetchEncoder) acceptsCompressed(body []byte) bool {
	knowsCodec := kafkabatch.CodecOf(body) != kafkabatch.CodecZstd || e.allowsZstd()
	return knowsCodec && len(body) <= max(e.call.limitBytes, minFetchBytes)
}

// addCompressed is like addRecords for a compressed batch, which it adds as a whole or not at all. It finishes the
// current batch and begins another.
func (e *fetchEncoder) addCompressed(b logread.Batch, t kafkabatch.Transaction) (added int, wantsMore bool) {
	size := len(b.Compressed)
	if e.batch.Len() > kafkabatch.EncodedBytesBound(0, 0) {
		size += e.batch.Len()
	}
	if !e.admit(size) {
		return 0, false
	}
	frame := kafkabatch.AppendForFetch(e.batch.Finish(), b.Compressed, int64(b.Base), e.leaderEpoch,
		b.AppendMicros/1000)
	if b.IsLogAppendTime() {
		kafkabatch.SetLogAppendTime(frame[len(frame)-len(b.Compressed):], b.AppendMicros/1000)
	}
	if b.IsTransactional() {
		kafkabatch.SetTransaction(frame[len(frame)-len(b.Compressed):], t)
	}
	e.batchLimitBytes -= size
	e.batch.Begin(frame, int64(b.Base)+int64(b.Count), e.leaderEpoch)
	return int(b.Count), true
}

// admit reports whether the current batch may grow to size bytes. If so, the response counts as having records.
func (e *fetchEncoder) admit(size int) bool {
	if !e.fits(size) {
		return false
	}
	e.hasRecords = true
	return true
}

// fits implements the decision of admit. It sets e.oversizedBytes if only the buffer is too small.
func (e *fetchEncoder) fits(size int) bool {
	size += e.aborted.sizeBound()
	switch {
	case size <= e.batchLimitBytes:
		return true
	case e.hasRecords:
		return false
	case e.batchBytes+size > e.capacityBytes:
		e.oversizedBytes = e.batchBytes + size
		return false
	}
	return true
}

func (e *fetchEncoder) appendInt16(v int16) {
	e.frame = binary.BigEndian.AppendUint16(e.frame, uint16(v))
}
func (e *fetchEncoder) appendInt32(v int32) {
	e.frame = binary.BigEndian.AppendUint32(e.frame, uint32(v))
}
func (e *fetchEncoder) appendInt64(v int64) {
	e.frame = binary.BigEndian.AppendUint64(e.frame, uint64(v))
}

// appendLength appends the length of an array or a byte string. -1 means null.
func (e *fetchEncoder) appendLength(n int) {
	e.frame = connection.AppendLength(e.frame, n, 4, e.call.request.Flexible)
}

func (e *fetchEncoder) appendEmptyTags() {
	e.frame = connection.AppendEmptyTags(e.frame, e.call.request.Flexible)
}
