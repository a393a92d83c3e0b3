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
func Recover(hosts []*Host, stream func(id uint64) *Stream) (orphans []Orphan, notices []string) {
	var wait sync.WaitGroup
	var mu sync.Mutex
	for _, h := range hosts { // the shards of a host share its list of producers; hosts share nothing
		wait.Go(func() {
			unknown, more := h.recover(stream)
			mu.Lock()
			defer mu.Unlock()
			orphans, notices = append(orphans, unknown...), append(notices, more...)
		})
	}
	wait.Wait()
	slices.SortFunc(orphans, func(a, b Orphan) int {
		return cmp.Or(cmp.Compare(a.Lane, b.Lane), cmp.Compare(walShard(a.Stream, a.Index), walShard(b.Stream,
			b.Index)))
	})
	return orphans, notices
}

func (h *Host) recover(stream func(id uint64) *Stream) (orphans []Orphan, notices []string) {
	notice := func(line string) { notices = append(notices, line) }
	from := func(hl *Lane) restorer { return restorer{hl.Log(), notice, func(f func()) { f() }} }
	for _, hl := range h.lanes {
		for _, number := range slices.Sorted(maps.Keys(hl.recovered)) { // side logs come last
			state, id := hl.recovered[number], number&^SideLog
			s, index := stream(id/MaxShards), uint32(id%MaxShards)
			if _, both := hl.recovered[id]; both && number != id && (s == nil || s.Gone()) {
				continue // its shard was here
			}
			switch {
			case s != nil && s.Gone():
				s.unpurged.Add(1)
				hl.deletes = append(hl.deletes, &Shard{stream: s, host: h, index: index, gone: true,
					log: &shardLog{lane: hl, id: id}})
			case s != nil && int(index) < len(s.Shards) && s.Shards[index].log != nil && s.Shards[index].log.lane == hl:
				shard := s.Shards[index]
				if number != id || s.Config.Kind == KindCache {
					shard.ledger().restore(state, from(hl))
					h.restored = true
				} else {
					shard.recover(state)
					shard.log.producers.load(state, from(hl))
				}
			default:
				orphans = append(orphans, Orphan{Lane: hl.id, Stream: id / MaxShards, Index: index, Start: state.Start,
					End: state.End})
			}
		}
		hl.recovered = nil
	}
	return orphans, notices
}

// recover takes up what the lane has of the shard. It runs before the loops do.
func (s *Shard) recover(state wal.ShardState) {
	s.resumeAt(state.Start, state.End)
	s.ring.Init(s.host.local, nil, s.appended)
	if s.ages() {
		s.aging = true
		s.host.aging = append(s.host.aging, s)
		s.host.restored = true
	}
}
