package felix

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/VictoriaMetrics/metrics"

	"felix/netio"
	"felix/replicate"
)

// Stats is a snapshot of what a broker counts, for programs that embed one. The fields are read one by one, not at one moment.
// WriteMetrics has more.
type Stats struct {
	netio.Stats // connections, streams and publishes

	FramesSealed, Encodes       uint64 // event frames made of appended batches; frames encoded in all
	EventsQueued, EventsDropped uint64 // records given to subscribers' queues, once for each subscription; records left out for slow ones
	Lagged                      uint64 // subscriptions of durable streams that ended in place of a drop, and were told so
	HeldBytes, RingBytes        int64  // event frames in memory; those of them in replay rings

	Lanes []LaneStats // of the log
}

// Stats is a snapshot of the broker's counters.
func (b *Broker) Stats() Stats {
	s := Stats{Stats: b.server.Stats(), HeldBytes: b.slabs.Held(), RingBytes: b.slabs.InRings(), Lanes: b.store.stats()}
	for _, host := range b.hosts {
		c := host.Counters()
		s.FramesSealed += c.FramesSealed.Load()
		s.Encodes += c.Encodes.Load()
		s.EventsQueued += c.EventsDelivered.Load()
		s.EventsDropped += c.EventsDropped.Load()
		s.Lagged += c.Lagged.Load()
	}
	return s
}

// WriteMetrics writes the broker's metrics and those of the process as Prometheus text.
func (b *Broker) WriteMetrics(w io.Writer) {
	b.metrics.WritePrometheus(w)
	metrics.WriteProcessMetrics(w)
	metrics.WriteFDMetrics(w)
}

// A sample is one line of the metrics, with what docs/metrics.md says about it.
type sample struct {
	name  string // with its labels
	help  string
	value float64
}

// samples collects what every part of the broker counts. Each part names its own; those of one name add up.
func (b *Broker) samples() (list []sample) {
	places := map[string]int{}
	emit := func(name, help string, value float64) {
		place, known := places[name]
		if !known {
			place = len(list)
			places[name] = place
			list = append(list, sample{name: name, help: help})
		}
		list[place].value += value
	}

	b.ownMetrics(emit)
	b.watch.metrics(emit)
	if n := b.member.Node(); n != nil {
		n.Metrics(emit)
	}
	b.server.Metrics(emit)
	b.slabs.Metrics(emit)
	b.catalog.Counts().Metrics(emit)
	for _, host := range b.hosts {
		host.Counters().Metrics(emit)
		host.GroupCounters().Metrics(emit)
		host.Caches().Metrics(emit)
	}
	for _, loop := range b.group.Loops() {
		s := loop.StatsOffCore()
		s.Metrics(labelled(emit, "core", uint64(s.ID)))
	}
	for _, lane := range b.store.stats() {
		emit := labelled(emit, "lane", lane.ID)
		lane.Metrics(emit)
		emit("felix_storage_lost_total", "times that the lane was lost and began anew without its records, as accept_lost_lane said", float64(lane.Lost))
		emit("felix_storage_unsynced_bytes", "bytes written since the last sync", float64(lane.Unsynced))
		emit("felix_storage_recovery_duration_seconds", "how long reading the lane back took at the start", lane.Recovery.Seconds())
		emit("felix_storage_recovery_truncated_bytes", "bytes of a torn end that the start cut off; nothing in them was acknowledged", float64(lane.CutBytes))
	}
	return list
}

// labelled returns an emit that puts one more label before those of each name.
func labelled(emit func(name, help string, value float64), label string, id uint64) func(name, help string, value float64) {
	return func(name, help string, value float64) {
		name, others, more := strings.Cut(name, "{")
		if more {
			others = "," + others
		} else {
			others = "}"
		}
		emit(fmt.Sprintf(`%s{%s="%d"%s`, name, label, id, others), help, value)
	}
}

// ownMetrics are what no part of the broker knows.
func (b *Broker) ownMetrics(emit func(name, help string, value float64)) {
	ready := 0.0
	if state(b.state.Load()) == serving {
		ready = 1
	}
	emit("felix_ready_state", "1 while the broker takes new work", ready)
	open := 0.0
	if b.open.Load() {
		open = 1
	}
	emit("felix_auth_open", "1 while any token is accepted", open)
	waiting, lost := b.catalog.AuditBacklog()
	emit("felix_audit_waiting", "events that the audit stream has not taken yet", float64(waiting))
	emit("felix_audit_lost_total", "events that found no room to wait for the audit stream", float64(lost))
	emit("felix_certificate_expires_timestamp_seconds", "end of the certificate that clients are shown",
		float64(b.files.cert.Load().pair.Leaf.NotAfter.Unix()))
	emit(fmt.Sprintf("felix_build_info{version=%q}", Version()), "1; the label is the version", 1)
	emit("felix_drain_duration_ms", "how long draining took, 0 before", float64(b.drainMillis.Load()))
	emit("felix_memory_budget_bytes", "the memory budget in force", float64(b.memoryBudget))
	ctx, cancel := context.WithTimeout(context.Background(), lagTimeout)
	defer cancel()
	if records, err := b.server.MaxLag(ctx); err == nil {
		emit("felix_sub_lag_records_max", "records that the subscriber furthest behind has not been sent; left out when the cores have no time to tell", float64(records))
	}
	b.contentMetrics(replicate.OnlyHere(ctx), emit)
}

// maxShardMetrics bounds the shards whose contents are in the metrics. The newest streams are left out beyond it.
const maxShardMetrics = 4096

// maxGroupMetrics bounds the groups of a stream that are in the metrics, each counted for each shard.
const maxGroupMetrics = 1024

// oldestOf returns when the first record was appended that a group has not finished.
func oldestOf(s *replicate.Stream, g replicate.GroupView) float64 {
	page, _, err := s.Shards[g.Shard].ReadOffCore(g.Position, g.Tail, 1, 1)
	if err != nil || len(page) == 0 {
		return 0
	}
	return float64(page[0].Micros) / 1e6
}

// contentMetrics are what each shard holds. Streams for which the cores have no time are left out.
func (b *Broker) contentMetrics(ctx context.Context, emit func(name, help string, value float64)) {
	var streams []*replicate.Stream
	b.catalog.EachStream(func(s *replicate.Stream) bool {
		streams = append(streams, s)
		return true
	})
	slices.SortFunc(streams, func(a, b *replicate.Stream) int { return cmp.Compare(a.ID, b.ID) })
	shards := 0
	for _, s := range streams {
		if shards += len(s.Shards); shards > maxShardMetrics {
			return
		}
		contents, err := s.Contents(ctx)
		if err != nil {
			return
		}
		for i, c := range contents {
			if !s.Shards[i].Here() {
				continue // its leader tells
			}
			of := fmt.Sprintf(`{tenant=%q,namespace=%q,stream=%q,shard="%d"}`, s.Config.Tenant, s.Config.Namespace, s.Config.Name, i)
			emit("felix_stream_records"+of, "records that the shard holds; of the oldest streams with 4,096 shards in all, as the others of a shard", float64(c.Records))
			emit("felix_stream_bytes"+of, "about what these records take, with what is kept of each batch", float64(c.Bytes))
			emit("felix_stream_first_offset"+of, "offset of the oldest record that the shard holds", float64(c.Start))
			emit("felix_stream_next_offset"+of, "offset that the next record gets", float64(c.End))
			emit("felix_stream_first_timestamp_seconds"+of, "when the oldest record was appended, 0 without records", float64(c.First)/1e6)
			emit("felix_stream_last_timestamp_seconds"+of, "when the newest record was appended, 0 without records", float64(c.Last)/1e6)
		}
		groups, err := s.Groups(ctx)
		if err != nil {
			return
		}
		for _, g := range groups[:min(len(groups), maxGroupMetrics)] {
			of := fmt.Sprintf(`{tenant=%q,namespace=%q,stream=%q,group=%q,shard="%d"}`, s.Config.Tenant, s.Config.Namespace, s.Config.Name, g.Name, g.Shard)
			emit("felix_group_depth"+of, "records that a consumer group has not finished; of 1,024 groups for each stream, as the others of a group", float64(uint64(g.Tail-g.Next)+g.InFlight+g.Owed))
			emit("felix_group_in_flight"+of, "records that the group has handed out and that are not finished", float64(g.InFlight))
			emit("felix_group_dead_letters"+of, "dead letters that the group keeps", float64(g.DeadLetters))
			emit("felix_group_oldest_timestamp_seconds"+of, "when the oldest record was appended that the group has not finished, 0 without one", oldestOf(s, g))
		}
	}
	caches := 0
	b.catalog.Caches().EachStream(func(s *replicate.Stream) bool {
		c, err := s.CacheContents(ctx)
		if caches++; caches > maxShardMetrics || err != nil {
			return false
		}
		of := fmt.Sprintf(`{tenant=%q,namespace=%q,cache=%q}`, s.Config.Tenant, s.Config.Namespace, s.Config.Name)
		emit("felix_cache_values"+of, "values that a cache holds; of 4,096 caches, as the others of a cache", float64(c.Values))
		emit("felix_cache_counters"+of, "counters that the cache holds", float64(c.Counters))
		emit("felix_cache_bytes"+of, "size of the cache's keys and values", float64(c.Bytes))
		return true
	})
}

// lagTimeout bounds how long a scrape waits for the loops.
const lagTimeout = time.Second

// writeMetrics writes the samples. Names that other brokers of this protocol have too mean the same there.
func (b *Broker) writeMetrics(w io.Writer) {
	var text []byte
	for _, s := range b.samples() {
		text = append(append(text, s.name...), ' ')
		text = append(strconv.AppendFloat(text, s.value, 'f', -1, 64), '\n')
	}
	w.Write(text)
}

// SubscriptionStates counts the open subscriptions by state: joining, live, catching_up, blocked, blocked_by_peer, ended.
func (b *Broker) SubscriptionStates() map[string]int64 { return b.server.SubscriptionStates() }
