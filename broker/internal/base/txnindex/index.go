package txnindex

import (
	"cmp"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"
	"unsafe"

	"felix/broker/internal/base/txn"
	"felix/core/intrusive"
	"felix/wal"
	"felix/wal/record"
)

// A member is a transaction that is joined, open or ending.
type member struct {
	txn.Transaction               // the key is zero if the first batch was lost
	first           record.Offset // noOffset before the first batch
	records         runList       // the offsets of the committed batches
	since           time.Duration // the loop time at which this leader learned of the transaction, or 0
	ending          *Ending       // set while the marker is not committed; written under Index.mu
	link            intrusive.Link[member]
}

// mapEntryBytes covers an entry of a map with its unused capacity.
const mapEntryBytes = 64

func (m *member) memoryBytes() int {
	return int(unsafe.Sizeof(*m)) + mapEntryBytes + len(m.Key.Tenant) + len(m.Key.Namespace) + len(m.Key.Name) +
		cap(m.records)*int(unsafe.Sizeof(run{}))
}

// An Ending lets any goroutine wait for a marker that the leader has appended.
type Ending struct {
	// Done is closed when the marker is committed, or when this broker stops serving the shard.
	Done chan struct{}
	// IsCommitted may be read once Done is closed.
	IsCommitted bool
}

// A write is a transactional batch or a marker with the offsets [from, to).
type write struct {
	producerID uint64
	from, to   record.Offset
	decision   txn.Decision
}

// isGap reports whether w is the marker of txn.MarkGap.
func (w write) isGap() bool { return w.producerID == 0 && w.decision == txn.Commit }

// An Index holds the transactions of a shard. Only View and JoinedOffCore may be called off the shard's loop.
type Index struct {
	name string // of the shard
	view atomic.Pointer[View]

	mu          sync.Mutex         // held by JoinedOffCore, and by the loop while it changes members
	members     map[uint64]*member // by producer ID
	memberBytes int
	open        intrusive.List[member] // the members that have a batch, by their first offset
	guards      map[uint64]guard       // by producer ID
	standing    uint64                 // the token of the standing guard, or 0
	uncommitted []write                // limited by the lane's buffers
	pendingGap  *write                 // the oldest gap among uncommitted, or nil

	start, end  record.Offset // see View
	aborted     []abortedEntry
	prunedCount int // the entries that precede aborted in its array
	hidden      runList

	lostEnd record.Offset // err applies until start reaches this offset
	err     error
}

// New returns an empty index for the shard with the given name.
func New(shardName string) *Index {
	x := &Index{name: shardName}
	x.publish()
	return x
}

// View returns the current view.
func (x *Index) View() *View { return x.view.Load() }

func (x *Index) publish() {
	v := &View{start: x.start, firstOpen: noOffset, end: x.end, aborted: x.aborted, hidden: x.hidden, err: x.err}
	if m := x.open.Front(); m != nil {
		v.firstOpen = max(m.first, x.start) // a restored backup may start inside an open transaction
	}
	if x.pendingGap != nil {
		v.firstOpen = min(v.firstOpen, x.pendingGap.from) // its offsets must not count as records meanwhile
	}
	x.view.Store(v)
}

// MemoryBytes returns the allocated memory.
func (x *Index) MemoryBytes() int64 {
	return int64(int(unsafe.Sizeof(*x)+unsafe.Sizeof(View{})) + len(x.name) + x.memberBytes +
		len(x.guards)*mapEntryBytes +
		cap(x.uncommitted)*int(unsafe.Sizeof(write{})) +
		(x.prunedCount+cap(x.aborted))*int(unsafe.Sizeof(abortedEntry{})) +
		cap(x.hidden)*int(unsafe.Sizeof(run{})))
}

func (x *Index) insert(m *member) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.members == nil {
		x.members = make(map[uint64]*member)
	}
	x.members[m.ID.Producer.ID] = m
	x.memberBytes += m.memoryBytes()
	if m.first != noOffset {
		x.open.PushBack(m, &m.link)
	}
}

func (x *Index) remove(m *member) {
	x.mu.Lock()
	defer x.mu.Unlock()
	delete(x.members, m.ID.Producer.ID)
	if len(x.members) == 0 {
		x.members = nil // a Go map never shrinks
	}
	x.memberBytes -= m.memoryBytes()
	if m.first != noOffset {
		x.open.Remove(&m.link)
	}
}

func (x *Index) setEnding(m *member, e *Ending) {
	x.mu.Lock()
	defer x.mu.Unlock()
	m.ending = e
}

// Accepts reports whether the leader may append a batch of the transaction.
func (x *Index) Accepts(id txn.ID) bool {
	m := x.members[id.Producer.ID]
	return m != nil && m.ID == id && m.ending == nil && x.err == nil
}

// SequenceIDBit is set in the producer ID under which a shard tracks the sequence numbers of transactional batches. A
// Kafka client needs no permission for the producer ID of a plain batch, but cannot set this bit.
const SequenceIDBit = 1 << 63

// IsOpen reports whether the producer has a transaction with a batch and without a committed marker. It ignores
// SequenceIDBit.
func (x *Index) IsOpen(producerID uint64) bool {
	m := x.members[producerID&^SequenceIDBit]
	return m != nil && m.first != noOffset
}

// Mark makes b a batch of a transaction that the index accepts, or its marker unless d is txn.Undecided.
func (x *Index) Mark(b *wal.Batch, id txn.ID, d txn.Decision) {
	info := txn.BatchInfo{ID: id, Decision: d}
	if m := x.members[id.Producer.ID]; m.first == noOffset {
		info.EncodedKey = m.Key.AppendTo(make([]byte, 0, 128)) // most keys fit on the stack
	}
	info.Mark(b)
}

// Add records that the leader has appended b. The arguments are those of Mark. The result is nil except for a marker.
func (x *Index) Add(b *wal.Batch, id txn.ID, d txn.Decision) *Ending {
	m := x.members[id.Producer.ID]
	x.uncommitted = append(x.uncommitted, write{id.Producer.ID, b.Base, b.End(), d})
	if d != txn.Undecided {
		x.setEnding(m, &Ending{Done: make(chan struct{})})
	}
	if m.first == noOffset {
		m.first = b.Base
		x.open.PushBack(m, &m.link)
		x.publish()
	}
	return m.ending
}

// AddGap records that the leader has appended b, which txn.MarkGap has marked.
func (x *Index) AddGap(b *wal.Batch) {
	w := write{from: b.Base, to: b.End(), decision: txn.Commit}
	x.uncommitted = append(x.uncommitted, w)
	x.pendingGap = cmp.Or(x.pendingGap, &w)
	x.publish()
}

// IsEmptyFrom reports whether a gap or other hidden offsets begin exactly at from, and no record follows up to end.
func (x *Index) IsEmptyFrom(from, end record.Offset) bool {
	if gap := x.pendingGap; gap != nil && gap.to == end {
		if from == gap.from {
			return true
		}
		end = gap.from
	}
	i := x.hidden.search(from)
	return i < len(x.hidden) && x.hidden[i].from == from && x.View().SkipHidden(from) >= end
}

// Commit applies the added batches below the high watermark, and reports whether there were any.
func (x *Index) Commit(committed record.Offset) bool {
	n := 0
	for ; n < len(x.uncommitted) && x.uncommitted[n].to <= committed; n++ {
		x.apply(x.uncommitted[n])
	}
	x.uncommitted = slices.Delete(x.uncommitted, 0, n)
	return n > 0
}

// apply applies a committed write. Only a marker may lack its member: that of a gap, or one whose records
// were trimmed before a replay.
func (x *Index) apply(w write) {
	x.end = w.to
	m := x.members[w.producerID]
	if w.decision == txn.Undecided {
		x.memberBytes -= m.memoryBytes()
		m.records = m.records.extend(w.from, w.to, uint64(w.to-w.from)).limit()
		x.memberBytes += m.memoryBytes()
		return
	}
	if w.isGap() {
		x.pendingGap = nil
	}
	if m != nil {
		if w.decision == txn.Abort {
			x.aborted = append(x.aborted, abortedEntry{Aborted{w.producerID, m.first, w.from}, x.open.Front().first})
			x.hidden = x.hidden.union(m.records)
		}
		x.remove(m)
	}
	x.hidden = x.hidden.push(w.from, w.to, uint64(w.to-w.from)).limit()
	x.publish()
	if m != nil && m.ending != nil {
		m.ending.IsCommitted = true
		close(m.ending.Done)
	}
}

// Apply applies a committed batch, or a piece of one, on a follower or in a replay. It ignores repeated batches.
func (x *Index) Apply(b *wal.Batch) {
	if !b.IsTransactional || b.End() <= x.end {
		return
	}
	info, err := txn.InfoOf(b)
	if err != nil {
		x.Lose(b.End(), err)
		return
	}
	producerID := info.ID.Producer.ID
	if m := x.members[producerID]; m != nil && m.ID != info.ID {
		x.Lose(b.Base, fmt.Errorf("the transaction that begins at offset %d has no marker", m.first))
	}
	if x.members[producerID] == nil && !b.IsMarker {
		d := record.NewDecoder(info.EncodedKey)
		x.insert(&member{Transaction: txn.Transaction{Key: txn.DecodeKey(&d), ID: info.ID}, first: b.Base})
		x.publish()
	}
	x.apply(write{producerID, max(b.Base, x.end), b.End(), info.Decision})
}

// RollBack discards the guards, the joins, and the batches from the offset committed on.
func (x *Index) RollBack(committed record.Offset) {
	x.Commit(committed)
	x.Abandon()
	for _, m := range x.members {
		m.since = 0
		if len(m.records) == 0 {
			x.remove(m)
		}
	}
	x.publish()
}

// Abandon releases the goroutines that wait for markers, before the index is discarded. It does not change the view.
func (x *Index) Abandon() {
	x.uncommitted, x.pendingGap = nil, nil
	x.guards = nil
	x.standing = 0
	for _, m := range x.members {
		if m.ending != nil {
			close(m.ending.Done)
			x.setEnding(m, nil)
		}
	}
}

// Lose reports that a replay continues at end, and may have missed markers. The index continues as if the log began
// there, and is unreadable until Prune confirms that.
func (x *Index) Lose(end record.Offset, cause error) {
	for _, m := range x.members {
		x.remove(m)
	}
	if end > x.start {
		x.lostEnd = max(x.lostEnd, end)
		// The cause is not wrapped, because readers skip the range of a wal.CorruptionError.
		x.err = fmt.Errorf("%s: %w: %v; restore a backup, or delete the records below offset %d with `felix stream trim`",
			x.name, ErrUnreadable, cause, x.lostEnd)
	}
	x.publish()
}

// Prune forgets the aborted transactions below the start of the live log. The trim must be committed.
func (x *Index) Prune(start record.Offset) {
	if start <= x.start {
		return
	}
	x.start = start
	if start >= x.lostEnd {
		x.err = nil
	}
	kept := abortedFrom(x.aborted, start)
	x.prunedCount += len(x.aborted) - len(kept)
	x.aborted = kept
	if x.prunedCount > len(kept) {
		x.aborted = append([]abortedEntry(nil), kept...)
		x.prunedCount = 0
	}
	x.publish()
}

// ListOpen returns at most limit open transactions, oldest first, without their Participant. now is the loop's time.
// The age of a transaction that began under another leader counts from the first call that returns it.
func (x *Index) ListOpen(now time.Duration, limit int) (list []txn.Open) {
	for m := x.open.Front(); m != nil && len(list) < limit; m = m.link.Next() {
		if m.since == 0 {
			m.since = now
		}
		list = append(list, txn.Open{Transaction: m.Transaction, FirstOffset: m.first, Age: now - m.since})
	}
	return list
}
