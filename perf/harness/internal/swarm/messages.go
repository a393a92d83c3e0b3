package swarm

import (
	"cmp"
	"encoding/base64"
	"encoding/binary"
	"fmt"
	"maps"
	"math/rand/v2"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"felix/client"
)

// This file generates the messages of all publishers, and reports their results to the history.

const (
	// A trial publishes and delivers about this many records and bytes in total. A cluster gets half of each.
	trialRecords = 24_000
	trialBytes   = 96 << 20
	// Records above largeRecordBytes have a budget of their own, because one of them would use up the other budget.
	largeRecordBytes = 1<<20 + 1
	largeBudgetBytes = 18 << 20
	// maxFramingBytes exceeds the bytes that a frame needs besides its payloads, keys and headers.
	maxFramingBytes = 1 << 10
)

// A budget limits the data that is published to one stream.
type budget struct {
	records, bytes         int64 // totals
	usedRecords, usedBytes atomic.Int64
	usedLargeBytes         atomic.Int64
	backlogShare           float64 // the part that is published before the activity
}

// set divides the trial's volume among its streams. It shrinks with the number of readers.
func (b *budget) set(t *trial, streams int) {
	copies := 2 // the publish and the audit
	for _, f := range features {
		if f.reader != nil && t.has(f.name) {
			copies++
		}
	}
	if t.has("cluster") {
		copies *= 2
	}
	b.records = int64(trialRecords / copies / streams)
	b.bytes = int64(trialBytes / copies / streams)
	if t.has("backlog") {
		b.backlogShare = 0.3 + 0.6*t.plan.random("backlog").Float64()
	}
}

// usedShare returns the part of the budget that has been used.
func (b *budget) usedShare() float64 {
	return max(float64(b.usedRecords.Load())/float64(b.records), float64(b.usedBytes.Load())/float64(b.bytes))
}

// take charges a record, and reports whether it may be published.
func (b *budget) take(size int, streams int) bool {
	if size >= largeRecordBytes {
		return b.usedLargeBytes.Add(int64(size))-int64(size) < int64(largeBudgetBytes/streams)
	}
	b.usedRecords.Add(1)
	b.usedBytes.Add(int64(size))
	return true
}

// payloadSource provides the bytes of all payloads. Its first half repeats a few words, so that every
// codec can compress it.
var payloadSource = sync.OnceValue(func() []byte {
	source := make([]byte, 2*(defaultFrameBytes+1<<20))
	rand.NewChaCha8([32]byte{}).Read(source)
	words := []string{"felix stores ", "a batch ", "as it arrives ", "in the log, "}
	for text := source[:len(source)/2]; len(text) > 0; {
		n := copy(text, words[int(text[0])%len(words)])
		text = text[n:]
	}
	return source
})

var lastPayloadID atomic.Uint64

// uniquePayloadBytes is the size from which payloads are unique.
const uniquePayloadBytes = 8

// newPayload returns size random bytes.
func newPayload(r random, size int) []byte {
	source := payloadSource()
	payload := make([]byte, size)
	copy(payload, source[r.IntN(len(source)-size):])
	copy(payload, binary.LittleEndian.AppendUint64(nil, lastPayloadID.Add(1)))
	return payload
}

// A message is one publish: a batch of records with the same attributes.
type message struct {
	payloads  [][]byte
	key       []byte            // nil for none
	headers   map[string][]byte // a nil value is null
	codec     client.Codec      // used only by Go publishers; may be empty
	isNull    bool
	id        string
	timestamp time.Time
	delay     time.Duration
	bytes     int // size of the payloads, with the attributes of each record
	contents  []content
	createdAt time.Time
	isBase64  bool // the records and the routing key travel as Base64 in a JSON request
}

// abilities describes what a kind of publisher can send.
type abilities struct {
	maxBytes           int // limit on a payload; 0 means the largest frame
	batches            bool
	keys, headers      bool // headers includes timestamps and nulls
	messageIDs, delays bool
	largeAttributes    bool
	needsKey           bool
	mayStoreRepeatedly bool // the publisher resends without deduplication
}

// newMessage returns a random message for s, and charges it to the stream's budget.
func (a *app) newMessage(s *stream, can abilities) *message {
	m := &message{createdAt: time.Now()}
	isCompacted := s.history.table != nil
	if isCompacted || can.needsKey || can.keys && a.has("keys") && a.chance(0.9) {
		m.key = a.newKey()
	}
	if isCompacted && a.has("small-cleaner") && a.chance(0.3) {
		m.key = a.newLongKey()
	}
	attributeBytes := len(m.key)
	if can.headers && a.has("headers") && a.chance(0.5) {
		attributeBytes += a.addHeaders(m)
	}
	if can.largeAttributes && a.has("large-attributes") && a.frameBytes >= 1<<20 && a.chance(0.01) {
		attributeBytes = a.setLargeAttributes(m)
		can.maxBytes = a.frameBytes / 8
	}
	if can.messageIDs && a.has("message-ids") && a.chance(0.5) {
		m.id = fmt.Sprintf("%0*d", pick(a.random, 1, 36, 256), lastPayloadID.Add(1))
	}
	if can.delays && a.has("delays") && s.isDurable && !a.has("retention-by-age") && a.chance(0.1) {
		m.delay = time.Millisecond + a.upTo(time.Second)
	}
	m.isNull = can.headers && (a.has("nulls") && a.chance(0.05) || isCompacted && a.chance(0.2))
	count := 1
	if can.batches && a.has("batches") && a.chance(0.3) {
		count = a.between(2, pick(a.random, 4, 20, 500))
	}
	if a.driver != nil {
		count = min(count, maxDrivenBatchRecords)
	}
	// A batch stays far below the largest frame, and takes only a part of the budget.
	maxBatchBytes := min(a.frameBytes/4, int(s.budget.bytes/8))
	for len(m.payloads) < count && a.ctx.Err() == nil {
		size := min(s.sizes.draw(a.random), cmp.Or(can.maxBytes, 2*a.frameBytes))
		if m.isNull {
			size = 0
		}
		if len(m.payloads) > 0 && m.bytes+size+attributeBytes > maxBatchBytes {
			break
		}
		if s.budget.take(size+attributeBytes, len(a.streams)) {
			m.payloads = append(m.payloads, newPayload(a.random, size))
			m.bytes += size + attributeBytes
		}
	}
	for _, payload := range m.payloads {
		m.contents = append(m.contents, contentOf(payload, m.isNull, m.key, maps.All(m.headers)))
	}
	return m
}

// newKey returns one of a few hot keys, one of many keys, or rarely a key of an extreme size.
func (a *app) newKey() []byte {
	if a.chance(0.02) {
		return []byte(strings.Repeat("k", pick(a.random, 0, 1, 255, 256, 513, 32<<10-1, 32<<10)))
	}
	return fmt.Append(nil, "key-", a.IntN(pick(a.random, 3, 50, 100_000)))
}

// addHeaders gives m a timestamp and headers, and returns the size of the headers.
func (a *app) addHeaders(m *message) (bytes int) {
	m.timestamp = time.Now().Add(time.Second - a.upTo(pick(a.random, 2*time.Second, 24*time.Hour)))
	count, valueBytes := a.between(1, 4), 40
	if a.chance(0.03) {
		count = pick(a.random, 1, 62)
		valueBytes = 15_000 / count
	}
	m.headers = make(map[string][]byte)
	for i := range count {
		name := fmt.Sprint("h", i)
		m.headers[name] = newPayload(a.random, a.between(0, valueBytes))
		if a.has("nulls") && a.chance(0.1) {
			m.headers[name] = nil
		}
		bytes += len(name) + len(m.headers[name])
	}
	return bytes
}

// setLargeAttributes replaces the key and the headers of m by long ones, and returns their size. The lengths lie
// on both sides of the limits of their short encodings.
func (a *app) setLargeAttributes(m *message) (bytes int) {
	m.key = []byte(strings.Repeat("k", pick(a.random, 32<<10+1, 65_533, 65_534, 65_536)))
	name := strings.Repeat("n", pick(a.random, 255, 256, 1000))
	m.headers = map[string][]byte{name: newPayload(a.random, pick(a.random, 20_000, 65_533, 65_534, 65_535))}
	count := pick(a.random, 0, 300)
	for i := range count {
		m.headers[fmt.Sprintf("h%03d", i)] = []byte{}
	}
	return len(m.key) + len(name) + len(m.headers[name]) + count*len("h000")
}

// isNearLimit reports whether the broker may reject m for its size.
func (t *trial) isNearLimit(m *message) bool {
	sentBytes := m.bytes
	if m.isBase64 {
		sentBytes = base64.StdEncoding.EncodedLen(m.bytes + len(m.key))
	}
	return sentBytes > t.frameBytes-maxFramingBytes || m.bytes > maxDurableRecordBytes-maxFramingBytes
}

// publish calls send for random messages. It publishes the backlog at once, and spreads the rest of the stream's
// budget over the activity phase, in bursts. send must report each message to the history, through a call of
// stored or failed, unless it never learns the result.
func (a *app) publish(s *stream, can abilities, send func(*message)) {
	var codec client.Codec
	next := func() {
		m := a.newMessage(s, can)
		if a.has("go-compression") && (codec == "" || a.chance(0.05)) { // Only messages with one codec share a batch.
			codec = pick(a.random, client.Zstd, client.LZ4, client.Snappy, client.Gzip, client.NoCompression)
		}
		m.codec = codec
		if a.ctx.Err() == nil {
			s.history.sending(m.contents, can.mayStoreRepeatedly)
			send(m)
			a.madeProgress()
		}
	}
	for s.budget.usedShare() < s.budget.backlogShare && a.ctx.Err() == nil {
		next()
	}
	a.endBacklog()
	<-a.started
	if a.driver != nil {
		a.publishSteadily(can, next)
		return
	}
	start := time.Now()
	next() // Even a slow publisher gets a turn.
	a.repeat(pick(a.random, 5*time.Millisecond, 100*time.Millisecond), func() {
		elapsed := float64(time.Since(start)) / float64(a.budgetPeriod())
		allowedShare := s.budget.backlogShare + (1-s.budget.backlogShare)*elapsed
		for s.budget.usedShare() < allowedShare && a.activity.Err() == nil {
			next()
		}
	})
}

// stored reports that the records of m were acknowledged, and that the first has the given position.
func (a *app) stored(s *stream, m *message, first position) {
	a.ackedMessages.Add(1)
	s.history.acknowledged(m.contents)
	for i, c := range m.contents {
		at := position{first.shard, first.offset + uint64(i)}
		a.observe(s, at, c)
		s.history.located(at, c, &publication{m.createdAt, time.Now()})
		if !m.timestamp.IsZero() {
			s.producerMillis.Store(at, m.timestamp.UnixMilli())
		}
	}
	a.madeProgress()
}

// failed checks the error of a publish. isRejection tells whether the error means that nothing was stored, and
// tooLarge is the error with which the client reports an oversized message.
func (a *app) failed(s *stream, m *message, err error, isRejection bool, tooLarge error) {
	if isRejection {
		s.history.rejected(m.contents)
	}
	operation := fmt.Sprintf("publish %d records with %d bytes to %s", len(m.payloads), m.bytes, s.name)
	if a.isNearLimit(m) {
		a.check(a.ctx, operation, err, tooLarge)
	} else {
		a.check(a.ctx, operation, err)
	}
}
