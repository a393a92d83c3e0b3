package datadir

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/VictoriaMetrics/metrics"

	"felix/broker/internal/shard"
	"felix/wal"
)

// latencyBuckets are the upper bounds of the disk latency histograms, in seconds. They range from a
// fast NVMe drive to a hung disk.
var latencyBuckets = []float64{
	25e-6, 50e-6, 75e-6, 100e-6, 150e-6, 200e-6, 300e-6, 500e-6, 750e-6,
	1e-3, 2e-3, 3e-3, 5e-3, 10e-3, 25e-3, 50e-3, 100e-3, 250e-3, 1, 5,
}

// A diskMeter measures the write and sync latency of all lanes. It runs on the lanes' writer
// goroutines, which block on the disk anyway, so its mutex never delays an event loop.
type diskMeter struct {
	appendLatency *metrics.PrometheusHistogram // writes without a sync
	syncLatency   *metrics.PrometheusHistogram // writes with a sync, and separate syncs
	now           func() time.Duration         // monotonic clock

	mu                  sync.Mutex
	recentSyncLatencies shard.LatencyHistogram // since the last takeSyncLatencies; guarded by mu
}

func newDiskMeter(set *metrics.Set, now func() time.Duration) *diskMeter {
	return &diskMeter{
		appendLatency: set.NewPrometheusHistogramExt("felix_storage_append_duration_seconds", latencyBuckets),
		syncLatency:   set.NewPrometheusHistogramExt("felix_storage_sync_duration_seconds", latencyBuckets),
		now:           now,
	}
}

func (m *diskMeter) observeSync(latency time.Duration) {
	m.syncLatency.Update(latency.Seconds())
	m.mu.Lock()
	defer m.mu.Unlock()
	m.recentSyncLatencies.Add(latency)
}

// takeSyncLatencies returns the durations of the syncs since the previous call.
func (m *diskMeter) takeSyncLatencies() shard.LatencyHistogram {
	m.mu.Lock()
	defer m.mu.Unlock()
	latencies := m.recentSyncLatencies
	m.recentSyncLatencies = shard.LatencyHistogram{}
	return latencies
}

// backendWrapper returns a wal.Options.WrapBackend function that meters a lane. The backend keeps
// the number of bytes written since the last sync in unsyncedBytes.
func (m *diskMeter) backendWrapper(unsyncedBytes *atomic.Int64) func(wal.Backend) wal.Backend {
	return func(b wal.Backend) wal.Backend { return &meteredBackend{b, m, unsyncedBytes} }
}

// A meteredBackend is a wal.Backend that reports the latency of its calls to a diskMeter.
type meteredBackend struct {
	wal.Backend
	meter *diskMeter
	// unsyncedBytes is written only by the lane's writer goroutine. One counter is enough, because
	// a segment is fully synced before the next segment is written.
	unsyncedBytes *atomic.Int64
}

func (b *meteredBackend) Write(f wal.File, bufs [][]byte, off int64, sync bool) error {
	start := b.meter.now()
	err := b.Backend.Write(f, bufs, off, sync)
	latency := b.meter.now() - start
	if sync {
		b.meter.observeSync(latency)
	} else {
		b.meter.appendLatency.Update(latency.Seconds())
	}
	if sync && err == nil {
		b.unsyncedBytes.Store(0)
		return nil
	}
	var n int
	for _, buf := range bufs {
		n += len(buf)
	}
	b.unsyncedBytes.Add(int64(n))
	return err
}

func (b *meteredBackend) Sync(f wal.File) error {
	start := b.meter.now()
	err := b.Backend.Sync(f)
	if err == nil {
		b.unsyncedBytes.Store(0)
	}
	b.meter.observeSync(b.meter.now() - start)
	return err
}
