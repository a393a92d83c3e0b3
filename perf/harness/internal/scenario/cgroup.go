package scenario

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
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
