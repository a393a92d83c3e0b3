package broker

import (
	"fmt"
	"go/ast"
	"go/build"
	"go/constant"
	"go/parser"
	"go/token"
	"go/types"
	"os/exec"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"sync"
	"testing"
)

// sourceConstants evaluates the package-level constants of the product from its source code, so that
// a document can state the value of an unexported constant. It is read-only once it is loaded.
type sourceConstants struct {
	files    *token.FileSet
	packages map[string]*types.Package // by import path
}

func loadSourceConstants(t *testing.T) *sourceConstants {
	t.Helper()
	s, err := loadSourceOnce()
	if err != nil {
		t.Fatal(err)
	}
	return s
}

var loadSourceOnce = sync.OnceValues(func() (*sourceConstants, error) {
	s := &sourceConstants{token.NewFileSet(), map[string]*types.Package{"unsafe": types.Unsafe}}
	for _, path := range []string{"felix/broker", "felix/client"} {
		if _, err := s.Import(path); err != nil {
			return nil, err
		}
	}
	return s, nil
})

// Import implements types.Importer. To save time, it loads only the packages of this module, math and time.
// It ignores the resulting type errors, which leave the value of an affected constant unknown.
func (s *sourceConstants) Import(path string) (*types.Package, error) {
	if p := s.packages[path]; p != nil {
		return p, nil
	}
	modulePrefix := strings.TrimSuffix(reflect.TypeFor[Config]().PkgPath(), "broker")
	if dir, ok := strings.CutPrefix(path, modulePrefix); ok {
		return s.load(path, filepath.Join("..", dir))
	}
	if path == "math" || path == "time" {
		root, err := exec.Command("go", "env", "GOROOT").Output() // build.Default lacks it with -trimpath
		if err != nil {
			return nil, err
		}
		return s.load(path, filepath.Join(strings.TrimSpace(string(root)), "src", path))
	}
	return nil, fmt.Errorf("package %s is not loaded", path)
}

func (s *sourceConstants) load(path, dir string) (*types.Package, error) {
	listed, err := build.ImportDir(dir, 0)
	if err != nil {
		return nil, err
	}
	var files []*ast.File
	for _, name := range listed.GoFiles {
		file, err := parser.ParseFile(s.files, filepath.Join(dir, name), nil, parser.SkipObjectResolution)
		if err != nil {
			return nil, err
		}
		files = append(files, file)
	}
	config := types.Config{Importer: s, IgnoreFuncBodies: true, Error: func(error) {}}
	s.packages[path], _ = config.Check(path, s.files, files, nil)
	return s.packages[path], nil
}

// lookup returns the value of an integer constant such as "kafka.maxFetchBytes". If the package lacks the
// constant, the error names the packages that have it, whether exported or not.
func (s *sourceConstants) lookup(qualified string) (int64, error) {
	packageName, name, _ := strings.Cut(qualified, ".")
	var matches []constant.Value
	var elsewhere []string
	for path, p := range s.packages {
		for _, candidate := range []string{strings.ToLower(name[:1]) + name[1:], strings.ToUpper(name[:1]) + name[1:]} {
			c, isConstant := p.Scope().Lookup(candidate).(*types.Const)
			if isConstant && p.Name() == packageName && candidate == name {
				matches = append(matches, c.Val())
			} else if isConstant {
				elsewhere = append(elsewhere, fmt.Sprintf("%s (write %s.%s)", path, p.Name(), candidate))
			}
		}
	}
	slices.Sort(elsewhere)
	switch {
	case len(matches) > 1:
		return 0, fmt.Errorf("several packages named %s have a constant %s", packageName, name)
	case matches == nil && elsewhere == nil:
		return 0, fmt.Errorf("package %s has no constant %s, and no other package has it", packageName, name)
	case matches == nil:
		return 0, fmt.Errorf("package %s has no constant %s; it is in %s",
			packageName, name, strings.Join(elsewhere, " and "))
	}
	value, ok := constant.Int64Val(constant.ToInt(matches[0]))
	if !ok {
		return 0, fmt.Errorf("%s is not an integer, or depends on a package that Import does not load", qualified)
	}
	return value, nil
}
