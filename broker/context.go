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

	"felix/affinity/platform"
	"felix/broker/internal/datadir"
)

// ReadyInfo tells clients and tools how to connect to a running broker. felixd writes it to its
// ready file and to its context file.
type ReadyInfo struct {
	Listen string   `json:"listen"` // host:port of the shared port
	Ports  []uint16 `json:"ports"`  // dedicated ports of the listening cores; may be empty
	// Kafka is the host:port of the Kafka listener, or "" if it is disabled.
	Kafka string `json:"kafka,omitempty"`
	// Admin is the host:port of the admin listener, or "" if it is disabled. The listener uses TLS
	// unless it is on a loopback address.
	Admin string `json:"admin"`
	// AdminSocket is the path of the admin API's Unix socket, or "" if there is no socket.
	AdminSocket string `json:"admin_socket,omitempty"`
	CAFile      string `json:"ca_file"`
	PID         int    `json:"pid"`
	// ConfigFile is the absolute path of felixd's configuration file.
	ConfigFile string `json:"config_file,omitempty"`
	// Starting means that only the admin listener responds so far. Listen is then the configured
	// address, whose port may be 0, and CAFile may not exist yet. A ready file never has this key.
	Starting bool `json:"starting,omitempty"`
}

// WriteFile atomically writes r to file as JSON.
func (r ReadyInfo) WriteFile(file string) error {
	content, err := json.Marshal(r)
	if err != nil {
		return err
	}
	return datadir.WriteFileAtomic(file, append(content, '\n'), 0o644)
}

// contextFilesDir returns the directory of this user's context files. A context file holds the
// ReadyInfo of a running felixd, so that the CLI can find that broker.
func contextFilesDir() (string, error) {
	base, err := os.UserConfigDir()
	if err != nil {
		return "", err
	}
	return filepath.Join(base, "felix", "contexts"), nil
}

// WriteContext writes r to a context file that FindContexts will find, and returns a function that
// deletes the file. felixd calls it. Start does not, so the CLI does not discover embedded brokers.
func WriteContext(r ReadyInfo) (remove func(), err error) {
	dir, err := contextFilesDir()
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

func pathError(path string, err error) error {
	return fmt.Errorf("%s: %w", path, datadir.UnwrapPathError(err))
}

// FindContexts returns this user's running felixd processes, the most recently started first. It
// deletes the context files of processes that have exited.
//
// If the user has no broker, it returns the machine's felixd service instead, unless
// XDG_CONFIG_HOME is set. Tests and scripts set that variable to avoid brokers that they did not
// start.
func FindContexts() (found []ReadyInfo, err error) {
	dir, err := contextFilesDir()
	if err == nil {
		found, err = readContextFiles(dir, platform.IsProcessAlive)
	}
	if len(found) == 0 && os.Getenv("XDG_CONFIG_HOME") == "" {
		if service := findSystemService(); len(service) > 0 {
			return service, nil
		}
	}
	return found, err
}

// serviceRuntimeDir is the RuntimeDirectory of felixd.service. Tests change it.
var serviceRuntimeDir = "/run/felix"

// findSystemService returns the ReadyInfo of the system-wide felixd service, without the paths that
// this user cannot access. A user who cannot read the service's data directory gets the exported
// certificate and no admin socket.
func findSystemService() []ReadyInfo {
	// An unreadable context means that this user may not use the service.
	found, _ := readContextFiles(filepath.Join(serviceRuntimeDir, "contexts"), platform.IsProcessAlive)
	exported := filepath.Join(serviceRuntimeDir, "cert.pem")
	for i, r := range found {
		if platform.CheckReadable(r.CAFile) != nil && platform.CheckReadable(exported) == nil {
			found[i].CAFile = exported
		}
		if platform.CheckWritable(r.AdminSocket) != nil {
			found[i].AdminSocket = ""
		}
	}
	return found
}

// readContextFiles reads the context files in dir, newest first. It deletes the files of processes
// that have exited.
func readContextFiles(dir string, alive func(pid int) bool) ([]ReadyInfo, error) {
	entries, err := os.ReadDir(dir)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, pathError(dir, err)
	}
	type contextFile struct {
		file    string
		written time.Time
	}
	var files []contextFile
	for _, entry := range entries {
		pid, ok := parseContextFilePID(entry.Name())
		if !ok {
			continue
		}
		file := filepath.Join(dir, entry.Name())
		if !alive(pid) {
			os.Remove(file) // fails harmlessly if another process has already deleted it
			continue
		}
		if info, err := entry.Info(); err == nil {
			files = append(files, contextFile{file, info.ModTime()})
		}
	}
	slices.SortFunc(files, func(a, b contextFile) int { return b.written.Compare(a.written) })
	var found []ReadyInfo
	for _, n := range files {
		var r ReadyInfo
		content, err := os.ReadFile(n.file)
		if err != nil || json.Unmarshal(content, &r) != nil || r.Listen == "" {
			continue
		}
		// Only one broker can listen on an address. An older file with the same address was left by
		// a killed broker whose process ID has been reused.
		if !slices.ContainsFunc(found, func(newer ReadyInfo) bool { return newer.Listen == r.Listen }) {
			found = append(found, r)
		}
	}
	return found, nil
}

// parseContextFilePID extracts the process ID from the name of a context file.
func parseContextFilePID(name string) (pid int, ok bool) {
	text, ok := strings.CutPrefix(name, "local-")
	if !ok {
		return 0, false
	}
	text, ok = strings.CutSuffix(text, ".json")
	if !ok {
		return 0, false
	}
	pid, err := strconv.Atoi(text)
	return pid, err == nil && pid > 0
}
