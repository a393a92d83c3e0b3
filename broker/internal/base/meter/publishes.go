package meter

import (
	"bytes"
	"cmp"
	"math/rand/v2"
	"slices"
	"time"
	"unsafe"

	"felix/wal/record"
)

// Publishes counts the publishes of this broker's clients to a shard since the last sample. The zero
// value is ready for use.
type Publishes struct {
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

// Add counts a batch with the given stored size and acknowledgement latency. If it returns true, the caller must
// pass the batch to SampleKeys.
func (m *Publishes) Add(records, bytes uint64, took time.Duration) (wantsKeys bool) {
	m.records += records
	m.bytes += bytes
	m.ackLatency.Add(took)
	return m.hotKeySampler != nil && m.records > m.hotKeySampler.nextSampleIndex
}

// SamplerBytes returns the memory that the meter currently holds for finding hot keys.
func (m *Publishes) SamplerBytes() int64 {
	if m.hotKeySampler == nil {
		return 0
	}
	return int64(unsafe.Sizeof(keySampler{}))
}

// A Sample describes the publishes of one interval.
type Sample struct {
	Records, Bytes uint64
	AckP99         time.Duration
	HotKeys        []HotKey
}

// TakeSample ends the current interval, and merges its acknowledgement latencies into acks.
func (m *Publishes) TakeSample(acks *LatencyHistogram) Sample {
	if m.records == 0 {
		return Sample{}
	}
	sample := Sample{Records: m.records, Bytes: m.bytes, AckP99: m.ackLatency.Quantile(0.99)}
	acks.Merge(&m.ackLatency)
	if m.hotKeySampler != nil {
		sample.HotKeys = m.hotKeySampler.hotKeys()
	}
	*m = Publishes{}
	if sample.Records >= keySamplingMinRecords {
		m.hotKeySampler = &keySampler{meanSampleInterval: sample.Records/targetKeySamples + 1}
	}
	return sample
}

// SampleKeys counts the keys of randomly chosen records of the batch that was last added. batchKey, which may be
// nil, applies to the records that have no key in their attributes.
func (m *Publishes) SampleKeys(records []byte, count uint64, batchKey []byte, hasAttributes bool) {
	k, end := m.hotKeySampler, m.records
	at, rest := end-count, records
	for ; k.nextSampleIndex < end; k.nextSampleIndex += 1 + rand.Uint64N(2*k.meanSampleInterval) {
		key := batchKey
		if hasAttributes {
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
			share := float64(slot.samplesLowerBound) / float64(k.samples)
			keys = append(keys, HotKey{string(slot.key[:slot.keyLength]), share})
		}
	}
	slices.SortFunc(keys, func(a, b HotKey) int { return cmp.Compare(b.Share, a.Share) })
	return keys
}
