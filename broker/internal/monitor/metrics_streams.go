package monitor

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"felix/broker/health"
	"felix/broker/internal/cache"
	"felix/broker/internal/catalog"
	"felix/broker/internal/service"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/inspect"
)

// This file emits the series of streams, shards and caches. Their number is limited, because clients choose the names.

// These constants limit the shards and caches that have their own series. A stream is included with all of its
// local shards or not at all, so sums over shards are correct.
const (
	MaxLabeledShards = 128
	MaxLabeledCaches = 100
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

// emitStoredDataMetrics emits the sizes and positions of shards and caches. It omits
// the series that the event loops do not provide before ctx ends.
func (m *Monitor) emitStoredDataMetrics(ctx context.Context, emit emitFunc) {
	shardsLeft := MaxLabeledShards
	for _, s := range m.labeledStreams() {
		if ctx.Err() != nil {
			return
		}
		labels := streamLabels(s.Config.Tenant, s.Config.Namespace, s.Config.Name)
		shardsLeft -= emitShardMetrics(ctx, s, labels, shardsLeft, emit)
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

// emitUnlabeledCounts emits the numbers of the streams, shards and caches that have no series of their own in set,
// because of a limit or a timeout.
func (m *Monitor) emitUnlabeledCounts(set SampleSet, emit emitFunc) {
	streams, shards, caches := 0, 0, 0
	for stream := range m.config.Catalog.Streams.Each {
		streams++
		for _, s := range stream.Shards() {
			if s.ServedLocally() {
				shards++
			}
		}
	}
	for range m.config.Catalog.Caches.Each {
		caches++
	}
	emit(`felix_unlabeled{kind="stream"}`, float64(max(streams-health.MaxBusiestStreams, 0)))
	emit(`felix_unlabeled{kind="shard"}`, float64(max(shards-len(set["felix_stream_records"]), 0)))
	emit(`felix_unlabeled{kind="cache"}`, float64(max(caches-len(set["felix_cache_bytes"]), 0)))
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
