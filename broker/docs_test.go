package broker

import (
	"fmt"
	"os"
	"strings"
	"testing"

	"felix/broker/health"
	"felix/core/golden"
)

// TestDocuments checks that the generated documents are up to date. -update rewrites them.
func TestDocuments(t *testing.T) {
	t.Parallel()
	for file, want := range map[string]string{
		"../docs/reference/problems.md":        problemsDocument(),
		"../docs/reference/problem-summary.md": problemSummaryDocument(t),
		"../docs/reference/limits.md":          limitsDocument(t),
		"../docs/reference/metrics.md":         metricsDocument(t),
	} {
		golden.Check(t, file, want)
	}
}

var problemsPreface = strings.ReplaceAll(`# Problems

A problem is an alert that felix raises itself, without an external monitoring system. This page
describes every problem code: when the problem begins and ends, how severe it is, and what to do. It
assumes the terms in [Concepts](../getting-started/concepts.md). A *core* is one of a broker's event loops, and a *lane*
is a log that many shards share and that a cluster replicates as a unit.

~felix doctor~ lists the open problems with the commands that fix them, and ~felix explain CODE~ prints
one section of this page. Open problems also appear in ~felix top~, in the web console and in the
[metric](metrics.md) ~felix_problem~.

The severity **act now** means that users are already affected. The severity **soon** means that they
will be affected unless you act. One fault can raise several problems, so this page lists causes
before their effects: start with the open problem that comes first.
`, "~", "`")

func problemsDocument() string {
	text := problemsPreface
	for _, k := range health.ProblemKinds {
		text += "\n## " + string(k.Code) + "\n\n" + k.HelpPage()
	}
	return text
}

// problemSummaryDocument returns docs/reference/problem-summary.md, in which only the final table is generated.
func problemSummaryDocument(t *testing.T) string {
	const head = "| code | begins when | remediation |\n|---|---|---|\n"
	page, err := os.ReadFile("../docs/reference/problem-summary.md")
	if err != nil {
		t.Fatal(err)
	}
	text, _, _ := strings.Cut(string(page), head)
	text += head
	for _, k := range health.ProblemKinds {
		text += fmt.Sprintf("| [%s](problems.md#%[1]s) | %s | %s |\n", k.Code, k.RaiseConditionText, k.Remediation)
	}
	return text
}
