package continuous

import (
	"errors"

	"felix/broker/internal/backup"
	"felix/broker/internal/objstore/bucket"
	"felix/wal"
)

// This file has the arguments and results of the methods in calls.go.

// A track is a sequence of steps that run one after another. A lane has one for the rounds and one for a new base.
type track struct {
	Lane   uint64 `json:"lane"`
	IsBase bool   `json:"base,omitzero"`
}

type stepID struct {
	track
	Token uint64 `json:"token"` // random
}

type stepRequest struct {
	stepID
	Timeline bucket.Timeline `json:"timeline"`
	Chain    backup.Chain    `json:"chain"`
	// LostInOldChain lists the only records that a new base may lack.
	LostInOldChain []wal.MissingRange `json:"lost_in_old_chain,omitempty"`
}

type stepResult struct {
	// Chain extends or replaces the chain of the request. It is empty if the lane has lost entries of that chain. The
	// controller then ends the timeline.
	Chain backup.Chain `json:"chain"`
	// IsComplete is set if Chain has all data of the pinned snapshot, which ends at the log entry Index.
	IsComplete bool   `json:"complete,omitzero"`
	Index      uint64 `json:"index"`
	LiveBytes  int64  `json:"live_bytes"` // the size of the lane's retained data
}

type pointRequest struct {
	Verify bool `json:"verify,omitzero"`
	Base   bool `json:"base,omitzero"`
}

// A temporaryError is caused by a change in the cluster, such as an election or a move, so a prompt retry is worthwhile.
type temporaryError struct{ error }

func (e temporaryError) Unwrap() error { return e.error }

func isTemporary(err error) bool { return errors.As(err, new(temporaryError)) }
