package broker

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"

	"felix/broker/health"
	"felix/broker/inner/flx"
	"felix/broker/inner/shard"
)

// This file is the series that carry names which clients choose. There are at most 2,200 of them.

// Bounds on what the metrics name; the rest is left out. A stream has all of its shards and a group all of its
// positions, or none, so that no sum is too small.
const (
	maxShardMetrics = 128
	maxGroupMetrics = 128 // a group counts once for each shard
	maxCacheMetrics = 100
)

func streamLabels(tenant, namespace, stream string) string {
	return fmt.Sprintf("tenant=%q,namespace=%q,stream=%q", tenant, namespace, stream)
}

// trafficMetrics names the first health.MaxBusiestStreams streams, and merges the others.
func trafficMetrics(streams []health.Stream, emit emitter) {
	traffic := func(labels string, t health.Traffic) {
		of := "{" + labels + "}"
		emit("felix_stream_in_records_per_second"+of, t.InRecordsPerSec)
		emit("felix_stream_in_bytes_per_second"+of, t.InBytesPerSec)
		emit("felix_stream_out_records_per_second"+of, t.OutRecordsPerSec)
		emit("felix_stream_ack_p99_seconds"+of, float64(t.AckP99))
		emit("felix_stream_lag_seconds"+of, float64(t.Lag))
		emit("felix_stream_stored_bytes"+of, float64(t.StoredBytes))
	}
	var rest health.Traffic
	for i := range streams {
		if s := &streams[i]; i < health.MaxBusiestStreams {
			traffic(streamLabels(s.Tenant, s.Namespace, s.Stream), s.Traffic)
		} else {
			rest.Add(s.Traffic)
		}
	}
	if len(streams) > health.MaxBusiestStreams {
		traffic(streamLabels(flx.OverflowTenant, flx.OverflowTenant, flx.OverflowTenant), rest)
	}
}

// contentMetrics are what shards, groups and caches hold. Those for which the cores have no time are left out.
func (b *Broker) contentMetrics(ctx context.Context, emit emitter) {
	shards, groups := maxShardMetrics, maxGroupMetrics
	for _, s := range b.namedStreams() {
		if ctx.Err() != nil {
			return
		}
		labels := streamLabels(s.Config.Tenant, s.Config.Namespace, s.Config.Name)
		shards -= shardMetrics(ctx, s, labels, shards, emit)
		groups -= groupMetrics(ctx, s, labels, groups, emit)
	}
	for _, s := range oldest(b.catalog.Caches(), maxCacheMetrics) {
		c, err := s.CacheContents(ctx)
		if err != nil {
			return
		}
		of := fmt.Sprintf(`{tenant=%q,namespace=%q,cache=%q}`, s.Config.Tenant, s.Config.Namespace, s.Config.Name)
		emit("felix_cache_values"+of, float64(c.Values))
		emit("felix_cache_counters"+of, float64(c.Counters))
		emit("felix_cache_bytes"+of, float64(c.Bytes))
	}
}

// namedStreams returns the busiest streams. Where all fit, the oldest come first, so that series do not come and go.
func (b *Broker) namedStreams() (named []*shard.Stream) {
	measured := b.monitor.report().Streams
	if len(measured) <= health.MaxBusiestStreams {
		return oldest(b.catalog, health.MaxBusiestStreams)
	}
	for _, m := range measured[:health.MaxBusiestStreams] {
		if s, err := b.catalog.Stream(m.Tenant, m.Namespace, m.Stream); err == nil { // else it was just deleted
			named = append(named, s)
		}
	}
	return named
}

// oldest returns the first n streams or caches that were made.
func oldest(c *Catalog, n int) (list []*shard.Stream) {
	list = slices.SortedFunc(c.EachStream, func(a, b *shard.Stream) int { return cmp.Compare(a.ID, b.ID) })
	return list[:min(n, len(list))]
}

// shardMetrics names the shards of s that this broker leads, if there is room for them, and returns their number.
func shardMetrics(ctx context.Context, s *shard.Stream, labels string, room int, emit emitter) int {
	here := slices.DeleteFunc(slices.Clone(s.Shards), func(shard *shard.Shard) bool { return !shard.ServedLocally() })
	if len(here) == 0 || len(here) > room {
		return 0
	}
	contents, err := s.Contents(ctx)
	if err != nil {
		return 0
	}
	for _, shard := range here {
		c, of := contents[shard.Index()], fmt.Sprintf(`{%s,shard="%d"}`, labels, shard.Index())
		emit("felix_stream_records"+of, float64(c.Records))
		emit("felix_stream_bytes"+of, float64(c.Bytes))
		emit("felix_stream_first_offset"+of, float64(c.Start))
		emit("felix_stream_next_offset"+of, float64(c.End))
		emit("felix_stream_first_timestamp_seconds"+of, float64(c.FirstTimeMicros)/1e6)
		emit("felix_stream_last_timestamp_seconds"+of, float64(c.LastTimeMicros)/1e6)
	}
	return len(here)
}

// groupMetrics names the groups of s that there is room for, and returns the number of their positions.
func groupMetrics(ctx context.Context, s *shard.Stream, labels string, room int, emit emitter) (used int) {
	if room == 0 {
		return 0
	}
	views, _, _ := s.Groups(ctx, shard.GroupSelection{Limit: room}) // none when the cores have no time
	byName := map[string][]shard.GroupView{}
	for _, g := range views {
		byName[g.Name] = append(byName[g.Name], g)
	}
	for _, name := range slices.Sorted(maps.Keys(byName)) {
		if used+len(byName[name]) > room {
			continue
		}
		for _, g := range byName[name] {
			used++
			of := fmt.Sprintf(`{%s,group=%q,shard="%d"}`, labels, name, g.Shard)
			emit("felix_group_depth"+of, float64(uint64(g.Tail-g.Next)+g.InFlight+g.AwaitingRedelivery))
			emit("felix_group_in_flight"+of, float64(g.InFlight))
			emit("felix_group_dead_letters"+of, float64(g.DeadLetters))
			emit("felix_group_oldest_timestamp_seconds"+of, float64(s.Shards[g.Shard].AppendMicrosOffCore(g.Position))/1e6)
		}
	}
	return used
}
