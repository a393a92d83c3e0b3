package main

import (
	"bytes"
	"encoding/json"
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"os"
	"os/exec"
	"path/filepath"
)

// A listedPackage is the part of the output of "go list -json" that loadPackages uses.
type listedPackage struct {
	ImportPath, Dir string
	GoFiles         []string
	ImportMap       map[string]string
	DepOnly         bool
	Module          struct{ Path string }
}

type importerFunc func(path string) (*types.Package, error)

func (f importerFunc) Import(path string) (*types.Package, error) { return f(path) }

// loadPackages type-checks the declarations of the packages that match patterns in the module at root, and returns
// them with the module's path. It reads source files instead of compiling them, so it takes a few seconds even with a
// cold build cache. The platform is fixed, so that the result is the same on every machine.
func loadPackages(root string, patterns []string) (module string, matched []*types.Package, err error) {
	args := []string{"list", "-deps", "-json=ImportPath,Dir,GoFiles,ImportMap,DepOnly,Module"}
	list := exec.Command("go", append(args, patterns...)...)
	list.Dir = root
	list.Env = append(list.Environ(), "GOOS=linux", "GOARCH=amd64", "CGO_ENABLED=0")
	list.Stderr = os.Stderr
	output, err := list.Output()
	if err != nil {
		return "", nil, fmt.Errorf("list packages in %s: %w", root, err)
	}

	fset := token.NewFileSet()
	checked := map[string]*types.Package{"unsafe": types.Unsafe}
	// The go command lists each package after its dependencies.
	for decoder := json.NewDecoder(bytes.NewReader(output)); decoder.More(); {
		var listed listedPackage
		if err := decoder.Decode(&listed); err != nil {
			return "", nil, fmt.Errorf("decode the output of go list: %w", err)
		}
		if checked[listed.ImportPath] != nil {
			continue
		}
		pkg, err := listed.check(fset, checked)
		if err != nil {
			return "", nil, err
		}
		checked[listed.ImportPath] = pkg
		if !listed.DepOnly {
			module = listed.Module.Path
			matched = append(matched, pkg)
		}
	}
	return module, matched, nil
}

// check type-checks the declarations of p. checked must hold all of its imports.
func (p listedPackage) check(fset *token.FileSet, checked map[string]*types.Package) (*types.Package, error) {
	var files []*ast.File
	for _, name := range p.GoFiles {
		file, err := parser.ParseFile(fset, filepath.Join(p.Dir, name), nil, parser.SkipObjectResolution)
		if err != nil {
			return nil, err
		}
		files = append(files, file)
	}
	config := types.Config{
		IgnoreFuncBodies: true,
		Sizes:            types.SizesFor("gc", "amd64"),
		Importer: importerFunc(func(path string) (*types.Package, error) {
			if vendored, ok := p.ImportMap[path]; ok {
				path = vendored
			}
			return checked[path], nil
		}),
	}
	return config.Check(p.ImportPath, fset, files, nil)
}
