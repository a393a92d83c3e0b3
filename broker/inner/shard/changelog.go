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

// A fold is state that follows from the changes of a ledger: groups, or keyed entries. It has no socket, disk or clock.
// It is owned by the shard's loop; at a start another goroutine fills it before the loops run.
//
// A change says the result and never the difference: the sum, the attempts, the time when it is due. So it may be
// applied again, and onto a later state. Each change belongs to one of ledgerParts parts of the state, which its author
// names when it is noted: a hash of the key or of the group's name modulo ledgerParts. The hash is the same in every
// life, and every change of a key names the same part.
type fold interface {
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

// ledgerParts is how many parts the state of a fold has in checkpoints. It is part of what is on disk.
const ledgerParts = 120

// A changeKind names the fold of a change. It is on disk.
type changeKind uint8

const (
	changeGroup  changeKind = iota // consumer groups and their dead letters: side logs only
	changeKeyed                    // entries of a cache, counters, keyed state of commits
	changeWriter                   // numbered writes to them; all are in one part
	changeKinds
)

// changeBytes is what a change takes in a ledger besides its own bytes.
const changeBytes = record.LengthPrefixBytes + 1

// A committer waits until what it has seen in a ledger is committed.
type committer interface {
	// OnCommitted runs once, on the loop. Without ok the stream was deleted, or the disk has failed: whether a change
	// of the waiter stands is not known before the next start, and what it has read may be gone.
	OnCommitted(l *core.Loop, ok bool)
}

// An asker is a request to the folds of a ledger. Requests are served in the order in which they come.
type asker interface {
	// Needs returns the most bytes that Serve notes, with changeBytes for each change; 0 for a request that only reads.
	// frees says that they may use what is reserved on a full disk: hand-outs, settles, deletes and copies do, puts and
	// adds do not.
	Needs() (bytes int, frees bool)
	// Serve runs once, on the loop: with Pending when the request can be served, and what it notes will be taken.
	// Otherwise it is refused with that outcome, and nothing may be noted: DiskFull, StorageFailed, StreamGone,
	// TooLarge or Overloaded.
	Serve(l *core.Loop, o Outcome)
}

// A ledger is a log of changes and the state that follows from them. The shard of a cache is one, under the id of the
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
type ledger struct {
	shard *Shard
	host  *Host
	lane  *Lane  // nil in memory
	id    uint64 // in the lane
	folds [changeKinds]fold
	// seed is for the hash that tells a key's part: a random number that nobody outside knows, and the same for as long
	// as the log lives.
	seed uint64

	// Invariant: start <= committed <= sure <= appended, but for a failed ledger.
	start     record.Offset // oldest change kept
	committed record.Offset // the folds know of it
	sure      record.Offset // its completion says that everything below is committed; beyond it are lazy changes
	appended  record.Offset // of the next change

	records   []byte // noted, and not in the lane yet
	count     uint32 // of these
	reserved  int64  // for them, in the lane
	urgent    bool   // one of them is not lazy
	inFlight  int    // batches in the lane that are not completed
	durable   record.Offset
	completed record.Offset // durable, and lazy changes behind it

	waiters  []waiter // by upTo; those before first are gone
	first    int
	held     []asker // while the lane is busy; at most HostConfig.MaxHeld
	queued   bool    // in host.ledgers
	finished bool    // in lane.finished
	broken   bool    // a completion had an error
	failed   bool    // nothing more is taken: the state is that of the last commit
	gone     bool    // the stream was deleted

	// unreadable is set if restore has found data in an unknown format. The state is then incomplete,
	// so the ledger serves no request and writes nothing.
	unreadable error

	checkpoint checkpoint
}

type waiter struct {
	upTo record.Offset
	done committer
}

const (
	// fullBatch is how many bytes of changes make a batch of their own: reading one change checks its whole batch.
	fullBatch = 32 << 10
	// maxGathered bounds the changes that wait for a busy lane. Beyond it requests are held.
	maxGathered = 4 << 20
	// maxLazy bounds the changes that are written and not known to be committed, for which folds keep what they
	// replaced.
	maxLazy = 4096
)

// SideLog is set in the number under which a lane keeps the side log of a shard; the others are those of the shard.
const SideLog = 1 << 63

// ledger returns the ledger of a cache's shard, or the side log of a durable stream's. It is made on first use.
func (s *Shard) ledger() *ledger {
	if s.book != nil {
		return s.book
	}
	g := &ledger{shard: s, host: s.host, gone: s.gone}
	s.book = g
	if s.log == nil {
		g.seed = maphash.String(maphash.MakeSeed(), "")
		first := record.Offset(s.host.micros(s.host.loop)) // no version comes back after a restart
		g.begin(first, first)
	} else {
		g.lane, g.id = s.log.lane, s.log.id
		if s.stream.Config.Kind != KindCache {
			g.id |= SideLog
			// A lane that was lost begins anew, and no offset is used twice.
			first := s.log.start - s.log.start%record.GenerationOffsets
			g.begin(first, first)
		}
		g.seed = mix(g.lane.log ^ mix(g.id))
		g.failed = slices.Contains(g.lane.suspect, g.id)
		g.lane.ledgers[g] = struct{}{}
	}
	s.host.newFolds(g)
	return g
}

// newFolds makes the folds of a new ledger.
func newFolds(g *ledger) {
	g.shard.store = newKeyedStore(g)
	g.folds[changeKeyed], g.folds[changeWriter] = g.shard.store, g.shard.store.writers
	if g.id&SideLog != 0 {
		g.shard.uncountGroups()
		g.shard.groups = newGroups(g.shard)
		g.folds[changeGroup] = g.shard.groups
	}
}

func (g *ledger) begin(start, end record.Offset) {
	g.start, g.committed, g.sure, g.durable, g.appended = start, end, end, end, end
}

// ask has r served: at once, or behind those that wait while the lane is busy.
func (g *ledger) ask(l *core.Loop, r asker) {
	if len(g.held) == 0 {
		if o, busy := g.room(l, r); !busy {
			r.Serve(l, o)
			return
		}
	}
	if len(g.held) >= g.host.cfg.MaxHeld {
		r.Serve(l, Overloaded)
		return
	}
	g.held = append(g.held, r)
	g.queue(l)
}

// admit is ask for what the broker does by itself, such as releasing claims that are over: Pending when changes of up
// to so many bytes may be noted now. Otherwise it is tried again later.
func (g *ledger) admit(l *core.Loop, bytes int, frees bool) Outcome {
	o, _ := g.reserve(l, bytes, frees)
	return o
}

func (g *ledger) room(l *core.Loop, r asker) (o Outcome, busy bool) {
	bytes, frees := r.Needs()
	return g.reserve(l, bytes, frees)
}

// reserve makes sure that so many bytes can be noted, or says why not. busy says that they can be soon.
func (g *ledger) reserve(l *core.Loop, bytes int, frees bool) (o Outcome, busy bool) {
	switch {
	case g.gone:
		return StreamGone, false
	case !g.shard.Here():
		return NotLeader, g.shard.home.Load().role == resigning // in its turn, behind those under way
	case g.unreadable != nil:
		return StorageFailed, false
	case bytes == 0 || g.lane == nil:
		return Pending, false
	case g.failed:
		return StorageFailed, false
	}
	if len(g.records) >= fullBatch && !g.write(l) && len(g.records) >= maxGathered {
		return Overloaded, true
	}
	if g.reserved == 0 {
		bytes += wal.BatchCost
	}
	if err := g.lane.Log().Reserve(bytes, frees); err != nil {
		return refusalOf(err), errors.Is(err, wal.ErrBusy)
	}
	g.reserved += int64(bytes)
	g.queue(l)
	return Pending, false
}

// note gives a change its offset, applies it, and adds it to what the pass writes. Whoever calls it was served or
// admitted.
func (g *ledger) note(l *core.Loop, kind changeKind, part int, change []byte) record.Offset {
	g.urgent = true
	return g.noteLazily(l, kind, part, change)
}

// noteLazily is note for a change that nobody waits for, such as a hand-out or a copy: it is written with what else is,
// and synced with the next change that somebody may wait for. A wait for it is possible.
func (g *ledger) noteLazily(l *core.Loop, kind changeKind, part int, change []byte) record.Offset {
	at := g.appended
	g.gather(slotOf(kind, part), change)
	g.folds[kind].Apply(at, change)
	g.queue(l)
	return at
}

// gather adds a change to what is written next.
func (g *ledger) gather(slot uint8, change []byte) {
	g.appended++
	if g.lane != nil {
		g.records = binary.BigEndian.AppendUint32(g.records, uint32(1+len(change)))
		g.records = append(append(g.records, slot), change...)
		g.count++
		g.checkpoint.note(slot, g.appended)
	}
}

// next returns the offset of the next change.
func (g *ledger) next() record.Offset { return g.appended }

// wait calls w when the changes below upTo are committed: now, or in order of upTo, those of one upTo in order of the
// calls.
func (g *ledger) wait(l *core.Loop, upTo record.Offset, w committer) {
	if g.lane == nil && upTo > g.committed {
		g.commit(l, g.appended)
	}
	if upTo <= g.committed || g.gone || g.failed {
		w.OnCommitted(l, upTo <= g.committed)
		return
	}
	if g.first > len(g.waiters)/2 {
		n := copy(g.waiters, g.waiters[g.first:])
		clear(g.waiters[n:])
		g.waiters, g.first = g.waiters[:n], 0
	}
	at := len(g.waiters)
	if at > g.first && g.waiters[at-1].upTo > upTo {
		at = g.first + sort.Search(at-g.first, func(i int) bool { return g.waiters[g.first+i].upTo > upTo })
	}
	g.waiters = slices.Insert(g.waiters, at, waiter{upTo, w})
	g.queue(l)
}

// commit tells the folds, and then whoever has waited for it.
func (g *ledger) commit(l *core.Loop, upTo record.Offset) {
	g.committed = upTo
	g.sure = max(g.sure, upTo)
	g.stand(upTo)
	for g.first < len(g.waiters) && g.waiters[g.first].upTo <= g.committed {
		g.pop().OnCommitted(l, true)
	}
}

func (g *ledger) pop() committer {
	w := g.waiters[g.first].done
	g.waiters[g.first] = waiter{}
	g.first++
	return w
}

// queue has the host look at the ledger at the end of the pass.
func (g *ledger) queue(l *core.Loop) {
	if g.queued || g.gone {
		return
	}
	g.queued = true
	g.host.ledgers = append(g.host.ledgers, g)
	if g.host.worked == l.Now() {
		l.WakeOffCore() // Work may have run in this pass already
	}
}

// work is the ledger's part of Host.Work: it writes what was noted, and serves whom the lane has held up.
func (g *ledger) work(l *core.Loop) {
	if g.lane == nil {
		g.queued = false
		g.commit(l, g.appended)
		return
	}
	busy := !g.write(l)
	for !busy && len(g.held) > 0 {
		var o Outcome
		r := g.held[0]
		if o, busy = g.room(l, r); !busy {
			g.held = g.held[1:]
			r.Serve(l, o)
		}
	}
	if busy = !g.write(l) || busy; busy {
		g.host.ledgers = append(g.host.ledgers, g) // for the pass of the next completion, or of the timer
		g.host.retryLater(l)
		return
	}
	g.queued = false
	g.save()
}

// write hands what was noted to the lane as one batch. It returns false when that has to wait.
func (g *ledger) write(l *core.Loop) bool {
	if g.failed || g.gone || !g.shard.Here() {
		return true
	}
	if n := len(g.waiters); n > g.first && g.waiters[n-1].upTo > g.sure {
		if g.count == 0 { // the completion of a change of nothing says that the lazy ones before it are committed
			if err := g.lane.Log().Reserve(wal.BatchCost+changeBytes, true); err != nil {
				return g.refused(l, err)
			}
			g.reserved += wal.BatchCost + changeBytes
			g.gather(slotNothing, nil)
		}
		g.urgent = true
	}
	if g.count == 0 {
		if g.reserved > 0 {
			g.lane.Log().Unreserve(g.reserved)
			g.reserved = 0
		}
		return true
	}
	mode, token := g.shard.stream.settings.Load().FsyncMode, tokenLedger
	if !g.urgent && g.appended-g.sure < maxLazy {
		mode, token = max(mode, wal.Periodic), tokenLazy
	}
	b, err := g.batch(l)
	if err == nil {
		_, err = g.lane.Log().Append(b, mode, g.lane.token(g.shard, token))
	}
	if err != nil {
		return g.refused(l, err)
	}
	g.written(token == tokenLedger)
	return true
}

// refused acts on an error of the lane. It returns false when the lane is to be asked again.
func (g *ledger) refused(l *core.Loop, err error) bool {
	if errors.Is(err, wal.ErrBusy) || errors.Is(err, wal.ErrDiskFull) || g.inFlight > 0 {
		return false // what is in the lane completes first, whatever its outcome
	}
	g.fail(l)
	return true
}

// batch returns what was noted, as a batch for the lane.
func (g *ledger) batch(l *core.Loop) (*wal.Batch, error) {
	hl, base := g.lane, g.appended-record.Offset(g.count)
	if end, _ := hl.Log().End(g.id); end == 0 && base > 0 { // the first batch of a later life
		if err := hl.Log().SetStart(g.id, base, wal.None, hl.token(g.shard, tokenOther)); err != nil {
			return nil, err
		}
	}
	hl.noted = wal.Batch{Kind: wal.KindRecords, Shard: g.id, Base: base, Count: g.count, Time: g.host.micros(l),
		Records: g.records, ReservedBytes: g.reserved}
	return &hl.noted, nil
}

// written notes that the lane has the batch.
func (g *ledger) written(sure bool) {
	g.lane.bytes += uint64(len(g.records)) + batchOverhead
	if sure {
		g.sure = g.appended
	}
	g.inFlight++
	g.records, g.count, g.reserved, g.urgent = g.records[:0], 0, 0, false
	if cap(g.records) > 2*fullBatch {
		g.records = nil
	}
}

// onDurable takes a completion. It only records it: see Lane.OnDurable.
func (g *ledger) onDurable(upTo record.Offset, sure bool, err error) {
	g.inFlight--
	switch {
	case err != nil:
		g.broken = true
	case sure:
		g.durable, g.completed = upTo, upTo
	default:
		g.completed = upTo
	}
}

// complete acts on the completions of a pass.
func (g *ledger) complete(l *core.Loop) {
	g.finished = false
	if g.gone || g.failed {
		return
	}
	if g.durable > g.committed {
		g.commit(l, g.durable)
	}
	if g.broken {
		g.fail(l)
	}
}

// fail ends a ledger whose log has stopped. Its state is that of the last commit from then on, and can be read.
func (g *ledger) fail(l *core.Loop) {
	if g.lane.role != alone {
		return // the lane is about to resign
	}
	g.failed = true
	g.undo()
	g.drop(l, StorageFailed)
}

// undo takes the state back to the last commit.
func (g *ledger) undo() {
	for _, f := range g.folds {
		if f != nil {
			f.Rollback(g.committed)
		}
	}
	g.appended, g.sure = g.committed, g.committed
}

// resume has the folds go on after a start, once there are timers.
func (g *ledger) resume(l *core.Loop) {
	if g.shard.store != nil {
		g.shard.store.resume(l)
	}
}

// close ends the ledger of a deleted stream.
func (g *ledger) close(l *core.Loop) {
	g.gone = true
	if g.lane != nil {
		delete(g.lane.ledgers, g)
		g.lane.Log().Unreserve(g.reserved)
	}
	g.drop(l, StreamGone)
	if g.shard.store != nil {
		g.shard.store.close(l)
	}
}

// drop lets go of what was noted and not written, and of whoever waits.
func (g *ledger) drop(l *core.Loop, o Outcome) {
	g.records, g.count, g.reserved = nil, 0, 0
	for g.first < len(g.waiters) {
		g.pop().OnCommitted(l, false)
	}
	for len(g.held) > 0 {
		r := g.held[0]
		g.held = g.held[1:]
		r.Serve(l, o)
	}
}

// ReadOffCore returns a committed change, as it was noted. It may be called from any goroutine but a loop's, and waits
// for the disk. Errors: *wal.TrimmedError, *wal.CorruptionError, or the failed read.
func (g *ledger) ReadOffCore(at record.Offset) (change []byte, err error) {
	b, err := g.lane.Log().ReadRecordOffCore(g.id, at)
	if err != nil {
		return nil, g.readError(err)
	}
	return b[1:], nil
}

// readError names the ledger in damage that a read has found, and remembers it.
func (g *ledger) readError(err error) error {
	if found, ok := errors.AsType[*wal.CorruptionError](err); ok {
		return g.lane.damaged(found, g.name())
	}
	return err
}

// name names the ledger to people.
func (g *ledger) name() string {
	name := g.shard.stream.ShardName(g.shard.index)
	if g.id&SideLog != 0 {
		return "groups and keys of " + name
	}
	return name
}

// steadyMicros returns the time in microseconds since 1970 that due times and expiries go by: at the start the later of
// the wall clock and the newest group of the host's lanes, and from then on as much more as the monotonic clock says.
// So a wall clock that is set back or forth lets nothing expire early while the broker runs.
func (h *Host) steadyMicros(l *core.Loop) int64 {
	if h.steady == 0 {
		h.steady = max(h.micros(l), h.newest) - l.Now().Microseconds()
	}
	return h.steady + l.Now().Microseconds()
}
