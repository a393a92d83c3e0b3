package scenario

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"syscall"
	"time"
)

// A MemoryCgroup limits the memory of its processes, which includes the pages that they bring into
// the page cache. They cannot use swap space instead.
type MemoryCgroup struct {
	Dir        string
	LimitBytes int64
	UsageFile  string // name of the file in Dir with the current usage
}

var memoryControllerPattern = regexp.MustCompile(`(?m)^\d+:memory:(.*)$`)

// NewMemoryCgroup creates a cgroup that is removed when the scenario ends, or skips the scenario if
// that is not permitted. With cgroup v1, it is a child of this process's cgroup, whose limits
// therefore still apply. Version 2 does not allow that for a cgroup with processes, so there it is
// a child of the root.
func (r *Run) NewMemoryCgroup(limitBytes int64) MemoryCgroup {
	group := MemoryCgroup{LimitBytes: limitBytes, UsageFile: "memory.current"}
	parent := "/sys/fs/cgroup"
	limitFile := "memory.max"
	swapFile := "memory.swap.max"
	memberships, err := os.ReadFile("/proc/self/cgroup")
	r.Must(err)
	if match := memoryControllerPattern.FindSubmatch(memberships); match != nil {
		parent = filepath.Join("/sys/fs/cgroup/memory", string(match[1]))
		limitFile = "memory.limit_in_bytes"
		swapFile = "memory.swappiness"
		group.UsageFile = "memory.usage_in_bytes"
	}
	group.Dir, err = os.MkdirTemp(parent, "felix-")
	if err != nil {
		r.Skipf("this scenario needs root to create a memory cgroup: %v", err)
	}
	r.Cleanup(func() { r.Must(os.Remove(group.Dir)) })
	r.Must(os.WriteFile(filepath.Join(group.Dir, limitFile), fmt.Append(nil, limitBytes), 0))
	swapPath := filepath.Join(group.Dir, swapFile)
	// The file is missing if the kernel has no swap support.
	if _, err := os.Stat(swapPath); !errors.Is(err, fs.ErrNotExist) {
		r.Must(os.WriteFile(swapPath, []byte("0"), 0))
	}
	return group
}

// Launcher returns a command that enters the cgroup and then executes its further arguments. All
// pages of a program that starts in this way are charged to the cgroup.
func (g MemoryCgroup) Launcher() []string {
	return []string{"sh", "-c", `echo $$ > "$0" && exec "$@"`, filepath.Join(g.Dir, "cgroup.procs")}
}

// ThrottleCPU limits a child process to a percentage of one CPU, in periods of 100 ms. The limit lasts until lift is
// called or the scenario ends.
func (r *Run) ThrottleCPU(pid, percent int) (lift func()) {
	micros := fmt.Sprint(percent * 1000)
	return r.throttle(pid, "cpu", cgroupLimit{"cpu.cfs_quota_us", micros}, cgroupLimit{"cpu.max", micros})
}

// ThrottleWrites is like ThrottleCPU for the writes to a block device, which is given as MAJOR:MINOR.
func (r *Run) ThrottleWrites(pid int, device string, writesPerSec int) (lift func()) {
	return r.throttle(pid, "blkio",
		cgroupLimit{"blkio.throttle.write_iops_device", fmt.Sprint(device, " ", writesPerSec)},
		cgroupLimit{"io.max", fmt.Sprint(device, " wiops=", writesPerSec)})
}

type cgroupLimit struct{ file, value string }

// throttle moves a process into a new cgroup with the limit for the machine's version of cgroups. lift moves the
// process to this program's cgroup, and removes the new cgroup.
func (r *Run) throttle(pid int, v1Controller string, v1, v2 cgroupLimit) (lift func()) {
	write := func(dir, file string, value any) error {
		return os.WriteFile(filepath.Join(dir, file), fmt.Append(nil, value), 0)
	}
	root, limit := "/sys/fs/cgroup/"+v1Controller, v1
	membership := `(?m)^\d+:[^:]*\b` + v1Controller + `\b[^:]*:(.*)$`
	if _, err := os.Stat(root); err != nil {
		root, limit = "/sys/fs/cgroup", v2
		membership = `(?m)^0::(.*)$`
		r.Must(write(root, "cgroup.subtree_control", "+cpu +io"))
	}
	memberships, err := os.ReadFile("/proc/self/cgroup")
	r.Must(err)
	own := regexp.MustCompile(membership).FindSubmatch(memberships)
	if own == nil {
		r.Fatalf("this process has no cgroup in %s", root)
	}
	dir, err := os.MkdirTemp(root, "felix-")
	r.Must(err)
	isLifted := false
	lift = func() {
		if isLifted {
			return
		}
		isLifted = true
		if err := write(filepath.Join(root, string(own[1])), "cgroup.procs", pid); !errors.Is(err, syscall.ESRCH) {
			r.Must(err)
		}
		// Threads that are exiting cannot move, and keep the cgroup busy.
		err := os.Remove(dir)
		for start := time.Now(); errors.Is(err, syscall.EBUSY) && time.Since(start) < time.Minute; {
			time.Sleep(10 * time.Millisecond)
			err = os.Remove(dir)
		}
		r.Must(err)
	}
	r.Cleanup(lift)
	r.Must(write(dir, limit.file, limit.value))
	r.Must(write(dir, "cgroup.procs", pid))
	return lift
}
