package continuous

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"felix/broker/internal/backup"
	"felix/broker/internal/backup/cut"
	"felix/broker/internal/cluster"
	"felix/core/pace"
	"felix/wal"
)

const (
	// maxStepDuration is the time after which a step starts no further object. It limits the disk space that a pin retains.
	maxStepDuration = 20 * time.Second
	// maxPutAttempts limits the uploads of one object. A retry is cheaper than a failed step, which also ends its run.
	maxPutAttempts = 3
	// maxFramePause limits the pause after a frame, which otherwise lasts as long as the frame's work. Merely yielding the
	// processor is not enough, because Go's scheduler prefers a runnable goroutine to polling the clients' sockets.
	maxFramePause = 2 * time.Millisecond
)

// A step extends a chain towards one snapshot of its lane. One goroutine uses it at a time.
type step struct {
	stepRequest
	uploader *uploader
	parkedAt time.Duration
	previous *wal.Snapshot // the last snapshot of Chain
	// hasLostEntries is set if the log lacks entries of the chain in the request, which may be their only copy.
	hasLostEntries bool

	log      *wal.Lane
	pin      *wal.Pin
	snapshot *wal.Snapshot
	missing  []wal.MissingRange // the data of snapshot that has not been read yet
	// frame is the buffer of copyFrame. The page faults of a new buffer would block a processor for milliseconds.
	frame []byte
}

func (s *step) abandonChain() {
	s.Chain = backup.Chain{}
	s.previous = new(wal.Snapshot)
}

func (s *step) release() {
	s.frame = nil
	if s.pin != nil {
		s.pin.Release()
		s.pin = nil
	}
}

// discard releases a step that will not be uploaded, together with its part of a cut.
func (s *step) discard() {
	s.release()
	s.uploader.config.Cuts.Drop(context.Background(), []cut.Part{{Node: s.uploader.config.Node.ID(), Token: s.Token}})
}

// pinLog pins the data that the chain lacks, without a cut.
func (s *step) pinLog(log *wal.Lane) error {
	s.release()
	pin, err := log.PinOffCore(s.previous)
	if err != nil {
		return temporaryError{fmt.Errorf("pin lane %d: %w", s.Lane, err)}
	}
	if s.adopt(pin, log) {
		return nil
	}
	return s.pinLog(log)
}

// claimPin takes over the pin of the round's cut, unless the step has its own. If the chain must be abandoned, that pin lacks
// data, and a later pin replaces it. isAtCut is then false, and the step cannot be part of a point.
func (s *step) claimPin() (isAtCut bool, err error) {
	if s.pin != nil {
		return true, nil
	}
	pin, log := s.uploader.config.Cuts.Claim(s.Token)
	if pin == nil {
		return false, temporaryError{fmt.Errorf("the snapshot of lane %d has expired; try again", s.Lane)}
	}
	if s.adopt(pin, log) {
		return true, nil
	}
	return false, s.pinLog(log)
}

// adopt gives the step a pin. It abandons the chain and returns false if the log has lost entries that the chain has.
func (s *step) adopt(pin *wal.Pin, log *wal.Lane) bool {
	s.log = log
	s.pin = pin
	s.snapshot = pin.Snapshot()
	s.snapshot.Members = nil
	if !backup.ContinuesLog(s.snapshot, s.previous) || s.uploader.wasRolledBack(s.track, s.previous) {
		s.hasLostEntries = true
	} else if backup.Extends(s.snapshot, s.previous) {
		return true
	}
	s.uploader.config.Log.Warn("backup: a lane no longer continues its backup, so it gets a new base", "lane", s.Lane)
	s.abandonChain()
	return false
}

func (s *step) upload(ctx context.Context) (stepResult, error) {
	u := s.uploader
	chain := s.Chain
	if len(chain.Runs) == 0 {
		chain.StartedAt = u.config.Now().UTC()
	}
	if len(chain.Runs) == 0 || !bytes.Equal(s.snapshot.Append(nil), s.previous.Append(nil)) {
		isMinimal := len(chain.Runs) == 0 ||
			chain.IsMinimal && chain.BaseBytes == 0 && retainsAll(s.snapshot, s.previous)
		chain.Runs = slices.Clone(chain.Runs)
		if !u.claimRun(s.track, lastRun(chain)) {
			chain.Runs = append(chain.Runs, backup.Run{ID: u.config.Random()})
		}
		s.Chain.Lost = lostWithin(s.snapshot, chain.Lost)
		s.missing = missingRanges(s.snapshot, s.previous)
		if err := s.extendRun(ctx, &chain.Runs[len(chain.Runs)-1]); err != nil {
			return stepResult{}, err
		}
		chain.Lost = lostWithin(s.snapshot, s.Chain.Lost)
		chain.IsMinimal = isMinimal && len(chain.Lost) == 0 // A later base may be able to read the lost records.
		u.setTip(s.track, tip{run: lastRun(chain), snapshot: s.snapshot, isOpen: true})
	}
	isComplete := len(s.missing) == 0
	if isComplete && chain.BaseBytes == 0 {
		chain.BaseBytes = chain.Bytes()
		u.status.bases.Add(1)
	}
	return stepResult{
		Chain: chain, IsComplete: isComplete, Index: s.snapshot.LastEntry().Index, LiveBytes: s.log.StatsOffCore().LiveBytes,
	}, nil
}

// extendRun adds at least one object to run. It builds the next object while the earlier objects are in flight.
func (s *step) extendRun(ctx context.Context, run *backup.Run) error {
	u := s.uploader
	deadline := u.config.Elapsed() + min(maxStepDuration, u.config.Settings.Grace/8)
	ctx, fail := context.WithCancelCause(ctx)
	defer fail(nil)
	var puts sync.WaitGroup
	window := make(semaphore, maxObjectsInFlight-1) // A base must not make the rounds wait for its uploads.
	for window.acquire(ctx) == nil && u.objects.acquire(ctx) == nil {
		key := s.Timeline.LaneKey(s.Lane, run.ID, uint64(run.Objects))
		object, isLast, err := s.buildObject(ctx, key, deadline)
		if err != nil {
			u.objects.release()
			fail(err)
			break
		}
		run.Objects++
		run.Bytes += int64(len(object))
		puts.Go(func() {
			defer window.release()
			defer u.objects.release()
			if err := u.put(ctx, key, object); err != nil {
				fail(err)
			}
		})
		if isLast {
			break
		}
	}
	s.release() // A slow store must not retain disk space.
	puts.Wait()
	return context.Cause(ctx)
}

// buildObject returns the next object. The last object of the step ends with the snapshot of the data that was read.
func (s *step) buildObject(ctx context.Context, key string, deadline time.Duration) (object []byte, isLast bool, err error) {
	config := s.uploader.config
	var encoder backup.Encoder
	for err == nil && len(s.missing) > 0 && encoder.ContentBytes() < config.ObjectBytes {
		err = s.copyFrame(ctx, &encoder)
	}
	hasLostPin := errors.Is(err, wal.ErrPinRevoked) || errors.Is(err, wal.ErrPinExpired)
	if err != nil && !hasLostPin {
		return nil, false, err
	}
	isLast = len(s.missing) == 0 || hasLostPin || config.Elapsed() >= deadline
	if isLast {
		removeRanges(s.snapshot, s.missing)
		encoder.AddFrame(backup.FrameSnapshot, s.snapshot.Append(nil))
	}
	return encoder.Finish(key), isLast, nil
}

// copyFrame reads about one commit group of the missing data.
func (s *step) copyFrame(ctx context.Context, to *backup.Encoder) error {
	u := s.uploader
	if err := u.workers.acquire(ctx); err != nil {
		return err
	}
	defer u.workers.release()
	start := u.config.Elapsed()
	ranges := s.missing[:min(len(s.missing), cluster.MaxRangesPerFetch)]
	data, err := s.pin.FetchInto(s.frame, ranges)
	if corrupt, ok := errors.AsType[*wal.CorruptionError](err); ok {
		return s.skipLost(corrupt)
	}
	if err != nil {
		return temporaryError{err} // Another replica takes over from a closed or failed log.
	}
	s.frame = data
	remaining, gaps := cluster.RemainingRanges(ranges, data)
	if len(gaps) > 0 || slices.Equal(remaining, ranges) {
		return fmt.Errorf("the log has skipped pinned data near %+v; run `felix doctor`", ranges[0])
	}
	s.missing = s.missing[len(ranges)-len(remaining):]
	copy(s.missing, remaining)
	to.AddFrame(backup.FrameData, data)
	pace.Sleep(ctx, min(u.config.Elapsed()-start, maxFramePause))
	return nil
}

// put uploads an object. It repeats a failed request, which is safe because the content stays the same.
func (u *uploader) put(ctx context.Context, key string, object []byte) error {
	var pause time.Duration
	for attempt := 1; ; attempt++ {
		err := u.config.Store.Put(ctx, key, object)
		if err == nil {
			u.status.countUpload(int64(len(object)))
			return nil
		}
		pause = retryBackoff.Next(pause)
		if attempt == maxPutAttempts || !pace.Sleep(ctx, pause) {
			return err
		}
	}
}

// retainsAll reports whether later still lists every record and every version of a slot that earlier lists.
func retainsAll(later, earlier *wal.Snapshot) bool {
	return !slices.ContainsFunc(earlier.Shards, func(old wal.SnapshotShard) bool {
		s := backup.FindLog(later, old.ID)
		return s == nil || s.Start > old.Start ||
			slices.ContainsFunc(old.Slots, func(slot wal.SnapshotSlot) bool { return !slices.Contains(s.Slots, slot) })
	})
}

// missingRanges returns the data of snapshot that previous lacks. Slots come first, because they are replaced soonest.
func missingRanges(snapshot, previous *wal.Snapshot) []wal.MissingRange {
	return append(backup.NewSlots(snapshot, previous), backup.NewRecords(snapshot, previous)...)
}

// removeRanges removes the unread rest of missingRanges from snapshot.
func removeRanges(snapshot *wal.Snapshot, ranges []wal.MissingRange) {
	for _, r := range ranges {
		s := backup.FindLog(snapshot, r.Shard)
		if r.Slot == 0 {
			s.End = min(s.End, r.From)
		} else {
			s.Slots = slices.DeleteFunc(s.Slots, func(slot wal.SnapshotSlot) bool { return slot.Slot == r.Slot })
		}
	}
}
