package wal

import (
	"cmp"
	"crypto/rand"
	"errors"
	"fmt"
	"iter"
	"time"

	"felix/core/pace"
	"felix/wal/record"
)

// Mode is a durability mode, which determines when an appended batch completes. The values are
// stored and must not change.
type Mode uint8

const (
	// OnCommit completes a batch after it is synced to disk. The batch survives a process crash
	// and a power failure.
	OnCommit Mode = 0
	// Periodic completes a batch after it is written to the page cache, and syncs it within
	// Options.SyncInterval. A power failure can lose the batches of that interval.
	Periodic Mode = 1
	// None completes a batch after it is written to the page cache, and does not schedule a sync
	// for it. A power failure can lose any such batch.
	None Mode = 2
)

var modeNames = []string{"on_commit", "periodic", "none"}

// String returns the name of the mode as used in the configuration and the catalog.
func (m Mode) String() string { return record.EnumName(modeNames, m) }

// ParseMode returns the Mode with the given name, and whether the name is valid.
func ParseMode(name string) (Mode, bool) { return record.ParseEnum[Mode](modeNames, name) }

// DefaultPurgeAfter is the default of Options.PurgeAfter.
const DefaultPurgeAfter = 24 * time.Hour

// Options configures a lane. A zero field selects its default. Open copies the options, so later
// changes have no effect.
type Options struct {
	// Lane is the lane's ID. Open fails if the directory contains segments of another lane.
	Lane uint64
	// LogID is the expected Recovered.LogID. Open returns ErrLostLog if the directory is empty or
	// contains a different log. If LogID is zero, Open accepts any log and creates a new log in an
	// empty directory.
	LogID uint64
	// Now is the clock for append times, retention and the write times of groups. It is required.
	Now func() time.Time
	// Rand generates segment salts and log IDs. Nil means crypto/rand. Publishers must not be able
	// to predict its output, or they could craft payloads that a scan after corruption mistakes for
	// groups.
	Rand func() uint64
	// FS is the file system. Nil means OSFS.
	FS FS
	// Backend selects how groups are written and synced. WrapBackend, if set, wraps the selected
	// backend for fault injection. It is called on the writer goroutine.
	Backend     BackendKind
	WrapBackend func(Backend) Backend
	// OnDiskWrite, if set, is called after each write or sync of the active segment, on the writer
	// goroutine or by the owner. Calls do not overlap, and must not block.
	OnDiskWrite func(DiskWrite)
	// openBackend replaces newBackend in tests.
	openBackend func(kind BackendKind, log func(string)) Backend
	// startWriteback replaces the function of that name in tests.
	startWriteback func(f File, n int64)
	// Notify is called on one of the lane's goroutines when Drain may have completions or a
	// rejected append may now succeed. It must not block or call the lane. If it is nil, the owner
	// must poll Drain.
	Notify func()
	// RunOwnerInline is called instead of Notify after the writer goroutine has written a
	// single-batch group or a replica's queued RaftWrites. To save a goroutine switch, it may
	// briefly run the event loop that owns the lane, but it must not call Close. If it is nil,
	// Notify is called.
	RunOwnerInline func()
	// Log receives messages for operators, one line per call, from any goroutine. Nil discards
	// them.
	Log func(line string)

	// SegmentBytes is the size to which segments grow: a multiple of 4 KiB between 64 KiB and 4 GiB. Zero
	// means 64 MiB. A new segment is limited to 1/8 of the free disk space, but is enlarged if a
	// single batch requires it.
	SegmentBytes int64
	// FirstSegmentBytes is the size of a new lane's first segment: a multiple of 4 KiB of at least 64 KiB.
	// Zero means 1 MiB. A value of SegmentBytes or more gives all segments the size SegmentBytes.
	FirstSegmentBytes int64
	// MaxGroupBytes limits the total encoded size of the batches in a commit group. Further appends
	// start the next group, and a larger batch gets a group of its own. Zero means 1 MiB. The
	// maximum is a quarter of SegmentBytes.
	MaxGroupBytes int
	// MaxBatchBytes limits the encoded size of a batch. Larger batches fail with ErrTooLarge. Zero
	// means 65 MiB, and the maximum is 255 MiB.
	MaxBatchBytes int
	// GroupBuffers is the number of commit group buffers, from 2 to 64. One buffer collects appends
	// while the others are being written. When all are full, Append returns ErrBusy. Zero means 4.
	GroupBuffers int
	// SyncInterval is the maximum time for which a written Periodic batch stays unsynced. Zero
	// means 250 ms.
	SyncInterval time.Duration
	// SyncMarkerDelay is the idle time after which the lane writes a sync marker, an empty commit
	// group that records that the previous group is durable. Zero means 250 ms.
	SyncMarkerDelay time.Duration
	// CheckpointBytes is the number of log bytes after which an idle lane writes a new checkpoint.
	// Zero means 16 MiB.
	CheckpointBytes int64
	// ZeroAheadBytes is the minimum distance ahead of the write position up to which a new segment
	// is filled with zeros while syncs are small, which makes them faster. Zero means 32 MiB, and a
	// negative value disables zeroing.
	ZeroAheadBytes int64
	// ZeroBytesPerSec limits the rate at which zeros are written. Zero means 256 MiB per second.
	ZeroBytesPerSec int64
	// SpareSegments is the number of released segment files that are kept for reuse, for at most an hour.
	// Up to three more are kept in place of dead data that defragmentation would tolerate. Zero means 1, and a
	// negative value keeps none.
	SpareSegments int
	// ReserveBytes is the disk space that segments leave free, so that deletions and catalog writes
	// still work on a full disk. Zero means 1/64 of the space that the lane can use, up to 64 MiB.
	ReserveBytes int64
	// KeepsHeadroom keeps at least as much space again from records, and uses it to continue the lane's maintenance on a
	// full disk. All lanes that store records on one disk should have the same setting.
	KeepsHeadroom bool

	// PurgeAfter is the time within which trimmed and deleted data is removed from the lane's files.
	// Zero means 24 hours. A short time makes defragmentation copy live data more often.
	PurgeAfter time.Duration
	// DefragBytesPerSec limits the rate at which defragmentation copies live data. The lane's own write
	// rate is added to it, and it does not apply while the disk is nearly full. Zero means 64 MiB.
	DefragBytesPerSec int64
	// DefragDelay is the time for which a segment must be unchanged before it is defragmented only
	// because it is sparse or holds much padding. Zero means 15 seconds. A segment with hardly any dead
	// data waits 40 times as long, unless three quarters of it are padding or the disk is filling.
	// On a full disk, a sparse segment waits only a hundredth of DefragDelay.
	DefragDelay time.Duration
	// DisableDefrag turns off defragmentation and purging, for tests that inspect particular files.
	// Segments without live data are still freed.
	DisableDefrag bool
	// IndexCacheBytes limits the memory for cached pages of index files. Zero means 8 MiB.
	IndexCacheBytes int64

	// ScrubInterval is the time from the start of one pass of the scrubber to the start of the next. If
	// it is zero, the scrubber checks only the segments in which a read has met an unreadable sector.
	ScrubInterval time.Duration
	// ScrubPause returns how long the scrubber must wait before it reads the given number of bytes. The
	// lanes on one disk should share one rate. Nil gives the lane DefaultScrubBytesPerSec for itself.
	ScrubPause func(bytes int) time.Duration

	// Progress, if set, is called by Open as recovery advances, at least once per segment. done grows
	// towards total. If it returns an error, Open stops without modifying the log and returns that
	// error, wrapped.
	Progress func(done, total int) error
	// MinEnds, if set, yields the shards that the owner has assigned to the lane, each with the lowest offset that its
	// next record could have. Open uses it only if the end of the log is lost. These shards then skip LostOffsets
	// offsets from at least there, even if nothing of them remains in the log.
	MinEnds iter.Seq2[uint64, record.Offset]
}

// withDefaults returns o with defaults for its zero fields, and an error that lists every invalid
// field.
func (o Options) withDefaults() (Options, error) {
	o.SegmentBytes = cmp.Or(o.SegmentBytes, DefaultSegmentBytes)
	o.FirstSegmentBytes = cmp.Or(o.FirstSegmentBytes, 1<<20)
	o.MaxGroupBytes = cmp.Or(o.MaxGroupBytes, int(min(1<<20, o.SegmentBytes/4)))
	o.MaxBatchBytes = cmp.Or(o.MaxBatchBytes, 65<<20)
	o.GroupBuffers = cmp.Or(o.GroupBuffers, 4)
	o.SyncInterval = cmp.Or(o.SyncInterval, 250*time.Millisecond)
	o.SyncMarkerDelay = cmp.Or(o.SyncMarkerDelay, 250*time.Millisecond)
	o.CheckpointBytes = cmp.Or(o.CheckpointBytes, 16<<20)
	o.ZeroAheadBytes = cmp.Or(o.ZeroAheadBytes, 32<<20)
	o.ZeroBytesPerSec = cmp.Or(o.ZeroBytesPerSec, 256<<20)
	o.SpareSegments = cmp.Or(o.SpareSegments, 1)
	o.PurgeAfter = cmp.Or(o.PurgeAfter, DefaultPurgeAfter)
	o.DefragBytesPerSec = cmp.Or(o.DefragBytesPerSec, 64<<20)
	o.DefragDelay = cmp.Or(o.DefragDelay, 15*time.Second)
	o.IndexCacheBytes = cmp.Or(o.IndexCacheBytes, 8<<20)
	if o.startWriteback == nil {
		o.startWriteback = startWriteback
	}
	if o.openBackend == nil {
		o.openBackend = newBackend
	}
	if o.ScrubPause == nil {
		o.ScrubPause = func(bytes int) time.Duration { return pace.Cost(int64(bytes), DefaultScrubBytesPerSec) }
	}
	if o.FS == nil {
		o.FS = OSFS{}
	}
	if o.Notify == nil {
		o.Notify = func() {}
	}
	if o.RunOwnerInline == nil {
		o.RunOwnerInline = o.Notify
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
		"SegmentBytes is %d; must be a multiple of 4096 between 65536 and 4294967296", o.SegmentBytes)
	check(o.FirstSegmentBytes >= 64<<10 && o.FirstSegmentBytes%blockSize == 0,
		"FirstSegmentBytes is %d; must be a multiple of 4096 of at least 65536", o.FirstSegmentBytes)
	check(o.MaxGroupBytes > 0 && int64(o.MaxGroupBytes) <= o.SegmentBytes/4,
		"MaxGroupBytes is %d; must be between 1 and a quarter of SegmentBytes (%d)", o.MaxGroupBytes, o.SegmentBytes)
	check(o.MaxBatchBytes > 0 && o.MaxBatchBytes <= 255<<20,
		"MaxBatchBytes is %d; must be between 1 and 267386880", o.MaxBatchBytes)
	check(o.GroupBuffers >= 2 && o.GroupBuffers <= 64, "GroupBuffers is %d; must be between 2 and 64", o.GroupBuffers)
	check(o.SyncInterval > 0, "SyncInterval is %v; must be positive", o.SyncInterval)
	check(o.SyncMarkerDelay > 0, "SyncMarkerDelay is %v; must be positive", o.SyncMarkerDelay)
	check(o.CheckpointBytes > 0, "CheckpointBytes is %d; must be positive", o.CheckpointBytes)
	check(o.ZeroBytesPerSec > 0, "ZeroBytesPerSec is %d; must be positive", o.ZeroBytesPerSec)
	check(o.ReserveBytes >= 0, "ReserveBytes is %d; must not be negative", o.ReserveBytes)
	check(o.PurgeAfter > 0, "PurgeAfter is %v; must be positive", o.PurgeAfter)
	check(o.DefragBytesPerSec > 0, "DefragBytesPerSec is %d; must be positive", o.DefragBytesPerSec)
	check(o.DefragDelay > 0, "DefragDelay is %v; must be positive", o.DefragDelay)
	check(o.IndexCacheBytes > 0, "IndexCacheBytes is %d; must be positive", o.IndexCacheBytes)
	check(o.ScrubInterval >= 0, "ScrubInterval is %v; must not be negative", o.ScrubInterval)
	return o, errors.Join(errs...)
}

// DefaultSegmentBytes is the default of Options.SegmentBytes.
const DefaultSegmentBytes = 64 << 20
