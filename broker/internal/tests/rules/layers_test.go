package rules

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
core/silence:
core/compat:
core:                  affinity core/intrusive
wal/record:
wal:                   affinity/platform core/poison core/intrusive core/pace wal/record
wal/faultfs:           wal
netio/wire:            wal/record
netio/kafkabatch:      core/poison wal/record
netio/traffic:
netio/udp:             netio/traffic
netio/sockets:         netio/udp
netio/proxied:         netio/sockets
netio/localpeer:       netio/sockets
netio/memnet:          core/pace netio/udp netio/sockets
netio/tcp:             core/poison core/pace netio/traffic netio/sockets
netio/loopread:        core/pace core netio/sockets netio/tcp
netio/flow:            core/poison core/intrusive core/pace
netio:                 affinity/platform core/pace core netio/udp netio/sockets netio/tcp netio/flow netio/loopread
                       netio/localpeer
fanout:                core/poison core/intrusive core wal/record netio/wire netio/flow
replicate:             core wal/record wal
replicate/probe:       wal/record replicate
replicate/placement:   core/compat wal replicate replicate/probe
replicate/balance:
replicate/peer:        core/compat core/poison core/pace netio/sockets netio/tcp netio/flow replicate core/silence
                       core netio/loopread
client:                core/poison core/pace wal/record netio/wire netio/udp netio/sockets netio/tcp netio/flow
                       netio/kafkabatch
client/interop:
broker/rbac:           wal/record
broker/kafkaacl:       wal/record broker/rbac
broker/health:         wal/record broker/rbac
broker/api:            broker/rbac broker/health
broker/rest:           affinity/machine broker/rbac broker/health broker/api
~base/model:                     wal/record wal fanout
~base/txn:                       wal/record wal
~base/txnindex:                  core/intrusive wal/record wal ~base/model ~base/txn core/silence
~base/errcode:                   fanout ~base/model ~base/txn ~base/txnindex
~base/fair:
~base/parallel:
~base/netaddr:
~base/quota:                     core/pace netio/flow ~base/fair
~base/meter:                     wal/record
~base/clocks:                    wal/record
~objstore:                       core/silence
~objstore/dirstore:              ~objstore
~objstore/httpstore:             core/pace core/silence ~objstore
~objstore/s3store:               ~objstore ~objstore/httpstore
~objstore/azurestore:            ~objstore ~objstore/httpstore
~objstore/backends:              ~objstore ~objstore/dirstore ~objstore/s3store ~objstore/azurestore
~objstore/storetest:             core/pace ~objstore ~objstore/dirstore
~objstore/bucket:                core/pace ~objstore
~objstore/tier:                  wal/record wal ~base/model ~base/txn ~base/txnindex ~base/parallel ~objstore
                                 ~objstore/bucket
~objstore/tiercache:             core/intrusive wal/record ~objstore ~objstore/tier
~shard/dedup:                    core/intrusive wal/record wal netio/flow ~base/model ~base/quota
~shard/lane:                     core wal/record wal replicate ~base/model core/silence
~shard/route:                    core/poison core/pace core wal/record wal fanout replicate ~base/model ~base/errcode
                                 ~shard/lane core/silence
~shard/history:                  wal/record wal ~base/model
~shard/logread:                  core/intrusive core/pace core wal/record wal netio/kafkabatch netio/flow fanout
                                 ~base/model ~base/txn ~base/txnindex ~base/fair ~base/quota ~objstore ~objstore/tier
                                 ~objstore/tiercache ~shard/history
~shard/changelog:                core/poison core wal/record wal ~base/model ~base/clocks ~shard/lane ~shard/logread
~shard/derived:                  core/poison core wal/record wal ~base/model ~base/txnindex ~base/quota ~shard/dedup
                                 ~shard/lane ~shard/logread ~shard/changelog core/silence
~shard/route/routetest:          core/golden ~shard/route
~shard:                          core/poison core wal/record wal netio/kafkabatch netio/flow fanout replicate
                                 core/pace ~base/model ~base/txn ~base/txnindex ~base/quota ~base/meter ~base/clocks
                                 ~objstore/tiercache ~shard/dedup ~shard/lane ~shard/route ~shard/history ~shard/logread
                                 ~shard/changelog ~shard/derived core/silence
~shard/inspect:                  core wal/record wal fanout ~base/model ~base/meter ~base/parallel ~shard/route
                                 ~shard/logread ~shard
~shard/disktest:                 wal/faultfs
~shard/shardtest:                core/await core/pace core wal/record wal wal/faultfs netio/flow fanout ~base/model
                                 ~shard/logread ~shard/changelog ~shard ~shard/disktest
~cache/cachestate:               core/poison wal/record netio/flow
~cache:                          core/poison core wal/record wal netio/flow fanout ~base/model ~base/quota ~shard/dedup
                                 ~shard/route ~shard/logread ~shard/changelog ~shard ~shard/inspect ~cache/cachestate
                                 core/silence
~queue/queuestate:               wal/record ~base/model ~base/txn
~queue:                          core/poison core wal/record wal netio/flow fanout ~base/model ~base/txn ~base/quota
                                 ~base/meter ~shard/route ~shard/logread ~shard/changelog ~shard/derived ~shard
                                 ~shard/inspect ~queue/queuestate
~queue/queuetest:                core ~shard ~queue
~catalog:                        core/intrusive core/pace core/compat core wal/record wal netio/flow fanout replicate
                                 replicate/placement broker/rbac broker/health ~base/model ~base/fair ~base/quota
                                 ~objstore/bucket ~shard ~shard/inspect ~cache
~catalog/datadir:                affinity/platform core/pace core/compat core wal/record wal replicate broker/health
                                 ~base/model ~base/meter ~shard/history ~shard ~catalog
~catalog/tableset:               ~base/model ~base/fair ~shard ~catalog
~cluster/mover:                  core/pace core wal/record wal netio/flow ~base/model ~shard/lane ~shard/route
                                 ~shard/history ~shard ~catalog core/silence
~cluster/mover/movetest:         core ~base/model ~shard ~shard/shardtest ~catalog ~cluster/mover
~cluster:                        core/pace core/compat wal/record wal netio/flow replicate replicate/placement
                                 replicate/peer broker/health broker/api ~base/model ~base/clocks ~objstore/tier
                                 ~shard/route ~shard/history ~shard ~catalog ~cluster/mover core replicate/probe
                                 core/silence ~shard/lane replicate/balance
~cluster/balancer:               core/pace wal/record replicate/balance broker/health ~shard
                                 ~shard/inspect ~catalog ~cluster ~shard/route
~cluster/upgrade:                core/compat replicate/placement broker/api
~transaction/participant:        core wal/record fanout ~base/model ~base/txn ~base/txnindex ~base/errcode
                                 ~base/parallel ~shard/lane ~shard/route ~shard ~catalog
~transaction/coordinator:        core/pace wal/record wal netio/flow replicate ~base/model ~base/txn
                                 ~base/errcode ~base/quota ~base/parallel ~shard/route ~shard/changelog ~shard
                                 ~cache/cachestate ~cache ~catalog ~catalog/tableset core/silence
~backup:                         core/pace core/compat wal/record wal ~base/model ~objstore ~objstore/bucket
                                 ~shard/history
~backup/sweeper:                 core/pace wal/record wal ~base/model ~base/parallel ~objstore ~objstore/bucket
                                 ~objstore/tier ~shard/history ~backup
~backup/cut:                     core/pace wal replicate ~base/model ~shard/lane ~shard/route ~shard
                                 ~catalog ~cluster core/silence
~backup/continuous:              core/pace core/compat wal replicate ~base/model ~objstore ~objstore/bucket ~shard/route
                                 ~shard/history ~catalog ~cluster ~backup ~backup/cut core/silence ~base/errcode
~backup/full:                    core/pace core/compat wal ~base/model ~shard/route ~catalog ~catalog/datadir ~cluster
                                 ~backup ~backup/cut wal/record ~base/parallel ~objstore ~objstore/tier ~shard/history
~backup/restore:                 core/pace core/compat wal/record wal ~base/model ~objstore ~objstore/bucket
                                 ~objstore/tier ~shard/history ~catalog ~catalog/datadir ~backup
~reclaim/worker:                 core/pace core ~base/fair ~shard
~reclaim/compaction:             core/pace core wal/record wal netio/kafkabatch netio/flow ~base/model ~base/txnindex
                                 ~base/clocks ~shard/route ~shard/history ~shard/logread ~shard ~reclaim/worker
~reclaim/tiering:                core/pace core wal/record wal netio/flow ~base/model ~objstore
                                 ~objstore/bucket ~objstore/tier ~shard/route ~shard/history ~shard/logread ~shard
                                 ~backup ~reclaim/worker
~reclaim/diskguard:              core/pace core ~base/txn ~shard
~reclaim/compaction/compactiontest: wal/record ~base/txn ~shard ~shard/shardtest ~transaction/participant
                                 ~reclaim/compaction
~reclaim/purge:                  affinity/platform core/pace wal broker/api ~base/model ~shard ~catalog ~catalog/datadir
                                 ~cluster ~reclaim/compaction ~shard/route
~service/auth:                   core/intrusive core/pace netio/flow broker/rbac broker/api ~base/fair ~base/quota
~service/auth/jwks:              broker/rbac ~base/fair
~service:                        core/poison core/intrusive core/pace core wal/record wal netio/kafkabatch netio/flow
                                 netio fanout broker/rbac broker/health ~base/model ~base/fair ~base/quota
                                 ~base/parallel ~shard/route ~shard/logread ~shard ~shard/inspect ~cache
                                 ~queue/queuestate ~queue ~catalog ~transaction/coordinator ~service/auth core/silence
~flx/transact:                   wal/record ~base/txn ~base/txnindex ~base/parallel ~shard ~queue
                                 ~transaction/participant ~transaction/coordinator ~service core/silence
~flx:                            core/poison core/intrusive core/compat core wal/record wal netio/wire netio/kafkabatch
                                 core/pace
                                 netio/sockets netio/flow netio fanout broker/rbac ~base/model ~base/quota ~shard/route
                                 ~shard/logread ~shard ~shard/inspect ~cache ~queue/queuestate ~queue ~catalog ~cluster
                                 ~service ~flx/transact core/silence netio/loopread
~kafka/groups/classic:           wal/record
~kafka/groups/consumer:          wal/record
~kafka/groups/share:             wal/record ~kafka/groups/consumer
~kafka/groups:                   core/pace wal/record netio/flow ~base/model ~base/txn ~base/errcode
                                 ~base/quota ~shard/route ~shard ~shard/inspect ~cache/cachestate ~cache ~catalog
                                 ~catalog/tableset ~kafka/groups/classic ~kafka/groups/consumer ~kafka/groups/share
~kafka/sharequeue:               core/pace core wal/record ~base/model ~base/quota ~shard ~queue ~service core/silence
~kafka/codes:                    core/compat ~catalog ~service
~kafka/connection:               core/pace core wal/record netio/flow netio broker/rbac ~base/fair ~base/quota ~shard
                                 ~service ~kafka/groups ~kafka/codes
~kafka/metadata:                 core/compat netio broker/rbac ~shard ~cluster ~service ~kafka/groups ~kafka/codes
                                 ~kafka/connection
~kafka/adminapi:                 wal/record wal broker/rbac broker/kafkaacl ~base/model ~shard/route ~shard
                                 ~shard/inspect ~catalog ~transaction/coordinator ~service/auth ~service ~kafka/codes
                                 ~kafka/connection ~kafka/metadata
~kafka/txnapi:                   fanout broker/rbac ~base/model ~base/txn ~base/txnindex ~shard ~catalog
                                 ~transaction/participant ~transaction/coordinator ~service ~kafka/codes
                                 ~kafka/connection ~kafka/metadata ~kafka/adminapi
~kafka/groupapi:                 core/pace wal/record netio/kafkabatch netio/flow netio broker/rbac broker/health
                                 ~base/txn ~base/fair ~base/quota ~shard ~queue/queuestate ~queue ~catalog ~service
                                 ~kafka/groups/classic ~kafka/groups/consumer ~kafka/groups/share ~kafka/groups
                                 ~kafka/sharequeue ~kafka/codes ~kafka/connection ~kafka/metadata ~kafka/adminapi
                                 ~kafka/txnapi
~kafka:                          core/poison core/pace core wal/record netio/kafkabatch netio/loopread netio/flow netio
                                 fanout broker/rbac ~base/model ~base/txn ~base/txnindex ~base/fair ~base/quota
                                 ~shard/dedup ~shard/route ~shard/logread ~shard ~catalog ~cluster
                                 ~transaction/participant ~transaction/coordinator ~service/auth ~service ~kafka/groups
                                 ~kafka/codes ~kafka/connection ~kafka/metadata ~kafka/adminapi ~kafka/txnapi
                                 ~kafka/groupapi
~membership:                     core/pace core/compat core netio/sockets replicate/placement replicate/peer broker/rbac
                                 broker/health broker/api ~base/netaddr ~shard/route ~catalog ~catalog/datadir ~cluster
                                 ~service/auth
~admin/connections:              broker/rbac broker/api ~catalog ~cluster ~shard/route
~admin/impact:                   core wal/record wal broker/health broker/api ~base/model ~shard/route ~shard
                                 ~shard/inspect ~cache ~queue ~catalog
~admin/web:                      broker/api broker/health broker/rbac broker/rest core core/compat core/pace fanout
                                 netio/flow replicate/placement wal/record ~base/fair ~base/model ~base/quota ~catalog
                                 ~service ~service/auth ~shard ~shard/route
~admin/httpdata:                 broker/api broker/rest core/silence fanout netio/flow wal/record ~admin/web ~base/fair
                                 ~base/model ~base/quota ~cache ~catalog ~queue ~service ~shard ~shard/inspect
                                 ~shard/logread
~admin:                          affinity/machine affinity/platform broker/api broker/health broker/rbac broker/rest
                                 core/compat core/pace fanout netio/flow netio/localpeer netio/sockets netio/wire
                                 replicate replicate/placement wal wal/record ~admin/connections ~admin/httpdata
                                 ~admin/impact ~admin/web ~backup ~base/fair ~base/model ~base/parallel ~base/quota
                                 ~base/txn ~cache ~catalog ~cluster ~cluster/mover ~kafka/groups ~objstore/bucket ~queue
                                 ~queue/queuestate ~service ~service/auth ~service/auth/jwks ~shard ~shard/inspect
                                 ~transaction/coordinator ~membership
~admin/printopenapi:             broker/rest
~monitor:                        core/compat
                                 affinity/platform affinity/machine core wal/record wal netio/udp netio/sockets netio
                                 fanout replicate/placement broker/health broker/api ~base/txn ~base/quota ~base/meter
                                 ~objstore ~objstore/bucket ~objstore/tiercache ~shard ~shard/inspect ~cache ~queue
                                 ~catalog ~catalog/datadir ~cluster/mover ~cluster ~cluster/balancer ~cluster/upgrade
                                 ~transaction/participant ~transaction/coordinator ~backup/sweeper ~backup/continuous
                                 ~reclaim/compaction ~reclaim/tiering ~service ~flx ~kafka/groups ~kafka ~shard/route
~tests/requestfuzz:
~tests/frozen:
~tests/httpapi:
~tests/rules:
~tests/sim:                      ~backup/continuous ~backup/cut ~backup/sweeper ~base/clocks ~base/model ~base/quota
                                 ~base/txn ~cache ~catalog ~cluster ~cluster/balancer ~cluster/mover ~flx ~kafka
                                 ~kafka/groups ~objstore/bucket ~objstore/storetest ~objstore/tier ~objstore/tiercache
                                 ~queue ~queue/queuestate ~queue/queuetest ~reclaim/compaction ~reclaim/tiering ~service
                                 ~service/auth ~shard ~shard/logread ~transaction/coordinator ~transaction/participant
                                 client core core/pace fanout netio netio/kafkabatch netio/memnet netio/sockets
                                 replicate replicate/peer replicate/placement wal wal/faultfs wal/record ~shard/route
~tests/sim/clocks:
~tests/sim/moves:
~tests/sim/replication:
~tests/sim/workloads:
~tests/age:
broker/unstable:                 affinity/platform netio ~base/model ~catalog ~catalog/datadir ~service ~kafka
                                 ~kafka/adminapi
broker:                          affinity/platform affinity affinity/machine core/pace core/compat core wal/record wal
                                 netio/udp netio/sockets netio/flow netio fanout replicate/placement replicate/peer
                                 broker/rbac broker/health broker/api ~base/model ~base/txn ~base/quota ~base/clocks
                                 ~objstore ~objstore/backends ~objstore/bucket ~objstore/tier ~objstore/tiercache
                                 ~shard/route ~shard/history ~shard/logread ~shard ~cache ~queue ~catalog
                                 ~catalog/datadir ~cluster/mover ~cluster ~cluster/balancer ~transaction/participant
                                 ~transaction/coordinator ~backup ~backup/sweeper ~backup/cut ~backup/continuous
                                 ~backup/full ~backup/restore ~reclaim/compaction ~reclaim/tiering ~reclaim/diskguard
                                 ~reclaim/purge ~service/auth ~service/auth/jwks ~service ~flx ~kafka/groups ~kafka
                                 ~admin ~monitor broker/unstable netio/traffic netio/proxied ~admin/connections
                                 ~admin/impact
                                 netio/localpeer ~base/netaddr ~membership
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
perf/load:             netio/sockets affinity/platform affinity client broker/api broker
perf/txncheck:         core/pace netio/sockets client
cmd/internal/clidoc:
cmd/internal/contexts: affinity/platform broker
cmd/internal/settings: broker/rbac broker/unstable broker
cmd/internal/version:  core/compat broker
cmd/felixd:            core/compat affinity core/pace broker/api broker cmd/internal/settings
                       broker/health broker/unstable cmd/internal/contexts cmd/internal/version
cmd/felix/top:         broker/health
cmd/felix/migrate:     wal/record broker/rbac broker/kafkaacl broker/unstable
cmd/felix:             affinity/platform affinity affinity/machine core/pace wal/record wal netio/wire netio/udp client
                       broker/rbac broker/health broker/api broker perf/load cmd/internal/settings cmd/felix/top
                       netio/kafkabatch broker/unstable cmd/internal/contexts cmd/internal/version cmd/felix/migrate
                       core/compat broker/rest
docs:
`

// clockAllowed lists the packages that may read the clock. Other packages receive a clock as an
// argument. A name that ends in "/..." includes all packages below it.
const clockAllowed = "core/await broker/internal/shard/shardtest netio/memnet broker client/... perf/... cmd/... " +
	"broker/internal/objstore/storetest broker/internal/tests/sim"

// repositoryRoot is the root of the module, relative to this package.
const repositoryRoot = "../../../.."

// module is the path of this module, which .ci/rename can change.
var module = path.Join(reflect.TypeFor[layer]().PkgPath(), repositoryRoot)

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
			report("%s: package %s is not in the layers table; add it to layers_test.go", f.path, f.pkg())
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
