package monitor

import (
	"cmp"
	"fmt"
	"math"
	"os"
	"path/filepath"
	"runtime/metrics"
	"slices"
	"strconv"
	"strings"
	"time"

	"felix/affinity/machine"
	"felix/affinity/platform"
	"felix/broker/health"
	"felix/broker/inner/datadir"
	"felix/broker/inner/flx"
)

// A hostSampler measures the broker's process and machine from counters and kernel statistics. It
// never waits for an event loop or for disk I/O.
type hostSampler struct {
	monitor  *Monitor
	src      *Sources
	now      time.Duration     // time of the current sample
	counters map[string]*trend // see rate

	longestPause recentMax // of the whole process
	stolenShare  float64   // CPU time taken by the hypervisor; a moving average over a minute

	slowestSync  recentMax
	initialSyncs []health.Seconds // the first p99 values, whose median becomes baselineSync
	baselineSync health.Seconds   // the normal p99 sync latency of this disk
	lastSync     health.Disk      // latencies from the last sample that saw a sync
	lastSyncAt   time.Duration

	foreignBytes trend // disk usage outside the log, sampled every 2 minutes

	schedLatency    [1]metrics.Sample // histogram of the time that goroutines wait for a CPU
	prevSchedCounts []uint64          // its bucket counts at the previous sample
}

func (h *hostSampler) init(m *Monitor, baselineSync health.Seconds) {
	*h = hostSampler{monitor: m, src: m.src, counters: map[string]*trend{}, baselineSync: baselineSync}
	h.schedLatency[0].Name = "/sched/latencies:seconds"
}

// rate records the value of the named counter and returns its increase per second since the
// previous sample.
func (h *hostSampler) rate(name string, value float64) float64 {
	if h.counters[name] == nil {
		h.counters[name] = new(trend)
	}
	return h.counters[name].addCounter(h.now, value)
}

// sample measures the broker, and combines the result with the latest traffic snapshot.
func (h *hostSampler) sample(t *trafficSnapshot) health.Broker {
	src, previous := h.src, h.now
	h.now = src.Elapsed()
	lanes := src.Store.Stats()
	pressure := src.Server.Pressure()
	state := src.State()
	b := health.Broker{
		Name:            src.NodeName,
		State:           "active",
		LedLanes:        len(lanes),
		Version:         src.Version,
		PID:             os.Getpid(),
		Uptime:          health.SecondsOf(h.now),
		Metrics:         h.brokerMetrics(t, &pressure),
		Memory:          pressure.Memory,
		CPU:             h.sampleCPU(),
		ClockStep:       health.SecondsOf(src.SystemNow().Round(0).Sub(src.Now())),
		Rejections:      pressure.Rejections,
		Faults:          h.monitor.Faults(),
		Limits:          slices.Concat(pressure.Limits, t.catalogLimits, openFilesLimit()),
		PendingSettings: state.PendingSettings,
		Certificate:     state.Certificate,
	}
	for i, loop := range src.Loops {
		load := h.rate("core "+strconv.Itoa(i), loop.StatsOffCore().BusyTime.Seconds())
		b.CoreLoads = append(b.CoreLoads, min(load, 1))
	}
	for tenant, times := range pressure.QuotaHits {
		b.ThrottledTenants = append(b.ThrottledTenants, health.ThrottledTenant{
			Tenant: tenant, ThrottledPerSec: float64(times) / (h.now - previous).Seconds(),
		})
	}
	b.Disk = h.sampleDisk(t, lanes, b.Metrics)
	b.UDP = h.sampleUDP(&pressure, b.Metrics)
	b.Metrics["busiest_core"] = slices.Max(b.CoreLoads)
	b.Metrics["starved"] = max(b.CPU.Stolen, b.CPU.Throttled)
	return b
}

// brokerMetrics returns the broker's traffic, memory and CPU metrics.
func (h *hostSampler) brokerMetrics(t *trafficSnapshot, p *flx.Pressure) health.Metrics {
	stats := h.src.Server.Stats()
	var eventsDropped uint64
	for _, host := range h.src.Hosts {
		eventsDropped += host.FanoutCounters().EventsDropped.Load()
	}
	m := health.Metrics{
		"in":           t.total.InRecordsPerSec,
		"in_bytes":     t.total.InBytesPerSec,
		"out":          t.total.OutRecordsPerSec,
		"lag":          float64(t.total.Lag),
		"ack_p50":      t.ackLatencies.Quantile(0.5).Seconds(),
		"ack_p99":      t.ackLatencies.Quantile(0.99).Seconds(),
		"stored":       float64(t.total.StoredBytes),
		"subscribers":  float64(len(t.subscribers)),
		"clients":      float64(stats.Connections),
		"waiting":      float64(stats.SlotsWaiting),
		"memory":       float64(p.Memory.Bytes),
		"lag_records":  0,
		"dead_letters": 0,
		"out_bytes":    h.rate("sent", float64(p.SentBytes)),
		"rejected":     h.rate("rejected", float64(stats.PublishRejected+stats.PublishDropped)),
		"dropped":      h.rate("dropped", float64(eventsDropped)),
		"cpus":         h.rate("cpu", platform.ProcessCPUTime().Seconds()),
		"resident":     readProcFields("/proc/self/statm").number(1) * float64(os.Getpagesize()),
	}
	for i := range t.subscribers {
		m["lag_records"] += float64(t.subscribers[i].LagRecords)
		m["dead_letters"] += float64(t.subscribers[i].DeadLetters)
	}
	return m
}

// sampleDisk measures the data directory's disk, and adds the disk metrics to m.
func (h *hostSampler) sampleDisk(t *trafficSnapshot, lanes []datadir.LaneStats, m health.Metrics) health.Disk {
	d := health.Disk{
		Path:    h.src.Dir.Path(),
		Largest: t.largest,
		Hung:    h.monitor.watchdog.longestStall(health.DiskSlow) > watchInterval,
	}
	var writtenBytes, syncs, logBytes float64
	for _, lane := range lanes {
		writtenBytes += float64(lane.LogBytes + lane.ZeroedBytes)
		syncs += float64(lane.Syncs)
		logBytes += float64(lane.DiskBytes)
		d.Full = d.Full || lane.Full
	}
	m["disk_written"] = h.rate("written", writtenBytes)
	m["syncs"] = h.rate("syncs", syncs)
	h.sampleSyncLatency(&d, m["disk_written"])
	m["sync_p99"] = float64(d.SyncP99)

	disk, err := platform.StatDisk(d.Path)
	if err == nil && disk.TotalBytes() > 0 { // the lanes report a failed disk
		d.FreeBytes = disk.FreeBytes
		d.Bytes = disk.TotalBytes()
		m["disk_free"] = float64(d.FreeBytes)
		d.Forecast(slices.Clone(t.growing), h.foreignGrowth(float64(disk.UsedBytes)-logBytes))
	}
	return d
}

// foreignGrowth returns how fast files outside the log are filling the disk, in bytes per second.
// It takes the lowest rate among the last five 2-minute periods, so that copying a single large
// file does not count as growth.
func (h *hostSampler) foreignGrowth(foreignBytes float64) float64 {
	samples := &h.foreignBytes
	if samples.count == 0 || h.now-samples.times[0] >= 2*time.Minute {
		samples.add(h.now, foreignBytes)
	}
	if !samples.isFull() {
		return 0
	}
	lowest := math.Inf(1)
	for i := range len(samples.times) - 1 {
		lowest = min(lowest, samples.slope(i, i+1))
	}
	return max(lowest, 0)
}

// sampleSyncLatency sets the sync latencies in d and updates their baseline.
func (h *hostSampler) sampleSyncLatency(d *health.Disk, writtenBytesPerSec float64) {
	// A sync queues after the broker's other writes, so 1 ms is allowed for each 2 MB/s written.
	const secondsPerWriteRate = 1e-3 / 2e6
	syncs := h.src.Store.TakeSyncLatencies()
	schedSeconds := h.schedLatencyP99()
	h.slowestSync.add(h.now, syncs.Quantile(1))
	if p99 := health.SecondsOf(syncs.Quantile(0.99)); p99 > 0 {
		h.lastSync = health.Disk{
			SyncP99:         p99,
			BaselineSync:    h.baselineSync,
			LoadInducedSync: health.Seconds(writtenBytesPerSec*secondsPerWriteRate + schedSeconds),
		}
		h.lastSyncAt = h.now
		h.updateBaselineSync()
	}
	if h.now-h.lastSyncAt <= 2*health.Interval { // a very slow disk completes no sync in some intervals
		d.SyncP99 = h.lastSync.SyncP99
		d.LoadInducedSync = h.lastSync.LoadInducedSync
	}
	d.BaselineSync = h.baselineSync
	d.SlowestSync = health.SecondsOf(h.slowestSync.value)
}

// updateBaselineSync moves the baseline sync latency toward the median of all samples. If a disk
// stays five times slower, its new latency becomes the baseline after nine hours.
func (h *hostSampler) updateBaselineSync() {
	p99 := h.lastSync.SyncP99
	switch {
	case h.baselineSync == 0:
		h.initialSyncs = append(h.initialSyncs, p99)
		if len(h.initialSyncs) == 5 {
			h.baselineSync = health.Median(h.initialSyncs)
		}
	case h.lastSync.IsSlow():
		h.baselineSync *= 1.0001
	case p99 > h.baselineSync:
		h.baselineSync *= 1.01
	default:
		h.baselineSync /= 1.01
	}
}

// schedLatencyP99 returns the 99th percentile of the time that goroutines have waited for a CPU
// since the previous call, in seconds.
func (h *hostSampler) schedLatencyP99() float64 {
	metrics.Read(h.schedLatency[:])
	histogram := h.schedLatency[0].Value.Float64Histogram()
	previous := h.prevSchedCounts
	h.prevSchedCounts = slices.Clone(histogram.Counts)
	var total, above uint64
	for i := range previous {
		total += histogram.Counts[i] - previous[i]
	}
	for i := len(previous) - 1; i > 0; i-- {
		above += histogram.Counts[i] - previous[i]
		if above > total/100 {
			return histogram.Buckets[i]
		}
	}
	return 0
}

// sampleUDP measures datagram loss and adds it to m. If datagrams were dropped while the receive
// buffers are smaller than requested, it tries to enlarge them.
func (h *hostSampler) sampleUDP(p *flx.Pressure, m health.Metrics) health.UDP {
	server := h.src.Server
	u := p.UDP
	u.Ports = strconv.Itoa(int(server.Addr().Port()))
	for _, port := range server.Ports() {
		u.Ports += fmt.Sprintf(",%d", port)
	}
	dropped := h.rate("udp dropped", float64(p.DroppedDatagrams))
	received := h.rate("udp received", float64(p.Datagrams))
	m["udp_drops"] = dropped
	if dropped > 0 {
		u.Dropped = dropped / (dropped + received)
		if u.BufferBytes < u.RequestedBufferBytes {
			server.GrowUDPBuffers()
		}
	}
	return u
}

// sampleCPU measures process pauses, hypervisor steal time and cgroup throttling.
func (h *hostSampler) sampleCPU() health.CPU {
	// The first line of /proc/stat lists CPU times. Fields 1 to 8 add up to the total.
	const stealField = 8
	stat := readProcFields("/proc/stat")
	totalTicks := 0.0
	for i := 1; i <= stealField; i++ {
		totalTicks += stat.number(i)
	}
	stolen := h.rate("stolen", stat.number(stealField)) / max(h.rate("ticks", totalTicks), 1)
	h.stolenShare += (stolen - h.stolenShare) * health.Interval.Minutes()
	cpu := health.CPU{LongestPause: health.SecondsOf(h.longestPause.value), Stolen: h.stolenShare}

	cgroups, _ := os.ReadFile("/proc/self/cgroup") // missing in some sandboxes
	for _, dir := range machine.CgroupDirs("/sys/fs/cgroup", string(cgroups), "cpu") {
		stat := readProcFields(filepath.Join(dir, "cpu.stat"))
		if stat.valueOf("nr_throttled") == 0 {
			continue
		}
		// cgroup v2 counts microseconds and v1 counts nanoseconds. Both sum over all CPUs.
		throttledSeconds := stat.valueOf("throttled_usec")/1e6 + stat.valueOf("throttled_time")/1e9
		share := min(h.rate(dir, throttledSeconds), 1)
		if share <= cpu.Throttled {
			continue
		}
		cpu.Throttled = share
		cpu.LimitFile = filepath.Join(dir, "cpu.max")
		limit := readProcFields(cpu.LimitFile) // quota and period
		if len(limit) == 0 {
			cpu.LimitFile = filepath.Join(dir, "cpu.cfs_quota_us")
			period := readProcFields(filepath.Join(dir, "cpu.cfs_period_us"))
			limit = append(readProcFields(cpu.LimitFile), period...)
		}
		cpu.Limit = max(limit.number(0), 0) / cmp.Or(limit.number(1), 1)
	}
	return cpu
}

// openFilesLimit returns the process's use of its file descriptor limit, or nil if that is unknown.
func openFilesLimit() []health.Limit {
	info, err := os.Stat("/proc/self/fd")
	limit, limitErr := platform.MaxOpenFiles()
	if err != nil || limitErr != nil {
		return nil
	}
	maxFiles := min(limit, math.MaxInt32)
	open := info.Size() // the number of descriptors since Linux 6.2, and 0 before
	if open == 0 {
		entries, err := os.ReadDir("/proc/self/fd")
		open = int64(len(entries))
		if err != nil {
			open = maxFiles // no descriptor is left to read the directory with
		}
	}
	return []health.Limit{{Resource: "open files", Setting: health.OpenFiles, Used: open, Max: maxFiles}}
}

// procFields holds the whitespace-separated fields at the start of a file in /proc or /sys.
type procFields []string

// readProcFields returns the fields in the first 512 bytes of a file, or nil if it is unreadable.
func readProcFields(path string) procFields {
	var text [512]byte
	n, err := platform.ReadProcFile(path, text[:])
	if err != nil {
		return nil
	}
	return strings.Fields(string(text[:n]))
}

// number returns field i as a number, or 0 if it is missing or not numeric.
func (f procFields) number(i int) (n float64) {
	if i < len(f) {
		n, _ = strconv.ParseFloat(f[i], 64)
	}
	return n
}

// valueOf returns the number that follows key in a file of key-value lines, or 0 if key is missing.
func (f procFields) valueOf(key string) float64 { return f.number(slices.Index(f, key) + 1) }
