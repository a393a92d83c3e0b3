package monitor

import (
	"slices"
	"strings"
	"time"

	"felix/broker/health"
	"felix/broker/internal/queue"
	"felix/broker/internal/shard"
)

// minPinDuration is how long a record must stay unsettled before it counts as pinning the later records. Ordinary
// jobs and retries take less time.
const minPinDuration = 15 * time.Minute

// findRetentionPin returns the largest obstacle to the retention by settled groups in a shard, or the zero value.
// It must run before the sample is added to the histories. A group that merely lags is left to the rule for lag.
func (s *trafficSampler) findRetentionPin(sh *shard.Shard, sample *queue.TrafficSample) (largest health.RetentionPin) {
	names, contents := sh.Stream().Settings().Retention.SettledGroups, sample.Contents
	if names == "" || contents.RecordCount == 0 || !sample.HasGroupState() {
		return largest
	}
	for name := range strings.SplitSeq(names, ",") {
		pin := health.RetentionPin{Group: health.Sanitize(name), Shard: sh.Index()}
		i := slices.IndexFunc(sample.Groups, func(g queue.Sample) bool { return g.Name == name })
		if i < 0 {
			pin.Bytes = contents.Bytes
			pin.GroupMissing = true
			return pin
		}
		g := &sample.Groups[i]
		unsettled := g.InFlight + g.AwaitingRedelivery + g.Delayed + g.KeyBlocked + g.Admitted
		finished := int64(sh.Log().RecordsBetween(max(g.Position, contents.Start), g.NextOffset)) - int64(unsettled)
		fraction := min(float64(finished)/float64(contents.RecordCount), 1)
		pin.Bytes = int64(fraction * float64(contents.Bytes))
		pin.Offset = uint64(g.Position)
		pin.Delayed = g.Delayed
		if fraction >= 0.5 && pin.Bytes > largest.Bytes && s.isPositionStuck(sh, g) {
			largest = pin
		}
	}
	return largest
}

// isPositionStuck reports whether the position of g has not moved for minPinDuration, or whether a delayed record
// will hold it for that long.
func (s *trafficSampler) isPositionStuck(sh *shard.Shard, g *queue.Sample) bool {
	if g.DueMicros > s.config.Now().Add(minPinDuration).UnixMicro() {
		return true
	}
	h := s.subscriberHistories[subscriberKey{sh, g.Name, 0}]
	return h != nil && h.position == g.Position && s.sampleTime-h.positionSince > minPinDuration
}

// recordPosition adds a sample of the group's position to its history.
func (h *subscriberHistory) recordPosition(now time.Duration, g *queue.Sample) {
	if h.positionSince == 0 || h.position != g.Position || !g.HasUnsettled() {
		h.position = g.Position
		h.positionSince = now
	}
}
