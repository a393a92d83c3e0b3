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
// end in OffCore may be called from any goroutine. The lane itself runs six goroutines: the
// writer, the segment manager, the defragmenter, the scrubber, the remover, and a goroutine that syncs
// the END file.
type Lane struct {
	opts Options
	dir  string
	fs   FS
	lock io.Closer

	// Fields that belong to the owner.
	shardTails      map[uint64]*shardTail
	openGroup       *groupBuffer   // group that collects appends; nil until the next append
	freeGroups      []*groupBuffer // empty group buffers
	groupsInFlight  int            // groups submitted or stored, and not yet drained
	submittedGroups uint64         // groups that a standalone lane has submitted since it was opened
	hasBarrier      bool           // see Barrier
	closed          bool
	ownerWriter     *ownerWriter // nil unless OpenOwnerRing has succeeded

	// Fields that belong to the owner of a replicated lane.
	entryArena         entryArena
	uncommittedGroups  []*groupBuffer // closed groups awaiting CompleteProposal, oldest first
	proposedGroupCount int            // leading uncommittedGroups that TakeProposal has returned
	storedWriteCount   int            // see TakeStoredWriteCount
	quorumLowOnDisk    bool           // see SetQuorumLowOnDisk
	neededForQuorum    bool           // see SetNeededForQuorum
	isLearner          bool           // see SetLearner
	isCommitStalled    bool           // see SetCommitStalled

	replicated   atomic.Bool   // the lane is a Raft replica
	appliedIndex atomic.Uint64 // see PollApplied

	lastEntryMicros atomic.Int64 // time at which the last entry was written; see isIdle

	// toWriter carries groups from the owner to the writer goroutine, and fromWriter carries them
	// back. Each channel can hold all groups, so sends never block.
	toWriter   chan *groupBuffer
	fromWriter chan *groupBuffer

	// Disk space accounting, in bytes. A goroutine that wants to write first adds to reservedBytes
	// and then checks the free bytes, so two goroutines can never rely on the same space.
	// Invariant: after an append is accepted, reservedBytes is at most activeSegmentFreeBytes or at
	// most nextSegmentFreeBytes.
	reservedBytes          atomic.Int64
	activeSegmentFreeBytes atomic.Int64
	nextSegmentFreeBytes   atomic.Int64
	neededSegmentBytes     atomic.Int64 // space needed by a batch that waits for a larger segment
	diskFull               atomic.Bool
	minRejectedBytes       atomic.Int64                  // smallest size for which no segment could be allocated, or 0
	rejectedWrite          atomic.Pointer[rejectedWrite] // see requestHeadroom
	isHeadroomUsedUp       atomic.Bool                   // the last request for headroom has failed

	// checkpointEpoch is the newest segment that starts with a checkpoint. checkpointBytes is the space
	// that the next segment keeps for its checkpoint.
	checkpointEpoch atomic.Uint64
	checkpointBytes atomic.Int64

	// rebuildSlot limits the rebuilds of index files to one at a time; capacity 1.
	rebuildSlot chan struct{}

	defragmenter defragmenter
	scrubber     scrubber
	remover      remover
	reserve      spaceReserve
	pins         pinSet
	idx          *index
	writer       writer
	manager      segmentManager
	endFile      endFile
	stats        laneStats
	indexCache   indexCache
	failure      atomic.Pointer[error]
	poller       atomic.Pointer[completionPoller] // set if the writer's backend can be polled

	stop       chan struct{}
	goroutines sync.WaitGroup
}

// A shardTail is the position at which the next batch is appended to a shard. It includes appends
// that have not been written to disk yet.
type shardTail struct {
	end              record.Offset
	lastAppendMicros int64
	endUnknown       bool // corruption hides the true end, so appends are rejected
}

// withDiskAdvice adds a remedy to an I/O error of the device. It returns other errors unchanged.
func withDiskAdvice(err error) error {
	if !isBadSector(err) {
		return err
	}
	return fmt.Errorf("%w; check the disk and the kernel log, and restart the broker; if the error persists, "+
		"replace the disk, and then rejoin the cluster or, on a standalone broker, restore a backup", err)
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
	lock, err := opts.FS.Lock(dir + "/" + lockFileName)
	if err != nil {
		return nil, nil, err
	}
	l := &Lane{opts: opts, dir: dir, fs: opts.FS, lock: lock, shardTails: map[uint64]*shardTail{},
		stop:     make(chan struct{}),
		toWriter: make(chan *groupBuffer, maxQueuedWrites), fromWriter: make(chan *groupBuffer, maxQueuedWrites)}
	l.rebuildSlot = make(chan struct{}, 1)
	l.pins.creating = make(chan struct{}, 1)
	l.indexCache.limitBytes = opts.IndexCacheBytes
	l.initWorkers()
	for range opts.GroupBuffers {
		l.freeGroups = append(l.freeGroups, &groupBuffer{})
	}
	rec, err := l.recover()
	if err != nil {
		l.closeFiles()
		lock.Close()
		return nil, nil, withDiskAdvice(err)
	}
	for i := range rec.Shards {
		s := &rec.Shards[i]
		l.shardTails[s.Shard] = &shardTail{end: s.End, lastAppendMicros: s.LastTimeMicros}
	}
	for _, id := range rec.UnknownEndShards {
		if t := l.shardTails[id]; t != nil {
			t.endUnknown = true
		}
	}
	l.writer.mu.Lock() // writer.run unlocks it after it has opened the backend
	l.goroutines.Go(l.writer.run)
	l.goroutines.Go(l.manager.run)
	l.goroutines.Go(l.remover.run)
	l.goroutines.Go(l.endFile.run)
	l.goroutines.Go(l.scrubber.run)
	if !opts.DisableDefrag {
		l.goroutines.Go(l.defragmenter.run)
	}
	return l, rec, nil
}

// initWorkers initializes the state of the lane's goroutines, without starting them.
func (l *Lane) initWorkers() {
	newSignal := func() chan struct{} { return make(chan struct{}, 1) }
	l.writer = writer{lane: l, backend: syncBackend{}, jobs: make(chan *writeJob), commitSignal: newSignal()}
	l.manager = segmentManager{lane: l, wake: newSignal()}
	l.defragmenter = defragmenter{lane: l, wake: newSignal()}
	l.scrubber = scrubber{lane: l, wake: newSignal()}
	l.remover = remover{lane: l, wake: newSignal()}
	l.endFile = endFile{lane: l, dirtySignal: newSignal(), uncertaintyResolved: newSignal()}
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
// MaxBatchOverheadBytes bytes in addition to its records.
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
	if b.Kind.hasOffsets() != (b.Count > 0) || b.Count == 0 && b.IsOpaque || !b.HasValidGap() {
		panic(fmt.Sprintf("BUG: wal: append of kind %d with %d records and a gap of %d", b.Kind, b.Count, b.Gap))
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
	b.Time = max(b.Time, t.lastAppendMicros)
	l.openGroup.add(b, mode, token)
	if b.Kind.hasOffsets() {
		t.end = b.End()
		t.lastAppendMicros = b.Time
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

// Delete removes the shard. Its id must not be used again.
func (l *Lane) Delete(shard uint64, mode Mode, token uint64) error {
	if err := l.appendControl(kindDelete, shard, 0, mode, token); err != nil {
		return err
	}
	delete(l.shardTails, shard)
	return nil
}

// appendControl appends a batch that trims or deletes a shard. The batch may use the
// space that each segment keeps free for these operations.
func (l *Lane) appendControl(kind Kind, shard uint64, base record.Offset, mode Mode, token uint64) error {
	b := Batch{Kind: kind, Shard: shard, Base: base, Time: l.opts.Now().UnixMicro()}
	if err := l.prepareGroup(1, b.encodedSize(), 0, priorityControl); err != nil {
		return err
	}
	l.openGroup.add(&b, mode, token)
	return nil
}

// ensureTail returns the tail of shard, creating it if necessary.
func (l *Lane) ensureTail(shard uint64) *shardTail {
	t := l.shardTails[shard]
	if t == nil {
		t = &shardTail{}
		l.shardTails[shard] = t
	}
	return t
}

// End returns the offset after the shard's last appended record, which may not be durable yet. It
// returns false if the shard is unknown.
func (l *Lane) End(shard uint64) (record.Offset, bool) {
	t := l.shardTails[shard]
	if t == nil {
		return 0, false
	}
	return t.end, true
}

// prepareGroup ensures that the open group can hold n more batches totaling size bytes, and
// reserves disk space for them. reservedBytes is the part of that space that the caller has already
// reserved.
func (l *Lane) prepareGroup(n, size int, reservedBytes int64, priority spacePriority) error {
	if err := l.checkUsable(); err != nil {
		return err
	}
	if g := l.openGroup; g != nil && len(g.directory) > 0 &&
		(len(g.body)+size > l.opts.MaxGroupBytes || len(g.directory)+n > maxGroupBatches) {
		if l.hasBarrier && !l.replicated.Load() {
			return ErrBusy
		}
		l.submitOpenGroup()
	}
	if l.openGroup == nil {
		if len(l.freeGroups) == 0 {
			return ErrBusy
		}
		l.openGroup = l.freeGroups[len(l.freeGroups)-1]
		l.freeGroups = l.freeGroups[:len(l.freeGroups)-1]
	}
	cost := int64(size) + int64(n)*batchOverhead
	if len(l.openGroup.directory) == 0 {
		cost += groupOverhead
	}
	if err := l.reserveSpace(cost-reservedBytes, priority); err != nil {
		return err
	}
	l.openGroup.reservedBytes += cost
	if l.replicated.Load() {
		l.entryArena.makeSpace(l.openGroup, size, l.opts.MaxGroupBytes)
	}
	return nil
}

// A spacePriority determines which writes are still accepted when disk space runs low.
type spacePriority uint8

const (
	// priorityRecords is for ordinary appends, which are rejected as soon as the next segment
	// cannot be created. The lane tries to create that segment right after starting the active
	// segment, so most of the active segment remains for the higher priorities.
	priorityRecords spacePriority = 0
	// priorityMaintenance is for snapshot slots and for batches that free space.
	priorityMaintenance spacePriority = 1
	// priorityControl is for SetStart and Delete. They may also use the space that is
	// kept free at the end of each segment.
	priorityControl spacePriority = 2
	// priorityRaft is like priorityControl, for writes whose position in the Raft log is already fixed.
	priorityRaft spacePriority = 3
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
	isBeyondQuorum := priority == priorityRecords || priority == priorityMaintenance && l.isCommitStalled
	if l.quorumLowOnDisk && isBeyondQuorum && cost > 0 {
		return ErrDiskFull
	}
	total := l.reservedBytes.Add(cost)
	// If there is no next segment, its control reserve does not exist either.
	next, full := l.nextSegmentFreeBytes.Load(), l.diskFull.Load()
	extra := int64(0)
	if priority >= priorityControl {
		extra = l.controlBatchBytes()
	}
	if priority == priorityControl && !full && l.replicated.Load() {
		// A change of the members can be written before batches that have not been proposed. If they held
		// all space, it would wait for them forever. A full lane requests headroom for it instead.
		extra /= 2
	}
	isAllowed := priority != priorityRecords || !full
	if cost <= 0 || isAllowed && (total <= l.activeSegmentFreeBytes.Load()+extra || next > 0 && total <= next+extra) {
		return nil
	}
	l.reservedBytes.Add(-cost)
	if minBytes := l.minRejectedBytes.Load(); full || minBytes > 0 && cost >= minBytes {
		if l.requestHeadroom(cost, priority) {
			return ErrBusy
		}
		return ErrDiskFull
	}
	ordinary := l.opts.SegmentBytes - segmentDataStart - 2*blockSize - l.controlReserveBytes() - l.checkpointBytes.Load()
	if next := l.nextSegmentFreeBytes.Load(); cost > next && (cost > ordinary || next > 0) {
		l.neededSegmentBytes.Store(cost)
		l.manager.wakeUp()
	}
	return ErrBusy
}

// controlReserveBytes returns the space at the end of each segment that is kept free for operations
// such as SetStart and Delete.
func (l *Lane) controlReserveBytes() int64 { return min(64<<10, l.opts.SegmentBytes/16) }

// controlBatchBytes returns the part of the control reserve that batches may use. A replica keeps the rest for
// an empty group that records its commit index, without which it cannot free the segments that they have emptied.
func (l *Lane) controlBatchBytes() int64 {
	if l.replicated.Load() {
		return l.controlReserveBytes() - min(groupOverhead, l.controlReserveBytes())
	}
	return l.controlReserveBytes()
}

// Commit starts the write of the open group if no other group is in flight. Otherwise the
// group keeps collecting appends, and the caller must call Commit again after Drain. Commit does
// not block. A replicated lane closes its groups with TakeProposal, and Commit starts the writes that
// Store has queued.
func (l *Lane) Commit() {
	o := l.ownerWriter
	if o != nil {
		o.startWaiting()
	}
	if l.openGroup == nil || len(l.openGroup.directory) == 0 || l.groupsInFlight > 0 || l.replicated.Load() ||
		l.hasBarrier {
		return
	}
	if o == nil || !o.tryStart(l.openGroup, true) {
		l.submitOpenGroup()
		return
	}
	l.openGroup = nil
	l.groupsInFlight++
	l.submittedGroups++
}

// OpenGroupBytes returns the encoded size of the batches in the commit group that is collecting appends.
func (l *Lane) OpenGroupBytes() int {
	if l.openGroup == nil {
		return 0
	}
	return len(l.openGroup.body)
}

// submitOpenGroup closes the open group. A standalone lane sends it to the writer goroutine, and a
// replica queues it for TakeProposal.
func (l *Lane) submitOpenGroup() {
	if l.replicated.Load() {
		l.entryArena.closeGroup(l.openGroup)
		l.uncommittedGroups = append(l.uncommittedGroups, l.openGroup)
	} else {
		l.groupsInFlight++
		l.submittedGroups++
		l.toWriter <- l.openGroup
	}
	l.openGroup = nil
}

// A CompletionSink receives the result of each appended batch. If err is nil, all offsets of the
// shard below upTo are as durable as the batch's Mode requires. Otherwise the outcome of the batch
// is unknown until the next recovery.
type CompletionSink interface {
	OnDurable(shard uint64, upTo record.Offset, token uint64, err error)
}

// Drain calls s.OnDurable for each batch that has completed since the previous call, in append
// order, and returns the number of such batches. It does not block.
func (l *Lane) Drain(s CompletionSink) int {
	if p := l.poller.Load(); p != nil && l.groupsInFlight > 0 && !l.closed {
		(*p).Poll()
	}
	if l.ownerWriter != nil {
		l.ownerWriter.poll()
	}
	n := 0
	for {
		select {
		case g := <-l.fromWriter:
			l.groupsInFlight--
			if g.raftWrite == nil {
				n += len(g.directory)
				l.completeGroup(g, s)
			} else if g.err == nil {
				l.storedWriteCount++
			}
			continue
		default:
		}
		if l.ownerWriter != nil {
			l.ownerWriter.startWaiting()
		}
		return n
	}
}

// completeGroup delivers the completions of g to s and makes g's buffer available for reuse.
func (l *Lane) completeGroup(g *groupBuffer, s CompletionSink) {
	for i := range g.directory {
		s.OnDurable(g.directory[i].shard, g.endOffsets[i], g.completionTokens[i], g.err)
	}
	g.reset(l.opts.MaxGroupBytes)
	l.freeGroups = append(l.freeGroups, g)
}

// Err returns the error that poisoned the lane, or nil if the lane is healthy. Any goroutine may
// call it.
func (l *Lane) Err() error {
	if p := l.failure.Load(); p != nil {
		return *p
	}
	return nil
}

// poison permanently stops the lane after a disk error, and returns the first such error. After a
// failed sync, Linux may mark dirty pages as clean, so a retry would succeed without writing them.
// Only the data that recovery reads from disk can be trusted.
func (l *Lane) poison(err error) error {
	err = fmt.Errorf("%w: %w", ErrPoisoned, err)
	if l.failure.CompareAndSwap(nil, &err) {
		l.idx.revertToSynced()
		l.opts.Log(fmt.Sprintf("lane %d: %v", l.opts.Lane, err))
	}
	return *l.failure.Load()
}

// Close writes and syncs the remaining appends, writes a sync marker, stops the goroutines and
// closes the files. It blocks on disk I/O. Drain can deliver the final completions afterwards.
// Close returns the disk error that stopped the lane, if any.
func (l *Lane) Close() error {
	if l.closed {
		return ErrClosed
	}
	if l.openGroup != nil && len(l.openGroup.directory) > 0 {
		l.submitOpenGroup()
	}
	l.closed = true
	if l.ownerWriter != nil {
		l.ownerWriter.close()
		l.ownerWriter = nil
	}
	close(l.toWriter)
	close(l.stop)
	l.goroutines.Wait()
	for _, p := range l.pins.list() {
		p.Release()
	}
	l.remover.removeDeferredFiles()
	if l.Err() == nil {
		_ = l.manager.storeIndexFiles() // a missing file is rebuilt after the next Open
	}
	if l.endFile.file != nil {
		l.endFile.sync(len(l.endFile.uncertaintyResolved) > 0)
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
