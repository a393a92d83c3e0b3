package monitor

import (
	"cmp"
	"context"
	"math"
	"slices"
	"time"

	"felix/broker/health"
	"felix/broker/inner/datadir"
	"felix/broker/inner/service"
	"felix/broker/inner/shard"
	"felix/wal/record"
)

const (
	// maxSampledPerInterval is how many shards and subscribers are sampled per health.Interval. A
	// broker that has more samples them less often, but at least every maxSampleInterval.
	maxSampledPerInterval = 5000
	maxSampleInterval     = 3 * health.Interval

	// timestampReadBudget limits the time that a sample spends reading record timestamps from disk.
	timestampReadBudget = 50 * time.Millisecond

	// maxLargestStreams is how many of the largest streams a snapshot lists.
	maxLargestStreams = 3
)

// A trafficSnapshot is a sample of a broker's streams and subscribers. It is immutable once it is
// published.
type trafficSnapshot struct {
	streams       []health.Stream
	subscribers   []health.Subscriber
	total         health.Traffic
	ackLatencies  shard.LatencyHistogram
	growing       []health.StreamUsage // durable streams that will take more disk space
	largest       []health.StreamUsage // in descending order of size
	catalogLimits []health.Limit
}

// A trafficSampler produces trafficSnapshots. It keeps the earlier samples that rates need.
type trafficSampler struct {
	src         *Sources
	now         time.Duration     // time of the current sample
	storedBytes map[uint64]*trend // of non-empty durable streams, by stream ID
	histories   map[subscriberKey]*subscriberHistory
}

// A subscriberKey identifies a consumer group or a subscription on a shard.
type subscriberKey struct {
	shard          *shard.Shard
	group          string // empty for a subscription
	subscriptionID uint64 // 0 for a group
}

// A subscriberHistory holds the recent samples of a subscription or a consumer group on a shard.
type subscriberHistory struct {
	lastSeen   time.Duration
	delivered  trend // records
	tail       trend // the shard's next offset
	lost       trend // records
	lagSeconds trend

	firstUnsent       record.Offset
	firstUnsentMicros int64         // append time of that record, or 0 if unknown
	timestampReadAt   time.Duration // when that time was last read from the log

	// The remaining fields apply only to consumer groups.
	deadLetterCounts []uint64      // at each sample of the last minute
	oldestDelivery   uint64        // identifies the delivery of the oldest claim
	claimSeenAt      time.Duration // when that claim was first sampled
	leaseDuration    time.Duration // estimated length of its lease
}

// A subscriberSample is the current sample of a subscriber, together with its history.
type subscriberSample struct {
	health.Subscriber
	*subscriberHistory
	shard *sampledShard
}

// A sampledShard is a shard with its current sample and its stream's entry in the snapshot.
type sampledShard struct {
	*shard.Shard
	sample *shard.TrafficSample
	stream *health.Stream
}

// A subscriberProgress is the position of a subscription or a consumer group in a shard.
type subscriberProgress struct {
	delivered, lost   uint64 // records since the subscriber was created
	firstUnsent, tail record.Offset
	firstUnsentMicros int64 // 0 if unknown
}

// trafficLoop takes a new snapshot for each request if one is due, and then closes the request's
// channel.
func (m *Monitor) trafficLoop(requests <-chan chan struct{}) {
	s := newTrafficSampler(m.src)
	for done := range requests {
		items := time.Duration(m.src.Catalog.Counts().Shards + len(s.histories))
		interval := min(items*health.Interval/maxSampledPerInterval, maxSampleInterval)
		if m.src.Elapsed()-s.now > interval-health.Interval/2 {
			if snapshot, err := s.sample(); err == nil { // it fails only during shutdown
				m.traffic.Store(snapshot)
			}
		}
		close(done)
	}
}

func newTrafficSampler(src *Sources) *trafficSampler {
	return &trafficSampler{src: src, histories: map[subscriberKey]*subscriberHistory{}}
}

// sample measures all streams and subscribers. It waits for every event loop.
func (s *trafficSampler) sample() (*trafficSnapshot, error) {
	var streams []*shard.Stream
	var shards []*shard.Shard
	for stream := range s.src.Catalog.EachStream {
		streams = append(streams, stream)
		shards = append(shards, stream.Shards...)
	}
	t := &trafficSnapshot{
		streams:       make([]health.Stream, len(streams)),
		catalogLimits: s.src.Catalog.Limits(),
	}
	remaining, err := shard.SampleTrafficOffCore(shards, &t.ackLatencies)
	if err != nil {
		return nil, err
	}
	now := s.src.Elapsed()
	intervalSeconds := (now - s.now).Seconds()
	s.now = now

	subscribed := map[*shard.Shard]*sampledShard{}
	prevStoredBytes := s.storedBytes
	s.storedBytes = map[uint64]*trend{}
	for i, stream := range streams {
		samples := remaining[:len(stream.Shards)]
		remaining = remaining[len(samples):]
		t.streams[i] = s.describeStream(stream, samples, intervalSeconds)
		s.addDiskUsage(t, stream, samples, prevStoredBytes[stream.ID])
		for j, shard := range stream.Shards {
			if samples[j].HasSubscribers || samples[j].Groups != nil {
				subscribed[shard] = &sampledShard{shard, &samples[j], &t.streams[i]}
			}
		}
	}
	t.subscribers, err = s.sampleSubscribers(subscribed)
	if err != nil {
		return nil, err
	}
	for i := range t.streams {
		t.total.Add(t.streams[i].Traffic)
	}
	slices.SortFunc(t.streams, health.ByTraffic)
	s.addOldestAges(t.largest)
	return t, nil
}

// describeStream converts the samples of a stream's shards, which cover intervalSeconds, to rates.
func (s *trafficSampler) describeStream(
	stream *shard.Stream, samples []shard.TrafficSample, intervalSeconds float64,
) health.Stream {
	result := health.Stream{
		StreamName:     datadir.StreamName(stream),
		Durable:        stream.Config.Durable,
		Shards:         make([]health.Shard, len(samples)),
		Retention:      health.SecondsOf(samples[0].Retention.MaxAge),
		RetentionBytes: samples[0].Retention.MaxBytes,
	}
	for i, sample := range samples {
		shard, entry := stream.Shards[i], &result.Shards[i]
		entry.InRecordsPerSec = float64(sample.Records) / intervalSeconds
		entry.InBytesPerSec = float64(sample.Bytes) / intervalSeconds
		entry.AckP99 = health.SecondsOf(sample.AckP99)
		if shard.ServedLocally() {
			entry.Broker = s.src.NodeName
			entry.Core = int(shard.Owner())
			entry.StoredBytes = sample.Contents.Bytes
		}
		if _, clustered := shard.Route(); clustered {
			entry.Lane = shard.LaneID()
		}
		for _, k := range sample.HotKeys {
			entry.Keys = append(entry.Keys, health.HotKey{Key: health.Sanitize(k.Key), Share: k.Share})
		}
		result.Add(entry.Traffic)
	}
	return result
}

// addDiskUsage computes a durable stream's size on this broker and how much more its retention
// allows, and adds the stream to t.growing and t.largest if it qualifies. sizes holds the stream's
// earlier sizes and may be nil.
func (s *trafficSampler) addDiskUsage(
	t *trafficSnapshot, stream *shard.Stream, samples []shard.TrafficSample, sizes *trend,
) {
	u := health.StreamUsage{
		StreamName:    datadir.StreamName(stream),
		Shards:        len(samples),
		HeadroomBytes: math.Inf(1),
	}
	var newestMicros int64
	for _, sample := range samples {
		u.Bytes += sample.Contents.Bytes
		u.ShardBytes = max(u.ShardBytes, sample.Contents.Bytes)
		newestMicros = max(newestMicros, sample.Contents.LastTimeMicros)
	}
	if !stream.Config.Durable || u.Bytes == 0 {
		return
	}
	if sizes == nil {
		sizes = new(trend)
	}
	s.storedBytes[stream.ID] = sizes
	u.GrowthBytesPerSec = sizes.add(s.now, float64(u.Bytes))
	u.NewestAge = s.ageOf(newestMicros)
	retention := samples[0].Retention
	if retention.MaxAge > 0 {
		u.HeadroomBytes = u.GrowthBytesPerSec*retention.MaxAge.Seconds() - float64(u.Bytes)
	}
	if retention.MaxBytes > 0 {
		maxBytes := float64(retention.MaxBytes) * float64(len(samples))
		u.HeadroomBytes = min(u.HeadroomBytes, maxBytes-float64(u.Bytes))
	}
	if u.GrowthBytesPerSec > 0 && u.HeadroomBytes > 0 {
		t.growing = append(t.growing, u)
	}
	rank, _ := slices.BinarySearchFunc(t.largest, u, func(a, b health.StreamUsage) int {
		return cmp.Compare(b.Bytes, a.Bytes)
	})
	t.largest = slices.Insert(t.largest, rank, u)[:min(len(t.largest)+1, maxLargestStreams)]
}

// addOldestAges sets the age of each stream's oldest record.
func (s *trafficSampler) addOldestAges(usages []health.StreamUsage) {
	for i, u := range usages {
		if stream, err := s.src.Catalog.Stream(u.Tenant, u.Namespace, u.Stream); err == nil {
			usages[i].OldestAge = s.ageOf(stream.OldestAppendMicrosOffCore())
		}
	}
}

// ageOf returns the time since a timestamp in Unix microseconds, or 0 if the timestamp is 0.
func (s *trafficSampler) ageOf(micros int64) health.Seconds {
	if micros == 0 {
		return 0
	}
	return max(health.SecondsOf(s.src.Now().Sub(time.UnixMicro(micros))), 0)
}

// sampleSubscribers measures the subscriptions and consumer groups of shards, and adds their
// traffic and lag to the shards' streams.
func (s *trafficSampler) sampleSubscribers(
	shards map[*shard.Shard]*sampledShard,
) ([]health.Subscriber, error) {
	samples := make([]subscriberSample, 0, len(s.histories))
	err := s.src.Server.EachSubscription(context.Background(), func(shard *shard.Shard, sub service.SubscriptionInfo) {
		sampled := shards[shard]
		if sampled == nil {
			return
		}
		sample := s.recordProgress(subscriberKey{shard, "", sub.SubscriberID}, sampled, subscriberProgress{
			delivered: sub.Taken, lost: sub.Dropped,
			firstUnsent: sub.Position, tail: sub.Tail, firstUnsentMicros: sub.Micros,
		})
		sample.DisplayName = sub.Name
		sample.Peer = sub.Peer
		sample.State = sub.State
		samples = append(samples, sample)
	})
	for shard, sampled := range shards {
		for _, g := range sampled.sample.Groups {
			sample := s.recordProgress(subscriberKey{shard, g.Name, 0}, sampled, subscriberProgress{
				delivered: uint64(g.NextOffset) - g.LostRecords, lost: g.LostRecords,
				firstUnsent: g.OldestWaitingOffset, tail: g.Tail, firstUnsentMicros: g.OldestWaitingMicros,
			})
			s.addGroupDetails(&sample, &g)
			samples = append(samples, sample)
		}
	}
	for key, history := range s.histories {
		if history.lastSeen != s.now {
			delete(s.histories, key)
		}
	}
	s.readMissingTimestamps(samples)
	subscribers := make([]health.Subscriber, len(samples))
	for i := range samples {
		s.addLag(&samples[i])
		subscribers[i] = samples[i].Subscriber
	}
	return subscribers, err
}

// recordProgress adds a subscriber's position to its history, and returns a sample with its rates.
func (s *trafficSampler) recordProgress(
	key subscriberKey, shard *sampledShard, p subscriberProgress,
) subscriberSample {
	h := s.histories[key]
	if h == nil {
		h = new(subscriberHistory)
		s.histories[key] = h
	}
	h.lastSeen = s.now
	if p.firstUnsent != h.firstUnsent || h.firstUnsentMicros == 0 {
		h.firstUnsent, h.firstUnsentMicros = p.firstUnsent, p.firstUnsentMicros
	}
	out := health.Traffic{OutRecordsPerSec: h.delivered.addCounter(s.now, float64(p.delivered))}
	shard.stream.Add(out)
	shard.stream.Shards[shard.Index()].Add(out)
	return subscriberSample{subscriberHistory: h, shard: shard, Subscriber: health.Subscriber{
		StreamName:    shard.stream.StreamName,
		Shard:         shard.Index(),
		Broker:        s.src.NodeName,
		LagRecords:    uint64(max(p.tail, p.firstUnsent) - p.firstUnsent),
		ReadRate:      max(h.delivered.slope(0, h.delivered.count-1), 0),
		ArrivalRate:   max(h.tail.add(s.now, float64(p.tail)), 0),
		LosingRecords: h.lost.add(s.now, float64(p.lost)) > 0,
		MaxLag:        cmp.Or(health.SecondsOf(shard.Stream().Settings().MaxLag), health.DefaultMaxLag),
	}}
}

// addGroupDetails adds a consumer group's name, state, dead letters and oldest claim to its sample.
func (s *trafficSampler) addGroupDetails(sample *subscriberSample, g *shard.GroupSample) {
	sample.DisplayName = health.Sanitize(g.Name)
	sample.IsGroup = true
	sample.State = "idle"
	if g.InFlight > 0 || sample.ReadRate > 0 {
		sample.State = "working"
	}
	expired := max(len(sample.deadLetterCounts)-int(time.Minute/health.Interval), 0)
	sample.deadLetterCounts = append(sample.deadLetterCounts[expired:], g.DeadLetters)
	sample.DeadLetters = g.DeadLetters
	sample.RecentDeadLetters = g.DeadLetters - slices.Min(sample.deadLetterCounts)
	if g.DeliveryID != sample.oldestDelivery || g.LeaseRemaining <= 0 {
		sample.oldestDelivery = g.DeliveryID
		sample.claimSeenAt = s.now
		sample.leaseDuration = time.Second
	}
	// The log does not store a lease's duration. The longest remaining time seen approximates it.
	sample.leaseDuration = max(sample.leaseDuration, g.LeaseRemaining)
	if s.now > sample.claimSeenAt {
		sample.ClaimAge = health.SecondsOf(s.now - sample.claimSeenAt)
		sample.LeaseDuration = health.SecondsOf(sample.leaseDuration)
	}
}

// readMissingTimestamps reads from the log the append times that were not in memory, until
// timestampReadBudget is spent. It begins with the subscribers whose last read is the oldest.
func (s *trafficSampler) readMissingTimestamps(samples []subscriberSample) {
	var missing []*subscriberSample
	for i := range samples {
		if sample := &samples[i]; sample.LagRecords > 0 && sample.firstUnsentMicros == 0 {
			missing = append(missing, sample)
		}
	}
	slices.SortFunc(missing, func(a, b *subscriberSample) int {
		return cmp.Compare(a.timestampReadAt, b.timestampReadAt)
	})
	start := s.src.Elapsed()
	for _, sample := range missing {
		sample.firstUnsentMicros = sample.shard.AppendMicrosOffCore(sample.firstUnsent)
		sample.timestampReadAt = s.now
		if s.src.Elapsed()-start > timestampReadBudget {
			return
		}
	}
}

// addLag sets a subscriber's lag in seconds, adds it to the stream, and forecasts record loss.
func (s *trafficSampler) addLag(sample *subscriberSample) {
	lags := &sample.lagSeconds
	switch {
	case sample.LagRecords == 0:
		lags.add(s.now, 0)
	case sample.firstUnsentMicros != 0: // without a timestamp, the previous lag is kept
		lags.add(s.now, float64(s.ageOf(sample.firstUnsentMicros)))
	}
	sample.Lag = health.Seconds(lags.values[0])
	// A subscriber with fewer than three samples is assumed to be catching up.
	sample.CatchingUp = sample.LagRecords > 0 && (lags.count < 3 || sample.ReadRate > 1.05*sample.ArrivalRate)

	stream := sample.shard.stream
	if sample.Lag > stream.Lag {
		stream.Lag = sample.Lag
		stream.SlowestSubscriber = sample.DisplayName
	}
	stream.Shards[sample.Shard].Add(health.Traffic{Lag: sample.Lag})
	if stream.Durable && lags.isFull() {
		sample.forecastLoss(lags.slope(0, lags.count-1))
	}
}

// forecastLoss estimates when retention will delete records that the subscriber has not read.
// lagGrowth is the increase of its lag over the last 10 s, in seconds per second.
func (s *subscriberSample) forecastLoss(lagGrowth float64) {
	contents, retention := s.shard.sample.Contents, s.shard.sample.Retention
	overtaken := s.IsGroup && s.LosingRecords || !s.IsGroup && s.firstUnsent < contents.Start && s.Lag >= 10
	caughtUpSoon := s.CatchingUp && float64(s.LagRecords) < 60*(s.ReadRate-s.ArrivalRate)
	if !overtaken && (s.Lag < 10 || caughtUpSoon) {
		return
	}
	secondsByAge, secondsBySize := math.Inf(1), math.Inf(1)
	if retention.MaxAge > 0 && (lagGrowth > 0.05 || overtaken) {
		secondsByAge = (retention.MaxAge.Seconds() - float64(s.Lag)) / min(max(lagGrowth, 0.05), 1)
	}
	recordBytes := float64(contents.Bytes) / float64(max(contents.Records, 1))
	unreadBytes := recordBytes * float64(s.LagRecords)
	growthBytesPerSec := recordBytes * (s.ArrivalRate - s.ReadRate)
	if retention.MaxBytes > 0 && growthBytesPerSec > 0 {
		secondsBySize = (float64(retention.MaxBytes) - unreadBytes) / growthBytesPerSec
	}
	if secondsBySize < secondsByAge {
		s.RequiredRetentionBytes = int64(unreadBytes + growthBytesPerSec*(4*time.Hour).Seconds())
	}
	if seconds := min(secondsByAge, secondsBySize); !math.IsInf(seconds, 1) {
		s.TimeToLoss = health.Seconds(max(seconds, 1))
		s.LosingRecords = s.LosingRecords || overtaken && seconds < 10
	}
}
