package derived

import (
	"fmt"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard/changelog"
	"felix/broker/internal/shard/dedup"
	"felix/broker/internal/shard/lane"
	"felix/broker/internal/shard/logread"
	"felix/core"
	"felix/wal"
	"felix/wal/record"
)

// A State is state that every replica derives from the records and snapshot slots of a shard. The leader
// updates it as it appends, and these methods cover every other event. All except Load run on the shard's loop. An
// in-memory shard calls only Reset and MemoryBytes.
type State interface {
	// Load fills the empty state from the log: at startup, on a new replica, and after a move. It blocks on the
	// disk, and may access the state only through r. It skips unreadable data with a warning.
	Load(log wal.ShardState, r changelog.Restorer)
	// Apply applies a committed batch on a follower. The batch holds records or the value of any snapshot slot.
	Apply(b *wal.Batch)
	// Resume is called when this broker takes the shard over. Its own earlier writes to a slot may have been
	// lost or overwritten by then.
	Resume()
	// RollBack undoes the effects of the records from the offset committed on, when this broker stops serving the
	// shard. Their appends have not been completed yet. If they commit later, they are passed to Apply.
	RollBack(committed record.Offset)
	// Reset empties the state and frees its memory.
	Reset()
	// MemoryBytes returns, in constant time, the memory that the shard must charge to its tenant for the state.
	MemoryBytes() int64
}

// A Shard is the owner of a State. Its methods run on its loop, but any goroutine may call Log and Writer.
type Shard interface {
	Index() uint32
	Log() logread.Log
	Writer() *lane.Writer // nil for an in-memory shard
	Offsets() Offsets
	ServedLocally() bool
	Stream() Stream
	Core() *Core
	// GrowthWindow returns the duration of PhaseWindow.
	GrowthWindow() time.Duration
	// IsOlderThan reports whether the wall clock proves that a record with the given append time is older than
	// maxAge. This broker has known the record for heldFor.
	IsOlderThan(maxAge time.Duration, appendMicros int64, heldFor time.Duration) bool
	// WriteFirstOffset must precede the first write to a durable shard. It returns the lane's error.
	WriteFirstOffset() error
	// ScheduleChecks starts the periodic calls of IDs.Expire, Transactions.Check and GrowthMarks.Advance.
	ScheduleChecks(l *core.Loop)
	// UpdateUsage charges the tenant after State.MemoryBytes has changed.
	UpdateUsage()
	// PinProducers sets dedup.Producers.IsPinned.
	PinProducers(isPinned func(id uint64) bool)
	// Warn reports a problem of a follower to the operator.
	Warn(message string)
}

// A Stream supplies the current settings of a shard's stream.
type Stream interface {
	KeyHistory() model.KeyHistory
	DedupWindow() time.Duration
	Deleted() bool
}

// Offsets holds the oldest retained offset of a shard, which is 0 in memory, and two of its watermarks.
type Offsets struct{ Start, Committed, Appended record.Offset }

// A Core holds the state that the shards of one core share. The zero value is ready for use.
type Core struct {
	Splitter dedup.Splitter
	// StaleSnapshots lists the snapshotters whose state is newer than their last snapshot. It is read-only for
	// other packages.
	StaleSnapshots []*Snapshotter
	// WithTransactions holds the states that have an open transaction. It is read-only likewise.
	WithTransactions map[*Transactions]struct{}
	snapshotBuf      []byte // reused to encode snapshots
}

// writeSlot writes value to one of a durable shard's snapshot slots. See wal.SnapshotSlot for offset.
func writeSlot(s Shard, slot uint8, offset record.Offset, value []byte, mode wal.Mode) error {
	w := s.Writer()
	return w.WriteSlot(w.ID, slot, offset, value, mode)
}

// warnAbout returns a function that passes an error in reading derived state to warn, together with its impact.
// The function ignores nil.
func warnAbout(s Shard, warn func(string), impact string) func(error) {
	return func(err error) {
		if err != nil {
			warn(fmt.Sprintf("lane %d: %s: %s: %v", s.Writer().Lane.ID(), s.Log().Name(), impact, s.Log().ReadError(err)))
		}
	}
}
