package scenario

import (
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
)

// RepoRoot returns the root directory of the felix source tree. The working directory must be
// inside that tree.
var RepoRoot = sync.OnceValues(func() (string, error) {
	out, err := exec.Command("go", "list", "-f", "{{.Module.Dir}}", "felix/perf/load").CombinedOutput()
	if err != nil {
		return "", fmt.Errorf("find the felix source tree: %w: %s", err, out)
	}
	lines := strings.Split(strings.TrimSpace(string(out)), "\n")
	return lines[len(lines)-1], nil // earlier lines report module downloads
})

// RepoRoot returns the root directory of the felix source tree, or fails the scenario.
func (r *Run) RepoRoot() string {
	root, err := RepoRoot()
	r.Must(err)
	return root
}

// MinimalEnviron returns the environment of a child process that must not inherit this process's
// variables. It adds only GOCOVERDIR to the given entries, because a program that was built with
// -cover prints a warning without it.
func MinimalEnviron(entries ...string) []string {
	if dir := os.Getenv("GOCOVERDIR"); dir != "" {
		return append(entries, "GOCOVERDIR="+dir)
	}
	return entries
}

// An executableBuilder builds the executables that all scenarios of a program share, and holds
// their directory.
type executableBuilder struct {
	prebuiltDir string // value of -programs
	buildFlags  []string

	mu  sync.Mutex
	dir string // temporary directory, created by the first build
}

// Executable returns the absolute path of felixd or felix. Unless -programs is set, the first call
// builds it in the root module, so that it has the same dependency versions as a release. All
// executables are in the same directory.
func (r *Run) Executable(name string) string {
	b := r.executables
	if b.prebuiltDir != "" {
		return r.prebuilt(b.prebuiltDir, name)
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.dir == "" {
		dir, err := os.MkdirTemp("", "felix-programs-")
		r.Must(err)
		b.dir = dir
	}
	path := filepath.Join(b.dir, name)
	if _, err := os.Stat(path); err != nil {
		r.Must(os.Rename(r.Build(r.RepoRoot(), "./cmd/"+name, b.buildFlags...), path))
	}
	return path
}

// close removes the executables that were built.
func (b *executableBuilder) close() {
	if b.dir != "" {
		os.RemoveAll(b.dir)
	}
}

// Build runs "go build" with flags in dir, and returns the path of the executable, which lasts as long as the scenario.
func (r *Run) Build(dir, pkg string, flags ...string) string {
	return r.compile(dir, pkg, append([]string{"build"}, flags...))
}

func (r *Run) compile(dir, pkg string, command []string) string {
	executable := filepath.Join(r.TempDir(), filepath.Base(filepath.Join(dir, pkg)))
	cmd := exec.CommandContext(r.ctx, "go", append(command, "-o", executable, pkg)...)
	cmd.Dir = dir
	r.Output(cmd)
	return executable
}

// BuildEdited runs a go command that compiles pkg, and returns the path of the executable. sources replaces the contents
// of files, by absolute path, and leaves the working tree unchanged.
func (r *Run) BuildEdited(pkg string, sources map[string]string, command ...string) string {
	dir := r.TempDir()
	replacements := map[string]string{}
	for path, source := range sources {
		replacement := filepath.Join(dir, fmt.Sprint(len(replacements), ".go"))
		r.Must(os.WriteFile(replacement, []byte(source), 0o600))
		replacements[path] = replacement
	}
	overlay, err := json.Marshal(map[string]any{"Replace": replacements})
	r.Must(err)
	overlayPath := filepath.Join(dir, "overlay.json")
	r.Must(os.WriteFile(overlayPath, overlay, 0o600))
	return r.compile(r.RepoRoot(), pkg, append(command, "-overlay", overlayPath))
}

// BuildRevision builds a program of a git revision, and returns the path of the executable. pkg is its directory in the
// repository, such as "cmd/felixd".
func (r *Run) BuildRevision(revision, pkg string, flags ...string) string {
	dir := r.TempDir()
	unpack := exec.Command("sh", "-c", `git -C "$0" archive "$1" | tar -xC "$2"`, r.RepoRoot(), revision, dir)
	if out, err := unpack.CombinedOutput(); err != nil {
		r.Fatalf("check out revision %s: %v: %s\nin a shallow clone, run `git fetch --unshallow`", revision, err, out)
	}
	return r.Build(filepath.Join(dir, pkg), ".", flags...)
}
