package clocks

import (
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
)

const (
	repositoryRoot  = "../../../.."
	comparisonsFile = "testdata/comparisons.txt"
)

// permittedUses are the headings of comparisonsFile, which docs/design/clocks.md explains.
var permittedUses = []string{
	"one clock", "deadline clock", "age with allowance", "date", "store clock", "schedule", "display", "exception",
	"not a point in time",
}

var (
	auditedDirs = []string{
		"broker", "client", "cmd/felix", "cmd/felixd", "cmd/internal", "fanout", "netio", "replicate", "wal",
	}
	skippedDirs = []string{"testdata", "e2e", "examples", "interop", "memnet", "tests"}

	// A number that holds a time has its unit at the end of its name, unless it is called Time.
	timeName = regexp.MustCompile(`^Time$|^(micros|millis)$|(Micros?|Millis?|Unix)$`)
	// A search by time compares its argument with the stored times.
	timeSearch = regexp.MustCompile(`^(OffsetForTime|RetentionStart)(OffCore)?$`)
)

// mentionsTime reports whether an expression contains the name of a time.
func mentionsTime(e ast.Expr) (found bool) {
	ast.Inspect(e, func(n ast.Node) bool {
		if name, ok := n.(*ast.Ident); ok && timeName.MatchString(name.Name) {
			found = true
		}
		return !found
	})
	return found
}

func isLiteral(e ast.Expr) bool {
	_, ok := e.(*ast.BasicLit)
	return ok
}

// comparesTimes reports whether n looks like a comparison of two times. It knows no types, which keeps the test fast.
func comparesTimes(n ast.Node) bool {
	switch n := n.(type) {
	case *ast.BinaryExpr:
		isOrder := slices.Contains([]token.Token{token.LSS, token.LEQ, token.GTR, token.GEQ}, n.Op)
		return isOrder && !isLiteral(n.X) && !isLiteral(n.Y) && mentionsTime(n)
	case *ast.CallExpr:
		callee, ok := n.Fun.(*ast.SelectorExpr)
		if !ok {
			return false
		}
		receiver, _ := callee.X.(*ast.Ident)
		inPackageTime := receiver != nil && receiver.Name == "time"
		switch callee.Sel.Name {
		case "Before", "After", "Sub":
			return !inPackageTime && len(n.Args) == 1
		case "Compare":
			return mentionsTime(n) || len(n.Args) == 1
		case "Since", "Until": // A local start time is in a variable or an unexported field.
			if !inPackageTime {
				return false
			}
			field, isField := n.Args[0].(*ast.SelectorExpr)
			return isField && field.Sel.IsExported() || mentionsTime(n.Args[0])
		}
		return timeSearch.MatchString(callee.Sel.Name)
	}
	return false
}

// findComparisons returns the position of a comparison of times for each "package.function" that has one.
func findComparisons(t *testing.T) map[string]token.Position {
	found, files := map[string]token.Position{}, token.NewFileSet()
	visit := func(path string, entry fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case entry.IsDir() && slices.Contains(skippedDirs, entry.Name()):
			return fs.SkipDir
		case !strings.HasSuffix(path, ".go") || strings.HasSuffix(path, "_test.go"):
			return nil
		}
		file, err := parser.ParseFile(files, path, nil, parser.SkipObjectResolution)
		if err != nil {
			return err
		}
		for _, declaration := range file.Decls {
			function, ok := declaration.(*ast.FuncDecl)
			if !ok {
				continue
			}
			for n := range ast.Preorder(function) {
				if comparesTimes(n) {
					found[filepath.Base(filepath.Dir(path))+"."+function.Name.Name] = files.Position(n.Pos())
				}
			}
		}
		return nil
	}
	for _, dir := range auditedDirs {
		if err := filepath.WalkDir(filepath.Join(repositoryRoot, dir), visit); err != nil {
			t.Fatal(err)
		}
	}
	return found
}

func TestEveryComparisonOfTimesHasAPermittedUse(t *testing.T) {
	list, err := os.ReadFile(comparisonsFile)
	if err != nil {
		t.Fatal(err)
	}
	unlisted, use := findComparisons(t), ""
	for line := range strings.Lines(string(list)) {
		line, _, _ = strings.Cut(line, "#")
		if heading, isHeading := strings.CutSuffix(strings.TrimSpace(line), ":"); isHeading {
			use = heading
			continue
		}
		for name := range strings.FieldsSeq(line) {
			if !slices.Contains(permittedUses, use) {
				t.Errorf("%s is listed under %q, which is not a permitted use", name, use)
			}
			if _, exists := unlisted[name]; !exists {
				t.Errorf("%s compares no times, or is listed twice; remove it from %s", name, comparisonsFile)
			}
			delete(unlisted, name)
		}
	}
	for _, name := range slices.Sorted(maps.Keys(unlisted)) {
		t.Errorf("%s: %s compares times; choose its use in docs/design/clocks.md, and add it to %s",
			unlisted[name], name, comparisonsFile)
	}
}
