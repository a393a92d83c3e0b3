package main

import (
	"bytes"
	"crypto/sha256"
	"errors"
	"flag"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"time"

	"github.com/dustin/go-humanize"

	"felix/broker"
)

// placeholder stands for the version in the files beside this one. Helm accepts it, so the chart renders as it lies.
const placeholder = "0.0.0-dev"

var (
	architectures = []string{"amd64", "arm64"}
	// versionPattern is what dpkg, rpm, Helm and image tags all accept.
	versionPattern = regexp.MustCompile(`^\d+\.\d+\.\d+(-[0-9a-z]+(\.[0-9a-z]+)*)?`)
)

func main() {
	out := flag.String("o", "dist", "directory for the release, new or empty")
	version := flag.String("version", versionPattern.FindString(broker.Version()), "version of the release")
	arch := flag.String("arch", strings.Join(architectures, ","), "architectures")
	if flag.Parse(); flag.NArg() > 0 {
		flag.Usage()
		os.Exit(2)
	}
	r, err := newRelease(".", *version, strings.Split(*arch, ","))
	if err == nil {
		err = r.write(*out)
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, "release:", err)
		os.Exit(1)
	}
}

// A release is one version of a clone.
type release struct {
	root    string // of the clone
	version string
	archs   []string
	time    time.Time // of the commit; the only time that artifacts have
}

// newRelease describes the release of the clone that dir is in.
func newRelease(dir, version string, archs []string) (*release, error) {
	if version == "" || versionPattern.FindString(version) != version {
		return nil, fmt.Errorf("-version is %q; give one such as 1.2.3 or 1.2.3-rc.1", version)
	}
	for _, arch := range archs {
		if !slices.Contains(architectures, arch) {
			return nil, fmt.Errorf("-arch has %q; give %s, or both", arch, strings.Join(architectures, " or "))
		}
	}
	root, err := output(exec.Command("git", "-C", dir, "rev-parse", "--show-toplevel"))
	if err != nil {
		return nil, fmt.Errorf("%w; run this in a clone: a release has the time of its commit", err)
	}
	date, err := output(exec.Command("git", "-C", dir, "log", "-1", "--no-show-signature", "--format=%cI"))
	if err != nil {
		return nil, err
	}
	committed, err := time.Parse(time.RFC3339, date)
	return &release{root, version, archs, committed.UTC()}, err
}

// write builds the release and puts it into the directory out. SHA256SUMS comes last, so it marks a whole one.
func (r *release) write(out string) error {
	if entries, _ := os.ReadDir(out); len(entries) > 0 {
		return fmt.Errorf("-o is %q, which is not empty; remove it, or give another directory", out)
	}
	work, err := os.MkdirTemp("", "felix-release-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(work)

	// The programs of this machine are always built: manuals and completions are what they print.
	programs := map[string]tree{}
	for _, arch := range append([]string{runtime.GOARCH}, r.archs...) {
		if programs[arch] == nil {
			if programs[arch], err = r.compile(arch, filepath.Join(work, arch)); err != nil {
				return err
			}
		}
	}
	documents, err := r.documents(filepath.Join(work, runtime.GOARCH, "bin"))
	if err != nil {
		return err
	}
	artifacts, err := r.pack(programs, documents)
	if err != nil {
		return err
	}
	if err := artifacts.save(out); err != nil {
		return err
	}
	for _, name := range artifacts.names() {
		fmt.Printf("%8s  %s\n", humanize.Bytes(uint64(len(artifacts[name]))), filepath.Join(out, name))
	}
	return tree{"SHA256SUMS": []byte(strings.Join(checksums(artifacts, ""), "\n") + "\n")}.save(out)
}

// pack makes the artifacts of what compile has returned for each architecture, and of the documents.
func (r *release) pack(programs map[string]tree, documents tree) (tree, error) {
	sources, err := load(filepath.Join(r.root, "cmd", "release"),
		"linux", "chart", "monitoring/alerts.yaml", "monitoring/dashboard.json", "compose.yaml", "cloud-init.yaml")
	if err != nil {
		return nil, err
	}
	for name, content := range sources {
		sources[name] = bytes.ReplaceAll(content, []byte(placeholder), []byte(r.version))
	}

	artifacts, base := tree{}, "felix-"+r.version
	var problems []error
	add := func(suffix string) func([]byte, error) {
		return func(content []byte, err error) {
			if artifacts[base+suffix] = content; err != nil {
				problems = append(problems, fmt.Errorf("%s: %w", base+suffix, err))
			}
		}
	}
	for _, arch := range r.archs {
		usr := sources.moved("monitoring/", "share/felix/")
		maps.Copy(usr, programs[arch].moved("bin/", "bin/"))
		maps.Copy(usr, documents)
		add("-" + arch + ".tar.gz")(usr.moved("", base+"/").archive(r.time))
		add("-" + arch + ".deb")(r.linuxPackage("deb", arch, usr, sources))
		add("-" + arch + ".rpm")(r.linuxPackage("rpm", arch, usr, sources))
		add("-" + arch + ".image.tar")(r.image(arch, programs[arch][multiCall], documents[noticesFile]))
		add("-" + arch + ".cdx.json")(r.sbom(programs[arch]))
	}
	compose := sources.moved("monitoring/", "felix/monitoring/")
	compose["felix/compose.yaml"] = sources["compose.yaml"]
	add("-compose.tar.gz")(compose.archive(r.time))
	add("-chart.tgz")(sources.moved("chart/", "felix/").archive(r.time))
	// A VM installs only the very package that was released with its cloud-init.
	sums := strings.Join(checksums(artifacts, ".deb"), "\n      ")
	add("-cloud-init.yaml")(bytes.Replace(sources["cloud-init.yaml"], []byte("@CHECKSUMS@"), []byte(sums), 1), nil)
	return artifacts, errors.Join(problems...)
}

// checksums returns the lines that sha256sum prints for the files whose names end in suffix.
func checksums(files tree, suffix string) (lines []string) {
	for _, name := range files.names() {
		if strings.HasSuffix(name, suffix) {
			lines = append(lines, fmt.Sprintf("%x  %s", sha256.Sum256(files[name]), name))
		}
	}
	return lines
}

// output runs cmd and returns what it printed, without space at the ends.
func output(cmd *exec.Cmd) (string, error) {
	out, err := cmd.Output()
	if failed, ok := errors.AsType[*exec.ExitError](err); ok {
		err = fmt.Errorf("%s: %w: %s", cmd, err, bytes.TrimSpace(failed.Stderr))
	}
	return strings.TrimSpace(string(out)), err
}
