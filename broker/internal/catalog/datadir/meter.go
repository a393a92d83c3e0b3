package datadir

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/VictoriaMetrics/metrics"

	"felix/broker/internal/base/meter"
	"felix/wal"
)

// latencyBuckets are the upper bounds of the disk latency histograms, in seconds. They range from a
// fast NVMe drive to a hung disk.
var latencyBuckets = []float64{
	25e-6, 50e-6, 75e-6, 100e-6, 150e-6, 200e-6, 300e-6, 500e-6, 750e-6,
	1e-3, 2e-3, 3e-3, 5e-3, 10e-3, 25e-3, 50e-3, 100e-3, 250e-3, 1, 5,
}

// A diskMeter measures the write and sync latency of the lanes of one core, so that cores share none of
// its locks. It is called once per commit group, and holds its locks only to increment counters.
type diskMeter struct {
	histograms    *metrics.Set
	appendLatency *metrics.PrometheusHistogram // writes without a sync
	syncLatency   *metrics.PrometheusHistogram // writes with a sync, and separate syncs

	mu                  sync.Mutex
	recentSyncLatencies meter.LatencyHistogram // since the last takeSyncLatencies; guarded by mu
}

func newDiskMeter() *diskMeter {
	set := metrics.NewSet()
	return &diskMeter{
		histograms:    set,
		appendLatency: set.NewPrometheusHistogramExt("felix_storage_append_duration_seconds", latencyBuckets),
		syncLatency:   set.NewPrometheusHistogramExt("felix_storage_sync_duration_seconds", latencyBuckets),
	}
}

func (m *diskMeter) observeSync(latency time.Duration) {
	m.syncLatency.Update(latency.Seconds())
	m.mu.Lock()
	defer m.mu.Unlock()
	m.recentSyncLatencies.Add(latency)
}

// takeSyncLatencies returns the durations of the syncs since the previous call.
func (m *diskMeter) takeSyncLatencies() meter.LatencyHistogram {
	m.mu.Lock()
	defer m.mu.Unlock()
	latencies := m.recentSyncLatencies
	m.recentSyncLatencies = meter.LatencyHistogram{}
	return latencies
}

// observer returns a wal.Options.OnDiskWrite function that meters a lane. It keeps the number of bytes
// written since the last sync in unsyncedBytes. One counter is enough, because a segment is fully synced
// before the next segment is written.
func (m *diskMeter) observer(unsyncedBytes *atomic.Int64) func(wal.DiskWrite) {
	return func(write wal.DiskWrite) {
		if write.Sync {
			m.observeSync(write.Duration)
		} else {
			m.appendLatency.Update(write.Duration.Seconds())
		}
		if write.Sync && write.Err == nil {
			unsyncedBytes.Store(0)
		} else {
			unsyncedBytes.Add(write.Bytes)
		}
	}
}
