package monitor

import (
	"cmp"
	"context"
	"maps"
	"math"
	"slices"
	"time"

	"felix/broker/health"
	"felix/broker/internal/base/meter"
	"felix/broker/internal/catalog/datadir"
	"felix/broker/internal/flx"
	"felix/broker/internal/queue"
	"felix/broker/internal/service"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/inspect"
	"felix/wal/record"
)

const (
	// maxSamplesPerInterval is how many shards and subscribers are sampled per health.EvaluationInterval. A
	// broker that has more samples them less often, but at least every maxSampleInterval.
	maxSamplesPerInterval = 5000
	maxSampleInterval     = 3 * health.EvaluationInterval

	// timestampReadBudget limits the time that a sample spends reading record timestamps from disk.
	timestampReadBudget = 50 * time.Millisecond

	// maxLargestStreams is how many of the largest streams a snapshot lists.
	maxLargestStreams = 3
)

// A trafficSnapshot is a sample of a broker's streams and subscribers. It is immutable once it is
// published.
type trafficSnapshot struct {
	streams        []health.Stream
	subscribers    []health.Subscriber
	groupMembers   []health.GroupMembers
	kafkaGroups    groupTable
	kafkaErr       error // set if a reachable coordinator has not responded
	totalTraffic   health.Traffic
	ackLatencies   meter.LatencyHistogram
	growingStreams []health.StreamUsage // durable streams that will take more disk space
	largestStreams []health.StreamUsage // in descending order of size
	droppableBytes int64                // see health.Disk
	catalogLimits  []health.ResourceLimit

	oldestTransactionAge time.Duration // among the open transactions of the local shards
	// oldestMicros has the append time of the oldest unsettled record of each group in each shard, if it is known.
	oldestMicros map[subscriberKey]int64
}

// A trafficSampler produces trafficSnapshots. It keeps the earlier samples that rates need.
type trafficSampler struct {
	config              *Config
	sampleTime          time.Duration           // time of the current sample
	streamSizeTrends    map[uint64]*sizeHistory // of non-empty durable streams, by stream ID
	subscriberHistories map[subscriberKey]*subscriberHistory
	disconnections      disconnectionTracker
	nativeGroups        *nativeGroups
	kafka               kafkaSampler
}

// A subscriberKey identifies a consumer group or a subscription on a shard.
type subscriberKey struct {
	shard          *shard.Shard
	group          string // empty for a subscription
	subscriptionID uint64 // 0 for a group
}

// A subscriberHistory holds the recent samples of a subscription or a consumer group on a shard.
type subscriberHistory struct {
	firstSeen        time.Duration
	lastSeen         time.Duration
	deliveredRecords trend // records
	tailOffset       trend // the shard's next offset
	lostRecords      trend // records
	lagSeconds       trend
	gaps             gapHistory

	firstUnsentOffset record.Offset
	sampledTail       record.Offset
	// firstUnsentAppendMicros is the append time of that record, or 0 if it is unknown. For a group on a shard
	// with delayed records, it is the earliest time at which a record below examinedTo is due.
	firstUnsentAppendMicros int64
	timestampReadAt         time.Duration // when that time was last read from the log

	// The remaining fields apply only to consumer groups.
	deadLetterCounts       []uint64      // at each sample of the last minute
	oldestClaimDeliveryID  uint64        // identifies the delivery of the oldest claim
	oldestClaimFirstSeenAt time.Duration // when that claim was first sampled
	leaseDuration          time.Duration // estimated length of its lease
	keyBlockedRecords      trend
	position               record.Offset // the oldest unsettled record
	positionSince          time.Duration // when that record was first sampled
	// positionAppendMicros is the append time of that record, or of an earlier position until the time has been read.
	positionAppendMicros int64
	isPositionTimeStale  bool
	// examinedTo is the end of the records from firstUnsentOffset on whose delivery times have been read.
	examinedTo record.Offset
	readyWait  readyWait
	losses     lossHistory
}

// A subscriberSample is the current sample of a subscriber, together with its history.
type subscriberSample struct {
	health.Subscriber
	*subscriberHistory
	shard *sampledShard
	conn  flx.SubscriberConn // nil for a group

	group          string // as in subscriberKey
	otherShardsLag uint64 // records in the shards of a group that have no sample of their own
}

// A sampledShard is a shard with its current sample and its stream's entry in the snapshot.
type sampledShard struct {
	*shard.Shard
	sample *queue.TrafficSample
	stream *health.Stream

	tieredBytes int64 // see health.Traffic
}

// sampledShards holds the shards of each stream, by stream ID and shard index.
type sampledShards map[uint64][]sampledShard

// find returns the entry of a shard, or nil if its stream has not been sampled. A subscription can outlast a move of
// its shard, and then gets the sample of the moved shard.
func (all sampledShards) find(s *shard.Shard) *sampledShard {
	shards := all[s.Stream().ID]
	if int(s.Index()) >= len(shards) {
		return nil
	}
	sampled := &shards[s.Index()]
	if sampled.Shard != s {
		sampled = new(*sampled)
		sampled.Shard = s
	}
	return sampled
}

// A subscriberProgress is the position of a subscription or a consumer group in a shard.
type subscriberProgress struct {
	deliveredRecords, lostRecords uint64 // records since the subscriber was created
	lagRecords                    uint64
	firstUnsentOffset, tailOffset record.Offset
	firstUnsentAppendMicros       int64 // 0 if unknown
	countsOffsets                 bool  // deliveredRecords includes the removed offsets that the subscriber has passed
}

// trafficLoop takes a new snapshot for each request if one is due, and then closes the request's
// channel.
func (m *Monitor) trafficLoop(requests <-chan chan struct{}) {
	s := newTrafficSampler(m.config)
	s.nativeGroups = &m.nativeGroups
	for done := range requests {
		items := time.Duration(m.config.Catalog.Counts().Shards + len(s.subscriberHistories))
		interval := min(items*health.EvaluationInterval/maxSamplesPerInterval, maxSampleInterval)
		if m.config.Elapsed()-s.sampleTime > interval-health.EvaluationInterval/2 {
			if snapshot, err := s.sample(); err == nil { // it fails only during shutdown
				m.latestTraffic.Store(snapshot)
			}
		}
		close(done)
	}
}

func newTrafficSampler(config *Config) *trafficSampler {
	return &trafficSampler{
		config: config, subscriberHistories: map[subscriberKey]*subscriberHistory{}, nativeGroups: new(nativeGroups),
	}
}

// sample measures all streams and subscribers. It waits for every event loop, and at most peerQueryTimeout for
// the coordinators of Kafka groups.
func (s *trafficSampler) sample() (*trafficSnapshot, error) {
	kafkaGroups, kafkaErr := s.fetchKafkaGroups()
	var streams []*shard.Stream
	var shards []*shard.Shard
	var shardsByStream [][]*shard.Shard // A stream may gain shards while it is sampled.
	for stream := range s.config.Catalog.Streams.Each {
		current := stream.Shards()
		streams = append(streams, stream)
		shardsByStream = append(shardsByStream, current)
		shards = append(shards, current...)
	}
	t := &trafficSnapshot{
		streams:       make([]health.Stream, len(streams)),
		groupMembers:  localGroupMembers(s.config),
		kafkaErr:      kafkaErr,
		oldestMicros:  map[subscriberKey]int64{},
		catalogLimits: s.config.Catalog.Quotas.Limits(),
	}
	remaining, err := s.nativeGroups.update(shards, func(shards []*shard.Shard) ([]queue.TrafficSample, error) {
		return queue.SampleTrafficOffCore(shards, &t.ackLatencies)
	})
	if err != nil {
		return nil, err
	}
	now := s.config.Elapsed()
	intervalSeconds := (now - s.sampleTime).Seconds()
	s.sampleTime = now

	sampled := make(sampledShards, len(streams))
	prevStoredBytes := s.streamSizeTrends
	s.streamSizeTrends = map[uint64]*sizeHistory{}
	for i, stream := range streams {
		samples := remaining[:len(shardsByStream[i])]
		remaining = remaining[len(samples):]
		t.streams[i] = s.describeStream(stream, samples, intervalSeconds)
		s.addDiskUsage(t, stream, samples, prevStoredBytes[stream.ID])
		ofStream := make([]sampledShard, len(samples))
		for j, shard := range shardsByStream[i] {
			ofStream[j] = sampledShard{shard, &samples[j], &t.streams[i], t.streams[i].Shards[j].TieredBytes}
		}
		sampled[stream.ID] = ofStream
	}
	if err := s.addOpenTransactions(t, streams); err != nil {
		return nil, err
	}
	if err := s.sampleSubscribers(t, sampled, kafkaGroups); err != nil {
		return nil, err
	}
	for i := range t.streams {
		t.totalTraffic.Add(t.streams[i].Traffic)
	}
	slices.SortFunc(t.streams, health.CompareByTraffic)
	s.setOldestRecordAges(t.largestStreams)
	return t, nil
}

// describeStream converts the samples of a stream's shards, which cover intervalSeconds, to rates.
func (s *trafficSampler) describeStream(
	stream *shard.Stream, samples []queue.TrafficSample, intervalSeconds float64,
) health.Stream {
	retention := stream.Shards()[0].Retention()
	result := health.Stream{
		StreamName:     datadir.StreamName(stream),
		Durable:        stream.Config.Durable,
		Shards:         make([]health.Shard, len(samples)),
		Retention:      health.SecondsOf(retention.MaxAge),
		RetentionBytes: retention.MaxBytes,
		Compression:    string(stream.Compression()),
	}
	if c := stream.Compaction(); c.IsEnabled() {
		result.CleanupPolicy = string(c.Policy)
		result.IsGrownTable = stream.HasGrown()
	}
	tiering := stream.Tiering()
	if tiering.IsEnabled {
		result.IsTiered = true
		result.LocalRetention = health.SecondsOf(tiering.LocalMaxAge)
		result.LocalRetentionBytes = tiering.LocalMaxBytes
	}
	layout := s.config.Node.Layout()
	for i, sample := range samples {
		shard, entry := stream.Shards()[i], &result.Shards[i]
		entry.InRecordsPerSec = float64(sample.Records) / intervalSeconds
		entry.InBytesPerSec = float64(sample.Bytes) / intervalSeconds
		entry.OutRecordsPerSec = float64(sample.DeliveredRecords) / intervalSeconds
		entry.AckP99 = health.SecondsOf(sample.AckP99)
		if shard.ServedLocally() {
			entry.Broker = s.config.NodeName
			entry.Core = int(shard.Owner())
			entry.StoredBytes = sample.Contents.Bytes
			if tiering.IsUsed() {
				entry.TieredBytes = inspect.LocalTiering(shard).RemoteBytes
			}
			entry.SavedBytes = sample.Contents.SavedBytes
			if o := shard.Durable().Overrun(); o != nil {
				result.Overrun.Add(health.Overrun{
					Bytes: o.Bytes, Cause: string(o.Cause), RejectsPublishes: o.RejectsAppends,
				})
			}
			result.RetentionPin.Add(s.findRetentionPin(shard, &samples[i]))
			if result.CleanupPolicy != "" {
				s.addCompaction(&result, shard)
			}
		}
		if lane := shard.Lane(); lane != nil && layout.Lane(lane.ID()) != nil {
			entry.Lane = lane.ID()
		}
		for _, k := range sample.HotKeys {
			entry.HotKeys = append(entry.HotKeys, health.HotKey{Key: health.Sanitize(k.Key), RecordFraction: k.Share})
		}
		result.Add(entry.Traffic)
	}
	return result
}

// addDiskUsage computes a durable stream's size on this broker and how much further its retention
// lets it grow. It adds the stream to the snapshot's lists of growing and of largest streams if it
// qualifies. sizes holds the stream's earlier sizes and may be nil.
func (s *trafficSampler) addDiskUsage(
	t *trafficSnapshot, stream *shard.Stream, samples []queue.TrafficSample, sizes *sizeHistory,
) {
	u := health.StreamUsage{
		StreamName:             datadir.StreamName(stream),
		ShardCount:             len(samples),
		RetentionHeadroomBytes: math.Inf(1),
		IsCompacted:            stream.Compaction().IsEnabled(),
	}
	var newestMicros int64
	for _, sample := range samples {
		u.Bytes += sample.Contents.Bytes
		u.LargestShardBytes = max(u.LargestShardBytes, sample.Contents.Bytes)
		newestMicros = max(newestMicros, sample.Contents.LastTimeMicros)
	}
	if !stream.Config.Durable || u.Bytes == 0 {
		return
	}
	if sizes == nil {
		sizes = new(sizeHistory)
	}
	s.streamSizeTrends[stream.ID] = sizes
	u.GrowthBytesPerSec = sizes.add(s.sampleTime, float64(u.Bytes))
	if stream.Tiering().IsEnabled {
		s.forecastTiered(t, stream, &u, sizes)
	}
	u.NewestRecordAge = s.ageOf(newestMicros)
	retention := samples[0].Retention
	if retention.MaxAge > 0 {
		u.RetentionHeadroomBytes = u.GrowthBytesPerSec*retention.MaxAge.Seconds() - float64(u.Bytes)
	}
	if retention.MaxBytes > 0 {
		maxBytes := float64(retention.MaxBytes) * float64(len(samples))
		u.RetentionHeadroomBytes = min(u.RetentionHeadroomBytes, maxBytes-float64(u.Bytes))
	}
	if u.IsCompacted && !stream.Shards()[0].IsRetentionPaused() {
		u.RetentionHeadroomBytes = min(u.RetentionHeadroomBytes, sizes.compactionHeadroom(u.Bytes))
	}
	if u.GrowthBytesPerSec > 0 && u.RetentionHeadroomBytes > 0 {
		t.growingStreams = append(t.growingStreams, u)
	}
	rank, _ := slices.BinarySearchFunc(t.largestStreams, u, func(a, b health.StreamUsage) int {
		return cmp.Compare(b.Bytes, a.Bytes)
	})
	t.largestStreams = slices.Insert(t.largestStreams, rank, u)[:min(len(t.largestStreams)+1, maxLargestStreams)]
}

// setOldestRecordAges sets the age of each stream's oldest record.
func (s *trafficSampler) setOldestRecordAges(usages []health.StreamUsage) {
	for i, u := range usages {
		if stream, err := s.config.Catalog.Streams.Get(u.Tenant, u.Namespace, u.Stream); err == nil {
			usages[i].OldestRecordAge = s.ageOf(inspect.OldestAppendMicros(stream))
		}
	}
}

// ageOf returns the time since a timestamp in Unix microseconds, or 0 if the timestamp is 0.
func (s *trafficSampler) ageOf(micros int64) health.Seconds {
	if micros == 0 {
		return 0
	}
	return max(health.SecondsOf(s.config.Now().Sub(time.UnixMicro(micros))), 0)
}

// sampleSubscribers measures the subscriptions and consumer groups of shards, and adds their
// lag to the shards' streams. That includes a subscription whose shard has a new leader, as long as its client has
// not read the end of the subscription.
func (s *trafficSampler) sampleSubscribers(
	t *trafficSnapshot, shards sampledShards, kafkaGroups []health.KafkaGroup,
) error {
	samples := make([]subscriberSample, 0, len(s.subscriberHistories))
	addSubscription := func(shard *shard.Shard, sub service.SubscriptionInfo, conn flx.SubscriberConn) {
		sampled := shards.find(shard)
		if sampled == nil {
			return
		}
		sample := s.recordProgress(subscriberKey{shard, "", sub.SubscriberID}, sampled, subscriberProgress{
			deliveredRecords: sub.DequeuedRecords, lostRecords: sub.DroppedRecords,
			lagRecords:        sub.LagRecords,
			firstUnsentOffset: sub.NextOffset, tailOffset: sub.TailOffset, firstUnsentAppendMicros: sub.NextRecordAppendMicros,
		})
		sample.DisplayName = sub.ClientName
		sample.ClientAddr = sub.RemoteAddr
		sample.State = sub.State
		sample.conn = conn
		samples = append(samples, sample)
	}
	err := s.config.FLX.EachSubscription(context.Background(), addSubscription)
	for _, ofStream := range shards {
		for i := range ofStream {
			for j := range ofStream[i].sample.Groups {
				samples = append(samples, s.sampleGroup(&ofStream[i], &ofStream[i].sample.Groups[j]))
			}
		}
	}
	samples = append(samples, s.sampleKafkaGroups(kafkaGroups, shards)...)
	t.kafkaGroups = s.kafka.table
	maps.DeleteFunc(s.subscriberHistories, func(_ subscriberKey, history *subscriberHistory) bool {
		return history.lastSeen != s.sampleTime
	})
	s.readMissingTimestamps(samples)
	subscribers := make([]health.Subscriber, len(samples))
	for i := range samples {
		sample := &samples[i]
		s.addLag(sample)
		subscribers[i] = sample.Subscriber
		subscribers[i].LagRecords += sample.otherShardsLag
		if micros := sample.oldestAppendMicros(); sample.IsGroup && micros != 0 {
			t.oldestMicros[subscriberKey{sample.shard.Shard, sample.group, 0}] = micros
		}
	}
	subscribers = append(subscribers, s.disconnections.update(s.sampleTime, samples)...)
	t.subscribers = health.CombineGroups(subscribers)
	return err
}

// sampleGroup measures a native group or a named subscription in a shard.
func (s *trafficSampler) sampleGroup(sampled *sampledShard, g *queue.Sample) subscriberSample {
	sample := s.recordProgress(subscriberKey{sampled.Shard, g.Name, 0}, sampled, subscriberProgress{
		deliveredRecords: deliveredRecords(g), lostRecords: g.LostRecords, countsOffsets: true,
		lagRecords:        g.Lag() + g.AwaitingRedelivery,
		firstUnsentOffset: g.NextOffset, tailOffset: g.Tail, firstUnsentAppendMicros: g.NextAppendMicros,
	})
	sample.otherShardsLag = g.OtherShardsLag
	s.addGroupDetails(&sample, g)
	return sample
}

// recordProgress adds a subscriber's position to its history, and returns a sample with its rates.
func (s *trafficSampler) recordProgress(
	key subscriberKey, shard *sampledShard, p subscriberProgress,
) subscriberSample {
	h := s.subscriberHistories[key]
	if h == nil {
		h = &subscriberHistory{firstSeen: s.sampleTime}
		s.subscriberHistories[key] = h
	}
	h.lastSeen = s.sampleTime
	if h.gaps.adjust(&p, shard.Log().RecordsBetween) {
		h.firstUnsentAppendMicros = 0
	}
	if p.firstUnsentOffset != h.firstUnsentOffset || h.firstUnsentAppendMicros == 0 {
		h.firstUnsentOffset, h.firstUnsentAppendMicros = p.firstUnsentOffset, p.firstUnsentAppendMicros
		h.examinedTo = p.firstUnsentOffset
	}
	h.sampledTail = p.tailOffset
	h.deliveredRecords.add(s.sampleTime, float64(p.deliveredRecords))
	return subscriberSample{subscriberHistory: h, shard: shard, group: key.group, Subscriber: health.Subscriber{
		StreamName:             shard.stream.StreamName,
		Shard:                  shard.Index(),
		Broker:                 s.config.NodeName,
		LagRecords:             p.lagRecords,
		ReadRecordsPerSec:      max(h.deliveredRecords.slope(0, h.deliveredRecords.sampleCount-1), 0),
		PublishedRecordsPerSec: max(h.tailOffset.add(s.sampleTime, float64(p.tailOffset)), 0),
		LosingRecords:          h.lostRecords.add(s.sampleTime, float64(p.lostRecords)) > 0,
		MaxLag:                 cmp.Or(health.SecondsOf(shard.Stream().Settings().MaxLag), health.DefaultMaxLag),
		MaxLagConfigured:       shard.Stream().Settings().MaxLag != 0,
	}}
}

// addGroupDetails adds a consumer group's name, state, counts and oldest claim to its sample.
func (s *trafficSampler) addGroupDetails(sample *subscriberSample, g *queue.Sample) {
	sample.DisplayName = health.Sanitize(g.Name)
	sample.IsGroup = true
	sample.State = health.GroupIdle
	if g.InFlight > 0 || sample.ReadRecordsPerSec > 0 {
		sample.State = health.GroupWorking
	}
	if g.Config.Ordering != 0 { // the default has no order
		sample.Ordering = g.Config.Ordering.String()
	}
	if sample.readyWait.add(s.config.Now().UnixMicro(), g) {
		sample.LagRecords = max(sample.LagRecords, 1) // queue.Info counts a due record as delayed until a poll
	}
	sample.recordPositionTime(g)
	sample.recordPosition(s.sampleTime, g)
	sample.InFlight = g.InFlight
	sample.Delayed = g.Delayed
	sample.KeyBlocked = g.KeyBlocked
	sample.BacklogFull = g.BacklogFull
	sample.RecentLostRecords = sample.losses.add(s.sampleTime, g.LostRecords)
	sample.keyBlockedRecords.add(s.sampleTime, float64(g.KeyBlocked))
	if g.Config.BlockOnDeadLetter && g.DeadLetters > 0 {
		sample.BlockingDeadLetters = g.DeadLetters
		sample.DeadLettersHoldRecords = slices.Min(sample.keyBlockedRecords.values[:]) > 0
	}
	expired := max(len(sample.deadLetterCounts)-int(time.Minute/health.EvaluationInterval), 0)
	sample.deadLetterCounts = append(sample.deadLetterCounts[expired:], g.DeadLetters)
	sample.DeadLetters = g.DeadLetters
	sample.RecentDeadLetters = g.DeadLetters - slices.Min(sample.deadLetterCounts)
	if g.DeliveryID != sample.oldestClaimDeliveryID || g.LeaseRemaining <= 0 {
		sample.oldestClaimDeliveryID = g.DeliveryID
		sample.oldestClaimFirstSeenAt = s.sampleTime
		sample.leaseDuration = time.Second
	}
	// The log does not store a lease's duration. The longest remaining time seen approximates it.
	sample.leaseDuration = max(sample.leaseDuration, g.LeaseRemaining)
	if s.sampleTime > sample.oldestClaimFirstSeenAt {
		sample.OldestClaimAge = health.SecondsOf(s.sampleTime - sample.oldestClaimFirstSeenAt)
		sample.LeaseDuration = health.SecondsOf(sample.leaseDuration)
	}
}

// needsTimestamp reports whether the lag of a subscriber is unknown without a read from the log.
func (s *trafficSampler) needsTimestamp(sample *subscriberSample) bool {
	if s.hasOnlyDelayedRecords(sample) {
		return sample.examinedTo < sample.sampledTail
	}
	return sample.firstUnsentOffset < sample.sampledTail && sample.firstUnsentAppendMicros == 0
}

// readMissingTimestamps finds the lagging subscribers for which the append time of the first unsent
// record, or of the oldest unsettled record, is unknown, and reads that time from the log. It stops after
// timestampReadBudget, and starts with the subscribers that have waited longest for such a read.
func (s *trafficSampler) readMissingTimestamps(samples []subscriberSample) {
	var missing []*subscriberSample
	for i := range samples {
		if sample := &samples[i]; s.needsTimestamp(sample) || sample.isPositionTimeStale {
			missing = append(missing, sample)
		}
	}
	slices.SortFunc(missing, func(a, b *subscriberSample) int {
		return cmp.Compare(a.timestampReadAt, b.timestampReadAt)
	})
	start := s.config.Elapsed()
	for _, sample := range missing {
		if sample.isPositionTimeStale {
			sample.positionAppendMicros = inspect.AppendMicros(sample.shard.Shard, sample.position)
			sample.isPositionTimeStale = false
		}
		switch {
		case !s.needsTimestamp(sample):
		case sample.mayHaveDelayedRecords():
			sample.examineNextPage()
		default:
			sample.firstUnsentAppendMicros = inspect.AppendMicros(sample.shard.Shard, sample.firstUnsentOffset)
		}
		sample.timestampReadAt = s.sampleTime
		if s.config.Elapsed()-start > timestampReadBudget {
			return
		}
	}
}

// addLag sets a subscriber's lag in seconds, adds it to the stream, and forecasts record loss.
func (s *trafficSampler) addLag(sample *subscriberSample) {
	lags := &sample.lagSeconds
	if s.hasOnlyDelayedRecords(sample) {
		delayed := min(sample.shard.Log().RecordsBetween(sample.firstUnsentOffset, sample.examinedTo),
			sample.LagRecords)
		sample.LagRecords -= delayed
		sample.Delayed += delayed
	}
	readyAge := s.ageOf(sample.readyWait.sinceMicros)
	switch {
	case sample.firstUnsentOffset >= sample.sampledTail:
		lags.add(s.sampleTime, float64(readyAge))
	case sample.firstUnsentAppendMicros != 0: // without a timestamp, the previous lag is kept
		lags.add(s.sampleTime, float64(max(s.ageOf(sample.firstUnsentAppendMicros), readyAge)))
	}
	sample.Lag = health.Seconds(lags.values[0])
	// A subscriber with fewer than three samples is assumed to be catching up.
	sample.CatchingUp = sample.LagRecords > 0 && (lags.sampleCount < 3 || sample.ReadRecordsPerSec > 1.05*sample.PublishedRecordsPerSec)

	if sample.IsGroup {
		sample.LagSpan = max(sample.Lag-s.ageOf(sample.shard.sample.Contents.LastTimeMicros), 0)
	}

	stream := sample.shard.stream
	if sample.Lag > stream.Lag {
		stream.Lag = sample.Lag
		stream.SlowestSubscriber = sample.DisplayName
	}
	stream.Shards[sample.Shard].Add(health.Traffic{Lag: sample.Lag})
	if stream.Durable && lags.isFull() {
		sample.forecastRetentionLoss(lags.slope(0, lags.sampleCount-1))
	}
}

// forecastRetentionLoss estimates when retention will delete records that the subscriber has not read.
// lagGrowth is the increase of its lag over the last 10 s, in seconds per second.
func (s *subscriberSample) forecastRetentionLoss(lagGrowth float64) {
	contents, retention := s.shard.sample.Contents, s.shard.sample.Retention
	overtaken := s.IsGroup && s.LosingRecords || !s.IsGroup && s.firstUnsentOffset < contents.Start && s.Lag >= 10
	caughtUpSoon := s.CatchingUp && float64(s.LagRecords) < 60*(s.ReadRecordsPerSec-s.PublishedRecordsPerSec)
	if !overtaken && (s.Lag < 10 || caughtUpSoon) {
		return
	}
	secondsByAge, secondsBySize := math.Inf(1), math.Inf(1)
	if retention.MaxAge > 0 && (lagGrowth > 0.05 || overtaken) {
		secondsByAge = (retention.MaxAge.Seconds() - float64(s.Lag)) / min(max(lagGrowth, 0.05), 1)
	}
	recordBytes := float64(contents.Bytes+s.shard.tieredBytes) / float64(max(contents.RecordCount, 1))
	unreadBytes := recordBytes * float64(s.LagRecords)
	growthBytesPerSec := recordBytes * (s.PublishedRecordsPerSec - s.ReadRecordsPerSec)
	if retention.MaxBytes > 0 && growthBytesPerSec > 0 {
		secondsBySize = (float64(retention.MaxBytes) - unreadBytes) / growthBytesPerSec
	}
	if secondsBySize < secondsByAge {
		s.RequiredRetentionBytes = int64(unreadBytes + growthBytesPerSec*(4*time.Hour).Seconds())
	}
	if seconds := min(secondsByAge, secondsBySize); !math.IsInf(seconds, 1) {
		s.TimeToRetentionLoss = health.Seconds(max(seconds, 1))
		s.LosingRecords = s.LosingRecords || overtaken && seconds < 10
	}
}
