package monitor

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"

	"felix/broker/health"
	"felix/broker/internal/cache"
	"felix/broker/internal/catalog"
	"felix/broker/internal/queue"
	"felix/broker/internal/service"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/inspect"
	"felix/wal/record"
)

// This file emits the series whose labels contain names that clients choose. There are at most
// 2,800 such series.

// These constants limit the shards, consumer groups and caches that have their own series. A stream
// or a group is included with all of its local shards or not at all, so sums over shards are correct.
const (
	MaxLabeledShards      = 128
	MaxLabeledGroupShards = 128 // a group or named subscription counts once for each shard
	MaxLabeledCaches      = 100
)

func streamLabels(tenant, namespace, stream string) string {
	return fmt.Sprintf("tenant=%q,namespace=%q,stream=%q", tenant, namespace, stream)
}

// emitTrafficMetrics emits the rates of the first health.MaxBusiestStreams streams, and combines
// all other streams under the overflow label.
func emitTrafficMetrics(streams []health.Stream, emit emitFunc) {
	emitTraffic := func(labels string, t health.Traffic) {
		labels = "{" + labels + "}"
		emit("felix_stream_in_records_per_second"+labels, t.InRecordsPerSec)
		emit("felix_stream_in_bytes_per_second"+labels, t.InBytesPerSec)
		emit("felix_stream_out_records_per_second"+labels, t.OutRecordsPerSec)
		emit("felix_stream_ack_p99_seconds"+labels, float64(t.AckP99))
		emit("felix_stream_lag_seconds"+labels, float64(t.Lag))
		emit("felix_stream_stored_bytes"+labels, float64(t.StoredBytes))
		emit("felix_stream_uncompressed_bytes"+labels, float64(t.StoredBytes+t.SavedBytes))
	}
	var overflow health.Traffic
	for i := range streams {
		if s := &streams[i]; i < health.MaxBusiestStreams {
			emitTraffic(streamLabels(s.Tenant, s.Namespace, s.Stream), s.Traffic)
		} else {
			overflow.Add(s.Traffic)
		}
	}
	if len(streams) > health.MaxBusiestStreams {
		emitTraffic(streamLabels(service.OverflowTenant, service.OverflowTenant, service.OverflowTenant), overflow)
	}
}

// emitCompactionMetrics emits the progress of the first health.MaxBusiestStreams compacted streams, and sums the
// uncompacted bytes of the others under the overflow label.
func emitCompactionMetrics(streams []health.Stream, emit emitFunc) {
	const other = service.OverflowTenant
	remaining := health.MaxBusiestStreams
	for i := range streams {
		s := &streams[i]
		if s.CleanupPolicy == "" {
			continue
		}
		labels := streamLabels(other, other, other)
		if remaining > 0 {
			remaining--
			labels = streamLabels(s.Tenant, s.Namespace, s.Stream)
			emit("felix_stream_last_compaction_timestamp_seconds{"+labels+"}", float64(max(s.LastCompaction.Unix(), 0)))
		}
		policy := strings.ReplaceAll(s.CleanupPolicy, ",", "_")
		emit(fmt.Sprintf("felix_stream_uncompacted_bytes{%s,policy=%q}", labels, policy), float64(s.UncompactedBytes))
	}
}

// emitStoredDataMetrics emits the sizes and positions of shards, consumer groups and caches. It omits
// the series that the event loops do not provide before ctx ends.
func (m *Monitor) emitStoredDataMetrics(ctx context.Context, emit emitFunc) {
	shardsLeft, groupShardsLeft := MaxLabeledShards, MaxLabeledGroupShards
	kafkaLags := m.latestTraffic.Load().kafkaLags
	for _, s := range m.labeledStreams() {
		if ctx.Err() != nil {
			return
		}
		labels := streamLabels(s.Config.Tenant, s.Config.Namespace, s.Config.Name)
		shardsLeft -= emitShardMetrics(ctx, s, labels, shardsLeft, emit)
		groupShardsLeft -= emitGroupMetrics(ctx, s, labels, groupShardsLeft, emit)
		groupShardsLeft -= emitKafkaGroupMetrics(kafkaLags[s.ID], labels, groupShardsLeft, emit)
	}
	for _, s := range oldestStreams(&m.config.Catalog.Caches, MaxLabeledCaches) {
		c, err := cache.CountsOffCore(ctx, s)
		if err != nil {
			return
		}
		labels := fmt.Sprintf(`{tenant=%q,namespace=%q,cache=%q}`,
			s.Config.Tenant, s.Config.Namespace, s.Config.Name)
		emit("felix_cache_values"+labels, float64(c.Values))
		emit("felix_cache_counters"+labels, float64(c.Counters))
		emit("felix_cache_bytes"+labels, float64(c.Bytes))
	}
}

// labeledStreams returns the streams that get their own metric series. If there are too many
// streams, it selects the busiest. Otherwise it returns all streams, oldest first, so that the set
// of series stays stable.
func (m *Monitor) labeledStreams() (streams []*shard.Stream) {
	byTraffic := m.LocalReport().Streams
	if len(byTraffic) <= health.MaxBusiestStreams {
		return oldestStreams(&m.config.Catalog.Streams, health.MaxBusiestStreams)
	}
	for _, busy := range byTraffic[:health.MaxBusiestStreams] {
		s, err := m.config.Catalog.Streams.Get(busy.Tenant, busy.Namespace, busy.Stream)
		if err == nil { // the stream may have been deleted since it was measured
			streams = append(streams, s)
		}
	}
	return streams
}

// oldestStreams returns up to n streams or caches of d, in the order of their creation.
func oldestStreams(d *catalog.Directory, n int) []*shard.Stream {
	list := slices.SortedFunc(d.Each, func(a, b *shard.Stream) int { return cmp.Compare(a.ID, b.ID) })
	return list[:min(n, len(list))]
}

// emitShardMetrics emits the series of the shards of s that this broker leads, unless there are
// more than limit. It returns the number of shards emitted.
func emitShardMetrics(ctx context.Context, s *shard.Stream, streamLabels string, limit int, emit emitFunc) int {
	local := slices.DeleteFunc(slices.Clone(s.Shards()), func(sh *shard.Shard) bool { return !sh.ServedLocally() })
	if len(local) == 0 || len(local) > limit {
		return 0
	}
	contents, err := inspect.StreamContents(ctx, s)
	if err != nil {
		return 0
	}
	for _, shard := range local {
		c := contents[shard.Index()]
		labels := fmt.Sprintf(`{%s,shard="%d"}`, streamLabels, shard.Index())
		emit("felix_stream_records"+labels, float64(c.RecordCount))
		emit("felix_stream_bytes"+labels, float64(c.Bytes))
		emit("felix_stream_first_offset"+labels, float64(c.Start))
		emit("felix_stream_next_offset"+labels, float64(c.End))
		emit("felix_stream_first_timestamp_seconds"+labels, float64(c.FirstTimeMicros)/1e6)
		emit("felix_stream_last_timestamp_seconds"+labels, float64(c.LastTimeMicros)/1e6)
	}
	return len(local)
}

// emitGroupMetrics emits the series of the consumer groups of s, for at most limit pairs of group
// and shard. It returns the number of pairs emitted.
func emitGroupMetrics(
	ctx context.Context, s *shard.Stream, streamLabels string, limit int, emit emitFunc,
) (emitted int) {
	if limit == 0 {
		return 0
	}
	views, _, _ := queue.List(ctx, s, queue.Selection{Limit: limit}) // empty after a timeout
	byName := map[string][]queue.View{}
	for _, g := range views {
		byName[g.Name] = append(byName[g.Name], g)
	}
	for _, name := range slices.Sorted(maps.Keys(byName)) {
		if emitted+len(byName[name]) > limit {
			continue
		}
		for _, g := range byName[name] {
			emitted++
			if subscription, ok := strings.CutPrefix(name, record.SubscriptionPrefix); ok {
				labels := fmt.Sprintf(`{%s,subscription=%q,shard="%d"}`, streamLabels, subscription, g.Shard)
				oldestMicros := inspect.AppendMicros(s.Shards()[g.Shard], g.Position)
				emit("felix_named_subscription_lag_records"+labels, float64(g.Lag()))
				emit("felix_named_subscription_oldest_timestamp_seconds"+labels, float64(oldestMicros)/1e6)
				continue
			}
			labels := fmt.Sprintf(`{%s,group=%q,shard="%d"}`, streamLabels, name, g.Shard)
			oldestMicros := inspect.AppendMicros(s.Shards()[g.Shard], g.Position)
			emit("felix_group_depth"+labels, float64(g.Lag()+g.InFlight+g.AwaitingRedelivery+g.Delayed))
			emit("felix_group_lag"+labels, float64(g.Lag()))
			emit("felix_group_delayed"+labels, float64(g.Delayed))
			emit("felix_group_key_blocked"+labels, float64(g.KeyBlocked))
			emit("felix_group_in_flight"+labels, float64(g.InFlight))
			emit("felix_group_dead_letters"+labels, float64(g.DeadLetters))
			emit("felix_group_oldest_timestamp_seconds"+labels, float64(oldestMicros)/1e6)
		}
	}
	return emitted
}
