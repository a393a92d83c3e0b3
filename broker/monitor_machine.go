package broker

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

	"golang.org/x/sys/unix"

	"felix/affinity/machine"
	"felix/broker/health"
	"felix/broker/inner/flx"
)

// A machineGauge measures a broker by its counters and by what the kernel tells. It waits for no core and no disk.
type machineGauge struct {
	b        *Broker
	at       time.Duration
	counters map[string]*trend

	pauses, slowest peak
	stolen          float64 // share of the CPUs, a moving average over a minute
	firstSyncs      []health.Seconds
	usualSync       health.Seconds
	lastSync        health.Disk // of the last measurement that had syncs
	syncedAt        time.Duration
	otherBytes      trend             // of the disk, outside the log; measured every 2 min
	scheduling      [1]metrics.Sample // how long goroutines have waited for a CPU
	scheduled       []uint64          // its counts at the last measurement
}

func (g *machineGauge) init(b *Broker, usualSync health.Seconds) {
	g.b, g.counters, g.usualSync = b, map[string]*trend{}, usualSync
	g.scheduling[0].Name = "/sched/latencies:seconds"
}

// rate returns by how much a counter has risen a second since the last measurement.
func (g *machineGauge) rate(name string, value float64) float64 {
	if g.counters[name] == nil {
		g.counters[name] = new(trend)
	}
	return g.counters[name].step(g.at, value)
}

func (g *machineGauge) measure(t *traffic) health.Broker {
	b, before := g.b, g.at
	g.at = b.elapsed()
	stats, pressure, cert := b.Stats(), b.server.Pressure(), b.files.cert.Load()
	leaf := cert.pair.Leaf
	m := health.Broker{
		Name: b.id.nodeID, State: "active", LedLanes: len(stats.Lanes), Version: Version(), PID: os.Getpid(),
		Uptime: health.SecondsOf(g.at), Metrics: g.figures(t, &stats, &pressure), Memory: pressure.Memory, CPU: g.cpu(),
		ClockStep: health.SecondsOf(b.wall().Round(0).Sub(b.config.Now())), Rejections: pressure.Refusals, Faults: b.faults(),
		Limits: slices.Concat(pressure.Limits, t.limits, openFiles()), PendingSettings: b.reloads.unmet.Load().pending,
		Certificate: health.Certificate{
			File: cert.file, Name: append(slices.Clip(leaf.DNSNames), leaf.Subject.CommonName)[0], Expires: leaf.NotAfter,
			SelfSigned: b.config.TLSCert == "",
		},
	}
	for i, loop := range b.group.Loops() {
		m.CoreLoads = append(m.CoreLoads, min(g.rate("core "+strconv.Itoa(i), loop.StatsOffCore().BusyTime.Seconds()), 1))
	}
	for tenant, times := range pressure.HeldBack {
		m.ThrottledTenants = append(m.ThrottledTenants, health.ThrottledTenant{Tenant: tenant, ThrottledPerSec: float64(times) / (g.at - before).Seconds()})
	}
	m.Disk, m.UDP = g.disk(t, stats.Lanes, m.Metrics), g.udp(&pressure, m.Metrics)
	m.Metrics["busiest_core"], m.Metrics["starved"] = slices.Max(m.CoreLoads), max(m.CPU.Stolen, m.CPU.Throttled)
	return m
}

func (g *machineGauge) figures(t *traffic, s *Stats, p *flx.Pressure) health.Metrics {
	var used unix.Rusage
	_ = unix.Getrusage(unix.RUSAGE_SELF, &used) // it fails for other arguments only
	f := health.Metrics{
		"in": t.total.InRecordsPerSec, "in_bytes": t.total.InBytesPerSec, "out": t.total.OutRecordsPerSec, "lag": float64(t.total.Lag),
		"ack_p50": t.acks.Quantile(0.5).Seconds(), "ack_p99": t.acks.Quantile(0.99).Seconds(),
		"stored": float64(t.total.StoredBytes), "subscribers": float64(len(t.subscribers)),
		"clients": float64(s.Connections), "waiting": float64(s.SlotsWaiting), "memory": float64(p.Memory.Bytes),
		"lag_records": 0, "dead_letters": 0,

		"out_bytes": g.rate("sent", float64(p.SentBytes)),
		"rejected":  g.rate("rejected", float64(s.PublishRefused+s.PublishDropped)),
		"dropped":   g.rate("dropped", float64(s.EventsDropped)),
		"cpus":      g.rate("cpu", float64(used.Utime.Nano()+used.Stime.Nano())/1e9),
		"resident":  readWords("/proc/self/statm").number(1) * float64(os.Getpagesize()),
	}
	for i := range t.subscribers {
		f["lag_records"] += float64(t.subscribers[i].LagRecords)
		f["dead_letters"] += float64(t.subscribers[i].DeadLetters)
	}
	return f
}

func (g *machineGauge) disk(t *traffic, lanes []LaneStats, f health.Metrics) health.Disk {
	d := health.Disk{Path: g.b.dir.path, Largest: t.biggest, Hung: g.b.watch.lasted(health.DiskSlow) > watchInterval}
	var written, syncs, own float64
	for _, lane := range lanes {
		written, syncs = written+float64(lane.LogBytes+lane.ZeroedBytes), syncs+float64(lane.Syncs)
		own, d.Full = own+float64(lane.DiskBytes), d.Full || lane.Full
	}
	f["disk_written"], f["syncs"] = g.rate("written", written), g.rate("syncs", syncs)
	g.timeSyncs(&d, f["disk_written"])
	f["sync_p99"] = float64(d.SyncP99)

	var fs unix.Statfs_t
	if unix.Statfs(d.Path, &fs) == nil && fs.Blocks > 0 { // a disk that has failed shows in its lanes
		used := int64(fs.Blocks-fs.Bfree) * fs.Bsize
		d.FreeBytes = int64(fs.Bavail) * fs.Bsize
		d.Bytes, f["disk_free"] = used+d.FreeBytes, float64(d.FreeBytes)
		d.Forecast(slices.Clone(t.growing), g.otherGrowth(float64(used)-own))
	}
	return d
}

// otherGrowth returns the bytes a second by which other files have grown in each 2 minutes of the last 10. A file
// that is copied there is no trend.
func (g *machineGauge) otherGrowth(bytes float64) float64 {
	past, least := &g.otherBytes, math.Inf(1)
	if past.n == 0 || g.at-past.at[0] >= 2*time.Minute {
		past.add(g.at, bytes)
	}
	for i := range len(past.at) - 1 {
		least = min(least, past.slope(i, i+1))
	}
	if !past.full() {
		return 0
	}
	return max(least, 0)
}

// timeSyncs fills in how long syncs take, and learns what is usual.
func (g *machineGauge) timeSyncs(d *health.Disk, writtenRate float64) {
	// A sync waits behind the other writes of the broker: 1 ms is allowed for each 2 MB/s of them.
	const busyDisk = 1e-3 / 2e6
	syncs, waited := g.b.store.meter.takeSyncs(), g.schedulingP99()
	g.slowest.add(g.at, syncs.Quantile(1))
	if p99 := health.SecondsOf(syncs.Quantile(0.99)); p99 > 0 {
		g.lastSync = health.Disk{SyncP99: p99, BaselineSync: g.usualSync, LoadInducedSync: health.Seconds(writtenRate*busyDisk + waited)}
		g.syncedAt = g.at
		g.learnUsual()
	}
	if g.at-g.syncedAt <= 2*health.Interval { // a very slow disk finishes no sync in some measurements
		d.SyncP99, d.LoadInducedSync = g.lastSync.SyncP99, g.lastSync.LoadInducedSync
	}
	d.BaselineSync, d.SlowestSync = g.usualSync, health.SecondsOf(g.slowest.value)
}

// learnUsual moves the usual time of a sync towards the median of all measurements. A disk that stays five times slower
// becomes usual in nine hours.
func (g *machineGauge) learnUsual() {
	switch now := g.lastSync.SyncP99; {
	case g.usualSync == 0:
		if g.firstSyncs = append(g.firstSyncs, now); len(g.firstSyncs) == 5 {
			g.usualSync = health.Median(g.firstSyncs)
		}
	case g.lastSync.IsSlow():
		g.usualSync *= 1.0001
	case now > g.usualSync:
		g.usualSync *= 1.01
	default:
		g.usualSync /= 1.01
	}
}

// schedulingP99 returns the seconds that goroutines have waited for a CPU since the last call.
func (g *machineGauge) schedulingP99() float64 {
	metrics.Read(g.scheduling[:])
	h, before, all := g.scheduling[0].Value.Float64Histogram(), g.scheduled, uint64(0)
	g.scheduled = slices.Clone(h.Counts)
	for i := range before {
		all += h.Counts[i] - before[i]
	}
	for i, above := len(before)-1, uint64(0); i > 0; i-- {
		if above += h.Counts[i] - before[i]; above > all/100 {
			return h.Buckets[i]
		}
	}
	return 0
}

func (g *machineGauge) udp(p *flx.Pressure, f health.Metrics) health.UDP {
	u := p.UDP
	u.Ports = strconv.Itoa(int(g.b.Addr().Port()))
	for _, port := range g.b.Ports() {
		u.Ports += fmt.Sprintf(",%d", port)
	}
	dropped, taken := g.rate("udp dropped", float64(p.Dropped)), g.rate("udp taken", float64(p.Datagrams))
	if f["udp_drops"] = dropped; dropped > 0 {
		if u.Dropped = dropped / (dropped + taken); u.BufferBytes < u.RequestedBufferBytes {
			g.b.server.GrowBuffers()
		}
	}
	return u
}

func (g *machineGauge) cpu() health.CPU {
	const steal = 8 // of the first line of /proc/stat, and the last of its times that add up
	cpu, stat, all := health.CPU{LongestPause: health.SecondsOf(g.pauses.value)}, readWords("/proc/stat"), 0.0
	for i := 1; i <= steal; i++ {
		all += stat.number(i)
	}
	stolen := g.rate("stolen", stat.number(steal)) / max(g.rate("ticks", all), 1)
	g.stolen += (stolen - g.stolen) * health.Interval.Minutes()
	cpu.Stolen = g.stolen

	own, _ := os.ReadFile("/proc/self/cgroup") // missing in some sandboxes
	for _, dir := range machine.CgroupDirs("/sys/fs/cgroup", string(own), "cpu") {
		stat := readWords(filepath.Join(dir, "cpu.stat"))
		if stat.after("nr_throttled") == 0 {
			continue
		}
		// Version 2 counts microseconds, version 1 nanoseconds; both add up all CPUs.
		share := min(g.rate(dir, stat.after("throttled_usec")/1e6+stat.after("throttled_time")/1e9), 1)
		if share <= cpu.Throttled {
			continue
		}
		cpu.Throttled, cpu.LimitFile = share, filepath.Join(dir, "cpu.max")
		limit := readWords(cpu.LimitFile)
		if len(limit) == 0 {
			cpu.LimitFile = filepath.Join(dir, "cpu.cfs_quota_us")
			limit = append(readWords(cpu.LimitFile), readWords(filepath.Join(dir, "cpu.cfs_period_us"))...)
		}
		cpu.Limit = max(limit.number(0), 0) / cmp.Or(limit.number(1), 1)
	}
	return cpu
}

// openFiles returns the limit on the descriptors of the process, if it can be read.
func openFiles() []health.Limit {
	var limit unix.Rlimit
	info, err := os.Stat("/proc/self/fd")
	if err != nil || unix.Getrlimit(unix.RLIMIT_NOFILE, &limit) != nil {
		return nil
	}
	open, most := info.Size(), int64(min(limit.Cur, math.MaxInt32))
	if open == 0 { // before Linux 6.2
		entries, err := os.ReadDir("/proc/self/fd")
		if open = int64(len(entries)); err != nil {
			open = most // there is none left to look with
		}
	}
	return []health.Limit{{Resource: "open files", Setting: health.OpenFiles, Used: open, Max: most}}
}

// words is the beginning of a file of the kernel. What is missing in it counts as 0.
type words []string

func readWords(path string) words {
	fd, err := unix.Open(path, unix.O_RDONLY|unix.O_CLOEXEC, 0) // package os takes six calls more
	if err != nil {
		return nil
	}
	defer unix.Close(fd)
	var text [512]byte
	n, _ := unix.Read(fd, text[:])
	return strings.Fields(string(text[:max(n, 0)]))
}

func (w words) number(i int) (n float64) {
	if i < len(w) {
		n, _ = strconv.ParseFloat(w[i], 64)
	}
	return n
}

// after returns the number behind a key.
func (w words) after(key string) float64 { return w.number(slices.Index(w, key) + 1) }
