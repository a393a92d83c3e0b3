package broker

import (
	"cmp"
	"context"
	"math"
	"slices"
	"time"

	"felix/broker/health"
	"felix/broker/inner/flx"
	"felix/broker/inner/shard"
	"felix/wal/record"
)

// A traffic is one measurement of the streams and subscribers of a broker. It is not changed once it is shared.
type traffic struct {
	streams          []health.Stream
	subscribers      []health.Subscriber
	total            health.Traffic
	acks             shard.LatencyHistogram
	growing, biggest []health.StreamUsage
	limits           []health.Limit // of the catalog
}

const (
	// measuredAtOnce is the shards and subscribers that may be measured in each health.Interval. More are measured less
	// often, but every maxTrafficGap.
	measuredAtOnce = 5000
	maxTrafficGap  = 3 * health.Interval
	// lagReadTime bounds the time that one measurement spends reading the times of records from the log.
	lagReadTime = 50 * time.Millisecond
)

// A trafficGauge keeps what rates and trends need from one measurement to the next.
type trafficGauge struct {
	b       *Broker
	at      time.Duration
	stored  map[uint64]*trend // of the durable streams that hold something, by id
	cursors map[cursorID]*cursor
}

type cursorID struct {
	shard        *shard.Shard
	group        string
	subscription uint64
}

// A cursor is the recent past of a subscriber.
type cursor struct {
	seen                      time.Duration
	taken, tail, lost, behind trend
	waits                     record.Offset // the first record that it has not been sent
	waitsMicros               int64         // its time; 0 when that is not known
	readAt                    time.Duration // when it was last looked up in the log

	dead                []uint64 // letters, at each measurement of the last minute
	delivery            uint64   // of the oldest claim
	claimed, claimGrant time.Duration
}

// A sighting is a subscriber in one measurement.
type sighting struct {
	health.Subscriber
	*cursor
	shard *measuredShard
}

type measuredShard struct {
	*shard.Shard
	reading *shard.TrafficSample
	stream  *health.Stream
}

// measureTraffic measures when it is asked, and closes the channel that it was asked with.
func (m *monitor) measureTraffic(asks <-chan chan struct{}) {
	g := trafficGauge{b: m.b, stored: map[uint64]*trend{}, cursors: map[cursorID]*cursor{}}
	for done := range asks {
		size := time.Duration(m.b.catalog.Counts().Shards + len(g.cursors))
		if gap := min(size*health.Interval/measuredAtOnce, maxTrafficGap); m.b.elapsed()-g.at > gap-health.Interval/2 {
			if t, err := g.measure(); err == nil { // else the broker closes
				m.traffic.Store(t)
			}
		}
		close(done)
	}
}

func (g *trafficGauge) measure() (*traffic, error) {
	var streams []*shard.Stream
	var shards []*shard.Shard
	for s := range g.b.catalog.EachStream {
		streams, shards = append(streams, s), append(shards, s.Shards...)
	}
	t := &traffic{streams: make([]health.Stream, len(streams)), limits: g.b.catalog.Limits()}
	readings, err := shard.SampleTrafficOffCore(shards, &t.acks)
	if err != nil {
		return nil, err
	}
	now := g.b.elapsed()
	seconds := (now - g.at).Seconds()
	g.at = now

	served, before := map[*shard.Shard]*measuredShard{}, g.stored
	g.stored = map[uint64]*trend{}
	for i, s := range streams {
		own := readings[:len(s.Shards)]
		readings, t.streams[i] = readings[len(own):], g.streamOf(s, own, seconds)
		g.weigh(t, s, own, before[s.ID])
		for j, shard := range s.Shards {
			if own[j].Subscribed || own[j].Groups != nil {
				served[shard] = &measuredShard{shard, &own[j], &t.streams[i]}
			}
		}
	}
	if t.subscribers, err = g.subscribersOf(served); err != nil {
		return nil, err
	}
	for i := range t.streams {
		t.total.Add(t.streams[i].Traffic)
	}
	slices.SortFunc(t.streams, health.ByTraffic)
	g.dateBiggest(t)
	return t, nil
}

func nameOf(s *shard.Stream) health.StreamName {
	return health.StreamName{Tenant: s.Config.Tenant, Namespace: s.Config.Namespace, Stream: s.Config.Name}
}

func (g *trafficGauge) streamOf(s *shard.Stream, readings []shard.TrafficSample, seconds float64) health.Stream {
	stream := health.Stream{
		StreamName: nameOf(s), Durable: s.Config.Durable, Shards: make([]health.Shard, len(readings)),
		Retention: health.SecondsOf(readings[0].Retention.MaxAge), RetentionBytes: readings[0].Retention.MaxBytes,
	}
	for i, r := range readings {
		shard, one := s.Shards[i], &stream.Shards[i]
		one.InRecordsPerSec, one.InBytesPerSec, one.AckP99 = float64(r.Records)/seconds, float64(r.Bytes)/seconds, health.SecondsOf(r.AckP99)
		if shard.ServedLocally() {
			one.Broker, one.Core, one.StoredBytes = g.b.id.nodeID, int(shard.Owner()), r.Contents.Bytes
		}
		if _, clustered := shard.Route(); clustered {
			one.Lane = shard.Lane()
		}
		for _, k := range r.HotKeys {
			one.Keys = append(one.Keys, health.HotKey{Key: health.Sanitize(k.Key), Share: k.Share})
		}
		stream.Add(one.Traffic)
	}
	return stream
}

// weigh notes what a stream takes of this broker's disk, and may still take.
func (g *trafficGauge) weigh(t *traffic, s *shard.Stream, readings []shard.TrafficSample, past *trend) {
	u, kept, newest := health.StreamUsage{StreamName: nameOf(s), HeadroomBytes: math.Inf(1)}, readings[0].Retention, int64(0)
	for _, r := range readings {
		u.Bytes, newest = u.Bytes+r.Contents.Bytes, max(newest, r.Contents.LastTimeMicros)
		u.Shards, u.ShardBytes = len(readings), max(u.ShardBytes, r.Contents.Bytes)
	}
	if !s.Config.Durable || u.Bytes == 0 {
		return
	}
	if past == nil {
		past = new(trend)
	}
	g.stored[s.ID], u.GrowthBytesPerSec, u.NewestAge = past, past.add(g.at, float64(u.Bytes)), g.age(newest)
	if kept.MaxAge > 0 {
		u.HeadroomBytes = u.GrowthBytesPerSec*kept.MaxAge.Seconds() - float64(u.Bytes)
	}
	if kept.MaxBytes > 0 {
		u.HeadroomBytes = min(u.HeadroomBytes, float64(kept.MaxBytes)*float64(len(readings))-float64(u.Bytes))
	}
	if u.GrowthBytesPerSec > 0 && u.HeadroomBytes > 0 {
		t.growing = append(t.growing, u)
	}
	at, _ := slices.BinarySearchFunc(t.biggest, u, func(a, b health.StreamUsage) int { return cmp.Compare(b.Bytes, a.Bytes) })
	t.biggest = slices.Insert(t.biggest, at, u)[:min(len(t.biggest)+1, 3)]
}

// dateBiggest finds the oldest records of the biggest streams.
func (g *trafficGauge) dateBiggest(t *traffic) {
	for i, u := range t.biggest {
		if s, err := g.b.catalog.Stream(u.Tenant, u.Namespace, u.Stream); err == nil {
			t.biggest[i].OldestAge = g.age(s.OldestMicrosOffCore())
		}
	}
}

// age returns that of a record's time, 0 of one that is not known.
func (g *trafficGauge) age(micros int64) health.Seconds {
	if micros == 0 {
		return 0
	}
	return max(health.SecondsOf(g.b.config.Now().Sub(time.UnixMicro(micros))), 0)
}

// subscribersOf measures the subscriptions and groups of shards, and adds their traffic to the streams.
func (g *trafficGauge) subscribersOf(shards map[*shard.Shard]*measuredShard) ([]health.Subscriber, error) {
	seen := make([]sighting, 0, len(g.cursors))
	err := g.b.server.EachSubscription(context.Background(), func(shard *shard.Shard, sub flx.SubscriptionInfo) {
		if in := shards[shard]; in != nil {
			s := g.sight(cursorID{shard, "", sub.SubscriberID}, in, sub.Taken, sub.Dropped, sub.Position, sub.Tail, sub.Micros)
			s.DisplayName, s.Peer, s.State = sub.Name, sub.Peer, sub.State
			seen = append(seen, s)
		}
	})
	for shard, in := range shards {
		for _, r := range in.reading.Groups {
			s := g.sight(cursorID{shard, r.Name, 0}, in, uint64(r.Next)-r.Lost, r.Lost, r.OldestWaiting, r.Tail, r.OldestWaitingMicros)
			g.addGroup(&s, &r)
			seen = append(seen, s)
		}
	}
	for id, c := range g.cursors {
		if c.seen != g.at {
			delete(g.cursors, id)
		}
	}
	g.readTimes(seen)
	all := make([]health.Subscriber, len(seen))
	for i := range seen {
		g.addLag(&seen[i])
		all[i] = seen[i].Subscriber
	}
	return all, err
}

// sight moves a subscriber's cursor on.
func (g *trafficGauge) sight(
	id cursorID, in *measuredShard, taken, lost uint64, waits, tail record.Offset, micros int64,
) sighting {
	c := g.cursors[id]
	if c == nil {
		c = new(cursor)
		g.cursors[id] = c
	}
	if c.seen = g.at; waits != c.waits || c.waitsMicros == 0 {
		c.waits, c.waitsMicros = waits, micros
	}
	out := health.Traffic{OutRecordsPerSec: c.taken.step(g.at, float64(taken))}
	in.stream.Add(out)
	in.stream.Shards[in.Index()].Add(out)
	return sighting{cursor: c, shard: in, Subscriber: health.Subscriber{
		StreamName: in.stream.StreamName, Shard: in.Index(), Broker: g.b.id.nodeID, LagRecords: uint64(max(tail, waits) - waits),
		ReadRate: max(c.taken.slope(0, c.taken.n-1), 0), ArrivalRate: max(c.tail.add(g.at, float64(tail)), 0),
		LosingRecords: c.lost.add(g.at, float64(lost)) > 0,
		MaxLag:        cmp.Or(health.SecondsOf(in.Stream().Settings().MaxLag), health.DefaultMaxLag),
	}}
}

func (g *trafficGauge) addGroup(s *sighting, r *shard.GroupSample) {
	s.DisplayName, s.IsGroup, s.State = health.Sanitize(r.Name), true, "idle"
	if r.InFlight > 0 || s.ReadRate > 0 {
		s.State = "working"
	}
	s.dead = append(s.dead[max(len(s.dead)-int(time.Minute/health.Interval), 0):], r.DeadLetters)
	s.DeadLetters, s.RecentDeadLetters = r.DeadLetters, r.DeadLetters-slices.Min(s.dead)
	if r.Delivery != s.delivery || r.LeaseRemaining <= 0 {
		s.delivery, s.claimed, s.claimGrant = r.Delivery, g.at, time.Second
	}
	// The log does not keep how long a claim was given for. The most that was seen to be left of it comes near.
	if s.claimGrant = max(s.claimGrant, r.LeaseRemaining); g.at > s.claimed {
		s.ClaimAge, s.LeaseDuration = health.SecondsOf(g.at-s.claimed), health.SecondsOf(s.claimGrant)
	}
}

// readTimes looks up in the log what memory did not have, first for those that have waited longest for it.
func (g *trafficGauge) readTimes(seen []sighting) {
	var unknown []*sighting
	for i := range seen {
		if s := &seen[i]; s.LagRecords > 0 && s.waitsMicros == 0 {
			unknown = append(unknown, s)
		}
	}
	slices.SortFunc(unknown, func(a, b *sighting) int { return cmp.Compare(a.readAt, b.readAt) })
	began := g.b.elapsed()
	for _, s := range unknown {
		if s.waitsMicros, s.readAt = s.shard.AppendMicrosOffCore(s.waits), g.at; g.b.elapsed()-began > lagReadTime {
			return
		}
	}
}

// addLag says how far behind a subscriber is, and where that leads.
func (g *trafficGauge) addLag(s *sighting) {
	past := &s.behind
	switch {
	case s.LagRecords == 0:
		past.add(g.at, 0)
	case s.waitsMicros != 0: // else it counts as it was
		past.add(g.at, float64(g.age(s.waitsMicros)))
	}
	s.Lag = health.Seconds(past.value[0])
	slips := past.slope(0, max(past.n-1, 0)) // seconds in a second
	// One that has just come is given the benefit of the doubt.
	s.CatchingUp = s.LagRecords > 0 && (past.n < 3 || s.ReadRate > 1.05*s.ArrivalRate)

	stream := s.shard.stream
	if s.Lag > stream.Lag {
		stream.Lag, stream.SlowestSubscriber = s.Lag, s.DisplayName
	}
	stream.Shards[s.Shard].Add(health.Traffic{Lag: s.Lag})
	if stream.Durable && past.full() {
		s.forecastLoss(slips)
	}
}

// forecastLoss says when retention reaches a subscriber that has been slipping for 10 s.
func (s *sighting) forecastLoss(slips float64) {
	holds, kept := s.shard.reading.Contents, s.shard.reading.Retention
	overtaken := s.IsGroup && s.LosingRecords || !s.IsGroup && s.waits < holds.Start && s.Lag >= 10
	if !overtaken && (s.Lag < 10 || s.CatchingUp && float64(s.LagRecords) < 60*(s.ReadRate-s.ArrivalRate)) {
		return
	}
	byAge, bySize := math.Inf(1), math.Inf(1)
	if left := kept.MaxAge.Seconds() - float64(s.Lag); kept.MaxAge > 0 && (slips > 0.05 || overtaken) {
		byAge = left / min(max(slips, 0.05), 1)
	}
	each := float64(holds.Bytes) / float64(max(holds.Records, 1))
	unread, growth := each*float64(s.LagRecords), each*(s.ArrivalRate-s.ReadRate)
	if kept.MaxBytes > 0 && growth > 0 {
		bySize = (float64(kept.MaxBytes) - unread) / growth
	}
	if bySize < byAge {
		s.RequiredRetentionBytes = int64(unread + growth*(4*time.Hour).Seconds())
	}
	if in := min(byAge, bySize); !math.IsInf(in, 1) {
		s.TimeToLoss, s.LosingRecords = health.Seconds(max(in, 1)), s.LosingRecords || overtaken && in < 10
	}
}
