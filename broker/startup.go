package broker

import (
	"context"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"felix/broker/api"
)

// This file has the parts of a broker that work while Start is still running: progress reports
// and cancellation.

const (
	// startupLogInterval is how often the progress of a recovery is logged. A shorter recovery logs
	// nothing.
	startupLogInterval = 3 * time.Second
	// predecessorExitTimeout limits how long Start waits for a killed broker to exit. Afterwards,
	// Start reports the port or the data directory as in use.
	predecessorExitTimeout  = 30 * time.Second
	predecessorPollInterval = 5 * time.Millisecond
)

// StartupProgress describes what a starting broker is doing; see Config.OnStartupProgress.
type StartupProgress = api.StartupProgress

// A startupTracker records the progress of Start, and turns the end of Start's context into an error
// that stops the recovery. It is safe for concurrent use.
type startupTracker struct {
	ctx      context.Context
	elapsed  func() time.Duration
	onChange func(StartupProgress) // may be nil
	// latest is separate from mu, so that /ready responds even if onChange blocks.
	latest atomic.Pointer[StartupProgress]

	mu           sync.Mutex // held while onChange runs
	laneCount    int
	lanePercents map[uint64]int // by lane ID
	interruption error          // the first error that was returned to a recovery
	finished     bool
}

func newStartupTracker(
	ctx context.Context, elapsed func() time.Duration, onChange func(StartupProgress),
) *startupTracker {
	t := &startupTracker{ctx: ctx, elapsed: elapsed, onChange: onChange, lanePercents: map[uint64]int{}}
	t.latest.Store(&StartupProgress{Phase: api.PhaseStarting})
	return t
}

// progress returns the latest progress. It does not block.
func (t *startupTracker) progress() StartupProgress {
	p := *t.latest.Load()
	p.ElapsedSeconds = int64(t.elapsed() / time.Second)
	return p
}

// publishLocked makes p the latest progress. The caller holds mu.
func (t *startupTracker) publishLocked(p StartupProgress) {
	if t.finished || p == *t.latest.Load() {
		return
	}
	t.latest.Store(&p)
	if t.onChange != nil {
		t.onChange(t.progress())
	}
}

// advanceLocked publishes p, and returns an error if the recovery must stop. After finish it always
// returns nil, because a cluster member also opens lanes while it runs. The caller holds mu.
func (t *startupTracker) advanceLocked(p StartupProgress) error {
	if t.finished || t.interruption != nil {
		return t.interruption
	}
	t.publishLocked(p)
	if t.ctx.Err() != nil {
		t.interruption = fmt.Errorf("the broker was stopped (%w) while it was %s; the next start recovers all data",
			context.Cause(t.ctx), t.progress())
	}
	return t.interruption
}

// reportWaiting records why the broker is waiting for its cluster.
func (t *startupTracker) reportWaiting(reason string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.publishLocked(StartupProgress{Phase: api.PhaseWaitingForCluster, Detail: reason})
}

// expectLanes sets the number of lanes that will be recovered.
func (t *startupTracker) expectLanes(count int) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.laneCount = count
}

// reportLane records the progress of one lane's recovery. All lanes have the same weight, because
// the size of a lane is unknown until its recovery has begun.
func (t *startupTracker) reportLane(lane uint64, done, total int) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.lanePercents[lane] = percentOf(done, total)
	sum := 0
	for _, percent := range t.lanePercents {
		sum += percent
	}
	average := sum / max(t.laneCount, len(t.lanePercents))
	return t.advanceLocked(StartupProgress{Phase: api.PhaseRecoveringLog, Percent: average})
}

// reportShards records the progress of restoring the shards from the lanes.
func (t *startupTracker) reportShards(done, total int) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.advanceLocked(StartupProgress{Phase: api.PhaseRecoveringShards, Percent: percentOf(done, total)})
}

func percentOf(done, total int) int { return 100 * done / max(total, 1) }

// finish ends the reports. It returns the error that has stopped the recovery, or nil.
func (t *startupTracker) finish() error {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.finished = true
	return t.interruption
}

// logPeriodically logs the progress every startupLogInterval until stop is called.
func (t *startupTracker) logPeriodically(log *slog.Logger) (stop func()) {
	quit := make(chan struct{})
	var logging sync.WaitGroup
	logging.Go(func() {
		for ticks := time.Tick(startupLogInterval); ; {
			select {
			case <-ticks:
			case <-quit:
				return
			}
			// retryWhileWaiting logs the reasons for waiting.
			if p := t.progress(); p.Phase != api.PhaseWaitingForCluster {
				log.Info("startup: " + p.String())
			}
		}
	})
	return func() {
		close(quit)
		logging.Wait()
	}
}
