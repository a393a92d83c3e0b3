package wal

import (
	"cmp"
	"crypto/rand"
	"errors"
	"fmt"
	"time"

	"felix/wal/record"
)

// Mode says what a record waits for before it counts as done.
type Mode uint8

const (
	// OnCommit waits until the record is on disk. Nothing is lost on kill or power cut.
	OnCommit Mode = iota
	// Periodic waits for the write and is synced at most Options.SyncInterval later. A power cut loses that much.
	Periodic
	// None waits for the write; the system decides when it reaches the disk. A power cut loses any of it.
	None
)

var modeNames = []string{"on_commit", "periodic", "none"}

// String returns the name as configuration and catalog spell it.
func (m Mode) String() string { return record.NameOf(modeNames, m) }

// ParseMode reads such a name.
func ParseMode(name string) (Mode, bool) { return record.ParseName[Mode](modeNames, name) }

// Options of a lane. The zero value of a field means its default; they are copied on open and then fixed.
type Options struct {
	// Lane is the lane's id. Segments of another lane in the directory refuse the start.
	Lane uint64
	// LogID is the Recovered.LogID that the directory has to have. A directory without a log, or with another one,
	// refuses the start. Zero takes what is there and begins a log where there is none.
	LogID uint64
	// Now is the clock for append times, retention and the written times of groups. Required.
	Now func() time.Time
	// Rand gives the salt of a new segment. Nil means the system's generator. It must not be guessable by publishers,
	// who could else write payloads that look like groups to a scan after damage.
	Rand func() uint64
	// FS is the file system. Nil means OSFS.
	FS FS
	// Backend chooses how groups are written. WrapBackend, when set, gets the chosen one and returns the one to use
	// (fault injection); it is called on the lane's goroutine.
	Backend     BackendKind
	WrapBackend func(Backend) Backend
	openBackend func(kind BackendKind, log func(string)) Backend // newBackend, but in tests
	// Notify is called, on a goroutine of the lane, whenever Drain may have something to give or a refused append may
	// pass now. It must not block and must not call the lane. Nil means that the owner polls Drain.
	Notify func()
	// RunOwner takes the place of Notify when one batch was written alone. It may run the owner for a moment, except for
	// Close. Nil means Notify.
	RunOwner func()
	// Log gets one line for each thing an operator should know. Nil means silence. It may be called on any goroutine.
	Log func(line string)

	// SegmentBytes is the size of a segment, a multiple of 4 KiB, 64 KiB to 4 GiB. Zero means 64 MiB. A new segment is
	// at most 1/8 of the free space, and larger when one batch needs it.
	SegmentBytes int64
	// MaxGroupBytes bounds the encoded batches of one group; appends beyond it start the next group. One larger batch
	// makes a group of its own. Zero means 1 MiB; at most a quarter of SegmentBytes.
	MaxGroupBytes int
	// MaxBatchBytes refuses larger batches with ErrTooLarge. Zero means 65 MiB; at most 255 MiB.
	MaxBatchBytes int
	// GroupBuffers is the number of group buffers: one open, the rest at the lane's goroutine. When all are full, Append
	// answers ErrBusy. Zero means 4; 2 to 64.
	GroupBuffers int
	// SyncInterval bounds how long a written Periodic record stays unsynced. Zero means 250 ms.
	SyncInterval time.Duration
	// IdleMarkDelay is the idle time after which a mark group proves the last group durable. Zero means 250 ms.
	IdleMarkDelay time.Duration
	// CheckpointBytes is the log written between checkpoints within a segment. Zero means 16 MiB.
	CheckpointBytes int64
	// ZeroAheadBytes is the least distance in bytes that zeros run ahead of the groups in a fresh segment. Zero means
	// 32 MiB; negative turns zeroing off.
	ZeroAheadBytes int64
	// ZeroBytesPerSec bounds zeroing in bytes per second. Zero means 256 MiB.
	ZeroBytesPerSec int64
	// SpareSegments bounds the emptied segments kept for reuse; more are removed. Zero means 4, negative none.
	SpareSegments int
	// ReserveBytes of the disk are never taken by segments, so that deletion and the catalog can go on when it is
	// full. Zero means 1/64 of the free space at open, at most 64 MiB.
	ReserveBytes int64
	// SparsePercent is the live part of a sealed segment, in percent, below which its batches are moved to the tail so
	// that it can be freed. Zero means 12; negative turns moving off.
	SparsePercent int
	// IndexCacheSegments bounds the sealed segments whose sparse index is kept in memory. Zero means 64.
	IndexCacheSegments int
}

// withDefaults returns o with its zero fields set, or an error that names every field out of bounds.
func (o Options) withDefaults() (Options, error) {
	o.SegmentBytes = cmp.Or(o.SegmentBytes, 64<<20)
	o.MaxGroupBytes = cmp.Or(o.MaxGroupBytes, int(min(1<<20, o.SegmentBytes/4)))
	o.MaxBatchBytes = cmp.Or(o.MaxBatchBytes, 65<<20)
	o.GroupBuffers = cmp.Or(o.GroupBuffers, 4)
	o.SyncInterval = cmp.Or(o.SyncInterval, 250*time.Millisecond)
	o.IdleMarkDelay = cmp.Or(o.IdleMarkDelay, 250*time.Millisecond)
	o.CheckpointBytes = cmp.Or(o.CheckpointBytes, 16<<20)
	o.ZeroAheadBytes = cmp.Or(o.ZeroAheadBytes, 32<<20)
	o.ZeroBytesPerSec = cmp.Or(o.ZeroBytesPerSec, 256<<20)
	o.SpareSegments = cmp.Or(o.SpareSegments, 4)
	o.SparsePercent = cmp.Or(o.SparsePercent, 12)
	o.IndexCacheSegments = cmp.Or(o.IndexCacheSegments, 64)
	if o.openBackend == nil {
		o.openBackend = newBackend
	}
	if o.FS == nil {
		o.FS = OSFS{}
	}
	if o.Notify == nil {
		o.Notify = func() {}
	}
	if o.RunOwner == nil {
		o.RunOwner = o.Notify
	}
	if o.Log == nil {
		o.Log = func(string) {}
	}
	if o.Rand == nil {
		o.Rand = func() uint64 {
			var b [8]byte
			_, _ = rand.Read(b[:]) // documented never to fail
			return le.Uint64(b[:])
		}
	}
	var errs []error
	check := func(ok bool, format string, args ...any) {
		if !ok {
			errs = append(errs, fmt.Errorf("wal: "+format, args...))
		}
	}
	check(o.Now != nil, "Now is required")
	check(o.SegmentBytes >= 64<<10 && o.SegmentBytes <= 4<<30 && o.SegmentBytes%blockSize == 0,
		"SegmentBytes %d is not a multiple of 4096 from 65536 to 4294967296", o.SegmentBytes)
	check(o.MaxGroupBytes > 0 && int64(o.MaxGroupBytes) <= o.SegmentBytes/4,
		"MaxGroupBytes %d is not from 1 to a quarter of SegmentBytes %d", o.MaxGroupBytes, o.SegmentBytes)
	check(o.MaxBatchBytes > 0 && o.MaxBatchBytes <= 255<<20,
		"MaxBatchBytes %d is not from 1 to 267386880", o.MaxBatchBytes)
	check(o.GroupBuffers >= 2 && o.GroupBuffers <= 64, "Groups %d is not from 2 to 64", o.GroupBuffers)
	check(o.SyncInterval > 0, "SyncInterval %v is not positive", o.SyncInterval)
	check(o.IdleMarkDelay > 0, "MarkAfter %v is not positive", o.IdleMarkDelay)
	check(o.CheckpointBytes > 0, "CheckpointBytes %d is not positive", o.CheckpointBytes)
	check(o.ZeroBytesPerSec > 0, "ZeroRate %d is not positive", o.ZeroBytesPerSec)
	check(o.ReserveBytes >= 0, "ReserveBytes %d is negative", o.ReserveBytes)
	check(o.SparsePercent <= 50, "SparseShare %d is above 50", o.SparsePercent)
	check(o.IndexCacheSegments > 0, "IndexCache %d is not positive", o.IndexCacheSegments)
	return o, errors.Join(errs...)
}
