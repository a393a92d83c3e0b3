package datadir

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"maps"
	"os"
	"slices"
	"sync"
	"syscall"

	"felix/affinity/platform"
)

// metaFiles reads and writes the checksummed files under meta/. It remembers their contents, so that scrub can
// restore them. The zero value is ready to use, and is safe for concurrent use.
type metaFiles struct {
	mu       sync.Mutex        // held during disk access, so that scrub cannot undo a write
	payloads map[string][]byte // by path
}

// read is like readChecksummed.
func (m *metaFiles) read(path string) ([]byte, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	payload, err := readChecksummed(path)
	if err == nil {
		m.rememberLocked(path, payload)
	}
	return payload, err
}

// write is like writeChecksummed.
func (m *metaFiles) write(path string, payload []byte, perm fs.FileMode) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	err := writeChecksummed(path, payload, perm)
	if err == nil {
		m.rememberLocked(path, payload)
	}
	return err
}

func (m *metaFiles) rememberLocked(path string, payload []byte) {
	if m.payloads == nil {
		m.payloads = map[string][]byte{}
	}
	m.payloads[path] = slices.Clone(payload)
}

// writeJSON stores value as JSON in a checksummed file that only its owner can read.
func (m *metaFiles) writeJSON(path string, value any) error {
	payload, err := json.Marshal(value)
	if err != nil {
		return err
	}
	return m.write(path, payload, 0o600)
}

// readJSON decodes a file that writeJSON wrote into value.
func (m *metaFiles) readJSON(path string, value any) error {
	payload, err := m.read(path)
	if err != nil {
		return err
	}
	return json.Unmarshal(payload, value)
}

// scrub restores each known file that is corrupt or missing. It returns an error for each file that remains so.
func (m *metaFiles) scrub(log *slog.Logger) (errs []error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, path := range slices.Sorted(maps.Keys(m.payloads)) {
		evictFromPageCache(path)
		_, cause := readChecksummed(path)
		if !isFileFault(cause) {
			continue
		}
		if err := writeChecksummed(path, m.payloads[path], 0o600); err != nil {
			errs = append(errs, unrestoredError(path, err))
			continue
		}
		log.Warn(restoredMessage, "file", path)
	}
	return errs
}

const restoredMessage = "the scrubber restored a corrupt or missing file from memory; check the disk"

func unrestoredError(path string, err error) error {
	return fmt.Errorf("restore the corrupt or missing file %s: %w; check the disk and its free space, and do not "+
		"restart the broker before this problem has ended", path, UnwrapPathError(err))
}

// isFileFault reports whether err is a failure of a file, as opposed to nil or a lack of file descriptors.
func isFileFault(err error) bool {
	return err != nil && !errors.Is(err, syscall.EMFILE) && !errors.Is(err, syscall.ENFILE)
}

// evictFromPageCache makes the next read of a file come from the device, where that is possible.
func evictFromPageCache(path string) {
	if file, err := os.Open(path); err == nil {
		_ = platform.EvictFromPageCache(file)
		file.Close()
	}
}
