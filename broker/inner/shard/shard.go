package shard

import (
	"fmt"
	"math"
	"sync/atomic"

	"felix/core"
	"felix/fanout"
	"felix/wal"
	"felix/wal/record"
)

// A Shard is one log of a stream: the unit of order. It is owned by the loop of its host; Stream, Index and Owner may
// be asked from any goroutine.
type Shard struct {
	stream *Stream
	host   *Host
	index  uint32

	watermarks
	ring      fanout.Ring  // the log, or its tail when there is one on disk. Invariant: ring.Tail() == appended
	topic     fanout.Topic // who reads it
	producers producerTable
	held      appendQueue
	log       *shardLog       // of a durable stream; nil in memory
	changelog *changelog      // see ledger; nil before its first use. The ring and the topic of a cache stay empty
	groups    *consumerGroups // over book, of a durable stream

	store *cacheStore // of book
	// versionBase is added to the offset of a change of a cache to form its version; see Origin.
	versionBase record.Offset

	meter   *trafficMeter // nil before the first publish
	watches *watchSet     // of a cache; nil before the first

	// Attached is what another part keeps with the shard, for use on its loop; nil when there is nothing.
	Attached Attachment

	// In a cluster.
	raftLane     atomic.Pointer[Lane] // whose leader serves it, in memory too; nil outside
	notServing   atomic.Bool          // not this broker, or not yet
	loaded       bool                 // its state follows from what the lane has applied
	creationTerm wal.Term             // of home, in which the offsets of a shard in memory begin at 0

	dirty            bool // in host.dirty
	resumeHeld       bool // the topic has stopped holding back: take from held
	hasDeadlines     bool // in host.timed
	retentionTracked bool // in host.aging
	deleted          bool // the stream was deleted
}

// An Attachment is told when the stream of its shard is deleted, or another broker serves the shard.
type Attachment interface{ OnDetached(l *core.Loop) }

var _ fanout.Archive = (*Shard)(nil) // a topic looks for it

// watermarks are offsets, each one past the last record that has come that far.
// Invariant: ring start <= delivered <= committed <= appended. Delivered is the end of a frame.
type watermarks struct {
	appended  record.Offset // in the log: has an offset
	committed record.Offset // at the level its mode promises: the high watermark. May be acknowledged and delivered
	delivered record.Offset // offered to the topic
}

// Stream returns the stream.
func (s *Shard) Stream() *Stream { return s.stream }

// Index returns the shard's number in its stream, from 0.
func (s *Shard) Index() uint32 { return s.index }

// ID returns the number under which a lane keeps the shard.
func (s *Shard) ID() uint64 { return walShardID(s.stream.ID, s.index) }

// Owner returns the core that owns the shard.
func (s *Shard) Owner() core.ID { return s.host.loop.ID() }

// Topic returns the subscriptions of the shard, for use on its loop.
func (s *Shard) Topic() *fanout.Topic { return &s.topic }

// ShardStats is a view of a shard.
type ShardStats struct {
	Appended, Committed, Delivered record.Offset
	Held                           int // appends that wait to be made
	Pending                        int // appends that wait for the disk
	Producers                      int // idempotent producers remembered
	Subscriptions                  int
	Polls                          int // of groups, that wait
}

// Stats is for use on the shard's loop.
func (s *Shard) Stats() ShardStats {
	st := ShardStats{
		Appended: s.appended, Committed: s.committed, Delivered: s.delivered,
		Held: s.held.n, Producers: s.producers.list.n, Subscriptions: len(s.topic.Subscriptions()),
	}
	if s.log != nil {
		st.Pending = s.log.pending.n
	}
	if s.groups != nil {
		for _, polls := range s.groups.waitingPolls {
			st.Polls += len(polls)
		}
	}
	return st
}

// Append gives a batch its offsets and adds it to the log. a.Done gets the outcome: for a durable stream once the batch
// is as safe as the stream's mode promises. Append never blocks: while a subscriber or a busy log holds the shard back,
// batches wait in order. It runs on the shard's loop.
func (s *Shard) Append(l *core.Loop, a *Append) {
	l.AssertOwner()
	a.Outcome, a.next = Pending, nil
	if ln := s.forwardingLane(); ln != nil {
		ln.queueOutbound(l, outboundRequest{shard: s, append: a})
		return
	}
	s.appendLocal(l, a)
}

func (s *Shard) appendLocal(l *core.Loop, a *Append) {
	switch {
	case s.deleted:
		a.finish(l, StreamDeleted)
	case s.held.n == 0 && !s.topic.BlocksAppends():
		s.tryAppend(l, a)
	case s.held.n < s.host.cfg.MaxHeld:
		s.held.push(a)
		s.host.trackDeadline(l, s, a)
	default:
		a.finish(l, Overloaded)
	}
}

// tryAppend appends a, or puts it in front of those held when the log is busy. The call of Done is the last thing it
// does, since that may append again.
func (s *Shard) tryAppend(l *core.Loop, a *Append) {
	if s.log == nil {
		s.appendInMemory(l, a)
	} else if !s.appendDurable(l, a) {
		s.held.pushFront(a)
		s.host.trackDeadline(l, s, a)
		s.log.markBlocked(l, s)
	}
}

// appendInMemory appends a in memory.
func (s *Shard) appendInMemory(l *core.Loop, a *Append) {
	records, attributed := s.host.storedRecords(a)
	if a.Idempotent {
		if o := s.producers.checkSequence(a, records); o != Appended {
			a.finish(l, o)
			return
		}
	}
	a.Base = s.appended
	if a.Count > 0 {
		if s.ring.NeedsSlab(records, a.Count, a.Publisher, attributed) {
			// Offer first, so that the ring can let go of its oldest slab.
			s.flush(l)
		}
		s.ring.Append(records, a.Count, s.host.appendMicros(l), a.Publisher, attributed)
		s.appended = s.ring.Tail()
		s.markDirty(l)
	}
	if a.Idempotent {
		s.producers.rememberAppend(a, records)
	}
	s.committed = s.commitOffset()
	if !s.mayAck(s.appended) {
		panic(fmt.Sprintf("BUG: replicate: in-memory shard with [.., %d) committed at %d", s.appended, s.committed))
	}
	a.finish(l, Appended)
}

// commitOffset returns how far the records have reached the level that the stream's mode promises: in memory at once,
// with a log what it has completed. It, mayAck and visibleEnd are all that consensus changes.
func (s *Shard) commitOffset() record.Offset {
	if s.log != nil {
		return s.log.durable
	}
	return s.appended
}

// mayAck decides whether a batch that ends at end may be acknowledged.
func (s *Shard) mayAck(end record.Offset) bool { return end <= s.committed }

// visibleEnd decides how far readers may see.
func (s *Shard) visibleEnd() record.Offset { return s.committed }

// Bounds implements fanout.Log. In memory what may be delivered is in sealed frames, or in the open one that ReadFrames
// seals. With a log a frame can hold records beyond, so readers see what has been delivered: whole frames.
func (s *Shard) Bounds() (start, end record.Offset) {
	if s.log != nil {
		return s.log.start, s.delivered
	}
	return s.ring.Start(), s.visibleEnd()
}

// ReadFrames implements fanout.Log. With a log it returns nothing for what the ring has let go of.
func (s *Shard) ReadFrames(dst []*fanout.Frame, from record.Offset, maxFrames, maxBytes int) []*fanout.Frame {
	if s.log != nil {
		return s.ring.ReadFramesTo(dst, from, s.delivered, maxFrames, maxBytes)
	}
	if from >= s.ring.Sealed() {
		s.ring.Seal()
	}
	return s.ring.ReadFrames(dst, from, maxFrames, maxBytes)
}

// OnResume implements fanout.Gate.
func (s *Shard) OnResume(l *core.Loop) {
	s.resumeHeld = true
	s.markDirty(l)
}

// markDirty has the host look at the shard at the end of the pass.
func (s *Shard) markDirty(l *core.Loop) {
	if !s.dirty {
		s.dirty = true
		s.host.addDirty(l, s)
	}
}

// work is the shard's part of Host.Work.
func (s *Shard) work(l *core.Loop) {
	s.dirty = false // whatever comes up from here on makes another pass
	if s.resumeHeld {
		s.resumeHeld = false
		// A batch that starts a new slab offers the one before and may bring the next hold.
		s.appendHeld(l)
	}
	s.flush(l)
	if s.groups != nil {
		s.groups.serveAllPolls(l)
	}
}

// appendHeld makes the held appends, until something holds them back again.
func (s *Shard) appendHeld(l *core.Loop) {
	for s.held.n > 0 && s.ServedLocally() && !s.topic.BlocksAppends() && (s.log == nil || !s.log.blocked) {
		s.tryAppend(l, s.held.pop())
	}
}

// flush seals what was appended in the pass, offers it, and lets go of the oldest records.
func (s *Shard) flush(l *core.Loop) {
	if s.delivered > s.ring.Tail() {
		return // it follows another node, and its ring does not
	}
	s.ring.Seal()
	to := s.ring.FrameEnd(s.visibleEnd())
	if len(s.topic.Subscriptions()) == 0 {
		s.delivered = max(s.delivered, to)
	}
	for s.delivered < to {
		frames := s.ring.ReadFramesTo(s.host.frameBuf[:0], s.delivered, to, flushFrames, math.MaxInt)
		s.host.frameBuf = frames
		// Before they are offered: a subscription that falls behind meanwhile reads up to here.
		s.delivered = frames[len(frames)-1].End()
		s.topic.OfferAll(l, frames)
		fanout.ReleaseAll(frames)
	}
	s.ring.MarkOffered(s.delivered)
	// With a log nothing that the ring lets go of is lost, so nothing is held back for it.
	if s.ring.Trim(s.host.appendMicros(l)) && s.log == nil {
		s.topic.BlockAppends(l)
	}
}

// flushFrames is how many frames are offered at a time.
const flushFrames = 256

// applyRetention applies the stream's retention.
func (s *Shard) applyRetention(l *core.Loop, r Retention) {
	if s.log != nil {
		s.host.trackRetention(l, s)
		return
	}
	s.ring.SetRetention(r.MaxSizeBytes, r.MaxAge.Microseconds())
	if s.ring.Memory() > 0 {
		s.ring.Trim(s.host.appendMicros(l))
		s.host.trackRetention(l, s)
	}
}

// close ends the shard of a deleted stream.
func (s *Shard) close(l *core.Loop) {
	s.flush(l)
	s.deleted = true
	s.disconnectClients(l, fanout.Deleted)
	if ln := s.raftLane.Load(); ln != nil {
		delete(ln.shards, s.ID())
	}
	for s.held.n > 0 {
		s.held.pop().finish(l, StreamDeleted)
	}
	if s.changelog != nil {
		s.changelog.close(l)
	}
	if s.log != nil {
		s.log.close(l, s)
	}
	s.ring.Free()
	s.producers.reset()
	s.releaseGroupCount()
}

// disconnectClients ends the subscriptions, watches, polls and services of the shard.
func (s *Shard) disconnectClients(l *core.Loop, reason fanout.EndReason) {
	s.topic.End(l, reason)
	if s.watches != nil {
		s.watches.close(l, reason)
		s.watches, s.store.OnCommitted = nil, nil
	}
	if s.Attached != nil {
		s.Attached.OnDetached(l)
	}
	if s.groups != nil {
		s.groups.close(l)
	}
}

// unavailableErr says why the shard takes no request; nil when it does.
func (s *Shard) unavailableErr() error {
	switch {
	case s.deleted:
		return fanout.ErrDeleted
	case !s.ServedLocally():
		return ErrNotLeader
	}
	return nil
}
