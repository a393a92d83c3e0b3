package logread

import (
	"context"
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"felix/broker/internal/base/model"
	"felix/core"
	"felix/core/intrusive"
	"felix/core/pace"
	"felix/fanout"
	"felix/wal/record"
)

// A Fetch reads from many shards at once, and can wait until they have enough records. Unlike a subscription,
// it leaves no state in the shards after it is closed. It has one user at a time. A goroutine calls CollectOffCore,
// reads the parts, and finally calls CloseOffCore. An event loop calls Collect and Close instead.
type Fetch struct {
	parts   []*FetchPart
	cores   []*fetchCore
	changed *changedParts // nil unless the fetch is a session; see NewSessionFetch

	readsUncommitted atomic.Bool // see SetReadsUncommitted

	// lendBytes and mayWait are the arguments of the current round of tasks.
	lendBytes int
	mayWait   bool
	running   sync.WaitGroup // the tasks of the current round

	foundBytes atomic.Int64 // the records that the current round has collected
	// missingBytes is also reduced by the commits after a round. The next round starts when it is no longer
	// positive.
	missingBytes atomic.Int64
	woken        chan struct{} // capacity 1

	collection loopCollection // see Collect

	miss          *missError // of the last round's first part that waits for the object store, or nil
	remoteParts   int        // see RemoteParts
	hasCachedPart bool       // the last round has found tiered records
}

// A FetchSource is a shard of a stream that a Fetch reads. Any goroutine may call Log, ServedLocally and Fetches.
// The other methods run on the shard's loop.
type FetchSource interface {
	fanout.Log
	Log() Log
	ServedLocally() bool
	Fetches() *Fetches
	// Watermarks returns the shard's end offsets, or the reason why this broker does not serve the shard.
	Watermarks() (stable, committed, appended record.Offset, err error)
	// OnPull reports a request for the records from an offset on, so that the shard keeps later records in memory.
	OnPull(l *core.Loop, from record.Offset)
	// ConfirmLeader returns a channel that receives whether a quorum has confirmed this broker as the leader. It
	// returns nil if the shard is not replicated.
	ConfirmLeader(*core.Loop) <-chan bool
}

// A FetchPart is the request and the result of a Fetch for one shard.
type FetchPart struct {
	Source   FetchSource
	From     record.Offset
	MaxBytes int // approximate limit of the records in their stored encoding
	Owner    any // for the use of the caller

	// Err is fanout.ErrDeleted, model.ErrNotLeader or a *fanout.CursorError, or wraps model.ErrTierLost. A CursorError is
	// reported only after a quorum has confirmed the leader, because readers react to it by giving up their
	// position.
	Err error
	// Start is the oldest retained offset and End the high watermark. They are also set with a CursorError.
	Start, End record.Offset
	// StableEnd is the last stable offset. It is set together with End.
	StableEnd record.Offset

	frames       []*fanout.Frame // lent by the ring; the first frame contains From
	logEnd       record.Offset   // if not 0, the records in [From, logEnd) must be read from the log
	logBytes     int             // their approximate stored size, up to MaxBytes
	logRecords   int             // their approximate number
	confirmation <-chan bool     // set with a CursorError until the leader is confirmed

	readRecords      int // see CountDelivery
	exceedsSizeBound bool
	skipsReadAhead   bool

	isSelected, isRemoved bool
	isChanged             bool // the part is in Fetch.changed

	// The shard's loop owns the remaining fields.
	waitingFetch *Fetch        // valid while the part is in Fetches.waiters
	waitingLoop  *core.Loop    // set with waitingFetch
	waitingFrom  record.Offset // the loop's copy of From
	waiterLink   intrusive.Link[FetchPart]
}

// A fetchCore is the task that handles the parts of a Fetch that one core owns.
type fetchCore struct {
	fetch      *Fetch
	scheduler  *Scheduler
	parts      []*FetchPart
	hasWaiters bool
}

// NewFetch returns a fetch of the parts. If the limit of CollectOffCore does not suffice for all parts, the
// earlier parts have priority.
func NewFetch(parts []*FetchPart) *Fetch {
	f := &Fetch{woken: make(chan struct{}, 1)}
	f.Select(parts)
	return f
}

// SetReadsUncommitted selects whether the fetch reads up to the high watermark instead of the last stable offset.
func (f *Fetch) SetReadsUncommitted(on bool) { f.readsUncommitted.Store(on) }

// selectPart adds p to the parts that each round collects, unless it is already there.
func (f *Fetch) selectPart(p *FetchPart) {
	if p.isSelected {
		return
	}
	p.isSelected = true
	f.parts = append(f.parts, p)
	scheduler := p.Source.Log().Scheduler
	i := slices.IndexFunc(f.cores, func(c *fetchCore) bool { return c.scheduler == scheduler })
	if i < 0 {
		i = len(f.cores)
		f.cores = append(f.cores, &fetchCore{fetch: f, scheduler: scheduler})
	}
	f.cores[i].parts = append(f.cores[i].parts, p)
}

// CollectOffCore sets the results of the parts. It blocks until the parts have about minBytes of records, a
// part has an error, or maxWait has passed. It holds no records while it waits. Each core then lends about
// maxBytes of frames, which the fetch holds until ReleaseFrames or the next call. The error is that of ctx, or
// core.ErrClosed.
func (f *Fetch) CollectOffCore(ctx context.Context, minBytes, maxBytes int, maxWait time.Duration) error {
	f.lendBytes = maxBytes
	f.mayWait = minBytes > 0 && maxWait > 0
	var timeout <-chan time.Time
	for {
		if err := f.runRound(minBytes); err != nil {
			return err
		}
		if !f.mayWait || f.foundBytes.Load() >= int64(minBytes) || f.hasError() {
			return f.confirmLeaders(ctx)
		}
		f.ReleaseFrames()
		if timeout == nil {
			timeout = time.After(maxWait)
		}
		ready, retry := f.miss.signals()
		select {
		case <-f.woken:
		case <-ready:
		case <-retry:
		case <-timeout:
			f.mayWait = false
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// FoundRecords reports whether the last CollectOffCore has found a record, and not only removed offsets.
func (f *Fetch) FoundRecords() bool { return f.foundBytes.Load() > 0 }

func (f *Fetch) hasError() bool {
	return slices.ContainsFunc(f.parts, func(p *FetchPart) bool { return p.Err != nil })
}

// beginRound discards the results of the previous round, and adds the changed parts of a session.
func (f *Fetch) beginRound(minBytes int) {
	f.ReleaseFrames()
	select {
	case <-f.woken:
	default:
	}
	f.foundBytes.Store(0)
	f.missingBytes.Store(int64(minBytes))
	f.TakeChanged(f.selectPart) // after the reset, so that later changes count towards the next round
}

// runRound runs one task on each core that owns a part, and waits for the tasks.
func (f *Fetch) runRound(minBytes int) (err error) {
	f.beginRound(minBytes)
	f.running.Add(len(f.cores))
	for i, c := range f.cores {
		post := c.scheduler.cfg.Loop.PostOffCore
		if i == len(f.cores)-1 {
			post = c.scheduler.cfg.Loop.RunOffCore // this goroutine would only wait for the task
		}
		if postErr := post(c); postErr != nil {
			err = postErr
			f.running.Done()
		}
	}
	f.running.Wait()
	f.measureParts()
	return err
}

// Run implements core.Task. It collects the results of the core's parts, and leaves the parts waiting at their
// shards if the fetch is a session or still lacks records.
func (c *fetchCore) Run(l *core.Loop) {
	f := c.fetch
	c.scheduler.cfg.RunTasks(l)
	foundBytes := 0
	for _, p := range c.parts {
		foundBytes += p.collect(l, f.lendBytes-foundBytes, f.readsUncommitted.Load())
		if p.Err != nil {
			f.wake()
		}
	}
	f.countFoundBytes(foundBytes)
	c.hasWaiters = f.isSession() || f.mayWait && f.missingBytes.Load() > 0
	for _, p := range c.parts {
		if c.hasWaiters {
			p.startWaiting(l, f)
		} else {
			p.stopWaiting()
		}
	}
	if f.collection.runningCores.Load() > 0 {
		f.collection.onCoreFinished(l)
	} else {
		f.running.Done()
	}
}

// collect sets the part's results and borrows up to about lendBytes of frames. It returns the approximate size
// of the requested records in these frames.
func (p *FetchPart) collect(l *core.Loop, lendBytes int, readsUncommitted bool) (foundBytes int) {
	p.logEnd, p.confirmation = 0, nil
	stable, committed, appended, err := p.Source.Watermarks()
	p.Err = err
	if p.Err != nil {
		return 0
	}
	start, readableEnd := p.Source.Bounds()
	p.Start, p.End = start, committed
	p.StableEnd = stable
	if readsUncommitted && stable < committed {
		readableEnd = committed
	}
	if p.From < start && p.Source.Log().transactions().SkipHidden(p.From) >= start {
		p.From = start // the reader has missed no record
	}
	switch {
	case p.From < start:
		p.rejectOffset(l, record.CursorTooOld, start)
	case p.From > appended:
		p.rejectOffset(l, record.CursorInFuture, p.End)
	default:
		if p.Source.Fetches().wantsRing(p.From) {
			p.Source.OnPull(l, p.From)
		}
		if p.From < readableEnd && lendBytes > 0 {
			return p.borrowFrames(min(max(p.MaxBytes, 1), lendBytes), readableEnd)
		}
	}
	return 0
}

// borrowFrames borrows frames, and returns the size of their records from p.From on, or maxBytes if
// the shard has more records. If the records have left the ring, it sets p.logEnd instead.
func (p *FetchPart) borrowFrames(maxBytes int, readableEnd record.Offset) (foundBytes int) {
	if p.From >= p.Source.Fetches().CompressedEnd {
		p.frames = p.Source.ReadFrames(p.frames, p.From, math.MaxInt, maxBytes)
	}
	if len(p.frames) == 0 {
		p.logEnd = readableEnd
		return 0
	}
	if p.frames[len(p.frames)-1].End() < readableEnd {
		return maxBytes
	}
	first := p.frames[0]
	foundBytes = first.Size() * int(first.End()-p.From) / int(first.RecordCount)
	for _, frame := range p.frames[1:] {
		foundBytes += frame.Size()
	}
	return min(foundBytes, maxBytes)
}

// rejectOffset sets a CursorError and asks a quorum to confirm the leader.
func (p *FetchPart) rejectOffset(l *core.Loop, reason record.CursorErrorReason, available record.Offset) {
	p.Err = &fanout.CursorError{Reason: reason, Requested: p.From, Available: available}
	p.confirmation = p.Source.ConfirmLeader(l)
}

// confirmLeaders waits for the confirmations that rejectOffset has requested.
func (f *Fetch) confirmLeaders(ctx context.Context) error {
	for _, p := range f.parts {
		if p.confirmation == nil {
			continue
		}
		select {
		case isLeader := <-p.confirmation:
			if !isLeader {
				p.Err = model.ErrNotLeader
			}
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	return nil
}

// countFoundBytes counts records that the current round has collected.
func (f *Fetch) countFoundBytes(bytes int) {
	f.foundBytes.Add(int64(bytes))
	f.countBytes(bytes)
}

// countBytes counts records that have become available, and wakes the fetch once it has enough.
func (f *Fetch) countBytes(bytes int) {
	if bytes > 0 && f.missingBytes.Add(-int64(bytes)) <= 0 {
		f.wake()
	}
}

// wake ends the wait of the fetch. It never blocks.
func (f *Fetch) wake() {
	f.missingBytes.Store(0)
	pace.Wake(f.woken)
}

// ReleaseFrames returns the borrowed frames. The parts cannot be read until the next CollectOffCore.
func (f *Fetch) ReleaseFrames() {
	for _, p := range f.parts {
		fanout.ReleaseAll(p.frames)
		p.frames = p.frames[:0]
	}
}

// CloseOffCore returns the borrowed frames and removes the parts from their shards, without waiting for the
// loops. The parts must not be used for another fetch.
func (f *Fetch) CloseOffCore() {
	f.ReleaseFrames()
	for _, c := range f.cores {
		if c.hasWaiters {
			_ = c.scheduler.cfg.Loop.PostOffCore(core.Func(c.stopWaiting)) // fails only if the loop has stopped
		}
	}
}

func (c *fetchCore) stopWaiting(*core.Loop) {
	for _, p := range c.parts {
		p.stopWaiting()
	}
}

// startWaiting adds p to the waiters of its shard, unless it is already there.
func (p *FetchPart) startWaiting(l *core.Loop, f *Fetch) {
	p.waitingFrom = p.From
	if !p.waiterLink.Linked() {
		p.waitingFetch, p.waitingLoop = f, l
		p.Source.Fetches().waiters.PushBack(p, &p.waiterLink)
	}
}

// stopWaiting removes p from the waiters of its shard, if it is there.
func (p *FetchPart) stopWaiting() { p.Source.Fetches().waiters.Remove(&p.waiterLink) }

// Fetches is the state that a shard keeps for fetches. Its methods run on the shard's loop.
type Fetches struct {
	// CompressedEnd is the end of the last compressed batch that the shard has appended. Fetches read the earlier
	// records from the log, because the ring has them in decoded form.
	CompressedEnd record.Offset
	// RecordCount counts the records that readers other than subscriptions have received. Any goroutine may change it.
	RecordCount atomic.Uint64
	waiters     intrusive.List[FetchPart]
}

// wantsRing reports whether the ring should keep records for a fetch at the given offset. Directly after a compressed
// batch, the next batch is probably compressed too.
func (fs *Fetches) wantsRing(from record.Offset) bool {
	return fs.CompressedEnd == 0 || from > fs.CompressedEnd
}

// HasWaiters reports whether a fetch waits for records of the shard.
func (fs *Fetches) HasWaiters() bool { return fs.waiters.Len() > 0 }

// OldestWantedOffset returns the lowest offset at or after from at which a fetch waits, or fanout.NoReader.
func (fs *Fetches) OldestWantedOffset(from record.Offset) record.Offset {
	oldest := fanout.NoReader
	for p := fs.waiters.Front(); p != nil; p = p.waiterLink.Next() {
		if p.waitingFrom >= from && fs.wantsRing(p.waitingFrom) {
			oldest = min(oldest, p.waitingFrom)
		}
	}
	return oldest
}

// Notify reports the size of the records that have become readable to the waiting fetches.
func (fs *Fetches) Notify(bytes int) {
	for p := fs.waiters.Front(); p != nil; {
		next := p.waiterLink.Next()
		p.notify(bytes)
		p = next
	}
}

// NotifyUnstable is like Notify for records that have been committed beyond the last stable offset. For a session
// that does not read them, only the high watermark has changed.
func (fs *Fetches) NotifyUnstable(bytes int) {
	for p := fs.waiters.Front(); p != nil; {
		next := p.waiterLink.Next()
		if p.waitingFetch.readsUncommitted.Load() {
			p.notify(bytes)
		} else {
			p.markChanged()
		}
		p = next
	}
}

// WakeAll ends the wait of all fetches, because the shard has stopped serving.
func (fs *Fetches) WakeAll() {
	for p := fs.waiters.Front(); p != nil; p = fs.waiters.Front() {
		p.markChanged()
		p.waitingFetch.wake()
		p.waitingFetch.resumeIfWoken(p.waitingLoop)
		p.stopWaiting()
	}
}

// ConfirmedBoundsOffCore returns a part with the bounds of each shard, after a quorum has confirmed that this
// broker leads the shard. Otherwise the part's Err is model.ErrNotLeader or fanout.ErrDeleted. The error is that of
// ctx, or core.ErrClosed.
func ConfirmedBoundsOffCore(ctx context.Context, shards []FetchSource) ([]*FetchPart, error) {
	parts := make([]*FetchPart, len(shards))
	for i, s := range shards {
		parts[i] = &FetchPart{Source: s, From: math.MaxUint64} // an offset out of range needs the confirmation
	}
	f := NewFetch(parts)
	defer f.CloseOffCore()
	if err := f.CollectOffCore(ctx, 0, 0, 0); err != nil {
		return nil, err
	}
	for _, p := range parts {
		if _, isConfirmed := p.Err.(*fanout.CursorError); isConfirmed {
			p.Err = nil
		}
	}
	return parts, nil
}
