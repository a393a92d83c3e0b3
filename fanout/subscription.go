package fanout

import (
	"fmt"
	"sync"
	"sync/atomic"

	"felix/core"
	"felix/netio/flow"
	"felix/wal/record"
)

// Limits and defaults of a subscription's queue.
const (
	DefaultQueueFrames    = 512      // frames
	MaxQueueFrames        = 4096     // frames
	DefaultQueueBytes     = 32 << 20 // 512 frames of 64 KiB
	BlockPolicyQueueBytes = 2 << 20  // for the policy Block, where a longer queue only adds latency
)

// A Policy determines how a subscription handles a frame when its queue is full.
type Policy uint8

const (
	// DropNew skips the frame for this subscription.
	DropNew Policy = 0
	// DropOld drops the oldest queued frame.
	DropOld Policy = 1
	// Block makes the subscription catch up from the log, and blocks appends to its shard until it
	// is live again. After Limits.MaxBlock, appends resume and frames are skipped until a frame
	// fits.
	Block Policy = 2
	// CatchUp makes the subscription catch up from the log at its own pace, without affecting
	// publishers.
	CatchUp Policy = 3
)

var policyNames = []string{"drop_new", "drop_old", "block", "catch_up"}

// String returns the policy's name as it is stored in the catalog.
func (p Policy) String() string { return record.EnumName(policyNames, p) }

// ParsePolicy is the inverse of Policy.String. It reports whether the name is valid.
func ParsePolicy(name string) (Policy, bool) { return record.ParseEnum[Policy](policyNames, name) }

// State is the delivery state of a subscription.
type State uint32

const (
	Joining    State = iota // registered; nothing is queued until Topic.Start
	Live                    // frames are queued as they are offered
	CatchingUp              // reading from the log
	Blocked                 // reading from the log and blocking appends
	Ended                   // no further frames will be queued
)

var stateNames = []string{"joining", "live", "catching_up", "blocked", "ended"}

// String returns the state's name as it appears in the REST API.
func (s State) String() string { return record.EnumName(stateNames, s) }

// An EndReason is the reason why a subscription ended.
type EndReason uint32

const (
	NotEnded     EndReason = iota
	Deleted                // the stream was deleted
	Unsubscribed           // the client left; queued frames were discarded
	Failed                 // reading the log failed; see Subscription.Err
	Lagged                 // see EndOnDrop and EndOnTrailingGap; resume at Stats.Next
	LeaderMoved            // the shard has another leader; resume there at Stats.Next
)

var reasonNames = []string{"not_ended", "deleted", "unsubscribed", "failed", "lagged", "moved"}

// String returns the reason's name as it appears in the log.
func (r EndReason) String() string { return record.EnumName(reasonNames, r) }

// A Subscription is a cursor on one shard with a bounded queue of frames. The shard's loop fills
// the queue, and one writer goroutine drains it. Set the exported fields before Topic.Subscribe and
// do not change them afterwards. A Subscription cannot be reused.
type Subscription struct {
	// DirectWriter may be nil. It must be set before the subscription is opened.
	DirectWriter DirectWriter

	// ID is an identifier that the caller chooses.
	ID uint64
	// QueueFrames limits the number of queued frames. Zero means DefaultQueueFrames, and larger values
	// than MaxQueueFrames are clamped. Policy applies when the queue is full. One read of a compacted
	// history may exceed the limit.
	QueueFrames int
	// QueueBytes limits the queued bytes, except that an empty queue accepts a frame of any size.
	// Zero means DefaultQueueBytes, or BlockPolicyQueueBytes for the policy Block.
	QueueBytes int
	// Policy is the stream's policy for slow subscribers.
	Policy Policy
	// EndOnDrop makes a full queue end the subscription instead of dropping records. The queued
	// frames are still delivered, and the end reason is Lagged. It suits clients that can
	// resubscribe and read the missed records from the log. Records that retention has removed do
	// not end the subscription.
	EndOnDrop bool
	// EndOnTrailingGap ends the subscription as Lagged if all of its unread records were removed from the log.
	// No frame would reveal that gap until the next append, so the client finds it by resubscribing.
	EndOnTrailingGap bool
	// Format applies to the frames that are read from the Archive.
	Format
	// Memory is charged for memory that only this subscription uses, such as the slots of a long
	// queue. It may be nil.
	Memory *flow.Meter

	// Owned by the loop.
	topic        *Topic        // nil when not registered
	indexInTopic int           // index in topic.subs
	startOffset  record.Offset // start offset, set by Subscribe
	shedEnd      record.Offset // no queued record is below this offset; see shedQueue
	skipEnd      record.Offset // offset after the last skipped record; 0 if none was skipped
	retryTimer   core.Timer    // retries an archive read that waits for memory
	// pushedBytes and pushedRecords count all frames that were added to the queue. unsentBytes and
	// unsentRecords count the frames that the loop removed again before the writer took them.
	pushedBytes, pushedRecords uint64
	unsentBytes, unsentRecords uint64
	removedOffsets             uint64 // offsets below nextOffset that frames have reported as removed
	started                    bool
	blocksAppends              bool // the subscription is blocking appends; implies that it is not Live
	wasLive                    bool // it was live before and then lagged
	drainsBeforeLive           bool // it reads a transaction, and becomes live only with a half-empty queue
	// MaxBlock has expired; s does not block again until it catches up
	blockTimedOut       bool
	blockTimer          core.Timer
	onBlockTimeout      func(*core.Loop)
	archiveReadInFlight bool                              // an archive read is in flight
	onArchiveRead       func(*core.Loop, []*Frame, error) // the callback for archive reads; allocated once
	failure             error                             // written before endReason becomes Failed

	// The loop writes the following fields, and any goroutine may read them. Invariant, in records:
	// nextOffset - startOffset = taken + dropped + discarded + queued + removedOffsets.
	nextOffset             atomic.Uint64 // next offset to offer
	droppedRecords         atomic.Uint64
	discardedAtUnsubscribe atomic.Uint64
	state                  atomic.Uint32
	endReason              atomic.Uint32 // EndReason; set after the last push
	// wantsRefill is set when the loop has paused reading the log because the queue is full. The
	// writer requests a refill once queue.head reaches refillAtQueueHead and takenBytes reaches
	// refillAtTakenBytes.
	wantsRefill        atomic.Bool
	refillAtQueueHead  atomic.Uint64
	refillAtTakenBytes atomic.Uint64
	wakeSignal         chan struct{} // wakes the writer; capacity 1; see wake.go
	awaitsTurn         atomic.Bool   // set by the loop when it passes s to the Pacer, which clears it

	queue frameQueue

	// The writer writes the following fields, and any goroutine may read them. They share a cache
	// line with queue.head, which the writer also updates, so that the loop has only one cache
	// miss.
	takenRecords     atomic.Uint64 // records
	takenBytes       atomic.Uint64
	takenEndOffset   atomic.Uint64 // offset after the last record taken
	writingSlabBytes atomic.Int64  // size of the slabs of the frames that were taken last
	waitMu           sync.Mutex    // guards isWaiting; the loop never waits for it
	isWaiting        bool
	writerParked     atomic.Bool // the writer is waiting on wakeSignal
	_                [20]byte
}

// open applies the defaults, creates the queue and sets the start offset.
func (s *Subscription) open(from record.Offset) {
	if s.wakeSignal != nil {
		panic(fmt.Sprintf("BUG: fanout: subscription %d used twice", s.ID))
	}
	if s.QueueFrames <= 0 {
		s.QueueFrames = DefaultQueueFrames
	}
	s.QueueFrames = min(s.QueueFrames, MaxQueueFrames)
	switch {
	case s.QueueBytes > 0:
	case s.Policy == Block:
		s.QueueBytes = BlockPolicyQueueBytes
	default:
		s.QueueBytes = DefaultQueueBytes
	}
	s.startOffset = from
	s.wakeSignal = make(chan struct{}, 1)
	s.queue.init()
	s.queue.meter = s.Memory
	s.nextOffset.Store(uint64(from))
	s.takenEndOffset.Store(uint64(from))
}

// Stats is a snapshot of a subscription. The fields are read separately, so they are exactly
// consistent only while the subscription is idle.
type Stats struct {
	State        State
	QueuedFrames int           // frames queued
	StartOffset  record.Offset // start offset
	Next         record.Offset // next offset to offer
	// offset after the last record that the writer took; initially StartOffset
	Position               record.Offset
	TakenRecords           uint64 // records that the writer took
	DroppedRecords         uint64 // records lost because the subscriber lagged
	DiscardedAtUnsubscribe uint64 // records that were still queued at Unsubscribe
}

// Stats returns a snapshot of s. It may be called from any goroutine after Topic.Subscribe has
// returned.
func (s *Subscription) Stats() Stats {
	return Stats{
		State: State(s.state.Load()), QueuedFrames: s.queue.depth(),
		StartOffset: s.startOffset, Next: record.Offset(s.nextOffset.Load()), Position: record.Offset(s.takenEndOffset.Load()),
		TakenRecords: s.takenRecords.Load(), DroppedRecords: s.droppedRecords.Load(),
		DiscardedAtUnsubscribe: s.discardedAtUnsubscribe.Load(),
	}
}

// QueuedBytes returns the bytes in the queue, possibly slightly overestimated. It must be called on
// the loop.
func (s *Subscription) QueuedBytes() int { return s.queuedBytes() }

// maxTakenSlabBytes limits the slabs that a blocked writer holds, because small frames can each be
// in a different slab.
const maxTakenSlabBytes = 1 << 20

// TakeFrames moves queued frames to dst, oldest first, until the queue is empty or the frames total
// at least maxBytes or hold maxTakenSlabBytes. The caller must release each frame. It never blocks,
// and only the writer may call it.
func (s *Subscription) TakeFrames(dst []*Frame, maxBytes int) []*Frame {
	var size int
	var records uint64
	var end record.Offset
	var lastSlab *slab
	var slabBytes int64
	for size < maxBytes && slabBytes < maxTakenSlabBytes {
		f := s.queue.pop()
		if f == nil {
			break
		}
		size += f.Size()
		records += uint64(f.RecordCount)
		end = f.End()
		if f.slab != lastSlab {
			lastSlab = f.slab
			slabBytes += lastSlab.memoryBytes()
		}
		dst = append(dst, f)
	}
	if size > 0 {
		s.takenRecords.Add(records)
		s.takenBytes.Add(uint64(size))
		s.takenEndOffset.Store(uint64(end))
		s.writingSlabBytes.Store(slabBytes)
	}
	return dst
}

// NeedsRefill reports whether the loop should resume reading the log for s. That is the case when
// the loop paused on a full queue and half of the queue is now free. It returns true once per
// pause, and the writer must then arrange for Topic.Refill to run on the loop. Call it after each
// TakeFrames and before Wait.
func (s *Subscription) NeedsRefill() bool {
	return s.wantsRefill.Load() && s.queue.head.Load() >= s.refillAtQueueHead.Load() &&
		s.takenBytes.Load() >= s.refillAtTakenBytes.Load() &&
		s.wantsRefill.CompareAndSwap(true, false)
}

// Finished returns the reason why the subscription ended. The boolean is true once the subscription
// has ended and its queue is empty.
func (s *Subscription) Finished() (EndReason, bool) {
	// Load the reason first: nothing is pushed after it is set.
	reason := EndReason(s.endReason.Load())
	return reason, reason != NotEnded && s.queue.depth() == 0
}

// Err returns the read error of a subscription that ended as Failed, and nil otherwise.
func (s *Subscription) Err() error {
	if EndReason(s.endReason.Load()) != Failed {
		return nil
	}
	return s.failure
}

// Ready reports whether a frame is queued, the subscription has ended, or the loop has emptied the
// queue and waits for a refill request.
func (s *Subscription) Ready() bool {
	return s.queue.depth() > 0 || s.endReason.Load() != 0 || s.wantsRefill.Load()
}

func (s *Subscription) loadNextOffset() record.Offset { return record.Offset(s.nextOffset.Load()) }

func (s *Subscription) hasEnded() bool { return State(s.state.Load()) == Ended }

func (s *Subscription) isLive() bool { return State(s.state.Load()) == Live }

// queuedBytes returns the bytes in the queue. It may overestimate, because the writer updates its
// counter after it has popped the frames.
func (s *Subscription) queuedBytes() int {
	return int(s.pushedBytes - s.unsentBytes - s.takenBytes.Load())
}

// hasSpaceFor reports whether the queue has space for a frame of size bytes.
func (s *Subscription) hasSpaceFor(size int) bool {
	depth := s.queue.depth()
	return depth == 0 || depth < s.QueueFrames && s.queuedBytes()+size <= s.QueueBytes
}

// push queues f, takes over its reference and advances the cursor.
func (s *Subscription) push(f *Frame) {
	s.pushedBytes += uint64(f.Size())
	s.pushedRecords += uint64(f.RecordCount)
	s.nextOffset.Store(uint64(f.End()))
	s.queue.push(f)
}

// skipTo advances the cursor to the given offset. It counts the skipped records as dropped and
// returns their number.
func (s *Subscription) skipTo(to record.Offset) (records uint64) {
	records = uint64(to - s.loadNextOffset())
	s.droppedRecords.Add(records)
	s.nextOffset.Store(uint64(to))
	s.skipEnd = to
	return records
}

// hasTrailingGap reports whether s has skipped to the start of the log and has queued nothing since.
func (s *Subscription) hasTrailingGap(logStart record.Offset) bool {
	return s.skipEnd != 0 && s.skipEnd == logStart && s.loadNextOffset() == logStart
}

// pauseRefill stops reading the log for s because a frame of size bytes does not fit in its queue.
// The writer requests a refill after it has freed space. pauseRefill returns true if the writer has
// already done so; the caller must then continue reading immediately.
func (s *Subscription) pauseRefill(size int) bool { return s.pauseRefillWithLimit(size, s.QueueBytes) }

// pauseRefillWithLimit is like pauseRefill, but with the given limit on queued bytes.
func (s *Subscription) pauseRefillWithLimit(size, queueBytes int) bool {
	head, out := s.queue.tail.Load(), s.pushedBytes-s.unsentBytes
	// Resume when the queue is half empty, or completely empty if the frame is larger than half of
	// the queue.
	if size <= queueBytes/2 {
		head = max(head, uint64(s.QueueFrames/2)) - uint64(s.QueueFrames/2)
		out = max(out, uint64(queueBytes/2)) - uint64(queueBytes/2)
	}
	s.refillAtQueueHead.Store(head)
	s.refillAtTakenBytes.Store(out)
	s.wantsRefill.Store(true)
	// The flag is set before this check, and the writer advances before it reads the flag, so at
	// least one side sees the other side's write.
	return s.NeedsRefill()
}

// countUnsent records that the loop removed f from the queue.
func (s *Subscription) countUnsent(f *Frame) {
	s.unsentBytes += uint64(f.Size())
	s.unsentRecords += uint64(f.RecordCount)
}

// discardQueuedFrames empties the queue after the writer has stopped.
func (s *Subscription) discardQueuedFrames() {
	for f := s.queue.pop(); f != nil; f = s.queue.pop() {
		s.countUnsent(f)
		s.discardedAtUnsubscribe.Add(uint64(f.RecordCount))
		f.Release()
	}
	s.queue.releaseCharge()
}
