package continuous

import (
	"context"
	"fmt"
	"maps"
	"runtime"
	"sync"
	"time"

	"felix/broker/internal/backup"
	"felix/core/silence"
	"felix/wal"
)

const (
	// maxObjectsInFlight limits the objects that a broker builds or uploads at a time. Further steps wait in turn.
	maxObjectsInFlight = 4
	// processorsPerWorker leaves three of four processors to the clients while many lanes upload at once.
	processorsPerWorker = 4
	// tipLifetimeRounds is the number of backup intervals, in addition to callLease, after which an unused tip is dropped.
	tipLifetimeRounds = 8
)

// An uploader runs the steps of the lanes that this broker leads.
type uploader struct {
	config  *Config
	status  *statusTracker
	objects semaphore // is held from the first frame of an object until the end of its upload
	workers semaphore // is held while one frame is read and compressed

	findLeaderLog func(context.Context, uint64) *wal.Lane // tests replace it

	mu    sync.Mutex
	steps map[track]*step // the steps that wait for their next request
	tips  map[track]tip
	// atStartup holds the terms with which an unreplicated lane was opened, until this process has finished a step of
	// the track.
	atStartup map[track][]wal.EntryID
}

// A tip caches the end of a chain.
type tip struct {
	run      backup.Run
	snapshot *wal.Snapshot // immutable
	isOpen   bool          // this process has written the run, and has not used its next key
	usedAt   time.Duration
}

func newUploader(config *Config, status *statusTracker) *uploader {
	u := &uploader{
		config: config, status: status, steps: map[track]*step{}, tips: map[track]tip{},
		objects:   make(semaphore, maxObjectsInFlight),
		workers:   make(semaphore, max(1, runtime.GOMAXPROCS(0)/processorsPerWorker)),
		atStartup: map[track][]wal.EntryID{},
	}
	u.findLeaderLog = config.Node.LeaderLog
	for _, id := range config.Node.LaneIDs() {
		if log := config.Node.UnreplicatedLog(id); log != nil {
			terms := log.SnapshotOffCore().TermEnds
			u.atStartup[track{Lane: id}] = terms
			u.atStartup[track{Lane: id, IsBase: true}] = terms
		}
	}
	return u
}

// wasRolledBack reports whether an unreplicated lane lacked the last entry of its chain when it was opened. A lane from
// an older copy of the data directory repeats terms, so its later snapshots can appear to continue that chain.
func (u *uploader) wasRolledBack(k track, last *wal.Snapshot) bool {
	u.mu.Lock()
	defer u.mu.Unlock()
	terms, ok := u.atStartup[k]
	return ok && u.config.Node.UnreplicatedLog(k.Lane) != nil &&
		!backup.ContinuesLog(&wal.Snapshot{TermEnds: terms}, last)
}

// leaderLog is like cluster.LocalNode.LeaderLog, but waits at most pinTimeout.
func (u *uploader) leaderLog(ctx context.Context, lane uint64) (*wal.Lane, error) {
	ctx, cancel := context.WithTimeout(ctx, pinTimeout)
	defer cancel()
	if log := u.findLeaderLog(ctx, lane); log != nil {
		return log, nil
	}
	return nil, noLeaderError(lane)
}

// prepare creates a step, and does the work that could delay its pin. It replaces a waiting step of the same track.
func (u *uploader) prepare(ctx context.Context, r stepRequest) (corruption string, err error) {
	if err := u.config.checkWritable(ctx, r.Timeline); err != nil {
		return "", err
	}
	if _, err := u.leaderLog(ctx, r.Lane); err != nil {
		return "", err
	}
	s := &step{uploader: u, stepRequest: r}
	s.previous, err = u.lastSnapshot(ctx, r)
	if isCorruption(err) {
		corruption = err.Error()
		s.abandonChain()
	} else if err != nil {
		return "", err
	}
	previous := s.previous
	u.park(s) // This discards the part of a step that is prepared again, so it precedes Omit.
	if !r.IsBase {
		if err := u.config.Cuts.Omit(r.Token, previous); err != nil {
			return "", temporaryError{err}
		}
	}
	return corruption, nil
}

// lastSnapshot returns the snapshot at the end of a chain, from a tip or else from the store.
func (u *uploader) lastSnapshot(ctx context.Context, r stepRequest) (snapshot *wal.Snapshot, err error) {
	run := lastRun(r.Chain)
	if cached := u.findTip(r.track, run); cached != nil {
		return cached, nil
	}
	err = rereadIfCorrupt(func() (err error) {
		snapshot, err = backup.LastSnapshot(ctx, u.config.Store, r.Timeline, backup.Lane{ID: r.Lane, Chain: r.Chain})
		return err
	})
	if err == nil {
		u.setTip(r.track, tip{run: run, snapshot: snapshot})
	}
	return snapshot, err
}

// findTip returns the cached snapshot at the end of a run, or nil. It moves the tip of a finished base to the given track.
func (u *uploader) findTip(to track, run backup.Run) *wal.Snapshot {
	u.mu.Lock()
	defer u.mu.Unlock()
	for _, from := range []track{to, {Lane: to.Lane, IsBase: true}} {
		if t, ok := u.tips[from]; ok && t.run == run {
			delete(u.tips, from)
			t.usedAt = u.config.Elapsed()
			u.tips[to] = t
			return t.snapshot
		}
	}
	return nil
}

func (u *uploader) setTip(k track, t tip) {
	u.mu.Lock()
	defer u.mu.Unlock()
	t.usedAt = u.config.Elapsed()
	u.tips[k] = t
}

// claimRun reports whether the caller may extend a run. It returns true at most once for each length of the run.
func (u *uploader) claimRun(k track, run backup.Run) bool {
	u.mu.Lock()
	defer u.mu.Unlock()
	t := u.tips[k]
	if t.run != run || !t.isOpen {
		return false
	}
	t.isOpen = false
	u.tips[k] = t
	return true
}

// park stores a step until its next request.
func (u *uploader) park(s *step) {
	u.mu.Lock()
	defer u.mu.Unlock()
	if old := u.steps[s.track]; old != nil {
		old.discard()
	}
	s.parkedAt = u.config.Elapsed()
	u.steps[s.track] = s
}

// take returns a parked step, which the caller must park again or release.
func (u *uploader) take(id stepID) (*step, error) {
	u.mu.Lock()
	defer u.mu.Unlock()
	s := u.steps[id.track]
	if s == nil || s.stepID != id {
		return nil, temporaryError{fmt.Errorf("the backup of lane %d was interrupted; try again", id.Lane)}
	}
	delete(u.steps, id.track)
	return s, nil
}

// pin takes the snapshot of a prepared step. It does not access the store.
func (u *uploader) pin(ctx context.Context, id stepID) error {
	s, err := u.take(id)
	if err != nil {
		return err
	}
	defer u.park(s)
	log, err := u.leaderLog(ctx, id.Lane)
	if err != nil {
		return err
	}
	return s.pinLog(log)
}

// upload runs and releases a pinned step.
func (u *uploader) upload(ctx context.Context, id stepID) (stepResult, error) {
	s, err := u.take(id)
	if err != nil {
		return stepResult{}, err
	}
	defer s.release()
	isAtCut, err := s.claimPin()
	if err != nil {
		return stepResult{}, err
	}
	if s.hasLostEntries && !s.IsBase {
		return stepResult{}, nil
	}
	result, err := s.upload(ctx)
	result.IsComplete = result.IsComplete && isAtCut
	if err != nil {
		return stepResult{}, fmt.Errorf("back up lane %d: %w", id.Lane, err)
	}
	u.mu.Lock()
	defer u.mu.Unlock()
	delete(u.atStartup, id.track)
	return result, nil
}

func (u *uploader) release(id stepID) {
	if s, err := u.take(id); err == nil {
		s.discard()
	}
}

// expire releases the steps of a failed controller, and the tips of the lanes that other brokers now lead.
func (u *uploader) expire() {
	u.mu.Lock()
	defer u.mu.Unlock()
	now := u.config.Elapsed()
	for k, s := range u.steps {
		if silence.HasExpired(callLease, now-s.parkedAt, u.config.Node.LinkSilence) {
			s.discard()
			delete(u.steps, k)
		}
	}
	lifetime := callLease + tipLifetimeRounds*u.config.Settings.BackupInterval
	maps.DeleteFunc(u.tips, func(_ track, t tip) bool { return now-t.usedAt > lifetime })
}

// close releases all pins. No request may be running.
func (u *uploader) close() {
	u.mu.Lock()
	defer u.mu.Unlock()
	for _, s := range u.steps {
		s.discard()
	}
}

// lastRun returns the last run of a chain, or zero if the chain is empty.
func lastRun(c backup.Chain) backup.Run {
	if len(c.Runs) == 0 {
		return backup.Run{}
	}
	return c.Runs[len(c.Runs)-1]
}

// A semaphore admits as many holders as its capacity, in the order of their arrival.
type semaphore chan struct{}

func (s semaphore) acquire(ctx context.Context) error {
	if ctx.Err() != nil {
		return context.Cause(ctx)
	}
	select {
	case s <- struct{}{}:
		return nil
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

func (s semaphore) release() { <-s }
