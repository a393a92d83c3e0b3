package shard

import (
	"bytes"
	"cmp"
	"maps"
	"math/bits"
	"math/rand/v2"
	"slices"
	"time"

	"felix/broker/internal/model"
	"felix/broker/internal/quota"
	"felix/core"
	"felix/fanout"
	"felix/wal"
	"felix/wal/record"
)

// This file measures the traffic of a shard. The cost per publish is three additions and no clock
// read.

// A LatencyHistogram counts durations from 4 us to about 30 s, in four buckets per power of two.
type LatencyHistogram [88]uint32

const latencyUnitShift = 12 // the histogram's unit is 2^12 ns

// Add records the duration d.
func (h *LatencyHistogram) Add(d time.Duration) {
	n := uint64(max(d, 0)) >> latencyUnitShift
	octave := max(bits.Len64(n)-3, 0)
	h[min(4*octave+int(n>>octave), len(h)-1)]++
}

// Merge adds the counts of other to h.
func (h *LatencyHistogram) Merge(other *LatencyHistogram) {
	for i, n := range other {
		h[i] += n
	}
}

// Quantile estimates the q-quantile, for q in [0, 1], as the midpoint of its bucket. It returns 0
// for an empty histogram.
func (h *LatencyHistogram) Quantile(q float64) time.Duration {
	var all, seen float64
	for _, n := range h {
		all += float64(n)
	}
	for i, n := range h {
		seen += float64(n)
		if n > 0 && seen >= q*all {
			octave := max(i/4-1, 0)
			return time.Duration(2*(i-4*octave)+1) << (octave + latencyUnitShift - 1)
		}
	}
	return 0
}

// A trafficMeter counts the publishes of this broker's clients to a shard since the last sample.
type trafficMeter struct {
	records, bytes uint64
	ackLatency     LatencyHistogram
	hotKeySampler  *keySampler // nil unless the previous interval had keySamplingMinRecords records
}

const (
	// keySamplingMinRecords is the number of records in one interval that enables key sampling for
	// the next interval.
	keySamplingMinRecords = 200
	// targetKeySamples is the approximate number of keys sampled per interval.
	targetKeySamples = 256
)

// RecordPublishMetrics adds an appended batch and its acknowledgement latency to the shard's traffic metrics.
// The batch may have been forwarded to another node. It runs on the loop that has completed a.
func (s *Shard) RecordPublishMetrics(a *Append, took time.Duration) {
	if a.successor != nil {
		s = a.successor
	}
	if s.traffic == nil {
		s.traffic = new(trafficMeter) // allocated lazily to keep idle shards small
	}
	m := s.traffic
	m.records += uint64(a.StoredRecordCount())
	m.bytes += uint64(a.StoredBytes())
	m.ackLatency.Add(took)
	if m.hotKeySampler != nil && m.records > m.hotKeySampler.nextSampleIndex {
		m.hotKeySampler.sample(a, m.records)
	}
}

// A keySampler finds the most frequent keys in a random sample of records, with the Space-Saving
// algorithm.
type keySampler struct {
	// nextSampleIndex is the index of the next record to sample, and meanSampleInterval is the mean
	// number of records between two samples.
	nextSampleIndex, meanSampleInterval uint64
	samples                             int
	counters                            [8]keyCounter
}

// A keyCounter counts the samples of one key, which is truncated to 64 bytes.
type keyCounter struct {
	key                                  [64]byte
	keyLength                            int
	samplesUpperBound, samplesLowerBound int // upper and lower bound of the key's true sample count
}

// sample counts the keys of randomly chosen records of a batch. end is the number of records in the
// current interval, including this batch.
func (k *keySampler) sample(a *Append, end uint64) {
	at, rest := end-uint64(a.StoredRecordCount()), a.Records
	for ; k.nextSampleIndex < end; k.nextSampleIndex += 1 + rand.Uint64N(2*k.meanSampleInterval) {
		key := a.Key
		if a.HasAttributes {
			var sampled []byte
			for ; at <= k.nextSampleIndex; at++ {
				sampled, rest = record.Next(rest)
			}
			if recordKey, _, _ := record.SplitAttributes(sampled); recordKey != nil {
				key = recordKey
			}
		}
		k.samples++
		if k.samples%(2*targetKeySamples) == 0 {
			k.meanSampleInterval *= 2 // the traffic has increased
		}
		if key != nil {
			k.countKey(key[:min(len(key), len(keyCounter{}.key))])
		}
	}
}

// countKey counts one sample of key. A new key replaces the key with the lowest count.
func (k *keySampler) countKey(key []byte) {
	least := &k.counters[0]
	for i := range k.counters {
		slot := &k.counters[i]
		if bytes.Equal(slot.key[:slot.keyLength], key) {
			slot.samplesUpperBound++
			slot.samplesLowerBound++
			return
		}
		if slot.samplesUpperBound < least.samplesUpperBound {
			least = slot
		}
	}
	least.keyLength = copy(least.key[:], key)
	least.samplesUpperBound++
	least.samplesLowerBound = 1
}

// A HotKey is a key that accounts for at least a tenth of a shard's records. Key is truncated to 64
// bytes, and Share is its fraction of the records.
type HotKey struct {
	Key   string
	Share float64
}

// hotKeys returns the hot keys of the sample, most frequent first.
func (k *keySampler) hotKeys() (keys []HotKey) {
	for _, slot := range k.counters {
		if slot.samplesLowerBound >= max(k.samples/10, 5) {
			keys = append(keys, HotKey{string(slot.key[:slot.keyLength]), float64(slot.samplesLowerBound) / float64(k.samples)})
		}
	}
	slices.SortFunc(keys, func(a, b HotKey) int { return cmp.Compare(b.Share, a.Share) })
	return keys
}

// A TrafficSample holds a shard's traffic since the previous sample, and its current contents.
type TrafficSample struct {
	Records, Bytes uint64
	FetchedRecords uint64 // records read by a Fetch
	AckP99         time.Duration
	HotKeys        []HotKey

	Contents       wal.ShardContents // of the local replica; FirstTimeMicros may be 0
	Retention      wal.Retention     // the effective limits
	Groups         []GroupSample
	HasSubscribers bool
	HasDelays      bool // the shard has stored a record with a delivery time

	newGroupInfo *GroupInfo // see Shard.newGroupInfo; nil if this broker does not serve the shard
}

// HasGroupState reports whether Groups is valid, which requires that this broker served the durable shard.
func (t *TrafficSample) HasGroupState() bool { return t.newGroupInfo != nil }

// A GroupSample is the state of a consumer group in a TrafficSample.
type GroupSample struct {
	Name string
	GroupInfo
	// NextAppendMicros is the append time of the record at NextOffset. It is 0 if the record is not in
	// memory, or may be a delayed record.
	NextAppendMicros int64
	// DueMicros is the delivery time of the first record in Delayed, or 0 if it is unknown. It is in the past
	// while no consumer takes the record.
	DueMicros int64
	// LeaseRemaining and DeliveryID describe the lease with the lowest offset. They are 0 if no record
	// is leased.
	LeaseRemaining time.Duration
	DeliveryID     uint64
}

// shardsPerSampleTask is the number of shards that a loop samples in one task, so that publishes
// can run in between. With a smaller number, an overloaded core would need too many passes to
// report its overload.
const shardsPerSampleTask = 2048

// SampleTrafficOffCore returns a sample for each shard and resets the shards' meters. It also
// merges their acknowledgement latencies into acks. It waits for the loops, and the only error is
// core.ErrClosed.
func SampleTrafficOffCore(shards []*Shard, acks *LatencyHistogram) ([]TrafficSample, error) {
	all, byHost := make([]TrafficSample, len(shards)), map[*Host][]int{}
	for i, s := range shards {
		byHost[s.host] = append(byHost[s.host], i)
		if s.log != nil {
			all[i].Contents = s.storedContents()
		}
	}
	for h, indexes := range byHost {
		for chunk := range slices.Chunk(indexes, shardsPerSampleTask) {
			if err := h.RunOffCore(func(l *core.Loop) {
				for _, i := range chunk {
					shards[i].sampleTraffic(l, &all[i], acks)
				}
			}); err != nil {
				return nil, err
			}
		}
	}
	addGroupsOfOtherShards(shards, all)
	return all, nil
}

// maxAddedGroupSamples limits the samples, of about 200 bytes each, that addGroupsOfOtherShards adds for one
// tenant. Beyond the limit, the lag of a group omits the shards that the group has never polled.
const maxAddedGroupSamples = 16384

// addGroupsOfOtherShards adds to each sample the groups that exist only in other shards of its stream, so
// that a group's lag includes the shards that it has never polled.
func addGroupsOfOtherShards(shards []*Shard, readings []TrafficSample) {
	names := make(map[*Stream]map[string]bool)
	for i, s := range shards {
		for _, g := range readings[i].Groups {
			if names[s.stream] == nil {
				names[s.stream] = make(map[string]bool)
			}
			names[s.stream][g.Name] = true
		}
	}
	added := make(map[*quota.Tenant]int)
	for i, s := range shards {
		r := &readings[i]
		count := len(names[s.stream]) - len(r.Groups)
		if r.newGroupInfo == nil || count == 0 || added[s.tenant]+count > maxAddedGroupSamples {
			continue
		}
		added[s.tenant] += count
		missing := maps.Clone(names[s.stream])
		for _, g := range r.Groups {
			delete(missing, g.Name)
		}
		for name := range missing {
			r.Groups = append(r.Groups, GroupSample{Name: name, GroupInfo: *r.newGroupInfo})
		}
	}
}

// sampleTraffic fills in r and resets the shard's meter.
func (s *Shard) sampleTraffic(l *core.Loop, r *TrafficSample, acks *LatencyHistogram) {
	if m := s.traffic; m != nil && m.records > 0 {
		r.Records, r.Bytes = m.records, m.bytes
		r.AckP99 = m.ackLatency.Quantile(0.99)
		acks.Merge(&m.ackLatency)
		if m.hotKeySampler != nil {
			r.HotKeys = m.hotKeySampler.hotKeys()
		}
		*m = trafficMeter{}
		if r.Records >= keySamplingMinRecords {
			m.hotKeySampler = &keySampler{meanSampleInterval: r.Records/targetKeySamples + 1}
		}
		s.UpdateUsage()
	}
	r.FetchedRecords = s.fetchedRecords.Swap(0)
	r.HasSubscribers = len(s.topic.Subscriptions()) > 0
	if s.log == nil {
		r.Contents = s.ringContents()
		r.Retention = s.stream.settings.Load().Retention.Effective(model.Retention{})
		return
	}
	r.Retention = s.logRetention()
	if s.unavailableErr() != nil {
		return
	}
	r.newGroupInfo = s.newGroupInfo()
	r.HasDelays = s.log.hasDelays
	if s.groups == nil {
		return
	}
	for name, g := range s.groups.Groups() {
		sample := GroupSample{Name: name, GroupInfo: s.groups.info(g)}
		if due, ok := g.NextDueMicros(s.groups.nowMicros(l) - s.host.AppendMicros(l)); ok && sample.Delayed > 0 {
			sample.DueMicros = due
		}
		if claim, ok := g.FirstLease(); ok {
			sample.LeaseRemaining = time.Duration(claim.DeadlineMicros-s.groups.nowMicros(l)) * time.Microsecond
			sample.DeliveryID = claim.DeliveryID
		}
		if !r.HasDelays {
			sample.NextAppendMicros = s.ringAppendMicros(g.NextOffset)
		}
		r.Groups = append(r.Groups, sample)
	}
}

// ringAppendMicros returns the append time of the record at o, or 0 if the record is not in the
// ring. For a trimmed record of an in-memory shard, it returns the time of the oldest remaining
// record.
func (s *Shard) ringAppendMicros(o record.Offset) (micros int64) {
	if s.log == nil {
		o = max(o, s.ring.Start())
	}
	frames := s.ring.ReadFrames(s.host.frameBuf[:0], o, 1, 1)
	s.host.frameBuf = frames
	if len(frames) > 0 {
		micros = frames[0].AppendMicros
	}
	fanout.ReleaseAll(frames)
	return micros
}

// AppendMicrosOffCore returns the append time, in Unix microseconds, of the first record at or
// after o in the local log. It returns 0 if no such record can be read. It blocks on the disk.
func (s *Shard) AppendMicrosOffCore(o record.Offset) int64 {
	if s.log == nil {
		return 0
	}
	start, _, _ := s.log.lane.Log().RangeOffCore(s.log.id)
	if page, _, err := s.readLocal(max(o, start), 0, 1, 1); err == nil && len(page) > 0 {
		return page[0].AppendMicros
	}
	return 0
}

// ReadyMicrosOffCore reads one page of the records in [from, to) from the local log. It returns the earliest
// time at which a group may receive one of them, in Unix microseconds, and the offset after the page. It
// returns 0 and from if no record can be read. It blocks on the disk.
func (s *Shard) ReadyMicrosOffCore(from, to record.Offset) (earliest int64, next record.Offset) {
	const maxPageBytes = 256 << 10
	page, _, err := s.readLocal(from, to, MaxPollRecords, maxPageBytes)
	if err != nil || len(page) == 0 {
		return 0, from
	}
	for i := range page {
		r := &page[i]
		ready := max(r.AppendMicros, scanRecord(r.Payload, r.HasAttributes, false).DueMicros)
		earliest = min(cmp.Or(earliest, ready), ready)
	}
	return earliest, page[len(page)-1].Offset + 1
}

// OldestAppendMicrosOffCore returns the append time, in Unix microseconds, of the stream's oldest record
// in the local logs, or 0 if there is none. It may block on the disk.
func (s *Stream) OldestAppendMicrosOffCore() (micros int64) {
	for _, shard := range s.Shards() {
		if shard.log == nil {
			break
		}
		if first := shard.logContents().FirstTimeMicros; first != 0 {
			micros = min(cmp.Or(micros, first), first)
		}
	}
	return micros
}
