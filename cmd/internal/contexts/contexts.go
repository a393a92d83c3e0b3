package contexts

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
	"felix/broker"
)

// contextFilesDir returns the directory of this user's context files. A context file holds the
// broker.ReadyInfo of a running felixd, so that the CLI can find that broker.
func contextFilesDir() (string, error) {
	base, err := os.UserConfigDir()
	if err != nil {
		return "", err
	}
	return filepath.Join(base, "felix", "contexts"), nil
}

// Write writes r to a context file that Find will find, and returns a function that
// deletes the file. felixd calls it. broker.Start does not, so the CLI does not discover embedded brokers.
func Write(r broker.ReadyInfo) (remove func(), err error) {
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

// pathError returns an error that names path, and no other file.
func pathError(path string, err error) error {
	if pathErr, ok := errors.AsType[*fs.PathError](err); ok {
		err = pathErr.Err
	} else if linkErr, ok := errors.AsType[*os.LinkError](err); ok {
		err = linkErr.Err
	}
	return fmt.Errorf("%s: %w", path, err)
}

// Find returns this user's running felixd processes, the most recently started first. It
// deletes the context files of processes that have exited.
//
// If the user has no broker, it returns the machine's felixd service instead, unless
// XDG_CONFIG_HOME is set. Tests and scripts set that variable to avoid brokers that they did not
// start.
func Find() (found []broker.ReadyInfo, err error) {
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

// findSystemService returns the broker.ReadyInfo of the system-wide felixd service, without the paths that
// this user cannot access. A user who cannot read the service's data directory gets the exported
// certificate and no admin socket.
func findSystemService() []broker.ReadyInfo {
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
func readContextFiles(dir string, alive func(pid int) bool) ([]broker.ReadyInfo, error) {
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
	var found []broker.ReadyInfo
	for _, n := range files {
		var r broker.ReadyInfo
		content, err := os.ReadFile(n.file)
		if err != nil || json.Unmarshal(content, &r) != nil || r.Listen == "" {
			continue
		}
		// Only one broker can listen on an address. An older file with the same address was left by
		// a killed broker whose process ID has been reused.
		if !slices.ContainsFunc(found, func(newer broker.ReadyInfo) bool { return newer.Listen == r.Listen }) {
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
