package monitoring

import (
	"bytes"
	"cmp"
	"flag"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"go.yaml.in/yaml/v3"
)

var update = flag.Bool("update", false, "write alerts.yaml and dashboard.json")

type object = map[string]any

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// program returns a command for a Prometheus tool, which is killed when the test ends.
func program(t *testing.T, name string, args ...string) *exec.Cmd {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), name, args...)
	if cmd.Err != nil && os.Getenv("CI") != "true" {
		t.Skipf("%s is missing; Debian has it in the package prometheus", name)
	}
	must(t, cmd.Err)
	return cmd
}

func promtool(t *testing.T, input io.Reader, args ...string) {
	t.Helper()
	cmd := program(t, "promtool", args...)
	cmd.Stdin = input
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Errorf("promtool %q: %v\n%s", args, err, out)
	}
}

// withRules writes a YAML file that refers to the committed rules.
func withRules(t *testing.T, content object) (file string) {
	rules, err := filepath.Abs("alerts.yaml")
	must(t, err)
	content["rule_files"], file = []string{rules}, filepath.Join(t.TempDir(), "file.yaml")
	text, err := yaml.Marshal(content)
	must(t, err)
	must(t, os.WriteFile(file, text, 0o600))
	return file
}

func TestGeneratedFilesAreCurrent(t *testing.T) {
	generators := map[string]func() ([]byte, error){"alerts.yaml": generateAlerts, "dashboard.json": generateDashboard}
	for file, generate := range generators {
		want, err := generate()
		if must(t, err); *update {
			must(t, os.WriteFile(file, want, 0o644))
		}
		if have, err := os.ReadFile(file); err != nil || !bytes.Equal(have, want) {
			t.Errorf("%s is outdated; run go test -C cmd/release ./monitoring -run Files -update (%v)", file, err)
		}
	}
}

// ruleTest returns a promtool unit test whose series have one value per minute. In each minute that
// firing marks with an x, exactly one alert must fire, and it must be r.
func ruleTest(r alertRule, job, firing string, series map[string]string) object {
	var inputs, checks []object
	for name, values := range series {
		inputs = append(inputs, object{"series": name, "values": values})
	}
	for minute, mark := range firing {
		check := object{"eval_time": fmt.Sprint(minute, "m"), "expr": `sum by (alertname, job) (ALERTS{alertstate="firing"})`}
		if mark == 'x' {
			check["exp_samples"] = []object{{"labels": fmt.Sprintf("{alertname=%q, job=%q}", r.Alert, job), "value": 1}}
		}
		checks = append(checks, check)
	}
	return object{"name": r.Alert, "interval": "1m", "input_series": inputs, "promql_expr_test": checks}
}

func TestAlertsFire(t *testing.T) {
	promtool(t, nil, "check", "rules", "--lint-fatal", "alerts.yaml")
	tests := []object{
		ruleTest(expiryRule, "bus", "...x.", map[string]string{`felix_problem{job="bus", code="key-expiring", severity="soon"}`: "1 1 1 1 0"}),
		ruleTest(noBrokerScrapedRule, "felix", "..xx", map[string]string{`up{job="felix"}`: "0 0 0 0", `up{job="other"}`: "0 0 0 0"}),
		ruleTest(noBrokerScrapedRule, "bus", "...x.", map[string]string{`felix_ready_state{job="bus"}`: "1 stale _ _ 1"}),
		ruleTest(noBrokerScrapedRule, "bus", ".....", map[string]string{ // one broker is down, and the other restarts
			`felix_ready_state{job="bus", instance="a"}`: "1 stale",
			`felix_ready_state{job="bus", instance="b"}`: "1 stale 1 1 1",
		}),
	}
	for severity := range alertSeverities {
		for _, r := range problemRules(severity) {
			code := cmp.Or(r.Labels["code"], "code-of-a-later-release")
			problem := fmt.Sprintf(`felix_problem{job="bus", code=%q, severity=%q, `, code, severity)
			tests = append(tests, ruleTest(r, "bus", "..xx.", map[string]string{
				problem + `instance="a"}`: "0 0 1 2 0",
				problem + `instance="b"}`: "0 0 0 2 0",
			}))
		}
	}
	promtool(t, nil, "test", "rules", withRules(t, object{"tests": tests}))
}
