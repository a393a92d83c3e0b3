//go:build unix

package main

import (
	"bufio"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"felix/broker"
)

// The handler's child holds a FIFO open, so the end of the FIFO shows that the child was killed.
func TestConsumeKillsTheHandlerOfALostLease(t *testing.T) {
	f := newFixture(t, broker.Config{})
	f.mustRun("", "pub", "jobs", "slow")
	path := filepath.Join(t.TempDir(), "running")
	if err := syscall.Mkfifo(path, 0o600); err != nil {
		t.Fatal(err)
	}
	s := f.start(&syncBuffer{}, "consume", "jobs", "--group", "g", "--",
		"sh", "-c", `(echo started; exec sleep 60) >"$0" & wait`, path)
	fifo, err := os.Open(path)
	if err != nil {
		t.Fatal(err)
	}
	defer fifo.Close()
	lines := bufio.NewReader(fifo)
	readLine(t, lines)

	f.mustRun("", "group", "reset", "jobs", "g", "--to", "latest", "--yes")
	readLine(t, lines)
	for deadline := time.Now().Add(testTimeout); !strings.Contains(s.stderr.String(), "lost the lease"); {
		if time.Now().After(deadline) {
			t.Fatalf("the lost lease is not reported: %q", s.stderr.String())
		}
		f.mustRun("", "group", "ls", "jobs")
	}
	s.cancel()
	if code := s.wait(); code != exitOK {
		t.Errorf("exit code %d", code)
	}
}
