package main

import (
	"fmt"
	"syscall"
	"time"
)

// This file contains the scenarios that read whole shards: replay and recovery.

func runSparseReplay(r *run) {
	n := r.startNode()
	n.measureSparseReplay(n.buildMixedLog(scaled(1e9), nil))
}

func (n *node) measureSparseReplay(log *mixedLog) {
	for _, c := range []struct {
		share  string
		stream *stream
	}{{"1 %", log.hundredth}, {"0.1 %", log.thousandth}} {
		n.restartCold()
		before := n.usage()
		start := time.Now()
		n.verify(c.stream)
		used := n.usage().since(before)
		delivered := payloadBytes(c.stream)
		n.requireCold(used, delivered)
		n.report(fmt.Sprintf("Cold replay of a shard that is %s of its lane: bytes per byte delivered", c.share),
			fmt.Sprintf("%.2f read, %.2f from disk (%s in %.2f s)", ratio(used.readBytes, delivered),
				ratio(used.diskReadBytes, delivered), formatBytes(delivered), time.Since(start).Seconds()),
			"at most 3", used.coldBytes() <= 3*delivered)
	}
}

func runFullReplay(r *run) {
	n := r.startNode()
	n.measureFullReplay(n.buildMixedLog(scaled(1e9), nil))
}

// fullReplayTimeLimit keeps the large scenario short on a slow disk. A replay that reaches the
// limit is judged by the bytes that it has delivered, and its row says so.
const fullReplayTimeLimit = 150 * time.Second

func (n *node) measureFullReplay(log *mixedLog) {
	n.restartCold()
	before := n.usage()
	start := time.Now()
	delivered := n.replay(fullReplayTimeLimit, log.all()...)
	used := n.usage().since(before)
	n.requireCold(used, delivered)
	total := payloadBytes(log.all()...)
	measured := fmt.Sprintf("%s in %.1f s and %.1f CPU s", used.formatReads(), time.Since(start).Seconds(), used.cpu.Seconds())
	if delivered < total {
		measured += "; stopped at the time limit after " + formatBytes(delivered)
	}
	limit := delivered * 3 / 2
	n.report(fmt.Sprintf("Replay of all 48 shards of a %s lane", formatBytes(total)), measured,
		"at most "+formatBytes(limit)+" read", used.readBytes <= limit)
}

func runRestart(r *run) { r.startNode().measureRestart(int(scaled(10_000))) }

// measureRestart writes 3 kB to each of the given number of new shards, kills the broker, and
// measures the next process until every one of these shards has accepted another publish. Recovery
// that the broker postpones is therefore included. It returns the new streams.
func (n *node) measureRestart(shards int) []*stream {
	const (
		shardsPerStream = 1000
		recordBytes     = 1000
		maxCPU          = 3 * time.Second
	)
	var streams []*stream
	for first := 0; first < shards; first += shardsPerStream {
		streams = append(streams, n.createStream(fmt.Sprint("wide-", first), min(shards-first, shardsPerStream), recordBytes))
	}
	writeToEachShard := func(records int) {
		w := n.newWriter()
		for range records {
			for _, s := range streams {
				for range s.ends {
					w.write(s)
				}
			}
		}
		w.flush()
	}
	writeToEachShard(3)
	subject := fmt.Sprintf("Restart after kill -9, %d recently written shards with %s",
		shards, formatBytes(payloadBytes(streams...)))

	n.Stop(syscall.SIGKILL)
	n.EvictPageCache()
	start := time.Now()
	n.start()
	readyAfter := time.Since(start)
	writeToEachShard(1)
	n.awaitIdle()
	used := n.usage()
	for _, s := range streams {
		n.verify(s) // one at a time, because a connection has a limit of 4,096 subscriptions
	}
	maxReadBytes := int64(shards) * 100_000
	n.report(subject,
		fmt.Sprintf("%s, %.2f CPU s; ready after %.1f s", used.formatReads(), used.cpu.Seconds(), readyAfter.Seconds()),
		fmt.Sprintf("at most %s read and %.0f CPU s", formatBytes(maxReadBytes), maxCPU.Seconds()),
		used.readBytes <= maxReadBytes && used.cpu <= maxCPU)
	return streams
}
