package txncheck

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"hash/crc32"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"felix/client"
	"felix/core/pace"
)

// The streams of the workload.
const (
	Source    = "txn-source"
	Target    = "txn-target"
	Compacted = "txn-compacted" // every key is unique, so compaction must keep all committed records
)

// Streams lists the streams of the workload. Callers must not modify it.
var Streams = []string{Source, Target, Compacted}

// InitialShards is the number of shards with which each stream starts.
const InitialShards = 2

const (
	// defaultPatience exceeds the timeout of any transaction in the workload by enough for several failovers.
	defaultPatience = 90 * time.Second
	pollInterval    = 50 * time.Millisecond
)

// The events that AwaitProgress waits for.
const (
	oldCommits = "commits before KIP-890"
	newCommits = "commits with KIP-890"
	transfers  = "transfers"
)

// Config describes the cluster and the intensity of a Workload.
type Config struct {
	// KafkaAddrs lists the Kafka listeners of all brokers. They must need neither TLS nor credentials.
	KafkaAddrs []string
	// Clients holds at least one Go client in the namespace of the Kafka listeners. The clients must retry for longer
	// than any outage lasts. The caller closes them.
	Clients []*client.Client
	Seed    uint64
	// MaxPause is the longest pause between two transactions of a producer. It must be at least a millisecond.
	MaxPause time.Duration
	// MaxRecordBytes limits the padding of a record. Few records come close to it.
	MaxRecordBytes int
	// Patience is how long clients may be blocked in a healthy cluster. Zero means 90 s.
	Patience time.Duration
	// Logf, if not nil, receives every request of a producer with its result. Calls may be concurrent.
	Logf func(format string, args ...any)
}

// A Workload is a set of running clients. Its methods must not be called concurrently.
type Workload struct {
	config  Config
	history *history
	kafka   *kafkaClient
	groups  []string // the Kafka groups

	partitions  atomic.Pointer[[]partition]
	shardCount  uint32 // of Source and Target
	kafkaReader *reader
	queue       *client.Group

	ctx         context.Context
	cancel      context.CancelFunc
	isFinishing atomic.Bool
	producers   sync.WaitGroup // they end once isFinishing is set
	consumers   sync.WaitGroup // they end with ctx
}

// Start creates the streams and starts the clients. The Kafka clients use the network of ctx; see sockets.NewContext.
// The caller must call Close unless Start fails.
func Start(ctx context.Context, config Config) (*Workload, error) {
	config.Patience = cmp.Or(config.Patience, defaultPatience)
	if config.Logf == nil {
		config.Logf = func(string, ...any) {}
	}
	w := &Workload{config: config, history: newHistory(), shardCount: InitialShards}
	w.ctx, w.cancel = context.WithCancel(ctx)
	w.kafka = newKafkaClient(w.ctx, config.KafkaAddrs)
	w.kafkaReader = w.history.newReader("the live Kafka reader")
	w.partitions.Store(new([]partition))
	if err := w.start(); err != nil {
		w.Close()
		return nil, fmt.Errorf("start the transactional workload: %w", err)
	}
	return w, nil
}

func (w *Workload) start() error {
	for _, stream := range Streams {
		options := client.StreamOptions{Shards: InitialShards}
		if stream == Compacted {
			options.Compact = true
			options.MaxCompactionLag = 5 * time.Second
		}
		if err := w.retry(func() error { return w.config.Clients[0].CreateStream(w.ctx, stream, options) }); err != nil {
			return err
		}
		for shard := range int32(InitialShards) {
			w.addPartition(partition{stream, shard})
		}
	}
	if err := errors.Join(w.retry(w.kafka.findCoordinators), w.startTransfers()); err != nil {
		return err
	}
	for i := range 4 {
		p := w.newProducer(fmt.Sprint("producer-", i), i%2 == 1)
		w.groups = append(w.groups, p.group)
		w.producers.Go(p.run)
	}
	w.producers.Go(w.publish)
	w.producers.Go(w.watchOffsets)
	return w.subscribe(w.history.newReader("the live subscriber"))
}

func (w *Workload) addPartition(p partition) {
	w.partitions.Store(new(append(slices.Clip(*w.partitions.Load()), p)))
	w.consumers.Go(func() { w.fetch(w.kafkaReader, p) })
}

// Grow adds a shard to Source and to Target. It needs a quorum.
func (w *Workload) Grow() error {
	w.shardCount++
	for _, stream := range []string{Source, Target} {
		for _, c := range w.config.Clients { // each client must know the shard before it can publish to it
			if err := w.retry(func() error { return c.GrowStream(w.ctx, stream, w.shardCount) }); err != nil {
				return fmt.Errorf("grow %s: %w", stream, err)
			}
		}
		w.addPartition(partition{stream, int32(w.shardCount - 1)})
	}
	return nil
}

// AwaitProgress blocks until each kind of client has committed another transaction. If one has not after
// Config.Patience, it returns all violations so far.
func (w *Workload) AwaitProgress() error {
	for _, event := range []string{oldCommits, newCommits, transfers} {
		before := w.history.countOf(event)
		err := w.retry(func() error {
			if w.history.countOf(event) == before {
				return fmt.Errorf("%w: the number of %s stays at %d", Hanging, event, before)
			}
			return nil
		})
		if err != nil {
			return errors.Join(w.history.err(), cmp.Or(w.ctx.Err(), err))
		}
	}
	return nil
}

// Finish stops the producers, waits until all records are transferred and read, and returns all violations.
// The faults must have ended.
func (w *Workload) Finish() error {
	w.isFinishing.Store(true)
	w.producers.Wait()
	if err := w.drain(); err != nil {
		w.history.report(Hanging, "%v", err)
	} else {
		w.history.checkComplete()
	}
	return w.history.err()
}

// drain waits until the work queue is empty, the offsets of all groups are stable, and all readers are at the end.
func (w *Workload) drain() error {
	if err := w.awaitReaders(Source); err != nil {
		return err
	}
	if err := w.retry(w.checkQueueEmpty); err != nil {
		return err
	}
	for _, group := range w.groups {
		if err := w.retry(func() error { return w.fetchGroupOffset(group, true) }); err != nil {
			return fmt.Errorf("fetch the offset of group %s: %w", group, err)
		}
	}
	if err := w.subscribe(w.history.newReader("the final subscriber")); err != nil {
		return err
	}
	kafkaReader := w.history.newReader("the final Kafka reader")
	for _, p := range *w.partitions.Load() {
		w.consumers.Go(func() { w.fetch(kafkaReader, p) })
	}
	return w.awaitReaders(Streams...)
}

// awaitReaders publishes a record without an amount to each shard of the streams, and waits until all readers have it.
// They cannot reach it while an earlier transaction is open in that shard.
func (w *Workload) awaitReaders(streams ...string) error {
	for _, p := range *w.partitions.Load() {
		if !slices.Contains(streams, p.stream) {
			continue
		}
		offset, err := w.publishPlain(p, write{})
		if err != nil {
			return fmt.Errorf("publish to %v: %w", p, err)
		}
		if err := w.retry(func() error { return w.history.checkReached(position{p, offset}) }); err != nil {
			return err
		}
	}
	return nil
}

// Summary returns the counts of the workload's events in one line.
func (w *Workload) Summary() string {
	h := w.history
	h.mu.Lock()
	defer h.mu.Unlock()
	parts := []string{fmt.Sprintf("%d transactions, %d records", len(h.transactions), len(h.writes))}
	for _, event := range slices.Sorted(maps.Keys(h.events)) {
		parts = append(parts, fmt.Sprint(h.events[event], " ", event))
	}
	return strings.Join(parts, ", ")
}

// Close stops all clients and waits for them.
func (w *Workload) Close() {
	w.cancel()
	w.producers.Wait()
	w.consumers.Wait()
}

// retry calls attempt until it succeeds. It returns the last error after Config.Patience.
func (w *Workload) retry(attempt func() error) error {
	for start := time.Now(); ; pace.Sleep(w.ctx, pollInterval) {
		if err := attempt(); err == nil || w.ctx.Err() != nil || time.Since(start) > w.config.Patience {
			return err
		}
	}
}

func (w *Workload) newRand(name string) *rand.Rand {
	return rand.New(rand.NewPCG(w.config.Seed, uint64(crc32.ChecksumIEEE([]byte(name)))))
}

// pause sleeps for a random time that is often short, and reports whether producers should continue.
func (w *Workload) pause(rng *rand.Rand) bool {
	limit := w.config.MaxPause >> (4 * rng.IntN(3))
	pace.Sleep(w.ctx, time.Duration(rng.Int64N(int64(limit))))
	return w.ctx.Err() == nil && !w.isFinishing.Load()
}

// randomPartition returns a shard of one of the streams.
func (w *Workload) randomPartition(rng *rand.Rand, streams ...string) partition {
	for {
		if p := pick(rng, *w.partitions.Load()); slices.Contains(streams, p.stream) {
			return p
		}
	}
}

func (w *Workload) randomWrite(rng *rand.Rand) write {
	limit := 200
	if rng.IntN(8) == 0 {
		limit = w.config.MaxRecordBytes >> rng.IntN(10)
	}
	return write{paddingBytes: rng.IntN(limit + 1), amount: 1 + rng.IntN(1000)}
}

func pick[T any](rng *rand.Rand, values []T) T { return values[rng.IntN(len(values))] }
