package main

import (
	"fmt"
	"io"
	"net/http"
	"os"
	"regexp"
	"strconv"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"felix/affinity"
)

func TestPinnedLayoutAndProfiles(t *testing.T) {
	allowed, err := affinity.AllowedCPUs()
	if err != nil || len(allowed) < 2 {
		t.Skipf("the test needs two CPUs, and has %v (%v)", allowed, err)
	}
	d := startDaemon(t, []string{"GOMAXPROCS="}, "--core-shards", "1", "--profiling=contention", "--segment-bytes",
		"1MiB")
	for _, tt := range []struct{ path, pattern string }{
		{"/v1/machine", fmt.Sprintf("%d of %d without a core", len(allowed)-1, len(allowed))},
		{"/debug/pprof/mutex?debug=1", "sampling period=100"},
		{"/debug/pprof/block?debug=1", "felix/"},
		{"/debug/pprof/goroutine?debug=1", `"core":"0".*\n(#.*\n)*#.*core\.\(\*Loop\)\.run\+`},
		{"/debug/pprof/goroutine?debug=1", `"core":"0".*\n(#.*\n)*#.*wal\.\(\*segmentManager\)\.run`},
	} {
		response, err := (&http.Client{Timeout: testTimeout}).Get("http://" + d.Admin + tt.path)
		if err != nil {
			t.Fatal(err)
		}
		body, err := io.ReadAll(response.Body)
		response.Body.Close()
		if err != nil || !regexp.MustCompile(tt.pattern).Match(body) {
			t.Errorf("%s does not match %s (%v):\n%s", tt.path, tt.pattern, err, body)
		}
	}

	threads, err := os.ReadDir(fmt.Sprintf("/proc/%d/task", d.cmd.Process.Pid))
	if err != nil {
		t.Fatal(err)
	}
	var onCoreCPU []string
	for _, thread := range threads {
		id, _ := strconv.Atoi(thread.Name())
		name, _ := os.ReadFile(fmt.Sprintf("/proc/%d/comm", id))
		var mask unix.CPUSet
		// The kernel chooses the mask of io_uring's workers, and a thread may have exited.
		if !strings.HasPrefix(string(name), "iou-") && unix.SchedGetaffinity(id, &mask) == nil && mask.IsSet(allowed[0]) {
			onCoreCPU = append(onCoreCPU, thread.Name())
		}
	}
	if len(onCoreCPU) != 2 {
		t.Errorf("threads %v may run on CPU %d, want the core's loop and the reader of its UDP socket",
			onCoreCPU, allowed[0])
	}
}
