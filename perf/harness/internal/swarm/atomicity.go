package swarm

import (
	"fmt"
	"slices"
	"sync"
	"time"
)

// This file checks transactions, and the streams in which they leave offsets without a record.

// An outcome is what a client knows about the end of its transaction.
type outcome int

const (
	unknown outcome = iota
	committed
	aborted
)

// A transaction is a set of messages that must be stored together.
type transaction struct {
	writes  []*write
	by      string // name of the application
	outcome outcome
	endedAt time.Time
}

// A write is one message of a transaction.
type write struct {
	*message
	stream       *stream
	hasUniqueKey bool      // compaction must keep the record
	at           *position // nil unless an ack has named the position
}

// A transactionLog holds the transactions whose clients have finished with them. It is safe for concurrent use.
type transactionLog struct {
	mu    sync.Mutex
	ended []*transaction
}

func (l *transactionLog) list() []*transaction {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.Clone(l.ended)
}

// endTransaction reports the outcome of x to the histories. An aborted record that any reader has received then counts
// as stored too often.
func (a *app) endTransaction(x *transaction, result outcome) {
	for _, w := range x.writes {
		switch {
		case result == aborted:
			w.stream.history.rejected(w.contents)
		case result == committed && w.at != nil:
			a.stored(w.stream, w.message, *w.at)
		case result == committed:
			w.stream.history.acknowledged(w.contents)
		}
	}
	x.by = a.name
	x.outcome = result
	x.endedAt = time.Now()
	a.transactions.mu.Lock()
	defer a.transactions.mu.Unlock()
	a.transactions.ended = append(a.transactions.ended, x)
}

// A snapshot holds a replay of every durable stream, of the brokers or of a restored backup.
type snapshot struct {
	name      string
	startedAt time.Time // the snapshot must have all transactions that had committed by then
	replays   map[*stream]replay
}

// check returns an error if the snapshot has an aborted record, or lacks a record of a transaction that it must have.
func (s snapshot) check(x *transaction) error {
	var present, missing string
	for _, w := range x.writes {
		p := s.replays[w.stream]
		mayBeRemoved := w.stream.history.table != nil && !w.hasUniqueKey ||
			slices.ContainsFunc(p.shards, func(stored extent) bool { return stored.first > 0 })
		for _, c := range w.contents {
			name := fmt.Sprintf("the payload %+v in %s", c.payload, w.stream.name)
			switch {
			case c.payload.Size < uniquePayloadBytes:
			case p.payloads[c.payload]:
				present = name
			case !mayBeRemoved:
				missing = name
			}
		}
	}
	switch {
	case present != "" && x.outcome == aborted:
		return fmt.Errorf("%s has %s, which %s has aborted", s.name, present, x.by)
	case present != "" && missing != "":
		return fmt.Errorf("%s has a part of a transaction of %s: %s, but not %s", s.name, x.by, present, missing)
	case missing != "" && x.outcome == committed && x.endedAt.Before(s.startedAt):
		return fmt.Errorf("%s lacks %s, which %s has committed", s.name, missing, x.by)
	}
	return nil
}

// checkTransactions checks all transactions against a snapshot.
func (a *app) checkTransactions(s snapshot) {
	for _, x := range a.transactions.list() {
		a.must("check a transaction", s.check(x))
	}
}

// A hiddenRange is a gap that may hold only transaction markers and aborted records.
type hiddenRange struct {
	gap
	mayBeDeleted bool // the reader does not report deleted records
}

// passedHidden reports that a reader has found no records in [from, below.offset) of a stream with transactions.
func (h *history) passedHidden(by string, from uint64, below position, mayBeDeleted bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.hidden = append(h.hidden, hiddenRange{gap{extent{from, below.offset}, below.shard, by, time.Now()}, mayBeDeleted})
}

// checkHiddenRanges returns an error if a reader has passed a record that another client has seen. The caller must
// hold h.mu.
func (h *history) checkHiddenRanges(shards []extent) error {
	for _, g := range h.hidden {
		if !isBeforeEnd(position{g.shard, g.end - 1}, shards) {
			return fmt.Errorf("%s has passed offset %d of shard %d, beyond %+v", g.by, g.end-1, g.shard, shards)
		}
		if g.mayBeDeleted {
			g.first = max(g.first, shards[g.shard].first)
		}
		for at := (position{g.shard, g.first}); at.offset < g.end; at.offset++ {
			if record, exists := h.records[at]; exists {
				return fmt.Errorf("%s has silently missed %v, which %s has seen", g.by, at, record.by)
			}
		}
	}
	return nil
}

// positions returns the positions of all known records.
func (h *history) positions() map[position]bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	known := make(map[position]bool, len(h.records))
	for at := range h.records {
		known[at] = true
	}
	return known
}

// checkContains returns an error if the replay has passed one of the given records without finding it.
func (r replay) checkContains(records map[position]bool) error {
	for at := range records {
		if r.lacks(at) {
			return fmt.Errorf("a replay lacks %v", at)
		}
	}
	return nil
}
