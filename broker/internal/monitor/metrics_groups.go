package monitor

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	"felix/broker/internal/queue"
	"felix/broker/internal/shard"
	"felix/wal/record"
)

// This file emits the series of consumer groups and named subscriptions. Every group has series on each broker that
// leads one of its shards, so their sum over the brokers is the group's total.

// MaxLabeledGroupShards limits the pairs of a group and a shard whose gauges have the label "shard". A group that does
// not fit with all its local shards has one series per gauge, which combines these shards.
const MaxLabeledGroupShards = 128

// A groupID identifies a consumer group or a named subscription.
type groupID struct {
	streamID uint64
	name     string
}

// A groupTable holds the measurements of groups. It is immutable once it is published.
type groupTable map[groupID]*groupSeries

// A groupSeries holds the measurements of one group on this broker.
type groupSeries struct {
	stream *shard.Stream
	shards []groupGauges // the shards that this broker leads
	// isFolded is set if an element of shards includes the lag of other shards.
	isFolded bool
	// outcomes only grows, also when the broker stops leading a shard. Prometheus takes a decrease for a restart.
	outcomes queue.Outcomes
}

// groupGauges is the state of a group in one shard, or in several shards together.
type groupGauges struct {
	shard                                                  *shard.Shard
	depth, lag, delayed, keyBlocked, inFlight, deadLetters uint64
	oldestMicros                                           int64 // of the oldest unsettled record; 0 if unknown
}

func (g *groupGauges) add(other *groupGauges) {
	g.depth += other.depth
	g.lag += other.lag
	g.delayed += other.delayed
	g.keyBlocked += other.keyBlocked
	g.inFlight += other.inFlight
	g.deadLetters += other.deadLetters
	if other.oldestMicros != 0 {
		g.oldestMicros = min(cmp.Or(g.oldestMicros, other.oldestMicros), other.oldestMicros)
	}
}

// findOrAdd returns the entry of a group. A new entry continues the counters of the previous table.
func (t groupTable) findOrAdd(stream *shard.Stream, name string, previous groupTable) *groupSeries {
	id := groupID{stream.ID, name}
	if t[id] == nil {
		t[id] = &groupSeries{stream: stream}
		if earlier := previous[id]; earlier != nil {
			t[id].outcomes = earlier.outcomes
		}
	}
	return t[id]
}

// nativeGroups holds the latest table of the groups that package queue stores. Both trafficLoop and the scrapes
// update it, because each sample takes the outcomes since the previous sample from the shards.
type nativeGroups struct {
	updateMu sync.Mutex // is held while a sample waits for the event loops
	latest   atomic.Pointer[groupTable]
}

// table returns the latest table without blocking.
func (n *nativeGroups) table() groupTable { return *cmp.Or(n.latest.Load(), new(groupTable)) }

// update calls sample, which must sample all shards of all streams, and replaces the table.
func (n *nativeGroups) update(
	shards []*shard.Shard, sample func([]*shard.Shard) ([]queue.TrafficSample, error),
) ([]queue.TrafficSample, error) {
	n.updateMu.Lock()
	defer n.updateMu.Unlock()
	samples, err := sample(shards)
	if err != nil {
		return nil, err
	}
	previous := n.table()
	next := make(groupTable, len(previous))
	var newestStreamID uint64
	for i, s := range shards {
		newestStreamID = max(newestStreamID, s.Stream().ID)
		for _, g := range samples[i].Outcomes {
			next.findOrAdd(s.Stream(), g.Name, previous).outcomes.Add(g.Outcomes)
		}
		for j := range samples[i].Groups {
			g := &samples[i].Groups[j]
			lag := g.Lag() + g.OtherShardsLag
			series := next.findOrAdd(s.Stream(), g.Name, previous)
			series.isFolded = series.isFolded || g.OtherShardsLag > 0
			series.shards = append(series.shards, groupGauges{
				shard: s, depth: lag + g.InFlight + g.AwaitingRedelivery + g.Delayed, lag: lag, delayed: g.Delayed,
				keyBlocked: g.KeyBlocked, inFlight: g.InFlight, deadLetters: g.DeadLetters,
				oldestMicros: g.PositionAppendMicros,
			})
		}
	}
	for id, series := range previous { // Another update may have seen a stream that is newer than shards.
		if id.streamID > newestStreamID && !series.stream.Deleted() {
			next[id] = series
		}
	}
	n.latest.Store(&next)
	return samples, nil
}

// refreshNativeGroups samples the native groups. It waits for every event loop, but not for a disk.
func (m *Monitor) refreshNativeGroups() {
	var shards []*shard.Shard
	for stream := range m.config.Catalog.Streams.Each {
		shards = append(shards, stream.Shards()...)
	}
	_, _ = m.nativeGroups.update(shards, queue.SampleGroupsOffCore) // It fails only during shutdown.
}

// emitGroupMetrics emits the latest measurements of all groups. It does not block.
func (m *Monitor) emitGroupMetrics(emit emitFunc) {
	traffic := m.latestTraffic.Load()
	e := groupEmitter{emit: emit, oldestMicros: traffic.oldestMicros, shardLabelsLeft: MaxLabeledGroupShards}
	e.emitTable(m.nativeGroups.table(), false)
	e.emitTable(traffic.kafkaGroups, true)
}

// A groupEmitter emits the series of the groups for one scrape.
type groupEmitter struct {
	emit            emitFunc
	oldestMicros    map[subscriberKey]int64 // see trafficSnapshot
	shardLabelsLeft int
}

// emitTable emits the groups in a fixed order, so that the same groups have the label "shard" in each scrape.
func (e *groupEmitter) emitTable(table groupTable, isKafka bool) {
	for _, id := range slices.SortedFunc(maps.Keys(table), func(a, b groupID) int {
		return cmp.Or(cmp.Compare(a.streamID, b.streamID), cmp.Compare(a.name, b.name))
	}) {
		e.emitGroup(id.name, table[id], isKafka)
	}
}

func (e *groupEmitter) emitGroup(name string, series *groupSeries, isKafka bool) {
	config := &series.stream.Config
	labels := streamLabels(config.Tenant, config.Namespace, config.Name)
	subscription, isNamed := strings.CutPrefix(name, record.SubscriptionPrefix)
	prefix := "felix_group_"
	if isNamed {
		prefix = "felix_named_subscription_"
		labels += fmt.Sprintf(",subscription=%q", subscription)
	} else {
		labels += fmt.Sprintf(",group=%q", name)
	}
	emit := func(metric, labels string, value float64) { e.emit(prefix+metric+"{"+labels+"}", value) }
	emit("completed_total", labels, float64(series.outcomes.Completed))
	emit("failed_total", labels, float64(series.outcomes.Failed))

	for _, g := range e.selectGauges(name, series) {
		labels := labels
		if g.shard != nil {
			labels += fmt.Sprintf(`,shard="%d"`, g.shard.Index())
		}
		if g.depth == 0 || g.oldestMicros != 0 { // 0 would mean that all records are settled
			emit("oldest_timestamp_seconds", labels, float64(g.oldestMicros)/1e6)
		}
		if isNamed {
			emit("lag_records", labels, float64(g.lag))
			continue
		}
		emit("depth", labels, float64(g.depth))
		emit("lag", labels, float64(g.lag))
		if !isKafka {
			emit("delayed", labels, float64(g.delayed))
			emit("key_blocked", labels, float64(g.keyBlocked))
			emit("in_flight", labels, float64(g.inFlight))
			emit("dead_letters", labels, float64(g.deadLetters))
		}
	}
}

// selectGauges returns the gauges of each shard of a group if they fit into MaxLabeledGroupShards. Otherwise it
// returns their total, in which the shard is nil.
func (e *groupEmitter) selectGauges(name string, series *groupSeries) (selected []groupGauges) {
	fits := !series.isFolded && len(series.shards) <= e.shardLabelsLeft
	for _, g := range series.shards {
		if !g.shard.ServedLocally() { // another broker has become its leader since the sample
			continue
		}
		if g.depth > 0 && g.oldestMicros == 0 {
			g.oldestMicros = e.oldestMicros[subscriberKey{g.shard, name, 0}]
		}
		if fits {
			e.shardLabelsLeft--
			selected = append(selected, g)
			continue
		}
		if selected == nil {
			selected = make([]groupGauges, 1)
		}
		selected[0].add(&g)
	}
	return selected
}
