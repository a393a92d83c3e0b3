package main

import (
	"archive/tar"
	"bytes"
	"compress/gzip"
	"io/fs"
	"maps"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"time"
)

// A fileTree maps relative paths to file contents. It stores no timestamps, owners or modes, so
// those of the build machine cannot leak into an artifact.
type fileTree map[string][]byte

// loadTree reads the named files and directories, which are relative to dir.
func loadTree(dir string, names ...string) (fileTree, error) {
	t := fileTree{}
	for _, name := range names {
		if err := fs.WalkDir(os.DirFS(dir), name, func(name string, entry fs.DirEntry, err error) error {
			if err == nil && !entry.IsDir() {
				t[name], err = os.ReadFile(filepath.Join(dir, name))
			}
			return err
		}); err != nil {
			return nil, err
		}
	}
	return t, nil
}

// save writes the files below dir.
func (t fileTree) save(dir string) error {
	for name, content := range t {
		file := filepath.Join(dir, name)
		if err := os.MkdirAll(filepath.Dir(file), 0o755); err != nil {
			return err
		}
		if err := os.WriteFile(file, content, fileModeOf(name)); err != nil {
			return err
		}
	}
	return nil
}

// names returns the paths in sorted order.
func (t fileTree) names() []string { return slices.Sorted(maps.Keys(t)) }

// replacePathPrefix returns a new tree with only the files whose paths start with oldPrefix, and
// replaces that prefix with newPrefix.
func (t fileTree) replacePathPrefix(oldPrefix, newPrefix string) fileTree {
	moved := fileTree{}
	for name, content := range t {
		if rest, ok := strings.CutPrefix(name, oldPrefix); ok {
			moved[newPrefix+rest] = content
		}
	}
	return moved
}

// fileModeOf returns the permissions of a file. Only files in bin and sbin directories are
// executable.
func fileModeOf(name string) fs.FileMode {
	if strings.HasSuffix(path.Dir(name), "bin") {
		return 0o755
	}
	return 0o644
}

// tarGz returns the tree as a tar.gz file in which every entry has the given timestamp. All
// entries belong to root, except the writable directories, which belong to imageUserID. A file with
// the same content as the preceding file becomes a hard link.
func (t fileTree) tarGz(stamp time.Time, writable ...string) ([]byte, error) {
	headers := map[string]tar.Header{}
	for _, name := range append(t.names(), writable...) {
		headers[name] = tar.Header{Name: name, Mode: int64(fileModeOf(name)), Size: int64(len(t[name]))}
		for dir := path.Dir(name); dir != "."; dir = path.Dir(dir) {
			headers[dir] = tar.Header{Name: dir + "/", Mode: 0o755}
		}
	}
	for _, dir := range writable {
		headers[dir] = tar.Header{Name: dir + "/", Mode: 0o755, Uid: imageUserID, Gid: imageUserID}
	}
	var plain bytes.Buffer
	w := tar.NewWriter(&plain)
	previous := ""
	for _, name := range slices.Sorted(maps.Keys(headers)) {
		header := headers[name]
		header.ModTime = stamp
		if header.Size > 0 && bytes.Equal(t[name], t[previous]) {
			header.Typeflag, header.Linkname, header.Size = tar.TypeLink, previous, 0
		}
		previous = name
		if err := w.WriteHeader(&header); err != nil {
			return nil, err
		}
		if _, err := w.Write(t[name][:header.Size]); err != nil {
			return nil, err
		}
	}
	err := w.Close()
	return gzipped(plain.Bytes()), err
}

func gzipped(content []byte) []byte {
	var packed bytes.Buffer
	w, _ := gzip.NewWriterLevel(&packed, gzip.BestCompression) // fails only for an invalid level
	w.Write(content)                                           // writing to a bytes.Buffer cannot fail
	w.Close()
	return packed.Bytes()
}
