package load

import (
	"context"
	"slices"
	"time"

	"felix/affinity/platform"
)

// A sample is a snapshot of the generator's and the broker's counters. Times are on the run's
// clock.
type sample struct {
	brokerNanos int64 // when the broker's counters arrived; clientNanos if it has none
	clientNanos int64 // when the generator's counters were read, before querying the broker
	acked       int64 // records acknowledged, or sent without requesting an ack
	failed      int64
	delivered   int64
	broker      Counters // nil if the broker did not respond
	clientCPU   time.Duration
}

// fetchCounters requests the broker's counters and updates r.lastCounters, r.countersErr and
// r.peakRSSBytes. It returns nil if the request fails.
func (r *run) fetchCounters(ctx context.Context) Counters {
	ctx, cancel := context.WithTimeout(ctx, countersTimeout)
	defer cancel()
	counters, err := r.target.Counters(ctx)
	r.countersErr = err
	if err != nil {
		return nil
	}
	r.lastCounters = counters
	r.peakRSSBytes = max(r.peakRSSBytes, counters[RSSBytes])
	return counters
}

// sample appends a new sample to r.samples and calls Config.Progress.
func (r *run) sample(ctx context.Context) {
	s := sample{clientCPU: platform.ProcessCPUTime()}
	for _, p := range r.publishers {
		p.mu.Lock()
		s.acked += p.tally.acked + p.tally.sent
		s.failed += p.tally.rejected + p.tally.unknown
		p.mu.Unlock()
	}
	for _, reader := range r.readers {
		s.delivered += reader.delivered.Load()
	}
	s.clientNanos = r.now()
	s.brokerNanos = s.clientNanos
	s.broker = r.fetchCounters(context.WithoutCancel(ctx))
	if len(s.broker) > 0 {
		s.brokerNanos = r.now()
	}
	r.acks.collect()
	r.deliveries.collect()
	if r.config.Progress != nil {
		r.config.Progress(r.progressFromSample(s))
	}
	if s.clientNanos < r.begin {
		// Keep only the latest warm-up sample, for the next progress rate.
		r.samples = r.samples[:0]
	}
	r.samples = append(r.samples, s)
}

// A Progress is a periodic status update of a running benchmark.
type Progress struct {
	Run, TotalRuns int           // Run starts at 1; the discarded first run is 0
	Measuring      bool          // the warm-up is over
	Elapsed        time.Duration // time spent in the current phase (warm-up or measurement)
	Total          time.Duration // length of the current phase
	// records per second since the last update; from broker metrics if available
	AckedRate     float64
	DeliveredRate float64 // records received per second, summed over all subscribers
	// end-to-end latency, or ack latency without subscribers; 0 if there is no data
	P99               time.Duration
	Failed            int64 // records so far that were rejected or have an unknown outcome
	BrokerUnreachable bool  // the last request for the broker's counters failed
}

// progressFromSample computes a status update from s and the previous sample.
func (r *run) progressFromSample(s sample) Progress {
	p := Progress{
		Run: r.number, TotalRuns: r.config.Runs,
		Measuring: s.clientNanos >= r.begin,
		Elapsed:   time.Duration(s.clientNanos-r.begin) + r.config.Warmup,
		Total:     r.config.Warmup,
		P99:       max(r.acks.p99(), r.deliveries.p99()), Failed: s.failed, BrokerUnreachable: s.broker == nil,
	}
	if p.Measuring {
		p.Elapsed, p.Total = p.Elapsed-p.Total, time.Duration(r.end-r.begin)
	}
	if len(r.samples) > 0 {
		before := r.samples[len(r.samples)-1]
		p.AckedRate = float64(s.acked-before.acked) / seconds(s.clientNanos-before.clientNanos)
		if n, ok := s.broker.since(before.broker, AppendedRecords); ok {
			p.AckedRate = n / seconds(s.brokerNanos-before.brokerNanos)
		}
		p.DeliveredRate = float64(s.delivered-before.delivered) / seconds(s.clientNanos-before.clientNanos)
	}
	return p
}

func seconds(nanos int64) float64 { return float64(nanos) / 1e9 }

// report validates the finished run and builds its RunReport.
func (r *run) report(f runTotals) RunReport {
	first := slices.IndexFunc(r.samples, func(s sample) bool { return s.clientNanos >= r.begin })
	measured := r.samples[max(first, 0):]
	if first < 0 {
		measured = nil
	}
	var result RunReport
	if len(measured) > 1 {
		from, to := measured[0], measured[len(measured)-1]
		f.madeProgress = to.acked > from.acked || to.delivered > from.delivered
		result.Seconds = seconds(to.clientNanos - from.clientNanos)
		r.fillRates(&result, measured)
		r.fillUsage(&result.Metrics, from, to)
	}
	f.validate(&result)
	result.Ack, result.AckUncorrected = r.acks.distributions()
	result.E2E, result.E2EUncorrected = r.deliveries.distributions()
	_, result.Finish = r.finishes.distributions()
	return result
}

// fillRates sets the throughput fields of result from the samples of the measured period.
func (r *run) fillRates(result *RunReport, measured []sample) {
	counted := func(s sample) int64 { return s.clientNanos }
	rate, ok := medianRate(measured, func(s sample) int64 { return s.brokerNanos }, func(s sample) (float64, bool) {
		n, ok := s.broker[AppendedRecords]
		return n, ok
	})
	result.CountedAt = "broker"
	if !ok {
		result.CountedAt = "generator"
		rate, _ = medianRate(measured, counted, func(s sample) (float64, bool) { return float64(s.acked), true })
	}
	result.AckedPerSec = rate
	if len(r.readers) > 0 {
		rate, _ = medianRate(measured, counted, func(s sample) (float64, bool) { return float64(s.delivered), true })
		result.DeliveredPerSec = &rate
	}
	result.PayloadMBPerSec = rate * float64(r.config.Size) / 1e6
}

// medianRate returns the median per-second increase of a counter between consecutive samples,
// ignoring the first and last tenth of the period. ok is false if a sample lacks the counter or the
// counter decreased.
func medianRate(samples []sample, at func(sample) int64, value func(sample) (float64, bool)) (rate float64, ok bool) {
	first, last := at(samples[0]), at(samples[len(samples)-1])
	// A sampler that was starved of CPU takes two samples almost at once. Such an interval is too
	// short to give a meaningful rate.
	minInterval := (last - first) / int64(len(samples)) / 4
	// The margin is reduced by 1% to tolerate samples that were taken slightly late.
	margin := (last - first) / 10 * 99 / 100
	var all, inner []float64
	before := samples[0]
	for _, s := range samples[1:] {
		from, to := at(before), at(s)
		if to-from <= minInterval {
			continue
		}
		then, known := value(before)
		now, ok := value(s)
		if !known || !ok || now < then {
			return 0, false
		}
		rate := (now - then) / seconds(to-from)
		all = append(all, rate)
		if from >= first+margin && to <= last-margin {
			inner = append(inner, rate)
		}
		before = s
	}
	if len(inner) == 0 {
		inner = all
	}
	return median(inner), len(inner) > 0
}

// fillUsage sets the resource usage fields of g, for both the generator and the broker, from the
// difference between two samples.
func (r *run) fillUsage(g *Metrics, from, to sample) {
	took, acked := seconds(to.clientNanos-from.clientNanos), float64(to.acked-from.acked)
	if r.config.Backlog > 0 {
		acked = float64(to.delivered - from.delivered)
	}
	perMillion := func(cpu float64) *float64 {
		if acked == 0 {
			return nil
		}
		return new(cpu / acked * 1e6)
	}
	// ratio returns the increase of one counter divided by the increase of another, or nil if
	// either is unknown or the divisor is zero.
	ratio := func(name, of Counter) *float64 {
		n, ok := to.broker.since(from.broker, name)
		d, known := to.broker.since(from.broker, of)
		if !ok || !known || d == 0 {
			return nil
		}
		return new(n / d)
	}
	client := (to.clientCPU - from.clientCPU).Seconds()
	g.ClientCPUCores, g.ClientCPUSecPerMillion = new(client/took), perMillion(client)
	if cpu, ok := to.broker.since(from.broker, CPUSeconds); ok {
		g.BrokerCPUCores, g.BrokerCPUSecPerMillion = new(cpu/seconds(to.brokerNanos-from.brokerNanos)), perMillion(cpu)
	}
	if syncs, ok := to.broker.since(from.broker, Syncs); ok {
		g.SyncsPerSec = new(syncs / seconds(to.brokerNanos-from.brokerNanos))
	}
	if drops, ok := r.lastCounters.since(from.broker, KernelDrops); ok {
		g.KernelDrops = new(drops)
	}
	if r.peakRSSBytes > 0 {
		g.BrokerRSSMB = new(r.peakRSSBytes / 1e6)
	}
	if n := r.lastCounters[SocketBytes]; n > 0 {
		g.SocketMB = new(n / 1e6)
	}
	g.RecordsPerSync = ratio(AppendedRecords, Syncs)
	g.ZeroedGroupShare = ratio(ZeroedGroups, Groups)
	g.PacketBytes = ratio(PacketBytes, Packets)
}
