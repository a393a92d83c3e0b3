package wal

import (
	"fmt"
	"io"
	"sync"
	"sync/atomic"
	"time"

	"felix/wal/record"
)

// A Lane is a write-ahead log with a single group commit, shared by many shards.
//
// A lane is owned by one core's event loop, which calls all methods without a suffix. Methods that
// end in OffCore may be called from any goroutine. The lane itself runs three goroutines: the
// writer, the segment manager, and a goroutine that syncs the END file.
type Lane struct {
	opts Options
	dir  string
	fs   FS
	lock io.Closer

	// Fields that belong to the owner.
	tails      map[uint64]*shardTail
	open       *openGroup   // group that collects appends; nil until the next append
	freeGroups []*openGroup // empty group buffers
	inFlight   int          // groups sent to the writer and not yet drained
	closed     bool

	// Fields that belong to the owner of a replicated lane.
	proposed              []*openGroup // full or sealed groups awaiting Complete, oldest first
	sealedCount           int          // number of leading groups in proposed that Seal has returned
	storedCount           int          // see TakeStoredCount
	quorumLowOnDisk       bool         // see SetQuorumLowOnDisk
	neededForQuorum       bool         // see SetNeededForQuorum
	compactionPausedUntil atomic.Int64 // Unix nanoseconds; see PauseCompactionOffCore

	replicated   atomic.Bool   // the lane is a Raft replica
	settledIndex atomic.Uint64 // see Settled

	// work carries groups from the owner to the writer goroutine, and done carries them back. Each
	// channel can hold all groups, so sends never block.
	work chan *openGroup
	done chan *openGroup

	// Disk space accounting, in bytes. A goroutine that wants to write first adds to reservedBytes
	// and then checks the capacity, so two goroutines can never rely on the same bytes. Invariant:
	// after an append is accepted, reservedBytes <= activeCapacity or reservedBytes <=
	// nextCapacity.
	reservedBytes   atomic.Int64
	activeCapacity  atomic.Int64
	nextCapacity    atomic.Int64
	wantedCapacity  atomic.Int64 // cost of a waiting batch that needs a larger next segment
	diskFull        atomic.Bool
	minRejectedCost atomic.Int64 // smallest cost for which no segment could be allocated, or 0

	idx     *index
	w       writer
	manager segmentManager
	endFile durableEndFile
	stats   laneStats
	cache   indexCache
	failed  atomic.Pointer[error]
	poller  atomic.Pointer[poller] // set by the writer if its backend is a poller

	stop       chan struct{}
	goroutines sync.WaitGroup
}

// A shardTail is the owner's view of a shard's end. It includes appends that have not been written
// yet.
type shardTail struct {
	end        record.Offset
	lastTime   int64
	endUnknown bool // corruption hides the true end, so appends are rejected
}

// Open recovers the lane in dir, creating the directory if necessary, and starts the lane's
// goroutines. It blocks until recovery is complete. A failed Open does not destroy any data that a
// later Open could recover.
func Open(dir string, opts Options) (*Lane, *Recovered, error) {
	opts, err := opts.withDefaults()
	if err != nil {
		return nil, nil, err
	}
	if err := opts.FS.MkdirAll(dir); err != nil {
		return nil, nil, fmt.Errorf("wal: create directory %s: %w", dir, err)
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

// Append copies b into the open commit group and returns the shard's new end. It does not block.
// mode selects when the batch completes, and token is passed to the CompletionSink at that time.
//
// b.Kind must be KindRecords or KindSnapshotSlot. For records, b.Base must equal the shard's end;
// for a snapshot slot, it may be any offset up to the end. Append panics on an invalid batch.
//
// Append returns ErrBusy (retry after Options.Notify), ErrDiskFull, ErrTooLarge, ErrPoisoned,
// ErrClosed, or a *CorruptionError if the shard's end is unknown. A rejected append has no effect.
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

// AppendPair atomically appends two batches for different shards. Both are placed in the same
// commit group, so a torn write loses both or neither. If either batch is rejected, neither is
// appended. In other respects it behaves like two calls of Append.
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

// Reserve reserves disk space for a later Append, which then cannot fail for lack of space. The
// caller passes the total in Batch.ReservedBytes, or returns it with Unreserve. A batch needs
// BatchCost bytes in addition to its records.
//
// freesSpace indicates that the batch will eventually free more space than it uses. Such batches
// are accepted even while the disk is full. The errors are the same as for Append.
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

// checkUsable returns an error if the lane is closed or poisoned.
func (l *Lane) checkUsable() error {
	if l.closed {
		return ErrClosed
	}
	return l.Err()
}

// Unreserve releases disk space that was reserved with Reserve or ReserveEntry and will not be
// used.
func (l *Lane) Unreserve(bytes int64) { l.reservedBytes.Add(-bytes) }

// validateBatch checks that b can be appended, and returns its shard's tail and its encoded size.
// It panics if the caller built an invalid batch.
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
			Reason: "the shard's last offset is unknown because of corruption in the log"}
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

// addToGroup copies b into the open group and advances the shard's tail. prepareGroup must have
// succeeded.
func (l *Lane) addToGroup(t *shardTail, b *Batch, mode Mode, token uint64) {
	b.Time = max(b.Time, t.lastTime)
	l.open.add(b, mode, token)
	if b.Kind.hasOffsets() {
		t.end = b.End()
		t.lastTime = b.Time
	}
}

// SetStart trims the shard so that start is its first retained offset. Earlier records become
// unreadable as soon as the change is written, and their disk space is reclaimed later. If start is
// beyond the shard's end, the end moves too, which lets a corrupt or replaced shard resume. A start
// at or below the current start has no effect.
func (l *Lane) SetStart(shard uint64, start record.Offset, mode Mode, token uint64) error {
	t := l.ensureTail(shard)
	if err := l.appendControl(kindSetStart, shard, start, mode, token); err != nil {
		return err
	}
	if start > t.end {
		t.end = start
		t.endUnknown = false
	}
	return nil
}

// Truncate discards the shard's records at and after end, so that the next append starts at end. It
// panics if end is beyond the shard's current end.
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

// appendControl appends a control batch, which may use the segment's control reserve.
func (l *Lane) appendControl(kind Kind, shard uint64, base record.Offset, mode Mode, token uint64) error {
	b := Batch{Kind: kind, Shard: shard, Base: base, Time: l.opts.Now().UnixMicro()}
	if err := l.prepareGroup(1, b.encodedSize(), 0, priorityControl); err != nil {
		return err
	}
	l.open.add(&b, mode, token)
	return nil
}

// ensureTail returns the tail of shard, creating it if necessary.
func (l *Lane) ensureTail(shard uint64) *shardTail {
	t := l.tails[shard]
	if t == nil {
		t = &shardTail{}
		l.tails[shard] = t
	}
	return t
}

// End returns the offset after the shard's last appended record, which may not be durable yet. It
// returns false if the shard is unknown.
func (l *Lane) End(shard uint64) (record.Offset, bool) {
	t := l.tails[shard]
	if t == nil {
		return 0, false
	}
	return t.end, true
}

// prepareGroup ensures that the open group can hold n more batches totaling size bytes, and
// reserves disk space for them. reserved is the space that the caller has already reserved.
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

// A spacePriority determines which writes are still accepted when disk space runs low.
type spacePriority uint8

const (
	// priorityRecords is for ordinary appends. They are rejected once no next segment can be
	// created. That is detected right after a roll, so most of the active segment remains for the
	// higher priorities.
	priorityRecords spacePriority = 0
	// priorityMaintenance is for snapshot slots and for batches that free space.
	priorityMaintenance spacePriority = 1
	// priorityControl is for SetStart, Truncate and Delete, which may also use the control reserve.
	priorityControl spacePriority = 2
)

func priorityOf(b *Batch) spacePriority {
	if b.Kind == KindSnapshotSlot {
		return priorityMaintenance
	}
	return priorityRecords
}

// reserveSpace reserves cost bytes in the active or the next segment, or returns ErrBusy or
// ErrDiskFull. A negative cost releases space.
func (l *Lane) reserveSpace(cost int64, priority spacePriority) error {
	if l.quorumLowOnDisk && priority == priorityRecords && cost > 0 {
		return ErrDiskFull
	}
	total := l.reservedBytes.Add(cost)
	extra := int64(0)
	if priority == priorityControl {
		extra = l.controlReserve()
	}
	// If there is no next segment, its control reserve does not exist either.
	next, full := l.nextCapacity.Load(), l.diskFull.Load()
	mayUseActive := priority != priorityRecords || !full
	if cost <= 0 || mayUseActive && total <= l.activeCapacity.Load()+extra || next > 0 && total <= next+extra {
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

// controlReserve returns the number of bytes at the end of each segment that only control batches
// may use.
func (l *Lane) controlReserve() int64 { return min(64<<10, l.opts.SegmentBytes/16) }

// Commit sends the open group to the writer goroutine if no other group is in flight. Otherwise the
// group keeps collecting appends, and the owner must call Commit again after Drain. Commit does not
// block. It does nothing on a replicated lane, whose groups are proposed with Seal.
func (l *Lane) Commit() {
	if l.open == nil || len(l.open.dir) == 0 || l.inFlight > 0 || l.replicated.Load() {
		return
	}
	l.submitOpenGroup()
}

// submitOpenGroup closes the open group. A standalone lane sends it to the writer goroutine, and a
// replica queues it for Seal.
func (l *Lane) submitOpenGroup() {
	if l.replicated.Load() {
		l.proposed = append(l.proposed, l.open)
	} else {
		l.inFlight++
		l.work <- l.open
	}
	l.open = nil
}

// A CompletionSink receives the result of each appended batch. If err is nil, all offsets of the
// shard below upTo are as durable as the batch's Mode requires. Otherwise the outcome of the batch
// is unknown until the next recovery.
type CompletionSink interface {
	OnDurable(shard uint64, upTo record.Offset, token uint64, err error)
}

// Drain delivers the completions since the previous call to s, in append order, and returns their
// number. It does not block.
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

// completeGroup delivers the completions of g to s and makes g's buffer available for reuse.
func (l *Lane) completeGroup(g *openGroup, s CompletionSink) {
	for i := range g.dir {
		s.OnDurable(g.dir[i].shard, g.endOffsets[i], g.tokens[i], g.err)
	}
	g.reset(l.opts.MaxGroupBytes)
	l.freeGroups = append(l.freeGroups, g)
}

// Err returns the error that poisoned the lane, or nil if the lane is healthy. Any goroutine may
// call it.
func (l *Lane) Err() error {
	if p := l.failed.Load(); p != nil {
		return *p
	}
	return nil
}

// poison permanently stops the lane after a disk error, and returns the first such error. After a
// failed sync, Linux may mark dirty pages as clean, so a retry would succeed without writing them.
// Only the data that recovery reads from disk can be trusted.
func (l *Lane) poison(err error) error {
	err = fmt.Errorf("%w: %w", ErrPoisoned, err)
	if l.failed.CompareAndSwap(nil, &err) {
		l.idx.revertToSynced()
		l.opts.Log(fmt.Sprintf("lane %d: %v", l.opts.Lane, err))
	}
	return *l.failed.Load()
}

// Close writes and syncs the remaining appends, writes a mark, stops the goroutines and closes the
// files. The owner calls it, and it blocks on disk I/O. Drain can deliver the final completions
// afterwards. Close returns the error that poisoned the lane, if any.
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
	if l.replicated.Load() { // a replica can be removed while readers are still active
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
