package peer

import (
	"errors"

	"felix/replicate"
)

// A Hello is what two nodes tell each other when they connect.
type Hello struct {
	ClusterID string           `json:"cluster_id"`
	Node      replicate.NodeID `json:"node"`
	ProcessID uint64           `json:"process_id"`
	Version   int              `json:"version"`
	Addr      string           `json:"addr"`
}

// ErrUnknownPeer refuses a node that the catalog does not have, or not yet.
var ErrUnknownPeer = errors.New("no member that this node knows of")

// ErrRemoved refuses a node that was removed, or given up by a recovery.
var ErrRemoved = errors.New("was removed from the cluster; start it with an empty data directory to join again")
