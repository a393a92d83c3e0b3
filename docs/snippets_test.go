package docs

import (
	"fmt"
	"go/ast"
	"go/importer"
	"go/parser"
	"go/token"
	"go/types"
	"io"
	"os"
	"os/exec"
	"regexp"
	"runtime/debug"
	"strings"
	"testing"
)

// snippetImports lists the packages that a snippet may use without importing them. A complete
// program must import its packages, and may also import only these.
var snippetImports = []string{
	"bytes", "context", "encoding/json", "errors", "fmt", "log", "log/slog", "os", "strconv",
	"strings", "sync", "testing", "time",
	"felix/broker", "felix/broker/api", "felix/client", "felix/client/clienttest",
	"github.com/twmb/franz-go/pkg/kgo",
}

// snippetGlobals declares the names that a snippet may use without declaring them.
const snippetGlobals = `
var (
	ctx  context.Context
	c    *client.Client
	data []byte
	err  error
)

func process(ctx context.Context, data []byte) error { return nil }
`

var (
	goBlock         = regexp.MustCompile("(?ms)^ *```go\n(.*?)^ *```")
	completeProgram = regexp.MustCompile(`(?m)^package \w+$`)
	declarations    = regexp.MustCompile(`(?m)^func \w`)
)

// TestGoSnippets type-checks the "go" code blocks of every page. See the package comment.
func TestGoSnippets(t *testing.T) {
	checker := newSnippetChecker(t)
	for _, file := range allMarkdownFiles(t) {
		for _, err := range checker.checkPage(file, readFile(t, file)) {
			t.Error(err)
		}
	}

	t.Run("detects mistakes", func(t *testing.T) {
		const first = "```go\nack, err := c.Publish(ctx, \"orders\", data)\n```\n"
		tests := []struct{ second, want string }{
			{"fmt.Println(ack.Offset)", ""},
			{"fmt.Println(ack.Partition)", "page.md:5: ack.Partition undefined"},
			{"c.Publish(ctx, data)", "page.md:5: not enough arguments"},
			{"c.Close(", "expected operand"},
			{"func f() { c.Shut() }", "page.md:5: c.Shut undefined"},
			{"package main\nimport \"os\"\nfunc main() {}", `page.md:6: "os" imported and not used`},
		}
		for _, test := range tests {
			errs := checker.checkPage("page.md", first+"```go\n"+test.second+"\n```\n")
			if (len(errs) == 0) != (test.want == "") || !strings.Contains(fmt.Sprint(errs), test.want) {
				t.Errorf("%q: got errors %v, want %q", test.second, errs, test.want)
			}
		}
	})
}

// A snippetChecker type-checks snippets against the export data in Go's build cache, which is much
// faster than compiling and linking them.
type snippetChecker struct {
	fset     *token.FileSet
	importer types.Importer
}

func newSnippetChecker(t *testing.T) *snippetChecker {
	list := exec.Command("go", "list", "-export", "-f", "{{.ImportPath}} {{.Export}}")
	list.Args = append(list.Args, ownBuildFlags()...)
	list.Args = append(list.Args, snippetImports...)
	list.Stderr = t.Output()
	out, err := list.Output()
	if err != nil {
		t.Fatalf("go list: %v", err)
	}
	exportFiles := map[string]string{}
	for line := range strings.Lines(string(out)) {
		pkg, file, _ := strings.Cut(strings.TrimSpace(line), " ")
		exportFiles[pkg] = file
	}
	open := func(pkg string) (io.ReadCloser, error) {
		if exportFiles[pkg] == "" {
			return nil, fmt.Errorf("add %s to snippetImports", pkg)
		}
		return os.Open(exportFiles[pkg])
	}
	fset := token.NewFileSet()
	return &snippetChecker{fset, importer.ForCompiler(fset, "gc", open)}
}

// ownBuildFlags returns the flags -race and -trimpath if this test was built with them. The build cache then already has
// the packages, which take minutes to compile.
func ownBuildFlags() (flags []string) {
	info, _ := debug.ReadBuildInfo()
	for _, setting := range info.Settings {
		if setting.Key == "-race" || setting.Key == "-trimpath" {
			flags = append(flags, setting.Key+"="+setting.Value)
		}
	}
	return flags
}

// checkPage returns the errors in the snippets of a page, with their line numbers in the page.
func (s *snippetChecker) checkPage(name, page string) []error {
	var errs []error
	var functions, statements, closingBraces string
	for _, match := range goBlock.FindAllStringSubmatchIndex(page, -1) {
		line := strings.Count(page[:match[2]], "\n") + 1
		snippet := fmt.Sprintf("//line %s:%d\n%s", name, line, page[match[2]:match[3]])
		switch {
		case completeProgram.MatchString(snippet):
			errs = append(errs, s.check(snippet, false)...)
		case declarations.MatchString(snippet):
			functions += snippet
		default:
			// Each snippet is nested in the previous snippet, so it can use or redeclare its variables.
			statements += "{\n" + snippet
			closingBraces += "}\n"
		}
	}
	if functions == "" && statements == "" {
		return errs
	}
	source := "package snippets\n"
	for _, pkg := range snippetImports {
		source += fmt.Sprintf("import %q\n", pkg)
	}
	source += snippetGlobals + functions
	source += "func _() error {\n" + statements + closingBraces + "return nil\n}\n"
	return append(errs, s.check(source, true)...)
}

// check type-checks one file. allowUnused permits unused variables and imports.
func (s *snippetChecker) check(source string, allowUnused bool) []error {
	file, err := parser.ParseFile(s.fset, "", source, parser.SkipObjectResolution)
	if err != nil {
		return []error{err}
	}
	var errs []error
	config := types.Config{Importer: s.importer}
	config.Error = func(err error) {
		if !allowUnused || !strings.Contains(err.Error(), " and not used") {
			errs = append(errs, err)
		}
	}
	_, _ = config.Check("snippets", s.fset, []*ast.File{file}, nil) // config.Error has every error
	return errs
}
