package wal

import (
	"cmp"
	"errors"
	"fmt"
	"strings"

	"felix/wal/record"
)

var (
	// ErrBusy refuses an append because every group buffer is full or the next segment is still being made. The
	// caller holds the publish and tries again after the next Notify.
	ErrBusy = errors.New("wal: lane is busy, try again after the next completion")
	// ErrDiskFull refuses an append before anything is written. Reads and retention go on; appends resume by
	// themselves once there is room.
	ErrDiskFull = errors.New("wal: disk is full")
	// ErrPoisoned wraps the error that stopped the lane. Only a restart, which reads back what is on disk, clears it.
	ErrPoisoned = errors.New("wal: lane stopped after a disk error, restart to verify and resume")
	// ErrClosed refuses work on a closed lane.
	ErrClosed = errors.New("wal: lane is closed")
	// ErrUnknownShard answers for a shard without any record or start.
	ErrUnknownShard = errors.New("wal: unknown shard")
	// ErrLostLog refuses a directory that lacks the log of Options.LogID.
	ErrLostLog = errors.New("wal: the log is lost")
	// ErrTooLarge refuses a batch beyond MaxBatchBytes.
	ErrTooLarge = errors.New("wal: batch too large")
)

// TrimmedError answers a read below a shard's start.
type TrimmedError struct {
	Shard            uint64
	Requested, Start record.Offset
}

func (e *TrimmedError) Error() string {
	return fmt.Sprintf("wal: shard %d: offset %d is gone, the log starts at %d", e.Shard, e.Requested, e.Start)
}

// CorruptionError answers a read of records that were acknowledged and cannot be read back. Reading goes on at To.
type CorruptionError struct {
	Shard    uint64
	Name     string // of the shard, for people; empty: its number
	From, To record.Offset
	Segment  string // file name, empty when the segment is missing
	Position int64
	Reason   string
}

func (e *CorruptionError) Error() string {
	where := "in no segment of the lane"
	if e.Segment != "" {
		where = fmt.Sprintf("%s at byte %d", e.Segment, e.Position)
	}
	return fmt.Sprintf("wal: %s: offsets [%d, %d) are damaged (%s, %s); "+
		"restore the file from a backup, or move the shard's start past %d to give them up",
		cmp.Or(e.Name, defaultShardName(e.Shard)), e.From, e.To, where, e.Reason, e.To)
}

// ShardRange is a range of offsets of one shard.
type ShardRange struct {
	Shard    uint64        `json:"shard"`
	From, To record.Offset `json:"-"`
	Offsets  string        `json:"offsets"` // "[source, to)"
}

func newShardRange(shard uint64, from, to record.Offset) ShardRange {
	return ShardRange{shard, from, to, fmt.Sprintf("[%d, %d)", from, to)}
}

// Corruption is one place of the log that was durable and does not read back.
type Corruption struct {
	Lane     uint64 `json:"lane"`
	Segment  string `json:"segment"` // file name, empty when no file is known to have held it
	Position int64  `json:"byte"`
	Bytes    int64  `json:"bytes"`
	// Shards names what is lost. Empty means that the place held control or derived data only, or, with
	// Unattributed, that it cannot be told.
	Shards       []ShardRange `json:"shards,omitempty"`
	Unattributed bool         `json:"unattributed,omitempty"`
	Reason       string       `json:"reason"`
}

func (d Corruption) String() string { return d.Describe(defaultShardName) }

func defaultShardName(shard uint64) string { return fmt.Sprintf("shard %d", shard) }

// Describe describes the damage with the names that name gives the shards.
func (d Corruption) Describe(name func(shard uint64) string) string {
	var b strings.Builder
	fmt.Fprintf(&b, "lane %d: %s byte %d, %d bytes: %s", d.Lane, cmp.Or(d.Segment, "(missing segment)"), d.Position, d.Bytes,
		d.Reason)
	for _, s := range d.Shards {
		fmt.Fprintf(&b, "; %s offsets %s", name(s.Shard), s.Offsets)
	}
	if d.Unattributed {
		b.WriteString("; the shards it held are not known")
	}
	return b.String()
}
