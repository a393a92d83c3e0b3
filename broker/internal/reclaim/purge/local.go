package purge

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"felix/affinity/platform"
	"felix/broker/api"
	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
	"felix/broker/internal/catalog/datadir"
	"felix/broker/internal/cluster"
	"felix/broker/internal/reclaim/compaction"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/route"
	"felix/core/pace"
	"felix/wal"
)

const (
	// catchUpTimeout limits how long a step waits for this broker to catch up with the catalog, with
	// deletions or with a lane's leader. After it, the step fails.
	catchUpTimeout      = 30 * time.Second
	catchUpPollInterval = 5 * time.Millisecond
)

// Local implements [Broker] with the components of a running broker.
type Local struct {
	Name    string
	Dir     *datadir.Dir
	Store   *datadir.Store
	Hosts   []*shard.Host
	Catalog *catalog.Catalog
	Cleaner *compaction.Cleaner
	Node    *cluster.LocalNode
}

// Members implements [Broker].
func (l *Local) Members() []string {
	names := []string{l.Name}
	for _, node := range l.Node.Layout().CurrentNodes() {
		names = append(names, node.Name)
	}
	slices.Sort(names)
	return slices.Compact(names)
}

// UsageOf implements [Broker].
func (l *Local) UsageOf(ctx context.Context, member string) (api.BrokerStorage, error) {
	return l.call(ctx, &usageMethod, member, struct{}{})
}

// PollStep implements [Broker].
func (l *Local) PollStep(ctx context.Context, member string, step Step) (StepResult, error) {
	return l.call(ctx, &stepMethod, member, step)
}

func (l *Local) call[Q, R any](ctx context.Context, m *route.Method[Q, R], member string, q Q) (none R, _ error) {
	id := l.Node.ID() // also after its removal from the layout
	if member != l.Name {
		node, err := l.Node.Layout().NodeByName(member)
		if err != nil {
			return none, err
		}
		id = node.ID
	}
	return m.CallNode(ctx, l.Node.RPC(), id, q)
}

// CatalogRevision implements [Broker].
func (l *Local) CatalogRevision() uint64 { return l.Catalog.Revision() }

// Usage implements [Broker].
func (l *Local) Usage() (api.BrokerStorage, error) {
	disk, err := platform.StatDisk(l.Dir.Path())
	if err != nil {
		return api.BrokerStorage{}, fmt.Errorf("measure the free space in %s: %w", l.Dir.Path(), err)
	}
	broker := api.BrokerStorage{FreeBytes: disk.FreeBytes, Lanes: []api.LaneStorage{}}
	for _, lane := range l.Store.Stats() {
		usage := api.StorageUsage{
			DiskBytes:          lane.DiskBytes,
			LiveBytes:          lane.LiveBytes,
			ReclaimableBytes:   lane.ReclaimableBytes,
			ReservedBytes:      lane.PreallocatedBytes,
			DefragWrittenBytes: lane.DefragWrittenBytes,
		}
		broker.Lanes = append(broker.Lanes, api.LaneStorage{ID: lane.ID, Usage: usage})
		broker.Total.Add(usage)
	}
	broker.Scrub = l.scrubStatus()
	return broker, nil
}

// scrubStatus combines the progress of the scrubbers of all lanes.
func (l *Local) scrubStatus() (status api.ScrubStatus) {
	var completedMicros []int64
	for _, log := range l.Store.ScrubbedLogs() {
		stats := log.ScrubStatsOffCore()
		status.RemainingBytes += stats.PassBytes - stats.CheckedBytes
		status.CorruptSegments += stats.CorruptSegments
		status.UnrepairedRanges += len(log.ScrubFindingsOffCore())
		completedMicros = append(completedMicros, stats.CompletedMicros)
	}
	if len(completedMicros) > 0 && slices.Min(completedMicros) > 0 {
		status.Completed = time.UnixMicro(slices.Min(completedMicros)).UTC()
	}
	return status
}

// RewriteChangelogs implements [Broker].
func (l *Local) RewriteChangelogs(ctx context.Context, catalogRevision uint64) (LaneIndexes, error) {
	if err := l.waitForCatalog(ctx, catalogRevision); err != nil {
		return nil, err
	}
	catalogRevision = cmp.Or(catalogRevision, l.Catalog.Moves.LatestSwitch())
	errs := make([]error, len(l.Hosts))
	var wg sync.WaitGroup
	for i, host := range l.Hosts {
		wg.Go(func() { errs[i] = host.RewriteChangelogsOffCore(ctx) })
	}
	wg.Wait()
	logs := l.Store.Logs()
	err := cmp.Or(cmp.Or(errs...), l.checkLeaders(logs), l.checkMoves(catalogRevision))
	if errors.Is(err, model.ErrNotLeader) {
		err = fmt.Errorf("%w; the shard has moved or changed its leader meanwhile, so purge again", err)
	}
	if err == nil {
		err = l.waitForDeletions(ctx, logs)
	}
	committed := LaneIndexes{}
	for id, log := range logs {
		committed[id] = log.CommitIndexOffCore()
	}
	return committed, err
}

// waitForCatalog waits up to catchUpTimeout until this broker has the given catalog revision.
func (l *Local) waitForCatalog(ctx context.Context, revision uint64) error {
	ctx, cancel := context.WithTimeout(ctx, catchUpTimeout)
	defer cancel()
	if err := l.Catalog.WaitForRevision(ctx, revision); err != nil {
		return fmt.Errorf("wait for catalog revision %d: %w", revision, err)
	}
	return nil
}

// checkMoves returns an error if a shard is moving, or has moved after the given catalog revision. Its copy
// may then hold data that the source has trimmed, or both of its leaders may have skipped it.
func (l *Local) checkMoves(revision uint64) error {
	if len(l.Catalog.Moves.Running()) > 0 || l.Catalog.Moves.LatestSwitch() > revision {
		return errors.New("a shard may have kept deleted data, because the shard has moved meanwhile or is moving; " +
			"purge again when `felix shard moves ls` shows no running move")
	}
	return nil
}

// waitForDeletions waits up to catchUpTimeout until the logs have deleted the shards of all deleted
// streams and the obsolete copies of moved shards. A deletion or a move ends before that has happened.
func (l *Local) waitForDeletions(ctx context.Context, logs map[uint64]*wal.Lane) error {
	ctx, cancel := context.WithTimeout(ctx, catchUpTimeout)
	defer cancel()
	for id, log := range logs {
		for _, s := range log.SnapshotOffCore().Shards {
			stream, _, _ := datadir.DecodeLogShardID(s.ID)
			isObsolete := l.Catalog.Moves.IsObsoleteCopy(s.ID)
			if !isObsolete && !l.Catalog.IsDeletedStream(stream) {
				continue
			}
			err := poll(ctx, func() bool {
				log.PollApplied(log.CommitIndexOffCore()) // a replica applies deletions lazily
				_, _, known := log.RangeOffCore(s.ID)
				return !known
			})
			if err != nil && isObsolete {
				return fmt.Errorf("lane %d keeps an old copy of a shard after the shard has moved; purge again "+
					"when all replicas are in sync: %w", id, err)
			}
			if err != nil {
				return fmt.Errorf("lane %d: wait for the deletion of a stream: %w", id, err)
			}
		}
	}
	return nil
}

// checkLeaders returns an error if one of the lanes has no leader. Only a leader trims changelogs,
// so no broker can have done so for that lane.
func (l *Local) checkLeaders(logs map[uint64]*wal.Lane) error {
	view := l.Node.View()
	for _, lane := range view.DataLanes() {
		if logs[lane.ID] != nil && view.Leader(&lane).ID == 0 {
			return fmt.Errorf("lane %d has no leader", lane.ID)
		}
	}
	return nil
}

// DefragmentLanes implements [Broker]. The lanes run in parallel, each at its own pace.
func (l *Local) DefragmentLanes(ctx context.Context, committed LaneIndexes) error {
	var lanes errgroup.Group
	for id, log := range l.Store.Logs() {
		lanes.Go(func() error {
			// A replica that lags is defragmented too, which frees space if its disk is full.
			lagErr := waitUntilApplied(ctx, log, committed[id])
			if err := cmp.Or(log.DefragmentOffCore(ctx), lagErr); err != nil {
				return fmt.Errorf("lane %d: %w", id, err)
			}
			return nil
		})
	}
	return lanes.Wait()
}

// waitUntilApplied waits up to catchUpTimeout until log has applied the Raft entry at index.
func waitUntilApplied(ctx context.Context, log *wal.Lane, index uint64) error {
	ctx, cancel := context.WithTimeout(ctx, catchUpTimeout)
	defer cancel()
	if err := poll(ctx, func() bool { return log.PollApplied(index) }); err != nil {
		return fmt.Errorf("wait for the replica to catch up with its leader: %w", err)
	}
	return nil
}

// poll waits until isDone returns true, or returns the error of ctx.
func poll(ctx context.Context, isDone func() bool) error {
	for !isDone() {
		if !pace.Sleep(ctx, catchUpPollInterval) {
			return ctx.Err()
		}
	}
	return nil
}
