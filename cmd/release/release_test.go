package main

import (
	"bytes"
	"context"
	"flag"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"
)

var dist = flag.String("dist", "", "absolute path of a release of this commit, which is then tested")

// commandTimeout limits each program that a test runs. The slowest is a virtual machine on a busy host.
const commandTimeout = 30 * time.Minute

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// need skips the test if one of the programs is missing, or fails it in CI. The name "root" requires
// root privileges.
func need(t *testing.T, programs ...string) {
	t.Helper()
	for _, program := range programs {
		if _, err := exec.LookPath(program); err == nil || program == "root" && os.Geteuid() == 0 {
			continue
		}
		if os.Getenv("CI") == "true" {
			t.Fatalf("this test needs %s", program)
		}
		t.Skipf("this test needs %s", program)
	}
}

// try runs a program and returns its combined output.
func try(args ...string) (string, error) {
	ctx, cancel := context.WithTimeout(context.Background(), commandTimeout)
	defer cancel()
	out, err := exec.CommandContext(ctx, args[0], args[1:]...).CombinedOutput()
	return strings.TrimSpace(string(out)), err
}

// run is like try, but fails the test if the program fails.
func run(t *testing.T, args ...string) string {
	t.Helper()
	out, err := try(args...)
	if err != nil {
		t.Fatalf("%q: %v\n%s", args, err, out)
	}
	return out
}

func contains(t *testing.T, text string, parts ...string) {
	t.Helper()
	for _, part := range parts {
		if !strings.Contains(text, part) {
			t.Errorf("%q is missing in:\n%s", part, text)
		}
	}
}

// artifact returns the path of the file in -dist whose name ends in suffix.
func artifact(t *testing.T, suffix string) string {
	t.Helper()
	if *dist == "" {
		t.Skip("-dist DIR tests a release")
	}
	found, _ := filepath.Glob(filepath.Join(*dist, "*"+suffix))
	if len(found) != 1 {
		t.Fatalf("%s has %d files *%s, want one", *dist, len(found), suffix)
	}
	return found[0]
}

// TestPackIsReproducible packages a small program twice with different umasks, and inspects the result.
func TestPackIsReproducible(t *testing.T) {
	dir := t.TempDir()
	check(t, fileTree{"main.go": []byte("package main\nfunc main() {}")}.save(dir))
	run(t, "go", "build", "-C", dir, "-ldflags=-s", "-o", "bin/felixd", "main.go")
	programs, err := loadTree(dir, "bin")
	check(t, err)
	r := &release{root: "../..", version: "1.2.3-rc.1", archs: []string{"arm64"}, commitTime: time.Unix(1e9, 0).UTC()}
	pack := func(umask int) fileTree {
		defer syscall.Umask(syscall.Umask(umask))
		artifacts, err := r.buildArtifacts(map[string]fileTree{"arm64": programs}, nil)
		check(t, err)
		return artifacts
	}
	first, second := pack(0o022), pack(0o077)
	for name := range first {
		if !bytes.Equal(first[name], second[name]) {
			t.Errorf("%s is different the second time", name)
		}
	}
	const base = "felix-1.2.3-rc.1-"
	contains(t, string(first[base+"cloud-init.yaml"]), "deb="+base, sha256SumLines(first, ".deb")[0])
	contains(t, string(first[base+"arm64.cdx.json"]), "pkg:golang/stdlib@1.", sha256SumLines(programs, "")[0][:64])

	check(t, second.save(dir))
	for suffix, reader := range map[string]struct{ command, want []string }{
		"arm64.deb": {
			[]string{"dpkg-deb", "--info"},
			[]string{"Version: 1.2.3~rc.1", "Architecture: arm64", "conffiles", "postinst"},
		},
		"arm64.rpm": {
			[]string{"rpm", "--dbpath", dir, "--scripts", "-qp", "--qf",
				"%{NEVRA} %{BUILDTIME}\n[%{FILEMODES:perms} %{FILEFLAGS:fflags} %{FILENAMES}\n]"},
			[]string{"felix-1.2.3~rc.1-1.aarch64 1000000000", "-rw-r--r-- cn /" + configFilePath,
				"-rwxr-xr-x  /usr/sbin/felix-disk", `installed "$@"`},
		},
		"chart.tgz":      {[]string{"tar", "-xzOf"}, []string{"appVersion: 1.2.3-rc.1"}},
		"compose.tar.gz": {[]string{"tar", "-tzf"}, []string{"felix/compose.yaml", "felix/monitoring/dashboard.json"}},
	} {
		t.Run(suffix, func(t *testing.T) {
			need(t, reader.command[0])
			contains(t, run(t, append(reader.command, filepath.Join(dir, base+suffix))...), reader.want...)
		})
	}
}

func TestInvalidFlagsAreRejected(t *testing.T) {
	errorOf := func(_ *release, err error) error { return err }
	for want, err := range map[string]error{
		`invalid -version "v1.2.3"`:  errorOf(newRelease(".", "v1.2.3", architectures)),
		`invalid -version "1.2.3 x"`: errorOf(newRelease(".", "1.2.3 x", architectures)),
		`unsupported -arch "x86"`:    errorOf(newRelease(".", "1.2.3", []string{"x86"})),
		"run this in a git clone":    errorOf(newRelease("/", "1.2.3", architectures)),
		"is not empty":               new(release).write("."),
	} {
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%q is missing in: %v", want, err)
		}
	}
}

// TestReleaseIsReproducible rebuilds the release from a clone in another directory, with a different
// umask, time zone and GOAMD64.
func TestReleaseIsReproducible(t *testing.T) {
	version := strings.TrimSuffix(strings.TrimPrefix(filepath.Base(artifact(t, "-chart.tgz")), "felix-"), "-chart.tgz")
	sums := run(t, "cat", artifact(t, "SHA256SUMS"))
	archs := slices.DeleteFunc(slices.Clone(architectures),
		func(arch string) bool { return !strings.Contains(sums, arch) })
	clone, again := t.TempDir(), t.TempDir()
	defer syscall.Umask(syscall.Umask(0o077))
	run(t, "git", "clone", "../..", clone)
	t.Setenv("GOAMD64", "v3")
	t.Setenv("TZ", "Asia/Tokyo")
	r, err := newRelease(clone, version, archs)
	check(t, err)
	check(t, r.write(again))
	run(t, "env", "-C", again, "sha256sum", "--check", artifact(t, "SHA256SUMS"))
}

func TestManualsAndCompletions(t *testing.T) {
	archive, usr := artifact(t, runtime.GOARCH+".tar.gz"), t.TempDir()
	need(t, "man")
	run(t, "tar", "-C", usr, "--strip-components=1", "-xf", archive)
	for page, want := range map[string][]string{
		"man1/felix.1.gz":  {"felix stream create", "--shards", "--server"},
		"man8/felixd.8.gz": {"felixd config check", "--max-frame-bytes"},
	} {
		text := run(t, "env", "MANWIDTH=80", "man", "--warnings", "-l", usr+"/share/man/"+page)
		contains(t, text, want...)
		if _, warning, ok := strings.Cut(text, "troff:"); ok {
			t.Errorf("%s: %.200s", page, warning)
		}
	}
	contains(t, run(t, "bash", "-c", ". $0; complete -p", usr+"/share/bash-completion/completions/felix"), "felix")
	contains(t, run(t, "grep", "^====", usr+"/"+noticesFile), "quic-go: LICENSE")
}
