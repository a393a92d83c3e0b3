package shard

import (
	"context"
	"slices"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard/lane"
	"felix/broker/internal/shard/logread"
	"felix/broker/internal/shard/route"
	"felix/core"
	"felix/core/pace"
	"felix/fanout"
	"felix/replicate"
	"felix/wal"
	"felix/wal/record"
)

// This file lets a follower serve the readers in its zone; see "Reads from followers" in the package documentation.

const (
	// MaxZoneBytes is the length of the longest zone. Handlers ignore a longer zone of a client.
	MaxZoneBytes = 253
	// MaxOffsetWait limits the wait of a request for offsets that a follower has yet to apply. It covers two Raft
	// heartbeats, which carry the commit index to a follower without readers.
	MaxOffsetWait      = 500 * time.Millisecond
	offsetPollInterval = 5 * time.Millisecond
	// zonesLifetime ends the reads of a follower whose node has stopped checking its lag and its catalog.
	zonesLifetime = 1500 * time.Millisecond
)

// Zones describes the replicas of a lane that may serve the readers in their zones. It is immutable.
type Zones struct {
	Local       string // this broker's zone, which may be empty
	ServesReads bool   // the local replica may serve reads as a follower
	Followers   []ZoneFollower
}

// A ZoneFollower is a replica on another node that serves reads.
type ZoneFollower struct {
	Zone  string
	Route route.Leader // its node and core
}

// setZones applies LaneDirective.Zones, and completes the status of the local replica.
func (ln *Lane) setZones(l *core.Loop, z *Zones, status *replicate.ReplicaStatus) {
	if z == nil {
		return
	}
	ln.zones.Store(z)
	if z.ServesReads {
		ln.followerReads.review(l)
		l.Arm(&ln.followerReads.expiry, zonesLifetime, func(l *core.Loop) {
			ln.zones.Store(&Zones{Local: z.Local})
			ln.followerReads.endAll(l)
		})
	} else {
		l.Disarm(&ln.followerReads.expiry)
		ln.followerReads.endAll(l)
	}
	status.ServesReads = z.ServesReads || status.ServingAsLeader
	status.HasReaders = len(ln.followerReads.shards) > 0
}

// A ZoneReader gives a reader in Zone access to a shard. With an empty Zone, only the leader serves it. Any goroutine
// may call its methods, except for Admit.
type ZoneReader struct {
	Shard *Shard
	Zone  string
	// IgnoresZones lets a follower in any zone serve the reader, and keeps the leader from redirecting it.
	IgnoresZones bool
}

// zones returns nil if only the leader may serve the reader.
func (r ZoneReader) zones() *Zones {
	s := r.Shard
	if r.Zone == "" || s.log == nil || s.stream.Config.Kind == model.KindCache {
		return nil
	}
	return s.log.lane.zones.Load()
}

// CrossesZones reports whether this broker is in another zone than the reader of a replicated stream.
func (r ZoneReader) CrossesZones() bool {
	z := r.zones()
	return z != nil && z.Local != "" && z.Local != r.Zone && !r.IgnoresZones
}

// NearerReplica returns the follower to which this broker, as the leader, should send the reader.
func (r ZoneReader) NearerReplica() (follower route.Leader, ok bool) {
	if !r.CrossesZones() || !r.Shard.ServedLocally() {
		return follower, false
	}
	z := r.zones()
	for i := range z.Followers {
		if f := z.Followers[(i+int(r.Shard.index))%len(z.Followers)]; f.Zone == r.Zone {
			return f.Route, true
		}
	}
	return follower, false
}

// MayUseFollower reports whether this broker is a follower that may serve the reader. Admit makes the final decision.
func (r ZoneReader) MayUseFollower() bool {
	z := r.zones()
	return z != nil && (z.Local == r.Zone || r.IgnoresZones) && z.ServesReads && !r.Shard.ServedLocally()
}

// AwaitOffset blocks while this broker may serve the reader as a follower, but has not reached offset. It waits for
// at most maxWait or until ctx ends, and returns the unused part of maxWait.
func (r ZoneReader) AwaitOffset(ctx context.Context, offset record.Offset, maxWait time.Duration) time.Duration {
	for s := r.Shard; maxWait > 0 && r.MayUseFollower(); maxWait -= offsetPollInterval {
		_, end, _ := s.log.lane.Log().RangeOffCore(s.log.id)
		if offset <= max(end, s.stream.FirstOffset()) || !pace.Sleep(ctx, offsetPollInterval) {
			break
		}
	}
	return maxWait
}

// Admit reports whether this broker serves the reader as a follower, and if so prepares the shard's topic and fetches.
// It runs on the shard's loop.
func (r ZoneReader) Admit() bool {
	s := r.Shard
	if !r.MayUseFollower() || s.log.lane.Role() != lane.Following || !s.loaded || s.deleted ||
		s.Move.successor.Load() != nil || s.Transactions().Err() != nil {
		return false
	}
	s.log.lastFollowerRead = s.host.loop.Now()
	s.log.lane.followerReads.add(s)
	return true
}

// FetchSource is like Shard.FetchSource, but the result also works on a follower that admits the reader.
func (r ZoneReader) FetchSource() logread.FetchSource {
	if r.Zone == "" {
		return r.Shard.FetchSource()
	}
	return &zoneSource{readSource{r.Shard}, r.Zone}
}

// A zoneSource is the result of ZoneReader.FetchSource.
type zoneSource struct {
	readSource
	zone string
}

func (s *zoneSource) Watermarks() (stable, committed, appended record.Offset, err error) {
	if (ZoneReader{Shard: s.Shard, Zone: s.zone}).Admit() {
		return s.VisibleEnd(), s.committed, s.committed, nil
	}
	return s.readSource.Watermarks()
}

// ConfirmLeader fails at once on a follower, which therefore never reports an offset as out of range.
func (s *zoneSource) ConfirmLeader(l *core.Loop) <-chan bool {
	if s.ServedLocally() {
		return s.readSource.ConfirmLeader(l)
	}
	denied := make(chan bool)
	close(denied)
	return denied
}

// followerReads tracks the shards of a following lane that have readers. It is owned by the lane's loop.
type followerReads struct {
	shards  []*Shard   // those with DurableLog.hasFollowerReaders
	changed []*Shard   // those of them that have records in the current entry, possibly repeated
	expiry  core.Timer // see zonesLifetime
}

// add starts to deliver the records of s, unless that is already the case.
func (f *followerReads) add(s *Shard) {
	if s.log.hasFollowerReaders {
		return
	}
	s.log.hasFollowerReaders = true
	s.ring.Free()
	s.ring.Init(s.host.Fanout, nil, s.appended)
	f.shards = append(f.shards, s)
	if len(f.shards) == 1 {
		s.host.peers.NotifyChanged()
	}
}

// end sends the readers of the selected shards back to the leader.
func (f *followerReads) end(l *core.Loop, isSelected func(*Shard) bool) {
	f.shards = slices.DeleteFunc(f.shards, func(s *Shard) bool {
		if !isSelected(s) {
			return false
		}
		s.log.hasFollowerReaders = false
		if !s.deleted {
			s.topic.EndAll(l, fanout.LeaderMoved)
			s.fetches.WakeAll()
			s.ring.Free()
			s.log.tail.isFilling = false
			s.log.history.Clear()
		}
		return true
	})
}

func (f *followerReads) endAll(l *core.Loop) { f.end(l, func(*Shard) bool { return true }) }

// endFollowerReads is followerReads.end for one shard.
func (log *DurableLog) endFollowerReads(l *core.Loop) {
	if log.hasFollowerReaders {
		log.lane.followerReads.end(l, func(s *Shard) bool { return s == log.shard })
	}
}

// review frees the records that all readers have passed, and forgets the shards whose readers have left.
func (f *followerReads) review(l *core.Loop) {
	f.end(l, func(s *Shard) bool {
		isPulled := s.fetches.HasWaiters() || l.Now() < s.log.lastFollowerRead+pullTimeout
		return s.deleted || len(s.topic.Subscriptions()) == 0 && !isPulled
	})
	for _, s := range f.shards {
		s.log.tail.trim(l)
	}
}

// append advances s past a committed batch of records, which flush then delivers.
func (f *followerReads) append(l *core.Loop, s *Shard, b *wal.Batch) {
	if b.IsTransactional || b.IsOpaque { // A loop must not decompress.
		s.appended += b.Gap
		s.log.tail.bypass(b.Count, b.DecodedBytes())
	} else {
		publisher, _ := b.Extension(wal.ExtPublisher)
		_, hasAttributes := b.Extension(wal.ExtAttributes)
		s.ring.SetLogAppendTime(b.Timestamps().IsLogAppendTime)
		s.log.tail.add(l, b.Records, nil, b.Count, b.Time, string(publisher), hasAttributes)
	}
	s.committed, s.log.durableOffset = s.appended, s.appended
	for _, d := range s.allDerived() {
		d.Apply(b)
	}
	s.log.notifyUnstable(b.Base)
	if n := len(f.changed); n == 0 || f.changed[n-1] != s {
		f.changed = append(f.changed, s)
	}
}

// flush delivers the records of an entry.
func (f *followerReads) flush(l *core.Loop) {
	for _, s := range f.changed {
		if s.loaded && s.log.hasFollowerReaders {
			s.flush(l)
		}
	}
	clear(f.changed)
	f.changed = f.changed[:0]
}
