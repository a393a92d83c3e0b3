package shard

import (
	"cmp"
	"maps"
	"slices"
	"sync"

	"felix/wal"
	"felix/wal/record"
)

// An Orphan is a shard in a lane whose stream is unknown. It is kept and not served.
type Orphan struct {
	Lane, Stream uint64
	Index        uint32
	Start, End   record.Offset
}

// Recover gives the durable shards what their lanes hold. It is called once, when the streams are open and before the
// loops run, and waits for the disk. stream returns the stream of an id, from any goroutine: of one that is deleted the
// lanes delete what they have. Shards of others are returned, sorted by lane, stream and index. notices are what an
// operator should know, one line each.
func Recover(hosts []*Host, stream func(id uint64) *Stream) (orphans []Orphan, warnings []string) {
	var wait sync.WaitGroup
	var mu sync.Mutex
	for _, h := range hosts { // the shards of a host share its list of producers; hosts share nothing
		wait.Go(func() {
			unknown, more := h.recover(stream)
			mu.Lock()
			defer mu.Unlock()
			orphans, warnings = append(orphans, unknown...), append(warnings, more...)
		})
	}
	wait.Wait()
	slices.SortFunc(orphans, func(a, b Orphan) int {
		return cmp.Or(cmp.Compare(a.Lane, b.Lane), cmp.Compare(walShardID(a.Stream, a.Index), walShardID(b.Stream,
			b.Index)))
	})
	return orphans, warnings
}

func (h *Host) recover(stream func(id uint64) *Stream) (orphans []Orphan, warnings []string) {
	warn := func(line string) { warnings = append(warnings, line) }
	from := func(ln *Lane) restorer { return restorer{ln.Log(), warn, func(f func()) { f() }} }
	for _, ln := range h.lanes {
		for _, number := range slices.Sorted(maps.Keys(ln.recovered)) { // side logs come last
			state, id := ln.recovered[number], number&^SideLog
			s, index := stream(id/MaxShards), uint32(id%MaxShards)
			if _, both := ln.recovered[id]; both && number != id && (s == nil || s.Deleted()) {
				continue // its shard was here
			}
			switch {
			case s != nil && s.Deleted():
				s.unpurged.Add(1)
				ln.deletes = append(ln.deletes, &Shard{stream: s, host: h, index: index, deleted: true,
					log: &shardLog{lane: ln, id: id}})
			case s != nil && int(index) < len(s.Shards) && s.Shards[index].log != nil && s.Shards[index].log.lane == ln:
				shard := s.Shards[index]
				if number != id || s.Config.Kind == KindCache {
					shard.ensureChangelog().restore(state, from(ln))
					h.needsResume = true
				} else {
					shard.recover(state)
					shard.log.producers.load(state, from(ln))
				}
			default:
				orphans = append(orphans, Orphan{Lane: ln.id, Stream: id / MaxShards, Index: index, Start: state.Start,
					End: state.End})
			}
		}
		ln.recovered = nil
	}
	return orphans, warnings
}

// recover takes up what the lane has of the shard. It runs before the loops do.
func (s *Shard) recover(state wal.ShardState) {
	s.setBounds(state.Start, state.End)
	s.ring.Init(s.host.local, nil, s.appended)
	if s.needsRetentionCheck() {
		s.retentionTracked = true
		s.host.retentionShards = append(s.host.retentionShards, s)
		s.host.needsResume = true
	}
}
