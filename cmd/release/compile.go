package main

import (
	"encoding/json"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"reflect"
	"regexp"

	"felix/broker"
)

// multiCall is the program of the image: felix or felixd, by the name that it is called with. Each of the two holds the
// whole broker, and side by side they made an image of 18.4 MB (2026-12-25, Go 1.26).
const multiCall = "image/felix-multicall"

const multiCallSource = `package main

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
	module        = path.Dir(reflect.TypeFor[broker.Config]().PkgPath())
	packageClause = regexp.MustCompile(`(?m)^package main$`)
)

// compile builds the static programs of an architecture into dir: bin/felix, bin/felixd and multiCall.
func (r *release) compile(arch, dir string) (tree, error) {
	fmt.Printf("compiling felix %s for %s\n", r.version, arch)
	overlay, err := r.overlay(dir)
	if err != nil {
		return nil, err
	}
	build := []string{"build", "-trimpath", "-buildvcs=true", "-ldflags=-s -w -X " + module + "/broker.release=" + r.version}
	for _, args := range [][]string{
		{"-o", dir + "/bin/", "./cmd/felix", "./cmd/felixd"},
		{"-o", dir + "/" + multiCall, "-overlay", overlay, "./cmd"},
	} {
		if _, err := r.goTool(arch, append(build, args...)...); err != nil {
			return nil, err
		}
	}
	return load(dir, "bin", multiCall)
}

// overlay writes a file for go build -overlay, by which the two commands can be imported and ./cmd is multiCall.
func (r *release) overlay(dir string) (file string, err error) {
	sources := tree{"cmd/main.go": fmt.Appendf(nil, multiCallSource, module)}
	for _, command := range []string{"felix", "felixd"} {
		names, _ := fs.Glob(os.DirFS(r.root), "cmd/"+command+"/*.go") // the pattern is good
		files, err := load(r.root, names...)
		if err != nil {
			return "", err
		}
		files["cmd/"+command+"/multicall.go"] = []byte("package main\nfunc Main() { main() }")
		for name, content := range files {
			sources[name] = packageClause.ReplaceAll(content, []byte("package "+command))
		}
	}
	replace := map[string]string{}
	for name := range sources {
		replace[name] = filepath.Join(dir, name)
	}
	if sources["overlay.json"], err = json.Marshal(map[string]any{"Replace": replace}); err != nil {
		return "", err
	}
	return filepath.Join(dir, "overlay.json"), sources.save(dir)
}

// goTool runs the go command without those settings of this machine that change a program.
func (r *release) goTool(arch string, args ...string) (string, error) {
	cmd := exec.Command("go", args...)
	cmd.Dir = r.root
	cmd.Env = append(cmd.Environ(), "GOOS=linux", "GOARCH="+arch, "GOAMD64=v1", "GOARM64=v8.0", "CGO_ENABLED=0",
		"GOFLAGS=-mod=readonly", "GOWORK=off", "GOEXPERIMENT=", "GOFIPS140=off")
	return output(cmd)
}
