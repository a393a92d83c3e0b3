package shard

import (
	"cmp"
	"maps"
	"slices"
	"sync"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard/changelog"
	"felix/wal"
	"felix/wal/record"
)

// An OrphanShard is a shard found in a lane whose stream is not in the catalog. Its data is kept but not
// served.
type OrphanShard struct {
	Lane, Stream uint64
	ShardIndex   uint32
	Start, End   record.Offset
}

// Recover restores the durable shards from their lanes. It must be called once, after the streams
// are opened and before the loops run. It blocks on the disk.
//
// stream returns the stream with the given ID, or nil, and must be safe for concurrent use. Shards
// of deleted streams are scheduled for deletion. Shards of unknown streams are returned as orphans,
// sorted by lane, stream and index. warnings has one line per problem for the operator.
//
// progress, if not nil, is called before each shard or changelog is restored, by one goroutine at a
// time. If it returns an error, Recover stops and returns that error. The hosts must then be closed
// without being polled.
func Recover(
	hosts []*Host, stream func(id uint64) *Stream, progress func(done, total int) error,
) (orphans []OrphanShard, warnings []string, err error) {
	var wait sync.WaitGroup
	var mu sync.Mutex
	done, total := 0, 0
	for _, h := range hosts {
		for _, ln := range h.lanes {
			total += len(ln.recoveredShards)
		}
	}
	proceed := func() bool {
		mu.Lock()
		defer mu.Unlock()
		if progress != nil && err == nil {
			err = progress(done, total)
		}
		done++
		return err == nil
	}
	for _, h := range hosts { // one goroutine per host, because a host's shards share state
		wait.Go(func() {
			unknown, more := h.recover(stream, proceed)
			mu.Lock()
			defer mu.Unlock()
			orphans, warnings = append(orphans, unknown...), append(warnings, more...)
		})
	}
	wait.Wait()
	if err != nil {
		for _, h := range hosts {
			h.recoveryInterrupted = true
		}
		return nil, nil, err
	}
	slices.SortFunc(orphans, func(a, b OrphanShard) int {
		return cmp.Or(
			cmp.Compare(a.Lane, b.Lane),
			cmp.Compare(model.ShardID(a.Stream, a.ShardIndex), model.ShardID(b.Stream, b.ShardIndex)),
		)
	})
	return orphans, warnings, nil
}

// recover implements Recover for the lanes of one host. It calls proceed once for each entry of
// recoveredShards, and stops if proceed returns false.
func (h *Host) recover(stream func(id uint64) *Stream, proceed func() bool) (orphans []OrphanShard, warnings []string) {
	warn := func(line string) { warnings = append(warnings, line) }
	from := func(ln *Lane) changelog.Restorer {
		return changelog.Restorer{Log: ln.Log(), Warn: warn, Apply: func(f func()) { f() }}
	}
	for _, ln := range h.lanes {
		for _, number := range slices.Sorted(maps.Keys(ln.recoveredShards)) { // changelogs come last
			if !proceed() {
				return nil, nil
			}
			state, id := ln.recoveredShards[number], number&^model.LogIDBits
			streamID, index, generation := model.ParseStorageID(id)
			s := stream(streamID)
			isKnown := s != nil && int(index) < len(s.Shards())
			if _, both := ln.recoveredShards[id]; both && number != id && (s == nil || s.Deleted()) {
				continue // a changelog is deleted or reported together with its shard
			}
			orphan := OrphanShard{
				Lane: ln.ID(), Stream: streamID, ShardIndex: index, Start: state.Start, End: state.End,
			}
			switch {
			case s != nil && s.Deleted():
				s.unpurgedShards.Add(1)
				ln.queueDeletion(s, id)
			case id == model.LaneStateID: // restored from the backup of a cluster
			case isKnown && s.IsObsolete(index, generation) && ln.outlivesLostLane(obsoleteCopy{stream: s, id: id}):
				orphans = append(orphans, orphan)
			case isKnown && s.IsObsolete(index, generation):
				s.unpurgedShards.Add(1)
				ln.obsoleteCopies = append(ln.obsoleteCopies, obsoleteCopy{stream: s, id: id})
			case isKnown && generation > s.Shards()[index].Move.lastMove.Load(): // its move continues
			case isKnown && s.Shards()[index].log != nil && s.Shards()[index].log.lane == ln:
				shard := s.Shards()[index]
				if slices.Contains(state.Slots, model.SlotFence) && shard.Move.loadFence() {
					shard.notServing.Store(true)
				}
				shard.log.recover(state, from(ln))
			default:
				orphans = append(orphans, orphan)
			}
		}
		ln.recoveredShards = nil
	}
	return orphans, warnings
}

// recover restores one of the shard's logs and schedules its periodic work. It runs before the loops start.
func (log *DurableLog) recover(state wal.ShardState, r changelog.Restorer) {
	s := log.shard
	if isChangelog := log.load(state, r); isChangelog {
		s.host.needsTimersAfterRecovery = true
		return
	}
	s.ring.Init(s.host.Fanout, nil, s.appended)
	if s.host.retention.add(s) {
		s.host.needsTimersAfterRecovery = true
	}
}
