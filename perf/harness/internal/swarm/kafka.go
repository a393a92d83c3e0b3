package swarm

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"os"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl/scram"

	"felix/perf/load"
	"felix/wal/record"
)

// This file has the applications that use the Kafka listener.

func (t *trial) kafkaUsesTLS() bool {
	return t.env.long != nil || t.driver == nil && t.plan.random("kafka TLS").chance(0.5)
}

// newKafkaClient returns a client that notices changes sooner than by default.
func (a *app) newKafkaClient(options ...kgo.Opt) *kgo.Client {
	options = append(options,
		kgo.SeedBrokers(a.shuffledAddresses(load.KafkaPort)...), kgo.ClientID(a.name), kgo.AlwaysRetryEOF(),
		kgo.MetadataMinAge(100*time.Millisecond), kgo.MetadataMaxAge(time.Second),
		kgo.RetryBackoffFn(func(int) time.Duration { return retryPause }))
	if a.driver != nil { // Only a timeout reveals a frozen broker.
		options = append(options, kgo.RequestTimeoutOverhead(2*time.Second), kgo.ProduceRequestTimeout(time.Second))
	}
	if a.hasZones() {
		options = append(options, kgo.Rack(a.zone()))
	}
	if a.kafkaUsesTLS() {
		certificates, err := os.ReadFile(a.brokers.caFile)
		a.must("read the CA file", err)
		roots := x509.NewCertPool()
		roots.AppendCertsFromPEM(certificates)
		options = append(options, kgo.DialTLSConfig(&tls.Config{RootCAs: roots}))
	}
	if key := a.brokers.clientKey; key != "" {
		options = append(options, kgo.SASL(scram.Auth{User: a.brokers.user, Pass: key}.AsSha512Mechanism()))
	}
	c, err := kgo.NewClient(options...)
	if err != nil {
		panic("BUG: invalid options of a Kafka client: " + err.Error())
	}
	return c
}

// A rotatingCompressor uses the next codec for each batch, so that one shard mixes all codecs with plain batches.
type rotatingCompressor struct {
	codecs  []kgo.Compressor
	batches atomic.Uint32
}

func (a *app) newRotatingCompressor() *rotatingCompressor {
	r := new(rotatingCompressor)
	for _, codec := range []kgo.CompressionCodec{
		kgo.GzipCompression(), kgo.SnappyCompression(), kgo.Lz4Compression(), kgo.ZstdCompression(),
	} {
		compressor, err := kgo.DefaultCompressor(codec)
		a.must("create a compressor", err)
		r.codecs = append(r.codecs, compressor)
	}
	return r
}

// Compress implements kgo.Compressor.
func (r *rotatingCompressor) Compress(
	dst *bytes.Buffer, src []byte, flags ...kgo.CompressFlag,
) ([]byte, kgo.CompressionCodecType) {
	i := int(r.batches.Add(1)) % (len(r.codecs) + 1)
	if i == len(r.codecs) {
		return src, kgo.CodecNone
	}
	return r.codecs[i].Compress(dst, src, flags...)
}

// produceWithKafka publishes with an idempotent producer, which forms its own batches.
func produceWithKafka(a *app) { produceWithKafkaTo(a, a.durableStream(), 0) }

// produceWithKafkaTo replaces its producer after each record with the given probability. The records of one producer
// must be stored in order.
func produceWithKafkaTo(a *app, s *stream, replaceChance float64) {
	var hasher kgo.PartitionerHasher                             // nil means murmur2
	if model := s.history.table; model != nil && a.chance(0.5) { // All publishers then update the same records.
		hasher = func(key []byte, shards int) int { return int(record.ShardOf(model.routing, key, true, uint32(shards))) }
	}
	options := []kgo.Opt{
		kgo.WithCompressor(a.newRotatingCompressor()),
		kgo.StopProducerOnDataLossDetected(),
		kgo.RecordPartitioner(kgo.UniformBytesPartitioner(64<<10, true, true, hasher)), // the default, but for hasher
		kgo.ProducerLinger(pick(a.random, 0, 10*time.Millisecond)), kgo.MaxBufferedRecords(500),
		// Under the race detector, a broker can need more than the default 20 s for a request of large compressed
		// batches. The client would then send it again and again, and each copy would slow down the others.
		kgo.RequestTimeoutOverhead(a.env.Stall),
		// felix limits a batch after it has added its own framing, which is larger than Kafka's.
		kgo.ProducerBatchMaxBytes(int32(a.frameBytes / 2)),
	}
	c := a.newKafkaClient(options...)
	closeProducer := func() {
		a.check(a.ctx, "flush the producer", c.Flush(a.ctx))
		c.Close()
	}
	defer closeProducer()
	var ends offsets
	a.publish(s, abilities{keys: true, headers: true, largeAttributes: true, maxBytes: a.frameBytes/2 - 64<<10},
		func(m *message) {
			c.Produce(a.ctx, m.kafkaRecord(s), func(r *kgo.Record, err error) {
				a.requireUnderFaults(a.ctx, "produce to "+s.name, err)
				if err != nil {
					a.failed(s, m, err, false, kerr.MessageTooLarge)
					return
				}
				a.stored(s, m, position{uint32(r.Partition), uint64(r.Offset)})
				if end := ends.raise(r.Partition, r.Offset+1); r.Offset < end {
					a.failf("%s/%d has stored a record at %d, after %d", s.name, r.Partition, r.Offset, end-1)
				}
				s.kafkaEnds.raise(r.Partition, r.Offset+1)
			})
			if replaceChance > 0 && a.chance(replaceChance) {
				closeProducer()
				c = a.newKafkaClient(options...)
			}
		})
}

// kafkaRecord returns the only record of m.
func (m *message) kafkaRecord(s *stream) *kgo.Record {
	record := &kgo.Record{Topic: s.name, Key: m.key, Value: m.payloads[0], Timestamp: m.timestamp}
	if m.isNull {
		record.Value = nil
	}
	for name, value := range m.headers {
		record.Headers = append(record.Headers, kgo.RecordHeader{Key: name, Value: value})
	}
	return record
}

// fetchOptions returns the options of a consumer with random limits.
func (a *app) fetchOptions(s *stream) []kgo.Opt {
	isolation := kgo.ReadUncommitted()
	if s.history.hasTransactions {
		isolation = kgo.ReadCommitted()
	}
	return []kgo.Opt{
		kgo.FetchIsolationLevel(isolation),
		kgo.ConsumeTopics(s.name), kgo.ConsumeResetOffset(kgo.NewOffset().AtStart()),
		kgo.FetchMaxWait(pick(a.random, 20*time.Millisecond, 300*time.Millisecond)),
		kgo.FetchMinBytes(pick[int32](a.random, 1, 1, 50_000)),
		kgo.FetchMaxBytes(pick[int32](a.random, 20_000, 1<<20, 50<<20)),
		kgo.FetchMaxPartitionBytes(pick[int32](a.random, 5000, 1<<20, 20<<20)),
	}
}

// poll passes the next records of a consumer to receive, and returns them.
func (a *app) poll(ctx context.Context, c *kgo.Client, receive func(position, content)) kgo.Fetches {
	fetches := c.PollFetches(ctx)
	fetches.EachError(func(_ string, _ int32, err error) {
		// franz-go reports the end of a group session, and then joins again.
		if _, isSession := errors.AsType[*kgo.ErrGroupSession](err); isSession {
			a.checkKafka(ctx, "join a group", err, rebalanceErrors...)
		} else {
			a.checkKafka(ctx, "fetch", err)
		}
	})
	for r := range fetches.RecordsAll() {
		headers := func(yield func(string, []byte) bool) {
			for _, h := range r.Headers {
				if !yield(h.Key, h.Value) {
					return
				}
			}
		}
		receive(position{uint32(r.Partition), uint64(r.Offset)}, contentOf(r.Value, r.Value == nil, r.Key, headers))
		a.lag()
	}
	return fetches
}

// consumeWithKafka reads all partitions of a topic without a group.
func consumeWithKafka(a *app) {
	q := a.newSequence(a.durableStream())
	q.skipsSilently = true
	c := a.newKafkaClient(a.fetchOptions(q.stream)...)
	defer c.Close()
	a.runSessions(a.ctx, q.isComplete, func(ctx context.Context) {
		for !q.isComplete() && ctx.Err() == nil {
			a.poll(ctx, c, q.receive)
		}
	})
}
