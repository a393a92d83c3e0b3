package main

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"sync"
	"syscall"
	"time"

	"felix/client"
	"felix/perf/harness/internal/scenario"
)

const (
	// defragRounds is the number of defragmentations whose latencies are pooled. One defragmentation of
	// 100 MB is too short for a 99th percentile.
	defragRounds = 3
	// defragSegmentBytes is small, so that most of the 100 MB is in sealed segments.
	defragSegmentBytes = 16 * miB
	survivingShards    = 100
	survivingPercent   = 10
	baselineDuration   = 2 * time.Second
	probeInterval      = time.Millisecond
	// An interval of activityInterval counts as defragmentation if the broker reads minActivityBytes in
	// it, which is far more than the probe's requests, or if it frees a segment. Counting the whole
	// time after the deletion would dilute the percentile with idle periods.
	activityInterval = 50 * time.Millisecond
	minActivityBytes = 64 * kiB
)

// defragTotals holds the sums of all rounds.
type defragTotals struct {
	logBytes       int64 // size of the log at the deletion
	used           usage
	before, during []time.Duration // publish latencies
	rejected       int
	unfinished     int // rounds in which segments were not freed within reclaimTimeLimit
}

func runDefrag(r *run) {
	var totals defragTotals
	for range defragRounds {
		n := r.newNode(r.TempDir(), scaledSegmentBytes(defragSegmentBytes))
		n.start()
		n.measureDefrag(&totals)
		n.Stop(syscall.SIGKILL)
	}
	subject := fmt.Sprintf("Defragmentation of %s with %d surviving shards",
		formatBytes(scaled(100e6)), survivingShards)
	measured := fmt.Sprintf("%.2f times the log read, %.2f from disk",
		ratio(totals.used.readBytes, totals.logBytes), ratio(totals.used.diskReadBytes, totals.logBytes))
	if totals.unfinished > 0 {
		measured += fmt.Sprintf("; %d of %d rounds did not finish in a minute", totals.unfinished, defragRounds)
	}
	r.report(subject+": bytes read", measured, "each segment read at most once",
		totals.used.readBytes <= totals.logBytes && totals.unfinished == 0)
	r.report(subject+": rejected publishes to another stream", fmt.Sprint(totals.rejected), "none", totals.rejected == 0)
	r.reportDisturbance(subject, totals.before, totals.during)
}

// reportDisturbance compares the latencies of a probe without and during some background work.
func (r *run) reportDisturbance(work string, without, during []time.Duration) {
	if len(without) == 0 || len(during) == 0 {
		r.Fatalf("%s: %d publishes succeeded without it and %d during it; raise -scale", work, len(without), len(during))
	}
	usual, disturbed := scenario.Percentile(without, 99), scenario.Percentile(during, 99)
	r.reportLatency(work+": latency of another stream",
		fmt.Sprintf("p99 %v without and %v during (%d publishes, slowest %v)", usual.Round(time.Microsecond),
			disturbed.Round(time.Microsecond), len(during), slices.Max(during).Round(time.Microsecond)),
		"p99 at most doubled", disturbed <= 2*usual)
}

// measureDefrag runs one round and adds its results to totals.
func (n *node) measureDefrag(totals *defragTotals) {
	doomed := n.createStream("doomed", 1, defaultRecordBytes)
	survivors := n.createStream("survivors", survivingShards, defaultRecordBytes)
	w := n.newWriter()
	for i := range scaled(100e6) / defaultRecordBytes {
		if inShare(i, survivingPercent) {
			w.write(survivors)
		} else {
			w.write(doomed)
		}
	}
	w.flush()
	// The two newest files are the active segment and its successor.
	sealed := n.segmentFiles()
	if len(sealed) <= 2 {
		n.Fatalf("the log has no sealed segment; raise -scale")
	}
	sealed = sealed[:len(sealed)-2]
	n.EvictPageCache()

	probe := n.startProbe()
	n.Sleep(baselineDuration / 4) // warm-up
	baseline := period{start: time.Now()}
	n.Sleep(baselineDuration)
	baseline.end = time.Now()

	totals.logBytes += n.Metrics()["felix_storage_log_bytes_total"]
	before := n.usage()
	active, finished := n.deleteAndWatch(doomed, sealed)
	used := n.usage().since(before)
	totals.used.readBytes += used.readBytes
	totals.used.diskReadBytes += used.diskReadBytes
	if !finished {
		totals.unfinished++
	}

	_ = probe.finish() // The rejections have their own row.
	totals.before = append(totals.before, probe.latencies(baseline)...)
	totals.during = append(totals.during, probe.latencies(active...)...)
	totals.rejected += len(probe.errs)
	n.restartCold()
	n.verify(survivors)
	if totals.rejected == 0 { // a rejection shifts the offsets of later records
		n.verify(probe.stream)
	}
}

// deleteAndWatch deletes a stream and waits until the given segment files are gone. It returns the
// periods in which the broker was defragmenting, and whether it finished within reclaimTimeLimit.
func (n *node) deleteAndWatch(s *stream, segments []string) (active []period, finished bool) {
	deletion := period{start: time.Now()}
	n.Must(n.client.DeleteStream(n.Context(), s.name))
	deletion.end = time.Now()
	active, _, finished = n.watchActivity(reclaimTimeLimit, func(hasRead bool) (isBusy, isDone bool) {
		existing := n.segmentFiles()
		count := len(segments)
		segments = slices.DeleteFunc(segments, func(path string) bool { return !slices.Contains(existing, path) })
		return hasRead || len(segments) < count, len(segments) == 0
	})
	return append(active, deletion), finished
}

// watchActivity calls judge after each activityInterval, until that reports the end or the limit has passed. It divides
// the time into the periods in which the broker was busy and quiet.
func (n *node) watchActivity(
	limit time.Duration, judge func(hasRead bool) (isBusy, isDone bool),
) (busy, quiet []period, isDone bool) {
	lastTime, lastUsage := time.Now(), n.usage()
	_, isDone = n.Poll(activityInterval, limit, func() bool {
		now, current := time.Now(), n.usage()
		isBusy, isDone := judge(current.since(lastUsage).readBytes >= minActivityBytes)
		if isBusy {
			busy = append(busy, period{lastTime, now})
		} else {
			quiet = append(quiet, period{lastTime, now})
		}
		lastTime, lastUsage = now, current
		return isDone
	})
	return busy, quiet, isDone
}

// segmentFiles returns the paths of the lane's segments, oldest first.
func (n *node) segmentFiles() []string {
	paths, err := filepath.Glob(filepath.Join(n.Config.DataDir, "lanes", "lane-0", "*.seg"))
	n.Must(err)
	return paths
}

type period struct{ start, end time.Time }

func (p period) overlaps(other period) bool {
	return p.start.Before(other.end) && other.start.Before(p.end)
}

// A probe publishes small records at a fixed rate to a stream that syncs before each ack. It does
// not wait for acks, so a stall is counted once for each publish that it delays, and it does not
// retry, so every rejection is visible.
type probe struct {
	stream  *stream
	stop    context.CancelFunc
	pending sync.WaitGroup // the publishing goroutine and the publishes in flight

	mu      sync.Mutex
	samples []period // from each successful call until its response; guarded by mu
	errs    []error  // guarded by mu
}

func (n *node) startProbe() *probe {
	p := &probe{stream: newStream("probe", 1, 100)}
	c := n.Dial(client.Tuning{Attempts: 1})
	n.Must(c.CreateStream(n.Context(), p.stream.name, client.StreamOptions{}))
	publisher, err := c.Publisher(p.stream.name, client.AtMostOnce())
	n.Must(err)
	running, stop := context.WithCancel(n.Context())
	p.stop = stop
	p.pending.Go(func() {
		ticker := time.NewTicker(probeInterval)
		defer ticker.Stop()
		for running.Err() == nil {
			<-ticker.C
			p.publish(n.Context(), publisher)
		}
	})
	return p
}

func (p *probe) publish(ctx context.Context, publisher *client.Publisher) {
	payload := p.stream.appendPayload(nil, 0, p.stream.ends[0])
	p.stream.ends[0]++
	p.pending.Add(1)
	start := time.Now()
	publisher.PublishAsync(ctx, payload, func(_ client.Ack, err error) {
		defer p.pending.Done()
		p.mu.Lock()
		defer p.mu.Unlock()
		if err != nil {
			p.errs = append(p.errs, err)
			return
		}
		p.samples = append(p.samples, period{start, time.Now()})
	})
}

// finish stops publishing, waits for all responses and returns their errors.
func (p *probe) finish() error {
	p.stop()
	p.pending.Wait()
	return errors.Join(p.errs...)
}

// latencies returns the durations of a finished probe's publishes that overlap any of the periods.
func (p *probe) latencies(periods ...period) (durations []time.Duration) {
	for _, sample := range p.samples {
		if slices.ContainsFunc(periods, sample.overlaps) {
			durations = append(durations, sample.end.Sub(sample.start))
		}
	}
	return durations
}
