package datadir

import (
	"fmt"
	"os"
	"slices"

	"felix/wal"
)

// EnsureEmpty creates dir if necessary, and returns an error if it contains anything but
// lost+found.
func EnsureEmpty(dir string) error {
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return fmt.Errorf("create %s: %w; use a directory that this user can write", dir, UnwrapPathError(err))
	}
	names, err := wal.OSFS{}.ReadDir(dir)
	names = slices.DeleteFunc(names, func(name string) bool { return name == "lost+found" })
	if len(names) > 0 {
		return fmt.Errorf("%s is not empty (it contains %s); use a new directory", dir, names[0])
	}
	return err
}
