package rules

import (
	"go/ast"
	"go/parser"
	"go/token"
	"regexp"
	"strings"
	"testing"
)

// mayAskForMode lists the packages in broker/internal that may know whether the broker is standalone: the catalog, the
// shard, the wiring of the broker and of the simulator, and the restore, which runs without a broker.
const mayAskForMode = "catalog/... shard/... cluster membership/... tests/... backup/restore"

// modeSelector matches the members of other packages that reveal the mode or that exist in only one mode.
var modeSelector = regexp.MustCompile(`Standalone|^(Bootstrapping|cluster\.Node|[cC]atalog(\(\))?\.Layout)$`)

// TestFeaturesDoNotAskWhetherStandalone keeps the difference between a standalone broker and a cluster behind
// cluster.LocalNode. A broker can become a cluster at any moment, so a feature that asks may act on a stale answer.
func TestFeaturesDoNotAskWhetherStandalone(t *testing.T) {
	for _, violation := range modeViolations(readModule(t)) {
		t.Error(violation)
	}
}

// modeViolations lists the known ways in which a feature can find out the broker's mode.
func modeViolations(files []sourceFile) (violations []string) {
	for _, f := range files {
		pkg, isInternal := strings.CutPrefix(f.pkg(), "broker/internal/")
		if !isInternal || f.isTest() || matches(mayAskForMode, pkg) {
			continue
		}
		report := func(what string) {
			violations = append(violations, f.path+" uses "+what+"; give cluster.LocalNode a method for both modes")
		}
		for node := range ast.Preorder(f.syntax) {
			switch n := node.(type) {
			case *ast.SelectorExpr:
				name := lastName(n.X) + "." + n.Sel.Name
				if modeSelector.MatchString(n.Sel.Name) || modeSelector.MatchString(name) {
					report(name)
				}
			case *ast.AssignStmt:
				if len(n.Lhs) == 2 && lastName(n.Rhs[0]) == "Route()" && lastName(n.Lhs[1]) != "_" {
					report("the second result of Shard.Route")
				}
			}
		}
	}
	return violations
}

// lastName returns "c" for the expression a.b.c, and "c()" for a.b.c(d).
func lastName(e ast.Expr) string {
	switch e := e.(type) {
	case *ast.Ident:
		return e.Name
	case *ast.SelectorExpr:
		return e.Sel.Name
	case *ast.CallExpr:
		return lastName(e.Fun) + "()"
	}
	return ""
}

func TestModeRuleDetectsViolations(t *testing.T) {
	for statement, isViolation := range map[string]bool{
		"_ = c.Catalog.Layout() == nil":    true,
		"_ = c.Node.Layout()":              false,
		"var _ *cluster.Node":              true,
		"var _ *cluster.LocalNode":         false,
		"var _ cluster.NodeID":             false,
		"_ = log.IsStandaloneOffCore()":    true,
		"_ = ln.Role() == lane.Standalone": true,
		"_, isReplicated := s.Route()":     true,
		"leader, _ := s.Route()":           false,
	} {
		syntax, err := parser.ParseFile(token.NewFileSet(), "a.go", "package p\nfunc f() {"+statement+"}", 0)
		if err != nil {
			t.Fatal(err)
		}
		inFeature := modeViolations([]sourceFile{{"broker/internal/monitor/a.go", syntax}})
		inCatalog := modeViolations([]sourceFile{{"broker/internal/catalog/a.go", syntax}})
		if len(inFeature) > 0 != isViolation || len(inCatalog) > 0 {
			t.Errorf("%s: got %q in a feature and %q in the catalog", statement, inFeature, inCatalog)
		}
	}
}
