package machine

import (
	"math"
	"os"
	"path/filepath"
	"strconv"
	"strings"

	"felix/affinity/platform"
)

// AvailableMemory returns the bytes of memory that this process may use: the smaller of the
// machine's memory and its cgroup's limit. It returns 0 if neither can be read.
func AvailableMemory() int64 {
	available := int64(math.MaxInt64)
	if total, err := platform.TotalMemory(); err == nil {
		available = total
	}
	cgroups, _ := os.ReadFile("/proc/self/cgroup") // missing outside Linux and in some sandboxes
	available = min(available, cgroupMemoryLimit("/sys/fs/cgroup", string(cgroups)))
	if available == math.MaxInt64 {
		return 0
	}
	return available
}

// cgroupMemoryLimit returns the smallest memory limit, in bytes, of the process's cgroup and its
// ancestors under root, or math.MaxInt64 if there is no limit. cgroups is the content of
// /proc/self/cgroup. cgroup v2 stores the limit in memory.max, and v1 in memory.limit_in_bytes.
func cgroupMemoryLimit(root, cgroups string) int64 {
	limit := int64(math.MaxInt64)
	for _, dir := range CgroupDirs(root, cgroups, "memory") {
		for _, file := range []string{"memory.max", "memory.limit_in_bytes"} {
			content, _ := os.ReadFile(filepath.Join(dir, file)) // at most one of the files exists
			if n, err := strconv.ParseInt(strings.TrimSpace(string(content)), 10, 64); err == nil && n > 0 {
				limit = min(limit, n)
			}
		}
	}
	const unlimited = 1 << 62 // cgroup v1 reports no limit as 2^63 rounded down to a page
	if limit >= unlimited {
		return math.MaxInt64
	}
	return limit
}
