package settings

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
)

// isPath reports whether a value is the path of a file or a directory.
func (v ResolvedSetting) isPath() bool {
	kind, mayBeOff := strings.CutSuffix(v.AllowedValues, ", or off")
	return slices.Contains([]string{"path", "file", "PEM file", "directory"}, kind) && !(mayBeOff && v.Text == "off")
}

// resolvePath returns the path that a user means by text. A leading ~ is the home directory, and a relative path
// starts at baseDir, unless that is empty. It rejects a spelling that would create a path with a mistaken name.
func resolvePath(text, baseDir string) (string, error) {
	path := text
	switch first, rest, _ := strings.Cut(text, "/"); {
	case text == "":
		return "", nil
	case first == "~":
		home, err := os.UserHomeDir()
		if err != nil {
			return "", fmt.Errorf("%w; give an absolute path", err)
		}
		path = filepath.Join(home, rest)
	case baseDir != "" && !filepath.IsAbs(text):
		path = filepath.Join(baseDir, text)
	}
	switch {
	case !isMissing(path):
	case !isMissing(text):
		literal, _ := filepath.Abs(text) // cannot fail, because the working directory exists
		return "", fmt.Errorf("it means %s, which does not exist, but %s does; give the absolute path", path, literal)
	case strings.Contains("/"+text, "/$") || text[0] == '~' && !strings.HasPrefix(text, "~/"):
		return "", errors.New("felix does not expand variables or ~USER; give the absolute path")
	}
	return path, nil
}

// checkDataDir rejects an empty path, which would select a temporary directory, a list of directories and a URL.
func checkDataDir(path, text string) error {
	if strings.TrimSpace(text) == "" ||
		(strings.Contains(text, ",") || strings.Contains(text, "://")) && isMissing(path) {
		return errors.New("give one directory as a path; to use several disks, combine them into one volume")
	}
	return nil
}

func isMissing(path string) bool {
	_, err := os.Stat(path)
	return errors.Is(err, fs.ErrNotExist)
}
