package lane

import (
	"fmt"
	"time"

	"felix/broker/internal/base/model"
	"felix/core"
	"felix/replicate"
	"felix/wal"
)

// A Role is a lane's place in its Raft group, which determines whether its shards serve requests.
// The code relies on the order of the constants.
//
//	Standalone -> Bootstrapping -> Leading -> SteppingDown -> Following -> Leading
type Role uint8

const (
	Standalone    Role = iota // serving; the broker is not in a cluster
	Bootstrapping             // serving while the log becomes the first replica
	Leading                   // serving as the Raft leader
	SteppingDown              // no longer leader; waiting to learn whether its last entries commit
	Following                 // applying committed entries, if there is a local replica
)

// stepDownTimeout is how long a former leader waits to learn whether its last entries commit. Their
// requests then fail with LeaderLost or are retried.
const stepDownTimeout = 2 * time.Second

// degradedStepDownTimeout replaces stepDownTimeout on a degraded node, whose disk may never store the entry that
// decides the outcome.
const degradedStepDownTimeout = 100 * time.Millisecond

// Role returns the lane's current role.
func (ln *Lane) Role() Role { return ln.role }

// Term returns the term in which the lane was opened or last became leader.
func (ln *Lane) Term() wal.Term { return ln.term }

// UncommittedOutcome returns the outcome for the requests that were uncommitted at the last step-down.
func (ln *Lane) UncommittedOutcome() model.Outcome { return ln.uncommittedOutcome }

// StepRaft drives the Raft replica for one loop pass and performs the resulting role changes.
func (ln *Lane) StepRaft(l *core.Loop) (progress int) {
	if ln.role == Bootstrapping && ln.replica == nil && ln.Log().TakeStoredWriteCount() > 0 {
		recovered := &wal.Recovered{ReplicaID: ln.bootstrapReplicaID, Term: ln.term}
		first, err := replicate.New(ln.Log(), recovered, (*raftStateMachine)(ln))
		ln.replica = first
		if err != nil {
			panic(fmt.Sprintf("BUG: lane: create first replica of lane %d: %v", ln.id, err))
		}
	}
	if ln.replica == nil {
		return 0
	}
	progress = ln.replica.Work()
	ln.processCompletions(l)
	term, ended := ln.replica.LeaderTerm(), ln.replica.Err() != nil
	switch {
	case ln.role == Bootstrapping && term != 0:
		ln.becomeLeader(l, term)
	case ln.role == Leading && term != ln.term, ln.role == Bootstrapping && ended:
		ln.stepDown(l)
	}
	timeout := stepDownTimeout
	if ln.isDegraded {
		timeout = degradedStepDownTimeout
	}
	if ln.role == SteppingDown && (ended || l.Now()-ln.steppedDownAt > timeout) {
		ln.becomeFollower(l, model.LeaderLost)
	}
	ln.state.Load()
	if ln.role == Following && term != 0 && !ln.mustNotServe && ln.isLoaded() && ln.IsReadable() &&
		ln.state.MayLead(term) {
		ln.Log().BecomeLeader()
		ln.becomeLeader(l, term)
		progress++
	}
	if now := ln.replica.StatusDigest(); now != ln.lastReportedStatus {
		ln.lastReportedStatus = now
		ln.core.cluster.NotifyChanged()
	}
	return progress + ln.processPendingReads(l)
}

// becomeLeader starts serving. All entries of earlier terms must be committed and applied.
func (ln *Lane) becomeLeader(l *core.Loop, term wal.Term) {
	ln.role, ln.term = Leading, term
	ln.state.OnRoleChanged(l)
	ln.core.cluster.NotifyChanged()
}

// stepDown stops accepting requests after the loss of leadership. Requests in flight keep waiting,
// because the next leader usually commits their entries.
func (ln *Lane) stepDown(l *core.Loop) {
	ln.role = SteppingDown
	ln.steppedDownAt = l.Now()
	ln.state.OnRoleChanged(l)
	ln.core.cluster.NotifyChanged()
}

// becomeFollower completes a step-down and rolls the state back to the last commit. outcome
// applies to the uncommitted requests. If they are known not to have been committed, it is
// NotLeader, and they are forwarded to the next leader in order. Otherwise it is LeaderLost.
func (ln *Lane) becomeFollower(l *core.Loop, outcome model.Outcome) {
	if ln.role == Following {
		return
	}
	ln.processCompletions(l)
	if ln.role != SteppingDown {
		ln.stepDown(l)
	}
	ln.role, ln.uncommittedOutcome = Following, outcome
	ln.Log().DiscardUncommitted()
	ln.gatherer = gatherer{}
	ln.largeWindow = largeWindow{}
	ln.state.OnRoleChanged(l)
	for _, w := range ln.writers {
		if w != nil {
			w.hasTokenIndex = false
		}
	}
	ln.failWrites(l)
	ln.writers, ln.freeTokenIndexes = nil, nil
	ln.processPendingReads(l)
}

// discardState discards all state derived from the log. It is loaded again once the replica is in sync.
func (ln *Lane) discardState(l *core.Loop) {
	ln.becomeFollower(l, model.LeaderLost)
	ln.inSync = false
	ln.generation++
	ln.state.Unload(l)
	ln.core.cluster.NotifyChanged()
}

func (ln *Lane) isLoaded() bool {
	isIncomplete, _ := ln.state.LoadStatus()
	return !isIncomplete
}

// Generation returns a number that changes with each call of State.Unload, which makes a running load obsolete.
func (ln *Lane) Generation() uint64 { return ln.generation }

// IsReadable reports whether state may be loaded from the log, because the log is in sync and shows all
// applied entries.
func (ln *Lane) IsReadable() bool {
	return ln.role == Standalone || ln.inSync && ln.replica.PollApplied()
}

// SetInSync records whether a load has found the log complete. If not, loads wait until Reconcile finds it repaired.
func (ln *Lane) SetInSync(inSync bool) { ln.inSync = inSync }

// IsUnrecoverable reports that no other replica has the records that this replica is missing. Any goroutine
// may call it.
func (ln *Lane) IsUnrecoverable() bool { return ln.unrecoverable.Load() }
