package shard

import (
	"context"
	"fmt"
	"sync/atomic"

	"felix/core"
	"felix/wal"
	"felix/wal/record"
)

// A Stream is an immutable handle: it can be kept, and is good until the stream is deleted. What may change is read
// through methods, from any goroutine.
type Stream struct {
	// ID is never used again, also not for a stream of the same name. Above 0.
	ID uint64
	// Config is as created, defaults filled in. What Patch changes is in Settings.
	Config StreamConfig
	// Shards are in order of their index. Open makes them.
	Shards []*Shard

	settings atomic.Pointer[Settings]
	deleted  atomic.Bool
	unpurged atomic.Int32 // shards that their lanes still have to delete

	shedFrames, shedRecords atomic.Uint64
	incarnation, base       atomic.Uint64 // see Origin
}

// CountShed counts a publish without ack that was dropped before it reached its shard. Any goroutine may call it.
func (s *Stream) CountShed(records uint32) {
	s.shedFrames.Add(1)
	s.shedRecords.Add(uint64(records))
}

// Shed returns how many publishes were dropped so since the broker started, and how many records they held.
func (s *Stream) Shed() (frames, records uint64) { return s.shedFrames.Load(), s.shedRecords.Load() }

// NewStream returns a stream without shards. cfg is complete: no field stands for a default.
func NewStream(id uint64, cfg StreamConfig) *Stream {
	s := &Stream{ID: id, Config: cfg}
	s.SetSettings(cfg.Settings())
	return s
}

// Open makes the shards, before anybody else knows the stream: those of a durable one in lanes, one id for each. Those
// in memory are dealt to the hosts from a place that the stream's id decides, so that the shards of a stream, and the
// first shards of many streams, spread evenly. An idle stream of one shard takes less than 1 KiB.
func (s *Stream) Open(hosts []*Host, lanes []uint64) {
	s.Shards = make([]*Shard, s.Config.Shards)
	for i := range s.Shards {
		if s.Config.Durable {
			ln := findLane(hosts, lanes[i])
			s.openShard(i, ln.host, ln)
		} else {
			s.openShard(i, hosts[Assign(s.ID, i, len(hosts))], nil)
		}
	}
}

func (s *Stream) openShard(i int, h *Host, ln *Lane) *Shard {
	shard := &Shard{stream: s, host: h, index: uint32(i), producers: producerTable{host: h, sharedList: &h.producers}}
	first := s.FirstOffset()
	shard.watermarks = watermarks{first, first, first}
	shard.versionBase = s.versionBase()
	if s.Config.Durable {
		shard.log, shard.producers.sharedList = &shardLog{lane: ln, id: shard.ID()}, &ln.producers
		shard.log.producers = snapshotter{batchStateMachine: &shard.producers, shard: shard, slot: slotProducers}
		shard.setBounds(first, first)
		shard.ring.Init(h.local, nil, first) // what its subscriptions have not read is in the log
	} else {
		shard.ring.Init(h.local, &shard.topic, first)
		retention := s.settings.Load().Retention
		shard.ring.SetRetention(retention.MaxSizeBytes, retention.MaxAge.Microseconds())
	}
	shard.topic.Init(h.local, shard, shard)
	s.Shards[i] = shard
	return shard
}

// OpenInCluster is Open in a cluster, where each shard has a lane and is served by its leader. A stream that is open goes on,
// with lanes of the hosts that it has. born has, of a new stream in memory, the terms of the lanes.
func (s *Stream) OpenInCluster(lanes []*Lane, creationTerms []wal.Term) {
	if s.Shards == nil {
		s.Shards = make([]*Shard, s.Config.Shards)
		for i, ln := range lanes {
			s.openShard(i, ln.host, ln).notServing.Store(true)
		}
	}
	for i, shard := range s.Shards {
		if i < len(creationTerms) {
			shard.creationTerm = creationTerms[i]
		}
		shard.raftLane.Store(lanes[i])
		shard.host.enqueueTask(func(l *core.Loop) { lanes[i].addShard(l, shard) })
	}
}

func findLane(hosts []*Host, id uint64) *Lane {
	for _, h := range hosts {
		if ln, ok := h.lanesByID.Load(id); ok {
			return ln
		}
	}
	panic(fmt.Sprintf("BUG: replicate: a shard is opened in lane %d, which no host has", id))
}

// Assign returns which of n places shard index of a stream is dealt to.
func Assign(stream uint64, index, n int) int { return int((mix64(stream) + uint64(index)) % uint64(n)) }

// mix64 spreads ids that follow each other over 64 bits: the finisher of splitmix64.
func mix64(x uint64) uint64 {
	x ^= x >> 30
	x *= 0xbf58476d1ce4e5b9
	x ^= x >> 27
	x *= 0x94d049bb133111eb
	return (x ^ x>>31) >> 1 // room for an index on top
}

// ShardFor returns the shard of a key. Without a key it is shard 0; an empty key is a key.
func (s *Stream) ShardFor(key []byte, hasKey bool) *Shard {
	return s.Shards[record.ShardOf(s.Config.Routing, key, hasKey, s.Config.Shards)]
}

// ShardName names a shard to people.
func (s *Stream) ShardName(index uint32) string {
	c := &s.Config
	return fmt.Sprintf("shard %d of %s %s/%s/%s", index, c.Kind.Noun(), c.Tenant, c.Namespace, c.Name)
}

// Settings returns the settings in force.
func (s *Stream) Settings() Settings { return *s.settings.Load() }

// Deleted reports whether the stream was deleted. Its shards learn it a moment later, each on its loop.
func (s *Stream) Deleted() bool { return s.deleted.Load() }

// SetSettings changes the settings. Retain has the shards act on them.
func (s *Stream) SetSettings(set Settings) { s.settings.Store(&set) }

// ApplyRetention returns when every shard has let go of what the retention in force does not keep. When ctx ends first, its
// error is returned and they go on.
func (s *Stream) ApplyRetention(ctx context.Context) error {
	return s.onEachHost(ctx, func(l *core.Loop, shards []*Shard) {
		for _, shard := range shards {
			shard.applyRetention(l, s.settings.Load().Retention)
		}
	})
}

// ScheduleRetention has the shards act on their hosts' retention. It waits for no loop.
func (s *Stream) ScheduleRetention() {
	for _, shard := range s.Shards {
		shard.host.enqueueTask(func(l *core.Loop) { shard.host.trackRetention(l, shard) })
	}
}

// MarkDeleted marks the stream as deleted. Close ends its shards.
func (s *Stream) MarkDeleted() {
	if s.Config.Durable {
		s.unpurged.Store(int32(len(s.Shards)))
	}
	s.deleted.Store(true)
}

// Purged reports that no lane has shards of the deleted stream any more.
func (s *Stream) Purged() bool { return s.unpurged.Load() <= 0 }

// Close returns when every shard of the deleted stream has ended its subscriptions with fanout.Deleted, answers appends
// with StreamDeleted and has given its memory back. When ctx ends first, its error is returned and they go on.
func (s *Stream) Close(ctx context.Context) error {
	return s.onEachHost(ctx, func(l *core.Loop, shards []*Shard) {
		for _, shard := range shards {
			shard.close(l)
		}
	})
}

// onEachHost calls f with every host that has shards of the stream, on the host's loop, and returns when all calls have.
// Loops that are closed are left out: nothing runs on them any more. When ctx ends first the calls go on without the
// caller.
func (s *Stream) onEachHost(ctx context.Context, f func(l *core.Loop, shards []*Shard)) error {
	byHost := make(map[*Host][]*Shard)
	for _, shard := range s.Shards {
		byHost[shard.host] = append(byHost[shard.host], shard)
	}
	done := make(chan struct{}, len(byHost)) // never blocks a loop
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
