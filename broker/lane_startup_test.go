package broker

import (
	"runtime/pprof"
	"strings"
	"testing"
)

// The fallback occurs only where io_uring is unavailable, for example under perf/harness/nouring.
func TestFallbackFromIOURingIsLoggedOnce(t *testing.T) {
	log := &lockedBuffer{}
	b := mustStart(t, Config{Cores: 3, Logger: log.logger()})
	want := 0
	if b.store.Stats()[0].Backend == "sync" {
		want = 1
	}
	for _, text := range []string{"io_uring is not available", "seccomp profile"} {
		if got := strings.Count(log.String(), text); got != want {
			t.Errorf("the log contains %q %d times, want %d:\n%s", text, got, want, log)
		}
	}
}

func TestGoroutinesOfClusterLanesHaveTheCoreLabel(t *testing.T) {
	newTestCluster(t, "a", "b")
	var profile strings.Builder
	if err := pprof.Lookup("goroutine").WriteTo(&profile, 1); err != nil {
		t.Fatal(err)
	}
	writers := 0
	for stack := range strings.SplitSeq(profile.String(), "\n\n") {
		if !strings.Contains(stack, "/wal.(*writer).run") {
			continue
		}
		writers++
		if !strings.Contains(stack, `"core":`) {
			t.Errorf("a log writer has no label:\n%s", stack)
		}
	}
	if writers == 0 {
		t.Error("the profile has no log writer")
	}
}
