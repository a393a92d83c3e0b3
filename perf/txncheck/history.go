package txncheck

import (
	"bytes"
	"errors"
	"fmt"
	"strconv"
	"sync"
)

// An Anomaly is a kind of violation. The errors of a Workload wrap the anomalies that it has found.
type Anomaly string

func (a Anomaly) Error() string { return string(a) }

// The anomalies.
const (
	AbortedRead    Anomaly = "aborted read"           // a client saw a part of an open or aborted transaction
	LostWrite      Anomaly = "lost write"             // a reader missed a record whose commit was acknowledged
	Torn           Anomaly = "torn transaction"       // one part of a transaction is visible and another is not
	Duplicate      Anomaly = "duplicate"              // a record has two offsets
	TwoValues      Anomaly = "offset with two values" // two records have the same offset
	OffsetWentBack Anomaly = "offset went back"       // of a reader, a group or the stable end of a shard
	ForeignRecord  Anomaly = "foreign record"         // no client wrote the record to that shard; it may be a marker
	ZombieCommit   Anomaly = "zombie commit"          // the commit of a fenced producer was acknowledged
	WrongTotal     Anomaly = "wrong total"            // an amount was not transferred exactly once
	Hanging        Anomaly = "hanging transaction"    // clients are still blocked after the faults have ended
	ClientFailure  Anomaly = "client failure"         // a client got an error that no fault explains
)

// maxReports limits the reported violations of each anomaly. Further violations are dropped.
const maxReports = 3

// noOffset is the offset of a record whose position is unknown, and of a group that has committed nothing.
const noOffset = -1

// A state is a client's knowledge of its transaction.
type state string

const (
	open      state = "open"
	inDoubt   state = "in doubt" // the commit may have been sent
	committed state = "committed"
	aborted   state = "aborted"
)

type partition struct {
	stream string
	shard  int32
}

func (p partition) String() string { return fmt.Sprintf("%s/%d", p.stream, p.shard) }

type position struct {
	partition partition
	offset    int64
}

// A transaction is one attempt to commit. A plain publish is a transaction with one write.
type transaction struct {
	number int64 // the index in history.transactions
	owner  string
	group  string // if not empty, the transaction commits its number as this group's offset

	// history.mu guards these fields.
	state  state
	writes []*write
	seenBy string // the first client that saw a part of the transaction
}

func (t *transaction) String() string {
	return fmt.Sprintf("transaction %d of %s (%s)", t.number, t.owner, t.state)
}

// A write is one record. Only its offset changes after history.add.
type write struct {
	position
	number       int // the index in history.writes
	transaction  *transaction
	paddingBytes int
	amount       int
	source       *write // the record from which the amount was transferred, or nil
}

func (w *write) key() []byte { return strconv.AppendInt(nil, int64(w.number), 10) }

func (w *write) value() []byte {
	padding := bytes.Repeat([]byte{byte(w.number)}, w.paddingBytes)
	return fmt.Appendf(nil, "%d %d %s", w.number, w.amount, padding)
}

func (w *write) String() string {
	return fmt.Sprintf("record %d at %v@%d in %v", w.number, w.partition, w.offset, w.transaction)
}

// A reader is a client that must receive all committed records in order. history.mu guards its maps.
type reader struct {
	name string
	next map[partition]int64
	seen map[*write]bool
}

// A history collects the requests and observations of all clients. It is safe for concurrent use.
type history struct {
	mu           sync.Mutex
	transactions []*transaction
	writes       []*write
	readers      []*reader
	byPosition   map[position]*write
	stableEnds   map[partition]int64 // lower limits of the last stable offsets
	groupOffsets map[string]int64    // lower limits of the groups' stable offsets
	violations   []error
	reports      map[Anomaly]int
	events       map[string]int
}

func newHistory() *history {
	return &history{
		byPosition: map[position]*write{}, stableEnds: map[partition]int64{}, groupOffsets: map[string]int64{},
		reports: map[Anomaly]int{}, events: map[string]int{},
	}
}

func (h *history) report(a Anomaly, format string, args ...any) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.reportLocked(a, format, args...)
}

func (h *history) reportLocked(a Anomaly, format string, args ...any) {
	h.reports[a]++
	if h.reports[a] <= maxReports {
		h.violations = append(h.violations, fmt.Errorf("%w: %s", a, fmt.Sprintf(format, args...)))
	}
}

func (h *history) err() error {
	h.mu.Lock()
	defer h.mu.Unlock()
	return errors.Join(h.violations...)
}

// count counts an event for the summary and for Workload.AwaitProgress.
func (h *history) count(event string) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.events[event]++
}

func (h *history) countOf(event string) int {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.events[event]
}

func (h *history) begin(owner, group string) *transaction {
	h.mu.Lock()
	defer h.mu.Unlock()
	t := &transaction{number: int64(len(h.transactions)), owner: owner, group: group, state: open}
	h.transactions = append(h.transactions, t)
	return t
}

// add makes w a record of t in p. It must be called before the record is sent.
func (h *history) add(t *transaction, p partition, w write) *write {
	h.mu.Lock()
	defer h.mu.Unlock()
	w.position = position{p, noOffset}
	w.number = len(h.writes)
	w.transaction = t
	h.writes = append(h.writes, &w)
	t.writes = append(t.writes, &w)
	return &w
}

// setState records the progress of t. The state inDoubt must be set before the commit is sent.
func (h *history) setState(t *transaction, s state) {
	h.mu.Lock()
	defer h.mu.Unlock()
	t.state = s
	if s == committed {
		h.raiseGroupOffset(t)
	}
	if s == aborted && t.seenBy != "" {
		h.reportLocked(AbortedRead, "%s saw %v", t.seenBy, t)
	}
}

func (h *history) raiseGroupOffset(t *transaction) {
	if t.group != "" {
		h.groupOffsets[t.group] = max(h.groupOffsets[t.group], t.number)
	}
}

// onStored records the offset that a broker has acknowledged for w.
func (h *history) onStored(w *write, offset int64) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.place(w, offset)
}

func (h *history) place(w *write, offset int64) {
	if w.offset != noOffset && w.offset != offset {
		h.reportLocked(Duplicate, "%v is also at offset %d", w, offset)
	}
	w.offset = offset
	if other := h.byPosition[w.position]; other != nil && other != w {
		h.reportLocked(TwoValues, "%v and %v", other, w)
	}
	h.byPosition[w.position] = w
}

func (h *history) markSeen(client string, t *transaction, part any) {
	if t.state == open || t.state == aborted {
		h.reportLocked(AbortedRead, "%s saw %v", client, part)
		return
	}
	if t.seenBy == "" {
		t.seenBy = client
	}
	h.raiseGroupOffset(t)
}

// onDelivered checks a record that a client has received in any order. It returns nil for a foreign record.
func (h *history) onDelivered(client string, at position, value []byte) *write {
	h.mu.Lock()
	defer h.mu.Unlock()
	digits, _, _ := bytes.Cut(value, []byte(" "))
	number, err := strconv.ParseUint(string(digits), 10, 31)
	isKnown := err == nil && int(number) < len(h.writes)
	if !isKnown || h.writes[number].partition != at.partition || !bytes.Equal(h.writes[number].value(), value) {
		h.reportLocked(ForeignRecord, "%s saw %.30q at %v@%d", client, value, at.partition, at.offset)
		return nil
	}
	w := h.writes[number]
	h.place(w, at.offset)
	h.markSeen(client, w.transaction, w)
	h.stableEnds[at.partition] = max(h.stableEnds[at.partition], at.offset+1)
	return w
}

func (h *history) newReader(name string) *reader {
	h.mu.Lock()
	defer h.mu.Unlock()
	r := &reader{name: name, next: map[partition]int64{}, seen: map[*write]bool{}}
	h.readers = append(h.readers, r)
	return r
}

// onRead checks the next record of r.
func (h *history) onRead(r *reader, at position, value []byte) {
	w := h.onDelivered(r.name, at, value)
	h.mu.Lock()
	defer h.mu.Unlock()
	if next := r.next[at.partition]; at.offset < next {
		h.reportLocked(OffsetWentBack, "%s read %v@%d after offset %d", r.name, at.partition, at.offset, next-1)
	}
	r.next[at.partition] = at.offset + 1
	r.seen[w] = true
}

// checkReached returns an error unless all readers have passed the given position.
func (h *history) checkReached(at position) error {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, r := range h.readers {
		if next := r.next[at.partition]; next <= at.offset {
			return fmt.Errorf("%s is at %v@%d and has not read offset %d", r.name, at.partition, next, at.offset)
		}
	}
	return nil
}

// expectStableEnd must be called before a request for the last stable offset of p. The result checks the response.
func (h *history) expectStableEnd(p partition) func(end int64) {
	h.mu.Lock()
	defer h.mu.Unlock()
	floor := h.stableEnds[p]
	return func(end int64) {
		h.mu.Lock()
		defer h.mu.Unlock()
		if end < floor {
			h.reportLocked(OffsetWentBack, "the last stable offset of %v is %d after %d", p, end, floor)
		}
		h.stableEnds[p] = max(h.stableEnds[p], end)
	}
}

// expectGroupOffset must be called before a request for a group's offset. The result checks the response. Only a stable
// offset has to include all transactions that are known to have committed.
func (h *history) expectGroupOffset(group string, isStable bool) func(offset int64) {
	h.mu.Lock()
	defer h.mu.Unlock()
	floor, hasFloor := h.groupOffsets[group]
	return func(offset int64) {
		h.mu.Lock()
		defer h.mu.Unlock()
		if isStable && hasFloor && offset < floor {
			h.reportLocked(OffsetWentBack, "group %s has offset %d after %v", group, offset, h.transactions[floor])
		}
		if offset == noOffset {
			return
		}
		if uint64(offset) >= uint64(len(h.transactions)) || h.transactions[offset].group != group {
			h.reportLocked(ForeignRecord, "group %s has offset %d", group, offset)
			return
		}
		h.markSeen("OffsetFetch", h.transactions[offset], h.transactions[offset])
	}
}

// checkComplete runs the checks that need all readers to be at the end, and the work queue to be empty.
func (h *history) checkComplete() {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, r := range h.readers {
		transferred := map[*write]int{}
		for _, w := range h.writes {
			if r.seen[w] {
				transferred[w.source] += w.amount
				continue
			}
			if w.transaction.state == committed {
				h.reportLocked(LostWrite, "%s missed %v", r.name, w)
			}
			if w.transaction.seenBy != "" {
				h.reportLocked(Torn, "%s missed %v, of which %s saw a part", r.name, w, w.transaction.seenBy)
			}
		}
		// Comparing each record is stricter than comparing the totals, in which two errors could cancel out.
		for _, w := range h.writes {
			want := 0
			if r.seen[w] && w.partition.stream == Source {
				want = w.amount
			}
			if transferred[w] != want {
				h.reportLocked(WrongTotal, "%s saw a transfer of %d instead of %d from %v", r.name, transferred[w], want, w)
			}
		}
	}
}
