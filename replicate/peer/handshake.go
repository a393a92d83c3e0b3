package peer

import (
	"errors"

	"felix/core/compat"
	"felix/replicate"
)

// A Hello identifies a node's process to a peer when they connect.
type Hello struct {
	ClusterID  string           `json:"cluster_id"`
	Node       replicate.NodeID `json:"node"`
	ProcessID  uint64           `json:"process_id"` // random, and different after every restart
	MaxVersion compat.Version   `json:"version"`    // newest cluster version of the node's build
	Addr       string           `json:"addr"`       // host:port of the node's peer port
}

// A handshake is the first frame in each direction of a connection between cluster members. A
// response that rejects the connection has an empty Hello, unless the reason is that the dialling
// node was removed or is outdated.
type handshake struct {
	Hello

	// These fields are set only in the request.
	To      replicate.NodeID `json:"to,omitempty"` // the node that the dialler expects to reach
	Channel int              `json:"channel,omitempty"`

	// These fields are set only in a response that rejects the dialler.
	RejectionReason string `json:"rejection,omitempty"` // text of the error
	NodeRemoved     bool   `json:"removed,omitempty"`   // the error is ErrRemoved
	NodeOutdated    bool   `json:"outdated,omitempty"`  // the error is ErrOutdated
	Retryable       bool   `json:"transient,omitempty"` // the error is ErrUnknownPeer, so a retry may succeed
}

// ErrUnknownPeer rejects a node that is not in the local catalog. That catalog may be out of date,
// so the dialling node retries and does not report the rejection.
var ErrUnknownPeer = errors.New("not a known member of this cluster")

// ErrRemoved rejects a node that was removed from the cluster or declared lost by a recovery. Its text
// continues a sentence that starts with the node's name.
var ErrRemoved = errors.New(
	"was removed from the cluster; start it with an empty data directory to join again")

// ErrOutdated rejects a node whose build is too old. Its text continues a sentence that starts with the node's name.
var ErrOutdated = errors.New("does not support the version that the cluster requires; install a newer release of felix on it")
