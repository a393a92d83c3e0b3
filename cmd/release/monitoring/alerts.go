package monitoring

import (
	"fmt"
	"strings"

	"go.yaml.in/yaml/v3"

	"felix/broker/health"
)

// A rule is an alerting rule of Prometheus.
type rule struct {
	Alert       string
	Expr        string
	For         string `yaml:",omitempty"`
	Labels      map[string]string
	Annotations map[string]string
}

// silent fires for a cluster of which no broker is scraped. It knows a cluster by the name of its job, or else by its
// series of the last hour: service discovery takes the targets away with the pods. A restart is within its delay.
var silent = rule{
	Alert: "FelixSilent",
	Expr: `group by (job, namespace) (up{job=~".*felix.*"} or last_over_time(felix_ready_state[1h]))
unless group by (job, namespace) (felix_ready_state)`,
	For:    "2m",
	Labels: map[string]string{"severity": "critical"},
	Annotations: map[string]string{
		"summary": "No broker answers Prometheus",
		"description": "No other alert of this cluster can fire. If `felix doctor` has no answer either, start the " +
			"brokers. Otherwise Prometheus' page of targets says why it cannot scrape: address, certificate or key.",
		"runbook_url": "docs/operations.md",
	},
}

// problemRules returns a rule for each kind of problem that can be "act now".
func problemRules() (rules []rule) {
	for _, kind := range health.Kinds {
		if !kind.CanBeUrgent() {
			continue
		}
		name, summary, code := "Felix", kind.Title, string(kind.Code)
		for word := range strings.SplitSeq(code, "-") {
			name += strings.ToUpper(word[:1]) + word[1:]
		}
		if kind.UrgentWhen != "" {
			summary += ": " + kind.UrgentWhen
		}
		rules = append(rules, rule{
			Alert:  name,
			Expr:   fmt.Sprintf("max by (job, namespace) (felix_problem{code=%q, severity=%q}) > 0", code, health.ActNow),
			Labels: map[string]string{"severity": "critical", "code": code},
			Annotations: map[string]string{
				"summary": summary,
				"description": fmt.Sprintf("`felix doctor` shows the affected objects, the impact and the command to run. "+
					"Remediation: %s. For details, run `felix explain %s`.", kind.Remediation, code),
				"runbook_url": "docs/problems.md#" + code,
			},
		})
	}
	return rules
}

// Alerts returns the content of alerts.yaml.
func Alerts() ([]byte, error) {
	text, err := yaml.Marshal(map[string][]map[string]any{
		"groups": {{"name": "felix", "interval": "5s", "rules": append(problemRules(), silent)}},
	})
	return append([]byte("# Generated from felix's table of problems by cmd/release/monitoring.\n"), text...), err
}
