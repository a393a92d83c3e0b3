package main

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"strconv"
	"sync/atomic"
	"time"

	"felix/client"
)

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
	n.publish(stream, *jobCount, func(i int) client.PublishOption { return client.Key(strconv.Itoa(keyOfJob(int64(i)))) })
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
	rate := r.startNode(r.Executable("felixd")).orderedRate(*jobDuration)
	ideal := float64(*workerCount) / jobDuration.Seconds()
	r.ReportTarget(fmt.Sprintf("%d keys, %d workers, %v per job", *keyCount, *workerCount, *jobDuration),
		fmt.Sprintf("%.0f/s of %.0f/s (%.0f %%)", rate, ideal, 100*rate/ideal), "at least 80 %", rate >= 0.8*ideal)
}

func measureOrdering(r run) {
	n := r.startNode(r.Executable("felixd"))
	r.compare("key-ordered against unordered", 0.5, func() float64 { return n.orderedRate(0) }, func() float64 {
		stream := n.newStream()
		n.publishJobs(stream)
		return n.consumeJobs(stream, 0, false)
	})
}

// newStuckStream returns a stream in which -waiting records wait for a record whose retry is an hour away,
// and the memory that the group needs for them.
func (n *node) newStuckStream() (stream string, groupBytes float64) {
	stream = n.newOrderedStream()
	n.publish(stream, 1+*waitingCount, func(int) client.PublishOption { return client.Key(stuckKey) })
	before := n.heapBytes()
	stop := n.startWorkers(stream, func(client.Claim) error {
		return client.RedeliverAfter(time.Hour, errors.New("the key is stuck on purpose"))
	})
	n.awaitGroup(stream, func(g client.GroupInfo) bool { return g.Delayed == 1 && g.KeyBlocked == uint64(*waitingCount) })
	stop()
	return stream, n.heapBytes() - before
}

func measureStuckKey(r run) {
	n := r.startNode(r.Executable("felixd"))
	stream, bytes := n.newStuckStream()
	perRecord := bytes / float64(*waitingCount)
	r.ReportTarget(fmt.Sprintf("memory of %d waiting records", *waitingCount),
		fmt.Sprintf("%.1f MB, %.0f bytes each", bytes/1e6, perRecord),
		fmt.Sprintf("at most %d bytes each", maxBytesPerWaitingRecord), perRecord <= maxBytesPerWaitingRecord)
	r.compare("other keys, with against without a stuck key", 0.5, func() float64 {
		n.publishJobs(stream)
		return n.consumeJobs(stream, 0, true)
	}, func() float64 { return n.orderedRate(0) })
}

func (n *node) plainPublishRate() float64 { return n.publish(n.newStream(), *jobCount, nil) }

func measureIDs(r run) {
	n := r.startNode(r.Executable("felixd"))
	withID := func(i int) client.PublishOption { return client.ID(strconv.Itoa(i)) }
	r.compare("publishing with IDs against plain", 0.7,
		func() float64 { return n.publish(n.newStream(), *jobCount, withID) }, n.plainPublishRate)
}

func (n *node) plainQueueRate() float64 {
	stream := n.newStream()
	n.publish(stream, *jobCount, nil)
	return n.consumeJobs(stream, 0, false)
}

func measureRegression(r run) {
	old, current := r.startNode(oldFelixd(r.Run)), r.startNode(r.Executable("felixd"))
	r.compare("plain publishing against the old broker", 0.95, current.plainPublishRate, old.plainPublishRate)
	r.compare("plain queue against the old broker", 0.95, current.plainQueueRate, old.plainQueueRate)
}
