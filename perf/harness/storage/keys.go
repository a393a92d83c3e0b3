package main

import (
	"fmt"
	"syscall"
	"time"

	"felix/broker/api"
	"felix/client"
)

// This file measures compaction by key. No scenario forces a pass.

const (
	tableKeys       = 100_000
	tableValueBytes = 256
	// settleDuration exceeds the time for which a lane keeps a spare segment.
	settleDuration = 35 * time.Second
	// minPassBytes is the size of uncompacted records below which the broker delays a pass.
	minPassBytes  = 4 * miB
	passTimeLimit = 10 * time.Minute
)

func runKeyUpdates(r *run) {
	n := r.startNode()
	keys, updates := scaled(tableKeys), scaled(10e6)
	s := n.createKeyedStream(keys, tableValueBytes, client.StreamOptions{Compact: true})
	s.publish(updates - keys)
	n.Logf("after the last write: %s stored, %s on disk",
		formatBytes(n.contents(s.stream).Bytes), formatBytes(n.diskBytes()))
	n.Sleep(min(time.Duration(scaled(int64(settleDuration))), settleDuration))

	live := s.bytesOf(keys)
	limit, reserve := live*5/2, reserveSegments*n.segmentBytes
	var stored, onDisk int64
	n.Poll(time.Second, reclaimTimeLimit-settleDuration, func() bool {
		stored = n.contents(s.stream).Bytes
		onDisk = n.diskBytes()
		return stored <= limit && onDisk <= limit+reserve
	})
	describe := func(bytes int64) string {
		return fmt.Sprintf("%s, %.2f times the live data", formatBytes(bytes), ratio(bytes, live))
	}
	metrics := n.Metrics()
	subject := fmt.Sprintf("%d updates of %d keys", updates, keys)
	r.report(subject+": stored bytes of the stream", describe(stored), "at most 2.5 times", stored <= limit)
	r.report(subject+": data directory",
		fmt.Sprintf("%s (%s reclaimable, %s reserved)", describe(onDisk),
			formatBytes(metrics["felix_storage_reclaimable_bytes"]), formatBytes(metrics["felix_storage_reserved_bytes"])),
		"at most 2.5 times plus six segments", onDisk <= limit+reserve)
	s.verify()
}

// runDistinctKeys enables compaction only after the writes, so that all keys are uncompacted at once.
func runDistinctKeys(r *run) {
	keys, memoryBytes := scaled(20e6), max(scaled(64*miB), miB)
	n := r.startNode("--cleaner-memory-bytes", fmt.Sprint(memoryBytes))
	s := n.createKeyedStream(keys, payloadHeaderBytes, client.StreamOptions{})
	s.publish(keys / 100)
	n.Logf("published %d records in %d batches", s.ends[0], n.Metrics()["felix_storage_batches_total"])
	n.Stop(syscall.SIGTERM) // The peak memory must not be that of the publishes.
	n.start()
	memoryBefore, before := n.peakResidentBytes(), n.usage()
	n.cli("stream", "set", s.name, "--compact", "--max-compaction-lag", "1s", "--yes")
	took, isComplete := n.Poll(250*time.Millisecond, passTimeLimit, func() bool {
		return n.contents(s.stream).UncompactedBytes == 0
	})
	used, records := n.usage().since(before), n.storedRecords(s.stream)
	r.report(fmt.Sprintf("%d distinct keys with %d MiB", keys, memoryBytes/miB),
		fmt.Sprintf("%d records left after %.1f s (%.1f CPU seconds, %s read); peak RSS %s, %s before",
			records, took.Seconds(), used.cpu.Seconds(), formatBytes(used.readBytes),
			formatBytes(n.peakResidentBytes()), formatBytes(memoryBefore)),
		"completes", isComplete && records == keys)
	s.verify()
}

func (n *node) peakResidentBytes() int64 { return n.processField("status", "VmHWM") * kiB }

// runKeyWrites shares the table's lane with a small stream that is kept, so that segments must be rewritten.
func runKeyWrites(r *run) {
	const warmUpSteps, measuredSteps, stepsPerTable = 40, 160, 10
	n := r.startNode(r.memberArgs("a")...)
	keys := scaled(tableKeys)
	s := n.createKeyedStream(keys, tableValueBytes, client.StreamOptions{Compact: true})
	kept := n.createStream("kept", 1, tableValueBytes)
	replicas := []*node{n, n.addMember("b"), n.addMember("c")}
	n.awaitCluster("the cluster is stable", func(report *api.ClusterReport) bool { return report.Stable })
	n.cli("cluster", "pause")
	stepRecords := max(keys/stepsPerTable, 1)
	s.publishSteadily(warmUpSteps, stepRecords, kept)
	before := countWrites(replicas)
	s.publishSteadily(measuredSteps, stepRecords, kept)
	published := s.bytesOf(measuredSteps * stepRecords)
	for i, after := range countWrites(replicas) {
		byKey, segments := after.byKey-before[i].byKey, after.segments-before[i].segments
		r.report(fmt.Sprintf("Compaction of %s of updates, replica %d", formatBytes(published), i+1),
			fmt.Sprintf("%.2f bytes per byte published (%.2f by key, %.2f for segments); all disk writes %.2f",
				ratio(byKey+segments, published), ratio(byKey, published), ratio(segments, published),
				ratio(after.device-before[i].device, published)),
			"at most 2", byKey > 0 && byKey+segments <= 2*published)
	}
	s.verify()
	n.verify(kept)
}

// publishSteadily waits after each step until no pass is due, because a publisher that outruns compaction would
// need fewer passes. It adds a record to kept for every hundred updates.
func (s *keyedStream) publishSteadily(steps int, stepRecords int64, kept *stream) {
	n := s.node
	w := n.newWriter()
	for range steps {
		s.publish(stepRecords)
		for range max(stepRecords/100, 1) {
			w.write(kept)
		}
		w.flush()
		last := n.contents(s.stream)
		if last.UncompactedBytes < max(last.Bytes/2, minPassBytes) {
			continue
		}
		_, hasPassed := n.Poll(activityInterval, passTimeLimit, func() bool {
			return n.contents(s.stream).LastCompaction.After(last.LastCompaction)
		})
		if !hasPassed {
			n.Fatalf("stream %s had no pass in %v", s.name, passTimeLimit)
		}
	}
}

// writtenBytes holds the totals of one replica.
type writtenBytes struct{ byKey, segments, device int64 }

func countWrites(replicas []*node) []writtenBytes {
	all := make([]writtenBytes, len(replicas))
	for i, n := range replicas {
		n.awaitIdle()
		metrics := n.Metrics()
		all[i].segments = metrics["felix_storage_compaction_written_bytes_total"]
		all[i].device = n.usage().diskWrittenBytes
		for j := range all { // Every replica stores the output of a leader's pass.
			all[j].byKey += metrics["felix_cleaner_written_bytes_total"]
		}
	}
	return all
}

// runKeyLatency alternates between idle periods and passes. One record and the maximum lag start each pass, so
// the table's own publishes do not affect the result.
func runKeyLatency(r *run) {
	const rounds = 6
	n := r.startNode()
	keys := scaled(4 * tableKeys)
	s := n.createKeyedStream(keys, tableValueBytes, client.StreamOptions{Compact: true, MaxCompactionLag: time.Second})
	probe := n.startProbe()
	s.watchPasses(0)
	var idle, active []period
	for range rounds {
		n.awaitIdle()
		_, quiet := s.watchPasses(baselineDuration)
		idle = append(idle, quiet...)
		s.publish(1)
		busy, _ := s.watchPasses(0)
		active = append(active, busy...)
	}
	n.Must(probe.finish())
	work := fmt.Sprintf("%d passes over %s", rounds, formatBytes(s.bytesOf(keys)))
	r.reportDisturbance(work, probe.latencies(idle...), probe.latencies(active...))
	s.verify()
	n.verify(probe.stream)
}

// watchPasses waits for at least the given time, until the stream is compacted and the broker has stopped reading.
// It divides that time into the periods with and without reads; see activityInterval.
func (s *keyedStream) watchPasses(minimum time.Duration) (busy, quiet []period) {
	n := s.node
	start := time.Now()
	busy, quiet, isDone := n.watchActivity(passTimeLimit, func(hasRead bool) (isBusy, isDone bool) {
		return hasRead, !hasRead && n.contents(s.stream).UncompactedBytes == 0 && time.Since(start) >= minimum
	})
	if !isDone {
		n.Fatalf("stream %s is not compacted after %v", s.name, passTimeLimit)
	}
	return busy, quiet
}
