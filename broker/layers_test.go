package broker_test

import (
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"os"
	"path"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"

	"felix/broker"
)

// layers lists every package of the root module with the packages that its production code may
// import. A package may import only packages that are listed before it, and the top-level folders
// are listed in one piece, so imports run in one direction between packages and between folders.
// A line that starts with a space continues the previous line, and "~" stands for "broker/internal/".
const layers = `
affinity/platform:
affinity:              affinity/platform
affinity/machine:      affinity/platform
core/poison:
core/golden:
core/await:
core/intrusive:
core/pace:
core/compat:
core:                  affinity core/intrusive
wal/record:
wal:                   affinity/platform core/poison core/intrusive core/pace wal/record
wal/faultfs:           wal
netio/wire:            wal/record
netio/kafkabatch:      core/poison wal/record
netio/udp:
netio/sockets:         netio/udp
netio/memnet:          netio/udp netio/sockets
netio/tcp:             core/poison netio/sockets
netio/flow:            core/poison core/intrusive core/pace
netio:                 affinity/platform core/pace core netio/udp netio/sockets netio/tcp netio/flow
fanout:                core/poison core/intrusive core wal/record netio/wire netio/flow
replicate:             core wal/record wal
replicate/placement:   core/compat wal replicate
replicate/balance:
replicate/peer:        core/compat core/poison core/pace netio/sockets netio/tcp netio/flow replicate
client:                core/poison wal/record netio/wire netio/udp netio/sockets netio/tcp netio/flow
                       netio/kafkabatch
client/interop:
broker/rbac:           wal/record
broker/kafkaacl:       wal/record broker/rbac
broker/health:         wal/record broker/rbac
broker/api:            broker/rbac broker/health
~model:                wal/record wal fanout
~txn:                  wal/record wal
~txnindex:             core/intrusive wal/record wal ~model ~txn
~fair:
~quota:                core/pace netio/flow ~fair
~auth:                 core/intrusive netio/flow broker/rbac broker/api ~fair ~quota
~auth/jwks:            broker/rbac ~fair
~queue:                wal/record ~model ~txn
~cache:                core/poison wal/record netio/flow
~meter:                wal/record
~dedup:                core/intrusive wal/record wal netio/flow ~model ~quota
~clocks:               wal/record
~lane:                 core wal/record wal replicate ~model
~route:                core/poison core/pace core wal/record wal fanout replicate ~model ~lane
~objstore:
~objstore/dirstore:    ~objstore
~objstore/httpstore:   core/pace
~objstore/s3store:     ~objstore ~objstore/httpstore
~objstore/azurestore:  ~objstore ~objstore/httpstore
~objstore/backends:    ~objstore ~objstore/dirstore ~objstore/s3store ~objstore/azurestore
~objstore/storetest:   core/pace ~objstore ~objstore/dirstore
~bucket:               core/compat core/pace ~objstore
~tier:                 wal/record wal ~model ~txn ~txnindex ~objstore ~bucket
~tiercache:            core/intrusive wal/record ~objstore ~tier
~history:              wal/record wal ~model
~backup:               core/compat core/pace wal/record wal ~model ~objstore ~bucket ~history
~logread:              core/intrusive core wal/record wal netio/kafkabatch netio/flow fanout ~model ~fair ~quota
                       ~history ~txn ~txnindex ~objstore ~tier ~tiercache
~sweeper:              core/pace wal/record wal ~model ~objstore ~bucket ~tier ~history ~backup
~changelog:            core/poison core wal/record wal ~model ~clocks ~lane ~logread
~derived:              core/poison core wal/record wal ~model ~quota ~dedup ~lane ~logread ~changelog ~txnindex
~route/routetest:      core/golden ~route
~shard:                core/poison core wal/record wal netio/flow fanout replicate ~model ~quota ~meter ~dedup
                       ~clocks ~lane ~route ~logread ~changelog ~derived netio/kafkabatch ~history ~txn ~txnindex
                       ~tiercache
~cleaner:              core/pace core wal/record wal netio/kafkabatch netio/flow ~model ~fair ~history ~logread
                       ~route ~shard ~txnindex ~clocks
~offload:              core/pace core/compat core wal/record wal netio/flow ~model ~fair ~objstore ~bucket ~tier
                       ~history ~backup ~route ~logread ~shard
~inspect:              core wal/record wal fanout ~model ~meter ~route ~logread ~shard
~shard/disktest:       wal/faultfs
~kv:                   core/poison core wal/record wal netio/flow fanout ~model ~quota ~cache ~dedup ~route
                       ~logread ~changelog ~shard ~inspect
~shard/shardtest:      core/await core wal/record wal wal/faultfs netio/flow fanout ~model ~logread ~changelog
                       ~shard ~shard/disktest
~groups:               core/poison core wal/record wal netio/flow fanout ~model ~quota ~queue ~meter ~route
                       ~logread ~changelog ~derived ~shard ~inspect ~txn
~groups/groupstest:    core ~shard ~groups
~catalog:              core/compat core/intrusive core/pace core wal/record wal netio/flow fanout replicate
                       replicate/placement broker/rbac broker/health ~model ~fair ~quota ~shard ~inspect ~kv
                       ~bucket
~txnshard:             core wal/record fanout ~model ~txn ~txnindex ~lane ~route ~shard ~catalog
~diskguard:            core/pace ~txn ~shard
~cleaner/cleanertest:  wal/record ~txn ~shard ~shard/shardtest ~cleaner ~txnshard
~mover:                core/pace core wal/record wal netio/flow ~model ~lane ~route ~shard ~catalog ~history
~mover/movetest:       core ~model ~shard ~shard/shardtest ~catalog ~mover
~cluster:              core/compat core/pace wal/record wal netio/flow replicate replicate/placement replicate/peer
                       broker/health broker/api ~model ~clocks ~route ~shard ~catalog ~mover ~history ~tier
~cut:                  core/compat core/pace wal replicate ~model ~lane ~route ~shard ~catalog ~cluster
~archiver:             core/compat core/pace wal replicate ~model ~route ~objstore ~bucket ~history ~backup ~catalog
                       ~cluster ~cut
~balancer:             wal/record replicate/placement replicate/balance broker/health ~shard ~inspect ~catalog
                       ~cluster
~datadir:              core/compat affinity/platform core/pace core wal/record wal replicate broker/health ~model ~meter
                       ~shard ~catalog ~history
~fullbackup:           core/compat core/pace wal/record wal ~model ~route ~history ~backup ~catalog ~cluster ~cut
                       ~datadir
~restore:              core/compat core/pace wal/record wal ~model ~objstore ~bucket ~history ~backup ~tier ~catalog
                       ~datadir
~tableset:             ~model ~fair ~shard ~catalog
~txncoord:             core/compat core/pace wal/record netio/flow ~model ~txn ~quota ~cache ~route ~shard ~kv
                       ~catalog ~tableset wal ~changelog replicate
~coordinator/classic:  wal/record
~coordinator/consumer: wal/record
~coordinator/share:    wal/record ~coordinator/consumer
~coordinator:          core/pace wal/record netio/flow ~model ~quota ~cache ~shard ~inspect ~kv ~catalog ~tableset
                       ~coordinator/classic ~coordinator/consumer ~coordinator/share ~route ~txn core/compat
~service:              core/poison core/intrusive core/pace core wal/record wal netio/flow netio fanout
                       broker/rbac broker/health ~model ~quota ~auth ~queue ~route ~logread ~shard ~inspect ~kv
                       ~groups ~catalog ~fair netio/kafkabatch ~txncoord
~sharequeue:           core/pace core wal/record ~model ~quota ~queue ~shard ~inspect ~groups ~service
~transact:             core/compat wal/record ~txn ~txnindex ~shard ~groups ~txnshard ~txncoord ~service
~flx:                  core/poison core/intrusive core wal/record wal netio/wire netio/sockets netio/flow netio
                       fanout broker/rbac ~model ~quota ~queue ~route ~logread ~shard ~inspect ~kv ~groups
                       ~catalog ~cluster ~service netio/kafkabatch core/compat ~transact
~kafka:                core/poison core/pace core wal/record wal netio/kafkabatch netio/flow netio fanout
                       broker/rbac broker/health ~model ~fair ~quota ~dedup ~route ~logread ~shard ~inspect
                       ~catalog ~cluster ~coordinator/classic ~coordinator/consumer ~coordinator ~service core/compat
                       ~txn ~txnindex ~txnshard ~txncoord ~auth broker/kafkaacl ~queue ~groups ~coordinator/share
                       ~sharequeue
~admin:                affinity/platform affinity/machine core/pace core wal/record wal netio/wire netio/sockets
                       netio/flow fanout replicate replicate/placement broker/rbac broker/health broker/api
                       ~model ~fair ~quota ~auth ~auth/jwks ~queue ~route ~logread ~shard ~inspect ~kv ~groups
                       ~catalog ~mover ~cluster ~service core/compat ~txn ~txncoord ~bucket ~coordinator
~upgrade:              core/compat replicate/placement broker/api
~monitor:              affinity/platform affinity/machine core wal/record wal netio/udp netio/sockets netio
                       fanout replicate/placement broker/health ~quota ~meter ~shard ~inspect ~kv ~groups
                       ~catalog ~mover ~cluster ~balancer ~datadir ~coordinator ~service ~flx ~kafka ~cleaner
                       broker/api ~upgrade ~txn ~txnshard ~txncoord ~objstore ~bucket ~archiver ~offload ~tiercache ~sweeper
~admin/printopenapi:   ~admin
~requestfuzz:
~frozen:
~storage:              affinity/platform core/pace wal broker/api ~model ~shard ~catalog ~cluster ~datadir
                       ~cleaner
broker/unstable:       affinity/platform netio ~model ~catalog ~datadir ~service ~kafka
broker:                core/compat affinity/platform affinity affinity/machine core/pace core wal/record wal netio/udp
                       netio/sockets netio/flow netio fanout replicate/placement replicate/peer broker/rbac
                       broker/health broker/api ~archiver ~model ~quota ~auth ~auth/jwks ~clocks ~route ~logread ~shard ~offload
                       ~kv ~groups ~catalog ~mover ~cluster ~balancer ~datadir ~coordinator ~service ~flx ~kafka
                       ~admin ~monitor ~storage ~cleaner ~history broker/unstable ~txn ~txnshard ~txncoord
                       ~objstore ~objstore/backends ~bucket ~sweeper ~backup ~cut ~fullbackup ~restore ~tiercache
                       ~diskguard ~tier
broker/brokertest:     netio/sockets broker
client/clienttest:     affinity/platform netio/memnet client broker broker/brokertest
client/examples:
client/examples/orders:        client
client/examples/orderservice:  client
client/examples/workqueue:     client
client/examples/projection:    client
client/examples/pattern:       client
client/examples/transfer:      client
client/examples/table:         client
client/examples/lock:          client
client/examples/eventsourcing: client
client/examples/requestreply:  client
client/examples/embedded:      client broker
perf:
perf/load:             affinity/platform affinity client broker/api broker
perf/txncheck:         core/pace netio/sockets client
cmd/internal/clidoc:
cmd/internal/contexts: affinity/platform broker
cmd/internal/settings: broker/unstable broker
cmd/internal/version:  core/compat broker
cmd/felixd:            core/compat affinity core/pace broker/api broker cmd/internal/settings
                       broker/health broker/unstable cmd/internal/contexts cmd/internal/version
cmd/felix/top:         broker/health
cmd/felix/migrate:     wal/record broker/rbac broker/kafkaacl broker/unstable
cmd/felix:             affinity/platform affinity affinity/machine core/pace wal/record wal netio/wire client
                       broker/rbac broker/health broker/api broker perf/load cmd/internal/settings cmd/felix/top
                       netio/kafkabatch broker/unstable cmd/internal/contexts cmd/internal/version cmd/felix/migrate
                       core/compat
docs:
`

// clockAllowed lists the packages that may read the clock. Other packages receive a clock as an
// argument. A name that ends in "/..." includes all packages below it.
const clockAllowed = "core/await broker/internal/shard/shardtest netio/memnet broker client/... perf/... cmd/... " +
	"broker/internal/objstore/storetest"

// repositoryRoot is the root of the module, relative to this package.
const repositoryRoot = ".."

// module is the path of this module, which .ci/rename can change.
var module = path.Dir(reflect.TypeFor[broker.Config]().PkgPath())

// A layer is one entry of the layers table.
type layer struct {
	pkg     string
	imports []string
}

func parseLayers() []layer {
	var table []layer
	text := strings.NewReplacer("~", "broker/internal/", "\n ", " ").Replace(layers)
	for line := range strings.Lines(text) {
		if pkg, imports, ok := strings.Cut(line, ":"); ok {
			table = append(table, layer{pkg, strings.Fields(imports)})
		}
	}
	return table
}

// A sourceFile is a parsed Go file of the module.
type sourceFile struct {
	path   string // relative to the repository root, with slashes
	syntax *ast.File
}

func (f sourceFile) pkg() string  { return path.Dir(f.path) }
func (f sourceFile) isTest() bool { return strings.HasSuffix(f.path, "_test.go") }

// readModule returns every Go file of the root module, except for files in testdata.
func readModule(t *testing.T) []sourceFile {
	t.Helper()
	files, err := parseModule()
	if err != nil {
		t.Fatal(err)
	}
	return files
}

var parseModule = sync.OnceValues(func() (files []sourceFile, err error) {
	root := os.DirFS(repositoryRoot)
	fset := token.NewFileSet()
	err = fs.WalkDir(root, ".", func(name string, entry fs.DirEntry, err error) error {
		if err != nil || name == "." {
			return err
		}
		if entry.IsDir() {
			_, err := fs.Stat(root, path.Join(name, "go.mod"))
			isNestedModule := err == nil
			if isNestedModule || entry.Name() == "testdata" || strings.ContainsAny(entry.Name()[:1], "._") {
				return fs.SkipDir
			}
			return nil
		}
		if !strings.HasSuffix(name, ".go") {
			return nil
		}
		syntax, err := parser.ParseFile(fset, path.Join(repositoryRoot, name), nil, parser.ParseComments)
		files = append(files, sourceFile{name, syntax})
		return err
	})
	return files, err
})

// matches reports whether the space-separated list of patterns includes pkg.
func matches(patterns, pkg string) bool {
	return slices.ContainsFunc(strings.Fields(patterns), func(pattern string) bool {
		if tree, ok := strings.CutSuffix(pattern, "/..."); ok {
			return pkg == tree || strings.HasPrefix(pkg, tree+"/")
		}
		return pkg == pattern
	})
}

// TestLayersAreOrdered checks the table itself. The only folder that may appear twice is client,
// because the test helper client/clienttest and one of the examples start a broker.
func TestLayersAreOrdered(t *testing.T) {
	var earlier, folders []string
	for _, l := range parseLayers() {
		for _, imported := range l.imports {
			if !slices.Contains(earlier, imported) {
				t.Errorf("%s may import %s, which is not listed before it", l.pkg, imported)
			}
		}
		earlier = append(earlier, l.pkg)

		folder, _, _ := strings.Cut(l.pkg, "/")
		switch i := slices.Index(folders, folder); {
		case i < 0:
			folders = append(folders, folder)
		case i < len(folders)-1 && !matches("client/clienttest client/examples/...", l.pkg):
			t.Errorf("%s is listed after %s, apart from the rest of its folder", l.pkg, folders[len(folders)-1])
		}
	}
}

func TestLayers(t *testing.T) {
	for _, violation := range layerViolations(readModule(t)) {
		t.Error(violation)
	}
}

// layerViolations lists the imports that the layers table does not allow.
func layerViolations(files []sourceFile) []string {
	var violations []string
	report := func(format string, args ...any) {
		violations = append(violations, fmt.Sprintf(format, args...))
	}
	table := parseLayers()
	for _, f := range files {
		i := slices.IndexFunc(table, func(l layer) bool { return l.pkg == f.pkg() })
		if i < 0 {
			report("%s: package %s is not in the layers table; add it to broker/layers_test.go", f.path, f.pkg())
			continue
		}
		if f.isTest() {
			continue
		}
		for _, spec := range f.syntax.Imports {
			name, _ := strconv.Unquote(spec.Path.Value) // the parser has validated the literal
			imported, isOwn := strings.CutPrefix(name, module+"/")
			if isOwn && !slices.Contains(table[i].imports, imported) {
				report("%s imports %s, but %s may import only %v", f.path, imported, f.pkg(), table[i].imports)
			}
			if name == "github.com/quic-go/quic-go" && matches("netio broker/...", f.pkg()) && f.path != "netio/quic.go" {
				report("%s imports quic-go; in the broker, only netio/quic.go may depend on it", f.path)
			}
		}
	}
	return violations
}

// TestClientLinksFewLibraries keeps the broker's libraries, such as those of the clouds, out of applications.
func TestClientLinksFewLibraries(t *testing.T) {
	const allowed = "github.com/klauspost/compress/... github.com/pierrec/lz4/... github.com/quic-go/quic-go/... " +
		"golang.org/x/net/... golang.org/x/sys/..."
	files := readModule(t)
	linked := []string{"client"}
	for i := 0; i < len(linked); i++ {
		for _, f := range files {
			if f.isTest() || f.pkg() != linked[i] {
				continue
			}
			for _, spec := range f.syntax.Imports {
				name, _ := strconv.Unquote(spec.Path.Value)
				pkg, isOwn := strings.CutPrefix(name, module+"/")
				if isOwn && !slices.Contains(linked, pkg) {
					linked = append(linked, pkg)
				}
				if !isOwn && strings.Contains(name, ".") && !matches(allowed, name) {
					t.Errorf("%s imports %s, which every program with a client would link", f.path, name)
				}
			}
		}
	}
}

// TestPackageComments checks that each package has exactly one package comment. It belongs in doc.go,
// in doc_test.go if the package has only tests, or in the package's only file.
func TestPackageComments(t *testing.T) {
	fileCounts := map[string]int{}
	commented := map[string][]string{}
	for _, f := range readModule(t) {
		if f.isTest() && path.Base(f.path) != "doc_test.go" {
			continue
		}
		fileCounts[f.pkg()]++
		if f.syntax.Doc != nil {
			commented[f.pkg()] = append(commented[f.pkg()], f.path)
		}
	}
	for pkg, count := range fileCounts {
		files := commented[pkg]
		if len(files) != 1 || count > 1 && path.Base(files[0]) != "doc.go" {
			t.Errorf("package %s has its package comment in %v, want only doc.go", pkg, files)
		}
	}
}

// TestClocks checks that the broker's packages do not read the clock directly, and that no test sleeps.
func TestClocks(t *testing.T) {
	for _, violation := range clockViolations(readModule(t)) {
		t.Error(violation)
	}
}

// clockViolations lists the forbidden uses of package time.
func clockViolations(files []sourceFile) []string {
	var violations []string
	for _, f := range files {
		timePackage := timeImportName(f.syntax)
		ast.Inspect(f.syntax, func(n ast.Node) bool {
			selector, ok := n.(*ast.SelectorExpr)
			if !ok {
				return true
			}
			if id, ok := selector.X.(*ast.Ident); !ok || id.Name != timePackage {
				return true
			}
			switch name := selector.Sel.Name; name {
			case "Now", "Since", "Until":
				if !f.isTest() && !matches(clockAllowed, f.pkg()) {
					violations = append(violations, f.path+" uses time."+name+"; pass a clock as an argument")
				}
			case "Sleep":
				if f.isTest() {
					violations = append(violations, f.path+" uses time.Sleep; wait for a condition or use synctest")
				}
			}
			return true
		})
	}
	return violations
}

// timeImportName returns the name under which a file imports package time, or "" if it does not.
func timeImportName(file *ast.File) string {
	for _, spec := range file.Imports {
		if spec.Path.Value != `"time"` {
			continue
		}
		if spec.Name != nil {
			return spec.Name.Name
		}
		return "time"
	}
	return ""
}

// TestRulesDetectViolations gives each rule a file that breaks it and a similar file that does not.
func TestRulesDetectViolations(t *testing.T) {
	const importQUIC = `import _ "github.com/quic-go/quic-go"`
	importOwn := func(pkg string) string { return `import _ "` + module + "/" + pkg + `"` }
	tests := []struct {
		name, path, source string
		want               string // part of the expected violation, or "" for none
	}{
		{"lower layer", "core/a.go", importOwn("affinity"), ""},
		{"higher layer", "core/a.go", importOwn("netio"), "may import only [affinity core/intrusive]"},
		{"higher layer in a test", "core/a_test.go", importOwn("netio"), ""},
		{"continued line", "broker/a.go", importOwn("broker/internal/monitor"), ""},
		{"unknown package", "util/a.go", "", "is not in the layers table"},
		{"QUIC outside its file", "netio/a.go", importQUIC, "only netio/quic.go"},
		{"QUIC in its file", "netio/quic.go", importQUIC, ""},
		{"clock", "core/a.go", `import "time"; var _ = time.Now()`, "time.Now"},
		{"clock as a value", "core/a.go", `import "time"; var now = time.Now`, "time.Now"},
		{"renamed import", "core/a.go", `import clock "time"; var _ = clock.Since(clock.Time{})`, "time.Since"},
		{"clock in broker", "broker/a.go", `import "time"; var _ = time.Now()`, ""},
		{"clock in a test", "core/a_test.go", `import "time"; var _ = time.Now()`, ""},
		{"sleeping test", "client/a_test.go", `import "time"; func f() { time.Sleep(1) }`, "time.Sleep"},
	}
	for _, test := range tests {
		syntax, err := parser.ParseFile(token.NewFileSet(), test.path, "package p\n"+test.source, 0)
		if err != nil {
			t.Fatal(err)
		}
		files := []sourceFile{{test.path, syntax}}
		got := strings.Join(append(layerViolations(files), clockViolations(files)...), "\n")
		if (got == "") != (test.want == "") || !strings.Contains(got, test.want) {
			t.Errorf("%s: got violations %q, want %q", test.name, got, test.want)
		}
	}
}
