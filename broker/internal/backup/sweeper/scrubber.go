package sweeper

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"time"

	"felix/broker/internal/backup"
	"felix/broker/internal/base/model"
	"felix/broker/internal/objstore"
	"felix/broker/internal/objstore/bucket"
	"felix/broker/internal/objstore/tier"
	"felix/broker/internal/shard/history"
	"felix/core/pace"
	"felix/wal"
	"felix/wal/record"
)

// This file downloads the tiered objects to find corruption. See "Scrubbing" in the package documentation.

const (
	// scrubRateDivisor divides the rate of the disks' scrubber, because the bytes of a store may cost money.
	scrubRateDivisor = 64
	// minScrubCostBytes is the size for which a smaller object counts, so that the rate also limits the requests.
	minScrubCostBytes = 256 << 10
	// scrubStepBytes is the cost after which a step stores its position. A restart repeats at most one step.
	scrubStepBytes = 128 << 20
)

// errStepDone ends a step before the end of the pass.
var errStepDone = errors.New("the step has read enough objects")

// A Scrubber verifies the content of all tiered objects, and marks those that are corrupt for the Sweeper.
type Scrubber struct {
	config      Config
	interval    time.Duration
	bytesPerSec int64
}

// NewScrubber returns a Scrubber that uses the sweeper's dependencies. interval and diskBytesPerSec are the settings of
// the disks' scrubber. It starts no goroutine.
func (s *Sweeper) NewScrubber(interval time.Duration, diskBytesPerSec int64) *Scrubber {
	return &Scrubber{config: s.config, interval: interval, bytesPerSec: max(diskBytesPerSec/scrubRateDivisor, 1)}
}

// Run scrubs while this broker is responsible. It blocks until ctx ends.
func (s *Scrubber) Run(ctx context.Context) {
	poll := min(s.interval, maxPollInterval)
	var nextStep, nextPass, retryPause time.Duration
	isInPass := false
	for pace.Sleep(ctx, poll) {
		now := s.config.Elapsed()
		if !s.config.IsResponsible() {
			isInPass = false
			nextPass = 0 // Another broker may leave a pass unfinished.
			continue
		}
		if now < nextStep || !isInPass && now < nextPass {
			continue
		}
		if !isInPass {
			nextPass = now + s.interval
		}
		step := scrubStep{Config: s.config}
		err := step.run(ctx)
		isInPass = err != nil
		if err == nil || errors.Is(err, errStepDone) || ctx.Err() != nil {
			retryPause = 0
		} else {
			retryPause = pace.Backoff{Min: poll, Max: time.Hour}.Next(retryPause)
			s.config.Log.Warn("could not scrub the tiered objects; will retry", "error", err)
		}
		nextStep = now + max(retryPause, time.Duration(step.costBytes/s.bytesPerSec)*time.Second)
	}
}

// A scrubStep continues a pass from the position in the bucket.
type scrubStep struct {
	Config
	position  bucket.Key // of the kind KindScrubPosition
	snapshots map[uint64]laneSnapshot
	costBytes int64
}

type laneSnapshot struct {
	*wal.Snapshot
	fetch Fetch
}

// run returns nil at the end of the pass. Otherwise it stores any progress, and returns errStepDone or a failure.
func (s *scrubStep) run(ctx context.Context) error {
	timeline := s.Record().Timeline
	stored, err := s.loadPositions(ctx, timeline)
	if err != nil {
		return err
	}
	s.position = bucket.Key{Kind: bucket.KindScrubPosition, Timeline: timeline}
	if len(stored) > 0 {
		s.position = stored[0] // the earliest, so that an interrupted step skips nothing
	}
	first := s.position
	stepErr := s.scrubShards(ctx)
	if stepErr != nil {
		if s.position == first {
			return stepErr
		}
		if err := s.Store.Put(ctx, s.position.String(), nil); err != nil {
			return err
		}
		stored = slices.DeleteFunc(stored, func(key bucket.Key) bool { return key == s.position })
	}
	for _, key := range stored {
		if err := s.Store.Delete(ctx, key.String()); err != nil {
			return err
		}
	}
	return stepErr
}

// loadPositions returns the stored positions in their order. There are several only after an interrupted step.
func (s *scrubStep) loadPositions(ctx context.Context, timeline bucket.Timeline) (positions []bucket.Key, _ error) {
	for object, err := range s.Store.List(ctx, timeline.ScrubPrefix()) {
		if err != nil {
			return nil, err
		}
		if key, ok := bucket.ParseKey(object.Key); ok {
			positions = append(positions, key)
		}
		if len(positions) == batchObjects {
			break
		}
	}
	return positions, nil
}

// scrubShards advances s.position through the shards, in the order of their streams and indexes.
func (s *scrubStep) scrubShards(ctx context.Context) error {
	lanes, err := s.Lanes.Locations(ctx)
	if err != nil {
		return err
	}
	s.snapshots = map[uint64]laneSnapshot{}
	for _, id := range slices.SortedFunc(maps.Keys(lanes), compareStorageIDs) {
		order := compareStorageIDs(id, model.ShardID(s.position.Stream, s.position.Shard))
		if order < 0 {
			continue
		}
		directory, start, err := s.loadDirectory(ctx, lanes[id], id)
		if err != nil {
			return err
		}
		if directory == nil {
			continue
		}
		if order > 0 {
			// The end is fixed, because a shard that grows faster than the scrubber reads would otherwise keep it
			// forever.
			s.position.Stream, s.position.Shard, _ = model.ParseStorageID(id)
			s.position.From, s.position.To = uint64(start), uint64(directory.End())
		}
		if err := s.scrubShard(ctx, directory, max(start, record.Offset(s.position.From))); err != nil {
			return err
		}
	}
	return nil
}

// compareStorageIDs orders storage IDs by their streams and shards.
func compareStorageIDs(a, b uint64) int {
	streamA, indexA, _ := model.ParseStorageID(a)
	streamB, indexB, _ := model.ParseStorageID(b)
	return cmp.Or(cmp.Compare(streamA, streamB), cmp.Compare(indexA, indexB))
}

// loadDirectory returns the directory of a shard, and its oldest retained offset. The directory is nil if the shard
// has none, or if it is corrupt, which the sweeps report.
func (s *scrubStep) loadDirectory(ctx context.Context, lane, id uint64) (*tier.Directory, record.Offset, error) {
	for range maxIdleAttempts {
		snapshot, isKnown := s.snapshots[lane]
		if !isKnown {
			var err error
			snapshot.Snapshot, snapshot.fetch, err = s.Lanes.Snapshot(ctx, lane)
			if err != nil {
				return nil, 0, err
			}
			s.snapshots[lane] = snapshot
		}
		log, _ := findLog(snapshot.Snapshot, id)
		slot, isTiered := directorySlot(log)
		if !isTiered {
			break
		}
		data, err := snapshot.fetch([]wal.MissingRange{slot})
		if err := cmp.Or(err, wal.CheckBatches(data)); err != nil {
			return nil, 0, err
		}
		for b := range wal.Batches(data) {
			directory, err := tier.ParseDirectory(b.Records)
			if err != nil {
				return nil, 0, nil
			}
			return directory, history.BoundsOf(log).Start, nil
		}
		delete(s.snapshots, lane) // The directory has changed since the snapshot.
	}
	return nil, 0, nil
}

// scrubShard verifies the objects with the offsets from start up to s.position.To.
func (s *scrubStep) scrubShard(ctx context.Context, directory *tier.Directory, start record.Offset) error {
	load := func(page tier.Entry) ([]tier.Entry, error) {
		entries, err := tier.StoreLoader(ctx, s.Store)(page)
		if tier.IsPermanent(err) {
			return nil, nil // Every sweep reads and reports the pages.
		}
		return entries, err
	}
	return directory.Walk(load, start, func(e tier.Entry) error {
		switch isDue := uint64(e.From) < s.position.To; {
		case e.Level == tier.LevelObject && isDue:
			return s.scrubObject(ctx, e, start)
		case e.Level != tier.LevelObject && !isDue:
			return tier.SkipPage
		}
		return nil
	})
}

// scrubObject verifies an object from start on, and moves the position past it.
func (s *scrubStep) scrubObject(ctx context.Context, object tier.Entry, start record.Offset) error {
	if s.costBytes >= scrubStepBytes || !s.IsResponsible() {
		return errStepDone
	}
	s.costBytes += max(object.ObjectBytes(), minScrubCostBytes)
	readErr := tier.Verify(ctx, s.Store, []tier.Entry{object}, start, func(tier.Entry) bool { return true })[0].Err
	// The listings of a sweep find the missing objects. Any other failure gets a mark, because it may concern only this
	// object, like a bad sector in a directory store. The sweep then decides, and the pass continues.
	if readErr != nil && !errors.Is(readErr, objstore.ErrNotFound) {
		key, _ := bucket.ParseKey(object.Key())
		if err := backup.PutMark(ctx, s.Store, key.Mark(s.position.Timeline)); err != nil {
			return err
		}
	}
	s.position.From = uint64(object.To)
	if tier.IsPermanent(readErr) {
		return nil
	}
	return readErr
}
