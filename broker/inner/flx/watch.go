package flx

import (
	"fmt"

	"felix/broker/inner/service"
	"felix/fanout"
	"felix/wal/record"
)

// What the writer of a subscription is doing, as subscription.phase says it.
const (
	writerOpening uint32 = iota // the event stream is not there yet
	writerWaiting               // for something to take
	writerWriting               // in a write to the event stream: the peer's windows decide how long
	writerClosing               // the subscription is over
)

// statePeerBlocked is a subscription whose client does not read.
const statePeerBlocked = "blocked_by_peer"

// stateName is a fanout state, or statePeerBlocked when two checks found the writer in the same write.
func (sub *subscription) stateName(state fanout.State) string {
	if at := sub.blockedWrite.Load(); at != 0 && at == sub.writes.Load() && sub.phase.Load() == writerWriting {
		return statePeerBlocked
	}
	return state.String()
}

// beginWrite and endWrite are around every write to the event stream.
func (sub *subscription) beginWrite() {
	sub.writes.Add(1)
	sub.phase.Store(writerWriting)
}

func (sub *subscription) endWrite() { sub.phase.Store(writerWaiting) }

// subscriberSnapshot is what a check found of a subscription.
type subscriberSnapshot struct {
	valid           bool
	phase           uint32
	writes          uint64
	state           fanout.State
	next            record.Offset
	taken           uint64
	hasQueuedFrames bool
	stalled         bool // reported
}

// A StalledSubscriber is a subscription that has records to send, whose client reads, and that sends nothing: a fault
// of ours.
type StalledSubscriber struct {
	service.SubscriptionCursor
	Peer            string
	State           string
	QueuedFrames    int
	NextOffset      record.Offset // next offset to be queued
	DequeuedRecords uint64        // records
	NewlyStalled    bool          // it was not stalled at the last check
}

// String says which it is and what it waits for.
func (s StalledSubscriber) String() string {
	return fmt.Sprintf("subscriber %d of %s shard %d, of client %s, is stalled: "+
		"%s, %d frames queued, %d records taken, offset %d comes next",
		s.SubscriberID, s.Path(), s.Shard, s.Peer, s.State, s.QueuedFrames, s.DequeuedRecords, s.NextOffset)
}

// CheckSubscribers compares every subscription with its snapshot of the last check. It returns those that had work at
// both and did none of it in between. One goroutine calls it, at intervals of its own in which any subscription gets
// something done. A subscription whose client does not read is not stalled: from the second check on it is listed and
// counted as blocked by its peer.
func (s *Server) CheckSubscribers() (stalled []StalledSubscriber) {
	s.subscribers.list(func(sub *subscription) bool {
		st := sub.Stats()
		now := subscriberSnapshot{
			valid: true, phase: sub.phase.Load(), writes: sub.writes.Load(),
			state: st.State, next: st.Next, taken: st.TakenRecords, hasQueuedFrames: st.QueuedFrames > 0,
		}
		before := sub.lastSnapshot
		same := before.valid && now.phase == before.phase && now.writes == before.writes
		if same && now.phase == writerWriting {
			sub.blockedWrite.Store(now.writes)
		}
		if same && now.phase == writerWaiting && now.state == before.state && now.next == before.next &&
			now.taken == before.taken && now.hasWork() && before.hasWork() {
			now.stalled = true
			if !before.stalled {
				s.counters.subscriberStalls.Add(1)
			}
			stalled = append(stalled, StalledSubscriber{
				SubscriptionCursor: sub.cursor(), Peer: sub.conn.transport.RemoteAddr().String(), State: st.State.String(),
				QueuedFrames: st.QueuedFrames, NextOffset: st.Next, DequeuedRecords: st.TakenRecords, NewlyStalled: !before.stalled,
			})
		}
		sub.lastSnapshot = now
		return false
	})
	return stalled
}

// FlushLog logs how many lines about clients were left out in the last minute or longer. It is called every few
// seconds.
func (s *Server) FlushLog() { s.listener.PeerLog().Flush() }

// hasWork reports that something should happen: there is something to take, or the log is to be read, or the writer is
// to leave.
func (l *subscriberSnapshot) hasWork() bool {
	return l.hasQueuedFrames || l.state == fanout.CatchingUp || l.state == fanout.Blocked || l.state == fanout.Ended
}
