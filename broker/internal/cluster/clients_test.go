package cluster_test

import (
	"bytes"
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/cache"
	"felix/broker/internal/queue"
	"felix/broker/internal/queue/queuestate"
	"felix/broker/internal/queue/queuetest"
	"felix/broker/internal/shard"
	"felix/core"
	"felix/fanout"
	"felix/netio/kafkabatch"
	"felix/wal"
	"felix/wal/record"
)

// This file holds the simulated clients, and the history of responses against which the replicas
// are verified.

const simShards = 3

type history struct {
	w       *world
	done    atomic.Bool
	slow    atomic.Bool // makes clients pause longer, for scenarios that only wait
	clients sync.WaitGroup

	mu        sync.Mutex
	records   map[position]string // acknowledged, or seen by a subscriber
	rejected  map[string]bool     // payloads whose publish was rejected, and so must not be stored
	trimmed   record.Offset       // highest requested trim offset of the stream "short"
	sum       int64               // acknowledged value of the counter
	version   record.Offset       // highest observed version of the cache value
	finished  map[record.Offset]bool
	responses int
}

type position struct {
	stream string
	shard  int
	offset record.Offset
}

func (p *process) shard(stream string, index int) *shard.Shard {
	return p.stream(stream).Shards()[index]
}

// stream returns the stream or the cache with the given name, or nil.
func (p *process) stream(name string) *shard.Stream {
	names := &p.catalog.Streams
	if name == "cache" {
		names = &p.catalog.Caches
	}
	return names.Resolve([]byte("t"), []byte("n"), []byte(name))
}

// runClient starts a client that calls do repeatedly, each time on a random node. It ends once the
// history is done and do returns true.
func (b *history) runClient(do func(p *process, rng *rand.Rand) (mayEnd bool)) {
	rng := rand.New(rand.NewPCG(b.w.seed, b.w.rng.Uint64()))
	b.clients.Go(func() {
		for mayEnd := false; !(mayEnd && b.done.Load()) && !b.w.t.Failed(); {
			pause := []time.Duration{time.Millisecond, 20 * time.Millisecond, 3 * time.Second}[rng.IntN(3)]
			if b.slow.Load() {
				pause = 10 * time.Second
			}
			sleep(time.Duration(rng.Int64N(int64(pause))))
			if p := b.w.randomProcess(rng); p != nil {
				select {
				case b.w.publishing <- struct{}{}:
				default:
				}
				mayEnd = do(p, rng)
			}
		}
	})
}

// expectRecord adds a record to the history, and fails the test if its position held a different
// record before.
func (b *history) expectRecord(at position, payload string) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if before, ok := b.records[at]; ok && before != payload {
		b.w.t.Errorf("%v was %.20q and is %.20q", at, before, payload)
	}
	b.records[at] = payload
	b.responses++
}

// publish pipelines batches and returns their outcomes. The outcome is Pending if the process has
// stopped.
func (p *process) publish(s *shard.Shard, batches ...*shard.Append) []model.Outcome {
	outcomes, responses := make([]model.Outcome, len(batches)), make([]<-chan model.Outcome, len(batches))
	for i, a := range batches {
		responses[i], _ = s.AppendOffCore(a)
		sleep(p.w.jitter(string(a.Records), 500*time.Microsecond))
	}
	for i := range batches {
		select {
		case o := <-responses[i]:
			if p.ctx.Err() == nil {
				outcomes[i] = o
			}
		case <-p.ctx.Done():
		}
	}
	return outcomes
}

func singleRecord(payload string) *shard.Append {
	return &shard.Append{Records: record.Append(nil, []byte(payload)), RecordCount: 1}
}

// compress makes a compressed if that saves space. Snappy leaves the start of a payload legible for verifyPurged.
func compress(a *shard.Append) {
	a.Compressed, _ = kafkabatch.Compress(nil, kafkabatch.CodecSnappy, a.Records, a.HasAttributes)
}

// producer publishes idempotent batches, and retries each until it is acknowledged. Every other attempt is compressed.
func (b *history) producer(shardID int) {
	next := uint64(0)
	payload := func(sequence uint64) string { return fmt.Sprintf("idempotent %d %-120d", shardID, sequence) }
	compresses := false
	b.runClient(func(p *process, rng *rand.Rand) bool {
		compresses = !compresses
		if shardID >= len(p.stream("long").Shards()) {
			return true
		}
		batches := make([]*shard.Append, 1+rng.IntN(4))
		for i := range batches {
			a := singleRecord(payload(next + uint64(i)))
			a.Idempotent, a.ProducerID, a.Sequence, batches[i] = true, 7, next+uint64(i), a
			if compresses {
				compress(a)
			}
		}
		for i, o := range p.publish(p.shard("long", shardID), batches...) {
			switch o {
			case model.Appended, model.Duplicate:
				b.expectRecord(position{"long", shardID, batches[i].BaseOffset}, payload(next))
				next++
			case model.SequenceGap, model.UnknownProducer, model.SequenceExpired, model.SequenceReused:
				// for later batches, the previous ack may stem from an earlier attempt
				if i == 0 {
					b.w.t.Errorf("the producer of shard %d got %v for %d", shardID, o, next)
				}
				return false
			default:
				return false
			}
		}
		return true
	})
}

// publisher publishes records without retries, several at a time. It also trims the stream "short"
// as it goes.
func (b *history) publisher(stream string, shardID int) {
	count := 0
	b.runClient(func(p *process, rng *rand.Rand) bool {
		batches := make([]*shard.Append, 1+rng.IntN(3))
		for i := range batches {
			count++
			padding := strings.Repeat(".", rng.IntN(1<<rng.IntN(15)))
			batches[i] = singleRecord(fmt.Sprintf("%s %d %d%s", stream, shardID, count, padding))
			if count%4 == 0 && stream != "memory" { // Only a durable stream accepts a compressed batch.
				compress(batches[i])
			}
		}
		end := record.Offset(0)
		for i, o := range p.publish(p.shard(stream, shardID), batches...) {
			switch payload := string(batches[i].Records[record.LengthPrefixBytes:]); o {
			case model.Appended:
				if batches[i].BaseOffset < end {
					b.w.t.Errorf("%.20q has overtaken the record before it", payload)
				}
				end = batches[i].BaseOffset + 1
				b.expectRecord(position{stream, shardID, end - 1}, payload)
			case model.Pending, model.LeaderLost, model.OutcomeUnknown:
			default:
				b.locked(func() { b.rejected[payload] = true })
			}
		}
		if stream == "short" && end > 8 && rng.IntN(4) == 0 {
			b.locked(func() { b.trimmed = end - 8 })
			ctx, cancel := context.WithTimeout(p.ctx, time.Second+1)
			defer cancel()
			p.shard(stream, shardID).TrimOffCore(ctx, end-8, shard.AnyTime)
		}
		return true
	})
}

// doomedPayload begins the records of the stream "doomed".
const doomedPayload = "doomed record"

// deleter repeatedly creates the stream "doomed", publishes to it and deletes it. Any step may fail.
func (b *history) deleter() {
	config := model.StreamConfig{Tenant: "t", Namespace: "n", Name: "doomed", Durable: true}
	config.Tiering.IsEnabled = b.w.store != nil
	b.runClient(func(p *process, rng *rand.Rand) bool {
		ctx, cancel := context.WithTimeout(p.ctx, time.Second+1)
		defer cancel()
		switch stream := p.catalog.Streams.Resolve([]byte("t"), []byte("n"), []byte(config.Name)); {
		case stream == nil:
			p.catalog.CreateStreamWithParents(ctx, config)
		case rng.IntN(6) == 0:
			p.catalog.Streams.Delete(ctx, "t", "n", config.Name)
		default:
			p.publish(stream.Shards()[0], singleRecord(doomedPayload+strings.Repeat(".", rng.IntN(16<<10))))
		}
		return true
	})
}

// verifyPurged checks that the deleted and the trimmed records leave all disks, and that the lanes have
// defragmented segments. The clients must have stopped.
func (b *history) verifyPurged() {
	w := b.w
	w.eventually("the stream is deleted", func() bool {
		p := w.running()[0]
		p.catalog.Streams.Delete(p.ctx, "t", "n", "doomed")
		return p.catalog.CatchUp(p.ctx) == nil &&
			p.catalog.Streams.Resolve([]byte("t"), []byte("n"), []byte("doomed")) == nil
	})
	dead := [][]byte{[]byte(doomedPayload)}
	start := record.Offset(0)
	for _, p := range w.running() {
		if s := p.shard("short", 0); s.ServedLocally() {
			start, _, _ = p.contents(s)
		}
	}
	if payload, ok := b.records[position{"short", 0, start - 1}]; ok {
		dead = append(dead, record.Append(nil, []byte(payload)))
	}
	sleep(simPurgeAfter + time.Second)
	for _, m := range w.machines {
		for _, name := range m.disk.FileNames() {
			content := m.disk.ReadFile(name)
			for _, payload := range dead {
				if bytes.Contains(content, payload) {
					w.t.Errorf("%s of %s still holds %.20q", name, m.name, payload)
				}
			}
		}
	}
	if w.defrags.Load() == 0 {
		w.t.Error("no lane has defragmented a segment")
	}
	w.logf("%d defragmentations", w.defrags.Load())
}

func (b *history) locked(f func()) {
	b.mu.Lock()
	defer b.mu.Unlock()
	f()
}

// subscriber subscribes to a shard on any node that believes that it is the leader.
func (b *history) subscriber(shard int) {
	b.runClient(func(p *process, rng *rand.Rand) bool {
		s, sub, here := p.shard("long", shard), &fanout.Subscription{Policy: fanout.CatchUp}, make(chan bool, 1)
		loop := p.group.Loop(s.Owner())
		if loop.PostOffCore(core.Func(func(l *core.Loop) {
			if s.ServedLocally() {
				s.Topic().Subscribe(l, sub, record.Start{Kind: record.StartLatest})
				s.Topic().Start(l, sub)
			}
			here <- s.ServedLocally()
		})) != nil || !<-here {
			return true
		}
		ctx, cancel := context.WithTimeout(p.ctx, 5*time.Second+1)
		defer cancel()
		for ended := false; !ended && sub.Wait(ctx) == nil && p.ctx.Err() == nil; _, ended = sub.Finished() {
			for _, f := range sub.TakeFrames(nil, 1<<20) {
				at := position{"long", shard, f.BaseOffset}
				for payload := range record.All(f.Records()) {
					b.expectRecord(at, string(payload))
					at.offset++
				}
				f.Release()
			}
		}
		loop.PostOffCore(core.Func(func(l *core.Loop) { s.Topic().Unsubscribe(l, sub) }))
		return true
	})
}

func (p *process) doCache(r *cache.Request) bool {
	r.Key = []byte("key")
	return doCache(p.ctx, p.shard("cache", 0), r) == nil && p.ctx.Err() == nil && r.Outcome == model.Succeeded
}

// counter increments a counter by one, and retries each increment until it is acknowledged.
func (b *history) counter() {
	sum := int64(0)
	b.runClient(func(p *process, _ *rand.Rand) bool {
		r := &cache.Request{
			Op: cache.AddCounter, Delta: 1, Idempotent: true, ProducerID: 9, Sequence: uint64(sum),
		}
		if !p.doCache(r) {
			return false
		}
		if sum++; r.Counter != sum {
			b.w.t.Errorf("the counter is %d after %d additions", r.Counter, sum)
		}
		b.locked(func() { b.sum = sum })
		return true
	})
}

// reader reads and writes the cache, and checks that no read is older than a response that preceded
// it.
func (b *history) reader() {
	b.runClient(func(p *process, rng *rand.Rand) bool {
		var sum int64
		var version record.Offset
		b.locked(func() { sum, version = b.sum, b.version })
		r := &cache.Request{
			Op: []cache.Op{cache.GetCounter, cache.GetValue, cache.PutValue}[rng.IntN(3)],
		}
		if r.Op == cache.PutValue {
			r.Value, r.TTL = []byte("value"), 24*time.Hour
		}
		switch {
		case !p.doCache(r):
			return false
		case r.Op == cache.GetCounter && r.Counter < sum:
			b.w.t.Errorf("the counter has gone back from %d to %d", sum, r.Counter)
		case r.Op != cache.GetCounter && r.CurrentVersion < version:
			b.w.t.Errorf("the version has gone back from %d to %d", version, r.CurrentVersion)
		case r.Op != cache.GetCounter:
			b.locked(func() { b.version = max(b.version, r.CurrentVersion) })
		}
		return true
	})
}

// worker consumes a shard in strict order, and checks that no acknowledged record is redelivered.
func (b *history) worker(shardID int) {
	ask := func(p *process, r queue.Request) bool {
		r.Head().Group = "workers"
		err := queuetest.Do(p.ctx, p.shard("long", shardID), r)
		return err == nil && p.ctx.Err() == nil && r.Head().Outcome == model.Succeeded
	}
	ask(b.w.running()[0], &queue.Admin{
		Op: queue.Configure, Config: queuestate.Config{MaxInFlight: 1},
	})
	b.runClient(func(p *process, _ *rand.Rand) bool {
		poll := &queue.Poll{MaxRecords: 1, Lease: time.Second}
		if !ask(p, poll) || len(poll.Claims) == 0 {
			return true
		}
		at := poll.Claims[0].From
		if b.finished[at] {
			b.w.t.Errorf("record %d was acknowledged, but is redelivered", at)
		}
		b.finished[at] = ask(p, &queue.Settle{Op: queue.Ack, Offset: at, DeliveryID: poll.DeliveryID})
		return true
	})
}

// contents reads a shard from the disk of a process. ok is false if any part is unreadable.
func (p *process) contents(s *shard.Shard) (start record.Offset, payloads []string, ok bool) {
	log := p.catalog.Lane(p.catalog.Layout().Lane(s.LaneID())).Log()
	id := model.StorageID(s.Stream().ID, s.Index(), s.Placement().Generation)
	start, end, _ := log.RangeOffCore(id)
	r := log.NewReaderOffCore(id, start)
	defer r.Close()
	for r.Offset() < end {
		batches, err := r.Read(wal.ReadLimits{})
		if err != nil {
			return 0, nil, false
		}
		for _, b := range batches {
			if _, isGap := b.GapStart(); isGap {
				continue
			}
			if b.IsOpaque { // with a single record, so it is never read in part
				b.Records, err = kafkabatch.Expand(nil, b.Records, b.DecodedBytes())
				if err != nil {
					return 0, nil, false
				}
			}
			for payload := range record.All(b.Records) {
				payloads = append(payloads, string(payload))
			}
		}
	}
	return start, payloads, true
}

// verifyShard checks that all replicas of a shard are identical and agree with the history.
func (b *history) verifyShard(stream string, shard int) {
	var start, gapEnd, gapOffsets record.Offset // a recovery leaves a gap
	var payloads []string
	b.w.eventually(fmt.Sprintf("shard %d of %s is identical on all replicas", shard, stream), func() bool {
		replicas := 0
		for _, p := range b.w.running() {
			if s := p.shard(stream, shard); p.catalog.Layout().Lane(s.LaneID()).ReplicaOn(p.m.id) != nil {
				from, have, ok := p.contents(s)
				ok = ok && b.w.verifyLargestTimestamp(s)
				if replicas++; !ok || replicas > 1 && (from != start || !slices.Equal(have, payloads)) {
					return false
				}
				start, payloads = from, have
				gapEnd = s.Stream().Origin().MinOffset
				if gapEnd > 0 {
					gapOffsets = s.Log().Contents().End - start - record.Offset(len(payloads))
				}
			}
		}
		return replicas == min(3, len(b.w.running()))
	})
	t, seen := b.w.t, map[string]bool{}
	if start > 0 && (stream != "short" || start > b.trimmed) {
		t.Errorf("shard %d of %s starts at %d, but no trim requested that", shard, stream, start)
	}
	for _, payload := range payloads {
		if seen[payload] || b.rejected[payload] {
			t.Errorf("%.20q is stored twice, or although it was rejected", payload)
		}
		seen[payload] = true
	}
	for at, payload := range b.records {
		i := int(at.offset - start)
		if at.offset >= gapEnd {
			i -= int(gapOffsets)
		}
		if at.stream == stream && at.shard == shard && i >= 0 && (i >= len(payloads) || payloads[i] != payload) {
			t.Errorf("%.20q is not at %v", payload, at)
		}
	}
}

// A cacheDone is closed by the response to a cache request.
type cacheDone chan struct{}

func (c cacheDone) OnCacheResponse(*core.Loop, *cache.Request) { close(c) }

// doCache submits r to s and waits for the response. After an error, the shard may still own r.
func doCache(ctx context.Context, s *shard.Shard, r *cache.Request) error {
	done := make(cacheDone)
	r.Done = done
	if err := s.Host().Loop().PostOffCore(core.Func(func(l *core.Loop) { cache.Submit(l, s, r) })); err != nil {
		return err
	}
	select {
	case <-done:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}
