package monitoring

import (
	"fmt"
	"strings"

	"go.yaml.in/yaml/v3"

	"felix/broker/health"
)

// An alertRule is a Prometheus alerting rule.
type alertRule struct {
	Alert       string
	Expr        string
	For         string `yaml:",omitempty"`
	Labels      map[string]string
	Annotations map[string]string
}

// noBrokerScrapedRule fires when Prometheus cannot scrape any broker of a cluster. It recognizes a
// cluster by its job name or by its series of the last hour, because service discovery removes the
// targets together with the pods. The delay is long enough for a restart.
var noBrokerScrapedRule = alertRule{
	Alert: "FelixSilent",
	Expr: `group by (job, namespace) (up{job=~".*felix.*"} or last_over_time(felix_ready_state[1h]))
unless group by (job, namespace) (felix_ready_state)`,
	For:    "2m",
	Labels: map[string]string{"severity": "critical"},
	Annotations: map[string]string{
		"summary": "Prometheus cannot scrape any broker",
		"description": "No other alert of this cluster can fire. If `felix doctor` gets no response either, start the " +
			"brokers. Otherwise check the address, certificate and key on Prometheus' targets page.",
		"runbook_url": "docs/operations/routine/diagnose.md",
	},
}

// expiryRule covers the expiries that never have the severity "act now", because they stop only one client.
var expiryRule = alertRule{
	Alert:  "FelixCredentialExpiresSoon",
	Expr:   `max by (job, namespace, code) (felix_problem{code=~"cert-expiring|key-expiring", severity="soon"}) > 0`,
	For:    "3m",
	Labels: map[string]string{"severity": "warning"},
	Annotations: map[string]string{
		"summary":     "An API key or a certificate is about to expire",
		"description": "`felix doctor` names the key or the certificate, its expiry and the command to run.",
		"runbook_url": "docs/reference/problems.md#cert-expiring",
	},
}

// problemAlertRules returns one rule for each kind of problem that can have the severity "act now".
func problemAlertRules() (rules []alertRule) {
	for _, kind := range health.ProblemKinds {
		if !kind.CanBeUrgent() {
			continue
		}
		name, summary, code := "Felix", kind.Title, string(kind.Code)
		for word := range strings.SplitSeq(code, "-") {
			name += strings.ToUpper(word[:1]) + word[1:]
		}
		if kind.EscalationConditionText != "" {
			summary += ": " + kind.EscalationConditionText
		}
		rules = append(rules, alertRule{
			Alert:  name,
			Expr:   fmt.Sprintf("max by (job, namespace) (felix_problem{code=%q, severity=%q}) > 0", code, health.SeverityActNow),
			Labels: map[string]string{"severity": "critical", "code": code},
			Annotations: map[string]string{
				"summary": summary,
				"description": fmt.Sprintf("`felix doctor` shows the affected objects, the impact and the command to run. "+
					"Remediation: %s. For details, run `felix explain %s`.", kind.Remediation, code),
				"runbook_url": "docs/reference/problems.md#" + code,
			},
		})
	}
	return rules
}

// generateAlerts returns the content of alerts.yaml.
func generateAlerts() ([]byte, error) {
	text, err := yaml.Marshal(map[string][]map[string]any{
		"groups": {{"name": "felix", "interval": "5s", "rules": append(problemAlertRules(), expiryRule, noBrokerScrapedRule)}},
	})
	return append([]byte("# Generated from felix's problem table by cmd/release/monitoring.\n"), text...), err
}
