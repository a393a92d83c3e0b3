package wal

import (
	"cmp"
	"errors"
	"fmt"
	"strings"

	"felix/wal/record"
)

var (
	// ErrBusy means that an append was rejected because all group buffers are full or the next
	// segment is still being created. The caller should retry after the next call of
	// Options.Notify.
	ErrBusy = errors.New("wal: lane is busy; retry after the next completion")
	// ErrDiskFull means that an append was rejected for lack of disk space, before anything was
	// written. Reads and retention continue, and appends succeed again once there is free space.
	ErrDiskFull = errors.New("wal: disk is full")
	// ErrPoisoned wraps the disk error that stopped the lane. The lane stays stopped until it is
	// reopened, which verifies the data on disk.
	ErrPoisoned = errors.New("wal: lane stopped after a disk error; restart the broker to verify the log and resume")
	// ErrClosed is returned by operations on a closed lane.
	ErrClosed = errors.New("wal: lane is closed")
	// ErrUnknownShard is returned by reads of a shard that the lane has no record of.
	ErrUnknownShard = errors.New("wal: unknown shard")
	// ErrLostLog is returned by Open if the directory does not contain the log identified by
	// Options.LogID, or if only the defragmented segments of a log remain.
	ErrLostLog = errors.New("wal: expected log not found")
	// ErrTooLarge is returned for a batch larger than Options.MaxBatchBytes.
	ErrTooLarge = errors.New("wal: batch too large")
)

// unknownFormatf returns an error that wraps record.ErrUnknownFormat. The arguments describe the unknown part.
func unknownFormatf(format string, args ...any) error {
	return fmt.Errorf("%w: %s; start the version of felix that wrote it",
		record.ErrUnknownFormat, fmt.Sprintf(format, args...))
}

// A TrimmedError is returned by a read of an offset below the shard's first retained offset.
type TrimmedError struct {
	Shard            uint64
	Requested, Start record.Offset
}

func (e *TrimmedError) Error() string {
	return fmt.Sprintf("wal: shard %d: offset %d is no longer retained; the first available offset is %d",
		e.Shard, e.Requested, e.Start)
}

// A CorruptionError is returned by a read of acknowledged records in [From, To) that are corrupt or
// missing. A Reader can continue at To.
type CorruptionError struct {
	Shard     uint64
	ShardName string // display name of the shard; if empty, its ID is shown
	From, To  record.Offset
	Segment   string // file name, empty when the segment is missing
	Position  int64  // byte position in Segment
	Reason    string
	NoTrim    bool // operators cannot trim the shard, so the message does not advise it
}

func (e *CorruptionError) Error() string {
	where := "not found in any segment"
	if e.Segment != "" {
		where = fmt.Sprintf("%s at byte %d", e.Segment, e.Position)
	}
	remedy := "restore the file from a backup"
	if !e.NoTrim {
		remedy += fmt.Sprintf(", or trim the shard to offset %d to discard them", e.To)
	}
	return fmt.Sprintf("wal: %s: offsets [%d, %d) are corrupt (%s, %s); %s",
		cmp.Or(e.ShardName, defaultShardName(e.Shard)), e.From, e.To, where, e.Reason, remedy)
}

// ShardRange is a range of offsets of one shard.
type ShardRange struct {
	Shard       uint64        `json:"shard"`
	From, To    record.Offset `json:"-"`
	OffsetsText string        `json:"offsets"` // the range formatted as "[10, 20)"
}

func newShardRange(shard uint64, from, to record.Offset) ShardRange {
	return ShardRange{shard, from, to, fmt.Sprintf("[%d, %d)", from, to)}
}

// Corruption describes a region of the log that was durable and is now unreadable.
type Corruption struct {
	Lane     uint64 `json:"lane"`
	Segment  string `json:"segment"` // file name; empty if the file is unknown
	Position int64  `json:"byte"`
	Bytes    int64  `json:"bytes"`
	// Shards lists the lost offsets of each affected shard. ShardsUnknown is true if the list may
	// be incomplete. If Shards is empty and ShardsUnknown is false, the region held no records.
	Shards        []ShardRange `json:"shards,omitempty"`
	ShardsUnknown bool         `json:"unattributed,omitempty"`
	Reason        string       `json:"reason"`
}

func (d Corruption) String() string { return d.Describe(defaultShardName) }

func defaultShardName(shard uint64) string { return fmt.Sprintf("shard %d", shard) }

// Describe returns a description of the corruption for operators, using name to format shard IDs.
func (d Corruption) Describe(name func(shard uint64) string) string {
	var b strings.Builder
	fmt.Fprintf(&b, "lane %d: %s byte %d, %d bytes: %s", d.Lane, cmp.Or(d.Segment, "(missing segment)"),
		d.Position, d.Bytes,
		d.Reason)
	for _, s := range d.Shards {
		fmt.Fprintf(&b, "; %s offsets %s", name(s.Shard), s.OffsetsText)
	}
	if d.ShardsUnknown {
		b.WriteString("; the affected shards are unknown")
	}
	return b.String()
}
