package model

import "errors"

// A MoveProgress describes a running move. Sizes include the shard's changelog, and are approximate.
type MoveProgress struct {
	Generation  uint32 `json:"generation"`
	CopiedBytes int64  `json:"copied_bytes"`
	TotalBytes  int64  `json:"total_bytes"`
	// Fenced is set once the source has been asked to stop for the last part of the copy.
	Fenced bool `json:"fenced,omitzero"`
}

// ErrMoveEnded reports that a broker does not know the move, or knows that it has ended.
var ErrMoveEnded = errors.New("the move has ended, or a broker's catalog is out of date")
