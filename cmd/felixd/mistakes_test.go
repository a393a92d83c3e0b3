package main

import (
	"fmt"

	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"felix/broker"
	"felix/broker/rbac"
	"felix/broker/unstable"
	"felix/core/golden"
)

// mistakes lists common operator mistakes. The test replaces the addresses and paths with its own:
// port 5000 is a running broker, port 5080 is its admin listener, and /tmp is a temporary
// directory. By default, felixd listens on a free port, has no admin listener and keeps its data in
// /tmp/data.
var mistakes = []string{
	// The command line.
	"felixd start",
	"felixd --lissen x",
	"felixd config",
	"felixd config chek",
	// Values.
	"felixd --listen nowhere",
	"felixd --listen 127.0.0.1:70000",
	"felixd --listen 0.0.0.0:0 --auth any",
	"felixd --auth tokens --insecure-open",
	"felixd --dev-shards 0",
	"felixd --memory-budget 12QiB",
	"felixd --fsync-mode always",
	"felixd --auto-create=maybe",
	"felixd --segment-bytes 1048577",
	"felixd --max-frame-bytes 1KiB",
	"felixd --core-cpus 1",
	"felixd --auth oidc --dev-shards many",
	// Files.
	"felixd --config /tmp/none.yaml",
	"felixd --config /tmp/typo.yaml",
	"felixd --config /tmp/text",
	"felixd --config /tmp/broken.yaml",
	"felixd --tls-cert /tmp/text",
	"felixd --tls-cert /tmp/none.pem --tls-key /tmp/none.pem",
	"felixd --tls-cert /tmp/text --tls-key /tmp/text",
	"felixd --tls-cert-export /tmp/text/ca.pem",
	"felixd --tls-client-ca /tmp/text",
	"felixd --admin-key-file /tmp/text",
	"felixd --admin-key-file /tmp/open-key",
	"felixd --auth tokens --admin-socket /tmp/text",
	"felixd --ready-file /tmp/text/ready",
	// Unavailable addresses.
	"felixd --listen 127.0.0.1:5000",
	"felixd --admin 127.0.0.1:5080",
	"felixd --listen 192.0.2.1:5000",
	// Data directories.
	"felixd --data /tmp/text",
	"felixd --data /tmp/locked",
	"felixd --data /tmp/used",
	"felixd --data /tmp/no-catalog",
	"felixd --data /tmp/no-end",
	"felixd --data /tmp/cut-catalog",
	"felixd --data /tmp/no-lane",
	"felixd --data /tmp/foreign-segment",
	"felixd --data /tmp/secured --auth any",
	"felixd --data /tmp/no-signing",
}

// rawErrorPattern matches internal Go error text, which operators should not see.
var rawErrorPattern = regexp.MustCompile(`\b(dial|read|write|listen) (tcp|udp)|\b(open|stat|mkdir|read|write) /|strconv\.|json: |yaml: |x509: |tls: |` +
	`[Uu]nmarshal|\bEOF\b|context (deadline|canceled)|%!|<nil>|0x[0-9a-f]{4}|\b(client|felix|wal|udp|netio|core|catalog): [a-z]+`)

var (
	advicePattern          = regexp.MustCompile("`([^`]+)`")
	logIDPattern           = regexp.MustCompile(`:[0-9a-f]{16}\b`) // differs from run to run
	unquotedCommandPattern = regexp.MustCompile(`\bfelix (pub|sub|stream|wal)\b|\bfelixd (-|config )|\brm /`)
)

// TestProvokedErrors runs each command in mistakes and compares the errors with
// testdata/mistakes.txt. It also follows any advice in backquotes: after the suggested flags are
// added, or the suggested shell command has run, the original command must start a broker.
func TestProvokedErrors(t *testing.T) {
	dir := t.TempDir()
	t.Setenv("XDG_CONFIG_HOME", dir)
	in := func(name string) string { return filepath.Join(dir, name) }
	used, err := broker.Start(t.Context(), broker.Config{Admin: "127.0.0.1:0", DataDir: in("used"), Cores: 1})
	if err != nil {
		t.Fatal(err)
	}
	defer used.Close()
	for name, content := range map[string]string{"text": "x\n", "typo.yaml": "lissen: 127.0.0.1:1\ndev_shards: 0\n", "broken.yaml": "listen: [\n"} {
		if err := os.WriteFile(in(name), []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	err = os.WriteFile(in("open-key"), []byte(strings.Repeat("k", 32)), 0o600)
	if err == nil {
		err = os.Chmod(in("open-key"), 0o644) // regardless of the umask
	}
	if err != nil {
		t.Fatal(err)
	}
	if err := os.Mkdir(in("locked"), 0o500); err != nil {
		t.Fatal(err)
	}
	intact, err := broker.Start(t.Context(), broker.Config{DataDir: in("whole"), Cores: 1, Log: broker.LogConfig{SegmentBytes: 1 << 20}})
	if err != nil {
		t.Fatal(err)
	}
	for _, name := range []string{"orders", "prices"} {
		if err := intact.CreateStream(t.Context(), broker.StreamConfig{Name: name, Durable: true}); err != nil {
			t.Fatal(err)
		}
	}
	admin := rbac.Change{RoleBinding: &rbac.RoleBinding{User: "ann", Role: "role:admin"}}
	if err := intact.Close(); err != nil {
		t.Fatal(err)
	}
	if err := os.CopyFS(in("secured"), os.DirFS(in("whole"))); err != nil {
		t.Fatal(err)
	}
	secured, err := broker.Start(t.Context(), broker.Config{DataDir: in("secured"), Cores: 1, Log: broker.LogConfig{SegmentBytes: 1 << 20}})
	if err != nil {
		t.Fatal(err)
	}
	_, err = unstable.Catalog(secured).Access.Change(t.Context(), rbac.Identity{Root: true}, broker.DefaultName, admin)
	if err != nil {
		t.Fatal(err)
	}
	if err := secured.Close(); err != nil {
		t.Fatal(err)
	}
	for name, corrupt := range map[string]func(data string) error{
		"no-signing": func(data string) error { return os.WriteFile(filepath.Join(data, "meta", "signing"), nil, 0o600) },
		"no-catalog": func(data string) error { return os.Remove(filepath.Join(data, "meta", "catalog.journal")) },
		"no-end":     func(data string) error { return os.WriteFile(filepath.Join(data, "meta", "catalog.end"), nil, 0o600) },
		"no-lane":    func(data string) error { return os.RemoveAll(filepath.Join(data, "lanes", "lane-0")) },
		"foreign-segment": func(data string) error {
			segments, err := filepath.Glob(filepath.Join(data, "lanes", "lane-0", "*.seg"))
			if err != nil || len(segments) == 0 {
				return fmt.Errorf("segments %v, %w", segments, err)
			}
			return os.Rename(segments[0], filepath.Join(data, "lanes", "lane-0", "00000000000000aa.seg"))
		},
		"cut-catalog": func(data string) error {
			journal := filepath.Join(data, "meta", "catalog.journal")
			content, err := os.ReadFile(journal)
			if err != nil {
				return err
			}
			lines := strings.SplitAfter(string(content), "\n")
			return os.WriteFile(journal, []byte(strings.Join(lines[:len(lines)-2], "")), 0o600)
		},
	} {
		if err := os.CopyFS(in(name), os.DirFS(in("whole"))); err != nil {
			t.Fatal(err)
		}
		if err := corrupt(in(name)); err != nil {
			t.Fatal(err)
		}
	}
	toTest := strings.NewReplacer("/tmp/", dir+"/", "127.0.0.1:5000", used.Addr().String(), "127.0.0.1:5080", used.AdminAddr().String())
	toGolden := strings.NewReplacer(dir+"/", "/tmp/", used.Addr().String(), "127.0.0.1:5000", used.AdminAddr().String(), "127.0.0.1:5080",
		"(pid "+strconv.Itoa(os.Getpid())+")", "(pid 4242)")

	// runLine runs a command line and stops any broker that it starts. It returns the output with
	// the addresses and paths of the golden file.
	runLine := func(line string) (code int, message string) {
		t.Helper()
		words, err := exec.CommandContext(t.Context(), "sh", "-c", `printf '%s\0' `+toTest.Replace(line)).Output()
		if err != nil {
			t.Fatalf("%s: %v", line, err)
		}
		args := strings.Split(strings.TrimSuffix(string(words), "\x00"), "\x00")
		if args[0] != "felixd" {
			out, err := exec.CommandContext(t.Context(), args[0], args[1:]...).CombinedOutput()
			if err != nil {
				return exitFailure, string(out)
			}
			return exitOK, string(out)
		}
		signals := make(chan os.Signal, 1)
		var stderr syncBuffer
		code = run(processEnv{
			args: args[1:], stdout: stopOnBanner(signals), stderr: &stderr, stopSignals: signals, findLocalBrokers: noBrokers,
			restartWithTimerSlack: func(time.Duration) error { return nil },
			environ: []string{
				"GOMEMLIMIT=off", "FELIX_QUIC_BIND=127.0.0.1:0", "FELIX_BROKER_METRICS_BIND=off",
				"FELIX_DURABLE_STORAGE_DIR=" + in("data"),
				"FELIX_STORAGE_IO_URING=sync", // the output must not depend on whether io_uring is available
			},
		})
		return code, toGolden.Replace(stderr.String())
	}
	var text strings.Builder
	for _, line := range mistakes {
		asUser := func(run func()) { run() }
		if strings.Contains(line, "locked") {
			asUser = asNobody
		}
		var code int
		var message string
		asUser(func() { code, message = runLine(line) })
		fmt.Fprintf(&text, "$ %s\n%s[%d]\n\n", line, logIDPattern.ReplaceAllString(message, ":9f86d081884c7d65"), code)
		if raw := rawErrorPattern.FindString(message); raw != "" || code == exitOK {
			t.Errorf("%s: exit code %d, raw error text %q:\n%s", line, code, raw, message)
		}
		if command := unquotedCommandPattern.FindString(advicePattern.ReplaceAllString(message, "")); command != "" {
			t.Errorf("%s: %q is a command outside of backquotes:\n%s", line, command, message)
		}
		for _, quoted := range advicePattern.FindAllStringSubmatch(message, -1) {
			command, then := quoted[1], ""
			switch {
			case strings.HasPrefix(command, "felix "):
				continue // TestWalCatalogRebuild in cmd/felix covers the only such advice
			case strings.HasPrefix(command, "openssl "):
				continue // only an example of how to generate a key, and may not be installed
			case strings.HasPrefix(command, "-"):
				command = line + " " + command
			case !strings.HasPrefix(command, "felixd "):
				then = line
			}
			code, out := runLine(command)
			if code == exitOK && then != "" {
				code, out = runLine(then)
			}
			if code != exitOK {
				t.Errorf("suggested command %s exited with %d:\n%sIt was suggested by:\n%s", command, code, out, message)
			}
		}
	}
	const file = "testdata/mistakes.txt"
	golden.Check(t, file, text.String())
}

// stopOnBanner is a standard output that sends SIGTERM when the banner is written. An earlier signal
// would interrupt the startup.
type stopOnBanner chan<- os.Signal

func (signals stopOnBanner) Write(text []byte) (int, error) {
	if strings.Contains(string(text), "\n  listen ") {
		signals <- syscall.SIGTERM
	}
	return len(text), nil
}

// asNobody calls run with the file permissions of the user nobody if the test runs as root. Only
// the calling thread is affected, so run must not open files from other goroutines.
func asNobody(run func()) {
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	if os.Getuid() == 0 {
		unix.Setfsuid(65534)
		defer unix.Setfsuid(0)
	}
	run()
}
