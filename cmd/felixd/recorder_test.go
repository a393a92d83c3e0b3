package main

import (
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"path/filepath"
	"runtime/trace"
	"strings"
	"testing"

	"felix/broker/health"
)

func TestRecentLogIsBounded(t *testing.T) {
	r := newStallRecorder()
	r.Write(make([]byte, 2*maxRecentLogBytes))
	if n := len(r.recentLog()); n > maxRecentLogBytes {
		t.Errorf("%d bytes of one line are kept", n)
	}
	var all strings.Builder
	for i := range 3000 {
		fmt.Fprintf(io.MultiWriter(r, &all), "%1000d\n", i)
	}
	got := string(r.recentLog())
	if len(got) > maxRecentLogBytes || len(got) < maxRecentLogBytes/2 || !strings.HasSuffix(all.String(), "\n"+got) {
		t.Errorf("%d bytes are kept, or they are not the last lines", len(got))
	}
}

// The test triggers a stall capture in its own process. A broker that is then started on the same
// data directory serves the diagnostics.
func TestStallDiagnosticsAreSaved(t *testing.T) {
	for _, always := range []bool{false, true} {
		r, data := newStallRecorder(), t.TempDir()
		fmt.Fprintln(r, "core 0 is stalled")
		stop := r.start(filepath.Join(data, health.StallDumpDir), always, slog.New(slog.DiscardHandler))
		trace.Log(t.Context(), "", "before the stall")
		r.stallDetected <- struct{}{}
		r.onStall() // must not block during the first capture
		stop()
		if trace.IsEnabled() {
			t.Error("tracing is still enabled after stop")
		}

		d := startDaemon(t, []string{"FELIX_NO_SUCH=1"}, "--data", data, "--segment-bytes", "1MiB",
			"--profiling", map[bool]string{false: "none", true: "trace"}[always])
		has := func(path, text string) bool {
			response, err := (&http.Client{Timeout: testTimeout}).Get("http://" + d.Admin + path)
			if err != nil {
				t.Fatal(err)
			}
			defer response.Body.Close()
			body, _ := io.ReadAll(response.Body)
			return strings.Contains(string(body), text)
		}
		want := map[string]string{"goroutines.txt": "TestStallDiagnosticsAreSaved", "log": "core 0 is stalled", "trace": " trace\x00"}
		for _, name := range health.StallDumpFiles() {
			if !has("/debug/stall?file="+name, want[name]) {
				t.Errorf("%s does not contain %q", name, want[name])
			}
		}
		before := has("/debug/stall?file=trace", "before the stall")
		if traces := has("/debug/pprof/goroutine?debug=1", "runtime/trace."); before != always || traces != always {
			t.Errorf("trace %v: the time before the stall is kept: %v, felixd traces: %v", always, before, traces)
		}
		if !has("/debug/log", "FELIX_NO_SUCH") {
			t.Error("the log does not contain the startup warning")
		}
		if !has("/debug/stall?file=../meta/secret", "invalid_request") {
			t.Error("another file of the data directory is served")
		}
	}
}
