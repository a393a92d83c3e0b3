package impact

import (
	"context"
	"fmt"
	"hash/fnv"
	"slices"
	"strings"
	"sync"

	"golang.org/x/sync/errgroup"

	"felix/broker/api"
	"felix/broker/health"
	"felix/broker/internal/base/model"
	"felix/broker/internal/cache"
	"felix/broker/internal/catalog"
	"felix/broker/internal/queue"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/inspect"
	"felix/wal"
	"felix/wal/record"
)

// maxConcurrent limits the streams that are counted at a time, and the shards of each of them.
const maxConcurrent = 8

// KafkaGroups lists the Kafka groups of a stream, sorted by name.
type KafkaGroups func(context.Context, *shard.Stream, queue.Selection) ([]health.KafkaGroup, error)

// A Tally sums up the losses of one request. Its Add methods block on the leaders of the shards, and may run
// concurrently.
type Tally struct {
	kafkaGroups KafkaGroups
	// NamesConsumers lets the summary list the groups that lose records. It suits only a tally of one stream.
	NamesConsumers bool
	// RedrivesDeadLetters makes the summary say that the dead letters are delivered again instead of deleted.
	RedrivesDeadLetters bool

	mu               sync.Mutex
	counts           api.Impact
	consumers        map[string]uint64 // unfinished records by the name of the group
	streams          map[string]uint64 // lost records by the stream's full name; nil unless the summary lists them
	identity, extent uint64            // sums of hashes, which do not depend on the order of the calls
}

// NewTally returns a Tally without any loss.
func NewTally(kafkaGroups KafkaGroups) *Tally {
	return &Tally{kafkaGroups: kafkaGroups, consumers: map[string]uint64{}}
}

func hash(values ...any) uint64 {
	h := fnv.New64a()
	fmt.Fprintln(h, values...)
	return h.Sum64()
}

// Identify makes the confirmation fail unless the values print the same when the request is confirmed.
func (t *Tally) Identify(values ...any) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.identity += hash(values...)
}

// forEach calls visit for each item, and stops at the first error.
func forEach[T any](ctx context.Context, items []T, visit func(ctx context.Context, i int, item T) error) error {
	calls, ctx := errgroup.WithContext(ctx)
	calls.SetLimit(maxConcurrent)
	for i, item := range items {
		calls.Go(func() error {
			if err := ctx.Err(); err != nil {
				return err
			}
			return visit(ctx, i, item)
		})
	}
	return calls.Wait()
}

func countShards(ctx context.Context, shards []*shard.Shard, c cut) ([]shardLoss, error) {
	losses := make([]shardLoss, len(shards))
	err := forEach(ctx, shards, func(ctx context.Context, i int, s *shard.Shard) (err error) {
		losses[i], err = countCall.Call(ctx, s.Target(), c)
		return err
	})
	return losses, err
}

// AddTrim adds the records of shards that are below an offset or, unless micros is shard.AnyTime, were appended
// before that Unix time. It returns the first offset that each of the shards keeps.
func (t *Tally) AddTrim(
	ctx context.Context, shards []*shard.Shard, below record.Offset, micros int64,
) (ends []record.Offset, err error) {
	c := cut{Below: below}
	if micros != shard.AnyTime {
		c = cut{BeforeMicros: &micros}
	}
	losses, err := t.addRecords(ctx, shards, c)
	for _, loss := range losses {
		ends = append(ends, loss.End)
	}
	return ends, err
}

// AddRemoval adds all contents of streams and caches.
func (t *Tally) AddRemoval(ctx context.Context, streams ...*shard.Stream) error {
	return forEach(ctx, streams, func(ctx context.Context, _ int, s *shard.Stream) error {
		if s.Config.Kind != model.KindCache {
			if _, err := t.addRecords(ctx, s.Shards(), cut{Below: everything, DropsGroupState: true}); err != nil {
				return err
			}
		}
		keys, err := cache.CountsOffCore(ctx, s)
		t.mu.Lock()
		defer t.mu.Unlock()
		t.counts.Keys += uint64(keys.Values + keys.Counters)
		t.extent += hash(s.ID)
		return err
	})
}

// A Cleanup holds the rules by which a stream deletes records.
type Cleanup struct {
	Limits     wal.Retention
	SettledBy  string // see model.Retention.SettledGroups
	Compaction model.Compaction
}

// CleanupOf returns the rules of a stream that has the given settings, on a broker with the given defaults.
func CleanupOf(s *shard.Stream, settings model.Settings, defaults model.Retention) Cleanup {
	return Cleanup{s.RetentionWith(&settings, defaults), settings.Retention.SettledGroups, settings.Compaction}
}

// stricter returns next if that limit can delete more than current, and otherwise 0, which means no limit.
func stricter[T ~int64](current, next T) T {
	if current == 0 || next < current {
		return next
	}
	return 0
}

// AddCleanup adds the records that the rules next delete, where they are stricter than the rules current.
func (t *Tally) AddCleanup(ctx context.Context, s *shard.Stream, current, next Cleanup) error {
	c := cut{
		MaxAge:   stricter(current.Limits.MaxAge, next.Limits.MaxAge),
		MaxBytes: stricter(current.Limits.MaxBytes, next.Limits.MaxBytes),
	}
	awaited := strings.Split(next.SettledBy, ",")
	isDropped := func(group string) bool { return !slices.Contains(awaited, group) }
	if slices.ContainsFunc(strings.Split(current.SettledBy, ","), isDropped) {
		c.SettledBy = next.SettledBy
	}
	from, to := current.Compaction, next.Compaction
	compactsMore := to.IsEnabled() && (!from.IsEnabled() || to.MinLag < from.MinLag ||
		to.EffectiveDeleteRetention() < from.EffectiveDeleteRetention())
	if compactsMore {
		c.Below = everything
	}
	if c == (cut{}) {
		return nil
	}
	losses, err := t.addRecords(ctx, s.Shards(), c)
	if compactsMore && slices.ContainsFunc(losses, func(loss shardLoss) bool { return loss.Records > 0 }) {
		t.mu.Lock()
		defer t.mu.Unlock()
		t.counts.IsUpperLimit, t.counts.Compacts = true, true
	}
	return err
}

// AddPendingRetention adds the records that only an operator may release: those beyond a configured default that is not
// in effect, and during a pause of retention those beyond any limit. The summary names the streams that lose most, so no
// other Add method may run at the same time.
func (t *Tally) AddPendingRetention(ctx context.Context, c *catalog.Catalog, configured model.Retention) error {
	effective, isPaused := c.StreamDefaults().Retention, c.IsRetentionPaused()
	t.Identify(configured)
	t.streams = map[string]uint64{}
	streams := slices.DeleteFunc(slices.Collect(c.Streams.Each), func(s *shard.Stream) bool {
		return !s.Config.Durable
	})
	return forEach(ctx, streams, func(ctx context.Context, _ int, s *shard.Stream) error {
		var current Cleanup
		if !isPaused {
			current = CleanupOf(s, s.Settings(), effective)
		}
		return t.AddCleanup(ctx, s, current, CleanupOf(s, s.Settings(), configured))
	})
}

// addRecords adds the records that c selects in shards, which belong to one stream.
func (t *Tally) addRecords(ctx context.Context, shards []*shard.Shard, c cut) ([]shardLoss, error) {
	losses, err := countShards(ctx, shards, c)
	if err != nil {
		return nil, err
	}
	unread, err := t.countKafkaUnread(ctx, shards, losses)
	if err != nil {
		return nil, err
	}
	groups := map[string]bool{}
	for _, loss := range losses {
		for name := range loss.Groups {
			groups[name] = true
		}
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	for i, loss := range losses {
		var most uint64
		for name, count := range unread[i] {
			t.consumers[name] += count
			most = max(most, count)
		}
		for name := range groups {
			count := min(loss.unfinishedBy(name), loss.Records)
			t.consumers[name] += count
			most = max(most, count)
			if c.DropsGroupState {
				t.counts.DeadLetters += loss.Groups[name].DeadLetters
			}
		}
		if t.streams != nil {
			s := &shards[i].Stream().Config
			t.streams[s.Tenant+"/"+s.Namespace+"/"+s.Name] += loss.Records + loss.Delayed
		}
		t.counts.Records += loss.Records
		t.counts.Unfinished += most
		t.counts.Delayed += loss.Delayed
		t.counts.IsUpperLimit = t.counts.IsUpperLimit || loss.IsUpperLimit
		if loss.Records > 0 {
			t.extent += hash(shards[i].ID(), loss.End)
		}
	}
	return losses, nil
}

// countKafkaUnread returns, for each of the shards, the lost records that each Kafka group has not committed.
func (t *Tally) countKafkaUnread(
	ctx context.Context, shards []*shard.Shard, losses []shardLoss,
) ([]map[string]uint64, error) {
	unread := make([]map[string]uint64, len(shards))
	if !slices.ContainsFunc(losses, func(loss shardLoss) bool { return loss.Records > 0 }) {
		return unread, nil
	}
	var groups []health.KafkaGroup
	for selection := (queue.Selection{Limit: catalog.DefaultPageSize}); ; {
		page, err := t.kafkaGroups(ctx, shards[0].Stream(), selection)
		if err != nil {
			return nil, fmt.Errorf("list Kafka groups: %w", err)
		}
		if len(page) == 0 {
			break
		}
		groups = append(groups, page...)
		selection.After = page[len(page)-1].Name
	}
	return unread, forEach(ctx, shards, func(ctx context.Context, i int, s *shard.Shard) (err error) {
		loss := &losses[i]
		starts, counts := make([]record.Offset, len(groups)), make([]uint64, len(groups))
		for j, g := range groups {
			starts[j] = min(max(record.Offset(g.Offsets[s.Index()]), loss.Start), loss.End)
			counts[j] = uint64(loss.End - starts[j])
		}
		if len(groups) > 0 && loss.Records < uint64(loss.End-loss.Start) {
			counts, err = inspect.CountRecordsFrom(ctx, s, starts, loss.End)
		}
		unread[i] = map[string]uint64{}
		for j := range counts {
			unread[i][groups[j].Name] = counts[j]
		}
		return err
	})
}

// CountSkipped returns the number of records below an offset that a native group or a named subscription has not
// finished in s.
func CountSkipped(ctx context.Context, s *shard.Shard, group string, below record.Offset) (uint64, error) {
	loss, err := countCall.Call(ctx, s.Target(), cut{Below: below, DropsGroupState: true})
	return loss.unfinishedBy(group), err
}

// AddReset adds the records that a group skips.
func (t *Tally) AddReset(shards []api.ShardResetPreview) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, s := range shards {
		if s.SkippedRecords > 0 {
			t.counts.Unfinished += s.SkippedRecords
			t.extent += hash(s.Shard, s.NewOffset)
		}
	}
}

// AddGroup adds the unfinished records and the dead letters of a native group or a named subscription.
func (t *Tally) AddGroup(ctx context.Context, s *shard.Stream, group string) error {
	losses, err := countShards(ctx, s.Shards(), cut{Below: everything, DropsGroupState: true})
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, loss := range losses {
		t.counts.Unfinished += loss.unfinishedBy(group)
		t.counts.DeadLetters += loss.Groups[group].DeadLetters
	}
	return err
}

// AddDeadLetter adds one dead letter.
func (t *Tally) AddDeadLetter(shard uint32, offset record.Offset) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.counts.DeadLetters++
	t.extent += hash(shard, offset)
}
