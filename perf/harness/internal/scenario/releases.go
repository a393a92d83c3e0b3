package scenario

import (
	"flag"
	"path/filepath"
	"slices"
)

// PinnedRevision is the commit of the previous release, whose data and clients must work with the working tree.
const PinnedRevision = "7bf76b15"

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
func (s Releases) Old(r *Run, pkg string) string {
	if *s.oldDir != "" {
		return r.prebuilt(*s.oldDir, filepath.Base(pkg))
	}
	// With -trimpath, the build cache serves all checkouts of the revision.
	return r.BuildRevision(*s.revision, pkg, "-trimpath")
}

// Next is like Old for the working tree with the build tag nextversion, which imitates the next release.
func (s Releases) Next(r *Run, pkg string) string {
	if *s.nextDir != "" {
		return r.prebuilt(*s.nextDir, filepath.Base(pkg))
	}
	return r.Build(r.RepoRoot(), "./"+pkg, append(slices.Clip(r.executables.buildFlags), "-tags", "nextversion")...)
}

// prebuilt returns the absolute path of a program in dir.
func (r *Run) prebuilt(dir, name string) string {
	path, err := filepath.Abs(filepath.Join(dir, name))
	r.Must(err)
	return path
}
