package continuous

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"felix/broker/internal/backup"
	"felix/broker/internal/cluster"
	"felix/broker/internal/objstore/bucket"
	"felix/core/pace"
)

const (
	// timePerUpload keeps the default schedule below 10 uploads per lane and minute, including the manifests.
	timePerUpload = 6250 * time.Millisecond
	// repairedNotice is how long repaired corruption is still reported.
	repairedNotice = time.Hour
)

// errBehind ends a round in which a step was incomplete. It is no failure, and the next round starts at once.
var errBehind = errors.New("the lanes are uploading a backlog; if this lasts, check the bandwidth to the object store")

// A controller runs the rounds, the bases and the verification during one term.
type controller struct {
	archiver *Archiver
	config   *Config
	term     term
	stopped  <-chan struct{}
	tasks    sync.WaitGroup
	wake     chan struct{} // starts a round
	relist   chan struct{} // starts a listing of the newest point
	// uploads counts the steps of rounds that have stored objects.
	uploads atomic.Uint64

	// These fields belong to the goroutine of run.
	sequence     uint64        // the highest number that a manifest may have
	pointRandom  uint64        // the last part of the key of the last manifest that this controller has stored
	failingSince time.Duration // the start of the first round after the last one that has succeeded
	catalog      storedCatalog

	mu       sync.Mutex
	lanes    map[uint64]*laneState
	point    *backup.Point // the newest point of either kind; immutable, and nil until the bucket has been read
	summary  pointSummary  // of the newest complete point
	pointAt  time.Duration // the reading of Config.Elapsed at the time of that point
	next     *outcome      // of the next round that starts
	lastErr  error         // of the last round
	findings findings
	reads    readSchedule
	// nextIncompleteAt is the reading of Config.Elapsed before which no further incomplete point is stored.
	nextIncompleteAt time.Duration
	// attemptedPoint is the last point whose upload has begun, or nil. It is immutable.
	attemptedPoint *backup.Point
}

// An outcome is the result of a round. Its other fields are valid once done is closed.
type outcome struct {
	done      chan struct{}
	err       error
	wantsBase bool     // a requested base is not in a point yet
	baseErr   error    // the reason why such a base has failed
	next      *outcome // of the following round
}

func newOutcome() *outcome { return &outcome{done: make(chan struct{})} }

func newController(a *Archiver, t term, stopped <-chan struct{}) *controller {
	return &controller{
		archiver: a, config: &a.config, term: t, stopped: stopped,
		wake: make(chan struct{}, 1), relist: make(chan struct{}, 1),
		lanes: map[uint64]*laneState{}, next: newOutcome(), findings: findings{open: map[string]string{}},
		reads: newReadSchedule(a.config.Now(), a.config.Elapsed()),
	}
}

func (c *controller) run(ctx context.Context) {
	var pause time.Duration
	var err error
	for ctx.Err() == nil {
		start := c.config.Elapsed()
		if err == nil {
			c.failingSince = start
		}
		uploads := c.uploads.Load()
		result := c.beginRound()
		err = c.runRound(ctx)
		if ctx.Err() != nil {
			return
		}
		c.endRound(ctx, result, err)

		interval := roundInterval(c.config.Settings, len(c.config.Node.LaneIDs()))
		switch {
		case err == nil:
			pause = 0
			c.sleep(ctx, start+interval-c.config.Elapsed())
		case errors.Is(err, errBehind):
			c.sleep(ctx, start+retryBackoff.Min-c.config.Elapsed())
		case isTemporary(err):
			backoff := retryBackoff
			if c.uploads.Load() != uploads { // The other lanes must not upload an object every second for long.
				backoff.Max = max(backoff.Max, interval)
			}
			pause = backoff.Next(pause)
			c.sleep(ctx, pause)
		default:
			pause = pace.Backoff{Min: interval / 8, Max: interval}.Next(pause)
			c.sleep(ctx, pause)
		}
	}
}

// roundInterval returns the time between two rounds. Stores charge for each upload, so the default interval grows
// if few lanes share the cost of the manifest: it is 12.5 s for one lane and 9.4 s for two.
func roundInterval(s bucket.Settings, lanes int) time.Duration {
	if lanes == 0 || s.BackupInterval != (bucket.Settings{}).WithDefaults().BackupInterval {
		return s.BackupInterval
	}
	return max(s.BackupInterval, timePerUpload+timePerUpload/time.Duration(lanes))
}

// sleep waits for d, or until a round is requested.
func (c *controller) sleep(ctx context.Context, d time.Duration) {
	select {
	case <-ctx.Done():
	case <-c.wake:
	case <-time.After(d):
	}
}

func (c *controller) beginRound() *outcome {
	c.mu.Lock()
	defer c.mu.Unlock()
	select {
	case <-c.wake: // This round serves all requests so far.
	default:
	}
	result := c.next
	c.next = newOutcome()
	result.next = c.next
	return result
}

// endRound starts the bases that are due, and passes the result of a round to all brokers and then to the waiting requests.
func (c *controller) endRound(ctx context.Context, result *outcome, err error) {
	defer close(result.done)
	status := &c.archiver.status
	status.rounds.Add(1)
	if err != nil && !errors.Is(err, errBehind) {
		status.failedRounds.Add(1)
	}

	c.mu.Lock()
	if isLasting(err) && !isLasting(c.lastErr) {
		c.config.Log.Warn("backup: a round has failed and will be repeated", "err", err)
	}
	if err != nil && c.point != nil && c.point.IsIncomplete() {
		err = fmt.Errorf("%w; the other lanes are in the incomplete restore point of %s",
			err, c.point.Time.Format(time.RFC3339))
	}
	c.lastErr = err
	result.err = err
	for _, l := range c.lanes {
		if l.isBaseRequested {
			result.wantsBase = true
			result.baseErr = cmp.Or(result.baseErr, l.baseErr)
		}
	}
	if err == nil {
		c.startBasesLocked(ctx)
	}
	c.updateStatusLocked()
	c.mu.Unlock()

	r := status.report()
	_ = forEach(c.config.Node.Peers(), func(node cluster.NodeID) error {
		reportMethod.notify(ctx, c.archiver, node, r)
		return nil
	})
}

// isLasting reports whether err is a failure that a prompt retry is unlikely to overcome.
func isLasting(err error) bool { return err != nil && !isTemporary(err) && !errors.Is(err, errBehind) }

func (c *controller) updateStatusLocked() {
	status := &c.archiver.status
	now := c.config.Elapsed()
	r := report{
		Timeline: c.term.timeline, Term: c.term.raft, Number: status.reports.Add(1), Point: c.summary, Age: now - c.pointAt,
	}
	r.Corruption, r.Repaired = c.findings.describe(now)
	err := c.lastErr
	for _, id := range slices.Sorted(maps.Keys(c.lanes)) {
		l := c.lanes[id]
		err = cmp.Or(err, l.baseErr)
		if l.chain.BaseBytes == 0 || l.needsBase(c.config.Settings, c.config.Now()) {
			r.Bases++
		}
	}
	if err != nil {
		r.Error = err.Error()
	}
	status.accept(r)
}

// awaitPoint serves a request. Only errNotController asks the sender to repeat it.
func (c *controller) awaitPoint(ctx context.Context, r pointRequest) error {
	if (r.Verify || r.Base) && c.newestPoint() == nil {
		if err := c.awaitRound(ctx, false); err != nil {
			return err
		}
	}
	if r.Verify {
		if err := c.listPoint(ctx); err != nil {
			return err
		}
	}
	return c.awaitRound(ctx, r.Base)
}

// awaitRound starts a round, and waits until that round or a later one has stored a point.
func (c *controller) awaitRound(ctx context.Context, base bool) error {
	c.mu.Lock()
	for _, l := range c.lanes {
		l.repairAt = 0
		if base {
			l.requestBase()
		}
	}
	c.nextIncompleteAt = 0
	result := c.next
	pace.Wake(c.wake)
	c.mu.Unlock()
	for failures := 0; ; result = result.next {
		select {
		case <-ctx.Done():
			return fmt.Errorf("wait for the uploads to the object store: %w", ctx.Err())
		case <-c.stopped:
			return errNotController
		case <-result.done:
		}
		switch {
		case isLasting(result.err):
			return result.err
		case isTemporary(result.err):
			failures++
			if failures == maxAttempts || !c.config.Node.ReachesQuorum() {
				return errors.New(result.err.Error())
			}
		case base && result.baseErr != nil:
			return result.baseErr
		case result.err == nil && (!base || !result.wantsBase):
			return nil
		default:
			failures = 0
		}
	}
}

func (c *controller) newestPoint() *backup.Point {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.point
}

// protectedPointLocked returns a point whose objects the sweeper keeps. An upload that has failed may still have stored
// its manifest, so the last point that is known to be stored may have expired.
func (c *controller) protectedPointLocked() *backup.Point { return cmp.Or(c.attemptedPoint, c.point) }

// load reads the newest point, whose chains the controller continues. If that point is corrupt, all lanes get new
// bases.
func (c *controller) load(ctx context.Context) error {
	var newest, complete backup.PointInfo
	for info, err := range backup.ListAllPoints(ctx, c.config.Store, c.term.timeline) {
		if err != nil {
			return err
		}
		newest = info
		if !info.IsIncomplete {
			complete = info
		}
	}
	c.sequence = newest.Sequence
	var point *backup.Point
	var err error
	if newest.Key != "" {
		err = rereadIfCorrupt(func() (err error) {
			point, err = backup.GetPoint(ctx, c.config.Store, newest.Key)
			return err
		})
	}
	if err != nil && !isCorruption(err) {
		return err
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	if err != nil {
		c.addFindingLocked(newest.Key, err.Error())
	}
	if point == nil {
		c.point = new(backup.Point)
		return nil
	}
	for _, lane := range point.Lanes {
		c.lanes[lane.ID] = &laneState{chain: lane.Chain, pending: lane.Pending, liveBytes: lane.Chain.Bytes()}
	}
	elapsedAt := func(t time.Time) time.Duration { return c.config.Elapsed() - max(0, c.config.Now().Sub(t)) }
	c.setPointLocked(point)
	if complete.Key != "" {
		c.setSummaryLocked(pointSummary{Key: complete.Key, Time: complete.Time}, elapsedAt(complete.Time))
	}
	// The previous controller may not have listed, read or replaced the objects of its last two listing periods.
	unlisted := 2 * listingRounds * c.config.Settings.BackupInterval
	c.reads.inheritedUntil = newest.Modified.Add(-unlisted)
	c.reads.startedAt = elapsedAt(point.Time) - unlisted
	c.updateStatusLocked()
	return nil
}

// setPointLocked records the newest point. A point with a new chain is listed at once, because the first objects of
// that chain may be hours old.
func (c *controller) setPointLocked(point *backup.Point) {
	for _, lane := range point.Lanes {
		if c.point == nil || !c.point.Lane(lane.ID).Chain.StartedAt.Equal(lane.Chain.StartedAt) {
			pace.Wake(c.relist)
		}
	}
	c.point = point
}

// setSummaryLocked records the newest complete point, and adds the size of the current chains to its summary.
func (c *controller) setSummaryLocked(summary pointSummary, at time.Duration) {
	for _, lane := range c.point.Lanes {
		summary.ChainBytes += lane.Chain.Bytes()
	}
	c.summary = summary
	c.pointAt = at
}

// withinGrace calls f with a deadline that keeps the sweeper from taking its uploads for orphans.
func (c *controller) withinGrace(ctx context.Context, f func(context.Context) error) error {
	limit := c.config.Settings.Grace / 2
	limited, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	err := f(limited)
	if err != nil && limited.Err() != nil && ctx.Err() == nil {
		return temporaryError{fmt.Errorf("uploads took more than %v, half of their grace period: %w", limit, err)}
	}
	return err
}
