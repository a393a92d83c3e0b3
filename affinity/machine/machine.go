// Package machine checks whether a Linux machine is set up well for a broker: disk, buffers, limits, CPUs, kernel.
//
// The broker runs the checks for `felix doctor`, since only its own process sees its mounts, limits and sandbox. They
// are advice. What hurts users is a problem of package health, and no check changes an exit code.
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
	"golang.org/x/sys/unix"
)

// A Mark says how a value compares with its limit.
type Mark string

const (
	OK      Mark = "ok"
	Warn    Mark = "WARN"
	Unknown Mark = "-" // the machine does not show it
)

// A Check is one thing that was looked at.
type Check struct {
	Name   string `json:"name"`
	Mark   Mark   `json:"mark"`
	Value  string `json:"value"`
	Limit  string `json:"limit"`            // what is wanted
	Remedy string `json:"remedy,omitempty"` // with Warn
	Sysctl string `json:"sysctl,omitempty"` // name=value, where that is the remedy
}

// Judge returns c with its mark. One without a value is Unknown.
func (c Check) Judge(met bool, remedy string) Check {
	switch {
	case c.Value == "":
		return c.unknown("not shown")
	case met:
		c.Mark = OK
	default:
		c.Mark, c.Remedy = Warn, remedy
	}
	return c
}

func (c Check) unknown(value string) Check {
	c.Mark, c.Value = Unknown, value
	return c
}

// A Report is the checks of one machine.
type Report struct {
	Host   string  `json:"host"`
	Boot   string  `json:"boot_id"` // the same for all processes of a running kernel
	Checks []Check `json:"checks"`
}

// An Examiner looks at the machine of this process. It may be used from any goroutine.
type Examiner struct {
	root, data string
	now        func() time.Time
	syncing    chan struct{} // holds a token while syncs are timed, so that a hung disk costs one goroutine
}

// NewExaminer returns one that finds /proc and /sys below root, which is empty but in tests. Without a data directory
// it leaves the disk out.
func NewExaminer(root, data string, now func() time.Time) *Examiner {
	return &Examiner{root, data, now, make(chan struct{}, 1)}
}

// Examine runs all checks. backend is how the broker writes its log, empty without a broker.
func (e *Examiner) Examine(backend string) *Report {
	checks := append(e.disk(), e.buffer("receive buffer", "rmem_max"), e.buffer("send buffer", "wmem_max"),
		e.openFiles(), e.governor(), e.numa(), aes(), e.cgroup(), e.kernel(), ring(backend))
	return &Report{e.read("/proc/sys/kernel/hostname"), e.read("/proc/sys/kernel/random/boot_id"), checks}
}

// read returns the content of a small file, "" where there is none.
func (e *Examiner) read(path ...string) string {
	content, _ := os.ReadFile(e.root + filepath.Join(path...))
	return strings.TrimSpace(string(content))
}

func (e *Examiner) glob(pattern string) []string {
	paths, _ := filepath.Glob(e.root + pattern) // the patterns are valid
	for i := range paths {
		paths[i] = strings.TrimPrefix(paths[i], e.root)
	}
	return paths
}

func (e *Examiner) disk() []Check {
	if e.data == "" {
		return []Check{Check{Name: "disk"}.unknown("give --data DIRECTORY")}
	}
	dir, _ := filepath.Abs(e.data) // what is wrong with it shows below
	dir, err := filepath.EvalSymlinks(dir)
	var space unix.Statfs_t
	if err := cmp.Or(err, unix.Statfs(dir, &space)); err != nil {
		return []Check{Check{Name: "disk", Value: err.Error()}.Judge(false, "Look whether the disk is mounted.")}
	}
	size := func(blocks uint64) string { return humanize.IBytes(blocks * uint64(space.Bsize)) }
	usable := space.Blocks - space.Bfree + space.Bavail // without what is reserved, as df and the problems count
	free := Check{Name: "free", Value: size(space.Bavail) + " of " + size(usable), Limit: "at least 10 %"}
	m := e.mountOf(dir)
	system := Check{Name: "file system", Value: strings.TrimSpace(m.kind + " " + m.point), Limit: "ext4 or xfs"}
	remedy := "Put " + dir + " on ext4 or xfs, which overwrite the log's files in place."
	if m.kind == "tmpfs" || m.kind == "overlay" {
		remedy = "Records go with the next boot or container. Put " + dir + " on a disk or a volume."
	}
	return []Check{
		e.drive(m.device), system.Judge(m.kind == "ext4" || m.kind == "xfs", remedy), m.check(),
		free.Judge(space.Bavail >= usable/10, "Make the disk larger, or give streams a retention."), e.sync(),
	}
}

// A mount is a line of mountinfo; see proc_pid_mountinfo(5).
type mount struct {
	device, point, kind string
	own, super          string // options of the mount, and of its file system
}

// mountOf returns the innermost mount that holds dir; of several at one point the last.
func (e *Examiner) mountOf(dir string) (m mount) {
	for line := range strings.Lines(e.read("/proc/self/mountinfo")) {
		before, after, _ := strings.Cut(line, " - ")
		own, super := strings.Fields(before), strings.Fields(after)
		if len(own) < 6 || len(super) < 3 {
			continue
		}
		point := strings.ReplaceAll(own[4], `\040`, " ")
		if strings.HasPrefix(dir+"/", strings.TrimSuffix(point, "/")+"/") && len(point) >= len(m.point) {
			m = mount{own[2], point, super[0], own[5], super[2]}
		}
	}
	return m
}

// harmfulOptions are mount options with their remedies, the worst first.
var harmfulOptions = [][2]string{
	{"ro", "Nothing can be written. The kernel's log says whether an error has made it so: dmesg"},
	{"nobarrier", "A power cut can lose acknowledged records. Mount without it."},
	{"barrier=0", "A power cut can lose acknowledged records. Mount without it."},
	{"sync", "Every write waits for the disk. Mount without it."},
	{"data=journal", "Every record is written twice. Mount without it."},
	{"discard", "Syncs can wait behind deleted files. Mount without it, and enable fstrim.timer."},
}

func (m mount) check() Check {
	c := Check{Name: "mount options", Limit: "none that harms syncs"}
	for _, harmful := range harmfulOptions {
		if c.Value = harmful[0]; slices.Contains(strings.Split(m.own+","+m.super, ","), c.Value) {
			return c.Judge(false, harmful[1])
		}
	}
	c.Value = m.own
	return c.Judge(true, "")
}

func (e *Examiner) drive(device string) Check {
	c := Check{Name: "disk", Limit: "SSD, best local NVMe"}
	path, err := filepath.EvalSymlinks(e.root + "/sys/dev/block/" + device)
	if err != nil || device == "" {
		return c.unknown("no block device")
	}
	if path = strings.TrimPrefix(path, e.root); e.read(path, "partition") != "" {
		path = filepath.Dir(path)
	}
	name := strings.TrimSpace(filepath.Base(path) + " " + e.read(path, "device/model"))
	spins := e.read(path, "queue/rotational") == "1"
	if spins && (strings.Contains(path, "/virt") || strings.Contains(name, "Virtual")) {
		return c.unknown(name + ", virtual") // these claim to spin, whatever is behind them
	}
	if c.Value = name + ", SSD"; spins {
		c.Value = name + ", spinning"
	}
	return c.Judge(!spins, "Every durable ack waits for the platter. Move the data directory to an SSD.")
}

// Bounds of timing syncs, which competes with the log for the disk.
const (
	syncRounds  = 15
	syncBudget  = 200 * time.Millisecond // no round starts after it
	syncTimeout = 2 * time.Second
)

func (e *Examiner) sync() Check {
	c := Check{Name: "sync", Value: "no answer in " + syncTimeout.String(), Limit: "at most 2 ms"}
	const remedy = "Every durable ack takes as long. Stop what else writes there, or use a faster disk."
	done, timeout := make(chan Check, 1), time.After(syncTimeout)
	select {
	case e.syncing <- struct{}{}:
	case <-timeout:
		return c.Judge(false, remedy)
	}
	go func(c Check) {
		median, err := e.timeSyncs()
		<-e.syncing
		if c.Value = fmt.Sprintf("%.2f ms for 4 KiB, median", median.Seconds()*1000); err != nil {
			done <- c.unknown(cmp.Or(errors.Unwrap(err), err).Error())
		} else {
			done <- c.Judge(median <= 2*time.Millisecond, remedy)
		}
	}(c)
	select {
	case measured := <-done:
		return measured
	case <-timeout:
		return c.Judge(false, remedy)
	}
}

// timeSyncs overwrites a block and syncs it, as the log does.
func (e *Examiner) timeSyncs() (median time.Duration, err error) {
	file, err := os.CreateTemp(e.data, ".sync-*")
	if err != nil {
		return 0, err
	}
	defer file.Close()
	if err := os.Remove(file.Name()); err != nil {
		return 0, err
	}
	var took []time.Duration
	for first := e.now(); len(took) < 2 || len(took) <= syncRounds && e.now().Sub(first) < syncBudget; {
		start := e.now()
		_, err := file.WriteAt(make([]byte, 4096), 0)
		if err := cmp.Or(err, unix.Fdatasync(int(file.Fd()))); err != nil {
			return 0, err
		}
		took = append(took, e.now().Sub(start))
	}
	took = slices.Sorted(slices.Values(took[1:])) // the first one has allocated the block
	return took[len(took)/2], nil
}

func (e *Examiner) buffer(name, key string) Check {
	const asked, recommended = 7 << 20, 16 << 20 // by package udp and by quic-go; with room to spare
	c, setting := Check{Name: name, Limit: "at least 7 MiB"}, fmt.Sprintf("net.core.%s=%d", key, recommended)
	most, err := strconv.ParseUint(e.read("/proc/sys/net/core", key), 10, 64)
	if err == nil {
		c.Value = humanize.IBytes(most)
	}
	if c = c.Judge(most >= asked, "As root, for "+setting+": felix doctor --fix"); c.Mark == Warn {
		c.Sysctl = setting
	}
	return c
}

func (e *Examiner) openFiles() Check {
	c, most := Check{Name: "open files", Limit: "at least 65,535"}, int64(0)
	_, limits, _ := strings.Cut(e.read("/proc/self/limits"), "Max open files")
	if _, err := fmt.Sscan(limits, &most); err == nil {
		c.Value = humanize.Comma(most) + " allowed"
	}
	return c.Judge(most >= 65535,
		"Clients and segments take one each. In a shell: ulimit -n 1048576. In the unit: LimitNOFILE=1048576")
}

func (e *Examiner) governor() Check {
	var all []string
	for _, file := range e.glob("/sys/devices/system/cpu/cpufreq/policy*/scaling_governor") {
		all = append(all, e.read(file))
	}
	slices.Sort(all)
	c := Check{Name: "CPU governor", Value: strings.Join(slices.Compact(all), ", "), Limit: "performance"}
	return c.Judge(c.Value == c.Limit, "An idle CPU answers late. As root: cpupower frequency-set -g performance")
}

// numa counts the nodes on whose CPUs the process may run.
func (e *Examiner) numa() Check {
	_, list, _ := strings.Cut(e.read("/proc/self/status"), "Cpus_allowed_list:")
	list, _, _ = strings.Cut(list, "\n")
	allowed, nodes, used := cpuList(list), e.glob("/sys/devices/system/node/node*/cpulist"), 0
	for _, file := range nodes {
		if slices.ContainsFunc(cpuList(e.read(file)), func(cpu int) bool { return slices.Contains(allowed, cpu) }) {
			used++
		}
	}
	c := Check{Name: "NUMA", Limit: "one node"}
	if used > 0 {
		c.Value = fmt.Sprintf("runs on %d of %d nodes", used, len(nodes))
	}
	return c.Judge(used == 1, "Records cross between sockets. In the unit: NUMAPolicy=bind, NUMAMask=0, CPUAffinity=numa")
}

// cpuList reads a list such as 0-3,8.
func cpuList(text string) (cpus []int) {
	for part := range strings.SplitSeq(text, ",") {
		var first, last int
		n, _ := fmt.Sscanf(part, "%d-%d", &first, &last)
		for cpu := first; n > 0 && cpu <= max(first, last); cpu++ {
			cpus = append(cpus, cpu)
		}
	}
	return cpus
}

func aes() Check {
	c := Check{Name: "AES", Value: "in software on " + runtime.GOARCH, Limit: "in hardware"}
	if cpu.X86.HasAES && cpu.X86.HasPCLMULQDQ || cpu.ARM64.HasAES && cpu.ARM64.HasPMULL {
		c.Value = c.Limit
	}
	return c.Judge(c.Value == c.Limit, "TLS takes several times the CPU. Give a VM the CPU model of its host.")
}

func (e *Examiner) cgroup() Check {
	c := Check{Name: "cgroup", Value: "no CPU limit", Limit: "no CPU limit"}
	cpus := e.cgroupLimit("cpu", func(dir string) (quota float64) {
		period := 1.0
		version1 := e.read(dir, "cpu.cfs_quota_us") + " " + e.read(dir, "cpu.cfs_period_us")
		fmt.Sscan(cmp.Or(e.read(dir, "cpu.max"), version1), &quota, &period)
		return quota / period
	})
	memory := e.cgroupLimit("memory", func(dir string) (bytes float64) {
		fmt.Sscan(e.read(dir, "memory.max")+e.read(dir, "memory.limit_in_bytes"), &bytes)
		return bytes
	})
	if cpus < noLimit {
		c.Value = fmt.Sprintf("%.3g CPUs", cpus)
	}
	if memory < noLimit {
		c.Value += ", " + humanize.IBytes(uint64(memory)) + " of memory"
	}
	return c.Judge(cpus == noLimit, "A used quota stops all threads. Take CPUQuota or limits.cpu out of the unit or pod.")
}

// noLimit is below what version 1 of cgroups writes for none.
const noLimit = 1 << 62

// cgroupLimit returns the least positive limit of the cgroup of the process and those above it, in either version.
func (e *Examiner) cgroupLimit(controller string, limitOf func(dir string) float64) float64 {
	least := float64(noLimit)
	for _, dir := range CgroupDirs("/sys/fs/cgroup", e.read("/proc/self/cgroup"), controller) {
		if limit := limitOf(dir); limit > 0 {
			least = min(least, limit)
		}
	}
	return least
}

// CgroupDirs returns the directories under root of the cgroups that /proc/self/cgroup names for a controller, in either
// version, and of those above them.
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

// kernel tries the socket options that package udp uses.
func (e *Examiner) kernel() Check {
	c := Check{Name: "kernel", Value: e.read("/proc/sys/kernel/osrelease"), Limit: "GRO, GSO, steering"}
	fd, err := unix.Socket(unix.AF_INET, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return c.unknown(err.Error())
	}
	defer unix.Close(fd)
	met := true
	try := func(feature string, errs ...error) {
		if cmp.Or(errs...) != nil {
			c.Value, met = c.Value+", no "+feature, false
		}
	}
	try("GRO", unix.SetsockoptInt(fd, unix.IPPROTO_UDP, unix.UDP_GRO, 1))
	try("GSO", unix.SetsockoptInt(fd, unix.IPPROTO_UDP, unix.UDP_SEGMENT, 1200))
	program := unix.SockFprog{Len: 1, Filter: &unix.SockFilter{Code: unix.BPF_RET}}
	try("steering", unix.SetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_REUSEPORT, 1),
		unix.SetsockoptSockFprog(fd, unix.SOL_SOCKET, unix.SO_ATTACH_REUSEPORT_CBPF, &program))
	return c.Judge(met, "QUIC takes more CPU. Linux has all three from 5.0 on, unless a sandbox hides them.")
}

// ring takes the broker's word for io_uring, since a seccomp filter may kill a process that tries it.
func ring(backend string) Check {
	return Check{Name: "log writes", Value: backend, Limit: "io_uring"}.Judge(backend != "sync",
		"Each sync holds a thread. Look at storage_backend, kernel.io_uring_disabled and the seccomp profile.")
}
