package shard

import (
	"encoding/binary"
	"errors"
	"hash/maphash"
	"slices"
	"sort"

	"felix/core"
	"felix/wal"
	"felix/wal/record"
)

// A stateMachine is state that follows from the changes of a ledger: groups, or keyed entries. It has no socket, disk or clock.
// It is owned by the shard's loop; at a start another goroutine fills it before the loops run.
//
// A change says the result and never the difference: the sum, the attempts, the time when it is due. So it may be
// applied again, and onto a later state. Each change belongs to one of partsPerMachine parts of the state, which its author
// names when it is noted: a hash of the key or of the group's name modulo partsPerMachine. The hash is the same in every
// life, and every change of a key names the same part.
type stateMachine interface {
	// Apply takes up the change at an offset: as soon as it is noted, and at a start. change is valid during the call.
	Apply(at record.Offset, change []byte)
	// Commit says that the changes below upTo stand: what they replaced may be forgotten, and watches may see them. It
	// comes before the answers that waited for them.
	Commit(upTo record.Offset)
	// Rollback undoes the changes from an offset on, the newest first.
	Rollback(from record.Offset)
	// AppendPart appends the committed state of a part to dst, without the changes that may still be rolled back. When
	// it appends nothing the part is empty.
	AppendPart(dst []byte, part int) []byte
	// RestorePart reads a part back into a fold that has nothing of it. After an error it has nothing of it either.
	RestorePart(part int, snapshot []byte) error
	// Lose says that changes of a part are lost to damage, the newest of them below an offset. What was not changed
	// since is doubtful. It comes in order with Apply, and AppendPart keeps the doubt.
	Lose(part int, below record.Offset)
	// Oldest returns an offset below which no change is read any more (ReadOffCore): neither for what is there, nor for
	// what a Rollback would bring back. It may be lower than it could be; math.MaxUint64 means that none is.
	Oldest() record.Offset
}

// partsPerMachine is how many parts the state of a fold has in checkpoints. It is part of what is on disk.
const partsPerMachine = 120

// A changeKind names the fold of a change. It is on disk.
type changeKind uint8

const (
	changeGroup    changeKind = 0 // consumer groups and their dead letters: side logs only
	changeCache    changeKind = 1 // entries of a cache, counters, keyed state of commits
	changeWriter   changeKind = 2 // numbered writes to them; all are in one part
	numChangeKinds changeKind = 3
)

// changeHeaderBytes is what a change takes in a ledger besides its own bytes.
const changeHeaderBytes = record.LengthPrefixBytes + 1

// A commitWaiter waits until what it has seen in a ledger is committed.
type commitWaiter interface {
	// OnCommitted runs once, on the loop. Without ok the stream was deleted, or the disk has failed: whether a change
	// of the waiter stands is not known before the next start, and what it has read may be gone.
	OnCommitted(l *core.Loop, ok bool)
}

// An changelogRequest is a request to the folds of a ledger. Requests are served in the order in which they come.
type changelogRequest interface {
	// SpaceNeeded returns the most bytes that Serve notes, with changeHeaderBytes for each change; 0 for a request that only reads.
	// frees says that they may use what is reserved on a full disk: hand-outs, settles, deletes and copies do, puts and
	// adds do not.
	SpaceNeeded() (bytes int, frees bool)
	// Serve runs once, on the loop: with Pending when the request can be served, and what it notes will be taken.
	// Otherwise it is refused with that outcome, and nothing may be noted: DiskFull, StorageFailed, StreamDeleted,
	// TooLarge or Overloaded.
	Serve(l *core.Loop, o Outcome)
}

// A changelog is a log of changes and the state that follows from them. The shard of a cache is one, under the id of the
// shard; a shard of a durable stream gets one with the first use of a group or of a commit, in the same lane: its side
// log. Of a cache in memory it has no lane, and everything is committed at once.
//
// A request is asked, looks at the folds, notes changes, and has its answer wait for what it has seen:
//
//	g.ask(l, request)                           // now, or when a busy lane has room
//	request.Serve: at := g.note(l, ...)         // applied at once
//	               g.wait(l, at+1, request)     // a read: the newest change of that key plus one, or g.next()
//	request.OnCommitted                         // answer
//
// It is owned by the shard's loop. Its changes are records of the lane, (u8 slot, change) each: the slot is that of the
// register with the checkpoint of the part that the change belongs to.
type changelog struct {
	shard    *Shard
	host     *Host
	lane     *Lane  // nil in memory
	id       uint64 // in the lane
	machines [numChangeKinds]stateMachine
	// hashSeed is for the hash that tells a key's part: a random number that nobody outside knows, and the same for as long
	// as the log lives.
	hashSeed uint64

	// Invariant: start <= committed <= sure <= appended, but for a failed ledger.
	start          record.Offset // oldest change kept
	committed      record.Offset // the folds know of it
	committingUpTo record.Offset // its completion says that everything below is committed; beyond it are lazy changes
	appended       record.Offset // of the next change

	buffer          []byte // noted, and not in the lane yet
	bufferCount     uint32 // of these
	reservedBytes   int64  // for them, in the lane
	needsSync       bool   // one of them is not lazy
	batchesInFlight int    // batches in the lane that are not completed
	durable         record.Offset
	completed       record.Offset // durable, and lazy changes behind it

	waiters        []pendingCommit // by upTo; those before first are gone
	firstWaiter    int
	held           []changelogRequest // while the lane is busy; at most HostConfig.MaxHeld
	scheduled      bool               // in host.ledgers
	hasCompletions bool               // in lane.finished
	writeFailed    bool               // a completion had an error
	failed         bool               // nothing more is taken: the state is that of the last commit
	closed         bool               // the stream was deleted

	// formatErr is set if restore has found data in an unknown format. The state is then incomplete,
	// so the ledger serves no request and writes nothing.
	formatErr error

	checkpoint checkpoint
}

type pendingCommit struct {
	upTo record.Offset
	done commitWaiter
}

const (
	// changelogBatchBytes is how many bytes of changes make a batch of their own: reading one change checks its whole batch.
	changelogBatchBytes = 32 << 10
	// maxBufferedBytes bounds the changes that wait for a busy lane. Beyond it requests are held.
	maxBufferedBytes = 4 << 20
	// maxLazyChanges bounds the changes that are written and not known to be committed, for which folds keep what they
	// replaced.
	maxLazyChanges = 4096
)

// SideLog is set in the number under which a lane keeps the side log of a shard; the others are those of the shard.
const SideLog = 1 << 63

// ensureChangelog returns the ledger of a cache's shard, or the side log of a durable stream's. It is made on first use.
func (s *Shard) ensureChangelog() *changelog {
	if s.changelog != nil {
		return s.changelog
	}
	cl := &changelog{shard: s, host: s.host, closed: s.deleted}
	s.changelog = cl
	if s.log == nil {
		cl.hashSeed = maphash.String(maphash.MakeSeed(), "")
		first := record.Offset(s.host.appendMicros(s.host.loop)) // no version comes back after a restart
		cl.resetOffsets(first, first)
	} else {
		cl.lane, cl.id = s.log.lane, s.log.id
		if s.stream.Config.Kind != KindCache {
			cl.id |= SideLog
			// A lane that was lost begins anew, and no offset is used twice.
			first := s.log.start - s.log.start%record.GenerationOffsets
			cl.resetOffsets(first, first)
		}
		cl.hashSeed = mix64(cl.lane.logID ^ mix64(cl.id))
		cl.failed = slices.Contains(cl.lane.suspect, cl.id)
		cl.lane.changelogs[cl] = struct{}{}
	}
	s.host.newStateMachines(cl)
	return cl
}

// newStateMachines makes the folds of a new ledger.
func newStateMachines(cl *changelog) {
	cl.shard.store = newCacheStore(cl)
	cl.machines[changeCache], cl.machines[changeWriter] = cl.shard.store, cl.shard.store.writers
	if cl.id&SideLog != 0 {
		cl.shard.releaseGroupCount()
		cl.shard.groups = newConsumerGroups(cl.shard)
		cl.machines[changeGroup] = cl.shard.groups
	}
}

func (cl *changelog) resetOffsets(start, end record.Offset) {
	cl.start, cl.committed, cl.committingUpTo, cl.durable, cl.appended = start, end, end, end, end
}

// ask has r served: at once, or behind those that wait while the lane is busy.
func (cl *changelog) submit(l *core.Loop, r changelogRequest) {
	if len(cl.held) == 0 {
		if o, busy := cl.reserveFor(l, r); !busy {
			r.Serve(l, o)
			return
		}
	}
	if len(cl.held) >= cl.host.cfg.MaxHeld {
		r.Serve(l, Overloaded)
		return
	}
	cl.held = append(cl.held, r)
	cl.schedule(l)
}

// admit is ask for what the broker does by itself, such as releasing claims that are over: Pending when changes of up
// to so many bytes may be noted now. Otherwise it is tried again later.
func (cl *changelog) reserveInternal(l *core.Loop, bytes int, mayUseReserve bool) Outcome {
	o, _ := cl.reserve(l, bytes, mayUseReserve)
	return o
}

func (cl *changelog) reserveFor(l *core.Loop, r changelogRequest) (o Outcome, busy bool) {
	bytes, mayUseReserve := r.SpaceNeeded()
	return cl.reserve(l, bytes, mayUseReserve)
}

// reserve makes sure that so many bytes can be noted, or says why not. busy says that they can be soon.
func (cl *changelog) reserve(l *core.Loop, bytes int, mayUseReserve bool) (o Outcome, busy bool) {
	switch {
	case cl.closed:
		return StreamDeleted, false
	case !cl.shard.ServedLocally():
		return NotLeader, cl.shard.raftLane.Load().role == steppingDown // in its turn, behind those under way
	case cl.formatErr != nil:
		return StorageFailed, false
	case bytes == 0 || cl.lane == nil:
		return Pending, false
	case cl.failed:
		return StorageFailed, false
	}
	if len(cl.buffer) >= changelogBatchBytes && !cl.flush(l) && len(cl.buffer) >= maxBufferedBytes {
		return Overloaded, true
	}
	if cl.reservedBytes == 0 {
		bytes += wal.BatchCost
	}
	if err := cl.lane.Log().Reserve(bytes, mayUseReserve); err != nil {
		return outcomeOfLogError(err), errors.Is(err, wal.ErrBusy)
	}
	cl.reservedBytes += int64(bytes)
	cl.schedule(l)
	return Pending, false
}

// note gives a change its offset, applies it, and adds it to what the pass writes. Whoever calls it was served or
// admitted.
func (cl *changelog) append(l *core.Loop, kind changeKind, part int, change []byte) record.Offset {
	cl.needsSync = true
	return cl.appendLazy(l, kind, part, change)
}

// appendLazy is note for a change that nobody waits for, such as a hand-out or a copy: it is written with what else is,
// and synced with the next change that somebody may wait for. A wait for it is possible.
func (cl *changelog) appendLazy(l *core.Loop, kind changeKind, part int, change []byte) record.Offset {
	at := cl.appended
	cl.bufferChange(slotOf(kind, part), change)
	cl.machines[kind].Apply(at, change)
	cl.schedule(l)
	return at
}

// gather adds a change to what is written next.
func (cl *changelog) bufferChange(slot uint8, change []byte) {
	cl.appended++
	if cl.lane != nil {
		cl.buffer = binary.BigEndian.AppendUint32(cl.buffer, uint32(1+len(change)))
		cl.buffer = append(append(cl.buffer, slot), change...)
		cl.bufferCount++
		cl.checkpoint.markChanged(slot, cl.appended)
	}
}

// next returns the offset of the next change.
func (cl *changelog) nextOffset() record.Offset { return cl.appended }

// wait calls w when the changes below upTo are committed: now, or in order of upTo, those of one upTo in order of the
// calls.
func (cl *changelog) waitForCommit(l *core.Loop, upTo record.Offset, w commitWaiter) {
	if cl.lane == nil && upTo > cl.committed {
		cl.commit(l, cl.appended)
	}
	if upTo <= cl.committed || cl.closed || cl.failed {
		w.OnCommitted(l, upTo <= cl.committed)
		return
	}
	if cl.firstWaiter > len(cl.waiters)/2 {
		n := copy(cl.waiters, cl.waiters[cl.firstWaiter:])
		clear(cl.waiters[n:])
		cl.waiters, cl.firstWaiter = cl.waiters[:n], 0
	}
	at := len(cl.waiters)
	if at > cl.firstWaiter && cl.waiters[at-1].upTo > upTo {
		at = cl.firstWaiter + sort.Search(at-cl.firstWaiter, func(i int) bool { return cl.waiters[cl.firstWaiter+i].upTo > upTo })
	}
	cl.waiters = slices.Insert(cl.waiters, at, pendingCommit{upTo, w})
	cl.schedule(l)
}

// commit tells the folds, and then whoever has waited for it.
func (cl *changelog) commit(l *core.Loop, upTo record.Offset) {
	cl.committed = upTo
	cl.committingUpTo = max(cl.committingUpTo, upTo)
	cl.commitMachines(upTo)
	for cl.firstWaiter < len(cl.waiters) && cl.waiters[cl.firstWaiter].upTo <= cl.committed {
		cl.popWaiter().OnCommitted(l, true)
	}
}

func (cl *changelog) popWaiter() commitWaiter {
	w := cl.waiters[cl.firstWaiter].done
	cl.waiters[cl.firstWaiter] = pendingCommit{}
	cl.firstWaiter++
	return w
}

// queue has the host look at the ledger at the end of the pass.
func (cl *changelog) schedule(l *core.Loop) {
	if cl.scheduled || cl.closed {
		return
	}
	cl.scheduled = true
	cl.host.dirtyChangelogs = append(cl.host.dirtyChangelogs, cl)
	if cl.host.lastWorkPass == l.Now() {
		l.WakeOffCore() // Work may have run in this pass already
	}
}

// work is the ledger's part of Host.Work: it writes what was noted, and serves whom the lane has held up.
func (cl *changelog) work(l *core.Loop) {
	if cl.lane == nil {
		cl.scheduled = false
		cl.commit(l, cl.appended)
		return
	}
	busy := !cl.flush(l)
	for !busy && len(cl.held) > 0 {
		var o Outcome
		r := cl.held[0]
		if o, busy = cl.reserveFor(l, r); !busy {
			cl.held = cl.held[1:]
			r.Serve(l, o)
		}
	}
	if busy = !cl.flush(l) || busy; busy {
		cl.host.dirtyChangelogs = append(cl.host.dirtyChangelogs, cl) // for the pass of the next completion, or of the timer
		cl.host.scheduleRetry(l)
		return
	}
	cl.scheduled = false
	cl.checkpointIfDue()
}

// write hands what was noted to the lane as one batch. It returns false when that has to wait.
func (cl *changelog) flush(l *core.Loop) bool {
	if cl.failed || cl.closed || !cl.shard.ServedLocally() {
		return true
	}
	if n := len(cl.waiters); n > cl.firstWaiter && cl.waiters[n-1].upTo > cl.committingUpTo {
		if cl.bufferCount == 0 { // the completion of a change of nothing says that the lazy ones before it are committed
			if err := cl.lane.Log().Reserve(wal.BatchCost+changeHeaderBytes, true); err != nil {
				return cl.handleWriteError(l, err)
			}
			cl.reservedBytes += wal.BatchCost + changeHeaderBytes
			cl.bufferChange(slotNoOp, nil)
		}
		cl.needsSync = true
	}
	if cl.bufferCount == 0 {
		if cl.reservedBytes > 0 {
			cl.lane.Log().Unreserve(cl.reservedBytes)
			cl.reservedBytes = 0
		}
		return true
	}
	mode, token := cl.shard.stream.settings.Load().FsyncMode, tokenChangelog
	if !cl.needsSync && cl.appended-cl.committingUpTo < maxLazyChanges {
		mode, token = max(mode, wal.Periodic), tokenLazy
	}
	b, err := cl.buildBatch(l)
	if err == nil {
		_, err = cl.lane.Log().Append(b, mode, cl.lane.token(cl.shard, token))
	}
	if err != nil {
		return cl.handleWriteError(l, err)
	}
	cl.onBatchWritten(token == tokenChangelog)
	return true
}

// refused acts on an error of the lane. It returns false when the lane is to be asked again.
func (cl *changelog) handleWriteError(l *core.Loop, err error) bool {
	if errors.Is(err, wal.ErrBusy) || errors.Is(err, wal.ErrDiskFull) || cl.batchesInFlight > 0 {
		return false // what is in the lane completes first, whatever its outcome
	}
	cl.fail(l)
	return true
}

// batch returns what was noted, as a batch for the lane.
func (cl *changelog) buildBatch(l *core.Loop) (*wal.Batch, error) {
	ln, base := cl.lane, cl.appended-record.Offset(cl.bufferCount)
	if end, _ := ln.Log().End(cl.id); end == 0 && base > 0 { // the first batch of a later life
		if err := ln.Log().SetStart(cl.id, base, wal.None, ln.token(cl.shard, tokenOther)); err != nil {
			return nil, err
		}
	}
	ln.changelogBatch = wal.Batch{Kind: wal.KindRecords, Shard: cl.id, Base: base, Count: cl.bufferCount, Time: cl.host.appendMicros(l),
		Records: cl.buffer, ReservedBytes: cl.reservedBytes}
	return &ln.changelogBatch, nil
}

// written notes that the lane has the batch.
func (cl *changelog) onBatchWritten(commits bool) {
	cl.lane.appendedBytes += uint64(len(cl.buffer)) + batchOverheadBytes
	if commits {
		cl.committingUpTo = cl.appended
	}
	cl.batchesInFlight++
	cl.buffer, cl.bufferCount, cl.reservedBytes, cl.needsSync = cl.buffer[:0], 0, 0, false
	if cap(cl.buffer) > 2*changelogBatchBytes {
		cl.buffer = nil
	}
}

// onDurable takes a completion. It only records it: see Lane.OnDurable.
func (cl *changelog) onDurable(upTo record.Offset, commits bool, err error) {
	cl.batchesInFlight--
	switch {
	case err != nil:
		cl.writeFailed = true
	case commits:
		cl.durable, cl.completed = upTo, upTo
	default:
		cl.completed = upTo
	}
}

// complete acts on the completions of a pass.
func (cl *changelog) processCompletions(l *core.Loop) {
	cl.hasCompletions = false
	if cl.closed || cl.failed {
		return
	}
	if cl.durable > cl.committed {
		cl.commit(l, cl.durable)
	}
	if cl.writeFailed {
		cl.fail(l)
	}
}

// fail ends a ledger whose log has stopped. Its state is that of the last commit from then on, and can be read.
func (cl *changelog) fail(l *core.Loop) {
	if cl.lane.role != standalone {
		return // the lane is about to resign
	}
	cl.failed = true
	cl.rollback()
	cl.abortPending(l, StorageFailed)
}

// undo takes the state back to the last commit.
func (cl *changelog) rollback() {
	for _, f := range cl.machines {
		if f != nil {
			f.Rollback(cl.committed)
		}
	}
	cl.appended, cl.committingUpTo = cl.committed, cl.committed
}

// resume has the folds go on after a start, once there are timers.
func (cl *changelog) resume(l *core.Loop) {
	if cl.shard.store != nil {
		cl.shard.store.resume(l)
	}
}

// close ends the ledger of a deleted stream.
func (cl *changelog) close(l *core.Loop) {
	cl.closed = true
	if cl.lane != nil {
		delete(cl.lane.changelogs, cl)
		cl.lane.Log().Unreserve(cl.reservedBytes)
	}
	cl.abortPending(l, StreamDeleted)
	if cl.shard.store != nil {
		cl.shard.store.close(l)
	}
}

// drop lets go of what was noted and not written, and of whoever waits.
func (cl *changelog) abortPending(l *core.Loop, o Outcome) {
	cl.buffer, cl.bufferCount, cl.reservedBytes = nil, 0, 0
	for cl.firstWaiter < len(cl.waiters) {
		cl.popWaiter().OnCommitted(l, false)
	}
	for len(cl.held) > 0 {
		r := cl.held[0]
		cl.held = cl.held[1:]
		r.Serve(l, o)
	}
}

// ReadOffCore returns a committed change, as it was noted. It may be called from any goroutine but a loop's, and waits
// for the disk. Errors: *wal.TrimmedError, *wal.CorruptionError, or the failed read.
func (cl *changelog) ReadOffCore(at record.Offset) (change []byte, err error) {
	b, err := cl.lane.Log().ReadRecordOffCore(cl.id, at)
	if err != nil {
		return nil, cl.readError(err)
	}
	return b[1:], nil
}

// readError names the ledger in damage that a read has found, and remembers it.
func (cl *changelog) readError(err error) error {
	if found, ok := errors.AsType[*wal.CorruptionError](err); ok {
		return cl.lane.corruptionError(found, cl.displayName())
	}
	return err
}

// name names the ledger to people.
func (cl *changelog) displayName() string {
	name := cl.shard.stream.ShardName(cl.shard.index)
	if cl.id&SideLog != 0 {
		return "groups and keys of " + name
	}
	return name
}

// steadyMicros returns the time in microseconds since 1970 that due times and expiries go by: at the start the later of
// the wall clock and the newest group of the host's lanes, and from then on as much more as the monotonic clock says.
// So a wall clock that is set back or forth lets nothing expire early while the broker runs.
func (h *Host) steadyMicros(l *core.Loop) int64 {
	if h.steadyBaseMicros == 0 {
		h.steadyBaseMicros = max(h.appendMicros(l), h.lastWriteMicros) - l.Now().Microseconds()
	}
	return h.steadyBaseMicros + l.Now().Microseconds()
}
