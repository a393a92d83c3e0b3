package main

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"unsafe"

	"golang.org/x/sys/unix"

	"felix/perf/harness/internal/scenario"
)

// runLarge measures several rows on one log that is much larger than the broker's page cache.
func runLarge(r *run) {
	logBytes := int64(*largeLogGB * 1e9)
	limitBytes := int64(*largeMemoryGB*1e9) / miB * miB
	if logBytes < 2*limitBytes {
		r.Fatalf("-large-gb %v must be at least twice -large-memory-gb %v", *largeLogGB, *largeMemoryGB)
	}
	group := r.NewMemoryCgroup(limitBytes)
	n := r.newNode(r.TempDir(), defaultSegmentBytes)
	n.Config.Command = append(group.Launcher(), n.Config.Command...)
	n.start()

	data := n.newPointData()
	log := n.buildMixedLog(logBytes, data)
	n.checkMemoryLimit(group, "writing")
	r.ReportIdleBroker(n.Node.Node)
	wide := n.measureRestart(10_000)
	n.measureSparseReplay(log)
	n.measurePointReads(data)
	n.measureFullReplay(log)
	n.checkMemoryLimit(group, "the replay")
	n.measureDelete(log, wide...)
}

// checkMemoryLimit ends the scenario unless the broker is in the cgroup and the page cache holds no
// more of its files than the limit. The broker must just have written or read more than the limit.
func (n *node) checkMemoryLimit(group scenario.MemoryCgroup, activity string) {
	members := strings.Fields(n.readFile(filepath.Join(group.Dir, "cgroup.procs")))
	if !slices.Contains(members, fmt.Sprint(n.PID)) {
		n.Fatalf("the broker is not in the cgroup %s", group.Dir)
	}
	charged := n.parseInt(n.readFile(filepath.Join(group.Dir, group.UsageFile)))
	cached := n.pageCacheBytes()
	measured := fmt.Sprintf("%s of %s in the page cache; %s charged to the cgroup",
		formatBytes(cached), formatBytes(n.diskBytes()), formatBytes(charged))
	if cached > group.LimitBytes {
		n.Fatalf("the memory limit of %s has no effect: %s", formatBytes(group.LimitBytes), measured)
	}
	n.report("Memory limit after "+activity, measured, "at most "+formatBytes(group.LimitBytes), true)
}

// pageCacheBytes returns how much of the broker's files is in the page cache, whichever cgroup the
// pages are charged to. It reads no file content.
func (n *node) pageCacheBytes() (total int64) {
	pageBytes := os.Getpagesize()
	n.ForEachFile(n.Config.DataDir, func(path string) error {
		file, err := os.Open(path)
		if err != nil {
			return err
		}
		defer file.Close()
		info, err := file.Stat()
		if err != nil || info.Size() == 0 {
			return err
		}
		mapping, err := unix.Mmap(int(file.Fd()), 0, int(info.Size()), unix.PROT_READ, unix.MAP_SHARED)
		if err != nil {
			return fmt.Errorf("map %s: %w", path, err)
		}
		defer unix.Munmap(mapping)
		pages := make([]byte, (len(mapping)+pageBytes-1)/pageBytes)
		_, _, errno := unix.Syscall(unix.SYS_MINCORE,
			uintptr(unsafe.Pointer(&mapping[0])), uintptr(len(mapping)), uintptr(unsafe.Pointer(&pages[0])))
		if errno != 0 {
			return fmt.Errorf("mincore %s: %w", path, errno)
		}
		for _, flags := range pages {
			total += int64(flags&1) * int64(pageBytes)
		}
		return nil
	})
	return total
}
