package shard

import (
	"cmp"
	"context"
	"hash/maphash"
	"slices"

	"felix/broker/internal/base/clocks"
	"felix/broker/internal/base/model"
	"felix/broker/internal/shard/changelog"
	"felix/broker/internal/shard/lane"
	"felix/core"
	"felix/wal"
	"felix/wal/record"
)

// This file connects a shard to its changelog.

// Changelog returns the changelog of a cache shard or a durable stream shard. The first call creates it and
// attaches the host's services.
func (s *Shard) Changelog() *changelog.Log {
	if s.changelog != nil {
		return s.changelog
	}
	cfg := changelog.Config{Owner: changelogOwner{s}, Reader: s.Log().Changelog()}
	if s.log == nil {
		cfg.HashSeed = maphash.String(maphash.MakeSeed(), "")
		cfg.FirstOffset = firstInMemoryVersion(s)
	} else {
		cfg.Writer = &s.log.writer
		id := model.ShardID(s.stream.ID, s.index)
		if s.stream.Config.Kind != model.KindCache {
			id |= model.ChangelogIDBit
			// After the loss of a lane, start at the new generation's first offset so that no
			// offset is reused.
			cfg.FirstOffset = s.log.startOffset - s.log.startOffset%record.OffsetsPerGeneration
		}
		cfg.HashSeed = model.Mix64(s.hashSeed() ^ model.Mix64(id))
		if !s.deleted {
			s.log.lane.shardsWithChangelog[s] = struct{}{}
		}
	}
	s.changelog = s.host.Changelogs.NewLog(cfg)
	for id := range numAttachments {
		if attach := s.host.service(id).Attach; attach != nil {
			s.Attachments[id] = attach(s)
		}
	}
	return s.changelog
}

// closeChangelog closes the shard's changelog, if it has one.
func (s *Shard) closeChangelog(l *core.Loop) {
	if s.changelog == nil {
		return
	}
	if s.log != nil {
		delete(s.log.lane.shardsWithChangelog, s)
	}
	s.changelog.Close(l)
}

// A changelogOwner adapts a Shard to changelog.Owner.
type changelogOwner struct{ *Shard }

func (s changelogOwner) FsyncMode() wal.Mode  { return s.stream.settings.Load().FsyncMode }
func (s changelogOwner) HasMoved() bool       { return s.order.IsRetired }
func (s changelogOwner) IsSteppingDown() bool { return s.Lane().Role() == lane.SteppingDown }

// RewriteChangelogsOffCore rewrites every changelog of this host that the broker leads and that
// holds deleted or overwritten data, or much other garbage. It returns when the trims are durable,
// after which wal.Lane.DefragmentOffCore can remove the data from the disk.
//
// If a changelog cannot be rewritten, for example after a loss of leadership or on a full disk, the
// others are still rewritten and the first error is returned. If ctx ends first, it returns
// ctx.Err() and the work continues.
func (h *Host) RewriteChangelogsOffCore(ctx context.Context) error {
	done := make(chan error, 1)
	request := core.Func(func(l *core.Loop) {
		h.RunTasks(l) // adds the shards that have just moved here
		logs, skipped := h.servedChangelogs()
		h.Changelogs.Rewrite(l, logs, func(err error) { done <- cmp.Or(skipped, err) })
	})
	if err := h.loop.PostOffCore(request); err != nil {
		return err
	}
	select {
	case err := <-done:
		return err
	case <-ctx.Done():
		return ctx.Err()
	}
}

// servedChangelogs returns the durable changelogs that the host serves. It also returns model.ErrNotLeader if the
// host leads a shard that no broker serves because it is moving.
func (h *Host) servedChangelogs() (logs []*changelog.Log, err error) {
	isArriving := func(s *Shard) bool { return s.placement != nil && !s.deleted }
	for _, ln := range h.lanes {
		leads := ln.Role() <= lane.Leading
		if leads && slices.ContainsFunc(ln.unloadedShards, isArriving) {
			err = model.ErrNotLeader
		}
		for s := range ln.shardsWithChangelog {
			if s.ServedLocally() {
				logs = append(logs, s.changelog)
			} else if leads && s.order.FenceGeneration > 0 && !s.order.IsRetired {
				err = model.ErrNotLeader
			}
		}
	}
	return logs, err
}

// firstInMemoryVersion returns the version at which an empty in-memory cache starts. It is based on the wall clock,
// so that a restart reuses no version. Each leader epoch adds the time by which the previous leader's clock can
// have been ahead, so that versions also increase across leaders.
func firstInMemoryVersion(s *Shard) record.Offset {
	micros := s.host.AppendMicros(s.host.loop)
	if ln := s.Lane(); ln != nil {
		micros += int64(s.EpochsSinceCreation(ln.Term())) * clocks.MaxSkew.Microseconds()
	}
	return record.Offset(micros)
}
