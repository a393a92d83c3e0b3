package main

import (
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"felix/netio/sockets"
)

// A dataPathFixture starts brokers from several working directories of one user, on one address.
type dataPathFixture struct {
	t            *testing.T
	root, listen string
}

func newDataPathFixture(t *testing.T) *dataPathFixture {
	f := &dataPathFixture{t: t, root: t.TempDir(), listen: fmt.Sprint(sockets.RandomLoopbackHost(), ":5000")}
	for _, dir := range []string{"home", "etc", "a", "b"} {
		f.must(os.Mkdir(filepath.Join(f.root, dir), 0o700))
	}
	t.Setenv("HOME", filepath.Join(f.root, "home"))
	t.Setenv("XDG_CONFIG_HOME", t.TempDir())
	return f
}

func (f *dataPathFixture) must(err error) {
	f.t.Helper()
	if err != nil {
		f.t.Fatal(err)
	}
}

// configure writes the configuration file, and returns the flag that names it.
func (f *dataPathFixture) configure(content string) string {
	f.must(os.WriteFile(filepath.Join(f.root, "etc", "felix.yaml"), []byte(content), 0o600))
	return "--config=../etc/felix.yaml"
}

// start runs a broker in the directory workDir until it is ready. It must fail if, and only if, wantError is set.
func (f *dataPathFixture) start(workDir, wantError string, args ...string) {
	f.t.Helper()
	f.t.Chdir(filepath.Join(f.root, workDir))
	signals := make(chan os.Signal, 1)
	var stderr syncBuffer
	code := run(processEnv{
		args:    append([]string{"--listen", f.listen, "--admin", "off", "--segment-bytes", "1MiB"}, args...),
		environ: []string{"GOMEMLIMIT=off"}, stdout: stopOnBanner(signals), stderr: &stderr, stopSignals: signals,
		restartWithTimerSlack: func(time.Duration) error { return nil },
	})
	if (code == exitOK) != (wantError == "") || !strings.Contains(stderr.String(), wantError) {
		f.t.Errorf("felixd %q in %s: exit code %d, want the error %q\n%s", args, workDir, code, wantError,
			stderr.String())
	}
}

// expectBrokers checks which data directories exist.
func (f *dataPathFixture) expectBrokers(want ...string) {
	f.t.Helper()
	var got []string
	f.must(fs.WalkDir(os.DirFS(f.root), ".", func(path string, _ fs.DirEntry, err error) error {
		if filepath.Base(path) == "meta" {
			got = append(got, filepath.Dir(path))
		}
		return err
	}))
	if !slices.Equal(got, want) {
		f.t.Errorf("the data directories are %q, want %q", got, want)
	}
}

func TestTildeMeansTheHomeDirectory(t *testing.T) {
	f := newDataPathFixture(t)
	f.start("a", "", f.configure("data: ~/felix"))
	f.start("b", "", "--data=~/felix")
	f.expectBrokers("home/felix")
}

func TestDataMustBeOnePath(t *testing.T) {
	f := newDataPathFixture(t)
	f.start("a", `data takes one value, not a list; write "data: value"`, f.configure("data: [disk1, disk2]"))
	f.start("a", "zone takes one value", f.configure("zone: [east, west]"))
	f.start("a", "give one directory", f.configure("data: disk1, disk2"))
	f.start("a", "give one directory", "--data=disk1,disk2")
	f.start("a", "give one directory", f.configure(`data: ""`))
	f.start("a", "give one directory", "--data=")
	f.start("a", "give one directory", "--data=file:///felix")
	f.start("a", "does not expand", f.configure("data: $HOME/felix"))
	f.start("a", "does not expand", f.configure("data: disks/${NAME}"))
	f.start("a", "does not expand", f.configure("data: ~ann/felix"))
	f.expectBrokers()

	f.must(os.Mkdir(filepath.Join(f.root, "a", "disk1,disk2"), 0o700))
	f.start("a", "", "--data=disk1,disk2")
}

func TestRelativeDataInAFileDoesNotDependOnTheWorkingDirectory(t *testing.T) {
	f := newDataPathFixture(t)
	f.start("a", "", f.configure("data: store"))
	f.start("b", "", f.configure("data: ./store"))
	f.expectBrokers("etc/store")
}

func TestDataInTheWorkingDirectoryIsNotReplacedByANewBroker(t *testing.T) {
	for _, data := range []string{"store", "~/store"} {
		f := newDataPathFixture(t)
		existing := filepath.Join(f.root, "a", data)
		f.start("a", "", "--data", existing)
		f.start("a", existing, f.configure("data: "+data))
		f.expectBrokers("a/" + data)
	}
}

func TestStartFromAnotherDirectoryCreatesNoNewBroker(t *testing.T) {
	for data, args := range map[string][]string{"felix-data": nil, "store": {"--data", "store"}} {
		f := newDataPathFixture(t)
		f.start("a", "", args...)
		f.start("b", filepath.Join(f.root, "a", data), args...)
		f.start("a", "", args...)
		f.expectBrokers("a/" + data)

		// The remedy in the message works, and so does starting afresh after a deletion.
		f.must(os.Mkdir(filepath.Join(f.root, "b", data), 0o700))
		f.start("b", "", args...)
		f.must(os.RemoveAll(filepath.Join(f.root, "b", data)))
		f.start("etc", "", args...)
		f.expectBrokers("a/"+data, "etc/"+data)
	}
}
