package shard

import (
	"context"
	"maps"
	"slices"

	"felix/broker/inner/cache"
	"felix/core"
	"felix/fanout"
	"felix/wal"
	"felix/wal/record"
)

// A SubscriptionView is where a subscription stands in its shard.
type SubscriptionView struct {
	fanout.Stats
	Tail            record.Offset // first offset readers may not see
	LagRecords      uint64        // between Position and Tail
	LagBytes        uint64        // of these: what is queued; the rest by the mean size of the records in memory
	OldestLagMicros int64         // when the first of them was appended; 0 when only Shard.AppendMicrosOffCore can tell
}

// Inspect looks at a subscription of the shard. It is for use on the shard's loop and takes well under a microsecond.
func (s *Shard) Inspect(sub *fanout.Subscription) SubscriptionView {
	v := SubscriptionView{Stats: sub.Stats(), Tail: s.visibleEnd()}
	if v.Position < v.Tail {
		v.LagRecords, v.OldestLagMicros = uint64(v.Tail-v.Position), s.ringAppendMicros(v.Position)
	}
	v.LagBytes = uint64(max(sub.QueuedBytes(), 0))
	if v.Next < v.Tail {
		v.LagBytes += uint64(v.Tail-v.Next) * uint64(s.ring.MeanRecordBytes())
	}
	return v
}

// LogErr returns why the log of a durable shard has stopped; nil while it goes on, and in memory. It may be called from
// any goroutine.
func (s *Shard) LogErr() error {
	if s.log == nil {
		return nil
	}
	return s.log.lane.Log().Err()
}

// StoredBytesOffCore returns about what the shard takes in the log; 0 in memory, and where another node serves it.
// It waits for nobody.
func (s *Shard) StoredBytesOffCore() int64 {
	if s.log == nil || !s.ServedLocally() {
		return 0
	}
	return s.log.lane.Log().ContentsOffCore(s.log.id).Bytes
}

// Contents returns what each shard holds, in order. It may be called from any goroutine but a loop's, and may wait for
// the disk. When ctx ends before the loops have answered, its error is returned.
func (s *Stream) Contents(ctx context.Context) ([]wal.Contents, error) {
	all := make([]wal.Contents, len(s.Shards))
	store := func(i uint32, resp *RPCResponse) { all[i] = resp.Contents }
	if s.Config.Durable {
		for i, shard := range s.Shards {
			all[i] = shard.logContents()
		}
		return all, s.inspectRemote(ctx, GroupSelection{}, store)
	}
	err := s.onEachHost(ctx, func(_ *core.Loop, shards []*Shard) {
		for _, shard := range shards {
			all[shard.index] = shard.ringContents()
		}
	})
	if err != nil {
		return nil, err // the loops may still write to all
	}
	return all, s.inspectRemote(ctx, GroupSelection{}, store)
}

func (s *Shard) ringContents() (c wal.Contents) {
	c.Bytes, c.FirstTimeMicros, c.LastTimeMicros = s.ring.Contents()
	c.Start, c.End = s.Bounds()
	c.Records = uint64(c.End - c.Start)
	return c
}

// logContents reads the first record where the index does not have its time: once for each place where the shard starts.
func (s *Shard) logContents() wal.Contents {
	c := s.storedContents()
	if c.FirstTimeMicros != 0 || c.Start == c.End {
		return c
	}
	first := s.log.oldestRecord.Load()
	if first == nil || first.Offset != c.Start {
		page, _, err := s.readLocal(c.Start, 0, 1, 1)
		if err != nil || len(page) == 0 {
			return c // damaged, or trimmed meanwhile
		}
		first = &Record{Offset: c.Start, AppendMicros: page[0].AppendMicros}
		s.log.oldestRecord.Store(first)
	}
	c.FirstTimeMicros = first.AppendMicros
	return c
}

// A GroupView is where a consumer group stands in a shard.
type GroupView struct {
	Name  string `json:"name,omitzero"`
	Shard uint32 `json:"shard,omitzero"`
	GroupInfo
}

// maxGroupViews limits the groups times the shards of one page of Stream.Groups.
const maxGroupViews = 1 << 15

// A GroupSelection selects consumer groups in the order of their names. The zero value selects none.
type GroupSelection struct {
	Name  string `json:"name,omitzero"`  // if not empty, only this group
	After string `json:"after,omitzero"` // only groups with a greater name
	Limit int    `json:"limit,omitzero"` // the maximum number of groups
}

// Groups returns a page of the stream's consumer groups, sorted by name and then by shard. The page
// of a stream with many shards may have fewer groups than selection.Limit, which must be positive.
// If more groups follow, next is the After of the next page.
//
// A group that exists in one shard is listed for every shard: where it has no position yet, Exists
// is false and all records are waiting. Groups may be called from any goroutine but a loop's. When
// ctx ends before the loops have responded, its error is returned.
func (s *Stream) Groups(ctx context.Context, selection GroupSelection) (page []GroupView, next string, err error) {
	limit := max(min(selection.Limit, maxGroupViews/len(s.Shards)), 1)
	selection.Limit = limit + 1 // One more shows whether another page follows.
	all := make([][]GroupView, len(s.Shards))
	unused := make([]*GroupInfo, len(s.Shards)) // nil for shards that were left out
	err = s.onEachHost(ctx, func(_ *core.Loop, shards []*Shard) {
		for _, shard := range shards {
			all[shard.index] = shard.groupViews(selection)
			unused[shard.index] = shard.defaultGroupInfo()
		}
	})
	if err != nil {
		return nil, "", err // the loops may still write to all
	}
	err = s.inspectRemote(ctx, selection, func(i uint32, resp *RPCResponse) {
		all[i] = resp.Groups
		unused[i] = resp.DefaultGroup
	})
	found := make(map[string]bool)
	for _, views := range all {
		for _, v := range views {
			found[v.Name] = true
		}
	}
	names := slices.Sorted(maps.Keys(found))
	if len(names) > limit {
		names = names[:limit]
		next = names[limit-1]
	}
	for _, name := range names {
		for i, views := range all {
			switch {
			case len(views) > 0 && views[0].Name == name:
				page = append(page, GroupView{name, uint32(i), views[0].GroupInfo})
				all[i] = views[1:]
			case unused[i] != nil:
				page = append(page, GroupView{name, uint32(i), *unused[i]})
			}
		}
	}
	return page, next, err
}

// defaultGroupInfo returns the state of a group that has never polled the shard, or nil if the shard
// cannot have groups.
func (s *Shard) defaultGroupInfo() *GroupInfo {
	if s.log == nil {
		return nil
	}
	start := s.log.start
	return &GroupInfo{Position: start, Next: start, Tail: max(s.committed, start)}
}

// groupViews returns the selected groups of the shard, sorted by name.
func (s *Shard) groupViews(selection GroupSelection) (views []GroupView) {
	if s.groups == nil || selection.Limit <= 0 {
		return nil
	}
	var names []string
	for name := range s.groups.Groups() {
		if name > selection.After && (selection.Name == "" || name == selection.Name) {
			names = append(names, name)
		}
	}
	slices.Sort(names)
	for _, name := range names[:min(len(names), selection.Limit)] {
		views = append(views, GroupView{name, s.index, s.groups.info(s.groups.Group(name))})
	}
	return views
}

func (s *Shard) keyCounts() (c CacheContents) {
	if s.store != nil {
		c = s.store.Counts()
	}
	return c
}

// CacheContents is what a cache holds.
type CacheContents = cache.Counts

// CacheContents returns what all shards of a cache hold together. It may be called from any goroutine but a loop's. When
// ctx ends before the loops have answered, its error is returned.
func (s *Stream) CacheContents(ctx context.Context) (all CacheContents, err error) {
	parts := make([]CacheContents, len(s.Shards))
	err = s.onEachHost(ctx, func(_ *core.Loop, shards []*Shard) {
		for _, shard := range shards {
			parts[shard.index] = shard.keyCounts()
		}
	})
	if err != nil {
		return all, err // the loops may still write to parts
	}
	err = s.inspectRemote(ctx, GroupSelection{}, func(i uint32, resp *RPCResponse) { parts[i] = resp.Cache })
	for _, p := range parts {
		all.Values, all.Counters, all.Bytes = all.Values+p.Values, all.Counters+p.Counters, all.Bytes+p.Bytes
	}
	return all, err
}
