package sweeper

import (
	"context"
	"errors"
	"log/slog"
	"sync"
	"time"

	"felix/broker/internal/objstore"
	"felix/broker/internal/objstore/bucket"
	"felix/core/pace"
)

const (
	// maxPollInterval limits the time from a broker's election to its first sweep, and between two listings of the
	// marks.
	maxPollInterval = time.Minute
	// retriesPerInterval divides Settings.SweepInterval into the pause after a failed sweep. That pause doubles up to
	// the whole interval, because a sweep that keeps failing may still list every object.
	retriesPerInterval = 4
)

// Config holds the dependencies of a Sweeper. All fields are required.
type Config struct {
	Store    objstore.Store
	Settings bucket.Settings // with defaults
	// IsResponsible reports whether this broker leads the catalog and may write to the bucket. It does not block.
	IsResponsible func() bool
	// Confirm returns the cluster's timeline if the store confirms that it owns the prefix.
	Confirm func(context.Context) (bucket.Timeline, error)
	Record  func() bucket.Record
	Lanes   Lanes
	// BackupCorruption describes a corrupt object of the newest point, or returns "". It does not block.
	BackupCorruption func() string
	// RepairBackup asks the archiver to replace a corrupt object of the newest point. It does not block.
	RepairBackup func(key string, cause error)
	// UnreadableObjects returns the keys of tiered objects that readers have recently failed to read. It does not
	// block.
	UnreadableObjects func() []string
	Random            func() uint64        // makes keys unique
	Elapsed           func() time.Duration // a monotonic clock, which only schedules the sweeps
	Log               *slog.Logger
}

// Status describes the sweeps of this broker. Only the counters are set unless IsActive is true.
type Status struct {
	IsActive  bool      // this broker is responsible for the sweeps
	LastSweep time.Time // the start of the last successful sweep, on the store's clock
	LastError string    // empty if the last sweep has succeeded
	Inventory
	Counters
}

// An Inventory describes the bucket after the last sweep that has listed all of it.
type Inventory struct {
	Objects, Bytes int64
	InheritedBytes int64 // the part of Bytes in other timelines
	Points         int
	OldestPoint    time.Time
	MissingObjects int    // referenced objects that are missing, or tiered and known to be corrupt
	FirstMissing   string // the key of one of them; tiered objects come first
}

// Counters holds totals since the start of the broker. Sweeps includes FailedSweeps.
type Counters struct {
	Sweeps, FailedSweeps         uint64
	DeletedObjects, DeletedBytes uint64
}

// DeletionTime returns the time within which data leaves the bucket after a shard has stopped retaining it. The time
// that a base or a sweep takes is extra, as is any outage of the backup. A tiered object stays until all of its records
// are deleted. s must have its defaults.
func DeletionTime(s bucket.Settings) time.Duration {
	untilNextBase := max(s.BackupRetention, s.Grace)
	untilListIsPassed := s.Grace + s.SweepInterval + s.Grace
	return max(untilNextBase, untilListIsPassed) + pointLifetime(s) + s.SweepInterval
}

// pointLifetime returns the age of a point at which all earlier points expire.
func pointLifetime(s bucket.Settings) time.Duration { return max(s.BackupRetention, s.Grace) }

// A Sweeper deletes unreferenced objects. Its methods are safe for concurrent use.
type Sweeper struct {
	config Config
	turn   chan struct{} // has an element during a sweep, and guards marks
	marks  pointMarks

	listedMarks map[string]bool // belongs to the goroutine of Run; see hasNewMarks

	mu           sync.Mutex
	status       Status
	suspects     map[string]bool // see Config.UnreadableObjects
	awaitsRepair bool            // the last sweep has found corruption that local copies can repair
}

// New returns a Sweeper. It starts no goroutine.
func New(config Config) *Sweeper {
	return &Sweeper{config: config, turn: make(chan struct{}, 1), suspects: map[string]bool{}}
}

// Status returns the current status. It does not block.
func (s *Sweeper) Status() Status {
	isActive := s.config.IsResponsible()
	s.mu.Lock()
	defer s.mu.Unlock()
	if !isActive {
		return Status{Counters: s.status.Counters}
	}
	status := s.status
	status.IsActive = true
	return status
}

func (s *Sweeper) update(change func(*Status)) {
	s.mu.Lock()
	defer s.mu.Unlock()
	change(&s.status)
}

// Run sweeps periodically while this broker is responsible. It blocks until ctx ends.
func (s *Sweeper) Run(ctx context.Context) {
	interval := s.config.Settings.SweepInterval
	retryInterval := interval / retriesPerInterval
	var due, pause, earliestForMarks time.Duration
	for pace.Sleep(ctx, min(retryInterval, maxPollInterval)) {
		now := s.config.Elapsed()
		s.collectSuspects()
		isResponsible := s.config.IsResponsible()
		// A new mark brings the next sweep forward, but only once in each retryInterval.
		if isResponsible && s.hasNewMarks(ctx) && due > max(now, earliestForMarks) {
			due = max(now, earliestForMarks)
			earliestForMarks = due + retryInterval
		}
		switch {
		case !isResponsible:
			due = now
			s.update(func(status *Status) { *status = Status{Counters: status.Counters} })
		case now >= due:
			due = now + interval
			awaitedRepair := s.isAwaitingRepair()
			if s.Sweep(ctx) == nil {
				pause = 0
			} else {
				pause = pace.Backoff{Min: retryInterval, Max: interval}.Next(pause)
				due = s.config.Elapsed() + pause
			}
			// An early sweep ends the report of corruption that is soon repaired.
			if s.isAwaitingRepair() && !awaitedRepair {
				due = now
			}
		}
	}
}

func (s *Sweeper) isAwaitingRepair() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.awaitsRepair
}

// Sweep runs one sweep, after any sweep that is in progress. It does nothing while the timeline has no restore point.
// After an error, it may still have deleted the objects about which there was no doubt.
func (s *Sweeper) Sweep(ctx context.Context) error {
	select {
	case s.turn <- struct{}{}:
		defer func() { <-s.turn }()
	case <-ctx.Done():
		return ctx.Err()
	}
	w := &sweep{Sweeper: s}
	err := w.run(ctx)
	if errors.Is(err, errNoPoint) || ctx.Err() != nil {
		return ctx.Err()
	}
	if err != nil {
		s.config.Log.Warn("could not delete all unreferenced objects from the bucket; will retry", "error", err)
	}
	s.update(func(status *Status) {
		s.awaitsRepair = w.hasRequestedRepair
		status.Sweeps++
		if err != nil {
			status.FailedSweeps++
			status.LastError = err.Error()
			return
		}
		status.LastSweep = w.now
		status.LastError = ""
	})
	return err
}
