package continuous

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"felix/broker/internal/backup"
	"felix/broker/internal/cluster"
	"felix/broker/internal/objstore/bucket"
	"felix/core/pace"
)

// A chain is replaced when it exceeds one of these limits.
const (
	// maxRuns keeps manifests small. Each change of the leader and each failed step starts a run.
	maxRuns = 64
	// maxSmallObjects limits the requests of a restore, beyond one for each MiB. It allows 36 hours of default rounds.
	maxSmallObjects = 1 << 14
	// maxChainFactor and chainSlackBytes limit the download of a restore in relation to the lane's live data. With a
	// factor of 3, the bases of a lane with steady retention add half to its uploads.
	maxChainFactor  = 3
	chainSlackBytes = 256 << 20
	// cheapBaseBytes is the size up to which even an unchanged chain is replaced by age, which takes a single request.
	cheapBaseBytes = 64 << 10
)

const (
	// baseRetryRounds is the number of backup intervals for which a failed base leaves its broker to the other lanes.
	baseRetryRounds = 16
	// maxBasePauseRounds limits the pause between the bases of a lane that keep failing or turn out to be corrupt. The
	// pause doubles up to this number of backup intervals, which is 2.3 hours by default.
	maxBasePauseRounds = 1024
)

// nextBasePause returns the pause that follows a previous pause. It lasts at least minRounds backup intervals.
func nextBasePause(s bucket.Settings, previous, minRounds time.Duration) time.Duration {
	return pace.Backoff{Min: minRounds * s.BackupInterval, Max: maxBasePauseRounds * s.BackupInterval}.Next(previous)
}

// A laneState is the controller's knowledge of one lane. controller.mu guards it.
type laneState struct {
	leader    cluster.NodeID
	liveBytes int64
	chain     backup.Chain // may be ahead of the newest point

	pending         backup.Chain // the new base
	isBaseRequested bool
	isBuilding      bool // a goroutine extends pending
	hasCaughtUp     bool // the last step of pending was complete
	baseErr         error
	basePause       time.Duration // after the last step of pending, if that has failed
	retryBaseAt     time.Duration

	// A corrupt chain is not abandoned before repairAt, which is repairPause after the previous chain was.
	repairAt, repairPause time.Duration
}

// needsBase reports whether the chain should be replaced. The limit on its age makes deleted data leave the bucket,
// and merges small objects. Neither applies to a lane that has not changed since its base, so its data is not uploaded
// again.
func (l *laneState) needsBase(s bucket.Settings, now time.Time) bool {
	objects := int64(0)
	for _, run := range l.chain.Runs {
		objects += int64(run.Objects)
	}
	bytes := l.chain.Bytes()
	isIdle := l.chain.IsMinimal && bytes > cheapBaseBytes
	return l.isBaseRequested || len(l.pending.Runs) > 0 ||
		!isIdle && now.Sub(l.chain.StartedAt).Abs() >= max(s.BackupRetention, s.Grace) ||
		len(l.chain.Runs) > maxRuns ||
		objects > maxSmallObjects+bytes>>20 ||
		bytes > maxChainFactor*l.liveBytes+chainSlackBytes
}

// requestBase makes a base due at once, unless the chain itself is an unfinished base.
func (l *laneState) requestBase() {
	l.isBaseRequested = l.chain.BaseBytes > 0
	l.baseErr = nil
	l.basePause = 0
	l.retryBaseAt = 0
}

func (l *laneState) adoptFinishedBase() {
	if l.hasCaughtUp {
		*l = laneState{leader: l.leader, liveBytes: l.liveBytes, chain: l.pending}
	}
}

// abandonChain makes the rounds upload a base in place of a corrupt chain. It does nothing for a while after the
// previous such base, because a store that loses or corrupts every object would otherwise receive all data again and
// again.
func (l *laneState) abandonChain(s bucket.Settings, now time.Duration) {
	if now < l.repairAt {
		return
	}
	if now-l.repairAt > maxBasePauseRounds*s.BackupInterval {
		l.repairPause = 0
	}
	l.repairPause = nextBasePause(s, l.repairPause, 1)
	l.repairAt = now + l.repairPause
	l.chain = backup.Chain{}
	l.isBaseRequested = false
	l.baseErr = nil
}

// startBasesLocked starts a base on each broker that needs one and is not uploading one. The oldest chains come first.
func (c *controller) startBasesLocked(ctx context.Context) {
	isBusy := map[cluster.NodeID]bool{}
	for _, l := range c.lanes {
		isBusy[l.leader] = isBusy[l.leader] || l.isBuilding
	}
	ids := slices.Sorted(maps.Keys(c.lanes))
	slices.SortStableFunc(ids, func(a, b uint64) int { return c.lanes[a].chain.StartedAt.Compare(c.lanes[b].chain.StartedAt) })
	for _, id := range ids {
		l := c.lanes[id]
		if !l.needsBase(c.config.Settings, c.config.Now()) {
			l.baseErr = nil
		} else if l.leader != 0 && !isBusy[l.leader] && !l.hasCaughtUp && c.config.Elapsed() >= l.retryBaseAt {
			isBusy[l.leader] = true
			l.isBuilding = true
			c.tasks.Go(func() { c.buildBase(ctx, id, l) })
		}
	}
}

// buildBase extends a lane's new base until it has caught up or a step fails. A later round adopts or resumes the base.
func (c *controller) buildBase(ctx context.Context, id uint64, l *laneState) {
	step := func(ctx context.Context) error { return c.extendBase(ctx, id, l) }
	err := c.withinGrace(ctx, step)
	for errors.Is(err, errBehind) && pace.Sleep(ctx, retryBackoff.Min) {
		err = c.withinGrace(ctx, step)
	}
	if isTemporary(err) {
		pace.Sleep(ctx, retryBackoff.Max)
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	l.isBuilding = false
	l.hasCaughtUp = err == nil
	switch {
	case isLasting(err):
		l.baseErr = fmt.Errorf("upload a new base: %w", err)
		l.basePause = nextBasePause(c.config.Settings, l.basePause, baseRetryRounds)
	case isTemporary(err) && !l.isBaseRequested:
		l.basePause = nextBasePause(c.config.Settings, l.basePause, 1)
	}
	l.retryBaseAt = c.config.Elapsed() + l.basePause
	if l.isBaseRequested {
		pace.Wake(c.wake)
	}
}

// extendBase runs one step of a new base. It returns errBehind if another step is needed.
func (c *controller) extendBase(ctx context.Context, id uint64, l *laneState) error {
	c.mu.Lock()
	s := c.newStep(track{Lane: id, IsBase: true}, l.leader, l.pending)
	s.LostInOldChain = l.chain.Lost
	c.mu.Unlock()
	for _, phase := range []func(context.Context, *laneStep) error{c.prepare, c.pin, c.upload} {
		if err := phase(ctx, s); err != nil {
			return err
		}
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	l.pending = s.result.Chain
	l.baseErr = nil
	l.basePause = 0
	if !s.result.IsComplete {
		return errBehind
	}
	return nil
}
