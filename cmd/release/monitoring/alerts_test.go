package monitoring

import (
	"fmt"
	"slices"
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
		"runbook_url": "docs/operations/routine/monitor.md",
	},
}

// expiryCodes are the problems that share expiryRule while they have the severity "soon".
var expiryCodes = []string{string(health.CertExpiring), string(health.KeyExpiring)}

// expiryRule warns of keys and certificates that are about to expire.
var expiryRule = alertRule{
	Alert:  "FelixCredentialExpiresSoon",
	Expr:   problemsByCodeExpr("=~", expiryCodes, health.SeveritySoon),
	For:    "3m",
	Labels: map[string]string{"severity": "warning"},
	Annotations: map[string]string{
		"summary":     "An API key or a certificate is about to expire",
		"description": "`felix doctor` names the key or the certificate, its expiry and the command to run.",
		"runbook_url": "docs/reference/problems.md#cert-expiring",
	},
}

// alertSeverities maps the severity of a problem to the label "severity" of its alert.
var alertSeverities = map[health.Severity]string{health.SeverityActNow: "critical", health.SeveritySoon: "warning"}

// problemsByCodeExpr returns an expression with one result for each open problem code that matches the list of codes.
func problemsByCodeExpr(operator string, codes []string, severity health.Severity) string {
	return fmt.Sprintf("max by (job, namespace, code) (felix_problem{code%s%q, severity=%q}) > 0",
		operator, strings.Join(codes, "|"), severity)
}

// problemRule returns the rule for the problems of one kind and severity.
func problemRule(kind *health.ProblemKind, severity health.Severity) alertRule {
	name, summary, code := "Felix", kind.Title, string(kind.Code)
	for word := range strings.SplitSeq(code, "-") {
		name += strings.ToUpper(word[:1]) + word[1:]
	}
	if severity != kind.Severity {
		summary += ": " + kind.EscalationConditionText
	}
	return alertRule{
		Alert:  name,
		Expr:   fmt.Sprintf("max by (job, namespace) (felix_problem{code=%q, severity=%q}) > 0", code, severity),
		Labels: map[string]string{"severity": alertSeverities[severity], "code": code},
		Annotations: map[string]string{
			"summary": summary,
			"description": fmt.Sprintf("`felix doctor` shows the affected objects, the impact and the command to run. "+
				"Remediation: %s. For details, run `felix explain %s`.", kind.Remediation, code),
			"runbook_url": "docs/reference/problems.md#" + code,
		},
	}
}

// problemRules returns a rule for each kind of problem that can have the severity and that expiryRule does not cover.
// The last rule matches all other codes, such as those of a later release.
func problemRules(severity health.Severity) (rules []alertRule) {
	var covered []string
	if severity == health.SeveritySoon {
		covered = slices.Clone(expiryCodes)
	}
	for _, kind := range health.ProblemKinds {
		canOccur := kind.Severity == severity || severity == health.SeverityActNow && kind.CanBeUrgent()
		if canOccur && !slices.Contains(covered, string(kind.Code)) {
			covered = append(covered, string(kind.Code))
			rules = append(rules, problemRule(&kind, severity))
		}
	}
	return append(rules, alertRule{
		Alert:  "FelixOtherProblem",
		Expr:   problemsByCodeExpr("!~", covered, severity),
		Labels: map[string]string{"severity": alertSeverities[severity]},
		Annotations: map[string]string{
			"summary":     "The brokers report the problem {{ $labels.code }}",
			"description": "`felix doctor` shows the affected objects, the impact and the command to run.",
			"runbook_url": "docs/reference/problems.md",
		},
	})
}

// generateAlerts returns the content of alerts.yaml.
func generateAlerts() ([]byte, error) {
	rules := slices.Concat(problemRules(health.SeverityActNow), problemRules(health.SeveritySoon),
		[]alertRule{expiryRule, noBrokerScrapedRule})
	text, err := yaml.Marshal(map[string][]map[string]any{
		"groups": {{"name": "felix", "interval": "5s", "rules": rules}},
	})
	return append([]byte("# Generated from felix's problem table by cmd/release/monitoring.\n"), text...), err
}
