package swarm

import (
	"errors"
	"fmt"
	"hash/crc32"
	"iter"
	"strings"
	"sync"
	"time"
)

// A position identifies a record in a stream.
type position struct {
	shard  uint32
	offset uint64
}

func (p position) String() string { return fmt.Sprintf("shard %d, offset %d", p.shard, p.offset) }

// A digest stands for a payload. It uses the IEEE CRC-32, which the Python client can compute too.
type digest struct {
	Size int    `json:"size"`
	CRC  uint32 `json:"crc"`
}

func digestOf(payload []byte) digest { return digest{len(payload), crc32.ChecksumIEEE(payload)} }

// endMarker is the payload that follows all other records of a shard.
var (
	endMarker       = []byte("the end of the swarm's records")
	endMarkerDigest = digestOf(endMarker)
)

// A content is what a client knows about a record.
type content struct {
	payload digest
	// attributes is a checksum of the key, the headers and the null flag. It is 0 if the client cannot see them.
	attributes uint64
	key        recordKey
	isNull     bool
}

// contentOf returns the content of a record. A nil key or header value differs from an empty key or value. The
// order of the headers does not matter, and the broker's own headers do not count.
func contentOf(payload []byte, isNull bool, key []byte, headers iter.Seq2[string, []byte]) content {
	checksum := func(label string, value []byte) uint64 {
		labelSum := crc32.ChecksumIEEE(fmt.Append(nil, label, value == nil))
		return uint64(crc32.Update(labelSum, crc32.IEEETable, value))
	}
	sum := 1 + checksum(fmt.Sprint("key ", isNull), key)
	for name, value := range headers {
		if !strings.HasPrefix(name, "felix-") {
			sum += checksum("header "+name, value)
		}
	}
	return content{digestOf(payload), sum, keyOf(key), isNull}
}

// An observation is the first report of the record at a position.
type observation struct {
	content
	by string // name of the application
}

// A history collects all that the applications have published to one stream and received from it, and finds
// contradictions. It is safe for concurrent use.
//
// Payloads need not be unique, since they can be empty. The history therefore counts how often each payload may be
// stored and how often it must be stored.
type history struct {
	isInMemory bool
	table      *table // nil unless the stream is compacted by key
	// hasTransactions means that some offsets hold transaction markers or aborted records.
	hasTransactions bool

	mu           sync.Mutex
	records      map[position]observation
	copies       map[digest]*copyLimits
	skippedBelow map[uint32]skip // by shard: the highest offset to which a reader has skipped
	hidden       []hiddenRange
}

type copyLimits struct {
	atLeast, atMost int
	isUnlimited     bool // a publisher may have resent the payload without deduplication
}

type skip struct {
	offset uint64
	by     string
}

func newHistory() *history {
	return &history{
		records:      make(map[position]observation),
		copies:       map[digest]*copyLimits{endMarkerDigest: {atMost: 1, isUnlimited: true}},
		skippedBelow: make(map[uint32]skip),
	}
}

// updateLimits applies change to the limits of each payload.
func (h *history) updateLimits(records []content, change func(*copyLimits)) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, c := range records {
		if h.copies[c.payload] == nil {
			h.copies[c.payload] = new(copyLimits)
		}
		change(h.copies[c.payload])
	}
}

// sending must be called before records are published. mayRepeat means that they may be stored several times.
func (h *history) sending(records []content, mayRepeat bool) {
	h.updateLimits(records, func(l *copyLimits) {
		l.atMost++
		l.isUnlimited = l.isUnlimited || mayRepeat
	})
	if h.table == nil {
		return
	}
	h.table.addUnlocated(records, 1)
	if mayRepeat { // An ack locates only one copy.
		h.table.addUnlocated(records, 1)
	}
}

// rejected reports that the broker has certainly not stored records that were sent.
func (h *history) rejected(records []content) {
	h.updateLimits(records, func(l *copyLimits) { l.atMost-- })
	if h.table != nil {
		h.table.addUnlocated(records, -1)
	}
}

// located reports the position of an acknowledged record.
func (h *history) located(at position, c content, p *publication) {
	if h.table != nil {
		h.table.observe(at, c, p)
		h.table.addUnlocated([]content{c}, -1)
	}
}

// acknowledged reports that records were stored. If their position is known, they must also be observed.
func (h *history) acknowledged(records []content) {
	h.updateLimits(records, func(l *copyLimits) { l.atLeast++ })
}

// observe reports that an application has found a record at a position, in an ack or in a delivery.
func (h *history) observe(by string, at position, c content) error {
	if h.table != nil && c.attributes != 0 {
		h.table.observe(at, c, nil)
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	first, isKnown := h.records[at]
	switch {
	case h.copies[c.payload] == nil:
		return fmt.Errorf("%v has the payload %+v, which was never published; expected: %+v", at, c.payload, first)
	case isKnown && first.payload != c.payload:
		return fmt.Errorf("%v has the payload %+v, but %s has seen %+v", at, c.payload, first.by, first.payload)
	case first.attributes == 0:
		h.records[at] = observation{c, by}
	case c.attributes != 0 && c.attributes != first.attributes:
		return fmt.Errorf("%v has another key, header or null flag than %s has seen", at, first.by)
	}
	return nil
}

// skipped reports that a reader has missed records below a position, supposedly because they were deleted.
func (h *history) skipped(by string, below position) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if below.offset > h.skippedBelow[below.shard].offset {
		h.skippedBelow[below.shard] = skip{below.offset, by}
	}
}

// passed reports that a reader has found no records in [from, below.offset). They must be deleted, compacted or hidden.
func (h *history) passed(by string, from uint64, below position) {
	switch {
	case h.table != nil:
		h.table.addGap(gap{extent{from, below.offset}, below.shard, by, time.Now()})
	case h.hasTransactions:
		h.passedHidden(by, from, below, true)
	default:
		h.skipped(by, below)
	}
}

// isDense reports whether every offset within the extent of a shard has a record.
func (h *history) isDense() bool { return h.table == nil && !h.hasTransactions }

// ends returns the offset after the newest known record of each shard that has one.
func (h *history) ends() map[uint32]uint64 {
	h.mu.Lock()
	defer h.mu.Unlock()
	ends := make(map[uint32]uint64)
	for at := range h.records {
		ends[at.shard] = max(ends[at.shard], at.offset+1)
	}
	return ends
}

// An extent is the range of offsets [first, end) that a shard stores.
type extent struct{ first, end uint64 }

// inMemoryOffsetsPerTerm is the size of the range of offsets that each leader of an in-memory shard uses.
const inMemoryOffsetsPerTerm = 1 << 40

// checkDuplicates returns an error if a payload was found more often than it was published.
func (h *history) checkDuplicates() error {
	h.mu.Lock()
	defer h.mu.Unlock()
	type scope struct {
		payload digest
		term    uint64
	}
	found := make(map[scope][]position)
	for at, record := range h.records {
		key := scope{payload: record.payload}
		if h.isInMemory { // A new leader knows neither the earlier records nor their producers.
			key.term = at.offset / inMemoryOffsetsPerTerm
		}
		found[key] = append(found[key], at)
	}
	for key, positions := range found {
		payload := key.payload
		limits := h.copies[payload]
		mayRepeat := limits.isUnlimited && limits.atMost > 0 // A rejected payload must not be stored at all.
		if !mayRepeat && len(positions) > limits.atMost {
			return fmt.Errorf("the payload %+v may be stored %d times, but is stored %d times, for example at %v",
				payload, limits.atMost, len(positions), positions[:min(len(positions), 4)])
		}
	}
	return nil
}

// checkLosses returns an error if a record or a reader's gap contradicts the extents of the shards. Every record in
// the extents must have been observed.
func (h *history) checkLosses(shards []extent) error {
	h.mu.Lock()
	defer h.mu.Unlock()
	errs := []error{h.checkHiddenRanges(shards)}
	if h.table != nil {
		errs = append(errs, h.table.checkGaps(shards))
	}
	isComplete := h.table == nil
	for shard, stored := range shards {
		isComplete = isComplete && stored.first == 0
		if s := h.skippedBelow[uint32(shard)]; s.offset > stored.first {
			errs = append(errs, fmt.Errorf("%s has missed records below offset %d of shard %d, which starts at %d",
				s.by, s.offset, shard, stored.first))
		}
	}
	found := make(map[digest]int)
	for at, record := range h.records {
		found[record.payload]++
		if int(at.shard) >= len(shards) || at.offset >= shards[at.shard].end {
			return fmt.Errorf("%s has seen %v, but the shards end before it: %+v", record.by, at, shards)
		}
	}
	for payload, limits := range h.copies {
		if isComplete && found[payload] < limits.atLeast {
			return fmt.Errorf("the payload %+v was acknowledged %d times, but is stored %d times",
				payload, limits.atLeast, found[payload])
		}
	}
	return errors.Join(errs...)
}
