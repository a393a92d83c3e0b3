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

// A tree is the contents of files by their relative paths. It has no times, owners or modes, so those of the machine
// that builds cannot get into an artifact.
type tree map[string][]byte

// load reads the named files and directories of dir.
func load(dir string, names ...string) (tree, error) {
	t := tree{}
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
func (t tree) save(dir string) error {
	for name, content := range t {
		file := filepath.Join(dir, name)
		if err := os.MkdirAll(filepath.Dir(file), 0o755); err != nil {
			return err
		}
		if err := os.WriteFile(file, content, modeOf(name)); err != nil {
			return err
		}
	}
	return nil
}

func (t tree) names() []string { return slices.Sorted(maps.Keys(t)) }

// moved returns the files whose paths begin with from, with to in its place.
func (t tree) moved(from, to string) tree {
	moved := tree{}
	for name, content := range t {
		if rest, ok := strings.CutPrefix(name, from); ok {
			moved[to+rest] = content
		}
	}
	return moved
}

// modeOf makes the files of bin and sbin executable.
func modeOf(name string) fs.FileMode {
	if strings.HasSuffix(path.Dir(name), "bin") {
		return 0o755
	}
	return 0o644
}

// archive returns the tree as tar.gz. All is root's, except for the directories writable, which are imageUser's.
// A file with the content of the one before it becomes a hard link.
func (t tree) archive(stamp time.Time, writable ...string) ([]byte, error) {
	headers := map[string]tar.Header{}
	for _, name := range append(t.names(), writable...) {
		headers[name] = tar.Header{Name: name, Mode: int64(modeOf(name)), Size: int64(len(t[name]))}
		for dir := path.Dir(name); dir != "."; dir = path.Dir(dir) {
			headers[dir] = tar.Header{Name: dir + "/", Mode: 0o755}
		}
	}
	for _, dir := range writable {
		headers[dir] = tar.Header{Name: dir + "/", Mode: 0o755, Uid: imageUser, Gid: imageUser}
	}
	var plain bytes.Buffer
	w, previous := tar.NewWriter(&plain), ""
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
	w := gzip.NewWriter(&packed)
	w.Write(content) // a buffer takes everything
	w.Close()
	return packed.Bytes()
}
