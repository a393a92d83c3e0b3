package frozen

import (
	"archive/tar"
	"bytes"
	"crypto/sha256"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/klauspost/compress/zstd"

	"felix/core/compat"
)

// The names of the archives of each version.
const (
	standalone = "standalone"
	cluster    = "cluster"
	backup     = "backup"
	restored   = "restored" // from firstWithGaps on
)

func archivesOf(v compat.Version) []string {
	if v < firstWithGaps {
		return []string{standalone, cluster, backup}
	}
	return []string{standalone, cluster, backup, restored}
}

const (
	archiveSuffix = ".tar.zst"
	checksumsFile = "SHA256SUMS"
	notesFile     = "notes.json"
	// blockBytes is the alignment of the commit groups in a segment.
	blockBytes = 4096
)

// A tree holds the contents of files by their relative paths.
type tree map[string][]byte

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func errorOf[T any](_ T, err error) error { return err }

func versionDir(v compat.Version) string { return filepath.Join("testdata", fmt.Sprint("v", v)) }

func readTree(t *testing.T, dir string) tree {
	files := tree{}
	must(t, fs.WalkDir(os.DirFS(dir), ".", func(name string, entry fs.DirEntry, err error) error {
		if err == nil && !entry.IsDir() {
			files[name], err = os.ReadFile(filepath.Join(dir, name))
		}
		return err
	}))
	return files
}

// writeSparse creates a file without writing its trailing zeros, which fill most segments.
func writeSparse(t *testing.T, path string, content []byte) {
	used, zeros := content, make([]byte, blockBytes)
	for bytes.HasSuffix(used, zeros) {
		used = used[:len(used)-blockBytes]
	}
	must(t, os.MkdirAll(filepath.Dir(path), 0o700))
	must(t, os.WriteFile(path, used, 0o600))
	must(t, os.Truncate(path, int64(len(content))))
}

// pack returns an archive without owners and times. Its large window lets replicas share their bytes.
func pack(t *testing.T, files tree) []byte {
	var packed bytes.Buffer
	compressor, err := zstd.NewWriter(&packed,
		zstd.WithEncoderLevel(zstd.SpeedBestCompression), zstd.WithWindowSize(64<<20))
	must(t, err)
	w := tar.NewWriter(compressor)
	for _, name := range slices.Sorted(maps.Keys(files)) {
		must(t, w.WriteHeader(&tar.Header{Name: name, Mode: 0o600, Size: int64(len(files[name]))}))
		must(t, errorOf(w.Write(files[name])))
	}
	must(t, w.Close())
	must(t, compressor.Close())
	return packed.Bytes()
}

// unpack calls visit for each file of an archive.
func unpack(t *testing.T, v compat.Version, archive string, visit func(name string, content []byte)) {
	file, err := os.Open(filepath.Join(versionDir(v), archive+archiveSuffix))
	must(t, err)
	defer file.Close()
	decompressor, err := zstd.NewReader(file, zstd.WithDecoderConcurrency(1), zstd.WithDecoderLowmem(false))
	must(t, err)
	defer decompressor.Close()
	r := tar.NewReader(decompressor)
	for {
		header, err := r.Next()
		if err == io.EOF {
			return
		}
		must(t, err)
		content := make([]byte, header.Size)
		must(t, errorOf(io.ReadFull(r, content)))
		visit(header.Name, content)
	}
}

// checksums returns the checksums of a version's archives in the format of sha256sum.
func checksums(v compat.Version, files tree) (text []byte) {
	for _, name := range archivesOf(v) {
		text = fmt.Appendf(text, "%x  %s\n", sha256.Sum256(files[name+archiveSuffix]), name+archiveSuffix)
	}
	return text
}
