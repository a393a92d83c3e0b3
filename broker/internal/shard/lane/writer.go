package lane

import (
	"fmt"

	"felix/broker/internal/base/model"
	"felix/core"
	"felix/wal"
	"felix/wal/record"
)

// A TokenKind selects the receiver of the completion of a batch.
type TokenKind uint64

// Token kinds. The low tokenKindBits bits of a completion token hold its kind, and the other bits index
// Lane.writers.
const (
	TokenAppend            TokenKind = iota // records
	TokenDelete                             // the last batch of a Writer
	TokenNoWaiter                           // snapshot slots and start offsets, which have no waiter
	TokenChangelog                          // changelog changes whose completion commits them
	TokenUnsyncedChangelog                  // changelog changes that may not be synced yet
	TokenRewrite                            // the last write of a full rewrite
	tokenLaneWrite                          // the batches of a Write; has no index

	tokenKindBits = 3
)

// A Sink receives the completions of batches, on the loop.
type Sink interface {
	// OnDurable records that the batch that ends at upTo has completed, or has failed with err. It must not append.
	OnDurable(kind TokenKind, upTo record.Offset, err error)
	// ProcessCompletions acts on the recorded completions, and may append. It does not follow a completion of the
	// kind TokenDelete or TokenRewrite.
	ProcessCompletions(l *core.Loop)
}

// A Writer issues the completion tokens for the two logs that a lane stores under one storage ID, and directs
// their completions to the sinks. It is owned by the lane's loop, and must not be copied after its first use.
type Writer struct {
	Lane      *Lane  // never changes
	ID        uint64 // the storage ID without model.LogIDBits; never changes
	Records   Sink   // receives TokenAppend and TokenDelete
	Changelog Sink   // receives TokenChangelog, TokenUnsyncedChangelog and TokenRewrite

	tokenIndex          uint32 // index in Lane.writers
	hasTokenIndex       bool   // tokenIndex is valid
	hasCompletedRecords bool   // listed in Lane.completedRecords
	hasCompletedChanges bool   // listed in Lane.completedChangelogs
}

// Token returns the completion token to append a batch with. The token encodes its kind and the writer's
// index, which is assigned here on first use.
func (w *Writer) Token(kind TokenKind) uint64 {
	if ln := w.Lane; !w.hasTokenIndex {
		w.hasTokenIndex = true
		if n := len(ln.freeTokenIndexes); n > 0 {
			w.tokenIndex = ln.freeTokenIndexes[n-1]
			ln.freeTokenIndexes = ln.freeTokenIndexes[:n-1]
			ln.writers[w.tokenIndex] = w
		} else {
			w.tokenIndex = uint32(len(ln.writers))
			ln.writers = append(ln.writers, w)
		}
	}
	return uint64(w.tokenIndex)<<tokenKindBits | uint64(kind)
}

// Release frees the token index of a writer that has no batch in flight.
func (w *Writer) Release() {
	if ln := w.Lane; w.hasTokenIndex {
		w.hasTokenIndex = false
		ln.writers[w.tokenIndex] = nil
		ln.freeTokenIndexes = append(ln.freeTokenIndexes, w.tokenIndex)
	}
}

// WriteSlot appends a snapshot slot to id, which is one of the writer's two logs. It copies value, reports no
// completion, and returns the errors of wal.Lane.Append.
func (w *Writer) WriteSlot(id uint64, slot uint8, offset record.Offset, value []byte, mode wal.Mode) error {
	b := &w.Lane.slotBatch
	*b = wal.Batch{Kind: wal.KindSnapshotSlot, Slot: slot, Shard: id, Base: offset, Records: value}
	_, err := w.Lane.Log().Append(b, mode, w.Token(TokenNoWaiter))
	b.Records = nil
	return err
}

// SetStart calls wal.Lane.SetStart for id, which is one of the writer's two logs. It reports no completion.
func (w *Writer) SetStart(id uint64, start record.Offset, mode wal.Mode) error {
	return w.Lane.Log().SetStart(id, start, mode, w.Token(TokenNoWaiter))
}

// DrainCompletions processes the log's pending completions and returns their number.
func (ln *Lane) DrainCompletions(l *core.Loop) int {
	n := ln.Log().Drain(ln)
	ln.processCompletions(l)
	return n
}

// processCompletions acts on the completions that OnDurable has recorded.
func (ln *Lane) processCompletions(l *core.Loop) {
	// Changelogs come first, so that a reader who sees the records of a commit also sees its changes.
	for i, w := range ln.completedChangelogs {
		ln.completedChangelogs[i] = nil
		w.hasCompletedChanges = false
		w.Changelog.ProcessCompletions(l)
	}
	ln.completedChangelogs = ln.completedChangelogs[:0]
	for i, w := range ln.completedRecords {
		ln.completedRecords[i] = nil
		w.hasCompletedRecords = false
		w.Records.ProcessCompletions(l)
	}
	ln.completedRecords = ln.completedRecords[:0]
	ln.completeWrites(l)
}

// OnDurable implements wal.CompletionSink. It only records the completion, because a response
// callback may append again and the log does not allow that during Drain.
func (ln *Lane) OnDurable(id uint64, upTo record.Offset, token uint64, err error) {
	kind := TokenKind(token & (1<<tokenKindBits - 1))
	if kind == tokenLaneWrite {
		ln.onWriteDurable(err)
		return
	}
	slot := token >> tokenKindBits
	w := ln.writers[slot]
	if w == nil || w.ID != id&^model.LogIDBits {
		panic(fmt.Sprintf("BUG: lane: completion for shard %d in lane %d does not match slot %d", id, ln.id, slot))
	}
	switch kind {
	case TokenChangelog, TokenUnsyncedChangelog:
		w.Changelog.OnDurable(kind, upTo, err)
		if !w.hasCompletedChanges {
			w.hasCompletedChanges = true
			ln.completedChangelogs = append(ln.completedChangelogs, w)
		}
	case TokenRewrite:
		w.Changelog.OnDurable(kind, upTo, err)
	case TokenAppend:
		w.Records.OnDurable(kind, upTo, err)
		if !w.hasCompletedRecords {
			w.hasCompletedRecords = true
			ln.completedRecords = append(ln.completedRecords, w)
		}
	case TokenDelete:
		w.Records.OnDurable(kind, upTo, err)
		w.Release()
	}
}
