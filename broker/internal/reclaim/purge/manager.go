package purge

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"time"

	"felix/broker/api"
	"felix/broker/internal/shard/route"
)

// usageTimeout limits how long Report waits for another broker. After it, the report has an error
// for that broker.
const usageTimeout = 2 * time.Second

// Config contains the dependencies of a Manager. All fields are required.
type Config struct {
	Name   string // of this broker
	Broker Broker
	Now    func() time.Time
	Logger *slog.Logger
	// PauseBalancer is balancer.Balancer.Pause. A purge fails if a shard moves meanwhile.
	PauseBalancer func(context.Context) (resume func())
}

// A Broker gives a Manager access to the local disk and to the cluster. [Local] implements it.
type Broker interface {
	// Members returns the names of all brokers in ascending order, including unreachable brokers.
	Members() []string
	// UsageOf returns the result of Usage on a member, which may be this broker.
	UsageOf(ctx context.Context, member string) (api.BrokerStorage, error)
	// PollStep passes a step to the Manager of a member, which may be this broker, and returns its state.
	PollStep(ctx context.Context, member string, step Step) (StepResult, error)
	// CatalogRevision is catalog.Catalog.Revision.
	CatalogRevision() uint64
	// Usage returns the local disk use. It leaves Name empty.
	Usage() (api.BrokerStorage, error)
	// CompactKeys runs one round of step 1.
	CompactKeys(ctx context.Context, step Step) (LaneCoverage, error)
	// RewriteChangelogs runs step 2, and returns the commit indexes even if it fails.
	RewriteChangelogs(ctx context.Context, catalogRevision uint64) (LaneIndexes, error)
	// DefragmentLanes runs step 3.
	DefragmentLanes(ctx context.Context, committed LaneIndexes) error
}

// LaneIndexes maps lane IDs to Raft indexes.
type LaneIndexes map[uint64]uint64

// LaneCoverage has an entry for each lane with shards that must be compacted by key. The entry is true if the
// reporting broker served all of those shards.
type LaneCoverage map[uint64]bool

// AllStreams selects all streams in place of a stream's ID.
const AllStreams = 0

// A Manager initiates the purges that this broker is asked for, and runs the steps
// of every initiator.
type Manager struct {
	config     Config
	ctx        context.Context // canceled by Close
	cancel     context.CancelFunc
	goroutines sync.WaitGroup
	steps      route.LongCalls[stepID, StepResult]

	mu           sync.Mutex
	latest       *api.Purge         // nil before the first call of Purge
	cancelLatest context.CancelFunc // stops the purge latest
	lastID       int64              // Step.PurgeID of latest
	lastStreamID uint64             // Step.StreamID of latest
	latestSteps  map[string]stepID  // the latest step of each initiator
}

var errStopping = errors.New("broker is stopping")

// New returns a manager, which must be closed.
func New(config Config) *Manager {
	ctx, cancel := context.WithCancel(context.Background())
	m := &Manager{config: config, ctx: ctx, cancel: cancel, latestSteps: map[string]stepID{}}
	m.steps.Open(ctx)
	return m
}

// Close cancels all purges and waits for them. The event loops must still be running.
func (m *Manager) Close() {
	m.mu.Lock() // goroutines start under mu, and only while m.ctx is not canceled
	m.cancel()
	m.mu.Unlock()
	m.goroutines.Wait()
	m.steps.Close()
}

// Report returns the disk use of all brokers and the state of the latest purge.
func (m *Manager) Report(ctx context.Context) api.StorageReport {
	// The state is read first, so that the sizes are never older than a state of "done".
	report := api.StorageReport{Purge: m.latestPurge()}
	ctx, cancel := context.WithTimeout(ctx, usageTimeout)
	defer cancel()
	members := m.config.Broker.Members()
	report.Brokers = make([]api.BrokerStorage, len(members))
	var wg sync.WaitGroup
	for i, member := range members {
		wg.Go(func() { report.Brokers[i] = m.usageOf(ctx, member) })
	}
	wg.Wait()
	for _, broker := range report.Brokers {
		report.Total.Add(broker.Total)
	}
	return report
}

func (m *Manager) usageOf(ctx context.Context, member string) api.BrokerStorage {
	usage, err := m.config.Broker.UsageOf(ctx, member)
	if err != nil {
		return api.BrokerStorage{Name: member, Error: err.Error(), Lanes: []api.LaneStorage{}}
	}
	usage.Name = member
	return usage
}

func (m *Manager) latestPurge() *api.Purge {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.latest == nil {
		return nil
	}
	c := *m.latest
	c.Brokers = slices.Clone(c.Brokers)
	return &c
}

// Purge starts a purge of all brokers and returns without waiting for it. It replaces
// a purge that is still running. streamID restricts only the compaction by key, because all streams
// share the lanes' files. It fails only after Close.
func (m *Manager) Purge(streamID uint64) error {
	c := &api.Purge{Initiator: m.config.Name, Started: m.config.Now().UTC(), State: api.PurgeKeys}
	for _, member := range m.config.Broker.Members() {
		c.Brokers = append(c.Brokers, api.BrokerPurge{Name: member})
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.ctx.Err() != nil {
		return errStopping
	}
	if m.cancelLatest != nil {
		m.cancelLatest()
	}
	if m.latest != nil && !m.latest.Ended() && m.lastStreamID != streamID {
		streamID = AllStreams
	}
	m.lastStreamID = streamID
	ctx, cancel := context.WithCancel(m.ctx)
	m.latest = c
	m.cancelLatest = cancel
	// The time keeps the ID apart from those that this broker used before a restart.
	m.lastID = max(m.lastID+1, c.Started.UnixNano())
	id := m.lastID
	m.goroutines.Go(func() { m.coordinate(ctx, c, id, streamID) })
	return nil
}

// coordinate runs all steps on all brokers of c, and records the outcome in c.
func (m *Manager) coordinate(ctx context.Context, c *api.Purge, id int64, streamID uint64) {
	resume := m.config.PauseBalancer(ctx)
	defer resume()
	keys := m.runEverywhere(ctx, c, Step{
		Initiator: m.config.Name, PurgeID: id, Name: api.PurgeKeys,
		CatalogRevision: m.config.Broker.CatalogRevision(), StreamID: streamID,
	})
	m.checkCoverage(c, keys.Coverage)
	changelogs := m.runEverywhere(ctx, c, Step{
		Initiator: m.config.Name, PurgeID: id, Name: api.PurgeChangelogs,
		CatalogRevision: m.config.Broker.CatalogRevision(),
	})
	m.runEverywhere(ctx, c, Step{
		Initiator: m.config.Name, PurgeID: id, Name: api.PurgeLanes, Committed: changelogs.Committed,
	})
	state := api.PurgeDone
	for _, broker := range c.Brokers {
		if broker.Done {
			continue
		}
		state = api.PurgeIncomplete
		if ctx.Err() == nil {
			m.config.Logger.Warn("storage: purge failed on a broker; fix the cause and run "+
				"`felix storage purge` again", "broker", broker.Name, "error", broker.Error)
		}
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	c.State = state
}

// checkCoverage records a failure of the initiator if all brokers have succeeded, but have skipped a lane.
func (m *Manager) checkCoverage(c *api.Purge, coverage LaneCoverage) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if slices.ContainsFunc(c.Brokers, func(b api.BrokerPurge) bool { return b.Error != "" }) {
		return
	}
	self := slices.IndexFunc(c.Brokers, func(b api.BrokerPurge) bool { return b.Name == c.Initiator })
	for lane, isCovered := range coverage {
		if !isCovered {
			c.Brokers[self].Error = fmt.Sprintf("purge keys: no broker served a shard of lane %d; "+
				"the shard has moved or had no leader, so purge again", lane)
		}
	}
}

// runEverywhere runs a step on all brokers of c and waits for them. It returns the highest commit
// index that the brokers report for each lane, and the lanes that any of them has covered.
func (m *Manager) runEverywhere(ctx context.Context, c *api.Purge, step Step) StepResult {
	m.mu.Lock()
	c.State = step.Name
	m.mu.Unlock()
	merged := StepResult{Committed: LaneIndexes{}, Coverage: LaneCoverage{}}
	var wg sync.WaitGroup
	for i := range c.Brokers {
		broker := &c.Brokers[i]
		wg.Go(func() {
			result, err := m.runOn(ctx, broker.Name, step)
			m.mu.Lock()
			defer m.mu.Unlock()
			for lane, index := range result.Committed {
				merged.Committed[lane] = max(merged.Committed[lane], index)
			}
			for lane, isCovered := range result.Coverage {
				merged.Coverage[lane] = merged.Coverage[lane] || isCovered
			}
			if err != nil && broker.Error == "" {
				broker.Error = fmt.Sprintf("purge %s: %v", step.Name, err)
			}
			broker.Done = step.Name == api.PurgeLanes && broker.Error == ""
		})
	}
	wg.Wait()
	return merged
}

// runOn runs a step on one broker and waits for it.
func (m *Manager) runOn(ctx context.Context, member string, step Step) (StepResult, error) {
	for ctx.Err() == nil {
		switch result, err := m.config.Broker.PollStep(ctx, member, step); {
		case err != nil:
			return StepResult{}, err
		case result.Error != "":
			return result, errors.New(result.Error)
		case result.Ended:
			return result, nil
		}
	}
	return StepResult{}, ctx.Err()
}
