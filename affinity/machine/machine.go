package machine

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/dustin/go-humanize"
	"golang.org/x/sys/cpu"

	"felix/affinity/platform"
)

// A Status is the result of a check.
type Status string

// The possible results of a check.
const (
	OK      Status = "ok"
	Warn    Status = "WARN"
	Unknown Status = "-" // the host does not expose the value
)

// A Check is the result of inspecting one property of the host.
type Check struct {
	Name        string `json:"name"`
	Status      Status `json:"status"`
	Observed    string `json:"value"`
	Recommended string `json:"limit"`            // the recommended value
	Remedy      string `json:"remedy,omitempty"` // set if the status is Warn
	SysctlFix   string `json:"sysctl,omitempty"` // name=value, if a sysctl is the remedy
}

// Evaluate returns a copy of c with its status set. The status is Unknown if c has no observed
// value, OK if the recommendation is met, and otherwise Warn, in which case the remedy is set too.
func (c Check) Evaluate(met bool, remedy string) Check {
	switch {
	case c.Observed == "":
		return c.withUnknownStatus("not available")
	case met:
		c.Status = OK
	default:
		c.Status, c.Remedy = Warn, remedy
	}
	return c
}

// withUnknownStatus returns c with the status Unknown. value explains why the check has no result.
func (c Check) withUnknownStatus(value string) Check {
	c.Status, c.Observed = Unknown, value
	return c
}

// A Report holds the results of all checks on one host.
type Report struct {
	Host   string  `json:"host"`
	BootID string  `json:"boot_id"` // identifies the running kernel, also across containers
	Checks []Check `json:"checks"`
}

// An Inspector checks the host on which this process runs. It is safe for concurrent use.
type Inspector struct {
	systemPathPrefix, dataDir string
	now                       func() time.Time
	// syncTestSemaphore is held while the sync latency is measured, so that a hung disk blocks at
	// most one goroutine.
	syncTestSemaphore chan struct{}
}

// NewInspector returns an Inspector that reads /proc and /sys below the directory root, which is ""
// except in tests. If dataDir is "", the disk checks are skipped.
func NewInspector(root, dataDir string, now func() time.Time) *Inspector {
	return &Inspector{root, dataDir, now, make(chan struct{}, 1)}
}

// Inspect runs all checks. It blocks for up to 2 s while it times disk syncs. backend names the
// broker's I/O backend and is empty if no broker is running.
func (e *Inspector) Inspect(backend string, layout CPULayout) *Report {
	if len(layout.AllowedCPUs) == 0 {
		layout.AllowedCPUs = e.mainThreadCPUs()
	}
	checks := append(e.checkDisk(),
		e.checkSocketBuffer("receive buffer", "rmem_max"),
		e.checkSocketBuffer("send buffer", "wmem_max"),
		e.checkOpenFileLimit(),
		e.checkCPUGovernor(),
		e.checkNUMA(layout.AllowedCPUs),
	)
	checks = append(checks, e.checkCPULayout(layout)...)
	checks = append(checks,
		checkAES(),
		e.checkCgroup(),
		e.checkKernel(),
		checkIOBackend(backend),
	)
	return &Report{e.readSystemFile("/proc/sys/kernel/hostname"), e.readSystemFile("/proc/sys/kernel/random/boot_id"), checks}
}

// readSystemFile returns the trimmed content of a small file, or "" if the file cannot be read.
func (e *Inspector) readSystemFile(path ...string) string {
	content, _ := os.ReadFile(e.systemPathPrefix + filepath.Join(path...))
	return strings.TrimSpace(string(content))
}

func (e *Inspector) glob(pattern string) []string {
	paths, _ := filepath.Glob(e.systemPathPrefix + pattern) // the patterns are valid
	for i := range paths {
		paths[i] = strings.TrimPrefix(paths[i], e.systemPathPrefix)
	}
	return paths
}

func (e *Inspector) checkDisk() []Check {
	if e.dataDir == "" {
		return []Check{Check{Name: "disk"}.withUnknownStatus("pass --data DIRECTORY")}
	}
	dir, _ := filepath.Abs(e.dataDir) // an invalid path is reported below
	dir, err := filepath.EvalSymlinks(dir)
	space, statErr := platform.StatDisk(dir)
	if err := cmp.Or(err, statErr); err != nil {
		return []Check{Check{Name: "disk", Observed: err.Error()}.Evaluate(false, "Check that the disk is mounted.")}
	}
	size := func(bytes int64) string { return humanize.IBytes(uint64(bytes)) }
	usable := space.TotalBytes()
	free := Check{Name: "free", Observed: size(space.FreeBytes) + " of " + size(usable), Recommended: "at least 10 %"}
	m := e.mountOf(dir)
	system := Check{Name: "file system", Observed: strings.TrimSpace(m.fsType + " " + m.mountPoint), Recommended: "ext4 or xfs"}
	remedy := "Put " + dir + " on ext4 or xfs, which overwrite the log's files in place."
	if m.fsType == "tmpfs" || m.fsType == "overlay" {
		remedy = "Records are lost when the host reboots or the container is replaced. Put " + dir + " on a disk or a volume."
	}
	return []Check{
		e.checkDevice(m.device), system.Evaluate(m.fsType == "ext4" || m.fsType == "xfs", remedy), m.checkOptions(),
		free.Evaluate(space.FreeBytes >= usable/10, "Enlarge the disk, or set retention limits on streams."),
		e.checkSyncLatency(),
	}
}

// A mount is a parsed line of /proc/self/mountinfo; see proc_pid_mountinfo(5).
type mount struct {
	device, mountPoint, fsType      string
	mountOptions, superblockOptions string // per-mount and per-superblock options
}

// mountOf returns the innermost mount that contains dir. If several mounts share a mount point, it
// returns the last.
func (e *Inspector) mountOf(dir string) (m mount) {
	for line := range strings.Lines(e.readSystemFile("/proc/self/mountinfo")) {
		before, after, _ := strings.Cut(line, " - ")
		own, super := strings.Fields(before), strings.Fields(after)
		if len(own) < 6 || len(super) < 3 {
			continue
		}
		point := strings.ReplaceAll(own[4], `\040`, " ")
		if strings.HasPrefix(dir+"/", strings.TrimSuffix(point, "/")+"/") && len(point) >= len(m.mountPoint) {
			m = mount{own[2], point, super[0], own[5], super[2]}
		}
	}
	return m
}

// harmfulMountOptions lists mount options that harm durability or latency, with their remedies,
// most severe first.
var harmfulMountOptions = [][2]string{
	{"ro", "The file system is read-only. Check dmesg for a disk error."},
	{"nobarrier", "A power cut can lose acknowledged records. Mount without it."},
	{"barrier=0", "A power cut can lose acknowledged records. Mount without it."},
	{"sync", "Every write waits for the disk. Mount without it."},
	{"data=journal", "Every record is written twice. Mount without it."},
	{"discard", "Syncs can be delayed by file deletions. Mount without it, and enable fstrim.timer."},
}

func (m mount) checkOptions() Check {
	c := Check{Name: "mount options", Recommended: "no harmful options"}
	for _, harmful := range harmfulMountOptions {
		c.Observed = harmful[0]
		if slices.Contains(strings.Split(m.mountOptions+","+m.superblockOptions, ","), c.Observed) {
			return c.Evaluate(false, harmful[1])
		}
	}
	c.Observed = m.mountOptions
	return c.Evaluate(true, "")
}

func (e *Inspector) checkDevice(device string) Check {
	c := Check{Name: "disk", Recommended: "SSD, ideally local NVMe"}
	path, err := filepath.EvalSymlinks(e.systemPathPrefix + "/sys/dev/block/" + device)
	if err != nil || device == "" {
		return c.withUnknownStatus("no block device")
	}
	path = strings.TrimPrefix(path, e.systemPathPrefix)
	if e.readSystemFile(path, "partition") != "" {
		path = filepath.Dir(path)
	}
	name := strings.TrimSpace(filepath.Base(path) + " " + e.readSystemFile(path, "device/model"))
	rotational := e.readSystemFile(path, "queue/rotational") == "1"
	if rotational && (strings.Contains(path, "/virt") || strings.Contains(name, "Virtual")) {
		return c.withUnknownStatus(name + ", virtual") // virtual disks always claim to be rotational
	}
	c.Observed = name + ", SSD"
	if rotational {
		c.Observed = name + ", spinning"
	}
	return c.Evaluate(!rotational, "Every durable ack waits for a rotating disk. Move the data directory to an SSD.")
}

// These constants limit the measurement of the sync latency, because the measurement competes with
// the write-ahead log for the disk.
const (
	syncTestRounds     = 15
	syncTestTimeBudget = 200 * time.Millisecond // no round starts after this time
	syncTestTimeout    = 2 * time.Second
)

func (e *Inspector) checkSyncLatency() Check {
	c := Check{Name: "sync", Observed: "no response in " + syncTestTimeout.String(), Recommended: "at most 2 ms"}
	const remedy = "Every durable ack takes this long. Stop other writers on this disk, or use a faster disk."
	done, timeout := make(chan Check, 1), time.After(syncTestTimeout)
	select {
	case e.syncTestSemaphore <- struct{}{}:
	case <-timeout:
		return c.Evaluate(false, remedy)
	}
	go func(c Check) {
		median, err := e.measureSyncLatency()
		<-e.syncTestSemaphore
		c.Observed = fmt.Sprintf("%.2f ms for 4 KiB, median", median.Seconds()*1000)
		if err != nil {
			done <- c.withUnknownStatus(cmp.Or(errors.Unwrap(err), err).Error())
		} else {
			done <- c.Evaluate(median <= 2*time.Millisecond, remedy)
		}
	}(c)
	select {
	case measured := <-done:
		return measured
	case <-timeout:
		return c.Evaluate(false, remedy)
	}
}

// measureSyncLatency returns the median time to overwrite and sync a 4 KiB block, which resembles a
// log write.
func (e *Inspector) measureSyncLatency() (median time.Duration, err error) {
	file, err := os.CreateTemp(e.dataDir, ".sync-*")
	if err != nil {
		return 0, err
	}
	defer file.Close()
	if err := os.Remove(file.Name()); err != nil {
		return 0, err
	}
	var durations []time.Duration
	for first := e.now(); len(durations) < 2 || len(durations) <= syncTestRounds && e.now().Sub(first) < syncTestTimeBudget; {
		start := e.now()
		_, err := file.WriteAt(make([]byte, 4096), 0)
		if err := cmp.Or(err, platform.Datasync(file)); err != nil {
			return 0, err
		}
		durations = append(durations, e.now().Sub(start))
	}
	durations = slices.Sorted(slices.Values(durations[1:])) // the first sync also allocated the block
	return durations[len(durations)/2], nil
}

func (e *Inspector) checkSocketBuffer(name, key string) Check {
	// Package udp and quic-go request 7 MiB. The recommendation leaves a margin.
	const requested, recommended = 7 << 20, 16 << 20
	c, setting := Check{Name: name, Recommended: "at least 7 MiB"}, fmt.Sprintf("net.core.%s=%d", key, recommended)
	limit, err := strconv.ParseUint(e.readSystemFile("/proc/sys/net/core", key), 10, 64)
	if err == nil {
		c.Observed = humanize.IBytes(limit)
	}
	c = c.Evaluate(limit >= requested, "To set "+setting+", run as root: felix doctor --fix")
	if c.Status == Warn {
		c.SysctlFix = setting
	}
	return c
}

func (e *Inspector) checkOpenFileLimit() Check {
	c, limit := Check{Name: "open files", Recommended: "at least 65,535"}, int64(0)
	_, limits, _ := strings.Cut(e.readSystemFile("/proc/self/limits"), "Max open files")
	if _, err := fmt.Sscan(limits, &limit); err == nil {
		c.Observed = humanize.Comma(limit) + " allowed"
	}
	return c.Evaluate(limit >= 65535,
		"Each connection and segment needs a file descriptor. In a shell: ulimit -n 1048576. In the unit: LimitNOFILE=1048576")
}

func (e *Inspector) checkCPUGovernor() Check {
	var all []string
	for _, file := range e.glob("/sys/devices/system/cpu/cpufreq/policy*/scaling_governor") {
		all = append(all, e.readSystemFile(file))
	}
	slices.Sort(all)
	c := Check{Name: "CPU governor", Observed: strings.Join(slices.Compact(all), ", "), Recommended: "performance"}
	return c.Evaluate(c.Observed == c.Recommended, "An idle CPU responds slowly. As root: cpupower frequency-set -g performance")
}

// checkNUMA counts the NUMA nodes on whose CPUs the process may run.
func (e *Inspector) checkNUMA(allowed []int) Check {
	nodes, used := e.glob("/sys/devices/system/node/node*/cpulist"), 0
	for _, file := range nodes {
		isAllowed := func(cpu int) bool { return slices.Contains(allowed, cpu) }
		if slices.ContainsFunc(parseCPUList(e.readSystemFile(file)), isAllowed) {
			used++
		}
	}
	c := Check{Name: "NUMA", Recommended: "one node"}
	if used > 0 {
		c.Observed = fmt.Sprintf("runs on %d of %d nodes", used, len(nodes))
	}
	return c.Evaluate(used == 1,
		"Memory access across NUMA nodes is slow. In the unit: NUMAPolicy=bind, NUMAMask=0, CPUAffinity=numa")
}

// parseCPUList parses a CPU list such as "0-3,8".
func parseCPUList(text string) (cpus []int) {
	for part := range strings.SplitSeq(text, ",") {
		var first, last int
		n, _ := fmt.Sscanf(part, "%d-%d", &first, &last)
		for cpu := first; n > 0 && cpu <= max(first, last); cpu++ {
			cpus = append(cpus, cpu)
		}
	}
	return cpus
}

func checkAES() Check {
	c := Check{Name: "AES", Observed: "in software on " + runtime.GOARCH, Recommended: "in hardware"}
	if cpu.X86.HasAES && cpu.X86.HasPCLMULQDQ || cpu.ARM64.HasAES && cpu.ARM64.HasPMULL {
		c.Observed = c.Recommended
	}
	return c.Evaluate(c.Observed == c.Recommended, "TLS needs several times more CPU. Give a VM the CPU model of its host.")
}

func (e *Inspector) checkCgroup() Check {
	c := Check{Name: "cgroup", Observed: "no CPU limit", Recommended: "no CPU limit"}
	cpus := e.cgroupLimit("cpu", func(dir string) (quota float64) {
		period := 1.0
		version1 := e.readSystemFile(dir, "cpu.cfs_quota_us") + " " + e.readSystemFile(dir, "cpu.cfs_period_us")
		fmt.Sscan(cmp.Or(e.readSystemFile(dir, "cpu.max"), version1), &quota, &period)
		return quota / period
	})
	memory := e.cgroupLimit("memory", func(dir string) (bytes float64) {
		fmt.Sscan(e.readSystemFile(dir, "memory.max")+e.readSystemFile(dir, "memory.limit_in_bytes"), &bytes)
		return bytes
	})
	if cpus < noCgroupLimit {
		c.Observed = fmt.Sprintf("%.3g CPUs", cpus)
	}
	if memory < noCgroupLimit {
		c.Observed += ", " + humanize.IBytes(uint64(memory)) + " of memory"
	}
	return c.Evaluate(cpus == noCgroupLimit,
		"An exhausted quota throttles all threads. Remove CPUQuota from the unit, or limits.cpu from the pod.")
}

// noCgroupLimit stands for the absence of a cgroup limit. cgroup v1 reports a missing limit as an
// even larger number, so any value from noCgroupLimit up means unlimited.
const noCgroupLimit = 1 << 62

// cgroupLimit returns the smallest positive limit among the process's cgroup and its ancestors. It
// supports cgroup v1 and v2.
func (e *Inspector) cgroupLimit(controller string, limitOf func(dir string) float64) float64 {
	least := float64(noCgroupLimit)
	for _, dir := range CgroupDirs("/sys/fs/cgroup", e.readSystemFile("/proc/self/cgroup"), controller) {
		if limit := limitOf(dir); limit > 0 {
			least = min(least, limit)
		}
	}
	return least
}

// CgroupDirs returns the directory of the process's cgroup for the given controller, followed by
// the directories of its ancestors. root is the cgroup mount point, and cgroups is the content of
// /proc/self/cgroup. Both cgroup v1 and v2 are supported.
func CgroupDirs(root, cgroups, controller string) (dirs []string) {
	for line := range strings.Lines(cgroups) {
		_, line, _ = strings.Cut(strings.TrimSpace(line), ":")
		controllers, group, ok := strings.Cut(line, ":")
		top := root
		if slices.Contains(strings.Split(controllers, ","), controller) {
			top = filepath.Join(root, controllers)
		} else if !ok || controllers != "" {
			continue
		}
		for dir := filepath.Clean("/" + group); dir != "/"; dir = filepath.Dir(dir) {
			dirs = append(dirs, filepath.Join(top, dir))
		}
		dirs = append(dirs, top)
	}
	return dirs
}

// checkIOBackend evaluates the backend that the broker reports. It does not probe io_uring itself,
// because a seccomp filter may kill a process that tries.
func checkIOBackend(backend string) Check {
	return Check{Name: "log writes", Observed: backend, Recommended: "io_uring"}.Evaluate(backend != "sync",
		"Each sync blocks a thread. Check storage_backend, kernel.io_uring_disabled and the seccomp profile.")
}
