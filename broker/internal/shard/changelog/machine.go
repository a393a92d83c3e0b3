package changelog

import (
	"felix/broker/internal/base/model"
	"felix/core"
	"felix/wal/record"
)

// A StateMachine is in-memory state derived from the changes in a changelog, such as consumer
// groups or cache entries. It performs no I/O and reads no clock. It is owned by the shard's loop,
// except at startup, when another goroutine restores it before the loops run.
//
// A change holds the resulting state, such as the counter's new value, and never a delta. It can
// therefore be applied more than once, and on top of a later state.
//
// The state is divided into PartitionsPerMachine partitions for checkpoints. Each change belongs to
// one partition, chosen by a hash of its key or group name. The hash is stable across restarts, so
// all changes of a key belong to the same partition.
type StateMachine interface {
	// Apply applies the change at the given offset. It is called when the change is appended,
	// before its commit, and during replay. change is valid only during the call. deletesData
	// reports that the change deletes or overwrites user data, which must then leave the disk.
	Apply(at record.Offset, change []byte) (deletesData bool)
	// Commit marks the changes below upTo as committed. Their undo information can be dropped, and
	// watches may see them. It is called before the responses that waited for the commit are sent.
	Commit(upTo record.Offset)
	// Rollback undoes the changes at or after the given offset, newest first.
	Rollback(from record.Offset)
	// AppendPartition appends a snapshot of the committed state of a partition to dst. It appends
	// nothing for an empty partition.
	AppendPartition(dst []byte, partition int) []byte
	// RestorePartition loads a snapshot into an empty partition. After an error the partition is still
	// empty. An error that wraps record.ErrUnknownFormat stops the changelog.
	RestorePartition(partition int, snapshot []byte) error
	// MarkPartitionStale reports that corruption has destroyed changes of a partition below the
	// given offset. Entries that have not changed since then are possibly stale, and
	// AppendPartition must save that fact. It is called in log order with Apply.
	MarkPartitionStale(partition int, below record.Offset)
	// OldestNeededOffset returns the lowest offset that the state machine may still read from the log,
	// including after a Rollback. It may underestimate. math.MaxUint64 means that no change is
	// needed.
	OldestNeededOffset() record.Offset
	// CheckChange is called before a stored change is replayed. An error means that the change has an
	// unknown format, and stops the changelog.
	CheckChange(change []byte) error

	// OldestLiveOffset returns an offset below which RewriteIfLive finds nothing. Unlike
	// OldestNeededOffset, it ignores reads in progress.
	OldestLiveOffset() record.Offset
	// RewriteIfLive returns a change that writes the data of the change at the given offset again, or
	// nil if the state no longer refers to that data. The result is valid until the next call.
	RewriteIfLive(at record.Offset, change []byte) []byte
	// LiveSize estimates what a full rewrite writes: the bytes of the rewritten changes, and the
	// number of small entries that exist only in the checkpoint.
	LiveSize() (logBytes int64, entries int)

	// HasDeadlines reports whether the state may contain times of the changelog's clock, which must
	// then be saved too.
	HasDeadlines() bool
	// Shrink frees the unused capacity that a burst of changes has left.
	Shrink()
}

// PartitionsPerMachine is the number of partitions into which a checkpoint divides a state machine.
// It is part of the on-disk format.
const PartitionsPerMachine = 120

// A Kind identifies the state machine to which a change applies. It is part of the on-disk
// format.
type Kind uint8

const (
	KindGroup           Kind = 0 // consumer groups and their dead letters; only for streams
	KindCache           Kind = 1 // cache values, counters, and state written by commits
	KindIdempotentWrite Kind = 2 // results of idempotent writes; uses only partition 0
	numKinds            Kind = 3
)

// HeaderBytes is the overhead of each change in a changelog: a length prefix and the slot
// byte.
const HeaderBytes = record.LengthPrefixBytes + 1

// A CommitWaiter waits for a changelog to be committed up to an offset.
type CommitWaiter interface {
	// OnCommitted is called once, on the loop. ok is false if the stream was deleted, the disk
	// failed or leadership was lost. The waiter's own changes may or may not survive in that case,
	// and the state that it read may have been rolled back.
	OnCommitted(l *core.Loop, ok bool)
}

// A Request reads or changes the state machines of a changelog. Requests are served in
// submission order.
type Request interface {
	// SpaceNeeded returns the maximum number of bytes that Serve appends, including
	// HeaderBytes per change, or 0 for a read. mayUseReserve allows the request to use the
	// emergency reserve when the disk is full. It is true for deliveries, settlements, deletes and
	// the copies of a rewrite, which help to free space, and false for puts and adds.
	SpaceNeeded() (bytes int, mayUseReserve bool)
	// Serve is called once, on the loop. If o is Pending, the space is reserved and the request may
	// append changes. Otherwise o is the reason for the rejection, and Serve must not append:
	// DiskFull, StorageFailed, StreamDeleted, NotLeader, TooLarge or Overloaded.
	Serve(l *core.Loop, o model.Outcome)
}
