package scenario

import (
	"flag"
	"os"
	"path/filepath"
	"slices"
	"strings"
)

// PinnedRevision is the commit with which the working tree must share clusters, data directories and clients. After a
// release, replace it with the commit of that release.
const PinnedRevision = "7e4419652125" // 0.1.0-rc.1

// adaptPinnedSwarm edits a checkout of PinnedRevision, so that its swarm program can administer and inspect the brokers
// of the working tree. The client that the program tests stays unchanged.
func adaptPinnedSwarm(r *Run, checkout string) {
	for _, edit := range []struct{ file, old, new string }{
		{"perf/harness/swarm/background.go", `"/v1/cluster/commands", command`,
			`fmt.Sprintf("/v1/cluster/lanes/%d/move", lane), map[string]string{"node": command.Node}`},
		{"perf/harness/swarm/background.go", "/v1/storage/compact", "/v1/storage/purge"},
		{"broker/api/storage.go", `json:"compaction,`, `json:"purge,`},
		{"perf/harness/swarm/idle.go", `/replicate/peer\.|`,
			`/replicate/peer\.|/tableset\.\(\*Set\[.*\]\)\.Run\.|\.runResolver\.|`},
	} {
		path := filepath.Join(checkout, edit.file)
		text, err := os.ReadFile(path)
		r.Must(err)
		before, after, found := strings.Cut(string(text), edit.old)
		if !found {
			r.Fatalf("%s of revision %s lacks %q; update adaptPinnedSwarm", edit.file, PinnedRevision, edit.old)
		}
		r.Must(os.WriteFile(path, []byte(before+edit.new+after), 0o644))
	}
}

// Releases provides the programs that precede and follow the working tree in a test of upgrades. Its methods return
// absolute paths. Unless the programs are prebuilt, each call builds a program, which can take minutes.
type Releases struct {
	revision, oldDir, nextDir *string
}

// ReleaseFlags defines the flags -old, -old-programs and -next-programs.
func ReleaseFlags() Releases {
	return Releases{
		revision: flag.String("old", PinnedRevision, "git `revision` of the previous release"),
		oldDir:   flag.String("old-programs", "", "`directory` with prebuilt programs of the previous release"),
		nextDir:  flag.String("next-programs", "", "`directory` with programs that were built with -tags nextversion"),
	}
}

// Old returns a program of the previous release. pkg is its directory in the repository, such as "cmd/felixd".
// The flags are passed to go build.
func (s Releases) Old(r *Run, pkg string, flags ...string) string {
	if *s.oldDir != "" {
		return r.prebuilt(*s.oldDir, filepath.Base(pkg))
	}
	// With -trimpath, the build cache serves all checkouts of the revision.
	return r.BuildRevision(*s.revision, pkg, append(flags, "-trimpath")...)
}

// Next is like Old for the working tree with the build tag nextversion, which imitates the next release.
func (s Releases) Next(r *Run, pkg string) string {
	name := filepath.Base(pkg)
	if *s.nextDir != "" {
		return r.prebuilt(*s.nextDir, name)
	}
	path := filepath.Join(r.TempDir(), name)
	flags := append(slices.Clip(r.executables.buildFlags), "-tags", "nextversion")
	r.Must(BuildProgram(r.ctx, r.RepoRoot(), path, "./"+pkg, flags...))
	return path
}

// prebuilt returns the absolute path of a program in dir.
func (r *Run) prebuilt(dir, name string) string {
	path, err := filepath.Abs(filepath.Join(dir, name))
	r.Must(err)
	return path
}
