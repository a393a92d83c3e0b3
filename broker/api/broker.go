package api

import (
	"fmt"
	"time"
)

// Readiness is the response of GET /ready. The HTTP status is 503 if Ready is false.
type Readiness struct {
	Ready bool `json:"ready"`
	// Reasons explains why the broker is not ready. Only operators see the reasons, because they
	// contain file names and addresses.
	Reasons []string `json:"reasons"`
	// Problems lists the cluster's current problems, as far as the caller may see them.
	Problems []Problem `json:"problems"`
	// Startup is set only while the broker is starting.
	Startup *StartupProgress `json:"startup,omitempty"`
}

// Values of [StartupProgress.Phase]. A broker skips the phases in which it has nothing to do.
const (
	// PhaseStarting is the first phase, in which the broker reads its catalog.
	PhaseStarting = "starting"
	// PhaseWaitingForCluster means that the broker needs other brokers in order to join or bootstrap
	// a cluster, or to fetch its catalog.
	PhaseWaitingForCluster = "waiting_for_cluster"
	// PhaseRecoveringLog means that the broker is reading its lanes.
	PhaseRecoveringLog = "recovering_log"
	// PhaseRecoveringShards means that the broker is restoring consumer groups, caches and producer
	// state from its lanes.
	PhaseRecoveringShards = "recovering_shards"
)

// StartupProgress describes what a broker is doing before it serves clients.
type StartupProgress struct {
	// Phase is one of the Phase constants.
	Phase string `json:"phase"`
	// Percent is the completed part of a recovery phase, from 0 to 100. It is 0 in the other phases.
	Percent int `json:"percent"`
	// ElapsedSeconds is the time since the broker began to start.
	ElapsedSeconds int64 `json:"elapsed_seconds"`
	// Detail says why the broker is waiting. It contains addresses, so the admin listener sends it
	// only through its Unix socket.
	Detail string `json:"detail,omitempty"`
}

// String returns a phrase such as "recovering its log (40 % after 12s)".
func (p StartupProgress) String() string {
	elapsed := time.Duration(p.ElapsedSeconds) * time.Second
	var text string
	switch p.Phase {
	case PhaseRecoveringLog:
		text = fmt.Sprintf("recovering its log (%d %% after %v)", p.Percent, elapsed)
	case PhaseRecoveringShards:
		text = fmt.Sprintf("recovering its shards (%d %% after %v)", p.Percent, elapsed)
	case PhaseWaitingForCluster:
		text = fmt.Sprintf("waiting for its cluster (%v so far)", elapsed)
	default:
		text = fmt.Sprintf("starting (%v so far)", elapsed)
	}
	if p.Detail != "" {
		text += ": " + p.Detail
	}
	return text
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
	Code     ProblemCode `json:"code"`
	Title    string      `json:"title"`
	HelpPage string      `json:"page"` // help page in Markdown
}

// A UDPProbe reports to the broker whether a client could reach it over UDP (POST /v1/udp-probes). The
// broker uses the reports to detect a firewall that blocks QUIC.
type UDPProbe struct {
	Reachable bool `json:"reachable"`
}
