package broker

import (
	"context"
	"log/slog"
	"time"

	"felix/broker/internal/catalog"
	"felix/broker/internal/catalog/datadir"
	"felix/broker/internal/cluster"
	"felix/wal"
)

// A laneSet gives access to the data lanes of a standalone broker or of its whole cluster.
type laneSet struct {
	store   *datadir.Store
	catalog *catalog.Catalog
	node    func() *cluster.Node // returns nil on a standalone broker
}

// ids returns the lanes of the cluster, or of the standalone broker.
func (s *laneSet) ids() (ids []uint64) {
	if layout := s.catalog.Layout(); layout != nil {
		for _, lane := range layout.DataLanes() {
			ids = append(ids, lane.ID)
		}
		return ids
	}
	return s.store.StandaloneLaneIDs()
}

// snapshot returns a current snapshot of a lane, and a function that fetches its data.
func (s *laneSet) snapshot(ctx context.Context, id uint64) (*wal.Snapshot, cluster.RangeFetcher, error) {
	if n := s.node(); n != nil {
		return n.FetchSnapshot(ctx, id, true)
	}
	lane := s.store.StandaloneLane(id)
	return lane.SnapshotOffCore(), lane.FetchOffCore, nil
}

// removeRetiring removes the retiring lanes of a standalone broker once they are empty. It has its own
// goroutine because it waits for the disk. It ends when no surplus lane is left, since only a start
// marks lanes as retiring.
func (s *laneSet) removeRetiring(ctx context.Context, cores int, log *slog.Logger) {
	ticker := time.NewTicker(maintenanceInterval)
	defer ticker.Stop()
	failedBefore := false
	for s.catalog.Layout() == nil && len(s.store.StandaloneLaneIDs()) > cores {
		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
		}
		err := s.store.RemoveEmptyLanes(context.Background())
		if err != nil && !failedBefore {
			log.Warn("log: an empty lane stays until the catalog accepts changes again", "err", err)
		}
		failedBefore = err != nil
	}
}
