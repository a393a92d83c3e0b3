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
	"felix/broker/internal/catalog/datadir"
	"felix/netio"
	"felix/netio/udp"
)

// A hostSampler measures the broker's process and machine from counters and kernel statistics. It
// never waits for an event loop or for disk I/O.
type hostSampler struct {
	monitor       *Monitor
	config        *Config
	sampleTime    time.Duration     // time of the current sample
	counterTrends map[string]*trend // recent samples of each counter, by name

	longestProcessPause recentMax // longest recent time for which the whole process did not run
	cpuStealFraction    float64   // CPU time taken by the hypervisor; a moving average over a minute

	maxSyncLatency recentMax
	// initialSyncLatencies holds the first five p99 samples. Their median is the initial baseline.
	initialSyncLatencies []health.Seconds
	baselineSyncLatency  health.Seconds // the normal p99 sync latency of this disk
	lastSyncStats        health.Disk    // latencies from the last sample that saw a sync
	lastSyncAt           time.Duration

	nonLogDiskBytes trend // disk usage outside the log, sampled every 2 minutes

	quotas quotaSampler

	schedLatency            [1]metrics.Sample // histogram of the time that goroutines wait for a CPU
	prevSchedLatencyBuckets []uint64          // its bucket counts at the previous sample
}

func (h *hostSampler) init(m *Monitor, baselineSync health.Seconds) {
	*h = hostSampler{monitor: m, config: m.config, counterTrends: map[string]*trend{}, baselineSyncLatency: baselineSync}
	h.schedLatency[0].Name = "/sched/latencies:seconds"
}

// updateCounterRate records the value of the named counter and returns its increase per second
// since the previous sample.
func (h *hostSampler) updateCounterRate(name string, value float64) float64 {
	if h.counterTrends[name] == nil {
		h.counterTrends[name] = new(trend)
	}
	return h.counterTrends[name].addCounter(h.sampleTime, value)
}

// sample measures the broker, and combines the result with the latest traffic snapshot.
func (h *hostSampler) sample(t *trafficSnapshot) health.Broker {
	config, previous := h.config, h.sampleTime
	h.sampleTime = config.Elapsed()
	lanes := config.Store.Stats()
	config.FLX.RecordUnreadResponses()
	memory := h.sampleMemory()
	state := config.State()
	b := health.Broker{
		Name:                   config.NodeName,
		State:                  "active",
		LeaderLaneCount:        len(lanes),
		Version:                config.Version,
		PID:                    os.Getpid(),
		Uptime:                 health.SecondsOf(h.sampleTime),
		Metrics:                h.brokerMetrics(t, memory.UsedBytes),
		Memory:                 memory,
		Bucket:                 config.Bucket().healthReport(),
		CPU:                    h.sampleCPU(),
		WallClockJump:          health.SecondsOf(config.SystemNow().Round(0).Sub(config.Now())),
		AuthRejections:         config.Service.Rejections(),
		Faults:                 h.monitor.Faults(),
		Limits:                 slices.Concat(h.connectionLimits(), t.catalogLimits, openFilesLimit()),
		SettingsPendingRestart: state.SettingsPendingRestart,
		Certificate:            state.Certificate,
	}
	for i, loop := range config.Loops {
		load := h.updateCounterRate("core "+strconv.Itoa(i), loop.StatsOffCore().BusyTime.Seconds())
		b.CoreLoads = append(b.CoreLoads, min(load, 1))
	}
	b.ThrottledTenants = h.quotas.sample(config.Service.Tenants(), h.sampleTime-previous)
	b.Disk = h.sampleDisk(t, lanes, b.Metrics)
	b.UDP = h.sampleUDP(b.Metrics)
	b.Metrics["busiest_core"] = slices.Max(b.CoreLoads)
	b.Metrics["starved"] = max(b.CPU.StolenFraction, b.CPU.ThrottledFraction)
	return b
}

// sampleMemory returns the use of the memory budget, and its largest users.
func (h *hostSampler) sampleMemory() health.Memory {
	service, stats := h.config.Service, h.config.Listener.Memory().Stats()
	m := health.Memory{
		UsedBytes: stats.Held(), BudgetBytes: stats.Budget, PublishInFlightLimitBytes: service.Limits().IngressBytes,
		WaitingPublishers: service.Budgets().Requests.CountWaitersWithinShareLimit(),
	}
	if tenants := service.MemoryByTenant(); len(tenants) > 0 {
		m.TopTenant, m.TopTenantBytes = tenants[0].Name, tenants[0].Bytes
	}
	if m.WaitingPublishers > 0 {
		m.TopClient, m.TopClientBytes = h.config.FLX.TopIngressClient()
	}
	return m
}

// connectionLimits compares the connections of all protocols with their limits.
func (h *hostSampler) connectionLimits() []health.ResourceLimit {
	limits, conns := h.config.Service.Limits(), h.config.Listener.Stats()
	return []health.ResourceLimit{
		{Resource: "clients", Setting: "max_client_connections", Used: conns.Clients, Max: int64(limits.Connections)},
		{Resource: "clients from one address", Setting: "max_connections_per_ip",
			Used: h.config.Listener.MaxClientsFromOneIP(), Max: int64(limits.ConnectionsPerIP)},
		{Resource: "TCP connections", Setting: health.OpenFilesSetting,
			Used: conns.TCPConnections, Max: netio.MaxTCPConnections()},
	}
}

// brokerMetrics returns the broker's traffic, memory and CPU metrics.
func (h *hostSampler) brokerMetrics(t *trafficSnapshot, memoryBytes int64) health.Metrics {
	stats := h.config.Service.Stats()
	var eventsDropped uint64
	for _, host := range h.config.Hosts {
		eventsDropped += host.Fanout.Counters.EventsDropped.Load()
	}
	m := health.Metrics{
		"in":           t.totalTraffic.InRecordsPerSec,
		"in_bytes":     t.totalTraffic.InBytesPerSec,
		"out":          t.totalTraffic.OutRecordsPerSec,
		"lag":          float64(t.totalTraffic.Lag),
		"ack_p50":      t.ackLatencies.Quantile(0.5).Seconds(),
		"ack_p99":      t.ackLatencies.Quantile(0.99).Seconds(),
		"stored":       float64(t.totalTraffic.StoredBytes),
		"subscribers":  0,
		"clients":      float64(h.config.Listener.Stats().Clients),
		"waiting":      float64(stats.SlotsWaiting),
		"memory":       float64(memoryBytes),
		"lag_records":  0,
		"dead_letters": 0,
		"out_bytes":    h.updateCounterRate("sent", float64(h.config.FLX.Stats().SentBytes)),
		"rejected":     h.updateCounterRate("rejected", float64(stats.Rejected+stats.Dropped)),
		"dropped":      h.updateCounterRate("dropped", float64(eventsDropped)),
		"cpus":         h.updateCounterRate("cpu", platform.ProcessCPUTime().Seconds()),
		"resident":     readProcFields("/proc/self/statm").numberAt(1) * float64(os.Getpagesize()),
	}
	for i := range t.subscribers {
		if t.subscribers[i].State == health.SubscriptionDisconnected {
			continue
		}
		m["subscribers"]++
		m["lag_records"] += float64(t.subscribers[i].LagRecords)
		m["dead_letters"] += float64(t.subscribers[i].DeadLetters)
	}
	return m
}

// sampleDisk measures the data directory's disk, and adds the disk metrics to m.
func (h *hostSampler) sampleDisk(t *trafficSnapshot, lanes []datadir.LaneStats, m health.Metrics) health.Disk {
	d := health.Disk{
		Path:           h.config.Dir.Path(),
		LargestStreams: t.largestStreams,
		DroppableBytes: t.droppableBytes,
		Hung:           h.monitor.watchdog.longestStall(health.DiskSlow) > watchdogInterval,
	}
	var writtenBytes, syncs, logBytes float64
	for _, lane := range lanes {
		writtenBytes += float64(lane.LogBytes + lane.ZeroedBytes)
		syncs += float64(lane.Syncs)
		logBytes += float64(lane.DiskBytes)
		d.LiveBytes += lane.LiveBytes
		d.ReclaimableBytes += lane.ReclaimableBytes
		d.ReservedBytes += lane.PreallocatedBytes
		d.Full = d.Full || lane.IsDiskFull
		d.IsHeadroomUsedUp = d.IsHeadroomUsedUp || lane.IsHeadroomUsedUp
	}
	m["disk_written"] = h.updateCounterRate("written", writtenBytes)
	m["syncs"] = h.updateCounterRate("syncs", syncs)
	h.sampleSyncLatency(&d, m["disk_written"])
	m["sync_p99"] = float64(d.SyncP99)

	disk, err := platform.StatDisk(d.Path)
	if err == nil && disk.TotalBytes() > 0 { // the lanes report a failed disk
		d.FreeBytes = disk.FreeBytes
		d.CapacityBytes = disk.TotalBytes()
		m["disk_free"] = float64(d.FreeBytes)
		d.ForecastUsage(slices.Clone(t.growingStreams), h.nonLogDiskGrowthRate(float64(disk.UsedBytes)-logBytes))
	}
	return d
}

// nonLogDiskGrowthRate returns how fast files outside the log are filling the disk, in bytes per
// second. It takes the lowest rate among the last five 2-minute periods, so that copying a single
// large file does not count as growth.
func (h *hostSampler) nonLogDiskGrowthRate(nonLogBytes float64) float64 {
	samples := &h.nonLogDiskBytes
	if samples.sampleCount == 0 || h.sampleTime-samples.times[0] >= 2*time.Minute {
		samples.add(h.sampleTime, nonLogBytes)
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
	syncs := h.config.Store.TakeSyncLatencies()
	schedSeconds := h.schedLatencyP99()
	h.maxSyncLatency.add(h.sampleTime, syncs.Quantile(1))
	if p99 := health.SecondsOf(syncs.Quantile(0.99)); p99 > 0 {
		h.lastSyncStats = health.Disk{
			SyncP99:             p99,
			BaselineSyncLatency: h.baselineSyncLatency,
			SyncLatencyFromLoad: health.Seconds(writtenBytesPerSec*secondsPerWriteRate + schedSeconds),
		}
		h.lastSyncAt = h.sampleTime
		h.updateBaselineSyncLatency()
	}
	if h.sampleTime-h.lastSyncAt <= 2*health.EvaluationInterval { // a very slow disk completes no sync in some intervals
		d.SyncP99 = h.lastSyncStats.SyncP99
		d.SyncLatencyFromLoad = h.lastSyncStats.SyncLatencyFromLoad
	}
	d.BaselineSyncLatency = h.baselineSyncLatency
	d.MaxSyncLatency = health.SecondsOf(h.maxSyncLatency.value)
}

// updateBaselineSyncLatency adjusts the disk's normal sync latency by a small step toward the latest
// sample, so that it tracks the median over time. If a disk becomes five times slower and stays so,
// the baseline reaches the new latency after nine hours.
func (h *hostSampler) updateBaselineSyncLatency() {
	p99 := h.lastSyncStats.SyncP99
	switch {
	case h.baselineSyncLatency == 0:
		h.initialSyncLatencies = append(h.initialSyncLatencies, p99)
		if len(h.initialSyncLatencies) == 5 {
			h.baselineSyncLatency = health.Median(h.initialSyncLatencies)
		}
	case h.lastSyncStats.IsSlow():
		h.baselineSyncLatency *= 1.0001
	case p99 > h.baselineSyncLatency:
		h.baselineSyncLatency *= 1.01
	default:
		h.baselineSyncLatency /= 1.01
	}
}

// schedLatencyP99 returns the 99th percentile of the time that goroutines have waited for a CPU
// since the previous call, in seconds.
func (h *hostSampler) schedLatencyP99() float64 {
	metrics.Read(h.schedLatency[:])
	histogram := h.schedLatency[0].Value.Float64Histogram()
	previous := h.prevSchedLatencyBuckets
	h.prevSchedLatencyBuckets = slices.Clone(histogram.Counts)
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
func (h *hostSampler) sampleUDP(m health.Metrics) health.UDP {
	listener := h.config.Listener
	var u health.UDP
	var datagrams, droppedDatagrams uint64
	for _, socket := range listener.UDPStats() {
		datagrams += socket.PacketsReceived
		droppedDatagrams += socket.KernelDrops
		u = health.UDP{BufferBytes: socket.ReadBufferBytes / 2, RequestedBufferBytes: udp.DefaultBufferBytes}
	}
	u.Ports = strconv.Itoa(int(listener.Addr().Port()))
	for _, port := range listener.DedicatedPorts() {
		u.Ports += fmt.Sprintf(",%d", port)
	}
	dropped := h.updateCounterRate("udp dropped", float64(droppedDatagrams))
	received := h.updateCounterRate("udp received", float64(datagrams))
	m["udp_drops"] = dropped
	if dropped > 0 {
		u.DroppedFraction = dropped / (dropped + received)
		if u.BufferBytes < u.RequestedBufferBytes {
			listener.GrowUDPBuffers()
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
		totalTicks += stat.numberAt(i)
	}
	stolen := h.updateCounterRate("stolen", stat.numberAt(stealField)) / max(h.updateCounterRate("ticks", totalTicks), 1)
	h.cpuStealFraction += (stolen - h.cpuStealFraction) * health.EvaluationInterval.Minutes()
	cpu := health.CPU{LongestPause: health.SecondsOf(h.longestProcessPause.value), StolenFraction: h.cpuStealFraction}

	cgroups, _ := os.ReadFile("/proc/self/cgroup") // missing in some sandboxes
	for _, dir := range machine.CgroupDirs("/sys/fs/cgroup", string(cgroups), "cpu") {
		stat := readProcFields(filepath.Join(dir, "cpu.stat"))
		if stat.numberAfterKey("nr_throttled") == 0 {
			continue
		}
		// cgroup v2 counts microseconds and v1 counts nanoseconds. Both sum over all CPUs.
		throttledSeconds := stat.numberAfterKey("throttled_usec")/1e6 + stat.numberAfterKey("throttled_time")/1e9
		share := min(h.updateCounterRate(dir, throttledSeconds), 1)
		if share <= cpu.ThrottledFraction {
			continue
		}
		cpu.ThrottledFraction = share
		cpu.CgroupLimitFile = filepath.Join(dir, "cpu.max")
		limit := readProcFields(cpu.CgroupLimitFile) // quota and period
		if len(limit) == 0 {
			cpu.CgroupLimitFile = filepath.Join(dir, "cpu.cfs_quota_us")
			period := readProcFields(filepath.Join(dir, "cpu.cfs_period_us"))
			limit = append(readProcFields(cpu.CgroupLimitFile), period...)
		}
		cpu.CgroupLimitCPUs = max(limit.numberAt(0), 0) / cmp.Or(limit.numberAt(1), 1)
	}
	return cpu
}

// openFilesLimit returns the process's use of its file descriptor limit, or nil if that is unknown.
func openFilesLimit() []health.ResourceLimit {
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
	return []health.ResourceLimit{{Resource: "open files", Setting: health.OpenFilesSetting, Used: open, Max: maxFiles}}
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

// numberAt returns field i as a number, or 0 if it is missing or not numeric.
func (f procFields) numberAt(i int) (n float64) {
	if i < len(f) {
		n, _ = strconv.ParseFloat(f[i], 64)
	}
	return n
}

// numberAfterKey returns the number that follows key in a file of key-value lines, or 0 if key is
// missing.
func (f procFields) numberAfterKey(key string) float64 { return f.numberAt(slices.Index(f, key) + 1) }
