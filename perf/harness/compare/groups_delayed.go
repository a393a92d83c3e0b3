package main

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"felix/client"
	"felix/perf/harness/internal/scenario"
)

const (
	maxBytesPerDelayedRecord = 64
	maxLateness              = 100 * time.Millisecond
	// backlogBatchRecords is the number of records in the backlog that share a publish and a delivery time.
	backlogBatchRecords = 50
	// probeCount is the number of jobs whose latency is measured, one at a time.
	probeCount = 200
)

// publishDelayed publishes backlog records that are due in an hour or two. It spreads due further records
// evenly among them. These become due in random order during -due-period, starting at firstDue, and carry
// their delivery time in Unix microseconds.
func (n *node) publishDelayed(stream string, backlog, due int, firstDue time.Time) {
	ctx := n.Context()
	p, err := n.client.Publisher(stream)
	n.Must(err)
	payload := make([]byte, *payloadBytes)
	batch := slices.Repeat([][]byte{make([]byte, *payloadBytes)}, backlogBatchRecords)
	parts := max(due, 1)
	for part, position := range rand.Perm(parts) {
		for left := backlog*(part+1)/parts - backlog*part/parts; left > 0; left -= len(batch) {
			p.PublishBatchAsync(ctx, client.Records(batch[:min(left, len(batch))]...), nil, client.Delay(time.Hour+rand.N(time.Hour)))
		}
		if due > 0 {
			at := firstDue.Add(*duePeriod * time.Duration(position) / time.Duration(due))
			setNumber(payload, at.UnixMicro())
			p.PublishAsync(ctx, payload, nil, client.DeliverAt(at))
		}
	}
	n.Must(p.Flush(ctx))
	n.Must(p.Close(ctx))
}

// startTimedWorkers starts workers that report how long after the time in its payload each record arrives.
func (n *node) startTimedWorkers(stream string) (lateness <-chan time.Duration, stop func()) {
	results := make(chan time.Duration, *dueCount+probeCount)
	return results, n.startWorkers(stream, func(m client.Claim) error {
		late := time.Since(time.UnixMicro(numberOf(m)))
		if late < 0 || numberOf(m) == 0 {
			n.Errorf("offset %d of %s was delivered early", m.Offset, stream)
		}
		select {
		case results <- late:
		case <-n.Context().Done():
		}
		return nil
	})
}

// percentiles sorts durations, and returns their 99th percentile and a summary.
func percentiles(durations []time.Duration) (p99 time.Duration, summary string) {
	at := func(percent int) time.Duration {
		return scenario.Percentile(durations, percent).Round(10 * time.Microsecond)
	}
	return at(99), fmt.Sprintf("p50 %v, p99 %v, max %v", at(50), at(99), at(100))
}

// probe returns the percentiles of the time from a publish without a delay to its delivery.
func (n *node) probe(stream string, lateness <-chan time.Duration) (p99 time.Duration, summary string) {
	payload := make([]byte, *payloadBytes)
	var latencies []time.Duration
	for range probeCount {
		setNumber(payload, time.Now().UnixMicro())
		_, err := n.client.Publish(n.Context(), stream, payload)
		n.Must(err)
		latencies = append(latencies, receive(n.run, lateness))
	}
	return percentiles(latencies)
}

// reportLateness waits for the -due records of publishDelayed.
func (r run) reportLateness(subject string, lateness <-chan time.Duration) {
	var all []time.Duration
	for range *dueCount {
		all = append(all, receive(r, lateness))
	}
	p99, summary := percentiles(all)
	r.ReportTarget(subject, summary, fmt.Sprintf("p99 at most %v", maxLateness), p99 <= maxLateness)
}

// awaitScan waits until the group has passed all records of the stream.
func (n *node) awaitScan(stream string) {
	start := time.Now()
	n.awaitGroup(stream, func(g client.GroupInfo) bool { return g.Lag == 0 && g.Delayed >= uint64(*delayedCount) })
	n.Logf("the group has passed the delayed records after %v", time.Since(start).Round(time.Millisecond))
}

func measureDelayed(r run) {
	n := r.startNode(r.newFelixd())
	plain := n.newStream()
	lateness, stop := n.startTimedWorkers(plain)
	plainP99, plainSummary := n.probe(plain, lateness)
	stop()

	stream := n.newStream()
	empty := n.heapBytes()
	n.publishDelayed(stream, *delayedCount, 0, time.Time{})
	published := n.heapBytes()
	lateness, _ = n.startTimedWorkers(stream)
	n.awaitScan(stream)
	scanned := n.heapBytes()
	perRecord := (scanned - published) / float64(*delayedCount)
	r.ReportTarget(fmt.Sprintf("memory of %d delayed records", *delayedCount),
		fmt.Sprintf("%.1f bytes each; %.1f with the stream's buffers", perRecord, (scanned-empty)/float64(*delayedCount)),
		fmt.Sprintf("at most %d bytes each", maxBytesPerDelayedRecord), perRecord <= maxBytesPerDelayedRecord)

	p99, summary := n.probe(stream, lateness)
	r.ReportTarget("latency of a job that is due now", summary+"; without delayed records "+plainSummary,
		"p99 at most doubled, plus 1ms", p99 <= 2*plainP99+time.Millisecond)

	n.publishDelayed(stream, 0, *dueCount, time.Now().Add(time.Second))
	r.reportLateness("lateness of recent records", lateness)
}

func measureDelayedOnDisk(r run) {
	n := r.startNode(r.newFelixd())
	stream := n.newStream()
	firstDue := time.Now().Add(*leadTime)
	_, stop := n.startTimedWorkers(stream)
	n.publishDelayed(stream, *delayedCount, *dueCount, firstDue)
	n.awaitScan(stream)
	stop()
	start := time.Now()
	n.restartCold()
	lateness, _ := n.startTimedWorkers(stream)
	n.awaitScan(stream)
	r.Logf("the restart took %v", time.Since(start).Round(time.Millisecond))
	if missing := time.Since(firstDue); missing > 0 {
		r.Fatalf("records were due %v before the broker was ready; raise -lead", missing.Round(time.Millisecond))
	}
	r.reportLateness("lateness of records on disk, after a restart", lateness)
}
