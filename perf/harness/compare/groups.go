package main

import (
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"strconv"
	"sync/atomic"
	"time"

	"felix/client"
	"felix/perf/harness/internal/scenario"
)

var (
	payloadBytes = flag.Int("payload", 100, "groups: size of a payload in bytes, at least 8")
	keyCount     = flag.Int("keys", 10_000, "groups: number of keys")
	workerCount  = flag.Int("workers", 256, "groups: number of concurrent handlers")
	jobDuration  = flag.Duration("job", 10*time.Millisecond, "groups/workers: duration of a job")
	jobCount     = flag.Int("jobs", 300_000, "groups: number of records in each measurement of a rate")
	waitingCount = flag.Int("waiting", 100_000, "groups/stuck-key: number of records that wait for the stuck key")
	delayedCount = flag.Int("delayed", 5_000_000, "groups/delayed: number of records that stay delayed")
	dueCount     = flag.Int("due", 5000, "groups/delayed: number of records that become due")
	duePeriod    = flag.Duration("due-period", 5*time.Second, "groups/delayed: period in which they become due")
	leadTime     = flag.Duration("lead", 40*time.Second,
		"groups/delayed/disk: time for publishing and for a restart, before the first record is due")
)

// groupScenarios measure key-ordered groups, delayed records and message IDs on a standalone broker, in streams
// with one shard. Memory is the broker's Go heap after a garbage collection. The time of a delivery is the moment
// at which the handler of Group.Run is called. A record that arrives early or out of order fails the scenario.
func groupScenarios() (all []scenario.Scenario) {
	add := func(name, summary string, measure func(run)) {
		s := define("groups/"+name, summary, 5, 0, func(r run) {
			if min(*keyCount, *jobCount, *waitingCount, *delayedCount, *dueCount) < 1 || *payloadBytes < numberBytes {
				r.Fatalf("every count must be at least 1, and -payload must be at least %d", numberBytes)
			}
			measure(r)
		})
		s.Timeout = 3 * time.Minute
		all = append(all, s)
	}
	add("workers", "rate of a key-ordered group whose jobs take time", measureWorkers)
	add("ordering", "key-ordered against unordered, with no work per job", measureOrdering)
	add("stuck-key", "rate of the other keys and memory while one key is stuck", measureStuckKey)
	add("delayed/memory", "memory of delayed records, and latency of recent records", measureDelayed)
	add("delayed/disk", "lateness of due records that must be read from the disk", measureDelayedOnDisk)
	add("ids", "publishing with message IDs against plain publishing", measureIDs)
	add("regression", "plain publishing and a plain queue against -old", measureRegression)
	return all
}

// compareRates reports whether the median rate of candidate reaches minRatio of that of baseline.
func (r run) compareRates(subject string, minRatio float64, candidate, baseline func() float64) {
	rates := scenario.Interleave(r.runs, candidate, baseline)
	r.Logf("%s: all rounds: %.0f", subject, rates)
	got, base := scenario.Median(rates[0]), scenario.Median(rates[1])
	r.ReportTarget(subject, against(ackedRate.format(got), ackedRate.format(base), got/base),
		fmt.Sprintf("at least %v×", minRatio), got >= minRatio*base)
}

const (
	stuckKey = "stuck"
	// maxBytesPerWaitingRecord is the memory that counts as bounded. A record that waits for its key
	// must cost far less than a record in flight with its payload.
	maxBytesPerWaitingRecord = 128
)

// keyOfJob returns a pseudorandom key below -keys, so that some records follow their predecessor closely.
func keyOfJob(number int64) int {
	return int(rand.NewPCG(uint64(number), 1).Uint64() % uint64(*keyCount))
}

// publishJobs publishes -jobs records with the keys of keyOfJob.
func (n *node) publishJobs(stream string) {
	n.publish(stream, *jobCount, func(i int) client.SendOption { return client.Key(strconv.Itoa(keyOfJob(int64(i)))) })
}

// newOrderedStream creates a stream with a key-ordered group.
func (n *node) newOrderedStream() string {
	stream := n.newStream()
	n.Must(n.group(stream).Configure(n.Context(), client.GroupSettings{Ordering: client.OrderByKey}))
	return stream
}

// consumeJobs consumes -jobs records with the given duration each, and returns the jobs per second. If
// isOrdered is set, the records must stem from publishJobs, and their order is checked.
func (n *node) consumeJobs(stream string, work time.Duration, isOrdered bool) float64 {
	var handled, misplaced atomic.Int64
	nextByKey := make([]atomic.Int64, *keyCount) // the lowest number that may follow
	finished := make(chan time.Time, 1)
	start := time.Now()
	stop := n.startWorkers(stream, func(m client.Claim) error {
		if work > 0 {
			<-time.After(work)
		}
		if number := numberOf(m); nextByKey[keyOfJob(number)].Swap(number+1) > number {
			misplaced.Add(1)
		}
		if handled.Add(1) == int64(*jobCount) {
			finished <- time.Now()
		}
		return nil
	})
	end := receive(n.run, finished)
	stop()
	if isOrdered && misplaced.Load() > 0 {
		n.Errorf("%d records of %s were repeated or out of order", misplaced.Load(), stream)
	}
	return float64(*jobCount) / end.Sub(start).Seconds()
}

// orderedRate returns the jobs per second of a key-ordered group on a new stream.
func (n *node) orderedRate(work time.Duration) float64 {
	stream := n.newOrderedStream()
	n.publishJobs(stream)
	return n.consumeJobs(stream, work, true)
}

func measureWorkers(r run) {
	rate := r.startNode(r.newFelixd()).orderedRate(*jobDuration)
	ideal := float64(*workerCount) / jobDuration.Seconds()
	r.ReportTarget(fmt.Sprintf("%d keys, %d workers, %v per job", *keyCount, *workerCount, *jobDuration),
		fmt.Sprintf("%.0f/s of %.0f/s (%.0f %%)", rate, ideal, 100*rate/ideal), "at least 80 %", rate >= 0.8*ideal)
}

func measureOrdering(r run) {
	n := r.startNode(r.newFelixd())
	r.compareRates("key-ordered against unordered", 0.5, func() float64 { return n.orderedRate(0) }, func() float64 {
		stream := n.newStream()
		n.publishJobs(stream)
		return n.consumeJobs(stream, 0, false)
	})
}

// newStuckStream returns a stream in which -waiting records wait for a record whose retry is an hour away,
// and the memory that the group needs for them.
func (n *node) newStuckStream() (stream string, groupBytes float64) {
	stream = n.newOrderedStream()
	n.publish(stream, 1+*waitingCount, func(int) client.SendOption { return client.Key(stuckKey) })
	before := n.heapBytes()
	stop := n.startWorkers(stream, func(client.Claim) error {
		return client.RedeliverAfter(time.Hour, errors.New("the key is stuck on purpose"))
	})
	n.awaitGroup(stream, func(g client.GroupInfo) bool { return g.Delayed == 1 && g.KeyBlocked == uint64(*waitingCount) })
	stop()
	return stream, n.heapBytes() - before
}

func measureStuckKey(r run) {
	n := r.startNode(r.newFelixd())
	stream, bytes := n.newStuckStream()
	perRecord := bytes / float64(*waitingCount)
	r.ReportTarget(fmt.Sprintf("memory of %d waiting records", *waitingCount),
		fmt.Sprintf("%.1f MB, %.0f bytes each", bytes/1e6, perRecord),
		fmt.Sprintf("at most %d bytes each", maxBytesPerWaitingRecord), perRecord <= maxBytesPerWaitingRecord)
	r.compareRates("other keys, with against without a stuck key", 0.5, func() float64 {
		n.publishJobs(stream)
		return n.consumeJobs(stream, 0, true)
	}, func() float64 { return n.orderedRate(0) })
}

func (n *node) plainPublishRate() float64 { return n.publish(n.newStream(), *jobCount, nil) }

func measureIDs(r run) {
	n := r.startNode(r.newFelixd())
	withID := func(i int) client.SendOption { return client.ID(strconv.Itoa(i)) }
	r.compareRates("publishing with IDs against plain", 0.7,
		func() float64 { return n.publish(n.newStream(), *jobCount, withID) }, n.plainPublishRate)
}

func (n *node) plainQueueRate() float64 {
	stream := n.newStream()
	n.publish(stream, *jobCount, nil)
	return n.consumeJobs(stream, 0, false)
}

func measureRegression(r run) {
	old, current := r.startNode(r.oldFelixd()), r.startNode(r.newFelixd())
	r.compareRates("plain publishing against the old broker", minRateRatio,
		current.plainPublishRate, old.plainPublishRate)
	r.compareRates("plain queue against the old broker", minRateRatio, current.plainQueueRate, old.plainQueueRate)
}
