package broker

import (
	"bufio"
	"cmp"
	"context"
	"fmt"
	"io"
	"math"
	"strconv"
	"strings"
	"time"

	"github.com/VictoriaMetrics/metrics"

	"felix/broker/health"
	"felix/broker/inner/flx"
	"felix/broker/inner/shard"
)

// Stats is a snapshot of what a broker counts, for programs that embed one. The fields are read one by one, not at one moment.
// WriteMetrics has more.
type Stats struct {
	flx.Stats // connections, streams and publishes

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

// WriteMetrics writes the broker's metrics and those of the process as Prometheus text. Names that other brokers of
// this protocol have too mean the same there.
func (b *Broker) WriteMetrics(w io.Writer) {
	samples, out := b.samples(), bufio.NewWriterSize(w, 64<<10)
	defer out.Flush() // a scraper that is gone is nobody's error
	for _, section := range allMetrics {
		for _, f := range section.families {
			for i, s := range samples.take(f) {
				if i == 0 {
					fmt.Fprintf(out, "# HELP %s %s\n# TYPE %[1]s %[3]s\n", f.name, f.help, f.kind)
				}
				line := append(append(out.AvailableBuffer(), s.series...), ' ')
				out.Write(append(strconv.AppendFloat(line, s.value, 'f', -1, 64), '\n'))
			}
		}
	}
}

// A sample is one line of the metrics.
type sample struct {
	series string // the name with its labels
	value  float64
}

// A sampleSet has the samples of one scrape by their names without labels.
type sampleSet map[string][]sample

// take removes the samples of a family, and returns them.
func (set sampleSet) take(f family) (list []sample) {
	names := []string{f.name}
	if f.kind == histogram || f.kind == summary {
		names = append(names, f.name+"_bucket", f.name+"_sum", f.name+"_count")
	}
	for _, name := range names {
		list = append(list, set[name]...)
		delete(set, name)
	}
	return list
}

// An emitter takes the value of a series. Values of the same series add up.
type emitter = func(series string, value float64)

// samples collects what every part of the broker counts.
func (b *Broker) samples() sampleSet {
	set, places := sampleSet{}, map[string]int{}
	emit := func(series string, value float64) {
		name, _, _ := strings.Cut(series, "{")
		if place, known := places[series]; known {
			set[name][place].value += value
		} else {
			places[series], set[name] = len(set[name]), append(set[name], sample{series, value})
		}
	}

	b.libraryMetrics(emit)
	b.healthMetrics(emit)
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
		host.CacheCounters().Metrics(emit)
	}
	for _, loop := range b.group.Loops() {
		s := loop.StatsOffCore()
		s.Metrics(labelled(emit, "core", uint64(s.ID)))
	}
	for _, lane := range b.store.stats() {
		emit := labelled(emit, "lane", lane.ID)
		lane.Metrics(emit)
		emit("felix_storage_lost_total", float64(lane.Lost))
		emit("felix_storage_unsynced_bytes", float64(lane.Unsynced))
		emit("felix_storage_recovery_duration_seconds", lane.Recovery.Seconds())
		emit("felix_storage_recovery_truncated_bytes", float64(lane.CutBytes))
	}
	return set
}

// labelled returns an emit that puts one more label before those of each name.
func labelled(emit emitter, label string, id uint64) emitter {
	return func(name string, value float64) {
		name, others, more := strings.Cut(name, "{")
		if more {
			others = "," + others
		} else {
			others = "}"
		}
		emit(fmt.Sprintf(`%s{%s="%d"%s`, name, label, id, others), value)
	}
}

// ownMetrics are what no part of the broker knows.
func (b *Broker) ownMetrics(emit emitter) {
	ready := 0.0
	if state(b.state.Load()) == serving {
		ready = 1
	}
	emit("felix_ready_state", ready)
	open := 0.0
	if b.open.Load() {
		open = 1
	}
	emit("felix_auth_disabled", open)
	waiting, lost := b.catalog.AuditBacklog()
	emit("felix_audit_pending", float64(waiting))
	emit("felix_audit_lost_total", float64(lost))
	emit("felix_certificate_expires_timestamp_seconds", float64(b.files.cert.Load().pair.Leaf.NotAfter.Unix()))
	emit(fmt.Sprintf("felix_build_info{version=%q}", Version()), 1)
	if millis := b.drainMillis.Load(); millis > 0 {
		emit("felix_drain_duration_ms", float64(millis))
	}
	emit("felix_memory_budget_bytes", float64(b.memoryBudget))
	ctx, cancel := context.WithTimeout(context.Background(), lagTimeout)
	defer cancel()
	if records, err := b.server.MaxLag(ctx); err == nil {
		emit("felix_sub_lag_records_max", float64(records))
	}
	collectInTime(b.scraping, func(emit emitter) { b.contentMetrics(shard.LocalOnly(ctx), emit) }, emit)
}

// collectInTime emits what collect does, unless that takes twice lagTimeout. It reads the log, and a disk that hangs
// must not keep the scrape from saying so. The semaphore turn bounds the goroutines that are left waiting.
func collectInTime(turn chan struct{}, collect func(emitter), emit emitter) {
	late, done := time.After(2*lagTimeout), make(chan struct{})
	select {
	case turn <- struct{}{}:
	case <-late:
		return
	}
	var found []sample
	go func() {
		collect(func(series string, value float64) { found = append(found, sample{series, value}) })
		<-turn
		close(done)
	}()
	select {
	case <-done:
		for _, s := range found {
			emit(s.series, s.value)
		}
	case <-late:
	}
}

// healthMetrics are the problems, and what the monitor has measured last.
func (b *Broker) healthMetrics(emit emitter) {
	problem := func(code health.Code, severity health.Severity, n float64) {
		emit(fmt.Sprintf("felix_problem{code=%q,severity=%q}", code, severity), n)
	}
	for _, kind := range health.Kinds {
		problem(kind.Code, health.ActNow, 0)
		problem(kind.Code, health.Soon, 0)
	}
	for _, p := range b.monitor.newest().Problems {
		problem(p.Code, p.Severity, 1)
	}
	r := b.monitor.report()
	if disk := &r.Broker.Disk; disk.Bytes > 0 { // it has been measured
		emit("felix_disk_size_bytes", float64(disk.Bytes))
		emit("felix_disk_free_bytes", float64(disk.FreeBytes))
		fullIn := cmp.Or(float64(disk.FullIn), math.Inf(1))
		if disk.Full {
			fullIn = 0
		}
		emit("felix_disk_full_in_seconds", fullIn)
	}
	for core, load := range r.Broker.CoreLoads {
		labelled(emit, "core", uint64(core))("felix_core_load_ratio", load)
	}
	trafficMetrics(r.Streams, emit)
}

// libraryMetrics are the histograms and the figures of the process, which the library gives out as text only.
func (b *Broker) libraryMetrics(emit emitter) {
	var text strings.Builder
	b.metrics.WritePrometheus(&text)
	metrics.WriteProcessMetrics(&text)
	metrics.WriteFDMetrics(&text)
	for line := range strings.SplitSeq(text.String(), "\n") {
		if space := strings.LastIndexByte(line, ' '); space > 0 {
			if value, err := strconv.ParseFloat(line[space+1:], 64); err == nil {
				emit(line[:space], value)
			}
		}
	}
}

// lagTimeout bounds how long a scrape waits for the loops.
const lagTimeout = time.Second

// SubscriptionStates counts the open subscriptions by state: joining, live, catching_up, blocked, blocked_by_peer, ended.
func (b *Broker) SubscriptionStates() map[string]int64 { return b.server.SubscriptionStates() }
