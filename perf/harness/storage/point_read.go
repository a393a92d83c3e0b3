package main

import (
	"bytes"
	"fmt"
	"iter"
	"slices"
	"time"

	"felix/client"
	"felix/perf/harness/internal/scenario"
)

const (
	pointReads      = 50 // number of cache values, and of jobs
	pointValueBytes = 100
	// maxPointBatchBytes is the size of a batch with one such value, its key and its headers.
	maxPointBatchBytes = 256
	maxPointReadBytes  = maxPointBatchBytes + 16*kiB
	pointCacheName     = "values"
)

// pointData describes the cache values and the jobs that are read one at a time.
type pointData struct {
	values *stream // generates the cache values; offset i is the value of pointKey(i)
	jobs   *stream
}

func pointKey(i client.Offset) string { return fmt.Sprint("key-", i) }

func (n *node) newPointData() *pointData {
	return &pointData{
		values: newStream(pointCacheName, 1, pointValueBytes),
		jobs:   n.createStream("jobs", 1, pointValueBytes),
	}
}

// writeNext stores one more value and one more job, unless there are enough of them.
func (p *pointData) writeNext(w *writer) {
	i := p.values.ends[0]
	if i == pointReads {
		return
	}
	w.write(p.jobs)
	n := w.node
	n.Must(n.client.Cache(pointCacheName).Put(n.Context(), pointKey(i), p.values.appendPayload(nil, 0, i), 0))
	p.values.ends[0]++
}

func runPointReads(r *run) {
	n := r.startNode()
	data := n.newPointData()
	n.buildMixedLog(scaled(500e6), data)
	n.measurePointReads(data)
}

func (n *node) measurePointReads(data *pointData) {
	n.measureCacheReads(data.values)
	n.measureRetries(data.jobs)
}

func (n *node) measureCacheReads(values *stream) {
	n.restartCold()
	cache := n.client.Cache(pointCacheName)
	// The first request waits for the cache to be recovered, and opens a connection.
	_, _, err := cache.Get(n.Context(), "absent")
	n.Must(err)
	n.measureColdReads("Cold read of one 100-byte cache value", func(i client.Offset) {
		value, _, err := cache.Get(n.Context(), pointKey(i))
		n.Must(err)
		if !bytes.Equal(value, values.appendPayload(nil, 0, i)) {
			n.Fatalf("key %s has the wrong value %x", pointKey(i), value)
		}
	})
}

func (n *node) measureRetries(jobs *stream) {
	// The first deliveries load the index pages of all jobs into the broker's memory. A restart
	// would evict them, but the broker would then redeliver all jobs at once.
	n.restartCold()
	group, err := n.client.Group(jobs.name, "workers", client.Prefetch(pointReads))
	n.Must(err)
	defer group.Close()
	next, stop := iter.Pull2(group.Messages(n.Context()))
	defer stop()
	receive := func(offset client.Offset, attempts int) client.Claim {
		claim, err, _ := next()
		n.Must(err)
		if claim.Attempts != attempts || !bytes.Equal(claim.Data, jobs.appendPayload(nil, 0, offset)) {
			n.Fatalf("got attempt %d of job %d with payload %x, want attempt %d of job %d",
				claim.Attempts, claim.Offset, claim.Data, attempts, offset)
		}
		return claim
	}
	var claims []client.Claim
	for i := range client.Offset(pointReads) {
		claims = append(claims, receive(i, 1))
	}
	n.measureColdReads("Cold read of one retried 100-byte job", func(i client.Offset) {
		n.Must(group.Nack(n.Context(), claims[i], time.Millisecond))
		receive(i, 2)
	})
}

// measureColdReads calls read for each item, with an empty page cache each time. The row is judged
// by the 90th percentile, because the broker also reads files in /proc once a second, which is
// attributed to whichever read is in progress.
func (n *node) measureColdReads(subject string, read func(i client.Offset)) {
	var readBytes, diskReadBytes []int64
	for i := range client.Offset(pointReads) {
		n.EvictPageCache()
		before := n.usage()
		read(i)
		used := n.usage().since(before)
		n.requireCold(used, pointValueBytes)
		readBytes = append(readBytes, used.readBytes)
		diskReadBytes = append(diskReadBytes, used.diskReadBytes)
	}
	p90 := usage{readBytes: scenario.Percentile(readBytes, 90), diskReadBytes: scenario.Percentile(diskReadBytes, 90)}
	worst := usage{readBytes: slices.Max(readBytes), diskReadBytes: slices.Max(diskReadBytes)}
	n.report(subject, fmt.Sprintf("p90 of %d: %s; worst: %s", pointReads, p90.formatReads(), worst.formatReads()),
		fmt.Sprintf("at most its batch plus 16 KiB (%s)", formatBytes(maxPointReadBytes)),
		p90.coldBytes() <= maxPointReadBytes)
}
