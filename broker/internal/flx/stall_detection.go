package flx

import (
	"fmt"

	"felix/broker/internal/service"
	"felix/fanout"
	"felix/wal/record"
)

// Values of subscription.writerPhase, which describe the state of the subscription's goroutine.
const (
	writerOpening uint32 = iota // the event stream is not open yet
	writerWaiting               // waiting for frames in the queue
	writerWriting               // in a write, which the client's flow control can block
	writerClosing               // the subscription has ended
)

// statePeerBlocked is the reported state of a subscription whose client does not read.
const statePeerBlocked = "blocked_by_peer"

// stateName returns the name of state, or statePeerBlocked if two consecutive checks found the
// subscription in the same write.
func (sub *subscription) stateName(state fanout.State) string {
	if at := sub.blockedWriteNumber.Load(); at != 0 && at == sub.writeCount.Load() && sub.writerPhase.Load() == writerWriting {
		return statePeerBlocked
	}
	return state.String()
}

// beginWrite marks the start of a write to the event stream, for stall detection. endWrite marks
// its end.
func (sub *subscription) beginWrite() {
	sub.writeCount.Add(1)
	sub.writerPhase.Store(writerWriting)
}

func (sub *subscription) endWrite() { sub.writerPhase.Store(writerWaiting) }

// A subscriberSnapshot is the state of a subscription at one call of CheckSubscribers.
type subscriberSnapshot struct {
	valid           bool
	writerPhase     uint32
	writeCount      uint64
	state           fanout.State
	nextOffset      record.Offset
	dequeuedRecords uint64
	hasQueuedFrames bool
	stalled         bool // the check reported the subscription as stalled
}

// A StalledSubscriber describes a subscription that makes no progress although it has records to
// send and its client is reading. This indicates a bug in the broker.
type StalledSubscriber struct {
	service.SubscriptionCursor
	Peer            string
	State           string
	QueuedFrames    int
	NextOffset      record.Offset // next offset to be queued
	DequeuedRecords uint64        // total records taken from the queue
	NewlyStalled    bool          // the previous check did not report it
}

// String describes the subscription and its queue for a log line.
func (s StalledSubscriber) String() string {
	return fmt.Sprintf("subscriber %d of %s shard %d, of client %s, is stalled: "+
		"%s, %d frames queued, %d records dequeued, next offset %d",
		s.SubscriberID, s.Path(), s.Shard, s.Peer, s.State, s.QueuedFrames, s.DequeuedRecords, s.NextOffset)
}

// CheckSubscribers returns the subscriptions that had work at both this call and the previous one,
// but made no progress in between. Only one goroutine may call it, at intervals long enough for any
// healthy subscription to make progress. A subscription whose client does not read is not stalled;
// from the second check on, its state is reported as blocked_by_peer.
func (s *Server) CheckSubscribers() (stalled []StalledSubscriber) {
	s.subscribers.list(func(sub *subscription) bool {
		st := sub.Stats()
		now := subscriberSnapshot{
			valid: true, writerPhase: sub.writerPhase.Load(), writeCount: sub.writeCount.Load(),
			state: st.State, nextOffset: st.Next, dequeuedRecords: st.TakenRecords, hasQueuedFrames: st.QueuedFrames > 0,
		}
		before := sub.lastSnapshot
		same := before.valid && now.writerPhase == before.writerPhase && now.writeCount == before.writeCount
		if same && now.writerPhase == writerWriting {
			sub.blockedWriteNumber.Store(now.writeCount)
		}
		if same && now.writerPhase == writerWaiting && now.state == before.state && now.nextOffset == before.nextOffset &&
			now.dequeuedRecords == before.dequeuedRecords && now.hasWork() && before.hasWork() {
			now.stalled = true
			if !before.stalled {
				s.counters.subscriberStalls.Add(1)
			}
			stalled = append(stalled, StalledSubscriber{
				SubscriptionCursor: sub.cursor(), Peer: sub.conn.transport.RemoteAddr().String(), State: st.State.String(),
				QueuedFrames: st.QueuedFrames, NextOffset: st.Next, DequeuedRecords: st.TakenRecords,
				NewlyStalled: !before.stalled,
			})
		}
		sub.lastSnapshot = now
		return false
	})
	return stalled
}

// hasWork reports whether the subscription should be making progress: it has queued frames, must
// read the log, or must close.
func (l *subscriberSnapshot) hasWork() bool {
	return l.hasQueuedFrames || l.state == fanout.CatchingUp || l.state == fanout.Blocked || l.state == fanout.Ended
}
