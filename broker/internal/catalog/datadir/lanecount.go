package datadir

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"sync/atomic"

	"felix/broker/internal/catalog"
	"felix/wal"
)

// This file adjusts the number of lanes of a standalone broker to its number of cores.
//
// A new lane's directory is created before the catalog lists the lane, and a removed lane's directory
// is deleted after the catalog has dropped the lane. A crash therefore leaves only a directory that
// the catalog does not list and that holds no data. The next start deletes that directory.

// segmentsPerLane is the disk space that a lane may need besides its live data, in segments: the
// active segment, the next segment, a spare, the reserve, and two segments that await defragmentation.
const segmentsPerLane = 6

// leftoverLaneDirs returns the IDs in onDisk that an interrupted addition or removal of a lane has left.
// A directory that the catalog does not list is no leftover if it holds shards or is unreadable,
// unless the catalog has removed that lane.
func leftoverLaneDirs(root string, state *catalog.State, onDisk []uint64) (ids []uint64) {
	for _, id := range onDisk {
		if slices.ContainsFunc(state.Lanes(), func(lane catalog.Lane) bool { return lane.ID == id }) {
			continue
		}
		if id >= state.RemovedLanes().NextID {
			log, _, err := inspectLane(root, id)
			if err != nil || len(log.Shards) > 0 || len(log.Corruption) > 0 {
				continue
			}
		}
		ids = append(ids, id)
	}
	return ids
}

// deleteLaneDir deletes the directory of a lane that the catalog does not list. It leaves files that
// felix did not create. A failure is only logged, because the next start tries again.
func (s *Store) deleteLaneDir(id uint64) {
	dir := LanePath(s.dir.LanesPath(), id)
	entries, err := os.ReadDir(dir)
	if errors.Is(err, fs.ErrNotExist) {
		return
	}
	for _, e := range entries {
		if wal.IsLaneFile(e.Name()) {
			err = errors.Join(err, os.Remove(filepath.Join(dir, e.Name())))
		}
	}
	if err == nil {
		err = os.Remove(dir)
	}
	if err != nil {
		s.log.Warn("log: cannot delete the directory of an unused lane; delete it yourself", "lane", id, "err", err)
	}
}

// matchLanesToCores gives every core one lane for new shards. It marks the surplus lanes as retiring,
// takes retiring lanes back into use, and creates the missing lanes. A failure is only logged, because
// the broker can run with the lanes that it has. It must be called before the loops start.
func (s *Store) matchLanesToCores() {
	cores := len(s.config.Hosts)
	lanes := slices.Clone(s.lanesAtStart)
	changed := false
	for i := range lanes {
		changed = changed || lanes[i].Retiring != (i >= cores)
		lanes[i].Retiring = i >= cores
	}
	var added []openLane
	var found []*wal.Recovered
	for id := s.nextLaneID; len(lanes) < cores; id++ {
		lane, recovered, err := s.createLane(id, len(lanes))
		if err != nil {
			s.log.Warn("log: cannot create a lane for every core, so some cores own no durable shards; "+
				"correct the cause and restart the broker", "lanes", len(lanes), "cores", cores, "err", err)
			s.deleteLaneDir(id)
			break
		}
		added = append(added, lane)
		found = append(found, recovered)
		lanes = append(lanes, catalog.Lane{ID: id, LogID: recovered.LogID})
	}
	if !changed && len(added) == 0 {
		return
	}
	if err := s.catalog.Lanes.Set(context.Background(), lanes); err != nil {
		// The entry may have reached the disk, so the new directories must stay.
		for _, lane := range added {
			err = errors.Join(err, lane.Close())
		}
		s.log.Warn("log: cannot adjust the lanes to the number of cores; correct the cause and restart "+
			"the broker", "lanes", len(s.lanesAtStart), "cores", cores, "err", err)
		return
	}
	for i, lane := range added {
		host := s.config.Hosts[len(s.lanesAtStart)+i]
		host.AddLane(lane.startupStats.ID, lane.Lane, found[i])
		s.WriteOnLoop(lane.startupStats.ID, lane.Lane, host)
	}
	s.setStandaloneLanes(slices.Concat(s.standaloneLanes(), added))
	s.log.Info("log: adjusted the lanes to the number of cores",
		"cores", cores, "added", len(added), "retiring", max(len(lanes)-cores, 0))
}

// createLane creates the log of a lane for the given core. It fails if the free disk space does not
// cover segmentsPerLane for the new lane and for each lane of the preceding cores.
func (s *Store) createLane(id uint64, core int) (lane openLane, recovered *wal.Recovered, err error) {
	loop := s.config.Hosts[core].Loop()
	lane = openLane{startupStats: LaneStats{ID: id}, unsyncedBytes: new(atomic.Int64)}
	options := s.laneOptions(catalog.Lane{ID: id}, loop.WakeOffCore, loop.WakeInlineOffCore)
	options.OnDiskWrite = s.meters[core].observer(lane.unsyncedBytes)
	root := s.dir.LanesPath()
	freeBytes, err := wal.OSFS{}.FreeBytes(root)
	if err != nil {
		return lane, nil, fmt.Errorf("get free space of %s: %w", root, err)
	}
	neededBytes := int64(core+1) * segmentsPerLane * cmp.Or(options.SegmentBytes, wal.DefaultSegmentBytes)
	if freeBytes < neededBytes {
		return lane, nil, fmt.Errorf("%s has %d bytes free, but %d lanes need %d", root, freeBytes, core+1, neededBytes)
	}
	opened := make(chan struct{})
	go func() {
		defer close(opened)
		loop.ID().LabelGoroutine() // the lane's goroutines inherit the label
		lane.Lane, recovered, err = wal.Open(LanePath(root, id), options)
	}()
	<-opened
	return lane, recovered, err
}

// RemoveEmptyLanes removes the retiring lanes of a standalone broker that have neither shards nor
// data, such as orphan shards. It closes them and deletes their directories, which blocks on the disk.
// The event loops must be running.
func (s *Store) RemoveEmptyLanes(ctx context.Context) error {
	s.laneRemovalMu.Lock()
	defer s.laneRemovalMu.Unlock()
	lanes := s.standaloneLanes()
	// The lanes after the first lane of each core are the surplus.
	for _, lane := range lanes[min(len(s.config.Hosts), len(lanes)):] {
		id := lane.startupStats.ID
		if s.catalog.Layout() != nil || !s.catalog.Lanes.IsEmpty(id) || holdsStreamData(lane.Lane) {
			continue
		}
		removed, err := s.catalog.Lanes.Remove(ctx, id)
		if err != nil {
			return fmt.Errorf("remove empty lane %d: %w", id, err)
		}
		if !removed {
			continue
		}
		isRemoved := func(o openLane) bool { return o.Lane == lane.Lane }
		s.setStandaloneLanes(slices.DeleteFunc(slices.Clone(s.standaloneLanes()), isRemoved))
		for _, host := range s.config.Hosts {
			_, _ = host.RemoveLaneOffCore(id) // the log holds no data that an error could concern
		}
		s.deleteLaneDir(id)
		s.log.Info("log: removed a lane that was retiring and empty", "lane", id)
	}
	return nil
}

// holdsStreamData reports whether a log stores anything for a stream. Stream 0 is the lane's own state.
func holdsStreamData(log *wal.Lane) bool {
	return slices.ContainsFunc(log.SnapshotOffCore().Shards, func(s wal.SnapshotShard) bool {
		stream, _, _ := DecodeLogShardID(s.ID)
		return stream != 0
	})
}

// standaloneLanes returns the open lanes of a standalone broker, in the order of their assignment to
// cores. The caller must not modify the result.
func (s *Store) standaloneLanes() []openLane { return *cmp.Or(s.openedLanes.Load(), new([]openLane)) }

func (s *Store) setStandaloneLanes(lanes []openLane) { s.openedLanes.Store(&lanes) }
