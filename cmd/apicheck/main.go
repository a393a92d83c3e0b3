package main

import (
	"errors"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
)

// These paths are relative to this package.
const (
	repositoryRoot = "../.."
	baselineDir    = "released"
)

// The files of a baseline.
const (
	goFile   = "go.txt"
	restFile = "openapi.json"
)

var stablePackages = []string{"./client", "./client/clienttest", "./broker", "./broker/api"}

func main() {
	record := flag.Bool("record", false, "make the current API the baseline")
	force := flag.Bool("force", false, "with -record, accept incompatible changes")
	flag.Parse()
	if flag.NArg() > 0 || *force && !*record {
		flag.Usage()
		os.Exit(2)
	}
	if err := run(*record, *force); err != nil {
		fmt.Fprintln(os.Stderr, "apicheck:", err)
		os.Exit(1)
	}
}

func run(record, force bool) error {
	var current snapshot
	var err error
	current.goLines, err = describeGoAPI(repositoryRoot, stablePackages)
	if err != nil {
		return err
	}
	current.openAPI, err = describeRESTAPI(repositoryRoot)
	if err != nil {
		return fmt.Errorf("generate the OpenAPI document: %w", err)
	}
	if !force {
		if err := current.check(baselineDir); err != nil {
			return err
		}
	}
	if record {
		return current.record(baselineDir)
	}
	return nil
}

// describeGoAPI lists the API of the given packages of the module at root. It fails if an unstable type leaks.
func describeGoAPI(root string, patterns []string) ([]string, error) {
	module, packages, err := loadPackages(root, patterns)
	if err != nil {
		return nil, err
	}
	lines, leaks := listGoAPI(module, packages)
	if len(leaks) > 0 {
		return nil, fmt.Errorf("the stable packages expose these unstable types; hide them, or declare an alias:\n%s",
			strings.Join(leaks, "\n"))
	}
	return lines, nil
}

// A snapshot describes the API of one build.
type snapshot struct {
	goLines []string
	openAPI []byte
}

// record writes s to dir as the baseline.
func (s snapshot) record(dir string) error {
	return errors.Join(
		os.WriteFile(filepath.Join(dir, goFile), []byte(strings.Join(s.goLines, "\n")+"\n"), 0o644),
		os.WriteFile(filepath.Join(dir, restFile), s.openAPI, 0o644),
	)
}

// check returns an error that lists the incompatible changes from the baseline in dir to s.
func (s snapshot) check(dir string) error {
	releasedGo, err := os.ReadFile(filepath.Join(dir, goFile))
	if err != nil {
		return err
	}
	releasedREST, err := os.ReadFile(filepath.Join(dir, restFile))
	if err != nil {
		return err
	}
	changes, err := breakingRESTChanges(releasedREST, s.openAPI)
	if err != nil {
		return err
	}
	for line := range strings.Lines(string(releasedGo)) {
		line = strings.TrimSpace(line)
		if !slices.Contains(s.goLines, line) {
			changes = append(changes, "removed or changed: "+line)
		}
	}
	if len(changes) > 0 {
		return fmt.Errorf("these changes break the released API; keep the old form, and add the new form beside it:\n%s",
			strings.Join(changes, "\n"))
	}
	return nil
}
