package shard

import (
	"slices"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard/changelog"
	"felix/broker/internal/shard/lane"
	"felix/broker/internal/shard/route"
	"felix/core"
	"felix/wal"
)

// This file applies committed Raft entries to the shards of a follower, so that it can take over as
// leader immediately.

// Apply implements lane.State.
func (ln *Lane) Apply(l *core.Loop, entry []byte) {
	for b := range wal.Batches(entry) {
		switch s := ln.shards[b.Shard&^model.ChangelogIDBit]; {
		case s == nil || s.log == nil: // this includes cleaned logs, from which no state is derived
		case s.loaded:
			s.log.applyReplicated(l, b)
		case b.Kind == wal.KindSnapshotSlot && b.Slot == model.SlotCopyComplete:
			ln.onCopyComplete(s)
		}
	}
	ln.followerReads.flush(l)
}

// applyReplicated applies a committed batch that another replica appended.
func (log *DurableLog) applyReplicated(l *core.Loop, b *wal.Batch) {
	s := log.shard
	isChangelog := b.Shard&model.ChangelogIDBit != 0 || s.stream.Config.Kind == model.KindCache
	switch {
	case b.IsDelete():
		s.unload(l) // the catalog's deletion or move will arrive shortly, and will end any readers
	case b.IsSetStart() && !isChangelog:
		log.applyStart(b)
		s.transactions.Apply(b)
		s.fetches.NotifyTrimmed()
	case isChangelog && changelog.AffectsState(b):
		s.Changelog().ApplyReplicated(l, b)
	case !isChangelog && log.hasFollowerReaders && b.Kind == wal.KindRecords && b.Base == s.appended:
		log.lane.followerReads.append(l, s, b)
	case !isChangelog && (b.Kind == wal.KindRecords || b.Kind == wal.KindSnapshotSlot):
		if b.Kind == wal.KindRecords {
			log.endFollowerReads(l) // The offsets have jumped.
			log.resetWatermarks(b.End())
		}
		log.applyStart(b)
		for _, d := range s.allDerived() {
			d.Apply(b)
		}
		if !log.hasFollowerReaders {
			s.delivered = s.VisibleEnd()
		}
	}
}

// raftTransport combines the methods of lane.Cluster.
type raftTransport struct {
	Peers
	*route.Router
}

// LoadStatus implements lane.State.
func (ln *Lane) LoadStatus() (isIncomplete, isRunning bool) {
	return len(ln.unloadedShards) > 0, ln.loadingShards
}

// Unload implements lane.State.
func (ln *Lane) Unload(l *core.Loop) {
	ln.followerReads.endAll(l)
	ln.unloadedShards = nil
	ln.loadingShards = false
	for _, s := range ln.sortedShards() {
		if s.log != nil {
			s.unload(l)
			s.Move.awaitsCopy = false
			ln.unloadedShards = append(ln.unloadedShards, s)
		}
	}
}

// unload frees the state derived from the shard's log.
func (s *Shard) unload(l *core.Loop) {
	s.closeChangelog(l)
	s.notify(l, Unloaded)
	for id := range numAttachments {
		if s.host.service(id).Attach != nil {
			s.Attachments[id] = nil
		}
	}
	s.changelog = nil
	if s.log != nil {
		s.log.writer.Changelog = nil
		s.log.requestedTrim = 0
		s.log.history.Clear()
	}
	s.loaded = false
	for _, d := range s.allDerived() {
		d.Reset()
	}
	s.UpdateUsage()
}

// addShard registers a shard of a newly opened stream with the lane.
func (ln *Lane) addShard(l *core.Loop, s *Shard) {
	if s.deleted || s.order.HasHandedOver {
		return
	}
	ln.shards[s.ID()] = s
	s.loaded = s.loaded || s.log == nil
	// A standalone broker that starts a cluster adds its shards again, including those that it is loading.
	if !s.loaded && (ln.Role() > lane.Bootstrapping || !slices.Contains(ln.unloadedShards, s)) {
		ln.unloadedShards = append(ln.unloadedShards, s)
	}
	s.startServing(l)
}

// Load starts restoring the unloaded shards, if the replica is in sync. A separate goroutine
// reads the disk and applies each piece of state on the loop.
func (ln *Lane) Load() {
	isStandalone := ln.Role() == lane.Standalone
	if ln.loadingShards || len(ln.unloadedShards) == 0 || !ln.IsReadable() {
		return
	}
	ln.setAsideIncompleteCopies(ln.host.loop)
	ln.loadingShards, ln.loadIsStale = true, false
	h, log, generation, shards := ln.host, ln.Log(), ln.Generation(), slices.Clone(ln.unloadedShards)
	warn, logged := h.cfg.Warn, ln.loadWarnings
	if h.peers != nil {
		warn = h.peers.Warn
	}
	h.reads.Spawn(func() {
		var warnings []string
		for _, s := range shards {
			s.log.restoreFrom(changelog.Restorer{
				Log: log, Warn: func(line string) { warnings = append(warnings, line) },
				Apply: func(f func()) {
					_ = h.RunOffCore(func(*core.Loop) {
						if ln.Generation() == generation && !s.deleted && !s.order.HasHandedOver {
							f()
						}
					})
				},
			})
		}
		// A failed load is retried, so only new warnings are logged.
		for _, warning := range warnings {
			if _, found := slices.BinarySearch(logged, warning); !found && warn != nil {
				warn(warning)
			}
		}
		slices.Sort(warnings)
		_ = h.RunOffCore(func(l *core.Loop) {
			ln.loadWarnings = warnings
			if ln.Generation() == generation {
				isUsable := len(warnings) == 0 || isStandalone || ln.IsUnrecoverable()
				ln.onLoaded(l, shards, isUsable && !ln.loadIsStale)
			}
		})
	})
}

// restoreFrom restores the shard and its changelog from the lane while the loops are running.
func (log *DurableLog) restoreFrom(r changelog.Restorer) {
	for _, id := range []uint64{log.id, log.id | model.ChangelogIDBit} {
		t, known := r.Log.ShardSnapshotOffCore(id)
		if !known {
			continue
		}
		state := wal.ShardState{Shard: id, Start: t.Start, End: t.End}
		for _, slot := range t.Slots {
			state.Slots = append(state.Slots, slot.Slot)
		}
		log.load(state, r)
	}
}

// onLoaded finishes a load. ok is false if the load found corruption, which must be repaired before
// the next attempt.
func (ln *Lane) onLoaded(l *core.Loop, shards []*Shard, ok bool) {
	ln.loadingShards = false
	ln.SetInSync(ok)
	if ok {
		ln.unloadedShards = ln.unloadedShards[len(shards):]
	}
	for _, s := range shards {
		s.loaded = ok && !s.deleted && !s.order.HasHandedOver
		if s.loaded {
			s.startServing(l)
		} else if !s.deleted {
			s.unload(l)
		}
	}
	if ok && ln.Role() == lane.Following {
		ln.host.peers.NotifyChanged()
	}
}
