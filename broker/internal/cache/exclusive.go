package cache

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/cache/cachestate"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/logread"
	"felix/core"
	"felix/core/silence"
	"felix/wal"
	"felix/wal/record"
)

// This file lets a component of the broker keep its state in memory and store it in a cache shard.

// An ExclusiveCache is the only writer of a durable cache shard, for as long as this broker serves the shard
// without interruption. Its writes are applied in the order of the calls and are never forwarded. After a
// write has failed, all later writes fail too. A successful write therefore proves that the stored state is
// the result of Scan and of all writes so far.
//
// Keys are not subject to quotas, so the owner must limit them. The methods are safe for concurrent use and
// must not be called on an event loop.
type ExclusiveCache struct {
	shard         *shard.Shard
	servingPeriod uint32
	hasEnded      atomic.Bool
	writtenUpTo   record.Offset // the end of the changes that the owner has seen; owned by the loop
}

// Shard returns the shard to which x writes.
func (x *ExclusiveCache) Shard() *shard.Shard { return x.shard }

// OpenExclusiveOffCore returns a new writer of the cache shard, which invalidates all earlier writers. It
// returns ErrNotLeader if this broker does not serve the shard.
func OpenExclusiveOffCore(s *shard.Shard) (*ExclusiveCache, error) {
	x := &ExclusiveCache{shard: s}
	if err := s.Host().RunOffCore(func(*core.Loop) { x.servingPeriod = s.ServingPeriod.Add(1) }); err != nil {
		return nil, err
	}
	if !x.IsValid() {
		return nil, model.ErrNotLeader
	}
	return x, nil
}

// IsValid reports whether no write has failed and the shard has been served here since the writer was opened.
// It does not block. Only a completed write proves that no other broker has become the leader.
func (x *ExclusiveCache) IsValid() bool {
	s := x.shard
	return s.ServedLocally() && s.ServingPeriod.Load() == x.servingPeriod && s.Current() == s && !x.hasEnded.Load()
}

// An ExclusiveWrite is an atomic group of puts and deletes. Without changes, it waits for the earlier writes
// and confirms the leadership with a quorum.
type ExclusiveWrite struct {
	Changes []cachestate.Change
	// MayUseReserve lets the write proceed on a full disk, as deletes and settlements do.
	MayUseReserve bool
	// IsProbe makes a write without changes fail if the log would reject a small change. That failure
	// does not invalidate the writer.
	IsProbe bool

	owner   *ExclusiveCache
	term    wal.Term
	outcome model.Outcome
	done    chan struct{}
}

// Submit starts w, which the caller must not modify afterwards. It blocks only while the loop's inbox is full.
func (x *ExclusiveCache) Submit(w *ExclusiveWrite) {
	w.owner = x
	w.done = make(chan struct{})
	if x.shard.Host().Loop().PostOffCore((*exclusiveCall)(w)) != nil {
		(*exclusiveCall)(w).finish(model.NotLeader)
	}
}

// Wait returns Succeeded once the write is committed, or the reason for its failure. It returns OutcomeUnknown
// if ctx ends first. Several goroutines may wait.
func (w *ExclusiveWrite) Wait(ctx context.Context) model.Outcome {
	select {
	case <-w.done:
		return w.outcome
	case <-ctx.Done():
		return model.OutcomeUnknown
	}
}

// WaitWithTimeout is like Wait, but also ends after timeout has passed without progress of the lane's replication.
func (w *ExclusiveWrite) WaitWithTimeout(ctx context.Context, timeout time.Duration) model.Outcome {
	ctx, cancel := silence.WithTimeout(ctx, timeout, w.owner.shard.Lane().SilenceOffCore)
	defer cancel()
	return w.Wait(ctx)
}

// IsDone reports whether Wait would return at once.
func (w *ExclusiveWrite) IsDone() bool {
	select {
	case <-w.done:
		return true
	default:
		return false
	}
}

// An exclusiveCall is an ExclusiveWrite in progress. The separate type keeps the callback methods out of the
// exported API.
type exclusiveCall ExclusiveWrite

// Run implements core.Task.
func (w *exclusiveCall) Run(l *core.Loop) {
	if !w.owner.IsValid() {
		w.finish(model.NotLeader)
		return
	}
	w.owner.shard.Changelog().Submit(l, w)
}

// SpaceNeeded implements changelog.Request.
func (w *exclusiveCall) SpaceNeeded() (bytes int, mayUseReserve bool) {
	if w.IsProbe {
		bytes = changeOverheadBytes
	}
	for i := range w.Changes {
		bytes += len(w.Changes[i].Key) + len(w.Changes[i].Value) + changeOverheadBytes
	}
	return bytes, w.MayUseReserve
}

// Serve implements changelog.Request.
func (w *exclusiveCall) Serve(l *core.Loop, o model.Outcome) {
	x := w.owner
	if o == model.Pending && !x.IsValid() {
		o = model.NotLeader
	}
	if o != model.Pending {
		w.finish(o)
		return
	}
	store := storeOf(x.shard)
	w.term = x.shard.Term()
	for i := range w.Changes {
		x.writtenUpTo = store.appendChange(l, &w.Changes[i]) + 1
	}
	store.changelog.WaitForCommit(l, x.writtenUpTo, w)
}

// OnCommitted implements changelog.CommitWaiter.
func (w *exclusiveCall) OnCommitted(l *core.Loop, ok bool) {
	switch s := w.owner.shard; {
	case !ok:
		w.owner.hasEnded.Store(true)
		w.finish(s.AbandonedOutcome())
	case len(w.Changes) > 0:
		w.finish(model.Succeeded)
	default:
		s.CheckLeadership(l, w.term, w)
	}
}

// OnLeadershipChecked implements lane.LeadershipWaiter.
func (w *exclusiveCall) OnLeadershipChecked(_ *core.Loop, ok bool) {
	if ok {
		w.finish(model.Succeeded)
	} else {
		w.finish(model.NotLeader)
	}
}

func (w *exclusiveCall) finish(o model.Outcome) {
	if o != model.Succeeded && !w.IsProbe {
		w.owner.hasEnded.Store(true)
	}
	w.Changes = nil
	w.outcome = o
	close(w.done)
}

// scanPageKeys is the approximate number of keys that Scan examines in one pass of the loop.
const scanPageKeys = 256

// A scannedEntry is an entry that Scan has found.
type scannedEntry struct {
	key, value []byte
	offset     record.Offset // of the value in the changelog
}

// Scan calls visit for every key with its committed value, in no particular order, and passes the ownership of
// both slices. It must not run concurrently with writes. It blocks on the disk. After an error the caller may
// open a new writer and scan again.
//
// If corruption has destroyed changes that no replica can restore, Scan returns the remaining values, which may
// be outdated, and sets possiblyStale.
func (x *ExclusiveCache) Scan(ctx context.Context, visit func(key, value []byte)) (possiblyStale bool, err error) {
	var inMemory, onDisk []scannedEntry
	for cursor := uint64(0); cursor < cachestate.EndCursor && x.IsValid(); {
		err := x.shard.Host().RunOffCore(func(*core.Loop) {
			if !x.IsValid() {
				return
			}
			store := storeOf(x.shard)
			x.writtenUpTo = store.changelog.NextOffset()
			cursor = store.Scan(cursor, nil, 0, scanPageKeys, func(key []byte, e cachestate.Entry) {
				possiblyStale = possiblyStale || e.PossiblyStale
				if value, ok := store.Value(&e); ok {
					inMemory = append(inMemory, scannedEntry{key: bytes.Clone(key), value: bytes.Clone(value)})
				} else {
					onDisk = append(onDisk, scannedEntry{key: bytes.Clone(key), offset: e.Offset})
				}
			})
		})
		if err != nil {
			return false, err
		}
	}
	barrier := new(ExclusiveWrite)
	x.Submit(barrier)
	if o := barrier.Wait(ctx); o != model.Succeeded {
		return false, fmt.Errorf("scan %s: %v", x.shard.Stream().ShardName(x.shard.Index()), o)
	}
	for _, e := range inMemory {
		visit(e.key, e.value)
	}
	// In the order of the log, each batch is read once, however many values it holds.
	slices.SortFunc(onDisk, func(a, b scannedEntry) int { return cmp.Compare(a.offset, b.offset) })
	cursor := x.shard.Log().Open(0)
	defer cursor.Close()
	for _, e := range onDisk {
		value, err := readCacheValue(x.shard.Log(), &cursor, e.offset)
		switch {
		case ctx.Err() != nil:
			return false, ctx.Err()
		case err == nil:
			visit(e.key, value)
		case x.isLost(&e, err):
			possiblyStale = true
		default:
			return false, err
		}
	}
	return possiblyStale, nil
}

// readCacheValue advances a cursor of log to the put at the given offset, and returns a copy of its value. It blocks
// on a turn and the disk.
func readCacheValue(log logread.Log, cursor *logread.Cursor, offset record.Offset) ([]byte, error) {
	release := log.Acquire(logread.Small)
	defer release()
	defer cursor.ReleaseBudget()
	stored, err := cursor.ReadRecord(offset, 0)
	if err != nil {
		return nil, err
	}
	var change cachestate.Change
	if len(stored) == 0 || !change.Parse(offset, stored[1:]) {
		return nil, fmt.Errorf("read cache value: change at offset %d is not a valid value", offset)
	}
	return bytes.Clone(change.Value), nil
}

// isLost reports whether the error of reading e is permanent. It is not if another replica can repair the
// corruption, or if a rewrite has moved the value meanwhile.
func (x *ExclusiveCache) isLost(e *scannedEntry, readErr error) (isLost bool) {
	s := x.shard
	if _, corrupt := errors.AsType[*wal.CorruptionError](readErr); corrupt {
		return !s.Log().RequestRepair()
	}
	if _, trimmed := errors.AsType[*wal.TrimmedError](readErr); !trimmed {
		return false
	}
	err := s.Host().RunOffCore(func(*core.Loop) {
		isLost = x.IsValid() && storeOf(s).Lookup(false, e.key, 0).Offset == e.offset
	})
	return err == nil && isLost
}
