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

// Latencies counts durations in buckets of a quarter of an octave, from 4 us to half a minute.
type Latencies [88]uint32

const latencyShift = 12 // of nanoseconds

// Add counts d.
func (h *Latencies) Add(d time.Duration) {
	n := uint64(max(d, 0)) >> latencyShift
	octave := max(bits.Len64(n)-3, 0)
	h[min(4*octave+int(n>>octave), len(h)-1)]++
}

// Merge adds the counts of other.
func (h *Latencies) Merge(other *Latencies) {
	for i, n := range other {
		h[i] += n
	}
}

// Quantile returns the middle of the bucket that has the share q of all durations below its end; 0 without any.
func (h *Latencies) Quantile(q float64) time.Duration {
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

// A meter counts the publishes of this broker's clients to a shard since the last reading.
type meter struct {
	records, bytes uint64
	acks           Latencies
	keys           *keySample // nil unless the last reading found the shard busy
}

const (
	// busyRecords in one reading have a shard's keys sampled for the next.
	busyRecords = 200
	// keySamples is about how many are taken then.
	keySamples = 256
)

// Observe counts a batch that was appended, here or by the shard's leader, and how long that took. It runs on the
// shard's loop.
func (s *Shard) Observe(a *Append, took time.Duration) {
	if s.meter == nil {
		s.meter = new(meter) // once: an idle shard stays small
	}
	m := s.meter
	m.records += uint64(a.Count)
	m.bytes += uint64(len(a.Records)) - 4*uint64(a.Count)
	m.acks.Add(took)
	if m.keys != nil && m.records > m.keys.next {
		m.keys.take(a, m.records)
	}
}

// A keySample finds the frequent keys among records chosen at random, by the Space-Saving algorithm.
type keySample struct {
	next, gap uint64 // the record to take, and the mean distance between two
	taken     int
	slots     [8]keySlot
}

type keySlot struct {
	key         [64]byte
	size        int
	count, sure int // at most and at least
}

// take samples the records of a batch that ends at the meter's count end.
func (k *keySample) take(a *Append, end uint64) {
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
		if k.taken++; k.taken%(2*keySamples) == 0 {
			k.gap *= 2 // the shard has become busier
		}
		if key != nil {
			k.count(key[:min(len(key), len(keySlot{}.key))])
		}
	}
}

func (k *keySample) count(key []byte) {
	least := &k.slots[0]
	for i := range k.slots {
		slot := &k.slots[i]
		if bytes.Equal(slot.key[:slot.size], key) {
			slot.count, slot.sure = slot.count+1, slot.sure+1
			return
		}
		if slot.count < least.count {
			least = slot
		}
	}
	least.size, least.count, least.sure = copy(least.key[:], key), least.count+1, 1
}

// A HeavyKey is the first 64 bytes of a key that a tenth of a shard's records have, or more.
type HeavyKey struct {
	Key   string
	Share float64
}

func (k *keySample) heaviest() (keys []HeavyKey) {
	for _, slot := range k.slots {
		if slot.sure >= max(k.taken/10, 5) {
			keys = append(keys, HeavyKey{string(slot.key[:slot.size]), float64(slot.sure) / float64(k.taken)})
		}
	}
	slices.SortFunc(keys, func(a, b HeavyKey) int { return cmp.Compare(b.Share, a.Share) })
	return keys
}

// A Reading is the traffic of a shard since the one before, and what the shard holds.
type Reading struct {
	Records, Bytes uint64
	AckP99         time.Duration
	Keys           []HeavyKey

	Holds      wal.Contents  // of this broker's copy; First may be 0
	Retention  wal.Retention // in force
	Groups     []GroupReading
	Subscribed bool

	unusedGroup *GroupInfo // see Shard.unusedGroup; nil if this broker does not serve the shard
}

// A GroupReading is a consumer group in a Reading.
type GroupReading struct {
	Name string
	GroupInfo
	Waits  record.Offset // the first record that waits for a worker
	Micros int64         // its time, as SubscriptionView.Micros
	// ClaimLeft is how long the claim on the record at Position still stands, Delivery names it; 0 when nobody holds it.
	ClaimLeft time.Duration
	Delivery  uint64
}

// readingsAtOnce is how many shards a loop reads in one task, so that publishes go on in between. With
// fewer, a core that is swamped would take too many turns to tell so.
const readingsAtOnce = 2048

// ReadMetersOffCore returns a reading of each shard, adds their latencies to acks, and sets the meters back. It waits
// for the loops. The error is core.ErrClosed.
func ReadMetersOffCore(shards []*Shard, acks *Latencies) ([]Reading, error) {
	all, byHost := make([]Reading, len(shards)), map[*Host][]int{}
	for i, s := range shards {
		if byHost[s.host] = append(byHost[s.host], i); s.log != nil {
			all[i].Holds = s.storedContents()
		}
	}
	for h, places := range byHost {
		for part := range slices.Chunk(places, readingsAtOnce) {
			if err := h.call(func(l *core.Loop) {
				for _, i := range part {
					shards[i].readMeter(l, &all[i], acks)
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
func addUnusedGroups(shards []*Shard, readings []Reading) {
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
		if r.unusedGroup == nil || len(r.Groups) == len(names[s.stream]) {
			continue
		}
		missing := maps.Clone(names[s.stream])
		for _, g := range r.Groups {
			delete(missing, g.Name)
		}
		for name := range missing {
			r.Groups = append(r.Groups, GroupReading{Name: name, GroupInfo: *r.unusedGroup, Waits: r.unusedGroup.Next})
		}
	}
}

func (s *Shard) readMeter(l *core.Loop, r *Reading, acks *Latencies) {
	if m := s.meter; m != nil && m.records > 0 {
		r.Records, r.Bytes, r.AckP99 = m.records, m.bytes, m.acks.Quantile(0.99)
		if acks.Merge(&m.acks); m.keys != nil {
			r.Keys = m.keys.heaviest()
		}
		if *m = (meter{}); r.Records >= busyRecords {
			m.keys = &keySample{gap: r.Records/keySamples + 1}
		}
	}
	r.Subscribed = len(s.topic.Subscriptions()) > 0
	if own := s.stream.settings.Load().Retention; s.log == nil {
		r.Holds, r.Retention = s.ringContents(), wal.Retention{MaxAge: own.MaxAge, MaxBytes: own.MaxSizeBytes}
		return
	}
	r.Retention = s.logRetention()
	if s.absence() != nil {
		return
	}
	r.unusedGroup = s.unusedGroup()
	if s.groups == nil {
		return
	}
	for name, g := range s.groups.Groups() {
		one := GroupReading{Name: name, GroupInfo: s.groups.info(g), Waits: g.Next}
		if one.Owed > 0 && one.InFlight == 0 {
			one.Waits = one.Position
		}
		if claim, _ := g.Claim(one.Position); claim.Held {
			one.ClaimLeft, one.Delivery = time.Duration(claim.Due-s.groups.now(l))*time.Microsecond, claim.Delivery
		}
		one.Micros = s.microsOf(one.Waits)
		r.Groups = append(r.Groups, one)
	}
}

// microsOf returns when a record was appended if the ring has it, else 0. Without a log, the oldest record of the ring
// stands for those before it.
func (s *Shard) microsOf(o record.Offset) (micros int64) {
	if s.log == nil {
		o = max(o, s.ring.Start())
	}
	frames := s.ring.ReadFrames(s.host.scratch[:0], o, 1, 1)
	if s.host.scratch = frames; len(frames) > 0 {
		micros = frames[0].AppendMicros
	}
	fanout.ReleaseAll(frames)
	return micros
}

// MicrosOffCore returns when the first record from an offset on was appended, by this broker's log; 0 when it cannot be
// read. It waits for the disk.
func (s *Shard) MicrosOffCore(o record.Offset) int64 {
	if s.log == nil {
		return 0
	}
	start, _, _ := s.log.lane.Log().RangeOffCore(s.log.id)
	if page, _, err := s.read(max(o, start), 0, 1, 1); err == nil && len(page) > 0 {
		return page[0].Micros
	}
	return 0
}

// OldestOffCore returns when the oldest record was appended that this broker's log has of a stream; 0 without one. It
// may wait for the disk.
func (s *Stream) OldestOffCore() (micros int64) {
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
