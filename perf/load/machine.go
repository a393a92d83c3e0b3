package load

import (
	"context"
	"errors"
	"os"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"time"

	"felix/affinity/platform"
)

// Machine describes the host of the load generator. Fields that the operating system does not
// provide are zero.
type Machine struct {
	BenchmarkStartTime string `json:"time"` // start of the benchmark, RFC 3339 in UTC
	CPUModel           string `json:"cpu"`
	CPUs               int    `json:"cpus"`
	GOMAXPROCS         int    `json:"gomaxprocs"`
	MemoryMB           int64  `json:"memory_mb"`
	KernelVersion      string `json:"kernel"`
	GoVersion          string `json:"go"`
	RmemMax            int64  `json:"rmem_max"`
	WmemMax            int64  `json:"wmem_max"`
	LoadAverage        string `json:"load_average"`
}

// ThisMachine returns a description of the current host.
func ThisMachine() Machine {
	m := Machine{
		BenchmarkStartTime: time.Now().UTC().Format(time.RFC3339), GoVersion: runtime.Version(),
		CPUModel: readProcField("/proc/cpuinfo", "model name"), CPUs: runtime.NumCPU(), GOMAXPROCS: runtime.GOMAXPROCS(0),
		RmemMax: readProcInt("/proc/sys/net/core/rmem_max"), WmemMax: readProcInt("/proc/sys/net/core/wmem_max"),
	}
	m.KernelVersion = platform.KernelVersion()
	kib, _ := strconv.ParseInt(strings.TrimSuffix(readProcField("/proc/meminfo", "MemTotal"), " kB"), 10, 64)
	m.MemoryMB = kib * 1024 / 1e6
	load, _ := os.ReadFile("/proc/loadavg")
	if parts := strings.Fields(string(load)); len(parts) > 2 {
		m.LoadAverage = strings.Join(parts[:3], " ")
	}
	return m
}

// readProcField returns the value of the first "name : value" line in file, or "" if there is no such
// line.
func readProcField(file, name string) string {
	content, _ := os.ReadFile(file)
	for line := range strings.Lines(string(content)) {
		if key, value, ok := strings.Cut(line, ":"); ok && strings.TrimSpace(key) == name {
			return strings.TrimSpace(value)
		}
	}
	return ""
}

func readProcInt(file string) int64 {
	content, _ := os.ReadFile(file)
	n, _ := strconv.ParseInt(strings.TrimSpace(string(content)), 10, 64)
	return n
}

// MeasureSyncLatency returns the median duration of writing size bytes and calling fdatasync, over
// the given number of rounds, on the file system of dir. Like the write-ahead log, it overwrites
// blocks that are already allocated.
func MeasureSyncLatency(ctx context.Context, dir string, size, rounds int) (median time.Duration, err error) {
	file, err := os.CreateTemp(dir, "felix-sync-*")
	if err != nil {
		return 0, err
	}
	defer func() { err = errors.Join(err, file.Close(), os.Remove(file.Name())) }()
	const blockCount = 64
	block := make([]byte, size)
	for i := range blockCount {
		if _, err := file.WriteAt(block, int64(i*size)); err != nil {
			return 0, err
		}
	}
	if err := file.Sync(); err != nil {
		return 0, err
	}
	var took []time.Duration
	for i := range rounds {
		if err := ctx.Err(); err != nil {
			return 0, err
		}
		start := time.Now()
		if _, err := file.WriteAt(block, int64(i%blockCount*size)); err != nil {
			return 0, err
		}
		if err := platform.Datasync(file); err != nil {
			return 0, err
		}
		took = append(took, time.Since(start))
	}
	slices.Sort(took)
	return took[len(took)/2], nil
}
