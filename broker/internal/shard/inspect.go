package shard

import (
	"context"
	"maps"
	"slices"

	"felix/broker/internal/cache"
	"felix/broker/internal/model"
	"felix/fanout"
	"felix/wal"
	"felix/wal/record"
)

// A SubscriptionView describes the position and lag of a subscription.
type SubscriptionView struct {
	fanout.Stats
	Tail               record.Offset // end of the records that readers may see
	LagRecords         uint64        // records between Position and Tail
	LagBytes           uint64        // queued bytes, plus an estimate for the records not yet queued
	OldestUnreadMicros int64         // append time of the record at Position; 0 if it is not in memory
}

// InspectSubscription returns the position and lag of sub. It runs on the shard's loop and takes well under a
// microsecond. For a record that is not in memory, AppendMicrosOffCore returns the append time.
func (s *Shard) InspectSubscription(sub *fanout.Subscription) SubscriptionView {
	v := SubscriptionView{Stats: sub.Stats(), Tail: s.VisibleEnd()}
	if v.Position < v.Tail {
		v.LagRecords, v.OldestUnreadMicros = uint64(v.Tail-v.Position), s.RingAppendMicros(v.Position)
	}
	v.LagBytes = uint64(max(sub.QueuedBytes(), 0))
	if v.Next < v.Tail {
		v.LagBytes += uint64(v.Tail-v.Next) * uint64(s.ring.MeanRecordBytes())
	}
	return v
}

// LogErr returns the error that stopped the shard's log. It returns nil for a healthy log and for
// an in-memory shard. Any goroutine may call it.
func (s *Shard) LogErr() error {
	if s.log == nil {
		return nil
	}
	return s.log.lane.Log().Err()
}

// StoredBytesOffCore returns the approximate size of the shard on disk. It returns 0 for an
// in-memory shard and for a shard that another node serves. It does not block.
func (s *Shard) StoredBytesOffCore() int64 {
	if s.log == nil || !s.ServedLocally() {
		return 0
	}
	return s.log.lane.Log().ContentsOffCore(s.log.id).Bytes
}

// KeyedStateBytesOffCore returns the size of the live keyed state of a stream's shard, which
// StoredBytesOffCore does not include. It returns 0 if another node serves the shard. It does not block.
func (s *Shard) KeyedStateBytesOffCore() int64 {
	if !s.ServedLocally() {
		return 0
	}
	return s.keyedStateBytes.Load()
}

// Contents returns the offset range, size and timestamps of each shard, in shard order. It may
// block on the disk and on other nodes, and must not be called on an event loop. It returns
// ctx.Err() if ctx ends first.
func (s *Stream) Contents(ctx context.Context) ([]wal.ShardContents, error) {
	current := s.Shards()
	if !s.Config.Durable {
		all, err := Inspect(ctx, current, &contentsCall, ringContentsOf, struct{}{})
		if all == nil {
			all = make([]wal.ShardContents, len(current))
		}
		return all, err
	}
	all := make([]wal.ShardContents, len(current))
	for i, shard := range current {
		wasServed := shard.ServedLocally()
		all[i] = shard.logContents()
		if wasServed && shard.ServedLocally() {
			continue
		}
		var err error
		all[i], err = inspectAtLeader(ctx, shard, &contentsCall, struct{}{})
		if err != nil {
			return all, err
		}
	}
	return all, nil
}

// ringContents summarizes the records in the shard's ring.
func (s *Shard) ringContents() (c wal.ShardContents) {
	c.Bytes, c.FirstTimeMicros, c.LastTimeMicros = s.ring.SizeAndTimeRange()
	c.Start, c.End = s.Bounds()
	c.RecordCount = uint64(c.End - c.Start)
	return c
}

// logContents summarizes the records of a durable shard. If the index lacks the first record's
// timestamp, it reads that record and caches the timestamp until the start offset moves.
func (s *Shard) logContents() wal.ShardContents {
	c := s.Log().Contents()
	if c.FirstTimeMicros != 0 || c.Start == c.End {
		return c
	}
	first := s.log.oldestRecord.Load()
	if first == nil || first.Offset != c.Start {
		page, _, err := s.Log().Read(c.Start, 0, 1, 1)
		if err != nil || len(page) == 0 {
			return c // the record is corrupt or has just been trimmed
		}
		first = &model.Record{Offset: c.Start, AppendMicros: page[0].AppendMicros}
		s.log.oldestRecord.Store(first)
	}
	c.FirstTimeMicros = first.AppendMicros
	return c
}

// A GroupView is the state of a named consumer group in one shard.
type GroupView struct {
	Name  string `json:"name,omitzero"`
	Shard uint32 `json:"shard,omitzero"`
	GroupInfo
}

// maxGroupViews limits the entries, groups times shards, in one page of Stream.Groups.
const maxGroupViews = 1 << 15

// A GroupSelection selects consumer groups in the order of their names. The zero value selects none.
type GroupSelection struct {
	Name  string    `json:"name,omitzero"`  // if not empty, only this group
	After string    `json:"after,omitzero"` // only groups with a greater name
	Limit int       `json:"limit,omitzero"` // the maximum number of groups
	Kind  GroupKind `json:"kind,omitzero"`
}

// Groups returns a page of the stream's consumer groups, sorted by name and then by shard. The page
// of a stream with many shards may have fewer groups than selection.Limit, which must be positive.
// If more groups follow, next is the After of the next page.
//
// A group that exists in one shard is listed for every shard. In shards where it has no position
// yet, Exists is false and all records count as lag. Groups must not be called on an event loop. It
// returns ctx.Err() if ctx ends first.
func (s *Stream) Groups(ctx context.Context, selection GroupSelection) (page []GroupView, next string, err error) {
	current := s.Shards()
	limit := max(min(selection.Limit, maxGroupViews/len(current)), 1)
	selection.Limit = limit + 1 // An extra group shows whether another page follows.
	all, err := Inspect(ctx, current, &listGroupsCall, listGroups, selection)
	found := make(map[string]bool)
	for _, resp := range all {
		for _, v := range resp.Groups {
			found[v.Name] = true
		}
	}
	names := slices.Sorted(maps.Keys(found))
	if len(names) > limit {
		names = names[:limit]
		next = names[limit-1]
	}
	for _, name := range names {
		for i, resp := range all {
			switch views := resp.Groups; {
			case len(views) > 0 && views[0].Name == name:
				page = append(page, GroupView{name, uint32(i), views[0].GroupInfo})
				all[i].Groups = views[1:]
			case resp.NewGroupInfo != nil: // It is nil for shards that were left out.
				page = append(page, GroupView{name, uint32(i), *resp.NewGroupInfo})
			}
		}
	}
	return page, next, err
}

// newGroupInfo returns the state that a consumer group has before its first poll of the shard. It
// returns nil for an in-memory shard, which cannot have groups.
func (s *Shard) newGroupInfo() *GroupInfo {
	if s.log == nil {
		return nil
	}
	start := s.log.startOffset
	return &GroupInfo{Position: start, NextOffset: start, Tail: max(s.committed, start)}
}

// groupViews returns the selected groups of the shard, sorted by name.
func (s *Shard) groupViews(selection GroupSelection) (views []GroupView) {
	if s.groups == nil || selection.Limit <= 0 {
		return nil
	}
	var names []string
	for name := range s.groups.Groups() {
		if name > selection.After && selection.Kind.includes(name) && (selection.Name == "" || name == selection.Name) {
			names = append(names, name)
		}
	}
	slices.Sort(names)
	for _, name := range names[:min(len(names), selection.Limit)] {
		views = append(views, GroupView{name, s.index, s.groups.info(s.groups.Group(name))})
	}
	return views
}

// keyCounts returns the key statistics of the shard's key-value state.
func (s *Shard) keyCounts() (c CacheContents) {
	if s.cacheStore != nil {
		c = s.cacheStore.Counts()
	}
	return c
}

// CacheContents holds the number of keys in a cache and their size.
type CacheContents = cache.Counts

// CacheContents returns the key counts and size of a cache, summed over its shards. It must not be
// called on an event loop. It returns ctx.Err() if ctx ends first.
func (s *Stream) CacheContents(ctx context.Context) (all CacheContents, err error) {
	parts, err := Inspect(ctx, s.Shards(), &keyCountsCall, keyCountsOf, struct{}{})
	for _, part := range parts {
		all.Values += part.Values
		all.Counters += part.Counters
		all.Bytes += part.Bytes
	}
	return all, err
}
