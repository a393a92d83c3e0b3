package meter

import (
	"fmt"
	"testing"
	"time"

	"felix/wal/record"
)

func TestLatencyHistogramQuantiles(t *testing.T) {
	for d := 20 * time.Microsecond; d < 30*time.Second; d += d / 10 {
		var h LatencyHistogram
		for range 98 {
			h.Add(-1)
		}
		h.Add(d)
		h.Add(time.Hour)
		if got := h.Quantile(0.99); (got - d).Abs() > d/8 {
			t.Fatalf("%v is told as %v", d, got)
		}
	}
}

// keyedBatch returns n records. Every second record has the key "guest", and the others have
// distinct keys.
func keyedBatch(n uint64) (records []byte) {
	for i := range n {
		records = record.AppendWithAttributes(records, []string{fmt.Sprint(i), "guest"}[i%2], true, nil, nil)
	}
	return records
}

func addBatch(m *Publishes, records []byte, count uint64) {
	if m.Add(count, uint64(len(records)), time.Millisecond) {
		m.SampleKeys(records, count, nil, true)
	}
}

func TestHotKeysAreDetected(t *testing.T) {
	m, records := &Publishes{hotKeySampler: &keySampler{meanSampleInterval: 1}}, keyedBatch(100)
	if n := testing.AllocsPerRun(1000, func() { addBatch(m, records, 100) }); n != 0 {
		t.Errorf("%v allocations", n)
	}
	k := m.hotKeySampler
	if keys := k.hotKeys(); len(keys) != 1 || keys[0].Key != "guest" || keys[0].Share < 0.4 || keys[0].Share > 0.6 ||
		k.samples > 5000 {
		t.Errorf("%v of %d samples", keys, k.samples)
	}
}

func BenchmarkObserve(b *testing.B) {
	m, records := &Publishes{hotKeySampler: &keySampler{meanSampleInterval: 4000}}, keyedBatch(1)
	b.ReportAllocs()
	for b.Loop() {
		addBatch(m, records, 1)
	}
}
