package api

import "felix/broker/health"

// Readiness is the response of GET /ready. The HTTP status is 503 if Ready is false.
type Readiness struct {
	Ready bool `json:"ready"`
	// Reasons explains why the broker is not ready. Only operators see the reasons, because they
	// contain file names and addresses.
	Reasons []string `json:"reasons"`
	// Problems lists the cluster's current problems, as far as the caller may see them.
	Problems []health.Problem `json:"problems"`
}

// A Setting is one configuration value of a broker. It is an item of GET /v1/settings. No setting
// contains a secret; settings only name the files that contain secrets.
type Setting struct {
	Key   string `json:"key"`
	Value string `json:"value"` // value currently in effect
	// Origin is the source of Value, such as "default", "felix.yaml:3", "environment FELIX_AUTH" or
	// "flag --auth".
	Origin       string `json:"origin"`
	Default      string `json:"default"`
	Help         string `json:"help"`
	Reloadable   bool   `json:"reloadable"` // a change takes effect without a restart
	PendingValue string `json:"pending"`    // value that takes effect at the next restart, if any
}

// A ReloadResult lists the changes that a configuration reload made (POST /v1/reload) or would make
// (GET /v1/reload).
type ReloadResult struct {
	// Changed lists the changes that take effect immediately.
	Changed []SettingChange `json:"changed"`
	// PendingRestart lists the changes from this or an earlier reload that require a restart.
	PendingRestart []SettingChange `json:"pending_restart"`
	// Notes explains why an edit of the configuration may have had no effect.
	Notes []string `json:"notes,omitempty"`
}

// A SettingChange describes a change in the value of a setting or in the content of a credentials
// file.
type SettingChange struct {
	Key  string `json:"key"`
	From string `json:"from"`
	To   string `json:"to"`
}

// A ProblemKind documents one problem code. It is an item of GET /v1/problem-kinds.
type ProblemKind struct {
	Code     health.Code `json:"code"`
	Title    string      `json:"title"`
	HelpPage string      `json:"page"` // help page in Markdown
}

// A UDPProbe reports to the broker whether a client could reach it over UDP (POST /v1/udp-probes). The
// broker uses the reports to detect a firewall that blocks QUIC.
type UDPProbe struct {
	Reachable bool `json:"reachable"`
}

// StallDumpFiles returns the names of the diagnostic files that felixd saves when a watchdog detects a
// stall. GET /debug/stall?file=NAME returns one of the files.
func StallDumpFiles() []string { return []string{"goroutines.txt", "log", "trace"} }
