package interop

import (
	"context"
	"embed"
	"errors"
	"flag"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"go.uber.org/goleak"
)

// published is the client under test, as the package registry names it.
const (
	published        = "felix-client"
	publishedVersion = "0.6.2"
)

//go:embed scripts/*.py
var scripts embed.FS

// A testTools is what the tests of a run share. It does not change once they run.
type testTools struct {
	dir        string // everything below; removed at the end
	felixd     string // the broker
	python     string // the interpreter of the virtual environment
	scripts    string // directory with the scripts
	skipReason string // why the published client is not run; empty when it is
}

// tools is made by TestMain, before the first test.
var tools testTools

func TestMain(m *testing.M) {
	flag.Parse()
	if flag.Lookup("test.list").Value.String() != "" {
		os.Exit(m.Run()) // names only: nothing is run
	}
	dir, err := os.MkdirTemp("", "felix-interop-")
	if err != nil {
		fmt.Fprintln(os.Stderr, "interop:", err)
		os.Exit(1)
	}
	end := func(code int) {
		os.RemoveAll(dir)
		os.Exit(code)
	}
	if os.Getenv("FELIX_INTEROP") != "1" {
		tools.skipReason = "it installs a Python package; FELIX_INTEROP=1 runs it"
	} else if tools, err = makeTools(dir); err != nil {
		fmt.Fprintln(os.Stderr, "interop:", err)
		end(1)
	}
	goleak.VerifyTestMain(m, goleak.Cleanup(end))
}

// makeTools builds felixd and makes the virtual environment.
func makeTools(dir string) (testTools, error) {
	t := testTools{
		dir:     dir,
		felixd:  filepath.Join(dir, "felixd"),
		python:  filepath.Join(dir, "venv", "bin", "python"),
		scripts: filepath.Join(dir, "scripts"),
	}
	if err := installPublished(filepath.Join(dir, "venv"), t.python); err != nil {
		return t, err
	}
	if err := os.CopyFS(dir, scripts); err != nil {
		return t, err
	}
	build := []string{"build", "-o", t.felixd}
	if raceEnabled {
		build = append(build, "-race")
	}
	if out, err := run(5*time.Minute, os.Environ(), "go", append(build, "felix/cmd/felixd")...); err != nil {
		return t, fmt.Errorf("felixd does not build: %w\n%s", err, out)
	}
	return t, nil
}

// installPublished makes a virtual environment with the published client. Its error is one line.
func installPublished(venv, python string) error {
	python3, err := exec.LookPath("python3")
	if err != nil {
		return errors.New("python3 is not installed")
	}
	if out, err := run(2*time.Minute, cleanEnviron(os.Environ()), python3, "-m", "venv", venv); err != nil {
		return fmt.Errorf("python3 -m venv failed (%w): %s", err, lastLine(out))
	}
	environ := append(cleanEnviron(os.Environ()), "PIP_NO_INPUT=1", "PIP_DISABLE_PIP_VERSION_CHECK=1")
	out, err := run(3*time.Minute, environ, python, "-m", "pip", "install", "--quiet", "--retries", "2", "--timeout", "20",
		"--only-binary", ":all:", published+"=="+publishedVersion)
	if err != nil {
		return fmt.Errorf("pip install %s==%s failed (%w): %s", published, publishedVersion, err, lastLine(out))
	}
	return nil
}

// requirePythonClient skips the test unless the published client is wanted.
func requirePythonClient(t *testing.T) {
	t.Helper()
	if tools.skipReason != "" {
		t.Skip(tools.skipReason)
	}
}

// run runs a program to its end, at most for bound, and returns what it printed.
func run(timeout time.Duration, environ []string, name string, args ...string) (string, error) {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	cmd := exec.CommandContext(ctx, name, args...)
	cmd.Env = environ
	cmd.WaitDelay = 5 * time.Second
	out, err := cmd.CombinedOutput()
	if ctx.Err() != nil {
		err = fmt.Errorf("not finished after %v", timeout)
	}
	return string(out), err
}

// cleanEnviron returns environ without the variables that tune a broker or a client.
func cleanEnviron(environ []string) []string {
	return slices.DeleteFunc(slices.Clone(environ), func(entry string) bool { return strings.HasPrefix(entry, "FELIX_") })
}

func lastLine(text string) string {
	text = strings.TrimSpace(text)
	return text[strings.LastIndexByte(text, '\n')+1:]
}

// The published client must not be changed, and a test that silently ran another version would prove nothing.
func TestPublishedClientVersion(t *testing.T) {
	requirePythonClient(t)
	d := startDriver(t, synchronous)
	if d.version != publishedVersion || d.module != publishedVersion {
		t.Fatalf("version %q, module %q; want %q", d.version, d.module, publishedVersion)
	}
}

func TestMissingPythonErrorIsOneLine(t *testing.T) {
	venv := filepath.Join(t.TempDir(), "venv")
	t.Setenv("PATH", t.TempDir())
	err := installPublished(venv, filepath.Join(venv, "bin", "python"))
	if err == nil || strings.Contains(err.Error(), "\n") {
		t.Fatalf("without python3 on the PATH the error is %q", err)
	}
	if _, err := os.Stat(venv); !errors.Is(err, fs.ErrNotExist) {
		t.Fatalf("something was made at %s: %v", venv, err)
	}
}
