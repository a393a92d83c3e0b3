package main

import (
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"math/rand/v2"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"felix/client"
	"felix/perf/load"
)

const (
	// defaultRecordBytes is the payload size in most scenarios.
	defaultRecordBytes = 4 * kiB
	// maxRecordsInFlight limits how far the order of the log can differ from that of the publishes.
	maxRecordsInFlight = 96
	// payloadHeaderBytes is the size of the stream's hash, the shard and the offset in a payload.
	payloadHeaderBytes = 16
)

// noise is the source of payload bytes, which a file system cannot compress.
var noise = func() []byte {
	b := make([]byte, miB)
	rand.NewChaCha8([32]byte{}).Read(b)
	return b
}()

// A stream describes the records that were published to a stream. It does not store them.
type stream struct {
	name        string
	nameHash    uint32
	recordBytes int
	ends        []client.Offset // by shard: the next offset
	nextShard   int             // shards take turns
	// shardInFlight, unless it is nil, has a semaphore for each shard that admits one publish. The
	// client then cannot merge publishes, and each record is stored as a batch of its own.
	shardInFlight []chan struct{}
}

func newStream(name string, shards, recordBytes int) *stream {
	return &stream{
		name:        name,
		nameHash:    crc32.ChecksumIEEE([]byte(name)),
		recordBytes: recordBytes,
		ends:        make([]client.Offset, shards),
	}
}

// createStream creates a stream that syncs periodically, which makes large logs faster to build.
func (n *node) createStream(name string, shards, recordBytes int) *stream {
	config := load.DefaultConfig(load.ScenarioPublish)
	config.Shards = shards
	config.Durability = load.SyncPeriodically
	n.Must(n.Process().FelixTarget().CreateStream(n.Context(), name, config))
	return newStream(name, shards, recordBytes)
}

// withSingleRecordBatches makes a writer store each record of s as a batch of its own.
func (s *stream) withSingleRecordBatches() *stream {
	for range s.ends {
		s.shardInFlight = append(s.shardInFlight, make(chan struct{}, 1))
	}
	return s
}

// appendPayload appends the payload of the record at the given position to b.
func (s *stream) appendPayload(b []byte, shard uint32, offset client.Offset) []byte {
	b = binary.BigEndian.AppendUint32(b, s.nameHash)
	b = binary.BigEndian.AppendUint32(b, shard)
	b = binary.BigEndian.AppendUint64(b, uint64(offset))
	size := uint64(s.recordBytes - payloadHeaderBytes)
	start := (uint64(s.nameHash) + uint64(shard)*7919 + uint64(offset)*104729) % (miB - size)
	return append(b, noise[start:start+size]...)
}

// payloadBytes returns the total size of the payloads that were published to the streams.
func payloadBytes(streams ...*stream) (total int64) {
	for _, s := range streams {
		for _, end := range s.ends {
			total += int64(end) * int64(s.recordBytes)
		}
	}
	return total
}

// A writer publishes the records of several streams in a fixed order.
type writer struct {
	node       *node
	publishers map[*stream]*client.Publisher
	inFlight   chan struct{} // semaphore of maxRecordsInFlight
	failure    atomic.Pointer[error]
	payload    []byte
}

func (n *node) newWriter() *writer {
	return &writer{
		node:       n,
		publishers: map[*stream]*client.Publisher{},
		inFlight:   make(chan struct{}, maxRecordsInFlight),
	}
}

// write publishes the next record of s. It blocks while maxRecordsInFlight are unacknowledged.
func (w *writer) write(s *stream) {
	w.checkFailure()
	if w.publishers[s] == nil {
		publisher, err := w.node.client.Publisher(s.name)
		w.node.Must(err)
		w.publishers[s] = publisher
	}
	shard := uint32(s.nextShard)
	offset := s.ends[shard]
	s.ends[shard]++
	s.nextShard = (s.nextShard + 1) % len(s.ends)
	w.payload = s.appendPayload(w.payload[:0], shard, offset)

	w.inFlight <- struct{}{}
	if s.shardInFlight != nil {
		s.shardInFlight[shard] <- struct{}{}
	}
	done := func(ack client.Ack, err error) {
		if err == nil && ack.Offset != offset {
			err = fmt.Errorf("publish to %s/%d: got offset %d, want %d", s.name, shard, ack.Offset, offset)
		}
		if err != nil {
			w.failure.CompareAndSwap(nil, &err)
		}
		if s.shardInFlight != nil {
			<-s.shardInFlight[shard]
		}
		<-w.inFlight
	}
	w.publishers[s].PublishAsync(w.node.Context(), w.payload, done, client.ToShard(shard))
}

// flush waits for all acknowledgements.
func (w *writer) flush() {
	for _, publisher := range w.publishers {
		w.node.Must(publisher.Flush(w.node.Context()))
	}
	w.checkFailure()
}

func (w *writer) checkFailure() {
	if err := w.failure.Load(); err != nil {
		w.node.Must(*err)
	}
}

// inShare reports whether item i of a sequence belongs to a share of the given percentage, whose
// items are spread evenly.
func inShare(i, percent int64) bool { return i*percent%100 < percent }

// verify replays the streams concurrently and checks that they hold exactly the published records.
func (n *node) verify(streams ...*stream) {
	for _, s := range streams {
		want := payloadBytes(s) / int64(s.recordBytes)
		if got := n.storedRecords(s); got != want {
			n.Fatalf("stream %s has %d records, want %d", s.name, got, want)
		}
	}
	const limit = 10 * time.Minute
	if delivered := n.replay(limit, streams...); delivered != payloadBytes(streams...) {
		n.Fatalf("only %s of %s arrived in %v", formatBytes(delivered), formatBytes(payloadBytes(streams...)), limit)
	}
}

// replay reads all shards of the streams concurrently from offset 0 and checks every record. It
// stops at the end of the streams or at the time limit, and returns the bytes delivered.
func (n *node) replay(limit time.Duration, streams ...*stream) (deliveredBytes int64) {
	ctx, cancel := context.WithTimeout(n.Context(), limit)
	defer cancel()
	var delivered atomic.Int64
	readers, readersCtx := errgroup.WithContext(ctx)
	for _, s := range streams {
		readers.Go(func() error { return s.replay(readersCtx, n.client, &delivered) })
	}
	if err := readers.Wait(); ctx.Err() == nil {
		n.Must(err)
	}
	n.Must(context.Cause(n.Context()))
	return delivered.Load()
}

func (s *stream) replay(ctx context.Context, c *client.Client, deliveredBytes *atomic.Int64) error {
	sub, err := c.Subscribe(ctx, s.name, client.FromEarliest())
	if err != nil {
		return err
	}
	defer sub.Close()
	next := make([]client.Offset, len(s.ends))
	var want []byte
	for remaining := payloadBytes(s); remaining > 0; {
		batch, err := sub.NextBatch(ctx)
		if err != nil {
			return err
		}
		shard := batch.Shard
		for offset, payload := range batch.All() {
			if offset != next[shard] || offset >= s.ends[shard] {
				return fmt.Errorf("replay %s/%d: got offset %d, want %d of %d", s.name, shard, offset, next[shard], s.ends[shard])
			}
			want = s.appendPayload(want[:0], shard, offset)
			if !bytes.Equal(payload, want) {
				return fmt.Errorf("replay %s/%d: offset %d has the wrong payload", s.name, shard, offset)
			}
			next[shard]++
			remaining -= int64(len(payload))
			deliveredBytes.Add(int64(len(payload)))
		}
		batch.Release()
	}
	return nil
}

// A mixedLog is a lane in which the 4 KiB batches of 48 shards are interleaved evenly.
type mixedLog struct {
	bulk       *stream // 86 % in 40 shards
	rest       *stream // 12.9 % in 6 shards
	hundredth  *stream // 1 % in one shard
	thousandth *stream // 0.1 % in one shard
}

// buildMixedLog publishes about totalBytes. If pointData is not nil, its items are spread evenly
// over the log.
func (n *node) buildMixedLog(totalBytes int64, pointData *pointData) *mixedLog {
	log := &mixedLog{
		bulk:       n.createStream("bulk", 40, defaultRecordBytes).withSingleRecordBatches(),
		rest:       n.createStream("rest", 6, defaultRecordBytes).withSingleRecordBatches(),
		hundredth:  n.createStream("hundredth", 1, defaultRecordBytes).withSingleRecordBatches(),
		thousandth: n.createStream("thousandth", 1, defaultRecordBytes).withSingleRecordBatches(),
	}
	start := time.Now()
	batches := max(totalBytes/defaultRecordBytes, 1000)
	w := n.newWriter()
	for i := range batches {
		switch {
		case !inShare(i, 14):
			w.write(log.bulk)
		case i%100 == 0:
			w.write(log.hundredth)
		case i%1000 == 50:
			w.write(log.thousandth)
		default:
			w.write(log.rest)
		}
		if pointData != nil && i%(batches/pointReads) == 0 {
			pointData.writeNext(w)
		}
	}
	w.flush()
	if stored := n.Metrics()["felix_storage_batches_total"]; stored < batches {
		n.Fatalf("%d publishes were merged into %d batches", batches, stored)
	}
	n.Logf("published %s in %.1f s", formatBytes(payloadBytes(log.all()...)), time.Since(start).Seconds())
	return log
}

func (l *mixedLog) all() []*stream { return append(l.kept(), l.bulk) }

// kept returns the streams that make up the 14 % beside the bulk stream.
func (l *mixedLog) kept() []*stream { return []*stream{l.rest, l.hundredth, l.thousandth} }
