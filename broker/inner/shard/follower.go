package shard

import (
	"slices"

	"felix/core"
	"felix/replicate"
	"felix/wal"
	"felix/wal/record"
)

// This file keeps the shards of a lane up with its committed entries, so that a follower can lead at once.

// raftMachine is a Lane as consensus sees it.
type raftMachine Lane

// OnEntry implements consensus.Machine.
func (m *raftMachine) OnEntry(term wal.Term, data []byte) {
	ln, l := (*Lane)(m), m.host.loop
	if ln.id == replicate.CatalogLane {
		ln.host.peers.NotifyChanged()
	}
	if ln.role == adopting || ln.role != following && term == ln.term {
		if len(data) > 0 {
			ln.Log().Complete(ln)
		}
		return
	}
	ln.becomeFollower(l, NotLeader) // no entry of an older term is committed behind this one
	for b := range wal.Batches(data) {
		if s := ln.shards[b.Shard&^SideLog]; s != nil && s.loaded && s.log != nil {
			s.applyReplicated(l, b)
		}
	}
}

// applyReplicated applies a committed batch that another copy has appended.
func (s *Shard) applyReplicated(l *core.Loop, b *wal.Batch) {
	isChangelog := b.Shard&SideLog != 0 || s.stream.Config.Kind == KindCache
	switch {
	case b.IsDelete():
		s.unload(l) // the catalog is about to say so
	case b.IsSetStart() && !isChangelog:
		s.log.start = max(s.log.start, b.Base)
	case b.Kind != wal.KindRecords:
	case isChangelog:
		cl := s.ensureChangelog()
		cl.checkpoint.allocateParts()
		cl.resetOffsets(cl.start, b.End())
		cl.replayBatch(b)
	default:
		s.resetEnd(b.End())
		s.producers.apply(b)
	}
}

// OnSnapshot implements consensus.Machine.
func (m *raftMachine) OnSnapshot() { (*Lane)(m).unloadShards(m.host.loop) }

// Paused implements consensus.Machine. Applying pauses while shard state is loaded from the log.
func (m *raftMachine) Paused() bool { return m.inSync && len(m.unloaded) > 0 }

// Send implements consensus.Machine.
func (m *raftMachine) Send(message *replicate.Message) bool {
	h := m.host
	h.frameHeaderBuf = record.AppendNumbers(h.frameHeaderBuf[:0], frameConsensus, m.id)
	h.frameHeaderBuf, h.framePartsBuf = message.Append(h.frameHeaderBuf, h.framePartsBuf[:0])
	defer clear(h.framePartsBuf)
	return h.send(replicate.NodeOf(message.To), replicate.ChannelConsensus, h.frameHeaderBuf, h.framePartsBuf...)
}

// forget lets go of all that is known of the log. It is read again when the copy is whole.
func (ln *Lane) unloadShards(l *core.Loop) {
	ln.becomeFollower(l, LeaderLost)
	ln.unloaded, ln.loading, ln.inSync = nil, false, false
	ln.generation++
	for _, s := range ln.sortedShards() {
		if s.log != nil {
			s.unload(l)
			ln.unloaded = append(ln.unloaded, s)
		}
	}
	ln.host.peers.NotifyChanged()
}

// unload frees the state derived from the shard's log.
func (s *Shard) unload(l *core.Loop) {
	if s.changelog != nil {
		s.changelog.close(l)
	}
	s.releaseGroupCount()
	s.changelog, s.groups, s.store, s.loaded = nil, nil, nil, false
	s.producers.reset()
}

// arrive takes in a shard of a stream that was opened.
func (ln *Lane) addShard(l *core.Loop, s *Shard) {
	if s.deleted {
		return
	}
	ln.shards[s.ID()] = s
	if s.loaded = s.ServedLocally() || s.log == nil; !s.loaded {
		ln.unloaded = append(ln.unloaded, s)
	}
	s.startServing(l)
}

// load restores the state of unloaded shards. It reads the disk off the loop and applies each piece on the loop.
func (ln *Lane) loadShards() {
	if ln.loading || !ln.inSync || len(ln.unloaded) == 0 || !ln.replica.Settled() {
		return
	}
	ln.loading = true
	h, log, life, shards := ln.host, ln.Log(), ln.generation, slices.Clone(ln.unloaded)
	peers, logged := h.peers, ln.loadWarnings
	h.readers.spawn(func() {
		var warnings []string
		for _, s := range shards {
			s.restoreFrom(restorer{
				log: log, warn: func(line string) { warnings = append(warnings, line) },
				mutate: func(f func()) {
					_ = h.runOnLoop(func(*core.Loop) {
						if ln.generation == life && !s.deleted {
							f()
						}
					})
				},
			})
		}
		// A failed load is retried, so only new notices are logged.
		for _, warn := range warnings {
			if !slices.Contains(logged, warn) {
				peers.Warn(warn)
			}
		}
		_ = h.runOnLoop(func(l *core.Loop) {
			ln.loadWarnings = warnings
			if ln.generation == life {
				ln.onLoaded(l, shards, len(warnings) == 0 || ln.unrecoverable.Load())
			}
		})
	})
}

// restoreFrom reads what a lane has of the shard while the loops run.
func (s *Shard) restoreFrom(r restorer) {
	for _, id := range []uint64{s.log.id, s.log.id | SideLog} {
		t, known := r.log.ShardOffCore(id)
		if !known {
			continue
		}
		state := wal.ShardState{Shard: id, Start: t.Start, End: t.End}
		for _, register := range t.Slots {
			state.Slots = append(state.Slots, register.Slot)
		}
		if id == s.log.id && s.stream.Config.Kind != KindCache {
			r.mutate(func() { s.setBounds(t.Start, t.End) })
			s.log.producers.load(state, r)
			continue
		}
		var cl *changelog
		if r.mutate(func() { cl = s.ensureChangelog() }); cl != nil {
			cl.restore(state, r)
		}
	}
}

// onLoaded finishes a load. ok is false if the load met damage, which is repaired before the next attempt.
func (ln *Lane) onLoaded(l *core.Loop, shards []*Shard, ok bool) {
	ln.loading, ln.inSync = false, ok
	if ok {
		ln.unloaded = ln.unloaded[len(shards):]
	}
	for _, s := range shards {
		if s.loaded = ok && !s.deleted; s.loaded {
			s.startServing(l)
		} else if !s.deleted {
			s.unload(l)
		}
	}
	if ok && ln.role == following {
		ln.host.peers.NotifyChanged()
	}
}
