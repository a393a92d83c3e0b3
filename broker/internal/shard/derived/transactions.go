package derived

import (
	"errors"
	"slices"
	"sync/atomic"
	"unsafe"

	"felix/broker/internal/base/model"
	"felix/broker/internal/base/txnindex"
	"felix/broker/internal/shard/changelog"
	"felix/core"
	"felix/core/silence"
	"felix/wal"
	"felix/wal/record"
)

// Transactions is the State that holds the txnindex.Index of a durable shard. It allocates the index on first use.
type Transactions struct {
	Shard Shard
	// StandingGuard is the latest token that this broker has received from the shard's leader, or 0; see package txn.
	// Any goroutine may use it.
	StandingGuard atomic.Uint64
	state         atomic.Pointer[transactionState]
}

type transactionState struct {
	index       *txnindex.Index
	snapshotter Snapshotter
}

// unloadedTransactions replaces a discarded index, so that reads in progress fail. It never changes.
var unloadedTransactions transactionState

// View returns the current view, which may be nil. Any goroutine may call it.
func (d *Transactions) View() *txnindex.View {
	switch state := d.state.Load(); state {
	case nil:
		return nil
	case &unloadedTransactions:
		return txnindex.Unloaded
	default:
		return state.index.View()
	}
}

// Index returns the index, or nil. Any goroutine may call it. A change of the index must be followed by OnChanged.
func (d *Transactions) Index() *txnindex.Index {
	if state := d.state.Load(); state != nil {
		return state.index
	}
	return nil
}

// EnsureIndex is like Index, but creates the index if necessary.
func (d *Transactions) EnsureIndex() *txnindex.Index {
	if d.Index() == nil {
		d.install(txnindex.New(d.Shard.Log().Name()))
	}
	return d.Index()
}

func (d *Transactions) install(x *txnindex.Index) {
	state := &transactionState{x, Snapshotter{Machine: x, Shard: d.Shard, Slot: model.SlotTransactions}}
	// Even the first replay offset follows a snapshot, so that Load can tell that a snapshot is missing.
	state.snapshotter.Reset(true)
	d.state.Store(state)
	d.Shard.PinProducers(x.IsOpen)
}

// Snapshotter returns nil if there is no index, or if it is unreadable and so must not replace the stored state.
func (d *Transactions) Snapshotter() *Snapshotter {
	if x := d.Index(); x == nil || x.View().Err() != nil {
		return nil
	}
	return &d.state.Load().snapshotter
}

// OnChanged updates the tenant's usage and Core.WithTransactions.
func (d *Transactions) OnChanged() {
	c := d.Shard.Core()
	if c.WithTransactions == nil {
		c.WithTransactions = make(map[*Transactions]struct{})
	}
	if d.View().HasOpen() {
		c.WithTransactions[d] = struct{}{}
	} else {
		delete(c.WithTransactions, d)
	}
	d.Shard.UpdateUsage()
}

// Commit must be called when the leader's high watermark has advanced.
func (d *Transactions) Commit(committed record.Offset) {
	x := d.Index()
	if x == nil {
		return
	}
	if x.Commit(committed) {
		d.OnChanged()
	}
	// Plain batches count too, because a replay has to read them.
	if sn := d.Snapshotter(); sn != nil && !sn.IsCurrent() && d.Shard.ServedLocally() {
		sn.SaveIfDue()
	}
}

// NeedsCheck reports whether Check has work, given the offset to which the leader has begun to trim the live log.
func (d *Transactions) NeedsCheck(start record.Offset) bool {
	x := d.Index()
	return x != nil && d.Shard.ServedLocally() && (x.HasJoins() || x.View().Start() < min(start, d.indexedEnd()))
}

// indexedEnd returns an offset beyond which a trim has no further effect on the index.
func (d *Transactions) indexedEnd() record.Offset {
	if v := d.View(); v.Err() == nil {
		return v.HiddenEnd()
	}
	return d.Shard.Offsets().Appended
}

// Check expires joins and applies the committed trims on the leader. source is passed to Index.Expire.
func (d *Transactions) Check(l *core.Loop, source silence.Source) {
	x := d.Index()
	if x == nil || !d.Shard.ServedLocally() {
		return
	}
	w := d.Shard.Writer()
	start, _, _ := w.Lane.Log().RangeOffCore(w.ID)
	x.Prune(start)
	x.Expire(l.Now(), source)
	d.OnChanged()
}

// Load implements State. Unlike Snapshotter.Load, it never continues with incomplete state. Without a usable snapshot
// it replays the whole live log.
func (d *Transactions) Load(log wal.ShardState, r changelog.Restorer) {
	if !slices.Contains(log.Slots, model.SlotTransactions) && !slices.Contains(log.Slots, model.SlotTransactions+1) {
		r.Apply(func() { d.state.CompareAndSwap(&unloadedTransactions, nil) })
		return
	}
	x := txnindex.New(d.Shard.Log().Name())
	from, isMarked, err := restoreTransactions(x, log, r.Log)
	warnAbout(d.Shard, r.Warn, "the state of transactions is rebuilt from the records")(err)
	x.Prune(log.Start)
	if from < log.Start {
		x.Lose(log.Start, nil)
		from = log.Start
	}
	if from < log.End {
		warnAbout(d.Shard, r.Warn, "records of transactions may be lost")(replayTransactions(x, log, r.Log, from))
	}
	r.Apply(func() {
		d.Reset()
		d.install(x)
		if sn := d.Snapshotter(); sn != nil && isMarked {
			sn.Reset(false)
			sn.replayFrom = from
			sn.markStale()
		}
		d.OnChanged()
	})
}

// restoreTransactions restores the snapshot if it is usable, and returns the offset from which the log must be
// replayed, even with an error. isMarked reports that this is the stored replay offset.
func restoreTransactions(
	x *txnindex.Index, log wal.ShardState, stored *wal.Lane,
) (from record.Offset, isMarked bool, err error) {
	// In this order, the snapshot is never older than the one that the replay offset belongs to.
	_, mark, hasMark, markErr := stored.ReadSnapshotSlotOffCore(log.Shard, model.SlotTransactions+1)
	value, end, hasSnapshot, err := stored.ReadSnapshotSlotOffCore(log.Shard, model.SlotTransactions)
	if !hasSnapshot || end > log.End {
		return 0, false, errors.Join(err, markErr)
	}
	switch err := x.Restore(value); {
	case err != nil:
		return 0, false, err
	case !hasMark || mark > log.End:
		return end, false, markErr
	case mark < end:
		return log.End, false, nil
	}
	return mark, true, nil
}

// replayTransactions applies the batches from the given offset on to an index that no other goroutine uses yet.
func replayTransactions(x *txnindex.Index, log wal.ShardState, stored *wal.Lane, from record.Offset) error {
	r := changelog.Restorer{Log: stored, Apply: func(f func()) { f() }}
	next := from
	// checkGap handles the records before end that the replay has skipped, because they are corrupt or were trimmed.
	checkGap := func(end record.Offset) {
		if end > next && x.View().HasOpen() {
			x.Lose(end, errors.New("its marker may be among corrupt records"))
		}
	}
	err := r.Replay(log.Shard, from, log.End, func(b *wal.Batch) {
		checkGap(b.Base)
		x.Apply(b)
		next = b.End()
	}, func(record.Offset) {})
	checkGap(log.End)
	if _, isCorruption := errors.AsType[*wal.CorruptionError](err); err != nil && !isCorruption {
		x.Lose(log.End, err)
	}
	return err
}

// Apply implements State. It also takes the batch that sets the start of the live log.
func (d *Transactions) Apply(b *wal.Batch) {
	switch {
	case b.IsTransactional:
		d.EnsureIndex().Apply(b)
		d.OnChanged()
	case b.IsSetStart() && d.Index() != nil:
		d.Index().Prune(b.Base)
		d.OnChanged()
	}
}

// Resume implements State.
func (d *Transactions) Resume() {
	d.state.CompareAndSwap(&unloadedTransactions, nil) // a shard without a log is not loaded
	if state := d.state.Load(); state != nil {
		state.snapshotter.Reset(true)
	}
}

// RollBack implements State.
func (d *Transactions) RollBack(committed record.Offset) {
	if x := d.Index(); x != nil {
		x.RollBack(committed)
		d.OnChanged()
	}
}

// Reset implements State.
func (d *Transactions) Reset() {
	if d.Index() == nil {
		return
	}
	state := d.state.Swap(&unloadedTransactions)
	state.index.Abandon()
	state.snapshotter.Reset(false)
	d.Shard.PinProducers(nil)
	delete(d.Shard.Core().WithTransactions, d)
}

// MemoryBytes implements State.
func (d *Transactions) MemoryBytes() int64 {
	if x := d.Index(); x != nil {
		return x.MemoryBytes() + int64(unsafe.Sizeof(transactionState{}))
	}
	return 0
}
