package shard

import (
	"slices"

	"felix/core"
	"felix/replicate"
	"felix/wal"
	"felix/wal/record"
)

// This file keeps the shards of a lane up with its committed entries, so that a follower can lead at once.

// machine is a Lane as consensus sees it.
type machine Lane

// OnEntry implements consensus.Machine.
func (m *machine) OnEntry(term wal.Term, data []byte) {
	hl, l := (*Lane)(m), m.host.loop
	if hl.id == replicate.CatalogLane {
		hl.host.peers.Changed()
	}
	if hl.role == adopting || hl.role != following && term == hl.term {
		if len(data) > 0 {
			hl.Log().Complete(hl)
		}
		return
	}
	hl.follow(l, NotLeader) // no entry of an older term is committed behind this one
	for b := range wal.Batches(data) {
		if s := hl.shards[b.Shard&^SideLog]; s != nil && s.loaded && s.log != nil {
			s.fold(l, b)
		}
	}
}

// fold applies a committed batch that another copy has appended.
func (s *Shard) fold(l *core.Loop, b *wal.Batch) {
	ofLedger := b.Shard&SideLog != 0 || s.stream.Config.Kind == KindCache
	switch {
	case b.IsDelete():
		s.unload(l) // the catalog is about to say so
	case b.IsSetStart() && !ofLedger:
		s.log.start = max(s.log.start, b.Base)
	case b.Kind != wal.KindRecords:
	case ofLedger:
		g := s.ledger()
		g.checkpoint.makeParts()
		g.begin(g.start, b.End())
		g.reapply(b)
	default:
		s.reach(b.End())
		s.producers.apply(b)
	}
}

// OnSnapshot implements consensus.Machine.
func (m *machine) OnSnapshot() { (*Lane)(m).forget(m.host.loop) }

// Paused implements consensus.Machine. Applying pauses while shard state is loaded from the log.
func (m *machine) Paused() bool { return m.whole && len(m.unloaded) > 0 }

// Send implements consensus.Machine.
func (m *machine) Send(message *replicate.Message) bool {
	h := m.host
	h.head = record.AppendNumbers(h.head[:0], frameConsensus, m.id)
	h.head, h.parts = message.Append(h.head, h.parts[:0])
	defer clear(h.parts)
	return h.send(replicate.NodeOf(message.To), replicate.ChannelConsensus, h.head, h.parts...)
}

// forget lets go of all that is known of the log. It is read again when the copy is whole.
func (hl *Lane) forget(l *core.Loop) {
	hl.follow(l, LeaderLost)
	hl.unloaded, hl.loading, hl.whole = nil, false, false
	hl.life++
	for _, s := range hl.inOrder() {
		if s.log != nil {
			s.unload(l)
			hl.unloaded = append(hl.unloaded, s)
		}
	}
	hl.host.peers.Changed()
}

// unload frees the state derived from the shard's log.
func (s *Shard) unload(l *core.Loop) {
	if s.book != nil {
		s.book.close(l)
	}
	s.uncountGroups()
	s.book, s.groups, s.store, s.loaded = nil, nil, nil, false
	s.producers.forget()
}

// arrive takes in a shard of a stream that was opened.
func (hl *Lane) arrive(l *core.Loop, s *Shard) {
	if s.gone {
		return
	}
	hl.shards[s.ID()] = s
	if s.loaded = s.Here() || s.log == nil; !s.loaded {
		hl.unloaded = append(hl.unloaded, s)
	}
	s.serve(l)
}

// load restores the state of unloaded shards. It reads the disk off the loop and applies each piece on the loop.
func (hl *Lane) load() {
	if hl.loading || !hl.whole || len(hl.unloaded) == 0 || !hl.copy.Settled() {
		return
	}
	hl.loading = true
	h, log, life, shards := hl.host, hl.Log(), hl.life, slices.Clone(hl.unloaded)
	peers, logged := h.peers, hl.notices
	h.readers.spawn(func() {
		var notices []string
		for _, s := range shards {
			s.restoreFrom(restorer{
				log: log, notice: func(line string) { notices = append(notices, line) },
				do: func(f func()) {
					_ = h.call(func(*core.Loop) {
						if hl.life == life && !s.gone {
							f()
						}
					})
				},
			})
		}
		// A failed load is retried, so only new notices are logged.
		for _, notice := range notices {
			if !slices.Contains(logged, notice) {
				peers.Warn(notice)
			}
		}
		_ = h.call(func(l *core.Loop) {
			hl.notices = notices
			if hl.life == life {
				hl.onLoaded(l, shards, len(notices) == 0 || hl.hopeless.Load())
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
			r.do(func() { s.resumeAt(t.Start, t.End) })
			s.log.producers.load(state, r)
			continue
		}
		var g *ledger
		if r.do(func() { g = s.ledger() }); g != nil {
			g.restore(state, r)
		}
	}
}

// onLoaded finishes a load. ok is false if the load met damage, which is repaired before the next attempt.
func (hl *Lane) onLoaded(l *core.Loop, shards []*Shard, ok bool) {
	hl.loading, hl.whole = false, ok
	if ok {
		hl.unloaded = hl.unloaded[len(shards):]
	}
	for _, s := range shards {
		if s.loaded = ok && !s.gone; s.loaded {
			s.serve(l)
		} else if !s.gone {
			s.unload(l)
		}
	}
	if ok && hl.role == following {
		hl.host.peers.Changed()
	}
}
