package api

// Values of [UpgradeStatus.Phase].
const (
	UpgradeFinalized  = "finalized"  // no broker supports a newer cluster version
	UpgradeUnknown    = "unknown"    // no reachable broker supports a newer cluster version, but some are unreachable
	UpgradeRolling    = "rolling"    // some brokers support the target version, and others are older or unreachable
	UpgradeReady      = "ready"      // every broker supports the target version, which can be finalized
	UpgradeFinalizing = "finalizing" // the finalization has begun, and cannot be canceled
)

// An UpgradeStatus describes the cluster version, which determines the formats and features that brokers
// use. A standalone broker also has a cluster version. It is the response of /v1/cluster/upgrade.
type UpgradeStatus struct {
	// Phase is "rolling", "ready", "finalizing", "finalized" or "unknown".
	Phase string `json:"phase"`
	// ActiveVersion is the cluster version whose features can be used.
	ActiveVersion int `json:"active_version"`
	// RequiredVersion is the cluster version that a release must support in order to start. It exceeds the
	// active version only during a finalization.
	RequiredVersion int `json:"required_version"`
	// TargetVersion is the version that is being finalized, or else the newest version that a reachable
	// broker supports.
	TargetVersion int `json:"target_version"`
	// RollbackPossible is set while brokers can return to a release that does not support the target version.
	RollbackPossible bool `json:"rollback_possible"`
	// Brokers lists all brokers, sorted by name.
	Brokers []BrokerVersion `json:"brokers"`
	// WaitingFor names the brokers that prevent the next phase.
	WaitingFor []string `json:"waiting_for,omitempty"`
	// NextStep tells an operator how to continue. It is empty if no action is needed. Its wording may change.
	NextStep string `json:"next_step,omitempty"`
}

// A BrokerVersion describes the program that a broker runs.
type BrokerVersion struct {
	Name       string `json:"name"`                  // name of the broker
	Reachable  bool   `json:"reachable"`             // if false, the release and the versions are unknown
	Release    string `json:"release,omitempty"`     // release of felix; empty if the broker has not responded
	MinVersion int    `json:"min_version,omitempty"` // oldest cluster version that the release supports
	MaxVersion int    `json:"max_version,omitempty"` // newest cluster version that the release supports
	// RequiredVersion is the required version that the broker has recorded in its data directory.
	RequiredVersion int `json:"required_version,omitempty"`
}

// A FinalizeRequest raises the cluster version (POST /v1/cluster/upgrade). This cannot be undone.
type FinalizeRequest struct {
	// Version is the cluster version to finalize, usually the current target version. It is required, so
	// that a repeated request never finalizes a later upgrade.
	Version int `json:"version"`
}
