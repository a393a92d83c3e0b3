package shard

import (
	"math"
	"sync/atomic"

	"felix/broker/internal/base/meter"
	"felix/broker/internal/base/model"
	"felix/broker/internal/base/quota"
	"felix/broker/internal/shard/changelog"
	"felix/broker/internal/shard/logread"
	"felix/broker/internal/shard/route"
	"felix/core"
	"felix/fanout"
	"felix/wal"
	"felix/wal/record"
)

// A Shard is one ordered log of a stream, or one slice of the key space of a cache. It is owned by its host's
// loop, but any goroutine may call Stream, Index, ID and Owner.
type Shard struct {
	stream  *Stream
	host    *Host
	tenant  *quota.Tenant // is charged for the shard's memory and state
	Charged Usage         // the part of the tenant's usage that UpdateUsage has charged; read-only for services
	index   uint32

	loaded           bool // the shard's state reflects all entries that the lane has applied
	dirty            bool // listed in host.dirtyShards
	retentionTracked bool // listed in host.retention.shards
	deleted          bool // the stream was deleted

	watermarks
	derivedStates
	ring      fanout.Ring  // the records in memory, up to the appended offset; empty for a cache
	topic     fanout.Topic // the subscriptions. Empty for a cache
	appender  appender
	log       *DurableLog    // nil for an in-memory shard
	changelog *changelog.Log // nil until Changelog creates it

	keyedStateBytes atomic.Int64 // a copy of Charged.KeyedStateBytes for other goroutines
	// VersionBase is added to the offset of a cache change to form its version; see Origin.
	VersionBase record.Offset

	fetches logread.Fetches
	// sampledTakenRecords is the number of records that subscriptions had taken at the previous TakeTraffic.
	sampledTakenRecords uint64

	traffic *meter.Publishes // nil before the first publish

	// Attachments holds the state that each service keeps with the shard, or nil. It may be accessed only on
	// the shard's loop. A service without a Service.Attach function sets and clears its own element.
	Attachments [numAttachments]Attachment

	// raftLane is the lane whose leader serves the shard. In a cluster, in-memory shards have one
	// too. It is nil on a standalone broker.
	raftLane   atomic.Pointer[Lane]
	notServing atomic.Bool // this broker is not the leader, or is not ready yet
	// ServingPeriod changes whenever the shard starts to serve or gets a new cache.ExclusiveCache.
	ServingPeriod atomic.Uint32
	// creationTerm is the term of raftLane at the shard's creation, or 0 if the catalog has not recorded it. In that
	// term, the offsets of an in-memory shard start at FirstOffset.
	creationTerm wal.Term

	placement *model.Placement // nil if the shard has never moved; immutable
	order     route.Order
	// Move is the shard's part in moves between lanes.
	Move Move
}

// watermarks holds the end offset of each stage that a record passes through.
//
// Invariant: delivered <= VisibleEnd <= committed <= appended, and delivered is not inside a frame of the ring.
type watermarks struct {
	appended  record.Offset // assigned an offset
	committed record.Offset // as durable as the fsync mode requires; the high watermark
	delivered record.Offset // offered to the subscriptions
}

// Stream returns the stream to which the shard belongs.
func (s *Shard) Stream() *Stream { return s.stream }

// Index returns the shard's zero-based index in its stream.
func (s *Shard) Index() uint32 { return s.index }

// ID returns the unique ID under which a lane stores the shard; see StorageID.
func (s *Shard) ID() uint64 { return model.StorageID(s.stream.ID, s.index, s.Placement().Generation) }

// Owner returns the core that owns the shard.
func (s *Shard) Owner() core.ID { return s.host.loop.ID() }

// Host returns the host that owns the shard. Any goroutine may call it.
func (s *Shard) Host() *Host { return s.host }

// Durable returns the shard's log on disk, or nil for an in-memory shard. Any goroutine may call it.
func (s *Shard) Durable() *DurableLog { return s.log }

// Ring returns the shard's records in memory. The result may be used only on the shard's loop.
func (s *Shard) Ring() *fanout.Ring { return &s.ring }

// Closed reports whether the shard has been shut down because its stream was deleted.
func (s *Shard) Closed() bool { return s.deleted }

// Tenant returns the usage and limits of the shard's tenant. Any goroutine may call it.
func (s *Shard) Tenant() *quota.Tenant { return s.tenant }

// Topic returns the shard's subscriptions. The result may be used only on the shard's loop.
func (s *Shard) Topic() *fanout.Topic { return &s.topic }

// Append assigns offsets to a batch and adds it to the log, or forwards it to the shard's leader.
// It reports the outcome to a.Done; for a durable stream, that happens once the batch is as durable
// as the stream's fsync mode requires. Append runs on the shard's loop and never blocks. While a
// subscriber or a busy log applies backpressure, batches wait in order.
func (s *Shard) Append(l *core.Loop, a *Append) {
	l.AssertOwner()
	a.Outcome, a.next, a.routedTo = model.Pending, nil, nil
	a.Duplicates = nil
	if s.MustQueue() {
		a.enqueue(l, s, false)
		return
	}
	s.appender.appendLocal(l, a)
}

// commitOffset returns the end of the records that are as durable as the stream requires. In-memory
// records commit immediately, and durable records when the lane completes them, which in a cluster
// requires a quorum. This method, mayAck and VisibleEnd are the only places that define commitment.
func (s *Shard) commitOffset() record.Offset {
	if s.log != nil {
		return s.log.durableOffset
	}
	return s.appended
}

// mayAck reports whether a batch with the given end offset may be acknowledged.
func (s *Shard) mayAck(end record.Offset) bool { return end <= s.committed }

// VisibleEnd returns the end of the records that readers may see, which is the last stable offset.
func (s *Shard) VisibleEnd() record.Offset { return s.Transactions().StableEnd(s.committed) }

// HighWatermark returns the end of the records that are committed to the log, including those of open transactions.
func (s *Shard) HighWatermark() record.Offset { return s.committed }

// Bounds returns the range of offsets that readers can get. For an in-memory shard the end is the commit offset,
// because readSource.ReadFrames seals the open frame on demand. A durable shard's last frame may contain uncommitted
// records, so its end is the delivered offset, which is a frame boundary.
func (s *Shard) Bounds() (start, end record.Offset) {
	if s.log != nil {
		return s.log.startOffset, s.delivered
	}
	return s.ring.Start(), s.VisibleEnd()
}

// markDirty makes Host.Poll call processPending at the end of the loop pass.
func (s *Shard) markDirty(l *core.Loop) {
	if !s.dirty {
		s.dirty = true
		s.host.addDirtyShard(l, s)
	}
}

// processPending resumes the blocked appends and delivers new records to subscriptions and waiting polls.
// Host.Poll calls it.
func (s *Shard) processPending(l *core.Loop) {
	s.dirty = false // new work from here on schedules another pass
	if s.appender.backpressureEnded {
		s.appender.backpressureEnded = false
		// A batch that starts a new slab delivers the previous slab, which may cause backpressure
		// again.
		s.appender.retryBlocked(l)
	}
	s.flush(l)
	s.notify(l, RecordsDelivered)
}

// flush seals the open frame, offers the committed frames to the subscriptions, and trims the ring
// to its limits.
func (s *Shard) flush(l *core.Loop) {
	if s.delivered > s.ring.Tail() {
		return // on a follower the watermarks advance, but the ring does not
	}
	s.ring.Seal()
	if s.log != nil {
		s.log.tail.deliverBypassed(l)
		if s.delivered < s.ring.Start() || s.ring.MemoryBytes() == 0 {
			return
		}
	}
	to := s.ring.RoundDownToFrame(s.VisibleEnd())
	if s.fetches.HasWaiters() {
		s.host.frameBuf = s.ring.ReadFramesTo(s.host.frameBuf[:0], s.delivered, to, math.MaxInt, math.MaxInt)
		bytes := 0
		for _, frame := range s.host.frameBuf {
			bytes += frame.Size()
		}
		s.fetches.Notify(bytes)
		fanout.ReleaseAll(s.host.frameBuf)
	}
	if len(s.topic.Subscriptions()) == 0 {
		s.delivered = max(s.delivered, to)
	}
	for s.delivered < to {
		frames := s.ring.ReadFramesTo(s.host.frameBuf[:0], s.delivered, to, maxFramesPerFlush, math.MaxInt)
		s.host.frameBuf = frames
		// Advance before offering, because a subscription that starts to lag during the offer
		// catches up to this offset.
		s.delivered = frames[len(frames)-1].End()
		s.topic.OfferAll(l, frames)
		fanout.ReleaseAll(frames)
	}
	s.ring.MarkOffered(s.delivered)
	// A durable shard can reread trimmed records from its log, so it needs no backpressure here.
	if s.ring.Trim(s.host.AppendMicros(l)) && s.log == nil {
		s.topic.BlockAppends(l)
	}
}

// maxFramesPerFlush is the maximum number of frames in one offer to the subscriptions.
const maxFramesPerFlush = 256

// close shuts down the shard of a deleted stream. It fails all pending requests and frees the
// shard's memory.
func (s *Shard) close(l *core.Loop) {
	s.flush(l)
	s.deleted = true
	s.disconnectClients(l, fanout.Deleted)
	if ln := s.Lane(); ln != nil {
		delete(ln.shards, s.ID())
	}
	for s.appender.blocked.length > 0 {
		s.appender.blocked.pop().finish(l, model.StreamDeleted)
	}
	s.closeChangelog(l)
	if s.log != nil {
		s.log.close(l)
	}
	s.ring.Free()
	for _, d := range s.allDerived() {
		d.Reset()
	}
	s.notify(l, Unloaded)
	s.UpdateUsage()
}

// disconnectClients ends the shard's subscriptions, watches, polls and fetches, and notifies its attachments.
func (s *Shard) disconnectClients(l *core.Loop, reason fanout.EndReason) {
	s.topic.EndAll(l, reason)
	s.fetches.WakeAll()
	s.notify(l, ServingEnded)
}

// UnavailableErr returns the reason why the shard cannot serve requests, or nil if it can.
func (s *Shard) UnavailableErr() error {
	switch {
	case s.deleted:
		return fanout.ErrDeleted
	case !s.ServedLocally():
		return model.ErrNotLeader
	}
	return nil
}
