package queue

import (
	"context"
	"maps"
	"slices"

	"felix/broker/internal/queue/queuestate"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/inspect"
	"felix/wal/record"
)

// A View is the state of a named consumer group in one shard.
type View struct {
	Name  string `json:"name,omitzero"`
	Shard uint32 `json:"shard,omitzero"`
	Info
}

// maxGroupViews limits the entries, groups times shards, in one page of List.
const maxGroupViews = 1 << 15

// A Selection selects consumer groups in the order of their names. The zero value selects none.
type Selection struct {
	Name  string `json:"name,omitzero"`  // if not empty, only this group
	After string `json:"after,omitzero"` // only groups with a greater name
	Limit int    `json:"limit,omitzero"` // the maximum number of groups
	Kind  Kind   `json:"kind,omitzero"`
}

// List returns a page of the stream's consumer groups, sorted by name and then by shard. The page
// of a stream with many shards may have fewer groups than selection.Limit, which must be positive.
// If more groups follow, next is the After of the next page.
//
// A group that exists in one shard is listed for every shard. In shards where it has no position
// yet, Exists is false and all records count as lag. List must not be called on an event loop. It
// returns ctx.Err() if ctx ends first.
func List(ctx context.Context, s *shard.Stream, selection Selection) (page []View, next string, err error) {
	current := s.Shards()
	limit := max(min(selection.Limit, maxGroupViews/len(current)), 1)
	selection.Limit = limit + 1 // An extra group shows whether another page follows.
	all, err := inspect.Shards(ctx, current, &listGroupsCall, listGroups, selection)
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
				page = append(page, View{name, uint32(i), views[0].Info})
				all[i].Groups = views[1:]
			case resp.NewGroupInfo != nil: // It is nil for shards that were left out.
				page = append(page, View{name, uint32(i), *resp.NewGroupInfo})
			}
		}
	}
	return page, next, err
}

// newGroupInfo returns the state that a consumer group has before its first poll of the shard. It
// returns nil for an in-memory shard, which cannot have groups.
func newGroupInfo(s *shard.Shard) *Info {
	if !s.Stream().Config.Durable {
		return nil
	}
	start, _ := s.Bounds()
	return &Info{
		Position: start, NextOffset: start, Tail: max(s.VisibleEnd(), start), RemovedOffsets: removedFrom(s, start),
	}
}

// removedFrom estimates how many stable offsets at and after from are hidden, or were removed by compaction by key.
func removedFrom(s *shard.Shard, from record.Offset) uint64 {
	end := gapsEnd(s)
	if from >= end {
		return 0
	}
	return uint64(end-from) - min(s.Log().RecordsBetween(from, end), uint64(end-from))
}

// groupViews returns the selected groups of the shard, sorted by name.
func groupViews(s *shard.Shard, selection Selection) (views []View) {
	gs := groupsOf(s)
	if gs == nil || selection.Limit <= 0 {
		return nil
	}
	var names []string
	for name := range gs.store.Groups() {
		if name > selection.After && selection.Kind.includes(name) && (selection.Name == "" || name == selection.Name) {
			names = append(names, name)
		}
	}
	slices.Sort(names)
	for _, name := range names[:min(len(names), selection.Limit)] {
		views = append(views, View{name, s.Index(), gs.info(gs.store.Group(name))})
	}
	return views
}

// WaitingPolls returns the number of polls that wait at s. It runs on the loop of s.
func WaitingPolls(s *shard.Shard) (n int) {
	if gs := groupsOf(s); gs != nil {
		for _, polls := range gs.waiting.byGroup {
			n += len(polls)
		}
	}
	return n
}

// Info describes the progress of a consumer group in one shard.
type Info struct {
	Exists bool `json:"exists,omitzero"` // the group has a position in this shard
	// Position is the offset below which all records are settled.
	Position   record.Offset `json:"position,omitzero"`
	NextOffset record.Offset `json:"next,omitzero"`      // the first offset that the group has not reached
	Tail       record.Offset `json:"tail,omitzero"`      // the shard's last stable offset
	InFlight   uint64        `json:"in_flight,omitzero"` // records that are leased
	// AwaitingRedelivery counts the records that are ready for redelivery or dead-lettering.
	AwaitingRedelivery uint64            `json:"awaiting_redelivery,omitzero"`
	DeadLetters        uint64            `json:"dead_letters,omitzero"`
	DeadLetterBytes    uint64            `json:"dead_letter_bytes,omitzero"`
	LostRecords        uint64            `json:"lost,omitzero"` // unsettled records lost to retention or corruption
	Config             queuestate.Config `json:"config,omitzero"`

	// Delayed counts the records below NextOffset that wait for their delivery time or for a retry.
	Delayed uint64 `json:"delayed,omitzero"`
	// KeyBlocked counts the records that wait for an earlier record of their key.
	KeyBlocked uint64 `json:"key_blocked,omitzero"`
	// Admitted counts the records below NextOffset that are ready for their first delivery.
	Admitted uint64 `json:"admitted,omitzero"`
	// BacklogFull reports that the group cannot pass the record at NextOffset, because it may hold back no
	// more delayed or blocked records.
	BacklogFull bool `json:"backlog_full,omitzero"`
	// RemovedOffsets estimates the offsets in [NextOffset, Tail) that compaction by key has removed, or that hold
	// markers or aborted records.
	RemovedOffsets uint64 `json:"removed,omitzero"`
}

// Lag returns the number of records that have never been delivered, excluding the delayed records that the
// group has passed.
func (i *Info) Lag() uint64 {
	return uint64(max(i.Tail, i.NextOffset)-i.NextOffset) - i.RemovedOffsets + i.Admitted + i.KeyBlocked
}

// HasUnsettled reports whether the group has passed a record that it has not settled. A dead letter is settled.
func (i *Info) HasUnsettled() bool { return i.Position < i.NextOffset }

// info returns the current state of g.
func (gs *consumerGroups) info(g *queuestate.Group) Info {
	counts := g.Counts()
	deadLetters, bytes := g.DeadLetterTotals()
	position, next := g.Position(), g.NextOffset
	if gs.store.Group(g.Name) == g {
		// An idle group has not passed the latest markers, but must appear to be at the tail.
		position, next = gs.store.skipHidden(position), gs.store.skipHidden(next)
	}
	return Info{
		Exists: true, Position: position, NextOffset: next, Tail: gs.store.shard.VisibleEnd(),
		InFlight:           uint64(counts.Leased),
		AwaitingRedelivery: uint64(counts.AwaitingRedelivery),
		Delayed:            uint64(counts.Retrying + counts.Delayed),
		KeyBlocked:         uint64(counts.KeyBlocked),
		Admitted:           uint64(counts.Admitted),
		RemovedOffsets:     removedFrom(gs.store.shard, next),
		BacklogFull:        gs.scanner.isBacklogFull(g),
		DeadLetters:        uint64(deadLetters), DeadLetterBytes: uint64(bytes),
		LostRecords: g.LostRecords, Config: *g.Config,
	}
}
