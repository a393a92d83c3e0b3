package contexts

import (
	"fmt"
	"net/url"
	"os"
	"path/filepath"
	"strings"
)

// This file keeps a start from another working directory from replacing a broker with a new, empty broker.

// dataDirRecord returns the file that names the data directory of this user's last broker on an address. It returns ""
// if dataDir means the same everywhere, or if the broker takes a free port, on which it replaces no other broker.
func dataDirRecord(listen, dataDir string) (string, error) {
	if filepath.IsAbs(dataDir) || strings.HasSuffix(listen, ":0") {
		return "", nil
	}
	base, err := os.UserConfigDir()
	return filepath.Join(base, "felix", "data-directories", url.PathEscape(listen)), err
}

// CheckDataDir returns an error if the relative path dataDir does not exist, although it has led the last broker on
// the address listen to a directory that still does.
func CheckDataDir(listen, dataDir string) error {
	record, err := dataDirRecord(listen, dataDir)
	if record == "" || err != nil { // RememberDataDir reports the error.
		return nil
	}
	content, _ := os.ReadFile(record) // There may be no record yet.
	previous := string(content)
	_, previousErr := os.Stat(previous)
	_, currentErr := os.Stat(dataDir)
	if previousErr != nil || currentErr == nil || filepath.Base(previous) != filepath.Base(dataDir) {
		return nil
	}
	return fmt.Errorf("data directory %q does not exist here, but the last broker on %s used %s; "+
		"start that broker with `--data %[3]s`, or run `mkdir -p %[1]s` to get a new, empty broker",
		dataDir, listen, previous)
}

// RememberDataDir records the data directory of a broker that has started, for CheckDataDir.
func RememberDataDir(listen, dataDir string) error {
	record, err := dataDirRecord(listen, dataDir)
	if record == "" || err != nil {
		return err
	}
	absolute, err := filepath.Abs(dataDir)
	if err != nil {
		return err
	}
	if err := os.MkdirAll(filepath.Dir(record), 0o700); err != nil {
		return err
	}
	return os.WriteFile(record, []byte(absolute), 0o600)
}
