package main

import (
	_ "embed"
	"encoding/json"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"reflect"
	"regexp"
	"strings"

	"felix/broker"
)

// toolchain names the Go release that builds the programs. It is not a toolchain line in go.mod,
// because every build and test would then download that release. .ci/steps reads the same file.
//
//go:embed toolchain
var toolchain string

// multiCallBinaryPath is the path of the container image's executable, which acts as felix or
// felixd depending on the name that it is invoked with. Both programs contain the whole broker, so
// two separate executables made an image of 18.4 MB (2026-12-25, Go 1.26).
const multiCallBinaryPath = "image/felix-multicall"

// multiCallMainSource is the Go source of the executable that acts as both felix and felixd. It is
// a format string whose argument is the module path.
const multiCallMainSource = `package main

import (
	"os"
	"path/filepath"

	"%[1]s/cmd/felix"
	"%[1]s/cmd/felixd"
)

func main() {
	if filepath.Base(os.Args[0]) == "felixd" {
		felixd.Main()
	} else {
		felix.Main()
	}
}
`

var (
	modulePath         = path.Dir(reflect.TypeFor[broker.Config]().PkgPath())
	packageMainPattern = regexp.MustCompile(`(?m)^package main$`)
)

// compile builds the static executables bin/felix, bin/felixd and multiCallBinaryPath for an
// architecture into dir, and returns their contents.
func (r *release) compile(arch, dir string) (fileTree, error) {
	fmt.Printf("compiling felix %s for %s\n", r.version, arch)
	overlay, err := r.writeOverlay(dir)
	if err != nil {
		return nil, err
	}
	build := []string{
		"build", "-trimpath", "-buildvcs=true", "-tags=" + r.buildTags,
		"-ldflags=-s -w -X " + modulePath + "/broker.release=" + r.version,
	}
	for _, args := range [][]string{
		{"-o", dir + "/bin/", "./cmd/felix", "./cmd/felixd"},
		{"-o", dir + "/" + multiCallBinaryPath, "-overlay", overlay, "./cmd"},
	} {
		if _, err := r.runGo(arch, append(build, args...)...); err != nil {
			return nil, err
		}
	}
	return loadTree(dir, "bin", multiCallBinaryPath)
}

// writeOverlay writes a file for "go build -overlay" into dir and returns its path. The overlay
// turns the two commands into importable packages and makes ./cmd the multi-call program.
func (r *release) writeOverlay(dir string) (file string, err error) {
	sources := fileTree{"cmd/main.go": fmt.Appendf(nil, multiCallMainSource, modulePath)}
	for _, command := range []string{"felix", "felixd"} {
		// fails only for an invalid pattern
		names, _ := fs.Glob(os.DirFS(r.root), "cmd/"+command+"/*.go")
		files, err := loadTree(r.root, names...)
		if err != nil {
			return "", err
		}
		files["cmd/"+command+"/multicall.go"] = []byte("package main\nfunc Main() { main() }")
		for name, content := range files {
			sources[name] = packageMainPattern.ReplaceAll(content, []byte("package "+command))
		}
	}
	replace := map[string]string{}
	for name := range sources {
		replace[name] = filepath.Join(dir, name)
	}
	sources["overlay.json"], err = json.Marshal(map[string]any{"Replace": replace})
	if err != nil {
		return "", err
	}
	return filepath.Join(dir, "overlay.json"), sources.save(dir)
}

// runGo runs the go command in the repository root and returns its output. It overrides the
// environment variables that would make the result depend on this machine.
func (r *release) runGo(arch string, args ...string) (string, error) {
	cmd := exec.Command("go", args...)
	cmd.Dir = r.root
	cmd.Env = append(cmd.Environ(), "GOOS=linux", "GOARCH="+arch, "GOAMD64=v1", "GOARM64=v8.0", "CGO_ENABLED=0",
		"GOFLAGS=-mod=readonly", "GOWORK=off", "GOEXPERIMENT=", "GOFIPS140=off",
		"GOTOOLCHAIN="+strings.TrimSpace(toolchain))
	return commandOutput(cmd)
}
