package shard

import (
	"cmp"
	"context"
	"fmt"
	"sync/atomic"
	"time"

	"felix/broker/internal/base/model"
	"felix/core"
	"felix/wal"
	"felix/wal/record"
)

// A Stream is a handle to a stream or cache. Its exported fields do not change once it is open, and
// its methods read the mutable state atomically. Any goroutine may keep and use it until the stream
// is deleted.
type Stream struct {
	// ID is positive and never reused, even for a new stream with the same name.
	ID uint64
	// Config is the configuration at creation, with defaults filled in. Settings returns the
	// current values of the changeable fields, and ShardCount the current number of shards.
	Config model.StreamConfig

	shards         atomic.Pointer[[]*Shard]       // nil until the stream is opened; see Shards
	growths        atomic.Pointer[[]model.Growth] // nil unless shards were added; see Growths
	settings       atomic.Pointer[model.Settings]
	deleted        atomic.Bool
	unpurgedShards atomic.Int32 // obsolete copies, and after the deletion also the shards, that lanes still store

	shedFrames, shedRecords atomic.Uint64
	incarnation, baseOffset atomic.Uint64 // see Origin
	epoch, minOffset        atomic.Uint64 // see Origin

	placementsAtOpen map[uint32]model.Placement // see SetPlacements
}

// Shards returns the stream's current shards by index, or nil before the stream is opened. The slice
// never changes, but a move replaces a shard in the slice that later calls return; see Shard.Current.
func (s *Stream) Shards() []*Shard {
	if shards := s.shards.Load(); shards != nil {
		return *shards
	}
	return nil
}

// ShardCount returns the number of the stream's shards, also before the stream is opened.
func (s *Stream) ShardCount() uint32 {
	if shards := s.Shards(); shards != nil {
		return uint32(len(shards))
	}
	return s.Config.Shards
}

// CountShedPublish counts an unacknowledged publish of the given number of records that was dropped before
// it reached its shard. Any goroutine may call it.
func (s *Stream) CountShedPublish(records uint32) {
	s.shedFrames.Add(1)
	s.shedRecords.Add(uint64(records))
}

// ShedTotals returns the number of publishes and records that CountShedPublish has counted since the broker
// started.
func (s *Stream) ShedTotals() (frames, records uint64) {
	return s.shedFrames.Load(), s.shedRecords.Load()
}

// NewStream returns a stream that has no shards until it is opened. cfg must have all defaults
// filled in.
func NewStream(id uint64, cfg model.StreamConfig) *Stream {
	s := &Stream{ID: id, Config: cfg}
	s.SetSettings(cfg.Settings())
	return s
}

// Open creates the shards of a stream on a standalone broker. It must be called before the stream
// is shared with other goroutines. Shard i of a durable stream is stored in the lane with ID
// lanes[i]. In-memory shards are spread over the hosts with AssignRoundRobin. An idle stream with one shard
// takes less than 1 KiB.
func (s *Stream) Open(hosts []*Host, lanes []uint64) {
	shards := make([]*Shard, s.ShardCount())
	for i := range shards {
		if s.Config.Durable {
			ln := FindLane(hosts, lanes[i])
			shards[i] = s.openShard(i, ln.host, ln, s.placementsAtOpen[uint32(i)])
		} else {
			shards[i] = s.openShard(i, hosts[AssignRoundRobin(s.ID, i, len(hosts))], nil, model.Placement{})
		}
		shards[i].loaded = true
		s.requestGapOffCore(shards[i])
	}
	s.placementsAtOpen = nil
	s.shards.Store(&shards)
}

// openShard creates shard i on host h. ln is the lane that stores it, if the stream is durable.
func (s *Stream) openShard(i int, h *Host, ln *Lane, placement model.Placement) *Shard {
	tenant := h.cfg.Tenants.Tenant(s.Config.Tenant)
	shard := &Shard{stream: s, host: h, tenant: tenant, index: uint32(i)}
	shard.derivedStates = newDerivedStates(shard)
	if placement.Generation != 0 {
		shard.placement = new(placement)
	}
	shard.appender.shard = shard
	shard.Move.shard = shard
	shard.Move.lastMove.Store(placement.LastMove)
	shard.order.AnnouncedMove = placement.LastMove
	first := s.FirstOffset()
	shard.watermarks = watermarks{first, first, first}
	shard.VersionBase = s.versionBase()
	if s.Config.Durable {
		shard.log = newDurableLog(shard, ln, shard.ID())
		shard.log.snapshotters = newSnapshotters(shard)
		shard.log.setBounds(first, first)
		// no topic: lagging subscriptions read from the log
		shard.ring.Init(h.Fanout, nil, first)
	} else {
		shard.ring.Init(h.Fanout, &shard.topic, first)
		retention := s.settings.Load().Retention
		shard.ring.SetRetention(retention.MaxSizeBytes, retention.MaxAge.Microseconds())
	}
	shard.topic.Init(h.Fanout, readSource{shard}, &shard.appender)
	shard.ring.SetOwner(shard.tenant.Memory, &shard.topic)
	shard.UpdateUsage()
	return shard
}

// OpenInCluster is like Open for a cluster, where the leader of lanes[i] serves shard i. A stream
// that is already open keeps its shards, and each lane must then belong to its shard's host.
// creationTerms holds the term of each lane at the shard's creation, and may be shorter than lanes.
func (s *Stream) OpenInCluster(lanes []*Lane, creationTerms []wal.Term) {
	if s.Shards() == nil {
		shards := make([]*Shard, s.ShardCount())
		for i, ln := range lanes {
			shards[i] = s.openShard(i, ln.host, ln, s.placementsAtOpen[uint32(i)])
			shards[i].notServing.Store(true)
		}
		s.placementsAtOpen = nil
		s.shards.Store(&shards)
	}
	for i, shard := range s.Shards() {
		if i < len(creationTerms) {
			shard.creationTerm = creationTerms[i]
		}
		shard.raftLane.Store(lanes[i])
		shard.host.EnqueueOffCore(func(l *core.Loop) { lanes[i].addShard(l, shard) })
	}
}

// FindLane returns the lane with the given ID. It panics if no host has the lane.
func FindLane(hosts []*Host, id uint64) *Lane {
	for _, h := range hosts {
		if ln, ok := h.lanesByID.Load(id); ok {
			return ln
		}
	}
	panic(fmt.Sprintf("BUG: shard: open shard: no host has lane %d", id))
}

// AssignRoundRobin picks one of n targets, such as hosts or lanes, for the shard with the given
// index. The first shard's target depends on a hash of the stream ID. This spreads both the shards
// of one stream and the first shards of many streams evenly.
func AssignRoundRobin(stream uint64, index, n int) int {
	return int((model.Mix64(stream) + uint64(index)) % uint64(n))
}

// ShardFor returns the shard to which key is routed. If hasKey is false, that is shard 0. An empty
// key is routed like any other key.
func (s *Stream) ShardFor(key []byte, hasKey bool) *Shard {
	shards := s.Shards()
	return shards[record.ShardOf(s.Config.Routing, key, hasKey, uint32(len(shards)))]
}

// ShardName returns the name of a shard for messages, such as "shard 0 of stream t/ns/orders".
func (s *Stream) ShardName(index uint32) string {
	c := &s.Config
	return fmt.Sprintf("shard %d of %s %s/%s/%s", index, c.Kind.Noun(), c.Tenant, c.Namespace, c.Name)
}

// Settings returns the stream's current settings.
func (s *Stream) Settings() model.Settings { return *s.settings.Load() }

// Compression returns the current compression setting. Any goroutine may call it.
func (s *Stream) Compression() model.Compression { return s.settings.Load().Compression }

// Compaction returns the current settings of compaction by key. Any goroutine may call it.
func (s *Stream) Compaction() model.Compaction { return s.settings.Load().Compaction }

// Tiering returns the current settings of tiering. Any goroutine may call it.
func (s *Stream) Tiering() model.Tiering { return s.settings.Load().Tiering }

// Deleted reports whether the stream was deleted. Its shards are closed shortly afterwards, each on
// its loop.
func (s *Stream) Deleted() bool { return s.deleted.Load() }

// SetSettings replaces the stream's settings. Call ApplyRetention afterwards to apply new retention
// limits.
func (s *Stream) SetSettings(set model.Settings) { s.settings.Store(&set) }

// ApplyRetention applies the current retention limits to all shards. It waits until in-memory
// shards are trimmed; durable shards are trimmed by the next periodic check. If ctx ends first, it
// returns ctx.Err() and the work continues.
func (s *Stream) ApplyRetention(ctx context.Context) error {
	return RunOnHostsOffCore(ctx, s.Shards(), func(l *core.Loop, shards []*Shard) {
		for _, shard := range shards {
			shard.host.retention.apply(l, shard, s.settings.Load().Retention)
		}
	})
}

// ScheduleRetention enrolls the shards in the periodic retention check after the hosts' default
// limits have changed. It does not block.
func (s *Stream) ScheduleRetention() {
	for _, shard := range s.Shards() {
		shard.host.EnqueueOffCore(func(l *core.Loop) { shard.host.retention.track(l, shard) })
	}
}

// MarkDeleted marks the stream as deleted. The caller must then call Close to shut down its shards.
func (s *Stream) MarkDeleted() {
	if s.Config.Durable {
		s.unpurgedShards.Add(int32(len(s.Shards())))
	}
	s.deleted.Store(true)
}

// Purged reports whether all shards of the deleted stream have been removed from their lanes.
func (s *Stream) Purged() bool { return s.unpurgedShards.Load() <= 0 }

// Close shuts down the shards of a deleted stream. When it returns nil, all subscriptions have
// ended with fanout.Deleted, appends fail with StreamDeleted, and the memory is released. If ctx
// ends first, it returns ctx.Err() and the shutdown continues.
func (s *Stream) Close(ctx context.Context) error {
	return RunOnHostsOffCore(ctx, s.Shards(), func(l *core.Loop, shards []*Shard) {
		for _, shard := range shards {
			shard.close(l)
		}
	})
}

// RunOnHostsOffCore calls f on the loop of every host that has some of the shards, and waits for all calls. It
// skips closed loops. If ctx ends first, it returns ctx.Err() and the calls continue.
func RunOnHostsOffCore(ctx context.Context, all []*Shard, f func(l *core.Loop, shards []*Shard)) error {
	byHost := make(map[*Host][]*Shard)
	for _, shard := range all {
		byHost[shard.host] = append(byHost[shard.host], shard)
	}
	done := make(chan struct{}, len(byHost)) // buffered, so that a send never blocks a loop
	waiting := 0
	for h, shards := range byHost {
		task := core.Func(func(l *core.Loop) {
			f(l, shards)
			done <- struct{}{}
		})
		if h.loop.PostOffCore(task) == nil {
			waiting++
		}
	}
	for range waiting {
		select {
		case <-done:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	return nil
}

const (
	// DefaultDedupWindow is how long a shard remembers a message ID if its stream sets no window. NATS
	// JetStream has the same default.
	DefaultDedupWindow = 2 * time.Minute
	// MaxDedupWindow is the longest window. A shard reads the records of one window when it is loaded.
	MaxDedupWindow = 24 * time.Hour
)

// DedupWindow returns how long the stream's shards remember a message ID. Any goroutine may call it.
func (s *Stream) DedupWindow() time.Duration {
	return cmp.Or(s.settings.Load().DedupWindow, DefaultDedupWindow)
}

// ShardForID returns the shard for a message that has an ID and no key. Added shards do not change the
// result, so that a retry finds the original.
func (s *Stream) ShardForID(id []byte) *Shard {
	return s.Shards()[record.ShardOf(s.Config.Routing, id, true, s.InitialShardCount())]
}
