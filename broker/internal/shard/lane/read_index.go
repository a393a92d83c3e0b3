package lane

import (
	"context"
	"slices"

	"felix/broker/internal/base/model"
	"felix/core"
	"felix/wal"
)

// A pendingRead delays a response until a quorum has confirmed, by Raft's ReadIndex, that this node
// still leads the lane.
type pendingRead struct {
	term        wal.Term // the term in which the response was computed
	readIndexID uint64   // identifies the ReadIndex request; 0 until it is sent
	waiter      LeadershipWaiter
}

// A LeadershipWaiter receives the result of Lane.CheckLeadership.
type LeadershipWaiter interface {
	// OnLeadershipChecked is called once, on the loop. If ok is false, leadership was lost and the
	// response may be stale.
	OnLeadershipChecked(l *core.Loop, ok bool)
}

// A LeadershipChan receives the result of one leadership check. It must have capacity 1 so that a
// send never blocks the loop.
type LeadershipChan chan bool

// OnLeadershipChecked implements LeadershipWaiter.
func (c LeadershipChan) OnLeadershipChecked(_ *core.Loop, ok bool) { c <- ok }

// Await blocks until the check has ended. It returns model.ErrNotLeader or the error of ctx.
func (c LeadershipChan) Await(ctx context.Context) error {
	select {
	case ok := <-c:
		if !ok {
			return model.ErrNotLeader
		}
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// CheckLeadership verifies by ReadIndex that this node still leads the lane in term, and reports the result
// to waiter. For an unreplicated lane it succeeds immediately.
func (ln *Lane) CheckLeadership(l *core.Loop, term wal.Term, waiter LeadershipWaiter) {
	if ln.role <= Bootstrapping {
		waiter.OnLeadershipChecked(l, true)
		return
	}
	ln.pendingReads = append(ln.pendingReads, pendingRead{term: term, waiter: waiter})
	ln.core.RequestPoll(l)
}

// processPendingReads completes the confirmed reads, and batches new reads into a single ReadIndex request.
func (ln *Lane) processPendingReads(l *core.Loop) (n int) {
	for ; n < len(ln.pendingReads); n++ {
		ok := ln.role == Leading && ln.pendingReads[n].term == ln.term
		if ok && ln.pendingReads[n].readIndexID == 0 {
			number := ln.replica.StartReadIndex()
			for i := range ln.pendingReads[n:] {
				ln.pendingReads[n+i].readIndexID = number
			}
		}
		if ok && ln.pendingReads[n].readIndexID > ln.replica.ConfirmedReadRequest() {
			break
		}
		ln.pendingReads[n].waiter.OnLeadershipChecked(l, ok)
	}
	ln.pendingReads = slices.Delete(ln.pendingReads, 0, n)
	return n
}
