package service

import (
	"bytes"
	"cmp"
	"context"
	"iter"
	"slices"
	"sync"

	"felix/broker/internal/base/fair"
	"felix/broker/internal/base/model"
	"felix/broker/internal/base/quota"
	"felix/broker/internal/shard"
	"felix/core"
	"felix/netio/flow"
	"felix/netio/kafkabatch"
	"felix/wal/record"
)

// This file applies a stream's compression setting; see the package documentation.

const (
	// minCompressedBytes is the size below which records are stored plain. A compressed batch has about 90 bytes of
	// additional headers, which smaller input rarely recovers.
	minCompressedBytes = 256
	// maxMergedBytes limits the records of the publishes that are compressed together. It is the size of one read.
	maxMergedBytes = flow.MaxReadChunkBytes
	// The broker has a compressor for each core and one more, but at most one per budgetBytesPerCompressor of its
	// memory budget, and at least minCompressors. A tenant may use all but one. Further publishes wait.
	budgetBytesPerCompressor = 64 << 20
	minCompressors           = 2
	// workspaceFactor is the temporary memory of a compression as a multiple of its records: their merged copy,
	// their Kafka encoding, the codec's output and the body.
	workspaceFactor = 4
)

// compressorPool limits concurrent compressions and keeps their encoders. It is safe for concurrent use.
type compressorPool struct {
	slots  *fair.Semaphore
	memory *flow.Meter // the broker's meter, because the tenants share the encoders

	mu   sync.Mutex
	idle []*kafkabatch.Compressor
}

func newCompressorPool(cores int, tenants *quota.Table) *compressorPool {
	affordable := int(cmp.Or(tenants.BudgetBytes(), unlimitedBudgetBytes) / budgetBytesPerCompressor)
	slots := max(min(cores+1, affordable), minCompressors)
	return &compressorPool{
		slots: fair.NewSemaphore(fair.Limits{Slots: slots, SlotsPerOwner: slots - 1}), memory: tenants.Memory,
	}
}

// use blocks until it is the tenant's turn, and calls work, which must not block.
func (pool *compressorPool) use(tenant string, work func(*kafkabatch.Compressor)) {
	release, err := pool.slots.Acquire(context.Background(), fair.Owner{Name: tenant})
	if err != nil {
		panic("BUG: service: wait for a compressor: " + err.Error())
	}
	defer release()
	c := pool.take()
	chargedBytes := c.MemoryBytes()
	work(c)
	pool.memory.Add(flow.MemoryCompressors, int64(c.MemoryBytes()-chargedBytes))
	pool.mu.Lock()
	defer pool.mu.Unlock()
	pool.idle = append(pool.idle, c)
}

func (pool *compressorPool) take() *kafkabatch.Compressor {
	pool.mu.Lock()
	defer pool.mu.Unlock()
	last := len(pool.idle) - 1
	if last < 0 {
		return new(kafkabatch.Compressor)
	}
	c := pool.idle[last]
	pool.idle = pool.idle[:last]
	return c
}

// selectCodec applies the stream's setting to a validated publish. It discards a body that has another codec.
func (p *Publish) selectCodec() {
	setting := p.Shard.Stream().Compression()
	if setting == model.CompressionUncompressed {
		p.Compressed = nil
	}
	hasDelays := p.HasAttributes && !p.HasNoDelays
	if !setting.IsCodec() || p.HasIDs || p.Commit != nil || hasDelays || p.RecordCount == 0 {
		return
	}
	codec := codecOfSetting(setting)
	if kafkabatch.CodecOf(p.Compressed) != codec {
		p.Compressed, p.codec = nil, codec
	}
}

// codecOfSetting returns the codec of a setting that names one.
func codecOfSetting(setting model.Compression) kafkabatch.Codec {
	codec, err := kafkabatch.ParseCodec(string(setting))
	if err != nil {
		panic("BUG: service: " + err.Error())
	}
	return codec
}

// NeedsCompression reports whether the stream of an admitted publish wants the broker to compress it.
func (p *Publish) NeedsCompression() bool { return p.codec != kafkabatch.CodecNone }

// keyedBytes returns the size of the records after the batch's key has been copied into them.
func (p *Publish) keyedBytes() int { return len(p.Records) + int(p.KeyExpansionBytes()) }

// mayMerge reports whether p can share a batch. An idempotent publish needs its own sequence number in the log, and
// clients that send attributes form their own batches.
func (p *Publish) mayMerge() bool { return p.NeedsCompression() && !p.Idempotent && !p.HasAttributes }

// A mergeGroup lists consecutive publishes to one shard that are compressed together.
type mergeGroup struct {
	publishes  []*Publish
	keyedBytes int
}

func (g *mergeGroup) accepts(p *Publish, limitBytes int) bool {
	first := g.publishes[0]
	return first.mayMerge() && p.mayMerge() && g.keyedBytes+p.keyedBytes() <= limitBytes &&
		p.codec == first.codec && p.WantsAck == first.WantsAck && (p.Key == nil) == (first.Key == nil)
}

// A merge is the state of a publish that also carries the records of earlier publishes.
type merge struct {
	earlier []*Publish
	// The carrier's own records.
	records     []byte
	recordCount uint32
}

// Compress compresses an admitted publish if it needs that. It blocks, and must not be called on an event loop. It
// returns the bytes that it has reserved from requests, which the caller releases after the publish has completed.
func (s *Session) Compress(requests *flow.Share, p *Publish) (reservedBytes int64) {
	if !p.NeedsCompression() {
		return 0
	}
	return s.service.compress(s.Account, requests, mergeGroup{[]*Publish{p}, p.keyedBytes()})
}

// CompressRun is like Compress for all admitted publishes of a Batch, and merges small publishes to the same shard.
// The publishes must stay in place, and the caller must add all of them to the Batch in the same order.
func (s *Session) CompressRun(requests *flow.Share, publishes iter.Seq[*Publish]) (reservedBytes int64) {
	// A move replaces the *shard.Shard, possibly between two publishes.
	type shardKey struct {
		stream *shard.Stream
		index  uint32
	}
	var groups []mergeGroup
	lastGroups := make(map[shardKey]int)
	limitBytes := min(maxMergedBytes, s.service.Limits().FrameBytes)
	for p := range publishes {
		key := shardKey{p.Shard.Stream(), p.Shard.Index()}
		i, exists := lastGroups[key]
		if !exists || !groups[i].accepts(p, limitBytes) {
			i = len(groups)
			lastGroups[key] = i
			groups = append(groups, mergeGroup{})
		}
		groups[i].publishes = append(groups[i].publishes, p)
		groups[i].keyedBytes += p.keyedBytes()
	}
	for _, g := range groups {
		reservedBytes += s.service.compress(s.Account, requests, g)
	}
	return reservedBytes
}

// CompressFetched calls kafkabatch.Compressor.CompressBatches for records of stream that were stored with codec. The
// stream's current setting takes precedence over codec. Without allowsZstd, batches that would use zstd stay as they
// are. It blocks until it is the tenant's turn, and must not be called on an event loop.
func (s *Session) CompressFetched(
	stream *shard.Stream, batches []byte, codec kafkabatch.Codec, allowsZstd bool,
) []byte {
	setting := stream.Compression()
	if setting.IsCodec() {
		codec = codecOfSetting(setting)
	}
	if setting == model.CompressionUncompressed || codec == kafkabatch.CodecZstd && !allowsZstd {
		return batches
	}
	s.service.compressors.use(s.Account.tenant, func(c *kafkabatch.Compressor) {
		workspaceBytes := int64(len(batches))
		s.Account.Usage.Memory.Add(flow.MemoryResponses, workspaceBytes)
		defer s.Account.Usage.Memory.Add(flow.MemoryResponses, -workspaceBytes)
		batches = c.CompressBatches(batches, codec)
	})
	return batches
}

// compress gives the last publish of g the records of all its publishes and their compressed body, and returns the
// bytes that it has reserved for them. It changes nothing if the records do not shrink.
func (s *Service) compress(account *Account, requests *flow.Share, g mergeGroup) (reservedBytes int64) {
	first := g.publishes[0]
	if !first.NeedsCompression() || g.keyedBytes < minCompressedBytes {
		return 0
	}
	s.compressors.use(account.tenant, func(c *kafkabatch.Compressor) {
		workspaceBytes := int64(workspaceFactor * g.keyedBytes)
		account.Usage.Memory.Add(flow.MemoryRequests, workspaceBytes)
		defer account.Usage.Memory.Add(flow.MemoryRequests, -workspaceBytes)
		records, copiedBytes := first.Records, 0
		if len(records) < g.keyedBytes {
			records, copiedBytes = g.copyRecords(), g.keyedBytes
		}
		body, isSmaller := c.Compress(nil, first.codec, records, first.HasAttributes || first.Key != nil)
		if size := int64(copiedBytes + len(body)); isSmaller && g.reserve(requests, size) {
			reservedBytes = size
			g.setBody(records, body)
		}
	})
	return reservedBytes
}

// copyRecords returns the records of all publishes in the form in which the shard would store them.
func (g *mergeGroup) copyRecords() []byte {
	records := make([]byte, 0, g.keyedBytes)
	for _, p := range g.publishes {
		if p.Key == nil {
			records = append(records, p.Records...)
		} else {
			records = p.AppendKeyedRecords(records)
		}
	}
	return records
}

// reserve charges the result of a compression. Waiting could deadlock, because the caller holds its request. A result
// of up to twice the request's size therefore overdraws the budget, which pauses further reads. Only the copies of a
// long key make a result larger, and reserve returns false if the budget has no space for them.
func (g *mergeGroup) reserve(requests *flow.Share, size int64) bool {
	var requestBytes int64
	for _, p := range g.publishes {
		requestBytes += int64(len(p.Records) + len(p.Key))
	}
	if size > 2*requestBytes {
		return requests.TryReserve(size)
	}
	requests.ForceReserve(size)
	return true
}

// setBody makes the last publish carry the records of g. The others are in their Batch by the time it can complete.
func (g *mergeGroup) setBody(records, body []byte) {
	last := len(g.publishes) - 1
	carrier, earlier := g.publishes[last], g.publishes[:last]
	if carrier.KeyExpansionBytes() > 0 {
		carrier.HasAttributes = true
		carrier.Timestamps = record.Timestamps{UsesAppendTime: true}
	}
	carrier.merge = &merge{slices.Clone(earlier), carrier.Records, carrier.RecordCount}
	carrier.Records, carrier.Compressed = records, body
	for _, p := range earlier {
		p.isCarried = true
		carrier.RecordCount += p.RecordCount
		if !bytes.Equal(p.Key, carrier.Key) {
			carrier.Key = nil
		}
	}
}

// carried returns the earlier publishes whose records p carries.
func (p *Publish) carried() []*Publish {
	if p.merge == nil {
		return nil
	}
	return p.merge.earlier
}

// completeCarried passes the result of p to the publishes that it has carried, and leaves p with its own part.
func (p *Publish) completeCarried(l *core.Loop) {
	p.Records, p.RecordCount = p.merge.records, p.merge.recordCount
	for _, earlier := range p.merge.earlier {
		earlier.Err, earlier.Outcome = p.Err, p.Outcome
		earlier.Shard, earlier.Forwarded = p.Shard, p.Forwarded
		earlier.BaseOffset = p.BaseOffset
		p.BaseOffset += record.Offset(earlier.RecordCount)
		earlier.complete(l)
	}
}
