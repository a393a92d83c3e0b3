package shard

import (
	"cmp"
	"sync"
	"sync/atomic"
	"time"

	"github.com/puzpuzpuz/xsync/v3"

	"felix/broker/internal/base/clocks"
	"felix/broker/internal/base/model"
	"felix/broker/internal/base/quota"
	"felix/broker/internal/objstore/tiercache"
	"felix/broker/internal/shard/changelog"
	"felix/broker/internal/shard/dedup"
	"felix/broker/internal/shard/derived"
	"felix/broker/internal/shard/lane"
	"felix/broker/internal/shard/logread"
	"felix/broker/internal/shard/route"
	"felix/core"
	"felix/core/poison"
	"felix/fanout"
	"felix/netio/flow"
)

// HostConfig configures a Host. NewHost copies it.
type HostConfig struct {
	// Slabs is the pool of frame memory that all hosts share. It is required.
	Slabs *fanout.SlabPool
	// Tenants is the table that the memory and the state of shards are charged to. All hosts of a
	// broker share it. If it is nil, the host has a table of its own without limits.
	Tenants *quota.Table
	// Reads limits the memory of disk reads. All hosts of a broker share it. Nil means no limit.
	Reads *logread.Budget
	// Tier caches tiered records. All hosts of a broker share it. It is nil without an object store.
	Tier *tiercache.Cache
	// Limits holds the size limits of rings and topics.
	Limits fanout.Limits
	// Pacer wakes the writers of this core's subscriptions in slices. The caller closes it. If it is
	// nil, all writers are woken at once.
	Pacer *fanout.Pacer
	// NowMicros returns the Unix time in microseconds, for record timestamps. It is called on the
	// loop, about once per pass that appends. If it is nil, the loop's clock is used.
	NowMicros func() int64
	// Clocks relates the clocks of other brokers to the loop's clock. All hosts of a broker share it with the
	// cluster node. If it is nil, the host knows only its wall clock.
	Clocks *clocks.Table
	// MaxBlockedRequests limits the requests that wait at one shard under backpressure. Further requests fail
	// with Overloaded. Zero means 32,768, the number of publish slots of 64 cores.
	MaxBlockedRequests int
	// MaxProducersPerShard limits the idempotent producers that one shard tracks; zero means 4,096.
	// MaxProducers limits the producers of one tenant on a core; zero means 65,536. At either limit,
	// and at the tenant's share of their memory, the tenant's least recently active producer is
	// evicted. A producer takes about 1.2 KiB after 64 batches.
	MaxProducersPerShard, MaxProducers int
	// LogRetention supplies the defaults for zero fields in the retention of durable streams. A
	// zero field sets no limit.
	LogRetention model.Retention
	// GrowthWindow is how long publishers may keep using the earlier shard count after shards were added.
	// Zero means derived.DefaultGrowthWindow.
	GrowthWindow time.Duration
	// PurgeAfter is the time within which a changelog is trimmed past a value, key or dead letter
	// that was deleted or overwritten. The lane then needs up to wal.Options.PurgeAfter to remove
	// the bytes. Zero means 12 hours.
	PurgeAfter time.Duration
	// Warn logs a message for the operator of a standalone broker. It is not called on a loop, and may be nil.
	Warn func(message string)
}

// hostLimits holds the current values of HostConfig.LogRetention and HostConfig.GrowthWindow, which can
// be reloaded.
type hostLimits struct {
	retention    model.Retention
	growthWindow time.Duration
}

// A Host owns the shards and lanes of one core. It runs as a poller of that core's event loop.
//
// The fields whose names end in Buf are scratch buffers that all shards of the core share. Their content
// is valid until the next use of the same field, and at most until the end of the loop pass.
type Host struct {
	*lane.Core

	// Changelogs runs the changelogs of the host's shards.
	Changelogs *changelog.Scheduler
	// IsRetentionPaused stops the retention and the compaction by key of durable shards, and the expiry of Kafka offsets.
	// The catalog sets it.
	IsRetentionPaused atomic.Bool
	// KeepsObsoleteCopies postpones the deletion of the copies that moves leave behind. Only tests set it.
	KeepsObsoleteCopies atomic.Bool
	// WasRestored is set if the data comes from a backup, and so may have times from other machines. The catalog
	// sets it.
	WasRestored atomic.Bool
	// AcceptedRetention is the lowest default retention that may take effect. The catalog sets it. Nil allows any.
	AcceptedRetention atomic.Pointer[model.Retention]
	// HasOutdatedSettings is set while this broker's catalog may have missed a change. Retention and compaction by key
	// then wait, because that change may protect the records. Package cluster sets it.
	HasOutdatedSettings atomic.Bool

	loop   *core.Loop
	cfg    HostConfig
	limits atomic.Pointer[hostLimits]
	Fanout *fanout.CoreState // any goroutine may read its Counters

	services [numServices]atomic.Pointer[Service] // see RegisterOffCore

	dirtyShards      []*Shard        // shards with work to do at the end of the pass
	spareDirtyShards []*Shard        // the previous dirtyShards, kept for reuse
	frameBuf         []*fanout.Frame // reused for ring reads
	keyedRecordsBuf  []byte          // reused by keyedRecords and withoutDuplicates

	retention retentionChecker

	appendersWithDeadlines []*appender // those that hold appends with a deadline
	deadlineTimer          core.Timer
	expireBlockedAppendsFn func(*core.Loop)

	Producers dedup.Pool
	derived   derived.Core

	lanes                    []*Lane
	reads                    *logread.Scheduler
	flowCore                 flow.Core // selects this core's credit in the counters of tenants
	needsTimersAfterRecovery bool      // recovery has left timers to arm in the first loop pass
	recoveryInterrupted      bool      // the shards are partly restored, so their state must not be saved

	// Cluster state; see cluster.go.
	peers            Peers                 // nil on a standalone broker
	peersOffCore     atomic.Pointer[Peers] // peers, for use by other goroutines
	lanesByID        *xsync.MapOf[uint64, *Lane]
	clockUnreliable  atomic.Bool // see ReconcileOffCore
	router           route.Router
	mu               sync.Mutex
	fences           map[*Shard]uint32 // see FencesOffCore; guarded by mu
	hasPendingCopies atomic.Bool       // PendingCopiesOffCore may have a result
}

// NewHost returns the host for the core of l. It panics if cfg.Slabs is nil.
//
// The caller must add the host to the loop's pollers before the loops start. It should come after
// the pollers that send responses, so that an ack is sent before the record fans out to many
// subscribers.
func NewHost(l *core.Loop, cfg HostConfig) *Host {
	if cfg.Slabs == nil {
		panic("BUG: shard: HostConfig.Slabs is nil")
	}
	if cfg.Tenants == nil {
		cfg.Tenants = quota.NewTable(0)
	}
	if cfg.Clocks == nil {
		cfg.Clocks = clocks.NewTable(0, l.Now)
	}
	cfg.MaxBlockedRequests = cmp.Or(cfg.MaxBlockedRequests, 32768)
	cfg.PurgeAfter = cmp.Or(cfg.PurgeAfter, 12*time.Hour)
	h := &Host{
		loop: l, cfg: cfg, Fanout: fanout.NewCoreState(l, cfg.Slabs, cfg.Limits),
		Core: lane.NewCore(l, cfg.NowMicros),
	}
	h.SetLimitsOffCore(cfg.LogRetention, cfg.GrowthWindow)
	h.Producers = dedup.Pool{
		MaxPerTable:  cmp.Or(cfg.MaxProducersPerShard, dedup.DefaultMaxPerTable),
		MaxPerTenant: cmp.Or(cfg.MaxProducers, dedup.DefaultMaxPerTenant),
		Tenants:      cfg.Tenants, Cores: cfg.Slabs.Cores(),
	}
	h.Fanout.SetPacer(cfg.Pacer)
	h.flowCore = flow.Core{Index: int(l.ID()), Count: l.Cores()}
	h.reads = logread.NewScheduler(logread.Config{
		Loop: l, RunTasks: h.RunTasks, Fanout: h.Fanout, Tenants: cfg.Tenants, Budget: cfg.Reads, Tier: cfg.Tier,
	})
	h.retention = retentionChecker{host: h, checkFn: h.retention.check}
	h.expireBlockedAppendsFn = h.expireBlockedAppends
	h.Changelogs = changelog.NewScheduler(h.Core, changelog.SchedulerConfig{
		MaxBlockedRequests: cfg.MaxBlockedRequests, PurgeAfter: cfg.PurgeAfter,
		Clocks: cfg.Clocks, ClockUnreliable: &h.clockUnreliable,
		HasOnlyLocalTimes: func() bool { return h.peers == nil && !h.WasRestored.Load() },
	})
	h.lanesByID = xsync.NewMapOf[uint64, *Lane]()
	return h
}

// SetLimitsOffCore replaces HostConfig.LogRetention and HostConfig.GrowthWindow.
// Idle shards that had no retention limit see the new limit only after
// Stream.ScheduleRetention.
func (h *Host) SetLimitsOffCore(retention model.Retention, growthWindow time.Duration) {
	h.limits.Store(&hostLimits{retention, cmp.Or(growthWindow, derived.DefaultGrowthWindow)})
}

// Config returns the host's configuration with its defaults. Any goroutine may read the result.
func (h *Host) Config() *HostConfig { return &h.cfg }

// Poll does the host's work at the end of a loop pass. It resumes blocked appends, delivers new
// records and watch events, rewrites and flushes changelogs, evicts frames if the memory budget is
// exceeded, and commits the lanes.
func (h *Host) Poll(l *core.Loop) (progress int) {
	h.BeginPoll(l)
	work := h.dirtyShards
	h.dirtyShards, h.spareDirtyShards = h.spareDirtyShards[:0], work
	for i, s := range work {
		work[i] = nil
		s.processPending(l)
	}
	h.Changelogs.Poll(l)
	for id := range numServices {
		if poll := h.service(id).Poll; poll != nil {
			poll()
		}
	}
	if h.Fanout.OverBudget() {
		h.Fanout.EvictToBudget()
	}
	progress = len(work) + h.commitLanes(l)
	if poison.Enabled() {
		poison.Fill(h.keyedRecordsBuf)
		h.keyedRecordsBuf = h.keyedRecordsBuf[:0]
	}
	return progress
}

// addDirtyShard schedules s for the next Poll.
func (h *Host) addDirtyShard(l *core.Loop, s *Shard) {
	if len(h.dirtyShards) == 0 {
		h.RequestPoll(l)
	}
	h.dirtyShards = append(h.dirtyShards, s)
	h.retention.track(l, s)
}
