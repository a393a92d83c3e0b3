package monitor

import (
	"math"

	"felix/broker/health"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/inspect"
)

// addCompaction adds the progress and any stall of a compacted shard that this broker serves to its stream.
func (s *trafficSampler) addCompaction(stream *health.Stream, sh *shard.Shard) {
	progress, entry := inspect.LocalCompaction(sh), &stream.Shards[sh.Index()]
	entry.UncompactedBytes = progress.UncompactedBytes
	entry.LastCompaction = progress.LastPass()
	status := s.config.Cleaner.Status(sh)
	if !status.IsStalled() {
		return
	}
	stall := health.CompactionStall{
		ShardCount: 1, Shard: sh.Index(), Broker: s.config.NodeName, Cause: health.StallSlow,
		DueFor: health.SecondsOf(status.DueFor), IsOverdue: status.IsOverdue,
	}
	if status.IsPaused() {
		stall.Cause = health.StallPaused
	} else if status.Err != nil {
		stall.Cause = health.StallFailing
		stall.Error = health.Sanitize(status.Err.Error())
	}
	stream.CompactionStall.Add(stall)
}

// A sizeHistory holds the earlier sizes of a stream.
type sizeHistory struct {
	trend
	peakBytes, ceilingBytes int64
	pending                 trend // of the records of a tiered stream that await their upload
}

// compactionHeadroom records the size of a compacted stream, and returns its expected further growth in bytes.
// Such a stream grows until each pass, so its rate says little while it stays near or below its earlier peak. Above
// that, it is gaining keys or is not being compacted, and no limit is known.
func (h *sizeHistory) compactionHeadroom(bytes int64) float64 {
	h.peakBytes = max(h.peakBytes, bytes)
	h.ceilingBytes = max(h.ceilingBytes, h.peakBytes+(h.peakBytes-bytes)/4)
	if bytes < h.ceilingBytes {
		return float64(h.ceilingBytes - bytes)
	}
	return math.Inf(1)
}
