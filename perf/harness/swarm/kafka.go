package main

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/sasl/plain"
	"github.com/twmb/franz-go/pkg/sasl/scram"

	"felix/wal/record"
)

// This file has the applications that use the Kafka listener.

func (t *trial) kafkaUsesTLS() bool { return t.plan.random("kafka TLS").chance(0.5) }

// newKafkaClient returns a client that notices changes sooner than by default, or nil if the trial has failed.
func (a *app) newKafkaClient(options ...kgo.Opt) *kgo.Client {
	options = append(options,
		kgo.SeedBrokers(a.shuffledAddresses(kafkaPort)...), kgo.ClientID(a.name), kgo.AlwaysRetryEOF(),
		kgo.MetadataMinAge(100*time.Millisecond), kgo.MetadataMaxAge(time.Second),
		kgo.RetryBackoffFn(func(int) time.Duration { return retryPause }))
	if a.kafkaUsesTLS() {
		certificates, err := os.ReadFile(a.brokers.caFile)
		a.must("read the CA file", err)
		roots := x509.NewCertPool()
		roots.AppendCertsFromPEM(certificates)
		options = append(options, kgo.DialTLSConfig(&tls.Config{RootCAs: roots}))
	}
	if key := a.brokers.clientKey; a.brokers.kafkaUser != "" {
		options = append(options, kgo.SASL(scram.Auth{User: a.brokers.kafkaUser, Pass: key}.AsSha512Mechanism()))
	} else if key != "" {
		options = append(options, kgo.SASL(plain.Auth{User: "default/default", Pass: key}.AsMechanism()))
	}
	c, err := kgo.NewClient(options...)
	a.must("create a Kafka client", err)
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
func produceWithKafka(a *app) {
	s := a.durableStream()
	var hasher kgo.PartitionerHasher                             // nil means murmur2
	if model := s.history.table; model != nil && a.chance(0.5) { // All publishers then update the same records.
		hasher = func(key []byte, shards int) int { return int(record.ShardOf(model.routing, key, true, uint32(shards))) }
	}
	c := a.newKafkaClient(
		kgo.WithCompressor(a.newRotatingCompressor()),
		kgo.StopProducerOnDataLossDetected(),
		kgo.RecordPartitioner(kgo.UniformBytesPartitioner(64<<10, true, true, hasher)), // the default, but for hasher
		kgo.ProducerLinger(pick(a.random, 0, 10*time.Millisecond)), kgo.MaxBufferedRecords(500),
		// Under the race detector, a broker can need more than the default 20 s for a request of large compressed
		// batches. The client would then send it again and again, and each copy would slow down the others.
		kgo.RequestTimeoutOverhead(*stallTimeout),
		// felix limits a batch after it has added its own framing, which is larger than Kafka's.
		kgo.ProducerBatchMaxBytes(int32(a.frameBytes/2)))
	if c == nil {
		return
	}
	defer c.Close()
	a.publish(s, abilities{keys: true, headers: true, largeAttributes: true, maxBytes: a.frameBytes/2 - 64<<10},
		func(m *message) {
			m.choosesShard = hasher == nil
			m.hasTimestamp = true
			c.Produce(a.ctx, m.kafkaRecord(s), func(r *kgo.Record, err error) {
				if err != nil {
					a.failed(s, m, err, false, kerr.MessageTooLarge)
					return
				}
				a.stored(s, m, position{uint32(r.Partition), uint64(r.Offset)})
			})
		})
	a.check(a.ctx, "flush the producer", c.Flush(a.ctx))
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
			a.check(ctx, "join a group", err, rebalanceErrors...)
		} else {
			a.check(ctx, "fetch", err)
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
	if c == nil {
		return
	}
	defer c.Close()
	a.runSessions(a.ctx, q.isComplete, func(ctx context.Context) {
		for !q.isComplete() && ctx.Err() == nil {
			a.poll(ctx, c, q.receive)
		}
	})
}

// rebalanceErrors lists the errors that a member gets when its group has moved on without it.
var rebalanceErrors = []error{
	kerr.RebalanceInProgress, kerr.IllegalGeneration, kerr.UnknownMemberID, kerr.FencedMemberEpoch, kerr.StaleMemberEpoch,
}

func consumeInClassicGroup(a *app) {
	a.consumeInKafkaGroup(kgo.Balancers(pick(a.random, kgo.CooperativeStickyBalancer(), kgo.RangeBalancer())))
}

func consumeInKIP848Group(a *app) { a.consumeInKafkaGroup(kgo.ServerSideBalancer()) }

// consumeInKafkaGroup runs members that commit after each poll, until they have received the end markers.
func (a *app) consumeInKafkaGroup(protocol kgo.Opt) {
	received := a.newCoverage(a.durableStream())
	ctx, stop := context.WithCancel(a.ctx)
	defer stop()
	session := func(ctx context.Context) {
		c := a.newKafkaClient(append(a.fetchOptions(received.stream), protocol,
			kgo.ConsumerGroup(a.name), kgo.DisableAutoCommit(), kgo.BlockRebalanceOnPoll(),
			kgo.SessionTimeout(10*time.Second), kgo.RebalanceTimeout(10*time.Second),
			kgo.HeartbeatInterval(200*time.Millisecond))...)
		if c == nil {
			return
		}
		defer c.CloseAllowingRebalance()
		for ctx.Err() == nil {
			a.poll(ctx, c, received.receive)
			a.check(ctx, "commit offsets", c.CommitUncommittedOffsets(ctx), rebalanceErrors...)
			c.AllowRebalance()
			if received.hasEndMarkers() {
				stop()
			}
		}
	}
	var members sync.WaitGroup
	for range a.between(1, 3) {
		members.Go(func() { a.runSessions(ctx, received.hasEndMarkers, session) })
	}
	members.Wait()
}

// deleteKafkaGroups deletes the groups of the Kafka clients. It waits for members that have not left to expire.
func (a *app) deleteKafkaGroups() {
	c := a.newKafkaClient()
	if c == nil {
		return
	}
	defer c.Close()
	groups := []string{"kafka-classic-group", "kafka-848-group", shareFeature, "backups", "continuous-backup"}
	for _, group := range groups {
		if !a.has(group) {
			continue
		}
		a.await(func() error {
			request := kmsg.NewDeleteGroupsRequest()
			request.Groups = []string{group}
			response, err := request.RequestWith(a.ctx, c)
			if err != nil || response.Groups[0].ErrorCode == kerr.GroupIDNotFound.Code {
				return err
			}
			return kerr.ErrorForCode(response.Groups[0].ErrorCode)
		})
	}
}
