package broker

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"felix/broker/inner/datadir"
)

// ReadyInfo is what a running broker tells about itself: the content of felixd's ready file and of its development
// context.
type ReadyInfo struct {
	Listen string   `json:"listen"` // host:port of the shared port
	Ports  []uint16 `json:"ports"`  // own ports of the listening cores; empty when there is only the shared one
	Admin  string   `json:"admin"`  // host:port of the admin listener, with TLS off loopback; "" when there is none
	// AdminSocket is a unix socket with the same API, for the owner of the process; "" when there is none.
	AdminSocket string `json:"admin_socket,omitempty"`
	CAFile      string `json:"ca_file"`
	PID         int    `json:"pid"`
	ConfigFile  string `json:"config_file,omitempty"` // that felixd has read; absolute
}

// WriteFile writes r as JSON to file, whole or not at all.
func (r ReadyInfo) WriteFile(file string) error {
	content, err := json.Marshal(r)
	if err != nil {
		return err
	}
	return datadir.WriteFileAtomic(file, append(content, '\n'), 0o644)
}

// contextDir is where felixd leaves a note of itself for the tools of the same user.
func contextDir() (string, error) {
	base, err := os.UserConfigDir()
	if err != nil {
		return "", err
	}
	return filepath.Join(base, "felix", "contexts"), nil
}

// WriteContext leaves r where FindContexts looks, and returns a function that takes it away again. Only felixd
// calls it: embedded brokers and those of tests do not offer themselves to the command line.
func WriteContext(r ReadyInfo) (remove func(), err error) {
	dir, err := contextDir()
	if err != nil {
		return nil, err
	}
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return nil, pathError(dir, err)
	}
	file := filepath.Join(dir, fmt.Sprintf("local-%d.json", r.PID))
	if err := r.WriteFile(file); err != nil {
		return nil, pathError(file, err)
	}
	return func() { os.Remove(file) }, nil
}

func pathError(path string, err error) error { return fmt.Errorf("%s: %w", path, datadir.Cause(err)) }

// FindContexts returns the notes of the development brokers of this user that still run, the one started last first. Notes
// of processes that are gone are removed on the way.
//
// A user without a broker gets that of the machine's service, unless XDG_CONFIG_HOME says where to look: tests and
// scripts set it to keep away from brokers that are not theirs.
func FindContexts() (found []ReadyInfo, err error) {
	dir, err := contextDir()
	if err == nil {
		found, err = findContexts(dir, isProcessAlive)
	}
	if len(found) == 0 && os.Getenv("XDG_CONFIG_HOME") == "" {
		if service := findService(); len(service) > 0 {
			return service, nil
		}
	}
	return found, err
}

// serviceRuntimeDir is the RuntimeDirectory of felixd.service. Tests change it.
var serviceRuntimeDir = "/run/felix"

// findService returns the note of the service as this user can use it. Its data directory is closed to most, who get
// the exported certificate and the admin port instead.
func findService() []ReadyInfo {
	found, _ := findContexts(filepath.Join(serviceRuntimeDir, "contexts"), isProcessAlive) // what cannot be read is not for this user
	exported := filepath.Join(serviceRuntimeDir, "cert.pem")
	for i, r := range found {
		if unix.Access(r.CAFile, unix.R_OK) != nil && unix.Access(exported, unix.R_OK) == nil {
			found[i].CAFile = exported
		}
		if unix.Access(r.AdminSocket, unix.W_OK) != nil {
			found[i].AdminSocket = ""
		}
	}
	return found
}

// findContexts is FindContexts in dir, with alive saying which processes run.
func findContexts(dir string, alive func(pid int) bool) ([]ReadyInfo, error) {
	entries, err := os.ReadDir(dir)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, pathError(dir, err)
	}
	type note struct {
		file    string
		written time.Time
	}
	var notes []note
	for _, entry := range entries {
		pid, ok := contextPID(entry.Name())
		if !ok {
			continue
		}
		file := filepath.Join(dir, entry.Name())
		if !alive(pid) {
			os.Remove(file) // another tool may have been faster
			continue
		}
		if info, err := entry.Info(); err == nil {
			notes = append(notes, note{file, info.ModTime()})
		}
	}
	slices.SortFunc(notes, func(a, b note) int { return b.written.Compare(a.written) })
	var found []ReadyInfo
	for _, n := range notes {
		var r ReadyInfo
		content, err := os.ReadFile(n.file)
		if err != nil || json.Unmarshal(content, &r) != nil || r.Listen == "" {
			continue
		}
		// An address has one owner. An older note of it is of a killed broker whose process id is in use again.
		if !slices.ContainsFunc(found, func(newer ReadyInfo) bool { return newer.Listen == r.Listen }) {
			found = append(found, r)
		}
	}
	return found, nil
}

// contextPID returns the process that left the note of that name.
func contextPID(name string) (pid int, ok bool) {
	text, ok := strings.CutPrefix(name, "local-")
	if !ok {
		return 0, false
	}
	if text, ok = strings.CutSuffix(text, ".json"); !ok {
		return 0, false
	}
	pid, err := strconv.Atoi(text)
	return pid, err == nil && pid > 0
}

// isProcessAlive reports whether a process runs, whoever it belongs to.
func isProcessAlive(pid int) bool {
	err := unix.Kill(pid, 0)
	return err == nil || errors.Is(err, unix.EPERM)
}
