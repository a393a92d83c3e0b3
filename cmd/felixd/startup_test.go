package main

import (
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"felix/cmd/internal/contexts"
)

func TestSignalStopsTheStartup(t *testing.T) {
	dir := t.TempDir()
	t.Setenv("XDG_CONFIG_HOME", dir)
	secret := filepath.Join(dir, "secret")
	if err := os.WriteFile(secret, []byte(strings.Repeat("s", 32)), 0o600); err != nil {
		t.Fatal(err)
	}
	signals, exitCode := make(chan os.Signal, 1), make(chan int, 1)
	var output syncBuffer
	go func() {
		exitCode <- run(processEnv{
			args: []string{
				"--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0", "--data", filepath.Join(dir, "data"),
				"--cluster-peers", "127.0.0.1:1", "--cluster-secret-file", secret,
			},
			stdout: &output, stderr: &output, stopSignals: signals,
			restartWithTimerSlack: func(time.Duration) error { return nil },
		})
	}()
	eventually(t, "the CLI can find the starting broker", func() bool {
		found, _ := contexts.Find()
		return len(found) == 1 && found[0].Starting
	})
	signals <- syscall.SIGTERM
	if code := <-exitCode; code != exitOK || !strings.Contains(output.String(), "has not joined (terminated)") {
		t.Errorf("exit code %d:\n%s", code, output.String())
	}
	if found, _ := contexts.Find(); len(found) > 0 {
		t.Errorf("the context file remains: %+v", found)
	}
}
