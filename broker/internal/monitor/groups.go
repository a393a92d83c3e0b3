package monitor

import (
	"cmp"
	"context"
	"slices"
	"time"

	"felix/broker/health"
	"felix/broker/internal/catalog/datadir"
	"felix/broker/internal/flx"
	"felix/broker/internal/queue"
	"felix/broker/internal/shard"
)

// This file measures the members, the waiting times and the recent losses of consumer groups.

// localGroupMembers returns the members that are connected to this broker, sorted by stream and group.
func localGroupMembers(config *Config) (lists []health.GroupMembers) {
	idsByGroup := config.FLX.GroupMembers()
	if config.Kafka != nil {
		config.Kafka.EachShareConsumer(func(streamID uint64, group string, memberID uint32) {
			key := flx.GroupKey{StreamID: streamID, Group: group}
			if i, isListed := slices.BinarySearch(idsByGroup[key], memberID); !isListed {
				idsByGroup[key] = slices.Insert(idsByGroup[key], i, memberID)
			}
		})
	}
	if len(idsByGroup) == 0 {
		return nil
	}
	streams := map[uint64]*shard.Stream{}
	for stream := range config.Catalog.Streams.Each {
		streams[stream.ID] = stream
	}
	for key, ids := range idsByGroup {
		if stream := streams[key.StreamID]; stream != nil { // the stream may have been deleted
			name := datadir.StreamName(stream)
			lists = append(lists, health.GroupMembers{StreamName: name, Group: health.Sanitize(key.Group), IDs: ids})
		}
	}
	slices.SortFunc(lists, func(a, b health.GroupMembers) int {
		return cmp.Or(cmp.Compare(a.Stream, b.Stream), cmp.Compare(a.Group, b.Group))
	})
	return lists
}

// localMembersOf is like localGroupMembers for a single stream.
func (m *Monitor) localMembersOf(stream health.StreamName) []health.GroupMembers {
	return slices.DeleteFunc(localGroupMembers(m.config), func(g health.GroupMembers) bool {
		return g.StreamName != stream
	})
}

// GroupMembers returns the current number of members of each group of a stream, on all brokers that respond
// within peerQueryTimeout. It implements admin.Health.
func (m *Monitor) GroupMembers(ctx context.Context, stream health.StreamName) map[health.GroupName]int {
	lists := m.localMembersOf(stream)
	ctx, cancel := context.WithTimeout(ctx, peerQueryTimeout)
	defer cancel()
	// The error is ignored, because a broker that does not respond serves no members either.
	_ = queryPeers(ctx, m.config.Node, membersMethod, stream, func(_ string, remote []health.GroupMembers) {
		lists = append(lists, remote...)
	})
	return health.CountMembers(lists)
}

// mayHaveDelayedRecords reports whether the append times of a subscriber's unsent records may precede the
// times at which it can receive them.
func (s *subscriberSample) mayHaveDelayedRecords() bool {
	_, isNamed := s.SubscriptionName() // a named subscription or Kafka group receives a delayed record at once
	return s.IsGroup && !isNamed && !s.IsKafkaGroup() && s.shard.sample.HasDelays
}

// examineNextPage reads the delivery times of further records that a group has not reached. A group does so
// itself only while a consumer polls, so the delayed records of a group without members would look like lag.
func (s *subscriberSample) examineNextPage() {
	ready, next := queue.ReadyMicrosOffCore(s.shard.Shard, s.examinedTo, s.sampledTail)
	if ready != 0 {
		s.firstUnsentAppendMicros = min(cmp.Or(s.firstUnsentAppendMicros, ready), ready)
	}
	s.examinedTo = next
}

// hasOnlyDelayedRecords reports whether records have been examined, and none of them is due.
func (s *trafficSampler) hasOnlyDelayedRecords(sample *subscriberSample) bool {
	return sample.mayHaveDelayedRecords() && sample.firstUnsentAppendMicros > s.config.Now().UnixMicro()
}

// A readyWait measures how long the ready records below a group's NextOffset have waited for a consumer. Their
// append times cannot be used, because the records may have waited for a delivery time, a retry or their key.
type readyWait struct {
	sinceMicros int64  // in Unix microseconds; 0 if no such record is ready
	delivered   uint64 // deliveredRecords at the previous sample
}

// add records a sample of the group, and reports whether a delayed record is due. Unless the delivery time
// gives the exact wait, the wait restarts whenever the group has received a record.
func (w *readyWait) add(nowMicros int64, g *queue.Sample) (hasDueRecord bool) {
	hasDueRecord = g.DueMicros != 0 && g.DueMicros <= nowMicros
	switch {
	case hasDueRecord && g.Config.Ordering == 0: // no key can have held the record back
		w.sinceMicros = g.DueMicros
	case !hasDueRecord && g.Admitted+g.AwaitingRedelivery == 0:
		w.sinceMicros = 0
	case w.sinceMicros == 0 || deliveredRecords(g) != w.delivered:
		w.sinceMicros = nowMicros
	}
	w.delivered = deliveredRecords(g)
	return hasDueRecord
}

// deliveredRecords returns the number of offsets that g has passed and that are neither waiting nor lost.
func deliveredRecords(g *queue.Sample) uint64 {
	return uint64(g.Tail) - min(g.Lag()+g.RemovedOffsets+g.Delayed+g.LostRecords, uint64(g.Tail))
}

// A lossHistory follows the counter of the records that a group has lost in a shard.
type lossHistory struct {
	sampled       bool
	totalRecords  uint64        // the counter at the previous sample
	recentRecords uint64        // lost since the last health.LossReportPeriod without a loss
	lastLossAt    time.Duration // time of the last sample in which the counter grew
}

// add records a sample of the counter and returns the number of recently lost records. Losses before the
// first sample are not recent.
func (h *lossHistory) add(now time.Duration, totalRecords uint64) uint64 {
	if now-h.lastLossAt > health.LossReportPeriod {
		h.recentRecords = 0
	}
	if h.sampled && totalRecords > h.totalRecords {
		h.recentRecords += totalRecords - h.totalRecords
		h.lastLossAt = now
	}
	h.sampled = true
	h.totalRecords = totalRecords
	return h.recentRecords
}
