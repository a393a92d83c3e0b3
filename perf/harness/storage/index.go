package main

import (
	"fmt"
	"os/exec"
	"regexp"
	"time"
)

var indexResultPattern = regexp.MustCompile(`heap_bytes=(\d+) longest_lock_hold_us=(\d+)`)

// runIndex runs a test of package wal, because neither a log of 1 TiB nor the time for which a lock
// is held can be had from the outside. It always measures the source tree, whatever -programs says.
func runIndex(r *run) {
	const (
		maxHeapBytes = 160 * miB
		maxLockHold  = time.Millisecond
	)
	gib := scaled(1024)
	cmd := exec.CommandContext(r.Context(), "go", "test", "./wal", "-count", "1", "-vet", "off", "-v",
		"-run", "^TestIndexOfLargeLane$", "-large.gib", fmt.Sprint(gib))
	cmd.Dir = r.RepoRoot()
	output, err := cmd.CombinedOutput()
	match := indexResultPattern.FindStringSubmatch(string(output))
	if match == nil {
		r.Fatalf("%v: no result in the output (error: %v):\n%s", cmd, err, output)
	}
	heapBytes := r.parseInt(match[1])
	lockHold := time.Duration(r.parseInt(match[2])) * time.Microsecond
	r.report(fmt.Sprintf("Index of a %d GiB lane with 256 shards (synthetic segments)", gib),
		fmt.Sprintf("%.1f MiB of heap; longest hold of the lane's lock %v", ratio(heapBytes, miB), lockHold),
		"at most 160 MiB and 1 ms", heapBytes <= maxHeapBytes && lockHold <= maxLockHold)
	if err != nil {
		r.Fatalf("%v: %v:\n%s", cmd, err, output)
	}
}
