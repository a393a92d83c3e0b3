package main

import (
	"bytes"
	"errors"
	"fmt"
	"time"

	"golang.org/x/sys/unix"

	"felix/client"
)

// This file contains the scenarios in which a broker must give disk space back.

const (
	// reserveSegments is the fixed reserve: the active segment, the next segment, a spare, the RESERVE
	// file, a segment that retention is still emptying, and a segment of dead data that does not start
	// a defragmentation yet.
	reserveSegments = 6
	// reclaimTimeLimit is how long a broker may take to give space back.
	reclaimTimeLimit = time.Minute
)

// A spaceSample is the disk usage of a broker at one time.
type spaceSample struct{ diskBytes, liveBytes, reserveBytes int64 }

func (n *node) sampleSpace(liveBytes int64) spaceSample {
	return spaceSample{n.diskBytes(), liveBytes, reserveSegments * n.segmentBytes}
}

// excessBytes returns the amount by which the disk usage exceeds its target, if it is positive.
func (s spaceSample) excessBytes() int64 { return s.diskBytes - s.liveBytes*3/2 - s.reserveBytes }

func (s spaceSample) String() string {
	return fmt.Sprintf("%s for %s of live data", formatBytes(s.diskBytes), formatBytes(s.liveBytes))
}

func (s spaceSample) target() string {
	return fmt.Sprintf("at most 1.5 times the live data plus %s (%s)",
		formatBytes(s.reserveBytes), formatBytes(s.diskBytes-s.excessBytes()))
}

// awaitReclaim waits until the disk usage meets its target or reclaimTimeLimit has passed, and
// returns the last sample and the time that it waited.
func (n *node) awaitReclaim(liveBytes int64) (spaceSample, time.Duration) {
	var sample spaceSample
	elapsed, _ := n.Poll(250*time.Millisecond, reclaimTimeLimit, func() bool {
		sample = n.sampleSpace(liveBytes)
		return sample.excessBytes() <= 0
	})
	n.Logf("after the wait: %s", n.describeSpace())
	return sample, elapsed
}

// describeSpace returns the broker's own account of its disk usage, which helps to explain a miss.
func (n *node) describeSpace() string {
	metrics := n.Metrics()
	return fmt.Sprintf("the broker reports %s live, %s reclaimable and %s reserved",
		formatBytes(metrics["felix_storage_live_bytes"]), formatBytes(metrics["felix_storage_reclaimable_bytes"]),
		formatBytes(metrics["felix_storage_reserved_bytes"]))
}

func (n *node) reportReclaim(subject string, sample spaceSample, elapsed time.Duration) {
	n.report(subject, fmt.Sprintf("%v after %.0f s", sample, elapsed.Seconds()),
		sample.target()+" within a minute", sample.excessBytes() <= 0)
}

func runDelete(r *run) {
	n := r.startNode()
	n.measureDelete(n.buildMixedLog(scaled(giB), nil))
}

// measureDelete deletes the bulk stream. The log's other streams and the given streams stay.
func (n *node) measureDelete(log *mixedLog, others ...*stream) {
	subject := fmt.Sprintf("Disk used after deleting a stream that is 86 %% of a %s lane",
		formatBytes(payloadBytes(log.all()...)))
	n.Must(n.client.DeleteStream(n.Context(), log.bulk.name))
	liveBytes := payloadBytes(log.kept()...) + payloadBytes(others...)
	sample, elapsed := n.awaitReclaim(liveBytes)
	// The target can be met before defragmentation has finished, so also show where the usage ends up.
	n.Sleep(reclaimTimeLimit - elapsed)
	n.Logf("a minute after the deletion: %v; %s", n.sampleSpace(liveBytes), n.describeSpace())
	n.Stop(unix.SIGTERM) // empties the replay rings
	n.start()
	n.verify(log.kept()...)
	n.reportReclaim(subject, sample, elapsed)
}

// runRetention publishes at a steady rate for 30 s, of which 86 % expires after two seconds.
func runRetention(r *run) {
	const (
		steps        = 300
		stepDuration = 100 * time.Millisecond
		subject      = "Short retention beside a 14 % stream that is kept"
	)
	n := r.startNode()
	kept := n.createStream("kept", 1, defaultRecordBytes)
	short := n.createStream("short", 1, defaultRecordBytes)
	n.cli("stream", "set", short.name, "--retention", "2s", "--yes")

	before := n.usage()
	w := n.newWriter()
	recordsPerStep := scaled(giB / defaultRecordBytes / steps)
	var worst spaceSample
	var worstDescription string
	start := time.Now()
	for step := range int64(steps) {
		for i := range recordsPerStep {
			if inShare(step*recordsPerStep+i, 14) {
				w.write(kept)
			} else {
				w.write(short)
			}
		}
		w.flush()
		sample := n.sampleSpace(payloadBytes(kept) + n.storedRecords(short)*defaultRecordBytes)
		if step == 0 || sample.excessBytes() > worst.excessBytes() {
			worst = sample
			worstDescription = n.describeSpace()
		}
		n.Sleep(time.Until(start.Add(time.Duration(step+1) * stepDuration)))
	}
	n.verifyLastRecord(short)
	n.Logf("at the worst disk usage: %s", worstDescription)
	published := payloadBytes(kept, short)
	n.report(fmt.Sprintf("%s: worst disk usage at %s/s", subject, formatBytes(published/int64(time.Since(start).Seconds()))),
		worst.String(), worst.target(), worst.excessBytes() <= 0)

	sample, elapsed := n.awaitReclaim(payloadBytes(kept))
	n.awaitIdle() // the defragmentation in progress counts towards the write amplification
	metrics := n.Metrics()
	used := n.usage().since(before)
	n.restartCold()
	n.verify(kept)
	n.reportReclaim(subject+": disk usage after the last publish", sample, elapsed)
	written := metrics["felix_storage_log_bytes_total"] + metrics["felix_storage_compaction_written_bytes_total"]
	n.report(subject+": write amplification",
		fmt.Sprintf("%.2f by the log and defragmentation; %.2f to disk, of which %.2f is pre-zeroing",
			ratio(written, published),
			ratio(used.diskWrittenBytes, published), ratio(metrics["felix_storage_zeroed_bytes_total"], published)),
		"at most 1.5 by the log and defragmentation", written <= published*3/2)
}

// verifyLastRecord checks the newest record of a stream with one shard.
func (n *node) verifyLastRecord(s *stream) {
	last := s.ends[0] - 1
	page, err := n.client.ReadPage(n.Context(), s.name, 0, last, client.ReadOptions{})
	n.Must(err)
	if len(page.Records) != 1 || !bytes.Equal(page.Records[0].Data, s.appendPayload(nil, 0, last)) {
		n.Fatalf("stream %s does not end with the record at offset %d", s.name, last)
	}
}

// runFullDisk fills a file system, deletes the large stream, and publishes half a disk of new data.
// A single accepted publish would not show that the space came back.
func runFullDisk(r *run) {
	const (
		diskBytes = 256 * miB
		// The disk counts as full when the broker has rejected every publish for this long.
		fullAfter = 2 * time.Second
	)
	dir := r.TempDir()
	r.MountTmpfs(dir, diskBytes)
	n := r.newNode(dir, defaultSegmentBytes)
	n.start()
	large := n.createStream("large", 1, defaultRecordBytes)
	small := n.createStream("small", 1, defaultRecordBytes)
	later := n.createStream("later", 1, defaultRecordBytes)
	c := n.Dial(client.Tuning{Attempts: 1})

	for lastAccepted := time.Now(); time.Since(lastAccepted) < fullAfter; {
		largeAccepted := n.tryPublish(c, large, 19)
		smallAccepted := n.tryPublish(c, small, 1)
		if largeAccepted || smallAccepted {
			lastAccepted = time.Now()
		} else {
			n.Sleep(50 * time.Millisecond)
		}
	}
	if n.Metrics()["felix_storage_full"] == 0 {
		n.Fatalf("the broker rejects publishes, but does not report a full disk")
	}
	subject := fmt.Sprintf("A full 256 MiB disk with %s in a small stream; delete the large one (%s)",
		formatBytes(payloadBytes(small)), formatBytes(payloadBytes(large)))

	n.Must(n.client.DeleteStream(n.Context(), large.name))
	deleted := time.Now()
	measured := "no publish accepted"
	elapsed, met := n.Poll(50*time.Millisecond, reclaimTimeLimit, func() bool {
		for payloadBytes(later) < diskBytes/2 && n.tryPublish(c, later, 16) {
			if later.ends[0] == 16 {
				measured = fmt.Sprintf("first publish after %.1f s", time.Since(deleted).Seconds())
			}
		}
		return payloadBytes(later) >= diskBytes/2
	})
	n.Stop(unix.SIGTERM)
	n.start()
	n.verify(small, later)
	n.report(subject, fmt.Sprintf("%s; %s accepted in %.1f s", measured, formatBytes(payloadBytes(later)), elapsed.Seconds()),
		"publishes resume without an operator: 128 MiB within a minute", met)
}

// tryPublish publishes the next records of a stream with one shard as one batch. It returns false
// if the broker rejected the batch for lack of space.
func (n *node) tryPublish(c *client.Client, s *stream, records int) bool {
	var batch [][]byte
	for i := range client.Offset(records) {
		batch = append(batch, s.appendPayload(nil, 0, s.ends[0]+i))
	}
	_, err := c.PublishBatch(n.Context(), s.name, client.Records(batch...), client.AtMostOnce())
	rejected := errors.Is(err, client.ErrOverloaded) || errors.Is(err, client.ErrStorage)
	if rejected && !errors.Is(err, client.ErrOutcomeUnknown) {
		return false
	}
	n.Must(err)
	s.ends[0] += client.Offset(records)
	return true
}
