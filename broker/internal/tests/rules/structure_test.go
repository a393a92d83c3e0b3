package rules

import (
	"cmp"
	"go/ast"
	"maps"
	"os"
	"path"
	"slices"
	"strconv"
	"strings"
	"testing"
)

// internalFolder returns the folder in broker/internal that has a package, or "" if there is none.
func internalFolder(pkg string) string {
	rest, isInternal := strings.CutPrefix(pkg, "broker/internal/")
	if !isInternal {
		return ""
	}
	folder, _, _ := strings.Cut(rest, "/")
	return folder
}

// readFolderDiagram returns the row of each folder in the diagram of the architecture. The top row is 1.
func readFolderDiagram(t *testing.T) map[string]int {
	page, err := os.ReadFile(path.Join(repositoryRoot, "docs/design/architecture.md"))
	if err != nil {
		t.Fatal(err)
	}
	_, diagram, _ := strings.Cut(string(page), "```folders\n")
	diagram, _, _ = strings.Cut(diagram, "```")
	rows := map[string]int{}
	for i, line := range strings.Split(diagram, "\n") {
		for folder := range strings.FieldsSeq(line) {
			rows[folder] = i + 1
		}
	}
	return rows
}

func TestArchitectureShowsTheFolders(t *testing.T) {
	rows := readFolderDiagram(t)
	folders := map[string]bool{}
	for _, f := range readModule(t) {
		folder := internalFolder(f.pkg())
		if folder == "" || f.isTest() {
			continue
		}
		folders[folder] = true
		for _, spec := range f.syntax.Imports {
			name, _ := strconv.Unquote(spec.Path.Value) // the parser has validated the literal
			imported := internalFolder(strings.TrimPrefix(name, module+"/"))
			if imported != "" && imported != folder && rows[imported] <= rows[folder] {
				t.Errorf("%s imports %s, which is not below %s in the diagram", f.path, name, folder)
			}
		}
	}
	if got, want := slices.Sorted(maps.Keys(rows)), slices.Sorted(maps.Keys(folders)); !slices.Equal(got, want) {
		t.Errorf("the diagram has the folders %v, but broker/internal has %v", got, want)
	}
}

// maxMethods limits the methods of a type that largeTypes does not list.
const maxMethods = 70

// largeTypes has the limits of the types that exceed maxMethods. Instead of raising a limit, move some state together
// with its methods into a type of its own.
var largeTypes = map[string]int{
	"broker/internal/queue/queuestate.Group": 81,
	"broker/internal/service.Session":        72,
	"broker/internal/shard/changelog.Log":    82,
	"client.Group":                           86,
	"wal.Lane":                               108,
}

// handlerTypes hold the handlers or the calls of an API and little state, so they grow with that API.
var handlerTypes = []string{"broker/internal/admin.Server", "client.Client", "cmd/felix.app"}

// receiverName returns the name of a method's type.
func receiverName(method *ast.FuncDecl) string {
	for node := range ast.Preorder(method.Recv.List[0].Type) {
		if name, ok := node.(*ast.Ident); ok {
			return name.Name
		}
	}
	return ""
}

func TestLargeTypesDoNotGrow(t *testing.T) {
	methods := map[string]int{}
	for _, f := range readModule(t) {
		for _, declaration := range f.syntax.Decls {
			if method, ok := declaration.(*ast.FuncDecl); ok && method.Recv != nil && !f.isTest() {
				methods[f.pkg()+"."+receiverName(method)]++
			}
		}
	}
	bySize := func(a, b string) int { return cmp.Or(cmp.Compare(methods[b], methods[a]), cmp.Compare(a, b)) }
	for i, name := range slices.SortedFunc(maps.Keys(methods), bySize) {
		if i < 15 {
			t.Logf("%3d %s", methods[name], name)
		}
		limit := cmp.Or(largeTypes[name], maxMethods)
		if methods[name] > limit && !slices.Contains(handlerTypes, name) {
			t.Errorf("%s has %d methods, but its limit is %d; split it", name, methods[name], limit)
		}
	}
	for name, limit := range largeTypes {
		if methods[name] < limit {
			t.Errorf("%s has only %d methods; lower its limit of %d", name, methods[name], limit)
		}
	}
}
