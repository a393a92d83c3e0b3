package monitor

import (
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"felix/broker/health"
)

func TestScrapeTimesOutOnHungDisk(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var reads atomic.Int32
		slots, disk, emitted := make(chan struct{}, 1), make(chan struct{}), 0
		read := func(emit emitFunc) { reads.Add(1); <-disk; emit("x", 1) }
		scrape := func() { collectWithTimeout(slots, read, func(string, float64) { emitted++ }) }
		scrape()
		scrape()
		close(disk)
		if scrape(); reads.Load() != 2 || emitted != 1 {
			t.Errorf("%d reads, %d samples", reads.Load(), emitted)
		}
	})
}

func TestLessBusyStreamsAreCombinedAsOverflow(t *testing.T) {
	streams := slices.Repeat([]health.Stream{{Traffic: health.Traffic{InRecordsPerSec: 2, Lag: 7}}}, health.MaxBusiestStreams+3)
	got := map[string]float64{}
	emitTrafficMetrics(streams, func(series string, value float64) { got[series] = value })
	const rest = `{tenant="_overflow",namespace="_overflow",stream="_overflow"}`
	if got["felix_stream_in_records_per_second"+rest] != 6 || got["felix_stream_lag_seconds"+rest] != 7 {
		t.Errorf("want the sum of rates and the longest time: %v", got)
	}
}
