package contexts

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"reflect"
	"syscall"
	"testing"
	"time"

	"felix/affinity/platform"
	"felix/broker"
)

func TestWriteAndFindContext(t *testing.T) {
	t.Setenv("XDG_CONFIG_HOME", t.TempDir())
	if got, err := Find(); err != nil || len(got) != 0 {
		t.Errorf("in an empty home: %v, %v", got, err)
	}
	want := broker.ReadyInfo{Listen: "127.0.0.1:5000", Ports: []uint16{5001, 5002}, Admin: "127.0.0.1:8080", CAFile: "/ca.pem", PID: os.Getpid()}
	remove, err := Write(want)
	if err != nil {
		t.Fatal(err)
	}
	if got, err := Find(); err != nil || !reflect.DeepEqual(got, []broker.ReadyInfo{want}) {
		t.Errorf("found %+v, %v, want %+v", got, err, want)
	}
	dir, _ := contextFilesDir()
	content, err := os.ReadFile(filepath.Join(dir, fmt.Sprintf("local-%d.json", os.Getpid())))
	const golden = `{"listen":"127.0.0.1:5000","ports":[5001,5002],"admin":"127.0.0.1:8080","ca_file":"/ca.pem","pid":%d}` + "\n"
	if err != nil || string(content) != fmt.Sprintf(golden, os.Getpid()) {
		t.Errorf("the file holds %s, %v", content, err)
	}
	remove()
	if got, err := Find(); err != nil || len(got) != 0 {
		t.Errorf("after it was removed: %v, %v", got, err)
	}
}

// moveService makes Find look for the service in a temporary directory instead of /run.
func moveService(t *testing.T) (run string) {
	before, run := serviceRuntimeDir, t.TempDir()
	t.Cleanup(func() { serviceRuntimeDir = before })
	serviceRuntimeDir = filepath.Join(run, "felix")
	return run
}

func TestFindContextOfService(t *testing.T) {
	expect := func(want ...broker.ReadyInfo) {
		t.Helper()
		if got, err := Find(); err != nil || !reflect.DeepEqual(got, want) {
			t.Errorf("found %+v, %v, want %+v", got, err, want)
		}
	}
	t.Setenv("HOME", t.TempDir())
	t.Setenv("XDG_CONFIG_HOME", moveService(t))
	Write(broker.ReadyInfo{Listen: "service", AdminSocket: "/closed/admin.sock", CAFile: "/closed/cert.pem", PID: 1})
	exported := filepath.Join(serviceRuntimeDir, "cert.pem")
	os.WriteFile(exported, nil, 0o644)

	t.Setenv("XDG_CONFIG_HOME", t.TempDir())
	expect()
	t.Setenv("XDG_CONFIG_HOME", "")
	expect(broker.ReadyInfo{Listen: "service", CAFile: exported, PID: 1})
	own := broker.ReadyInfo{Listen: "own", PID: os.Getpid()}
	Write(own)
	expect(own)
}

func TestNoHomeIsAnError(t *testing.T) {
	moveService(t)
	t.Setenv("XDG_CONFIG_HOME", "")
	t.Setenv("HOME", "")
	if _, err := Write(broker.ReadyInfo{Listen: "x", PID: 1}); err == nil {
		t.Error("a context was written nowhere")
	}
	if got, err := Find(); err == nil {
		t.Errorf("found without a home: %v", got)
	}
}

func TestFindContextsNewestFirst(t *testing.T) {
	dir := t.TempDir()
	write := func(name, content string, age time.Duration) {
		t.Helper()
		file := filepath.Join(dir, name)
		if err := os.WriteFile(file, []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
		at := time.Date(2026, 1, 1, 0, 0, 0, 0, time.UTC).Add(-age)
		if err := os.Chtimes(file, at, at); err != nil {
			t.Fatal(err)
		}
	}
	write("local-1.json", `{"listen":"a:1","pid":1}`, time.Hour)
	write("local-2.json", `{"listen":"a:2","pid":2}`, time.Minute)
	write("local-3.json", `{"listen":"a:3","pid":3}`, time.Second) // dead
	write("local-4.json", `{"listen":`, 0)                         // corrupt
	write("local-5.json", `{"listen":"a:2","pid":5}`, time.Hour)   // killed; its process id is in use again
	write("local-x.json", `{"listen":"a:5"}`, 0)                   // not a context file
	write("remote.json", `{"listen":"a:6"}`, 0)
	alive := func(pid int) bool { return pid != 3 }
	got, err := readContextFiles(dir, alive)
	if want := []broker.ReadyInfo{{Listen: "a:2", PID: 2}, {Listen: "a:1", PID: 1}}; err != nil || !reflect.DeepEqual(got, want) {
		t.Errorf("found %+v, %v, want %+v", got, err, want)
	}
	if _, err := os.Stat(filepath.Join(dir, "local-3.json")); !os.IsNotExist(err) {
		t.Errorf("the note of a dead process is left: %v", err)
	}
	for _, name := range []string{"local-1.json", "local-4.json", "local-x.json", "remote.json"} {
		if _, err := os.Stat(filepath.Join(dir, name)); err != nil {
			t.Errorf("%s: %v", name, err)
		}
	}
	if got, err := readContextFiles(dir, func(int) bool { return false }); err != nil || len(got) != 0 {
		t.Errorf("with no live process: %v, %v", got, err)
	}
}

func TestIsProcessAlive(t *testing.T) {
	if !platform.IsProcessAlive(os.Getpid()) || !platform.IsProcessAlive(1) {
		t.Error("a running process is taken for dead")
	}
	if platform.IsProcessAlive(1 << 30) {
		t.Error("a process that cannot exist is taken for alive")
	}
}

func TestContextErrorsNameTheDirectoryOnce(t *testing.T) {
	t.Setenv("XDG_CONFIG_HOME", os.DevNull)
	const want = os.DevNull + "/felix/contexts: not a directory"
	_, writeErr := Write(broker.ReadyInfo{})
	_, findErr := Find()
	for _, err := range []error{writeErr, findErr} {
		if !errors.Is(err, syscall.ENOTDIR) || err.Error() != want {
			t.Errorf("got %v, want %s", err, want)
		}
	}
}
