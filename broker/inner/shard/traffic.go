package shard

import (
	"bytes"
	"cmp"
	"maps"
	"math/bits"
	"math/rand/v2"
	"slices"
	"time"

	"felix/core"
	"felix/fanout"
	"felix/wal"
	"felix/wal/record"
)

// This file is what a shard tells about its traffic. A publish pays three additions for it, and reads no clock.

// LatencyHistogram counts durations in buckets of a quarter of an octave, from 4 us to half a minute.
type LatencyHistogram [88]uint32

const latencyShift = 12 // of nanoseconds

// Add counts d.
func (h *LatencyHistogram) Add(d time.Duration) {
	n := uint64(max(d, 0)) >> latencyShift
	octave := max(bits.Len64(n)-3, 0)
	h[min(4*octave+int(n>>octave), len(h)-1)]++
}

// Merge adds the counts of other.
func (h *LatencyHistogram) Merge(other *LatencyHistogram) {
	for i, n := range other {
		h[i] += n
	}
}

// Quantile returns the middle of the bucket that has the share q of all durations below its end; 0 without any.
func (h *LatencyHistogram) Quantile(q float64) time.Duration {
	var all, seen float64
	for _, n := range h {
		all += float64(n)
	}
	for i, n := range h {
		if seen += float64(n); n > 0 && seen >= q*all {
			octave := max(i/4-1, 0)
			return time.Duration(2*(i-4*octave)+1) << (octave + latencyShift - 1)
		}
	}
	return 0
}

// A trafficMeter counts the publishes of this broker's clients to a shard since the last reading.
type trafficMeter struct {
	records, bytes uint64
	ackLatency     LatencyHistogram
	keys           *keySampler // nil unless the last reading found the shard busy
}

const (
	// keySamplingMinRecords in one reading have a shard's keys sampled for the next.
	keySamplingMinRecords = 200
	// targetKeySamples is about how many are taken then.
	targetKeySamples = 256
)

// Observe counts a batch that was appended, here or by the shard's leader, and how long that took. It runs on the
// shard's loop.
func (s *Shard) Observe(a *Append, took time.Duration) {
	if s.meter == nil {
		s.meter = new(trafficMeter) // once: an idle shard stays small
	}
	m := s.meter
	m.records += uint64(a.Count)
	m.bytes += uint64(len(a.Records)) - 4*uint64(a.Count)
	m.ackLatency.Add(took)
	if m.keys != nil && m.records > m.keys.next {
		m.keys.sample(a, m.records)
	}
}

// A keySampler finds the frequent keys among records chosen at random, by the Space-Saving algorithm.
type keySampler struct {
	next, gap uint64 // the record to take, and the mean distance between two
	samples   int
	slots     [8]keySlot
}

type keySlot struct {
	key                [64]byte
	size               int
	maxCount, minCount int // at most and at least
}

// sample samples the records of a batch that ends at the meter's count end.
func (k *keySampler) sample(a *Append, end uint64) {
	at, rest := end-uint64(a.Count), a.Records
	for ; k.next < end; k.next += 1 + rand.Uint64N(2*k.gap) {
		key := a.Key
		if a.Attributed {
			var one []byte
			for ; at <= k.next; at++ {
				one, rest = record.Next(rest)
			}
			if own, _, _ := record.Split(one); own != nil {
				key = own
			}
		}
		if k.samples++; k.samples%(2*targetKeySamples) == 0 {
			k.gap *= 2 // the shard has become busier
		}
		if key != nil {
			k.count(key[:min(len(key), len(keySlot{}.key))])
		}
	}
}

func (k *keySampler) count(key []byte) {
	least := &k.slots[0]
	for i := range k.slots {
		slot := &k.slots[i]
		if bytes.Equal(slot.key[:slot.size], key) {
			slot.maxCount, slot.minCount = slot.maxCount+1, slot.minCount+1
			return
		}
		if slot.maxCount < least.maxCount {
			least = slot
		}
	}
	least.size, least.maxCount, least.minCount = copy(least.key[:], key), least.maxCount+1, 1
}

// A HotKey is the first 64 bytes of a key that a tenth of a shard's records have, or more.
type HotKey struct {
	Key   string
	Share float64
}

func (k *keySampler) hotKeys() (keys []HotKey) {
	for _, slot := range k.slots {
		if slot.minCount >= max(k.samples/10, 5) {
			keys = append(keys, HotKey{string(slot.key[:slot.size]), float64(slot.minCount) / float64(k.samples)})
		}
	}
	slices.SortFunc(keys, func(a, b HotKey) int { return cmp.Compare(b.Share, a.Share) })
	return keys
}

// A TrafficSample is the traffic of a shard since the one before, and what the shard holds.
type TrafficSample struct {
	Records, Bytes uint64
	AckP99         time.Duration
	HotKeys        []HotKey

	Contents   wal.Contents  // of this broker's copy; First may be 0
	Retention  wal.Retention // in force
	Groups     []GroupSample
	Subscribed bool

	defaultGroup *GroupInfo // see Shard.defaultGroupInfo; nil if this broker does not serve the shard
}

// A GroupSample is a consumer group in a Reading.
type GroupSample struct {
	Name string
	GroupInfo
	OldestWaiting       record.Offset // the first record that waits for a worker
	OldestWaitingMicros int64         // its time, as SubscriptionView.OldestLagMicros
	// LeaseRemaining is how long the claim on the record at Position still stands, Delivery names it; 0 when nobody holds it.
	LeaseRemaining time.Duration
	Delivery       uint64
}

// shardsPerSampleTask is how many shards a loop reads in one task, so that publishes go on in between. With
// fewer, a core that is swamped would take too many turns to tell so.
const shardsPerSampleTask = 2048

// SampleTrafficOffCore returns a reading of each shard, adds their latencies to acks, and sets the meters back. It waits
// for the loops. The error is core.ErrClosed.
func SampleTrafficOffCore(shards []*Shard, acks *LatencyHistogram) ([]TrafficSample, error) {
	all, byHost := make([]TrafficSample, len(shards)), map[*Host][]int{}
	for i, s := range shards {
		if byHost[s.host] = append(byHost[s.host], i); s.log != nil {
			all[i].Contents = s.storedContents()
		}
	}
	for h, indexes := range byHost {
		for part := range slices.Chunk(indexes, shardsPerSampleTask) {
			if err := h.runOnLoop(func(l *core.Loop) {
				for _, i := range part {
					shards[i].sampleTraffic(l, &all[i], acks)
				}
			}); err != nil {
				return nil, err
			}
		}
	}
	addUnusedGroups(shards, all)
	return all, nil
}

// addUnusedGroups adds to each reading the groups that only other shards of its stream have, so
// that their lag includes the shards that they have never polled.
func addUnusedGroups(shards []*Shard, readings []TrafficSample) {
	names := make(map[*Stream]map[string]bool)
	for i, s := range shards {
		for _, g := range readings[i].Groups {
			if names[s.stream] == nil {
				names[s.stream] = make(map[string]bool)
			}
			names[s.stream][g.Name] = true
		}
	}
	for i, s := range shards {
		r := &readings[i]
		if r.defaultGroup == nil || len(r.Groups) == len(names[s.stream]) {
			continue
		}
		missing := maps.Clone(names[s.stream])
		for _, g := range r.Groups {
			delete(missing, g.Name)
		}
		for name := range missing {
			r.Groups = append(r.Groups, GroupSample{Name: name, GroupInfo: *r.defaultGroup, OldestWaiting: r.defaultGroup.Next})
		}
	}
}

func (s *Shard) sampleTraffic(l *core.Loop, r *TrafficSample, acks *LatencyHistogram) {
	if m := s.meter; m != nil && m.records > 0 {
		r.Records, r.Bytes, r.AckP99 = m.records, m.bytes, m.ackLatency.Quantile(0.99)
		if acks.Merge(&m.ackLatency); m.keys != nil {
			r.HotKeys = m.keys.hotKeys()
		}
		if *m = (trafficMeter{}); r.Records >= keySamplingMinRecords {
			m.keys = &keySampler{gap: r.Records/targetKeySamples + 1}
		}
	}
	r.Subscribed = len(s.topic.Subscriptions()) > 0
	if own := s.stream.settings.Load().Retention; s.log == nil {
		r.Contents, r.Retention = s.ringContents(), wal.Retention{MaxAge: own.MaxAge, MaxBytes: own.MaxSizeBytes}
		return
	}
	r.Retention = s.logRetention()
	if s.unavailableErr() != nil {
		return
	}
	r.defaultGroup = s.defaultGroupInfo()
	if s.groups == nil {
		return
	}
	for name, g := range s.groups.Groups() {
		sample := GroupSample{Name: name, GroupInfo: s.groups.info(g), OldestWaiting: g.Next}
		if sample.AwaitingRedelivery > 0 && sample.InFlight == 0 {
			sample.OldestWaiting = sample.Position
		}
		if claim, _ := g.Claim(sample.Position); claim.Held {
			sample.LeaseRemaining, sample.Delivery = time.Duration(claim.Due-s.groups.nowMicros(l))*time.Microsecond, claim.Delivery
		}
		sample.OldestWaitingMicros = s.ringAppendMicros(sample.OldestWaiting)
		r.Groups = append(r.Groups, sample)
	}
}

// ringAppendMicros returns when a record was appended if the ring has it, else 0. Without a log, the oldest record of the ring
// stands for those before it.
func (s *Shard) ringAppendMicros(o record.Offset) (micros int64) {
	if s.log == nil {
		o = max(o, s.ring.Start())
	}
	frames := s.ring.ReadFrames(s.host.frameBuf[:0], o, 1, 1)
	if s.host.frameBuf = frames; len(frames) > 0 {
		micros = frames[0].AppendMicros
	}
	fanout.ReleaseAll(frames)
	return micros
}

// AppendMicrosOffCore returns when the first record from an offset on was appended, by this broker's log; 0 when it cannot be
// read. It waits for the disk.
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

// OldestMicrosOffCore returns when the oldest record was appended that this broker's log has of a stream; 0 without one. It
// may wait for the disk.
func (s *Stream) OldestMicrosOffCore() (micros int64) {
	for _, shard := range s.Shards {
		if shard.log == nil {
			break
		}
		if first := shard.logContents().FirstTimeMicros; first != 0 {
			micros = min(cmp.Or(micros, first), first)
		}
	}
	return micros
}
