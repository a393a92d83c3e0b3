package monitoring

import (
	"os"
	"regexp"
	"strconv"
	"testing"

	"go.yaml.in/yaml/v3"

	"felix/broker/health"
)

var labelMatcher = regexp.MustCompile(`(\w+)(=~|!~|=)("[^"]*")`)

// selectsProblem reports whether an expression selects the series of felix_problem that has the given labels.
func selectsProblem(t *testing.T, expr string, labels map[string]string) bool {
	selector := regexp.MustCompile(`felix_problem\{(.*)\}`).FindStringSubmatch(expr)
	if selector == nil {
		return false
	}
	for _, matcher := range labelMatcher.FindAllStringSubmatch(selector[1], -1) {
		pattern, err := strconv.Unquote(matcher[3])
		must(t, err)
		if regexp.MustCompile("^("+pattern+")$").MatchString(labels[matcher[1]]) == (matcher[2] == "!~") {
			return false
		}
	}
	return true
}

// This test needs no Prometheus. TestAlertsFire evaluates the same file with promtool.
func TestEveryProblemMatchesOneAlert(t *testing.T) {
	text, err := os.ReadFile("alerts.yaml")
	must(t, err)
	var file struct{ Groups []struct{ Rules []alertRule } }
	must(t, yaml.Unmarshal(text, &file))
	codes := []string{"code-of-a-later-release"}
	for _, kind := range health.ProblemKinds {
		codes = append(codes, string(kind.Code))
	}
	for _, code := range codes {
		for severity, want := range map[string]string{"act-now": "critical", "soon": "warning"} {
			var got []string
			for _, r := range file.Groups[0].Rules {
				if selectsProblem(t, r.Expr, map[string]string{"code": code, "severity": severity}) {
					got = append(got, r.Labels["severity"])
				}
			}
			if len(got) != 1 || got[0] != want {
				t.Errorf("%s with the severity %s matches the alerts %v, want one %s alert", code, severity, got, want)
			}
		}
	}
}
