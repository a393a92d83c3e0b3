package replicate

import (
	"context"
	"maps"
	"slices"

	"felix/core"
	"felix/fanout"
	"felix/replicate/keyed"
	"felix/wal"
	"felix/wal/record"
)

// A SubscriptionView is where a subscription stands in its shard.
type SubscriptionView struct {
	fanout.Stats
	Tail       record.Offset // first offset readers may not see
	LagRecords uint64        // between Position and Tail
	LagBytes   uint64        // of these: what is queued; the rest by the mean size of the records in memory
	Micros     int64         // when the first of them was appended; 0 when only Shard.MicrosOffCore can tell
}

// Inspect looks at a subscription of the shard. It is for use on the shard's loop and takes well under a microsecond.
func (s *Shard) Inspect(sub *fanout.Subscription) SubscriptionView {
	v := SubscriptionView{Stats: sub.Stats(), Tail: s.mayDeliver()}
	if v.Position < v.Tail {
		v.LagRecords, v.Micros = uint64(v.Tail-v.Position), s.microsOf(v.Position)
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
	if s.log == nil || !s.Here() {
		return 0
	}
	return s.log.lane.Log().ContentsOffCore(s.log.id).Bytes
}

// Contents returns what each shard holds, in order. It may be called from any goroutine but a loop's, and may wait for
// the disk. When ctx ends before the loops have answered, its error is returned.
func (s *Stream) Contents(ctx context.Context) ([]wal.Contents, error) {
	all := make([]wal.Contents, len(s.Shards))
	take := func(i uint32, a *Answer) { all[i] = a.Contents }
	if s.Config.Durable {
		for i, shard := range s.Shards {
			all[i] = shard.logContents()
		}
		return all, s.lookElsewhere(ctx, take)
	}
	err := s.eachOwner(ctx, func(_ *core.Loop, shards []*Shard) {
		for _, shard := range shards {
			all[shard.index] = shard.ringContents()
		}
	})
	if err != nil {
		return nil, err // the loops may still write to all
	}
	return all, s.lookElsewhere(ctx, take)
}

func (s *Shard) ringContents() (c wal.Contents) {
	c.Bytes, c.First, c.Last = s.ring.Contents()
	c.Start, c.End = s.Bounds()
	c.Records = uint64(c.End - c.Start)
	return c
}

// logContents reads the first record where the index does not have its time: once for each place where the shard starts.
func (s *Shard) logContents() wal.Contents {
	c := s.storedContents()
	if c.First != 0 || c.Start == c.End {
		return c
	}
	first := s.log.first.Load()
	if first == nil || first.Offset != c.Start {
		page, _, err := s.read(c.Start, 0, 1, 1)
		if err != nil || len(page) == 0 {
			return c // damaged, or trimmed meanwhile
		}
		first = &Record{Offset: c.Start, Micros: page[0].Micros}
		s.log.first.Store(first)
	}
	c.First = first.Micros
	return c
}

// A GroupView is where a consumer group stands in a shard.
type GroupView struct {
	Name  string
	Shard uint32
	GroupInfo
}

// Groups returns the consumer groups of the stream, by shard. A group that exists in one shard is
// listed for every shard: where it has no position yet, Exists is false and all records are waiting.
// It may be called from any goroutine but a loop's. When ctx ends before the loops have answered,
// its error is returned.
func (s *Stream) Groups(ctx context.Context) ([]GroupView, error) {
	all := make([][]GroupView, len(s.Shards))
	unused := make([]*GroupInfo, len(s.Shards)) // nil for shards that were left out
	err := s.eachOwner(ctx, func(_ *core.Loop, shards []*Shard) {
		for _, shard := range shards {
			all[shard.index] = shard.groupViews()
			unused[shard.index] = shard.unusedGroup()
		}
	})
	if err != nil {
		return nil, err // the loops may still write to all
	}
	err = s.lookElsewhere(ctx, func(i uint32, a *Answer) {
		all[i] = a.Groups
		unused[i] = a.UnusedGroup
	})
	names := make(map[string]bool)
	for _, v := range slices.Concat(all...) {
		names[v.Name] = true
	}
	for i, info := range unused {
		if info == nil || len(all[i]) == len(names) {
			continue
		}
		missing := maps.Clone(names)
		for _, v := range all[i] {
			delete(missing, v.Name)
		}
		for name := range missing {
			all[i] = append(all[i], GroupView{name, uint32(i), *info})
		}
	}
	return slices.Concat(all...), err
}

// unusedGroup returns the state of a group that has never polled the shard, or nil if the shard
// cannot have groups.
func (s *Shard) unusedGroup() *GroupInfo {
	if s.log == nil {
		return nil
	}
	start := s.log.start
	return &GroupInfo{Position: start, Next: start, Tail: max(s.committed, start)}
}

func (s *Shard) groupViews() (all []GroupView) {
	if s.groups != nil {
		for name, g := range s.groups.Groups() {
			all = append(all, GroupView{name, s.index, s.groups.info(g)})
		}
	}
	return all
}

func (s *Shard) keyCounts() (c CacheContents) {
	if s.store != nil {
		c = s.store.Counts()
	}
	return c
}

// CacheContents is what a cache holds.
type CacheContents = keyed.Counts

// CacheContents returns what all shards of a cache hold together. It may be called from any goroutine but a loop's. When
// ctx ends before the loops have answered, its error is returned.
func (s *Stream) CacheContents(ctx context.Context) (all CacheContents, err error) {
	parts := make([]CacheContents, len(s.Shards))
	err = s.eachOwner(ctx, func(_ *core.Loop, shards []*Shard) {
		for _, shard := range shards {
			parts[shard.index] = shard.keyCounts()
		}
	})
	if err != nil {
		return all, err // the loops may still write to parts
	}
	err = s.lookElsewhere(ctx, func(i uint32, a *Answer) { parts[i] = a.Cache })
	for _, p := range parts {
		all.Values, all.Counters, all.Bytes = all.Values+p.Values, all.Counters+p.Counters, all.Bytes+p.Bytes
	}
	return all, err
}
