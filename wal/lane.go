package wal

import (
	"fmt"
	"io"
	"sync"
	"sync/atomic"
	"time"

	"felix/wal/record"
)

// A Lane is one write-ahead log with one group commit, shared by the shards that its owner appends for.
//
// Four goroutines touch it. The owner (one core's loop) calls the methods without a suffix. The lane's goroutine
// writes groups and is the only one that changes the index. The keeper makes, zeroes and recycles segments. The
// fourth syncs the END file. Methods ending in OffCore may be called from anywhere.
type Lane struct {
	opts Options
	dir  string
	fs   FS
	lock io.Closer

	// Owner.
	tails      map[uint64]*shardTail
	open       *openGroup   // nil when every buffer is at the lane's goroutine
	freeGroups []*openGroup // emptied buffers
	inFlight   int          // groups handed over and not drained
	closed     bool

	// Owner, of a lane that is one copy of several.
	proposed              []*openGroup // take no more, and are not completed; oldest first
	sealedCount           int          // of these, consensus has the first so many
	storedCount           int          // see Stored
	quorumLowOnDisk       bool         // see Crowd
	neededForQuorum       bool         // see Need
	compactionPausedUntil atomic.Int64 // see PauseCompactionOffCore; until when, in Unix nanoseconds

	replicated   atomic.Bool   // it is such a lane
	settledIndex atomic.Uint64 // see Settled

	// Between the owner and the lane's goroutine. Both channels hold every group there is, so sends never block.
	work chan *openGroup
	done chan *openGroup

	// Room. Whoever wants to write adds to promised first and then looks, so that two can never count on the same
	// bytes. Invariant: promised <= activeCapacity or promised <= nextCapacity when an append has been accepted.
	reservedBytes   atomic.Int64
	activeCapacity  atomic.Int64
	nextCapacity    atomic.Int64
	wantedCapacity  atomic.Int64 // room a batch needs that no segment of ordinary size has
	diskFull        atomic.Bool
	minRejectedCost atomic.Int64 // cost of the smallest batch for which allocating a segment failed; 0 for none

	idx     *index
	w       writer
	manager segmentManager
	endFile durableEndFile
	stats   laneStats
	cache   indexCache
	failed  atomic.Pointer[error]
	poller  atomic.Pointer[poller] // set by the lane's goroutine where its backend has one

	stop       chan struct{}
	goroutines sync.WaitGroup
}

// shardTail is the owner's view of a shard.
type shardTail struct {
	end        record.Offset
	lastTime   int64
	endUnknown bool // its true end is not known; appends are refused
}

// Open recovers the lane in dir, making the directory if needed, and starts its goroutines. It blocks for as long as
// recovery reads and syncs. On an error nothing has been changed that a later Open would miss.
func Open(dir string, opts Options) (*Lane, *Recovered, error) {
	opts, err := opts.withDefaults()
	if err != nil {
		return nil, nil, err
	}
	if err := opts.FS.MkdirAll(dir); err != nil {
		return nil, nil, fmt.Errorf("wal: make directory %s: %w", dir, err)
	}
	lock, err := opts.FS.Lock(dir + "/" + lockName)
	if err != nil {
		return nil, nil, err
	}
	l := &Lane{opts: opts, dir: dir, fs: opts.FS, lock: lock, tails: map[uint64]*shardTail{}, stop: make(chan struct{}),
		work: make(chan *openGroup, maxQueuedWrites), done: make(chan *openGroup, maxQueuedWrites)}
	l.endFile.dirty = make(chan struct{}, 1)
	l.endFile.resolved = make(chan struct{}, 1)
	for range opts.GroupBuffers {
		l.freeGroups = append(l.freeGroups, &openGroup{})
	}
	rec, err := l.recover()
	if err != nil {
		l.closeFiles()
		lock.Close()
		return nil, nil, err
	}
	for i := range rec.Shards {
		s := &rec.Shards[i]
		l.tails[s.Shard] = &shardTail{end: s.End, lastTime: s.LastTimeMicros}
	}
	for _, id := range rec.UnknownEndShards {
		if t := l.tails[id]; t != nil {
			t.endUnknown = true
		}
	}
	l.goroutines.Add(3)
	go l.writeLoop()
	go l.managerLoop()
	go l.syncEndLoop()
	return l, rec, nil
}

// Append copies b into the open group and returns the shard's end after it. It never waits for the disk. mode says
// what the batch waits for, token comes back with its completion. b.Base must be the shard's end (for a register, any
// offset up to it), b.Kind one that the owner writes; anything else is a bug in the caller and panics.
//
// Errors: ErrBusy (try again after Notify), ErrDiskFull, ErrTooLarge, ErrPoisoned, ErrClosed, or a *CorruptionError for a
// shard whose end is not known. A refused append changes nothing.
func (l *Lane) Append(b *Batch, mode Mode, token uint64) (record.Offset, error) {
	t, size, err := l.validateBatch(b)
	if err == nil {
		err = l.prepareGroup(1, size, b.ReservedBytes, priorityOf(b))
	}
	if err != nil {
		return 0, err
	}
	l.addToGroup(t, b, mode, token)
	return t.end, nil
}

// AppendPair appends two batches, of two shards, to one group: recovery finds both or, where the end was torn, neither.
// It changes nothing when it refuses one of them. Otherwise it is Append for the first and then for the second.
func (l *Lane) AppendPair(first, second *Batch, mode Mode, firstToken, secondToken uint64) error {
	t, size, err := l.validateBatch(first)
	if err != nil {
		return err
	}
	u, more, err := l.validateBatch(second)
	if err == nil {
		err = l.prepareGroup(2, size+more, first.ReservedBytes+second.ReservedBytes, priorityRecords)
	}
	if err != nil {
		return err
	}
	l.addToGroup(t, first, mode, firstToken)
	l.addToGroup(u, second, mode, secondToken)
	return nil
}

// Reserve promises room for bytes of a batch, which Append gets later with the sum in Batch.ReservedBytes: it is not refused
// for want of room then. A batch takes BatchCost besides its records. frees says that the batch lets go of more than it
// takes, now or later: such batches go on while the disk is full. The errors are those of Append. Unreserve gives back
// what no batch needs.
func (l *Lane) Reserve(bytes int, freesSpace bool) error {
	if err := l.checkUsable(); err != nil {
		return err
	}
	if bytes > l.opts.MaxBatchBytes {
		return fmt.Errorf("%w: %d bytes, the limit is %d", ErrTooLarge, bytes, l.opts.MaxBatchBytes)
	}
	priority := priorityRecords
	if freesSpace {
		priority = priorityMaintenance
	}
	return l.reserveSpace(int64(bytes), priority)
}

// checkUsable says why the lane takes nothing any more.
func (l *Lane) checkUsable() error {
	if l.closed {
		return ErrClosed
	}
	return l.Err()
}

// Unreserve gives back what Reserve promised.
func (l *Lane) Unreserve(bytes int64) { l.reservedBytes.Add(-bytes) }

// validateBatch returns the shard of a batch that may be appended, and the bytes that it takes encoded.
func (l *Lane) validateBatch(b *Batch) (*shardTail, int, error) {
	if b.Kind != KindRecords && b.Kind != KindSnapshotSlot {
		panic(fmt.Sprintf("BUG: wal: append of kind %d", b.Kind))
	}
	if b.Kind.hasOffsets() != (b.Count > 0) {
		panic(fmt.Sprintf("BUG: wal: append of kind %d with %d records", b.Kind, b.Count))
	}
	t := l.ensureTail(b.Shard)
	if t.endUnknown && b.Kind.hasOffsets() {
		return nil, 0, &CorruptionError{Shard: b.Shard, From: t.end, To: t.end,
			Reason: "the log's end is not known after damage that named no shard"}
	}
	if b.Kind.hasOffsets() && b.Base != t.end {
		panic(fmt.Sprintf("BUG: wal: append to shard %d at %d, its end is %d", b.Shard, b.Base, t.end))
	}
	if len(b.Extensions) > 1<<16-1 || !validExtensions(b.Extensions) {
		panic(fmt.Sprintf("BUG: wal: append to shard %d with malformed extensions of %d bytes",
			b.Shard, len(b.Extensions)))
	}
	size := b.encodedSize()
	if size > l.opts.MaxBatchBytes {
		return nil, 0, fmt.Errorf("%w: %d bytes to shard %d, the limit is %d", ErrTooLarge, size, b.Shard,
			l.opts.MaxBatchBytes)
	}
	return t, size, nil
}

// addToGroup copies b into the open group, which has room.
func (l *Lane) addToGroup(t *shardTail, b *Batch, mode Mode, token uint64) {
	b.Time = max(b.Time, t.lastTime)
	l.open.add(b, mode, token)
	if b.Kind.hasOffsets() {
		t.end = b.End()
		t.lastTime = b.Time
	}
}

// SetStart moves the shard's first kept offset up to start; records below are gone for readers as soon as the record
// is written, and their bytes follow. A start beyond the end moves the end too, which is how a damaged or replaced
// shard goes on. A start at or below the present one changes nothing.
func (l *Lane) SetStart(shard uint64, start record.Offset, mode Mode, token uint64) error {
	t := l.ensureTail(shard)
	if err := l.appendControl(kindSetStart, shard, start, mode, token); err != nil {
		return err
	}
	if start > t.end {
		t.end, t.endUnknown = start, false
	}
	return nil
}

// Truncate forgets the shard's records from end on, so that the next append goes there.
func (l *Lane) Truncate(shard uint64, end record.Offset, mode Mode, token uint64) error {
	t := l.ensureTail(shard)
	if end > t.end {
		panic(fmt.Sprintf("BUG: wal: truncate shard %d to %d, its end is %d", shard, end, t.end))
	}
	if err := l.appendControl(kindTruncate, shard, end, mode, token); err != nil {
		return err
	}
	t.end = end
	return nil
}

// Delete removes the shard. Its id must not be used again.
func (l *Lane) Delete(shard uint64, mode Mode, token uint64) error {
	if err := l.appendControl(kindDelete, shard, 0, mode, token); err != nil {
		return err
	}
	delete(l.tails, shard)
	return nil
}

func (l *Lane) appendControl(kind Kind, shard uint64, base record.Offset, mode Mode, token uint64) error {
	b := Batch{Kind: kind, Shard: shard, Base: base, Time: l.opts.Now().UnixMicro()}
	if err := l.prepareGroup(1, b.encodedSize(), 0, priorityControl); err != nil {
		return err
	}
	l.open.add(&b, mode, token)
	return nil
}

func (l *Lane) ensureTail(shard uint64) *shardTail {
	t := l.tails[shard]
	if t == nil {
		t = &shardTail{}
		l.tails[shard] = t
	}
	return t
}

// End returns the offset after the shard's last append, and false for a shard that the lane does not know.
func (l *Lane) End(shard uint64) (record.Offset, bool) {
	t := l.tails[shard]
	if t == nil {
		return 0, false
	}
	return t.end, true
}

// prepareGroup has an open group that takes n batches of size bytes in all, and promises what they cost. reserved is
// promised already.
func (l *Lane) prepareGroup(n, size int, reserved int64, priority spacePriority) error {
	if err := l.checkUsable(); err != nil {
		return err
	}
	if g := l.open; g != nil && len(g.dir) > 0 &&
		(len(g.body)+size > l.opts.MaxGroupBytes || len(g.dir)+n > maxGroupEntries) {
		l.submitOpenGroup()
	}
	if l.open == nil {
		if len(l.freeGroups) == 0 {
			return ErrBusy
		}
		l.open = l.freeGroups[len(l.freeGroups)-1]
		l.freeGroups = l.freeGroups[:len(l.freeGroups)-1]
	}
	cost := int64(size) + int64(n)*batchOverhead
	if len(l.open.dir) == 0 {
		cost += groupOverhead
	}
	if err := l.reserveSpace(cost-reserved, priority); err != nil {
		return err
	}
	l.open.cost += cost
	return nil
}

// A spacePriority says how far a batch may go when there is little room.
type spacePriority uint8

const (
	// priorityRecords ends when no next segment can be made. That is found out as soon as the lane has gone on in the last
	// one, nearly all of which is then left for the others.
	priorityRecords     spacePriority = iota
	priorityMaintenance               // registers and batches that free room
	priorityControl                   // starts, truncations and deletions have the end of each segment besides
)

func priorityOf(b *Batch) spacePriority {
	if b.Kind == KindSnapshotSlot {
		return priorityMaintenance
	}
	return priorityRecords
}

// reserveSpace reserves cost bytes of log, or says why not. A cost below 0 gives back.
func (l *Lane) reserveSpace(cost int64, priority spacePriority) error {
	if l.quorumLowOnDisk && priority == priorityRecords && cost > 0 {
		return ErrDiskFull
	}
	total := l.reservedBytes.Add(cost)
	extra := int64(0)
	if priority == priorityControl {
		extra = l.controlReserve()
	}
	// A next segment that is not there has no reserve either.
	next, full := l.nextCapacity.Load(), l.diskFull.Load()
	if cost <= 0 || (priority != priorityRecords || !full) && total <= l.activeCapacity.Load()+extra || next > 0 && total <= next+extra {
		return nil
	}
	l.reservedBytes.Add(-cost)
	if minBytes := l.minRejectedCost.Load(); full || minBytes > 0 && cost >= minBytes {
		return ErrDiskFull
	}
	ordinary := l.opts.SegmentBytes - segmentDataStart - 2*blockSize - l.controlReserve()
	if next := l.nextCapacity.Load(); cost > next && (cost > ordinary || next > 0) {
		l.wantedCapacity.Store(cost)
		l.manager.wakeUp()
	}
	return ErrBusy
}

// controlReserve is the end of a segment that only control records may use.
func (l *Lane) controlReserve() int64 { return min(64<<10, l.opts.SegmentBytes/16) }

// Commit hands the open group to the lane's goroutine when nothing is there; otherwise what is appended meanwhile joins
// the group, and the owner commits again after Drain, when it has appended what the completions let in.
func (l *Lane) Commit() {
	if l.open == nil || len(l.open.dir) == 0 || l.inFlight > 0 || l.replicated.Load() {
		return
	}
	l.submitOpenGroup()
}

func (l *Lane) submitOpenGroup() {
	if l.replicated.Load() {
		l.proposed = append(l.proposed, l.open)
	} else {
		l.inFlight++
		l.work <- l.open
	}
	l.open = nil
}

// CompletionSink takes completions. Err is nil when the batch has reached what its mode promises: then every offset of the shard
// below endOffsets has. With an error the outcome of the batch is unknown until the next recovery.
type CompletionSink interface {
	OnDurable(shard uint64, upTo record.Offset, token uint64, err error)
}

// Drain gives s the completions since the last call, in append order, and returns how many there were. It does not
// block.
func (l *Lane) Drain(s CompletionSink) int {
	if p := l.poller.Load(); p != nil && l.inFlight > 0 && !l.closed {
		(*p).Poll()
	}
	n := 0
	for {
		select {
		case g := <-l.done:
			l.inFlight--
			if g.write == nil {
				n += len(g.dir)
				l.completeGroup(g, s)
			} else if g.err == nil {
				l.storedCount++
			}
			continue
		default:
		}
		return n
	}
}

// completeGroup gives s the completions of a group, whose buffer is free then.
func (l *Lane) completeGroup(g *openGroup, s CompletionSink) {
	for i := range g.dir {
		s.OnDurable(g.dir[i].shard, g.endOffsets[i], g.tokens[i], g.err)
	}
	g.reset(l.opts.MaxGroupBytes)
	l.freeGroups = append(l.freeGroups, g)
}

// Err returns the error that poisoned the lane, nil while it works. Any goroutine may call it.
func (l *Lane) Err() error {
	if p := l.failed.Load(); p != nil {
		return *p
	}
	return nil
}

// poison poisons the lane. After a failed sync Linux may mark dirty pages clean, so that a retry would succeed without
// writing them: the only state that can be trusted is what recovery reads back.
func (l *Lane) poison(err error) error {
	err = fmt.Errorf("%w: %w", ErrPoisoned, err)
	if l.failed.CompareAndSwap(nil, &err) {
		l.idx.revertToSynced()
		l.opts.Log(fmt.Sprintf("lane %d: %v", l.opts.Lane, err))
	}
	return *l.failed.Load()
}

// Close writes what was appended, proves it durable, stops the goroutines and closes the files. It blocks for the disk
// and is called on the owner's loop; Drain still gives the last completions. It returns the error that poisoned the
// lane, if any.
func (l *Lane) Close() error {
	if l.closed {
		return ErrClosed
	}
	if l.open != nil && len(l.open.dir) > 0 {
		l.submitOpenGroup()
	}
	l.closed = true
	close(l.work)
	close(l.stop)
	l.goroutines.Wait()
	if l.endFile.file != nil {
		l.syncDurableEnd(len(l.endFile.resolved) > 0)
	}
	if l.replicated.Load() { // a copy can go while the broker runs, and readers with it
		l.idx.mu.Lock()
		clear(l.idx.shards)
		l.idx.mu.Unlock()
	}
	l.closeFiles()
	if err := l.lock.Close(); err != nil && l.Err() == nil {
		return fmt.Errorf("wal: unlock %s: %w", l.dir, err)
	}
	return l.Err()
}

func (l *Lane) now() time.Time { return l.opts.Now() }
