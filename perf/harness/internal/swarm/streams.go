package swarm

import (
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"felix/broker/api"
	"felix/client"
	"felix/core/pace"
)

const (
	// streamPrefix starts the name of every stream that has a history.
	streamPrefix = "s-"
	// entityStream is the stream for commits. It cannot grow, because it has keyed state.
	entityStream = streamPrefix + "entities"
	// markerInterval is the time between two end markers of a shard. They are repeated because retention
	// can delete a marker, and an in-memory stream can drop it.
	markerInterval = 200 * time.Millisecond
)

// A stream is a stream of the trial, with all that is known about it. Its methods are safe for concurrent use.
type stream struct {
	name      string
	isDurable bool
	sizes     sizeMix
	history   *history
	budget    budget
	shards    atomic.Int32
	// firstMarkers holds the offset of the first acknowledged end marker of each shard. It is set when isMarked is.
	firstMarkers []uint64
	isMarked     atomic.Bool
	// producerMillis maps the position of an acknowledged record to its producer timestamp, if it has any.
	producerMillis sync.Map
	kafkaEnds      offsets // follow the newest records that were acknowledged to Kafka producers

	mu           sync.Mutex
	trimmedBelow map[uint32]uint64      // by shard: the highest offset that a trim has named
	audits       []func([]extent) error // further checks of the final state
}

func newStream(name string, isDurable bool, sizes sizeMix) *stream {
	h := newHistory()
	h.isInMemory = !isDurable
	return &stream{name: name, isDurable: isDurable, sizes: sizes, history: h, trimmedBelow: make(map[uint32]uint64)}
}

func (s *stream) shardCount() int { return int(s.shards.Load()) }

func (s *stream) path() string { return namespacePath + "/streams/" + s.name }

// addAudit registers a check that needs the final extents of the shards.
func (s *stream) addAudit(check func([]extent) error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.audits = append(s.audits, check)
}

// unusedName returns a name that no earlier round of a long run has used. The checks expect a stream to start at
// offset 0, which a recreated stream does not.
func (t *trial) unusedName(name string) string {
	if t.env.long == nil {
		return name
	}
	return fmt.Sprint(name, "-", t.seed)
}

// createStreams creates the streams of the plan, and waits until every broker knows them.
func (a *app) createStreams() {
	names := []string{streamPrefix + "a"}
	if a.has("several-streams") {
		names = append(names, streamPrefix+"b", streamPrefix+"c")
	}
	if a.has("commits") {
		names = append(names, entityStream)
	}
	for _, name := range names {
		a.createStream(name, true)
	}
	if a.has("in-memory") {
		a.createStream(streamPrefix+"memory", false)
	}
	for _, s := range a.streams {
		s.budget.set(a.trial, len(a.streams))
	}
}

func (a *app) createStream(name string, isDurable bool) {
	name = a.unusedName(name)
	r := a.plan.random("stream " + name)
	shards := uint32(r.between(1, 2))
	if many := pick[uint32](r, 3, 4, 8, 16); a.has("many-shards") {
		shards = many
	}
	request := api.StreamRequest{
		Stream: name, Shards: &shards, Durable: &isDurable, Routing: new(pick(r, "modulo", "jump_hash")),
		Retention: new(api.RetentionRequest),
	}
	if !isDurable {
		request.OnSlow = new(pick(r, "drop_new", "drop_old", "block"))
	}
	if size := pick[uint64](r, 256<<10, 1<<20); a.has("retention-by-size") {
		request.Retention.MaxSizeBytes = &size
	}
	if age := pick[uint64](r, 1, 2); a.has("retention-by-age") {
		request.Retention.MaxAgeSeconds = &age
	}
	if a.has("retention-by-group") && isDurable {
		request.Retention.SettledByGroups = []string{"worker-pool"}
	}
	if setting := pick(r, compressionSettings...); a.has("stream-compression") && isDurable {
		request.Compression = &setting
	}
	s := newStream(name, isDurable, a.newSizeMix(name))
	s.history.hasTransactions = isDurable && a.has(transactionFeatures...)
	if a.isCompacted(name) {
		s.history.table = a.enableCompaction(&request)
	} else if isDurable && a.has("tiered-streams") {
		request.Tiering = a.newTiering(name)
	}
	a.addStream(s, request)
}

// addStream creates a stream, and adds it to the streams that the applications use.
func (a *app) addStream(s *stream, request api.StreamRequest) {
	a.createResource("streams", s.name, request)
	s.shards.Store(int32(*request.Shards))
	a.trial.streams = append(a.trial.streams, s)
}

// createResource adds an item to a collection of the namespace, and waits until every broker knows it.
func (a *app) createResource(collection, name string, request any) {
	a.mustRequest(http.MethodPost, namespacePath+"/"+collection, request, nil)
	a.awaitResource(namespacePath + "/" + collection + "/" + name)
}

// awaitResource waits until every broker returns the resource at a path of the REST API.
func (a *app) awaitResource(path string) {
	for _, n := range a.brokers.Nodes {
		a.await(func() error {
			_, err := n.REST.Do(a.ctx, http.MethodGet, path, nil, nil)
			return err
		})
	}
}

// deleteResource deletes the resource at a path of the REST API, if it exists.
func (a *app) deleteResource(path string) {
	var body any
	if _, name, isCache := strings.Cut(path, "/caches/"); isCache {
		body = api.CacheDeletion{Cache: name}
	}
	a.retry("delete "+path, func() error {
		if err := a.request(http.MethodDelete, path, body, nil); !hasCode(err, api.CodeNotFound) {
			return err
		}
		return nil
	})
}

// anyStream returns a random stream.
func (a *app) anyStream() *stream { return pick(a.random, a.streams...) }

// durableStream returns a random durable stream.
func (a *app) durableStream() *stream {
	return pick(a.random, slices.DeleteFunc(slices.Clone(a.streams), func(s *stream) bool { return !s.isDurable })...)
}

// stream returns the stream with the given name, or nil if it has no history.
func (t *trial) stream(name string) *stream {
	if i := slices.IndexFunc(t.streams, func(s *stream) bool { return s.name == name }); i >= 0 {
		return t.streams[i]
	}
	return nil
}

// drain publishes end markers until all readers have returned.
func (a *app) drain() {
	c := a.connect()
	for _, s := range a.streams {
		s.firstMarkers = a.publishMarkers(c, s)
		s.isMarked.Store(true)
	}
	a.watchReaders()
	for readersDone := whenDone(&a.readers); a.ctx.Err() == nil; {
		select {
		case <-readersDone:
			return
		case <-time.After(markerInterval):
		}
		for _, s := range a.streams {
			if !s.isDurable || a.has("retention-by-age", "retention-by-group") {
				a.publishMarkers(c, s)
			}
		}
		a.madeProgress()
	}
}

// publishMarkers publishes an end marker to each shard of s, and returns their offsets.
func (a *app) publishMarkers(c *client.Client, s *stream) []uint64 {
	markers := make([]uint64, s.shardCount())
	var publishing sync.WaitGroup
	for shard := range markers {
		publishing.Go(func() {
			options := []client.PublishOption{client.ToShard(uint32(shard))}
			var key []byte
			if s.history.table != nil {
				key = fmt.Append(nil, "end-", lastPayloadID.Add(1))
				options = append(options, client.Key(key))
			}
			a.retry("publish an end marker", func() error {
				ack, err := c.Publish(a.ctx, s.name, endMarker, options...)
				markers[shard] = uint64(ack.Offset)
				return err
			})
			if a.ctx.Err() == nil {
				a.observe(s, position{uint32(shard), markers[shard]}, contentOf(endMarker, false, key, noHeaders))
			}
		})
	}
	publishing.Wait()
	return markers
}

// audit reads the durable streams again, and checks the history of every stream.
func (a *app) audit() {
	c := a.connect()
	a.awaitTransactions(a.anyNode())
	final := snapshot{name: "the final state", startedAt: time.Now(), replays: make(map[*stream]replay)}
	for _, s := range a.streams {
		if s.isDurable {
			final.replays[s] = a.auditDurableStream(c, s)
		}
		a.must("stream "+s.name, s.history.checkDuplicates())
	}
	a.checkTransactions(final)
	for _, restored := range a.restored {
		a.checkTransactions(restored)
	}
	if a.has("tiered-streams") {
		a.retry("read the metrics", func() (err error) {
			a.tieredReadBytes, err = a.sumMetric("felix_tier_fetched_bytes_total")
			return err
		})
	}
	if a.has("fast-scrub") {
		a.awaitScrubbers()
	}
}

func (a *app) auditDurableStream(c *client.Client, s *stream) (p replay) {
	if s.history.table != nil {
		p = a.auditTable(c, s)
	} else {
		p = a.readStream(c, s, s.shardCount())
		a.must("stream "+s.name, p.checkContains(s.history.positions()))
	}
	if a.ctx.Err() != nil {
		return p
	}
	shards := p.shards
	errs := []error{s.history.checkLosses(shards), a.checkDeletions(s, shards)}
	for _, check := range s.audits {
		errs = append(errs, check(shards))
	}
	a.must("stream "+s.name, errors.Join(errs...))
	return p
}

// checkDeletions returns an error if a stream without retention has lost more records than trims have asked for.
func (t *trial) checkDeletions(s *stream, shards []extent) error {
	if t.has("retention-by-size", "retention-by-age", "retention-by-group") {
		return nil
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	for shard, stored := range shards {
		if limit := s.trimmedBelow[uint32(shard)]; stored.first > limit {
			return fmt.Errorf("shard %d starts at offset %d, but was only trimmed to %d", shard, stored.first, limit)
		}
	}
	return nil
}

// readStream observes all records of a durable stream that has the given number of shards.
func (a *app) readStream(c *client.Client, s *stream, shards int) replay {
	p := replay{found: make(map[position]bool), payloads: make(map[digest]bool)}
	for shard := range uint32(shards) {
		p.shards = append(p.shards, a.readShard(c, s, shard, &p))
	}
	p.endedAt = time.Now()
	return p
}

// minRestoreGap is below the number of offsets that the first restore of a stream skips, and above the records of a
// trial.
const minRestoreGap = 1 << 31

// readShard observes all records of a durable shard, adds them to p, and returns their extent.
func (a *app) readShard(c *client.Client, s *stream, shard uint32, p *replay) (stored extent) {
	isDense := s.history.isDense()
	for a.ctx.Err() == nil {
		page, err := c.ReadPage(a.ctx, s.name, shard, client.Offset(stored.end), client.ReadOptions{})
		if cursor, ok := errors.AsType[*client.CursorError](err); ok && !cursor.InFuture {
			stored = extent{uint64(cursor.Available), uint64(cursor.Available)}
			continue
		}
		if !a.check(a.ctx, "read a page", err) {
			pace.Sleep(a.ctx, retryPause)
			continue
		}
		if len(page.Records) == 0 && uint64(page.Next) == stored.end {
			break
		}
		for _, r := range page.Records {
			at := position{shard, uint64(r.Offset)}
			if at.offset < stored.end {
				a.failf("stream %s: read %v after offset %d", s.name, at, stored.end-1)
			}
			if isDense && at.offset != stored.end { // The records in between must have been deleted.
				stored.first = at.offset
			}
			stored.end = at.offset + 1
			found := recordContent(&r)
			p.found[at] = true
			p.payloads[found.payload] = true
			a.observe(s, at, found)
		}
		if isDense && uint64(page.Next) >= stored.end+minRestoreGap {
			break // A restored stream skips ahead after its last record.
		}
		if isDense && uint64(page.Next) != stored.end {
			stored.first = uint64(page.Next)
		}
		stored.end = uint64(page.Next)
		a.madeProgress()
	}
	return stored
}

func recordContent(r *client.Record) content {
	return contentOf(r.Data, r.IsNull, r.Key, r.Headers.AllBytes())
}

func messageContent(m *client.Msg) content {
	return contentOf(m.Data, m.IsNull, m.Key, m.Headers.AllBytes())
}
