package broker

import (
	"context"
	"time"
)

// removeRetiringLanes removes the retiring lanes of a standalone broker once they are empty. It has its own
// goroutine because it waits for the disk. It ends when no surplus lane is left, since only a start
// marks lanes as retiring.
func (b *Broker) removeRetiringLanes(ctx context.Context) {
	ticker := time.NewTicker(maintenanceInterval)
	defer ticker.Stop()
	failedBefore := false
	for b.catalog.Layout() == nil && len(b.store.StandaloneLaneIDs()) > len(b.cores.hosts) {
		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
		}
		err := b.store.RemoveEmptyLanes(context.Background())
		if err != nil && !failedBefore {
			b.log.Warn("log: an empty lane stays until the catalog accepts changes again", "err", err)
		}
		failedBefore = err != nil
	}
}
