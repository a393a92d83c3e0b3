package sim

import (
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
	"felix/broker/internal/shard/logread"
	"felix/core"
	"felix/fanout"
	"felix/netio/kafkabatch"
	"felix/wal"
	"felix/wal/record"
)

// This file holds the simulated clients, and the history of responses against which the replicas
// are verified.

// Shards is the initial number of shards of the stream "long".
const Shards = 3

// A History runs the simulated clients and records the responses that they get.
type History struct {
	World   *World
	Done    atomic.Bool
	Slow    atomic.Bool // makes clients pause longer, for scenarios that only wait
	Clients sync.WaitGroup

	Mu        sync.Mutex
	Records   map[Position]string // acknowledged, or seen by a subscriber
	rejected  map[string]bool     // payloads whose publish was rejected, and so must not be stored
	Trimmed   record.Offset       // highest requested trim offset of the stream "short"
	sum       int64               // acknowledged value of the counter
	version   record.Offset       // highest observed version of the cache value
	finished  map[record.Offset]bool
	Responses int
}

// A Position identifies a record.
type Position struct {
	Stream string
	Shard  int
	Offset record.Offset
}

func (p *Process) Shard(stream string, index int) *shard.Shard {
	return p.Stream(stream).Shards()[index]
}

// Stream returns the stream or the cache with the given name, or nil.
func (p *Process) Stream(name string) *shard.Stream {
	names := &p.Catalog.Streams
	if name == "cache" {
		names = &p.Catalog.Caches
	}
	return names.Resolve([]byte("t"), []byte("n"), []byte(name))
}

// RunClient starts a client that calls do repeatedly, each time on a random node. It ends once the
// history is done and do returns true.
func (b *History) RunClient(do func(p *Process, rng *rand.Rand) (mayEnd bool)) {
	rng := rand.New(rand.NewPCG(b.World.Seed, b.World.Rand.Uint64()))
	b.Clients.Go(func() {
		for mayEnd := false; !(mayEnd && b.Done.Load()) && !b.World.T.Failed(); {
			pause := []time.Duration{time.Millisecond, 20 * time.Millisecond, 3 * time.Second}[rng.IntN(3)]
			if b.Slow.Load() {
				pause = 10 * time.Second
			}
			Sleep(time.Duration(rng.Int64N(int64(pause))))
			if p := b.World.RandomProcess(rng); p != nil {
				select {
				case b.World.publishing <- struct{}{}:
				default:
				}
				mayEnd = do(p, rng)
			}
		}
	})
}

// ExpectRecord adds a record to the history, and fails the test if its position held a different
// record before.
func (b *History) ExpectRecord(at Position, payload string) {
	b.Mu.Lock()
	defer b.Mu.Unlock()
	if before, ok := b.Records[at]; ok && before != payload {
		b.World.T.Errorf("%v was %.20q and is %.20q", at, before, payload)
	}
	b.Records[at] = payload
	b.Responses++
}

// Publish pipelines batches and returns their outcomes. The outcome is Pending if the process has
// stopped.
func (p *Process) Publish(s *shard.Shard, batches ...*shard.Append) []model.Outcome {
	outcomes, responses := make([]model.Outcome, len(batches)), make([]<-chan model.Outcome, len(batches))
	for i, a := range batches {
		responses[i], _ = s.AppendOffCore(a)
		Sleep(p.World.Jitter(string(a.Records), 500*time.Microsecond))
	}
	for i := range batches {
		select {
		case o := <-responses[i]:
			if p.Ctx.Err() == nil {
				outcomes[i] = o
			}
		case <-p.Ctx.Done():
		}
	}
	return outcomes
}

func SingleRecord(payload string) *shard.Append {
	return &shard.Append{Records: record.Append(nil, []byte(payload)), RecordCount: 1}
}

// Compress makes a compressed if that saves space. Snappy leaves the start of a payload legible for verifyPurged.
func Compress(a *shard.Append) {
	a.Compressed, _ = kafkabatch.Compress(nil, kafkabatch.CodecSnappy, a.Records, a.HasAttributes)
}

// Producer publishes idempotent batches, and retries each until it is acknowledged. Every other attempt is compressed.
func (b *History) Producer(shardID int) {
	next := uint64(0)
	payload := func(sequence uint64) string { return fmt.Sprintf("idempotent %d %-120d", shardID, sequence) }
	compresses := false
	b.RunClient(func(p *Process, rng *rand.Rand) bool {
		compresses = !compresses
		if shardID >= len(p.Stream("long").Shards()) {
			return true
		}
		batches := make([]*shard.Append, 1+rng.IntN(4))
		for i := range batches {
			a := SingleRecord(payload(next + uint64(i)))
			a.Idempotent, a.ProducerID, a.Sequence, batches[i] = true, 7, next+uint64(i), a
			if compresses {
				Compress(a)
			}
		}
		for i, o := range p.Publish(p.Shard("long", shardID), batches...) {
			switch o {
			case model.Appended, model.Duplicate:
				b.ExpectRecord(Position{"long", shardID, batches[i].BaseOffset}, payload(next))
				next++
			case model.SequenceGap, model.UnknownProducer, model.SequenceExpired, model.SequenceReused:
				// for later batches, the previous ack may stem from an earlier attempt
				if i == 0 {
					b.World.T.Errorf("the producer of shard %d got %v for %d", shardID, o, next)
				}
				return false
			default:
				return false
			}
		}
		return true
	})
}

// Publisher publishes records without retries, several at a time. It also trims the stream "short"
// as it goes.
func (b *History) Publisher(stream string, shardID int) {
	count := 0
	b.RunClient(func(p *Process, rng *rand.Rand) bool {
		batches := make([]*shard.Append, 1+rng.IntN(3))
		for i := range batches {
			count++
			padding := strings.Repeat(".", rng.IntN(1<<rng.IntN(15)))
			batches[i] = SingleRecord(fmt.Sprintf("%s %d %d%s", stream, shardID, count, padding))
			if count%4 == 0 && stream != "memory" { // Only a durable stream accepts a compressed batch.
				Compress(batches[i])
			}
		}
		end := record.Offset(0)
		for i, o := range p.Publish(p.Shard(stream, shardID), batches...) {
			switch payload := string(batches[i].Records[record.LengthPrefixBytes:]); o {
			case model.Appended:
				if batches[i].BaseOffset < end {
					b.World.T.Errorf("%.20q has overtaken the record before it", payload)
				}
				end = batches[i].BaseOffset + 1
				b.ExpectRecord(Position{stream, shardID, end - 1}, payload)
			case model.Pending, model.LeaderLost, model.OutcomeUnknown:
			default:
				b.Locked(func() { b.rejected[payload] = true })
			}
		}
		if stream == "short" && end > 8 && rng.IntN(4) == 0 {
			b.Locked(func() { b.Trimmed = end - 8 })
			ctx, cancel := context.WithTimeout(p.Ctx, time.Second+1)
			defer cancel()
			p.Shard(stream, shardID).TrimOffCore(ctx, end-8, shard.AnyTime)
		}
		return true
	})
}

// DoomedPayload begins the records of the stream "doomed".
const DoomedPayload = "doomed record"

// deleter repeatedly creates the stream "doomed", publishes to it and deletes it. Any step may fail.
func (b *History) Deleter() {
	config := model.StreamConfig{Tenant: "t", Namespace: "n", Name: "doomed", Durable: true}
	config.Tiering.IsEnabled = b.World.Store != nil
	b.RunClient(func(p *Process, rng *rand.Rand) bool {
		ctx, cancel := context.WithTimeout(p.Ctx, time.Second+1)
		defer cancel()
		switch stream := p.Catalog.Streams.Resolve([]byte("t"), []byte("n"), []byte(config.Name)); {
		case stream == nil:
			p.Catalog.CreateStreamWithParents(ctx, config)
		case rng.IntN(6) == 0:
			p.Catalog.Streams.Delete(ctx, "t", "n", config.Name)
		default:
			p.Publish(stream.Shards()[0], SingleRecord(DoomedPayload+strings.Repeat(".", rng.IntN(16<<10))))
		}
		return true
	})
}

func (b *History) Locked(f func()) {
	b.Mu.Lock()
	defer b.Mu.Unlock()
	f()
}

// subscriber subscribes to a shard on any node that believes that it is the leader.
func (b *History) subscriber(shard int) {
	b.RunClient(func(p *Process, rng *rand.Rand) bool {
		s, sub, here := p.Shard("long", shard), &fanout.Subscription{Policy: fanout.CatchUp}, make(chan bool, 1)
		loop := p.Group.Loop(s.Owner())
		if loop.PostOffCore(core.Func(func(l *core.Loop) {
			if s.ServedLocally() {
				s.Topic().Subscribe(l, sub, record.Start{Kind: record.StartLatest})
				s.Topic().Start(l, sub)
			}
			here <- s.ServedLocally()
		})) != nil || !<-here {
			return true
		}
		ctx, cancel := context.WithTimeout(p.Ctx, 5*time.Second+1)
		defer cancel()
		for ended := false; !ended && sub.Wait(ctx) == nil && p.Ctx.Err() == nil; _, ended = sub.Finished() {
			for _, f := range sub.TakeFrames(nil, 1<<20) {
				at := Position{"long", shard, f.BaseOffset}
				for payload := range record.All(f.Records()) {
					b.ExpectRecord(at, string(payload))
					at.Offset++
				}
				f.Release()
			}
		}
		loop.PostOffCore(core.Func(func(l *core.Loop) { s.Topic().Unsubscribe(l, sub) }))
		return true
	})
}

func (p *Process) DoCache(r *cache.Request) bool {
	r.Key = []byte("key")
	return DoCache(p.Ctx, p.Shard("cache", 0), r) == nil && p.Ctx.Err() == nil && r.Outcome == model.Succeeded
}

// Counter increments a counter by one, and retries each increment until it is acknowledged.
func (b *History) Counter() {
	sum := int64(0)
	b.RunClient(func(p *Process, _ *rand.Rand) bool {
		r := &cache.Request{
			Op: cache.AddCounter, Delta: 1, Idempotent: true, ProducerID: 9, Sequence: uint64(sum),
		}
		if !p.DoCache(r) {
			return false
		}
		if sum++; r.Counter != sum {
			b.World.T.Errorf("the counter is %d after %d additions", r.Counter, sum)
		}
		b.Locked(func() { b.sum = sum })
		return true
	})
}

// reader reads and writes the cache, and checks that no read is older than a response that preceded
// it.
func (b *History) reader() {
	b.RunClient(func(p *Process, rng *rand.Rand) bool {
		var sum int64
		var version record.Offset
		b.Locked(func() { sum, version = b.sum, b.version })
		r := &cache.Request{
			Op: []cache.Op{cache.GetCounter, cache.GetValue, cache.PutValue}[rng.IntN(3)],
		}
		if r.Op == cache.PutValue {
			r.Value, r.TTL = []byte("value"), 24*time.Hour
		}
		switch {
		case !p.DoCache(r):
			return false
		case r.Op == cache.GetCounter && r.Counter < sum:
			b.World.T.Errorf("the counter has gone back from %d to %d", sum, r.Counter)
		case r.Op != cache.GetCounter && r.CurrentVersion < version:
			b.World.T.Errorf("the version has gone back from %d to %d", version, r.CurrentVersion)
		case r.Op != cache.GetCounter:
			b.Locked(func() { b.version = max(b.version, r.CurrentVersion) })
		}
		return true
	})
}

// Worker consumes a shard in strict order, and checks that no acknowledged record is redelivered.
func (b *History) Worker(shardID int) {
	ask := func(p *Process, r queue.Request) bool {
		r.Head().Group = "workers"
		err := queuetest.Do(p.Ctx, p.Shard("long", shardID), r)
		return err == nil && p.Ctx.Err() == nil && r.Head().Outcome == model.Succeeded
	}
	ask(b.World.Running()[0], &queue.Admin{
		Op: queue.Configure, Config: queuestate.Config{MaxInFlight: 1},
	})
	b.RunClient(func(p *Process, _ *rand.Rand) bool {
		poll := &queue.Poll{MaxRecords: 1, Lease: time.Second}
		if !ask(p, poll) || len(poll.Claims) == 0 {
			return true
		}
		at := poll.Claims[0].From
		if b.finished[at] {
			b.World.T.Errorf("record %d was acknowledged, but is redelivered", at)
		}
		b.finished[at] = ask(p, &queue.Settle{Op: queue.Ack, Offset: at, DeliveryID: poll.DeliveryID})
		return true
	})
}

// Contents reads a shard from the disk of a process. ok is false if any part is unreadable.
func (p *Process) Contents(s *shard.Shard) (start record.Offset, payloads []string, ok bool) {
	log := p.Catalog.Lane(p.Catalog.Layout().Lane(s.LaneID())).Log()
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

// VerifyShard checks that all replicas of a shard are identical and agree with the history.
func (b *History) VerifyShard(stream string, shard int) {
	var start, gapEnd, gapOffsets record.Offset // a recovery leaves a gap
	var payloads []string
	b.World.Eventually(fmt.Sprintf("shard %d of %s is identical on all replicas", shard, stream), func() bool {
		replicas := 0
		for _, p := range b.World.Running() {
			if s := p.Shard(stream, shard); p.Catalog.Layout().Lane(s.LaneID()).ReplicaOn(p.Machine.ID) != nil {
				from, have, ok := p.Contents(s)
				ok = ok && verifyLargestTimestamp(b.World, s)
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
		return replicas == min(3, len(b.World.Running()))
	})
	t, seen := b.World.T, map[string]bool{}
	if start > 0 && (stream != "short" || start > b.Trimmed) {
		t.Errorf("shard %d of %s starts at %d, but no trim requested that", shard, stream, start)
	}
	for _, payload := range payloads {
		if seen[payload] || b.rejected[payload] {
			t.Errorf("%.20q is stored twice, or although it was rejected", payload)
		}
		seen[payload] = true
	}
	for at, payload := range b.Records {
		i := int(at.Offset - start)
		if at.Offset >= gapEnd {
			i -= int(gapOffsets)
		}
		if at.Stream == stream && at.Shard == shard && i >= 0 && (i >= len(payloads) || payloads[i] != payload) {
			t.Errorf("%.20q is not at %v", payload, at)
		}
	}
}

// A cacheDone is closed by the response to a cache request.
type cacheDone chan struct{}

func (c cacheDone) OnCacheResponse(*core.Loop, *cache.Request) { close(c) }

// DoCache submits r to s and waits for the response. After an error, the shard may still own r.
func DoCache(ctx context.Context, s *shard.Shard, r *cache.Request) error {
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

// verifyLargestTimestamp compares a search in the local replica of s with a scan of its records. It returns false if
// the replica is not readable yet, or was trimmed meanwhile.
func verifyLargestTimestamp(w *World, s *shard.Shard) bool {
	log := s.Log()
	stored := log.Contents()
	search := logread.TimestampSearch{Log: log, Start: stored.Start, End: stored.End}
	search.Charge = func(int) error { return nil }
	got, err := search.Largest()
	if err != nil {
		return false
	}
	var want *logread.TimestampMatch
	for from := stored.Start; from < stored.End; {
		page, next, err := log.Read(from, stored.End, 0, 0)
		if err != nil || next == from {
			return false
		}
		for _, r := range page {
			millis := r.AppendMicros / 1000
			if meta := r.Meta(); meta.HasTimestamp {
				millis = meta.TimestampMillis
			}
			if want == nil || millis > want.Millis {
				want = &logread.TimestampMatch{Offset: r.Offset, Millis: millis}
			}
		}
		from = next
	}
	if (got == nil) != (want == nil) || got != nil && *got != *want {
		w.T.Errorf("the largest timestamp of %s is %+v, want %+v", log.Name(), got, want)
	}
	return true
}
