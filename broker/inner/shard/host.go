package shard

import (
	"cmp"
	"sync"
	"sync/atomic"
	"time"

	"github.com/puzpuzpuz/xsync/v3"

	"felix/broker/inner/cache"
	"felix/core"
	"felix/fanout"
)

// HostConfig is what a Host is given. It is copied by NewHost.
type HostConfig struct {
	// Slabs is shared by all hosts. Required.
	Slabs *fanout.SlabPool
	// Limits bounds rings and topics.
	Limits fanout.Limits
	// NowMicros returns the wall clock in microseconds since 1970, for append times. It is called on the loop, about
	// once per pass that appends. Nil means the loop's own clock.
	NowMicros func() int64
	// MaxHeld bounds the appends that wait at one shard while subscribers hold it back; beyond it they end Overloaded.
	// Zero means 32,768: all slots of 64 cores.
	MaxHeld int
	// MaxProducersPerShard and Producers bound the idempotent producers remembered by a shard and by a lane or core, about 1.3
	// KiB each once they have sent 64 batches. Beyond either the one whose newest batch is oldest is forgotten. Zero means
	// 4,096 and 65,536.
	MaxProducersPerShard, MaxProducers int
	// LogRetention bounds durable streams where their own retention has a zero. Zero bounds nothing.
	LogRetention Retention
	// Groups bounds the consumer groups of durable streams.
	Groups GroupLimits
}

// hostLimits is HostConfig.LogRetention and HostConfig.Groups as they are in force.
type hostLimits struct {
	retention Retention
	groups    GroupLimits
}

// A Host is the shards of one core. It is an agent of the core's loop.
type Host struct {
	loop   *core.Loop
	cfg    HostConfig
	limits atomic.Pointer[hostLimits]
	local  *fanout.Local

	watchCopyBytes    atomic.Int64 // values that watches begin with and have not taken yet, in bytes
	pendingWatches    []*watchSet  // have events to deliver at the end of the pass
	dirty, spareDirty []*Shard     // shards with something to do at the end of the pass, and the memory of the last such list
	producers         producerList
	frameBuf          []*fanout.Frame
	keyedRecordsBuf   []byte // buffer of storedRecords

	// passMicros is the append time of records of the pass that began at stamped.
	passMicros       int64
	passMicrosAt     time.Duration
	lastWorkPass     time.Duration // beginning of the last pass in which Work ran
	retentionShards  []*Shard      // shards with a bound on age and something in their ring, or with any bound and a log
	retentionTimer   core.Timer
	checkRetentionFn func(*core.Loop)

	deadlineShards []*Shard // shards that hold appends with a deadline
	deadlineTimer  core.Timer
	expireHeldFn   func(*core.Loop)

	dirtyChangelogs, spareChangelogs []*changelog // with something to do at the end of the pass, and the memory of the last such list
	newStateMachines                 func(*changelog)
	groupCounters                    GroupCounters
	groupCount                       atomic.Int64 // groups of all shards; see GroupLimits.MaxPerCore
	lastWriteMicros                  int64        // written time of the newest group of the lanes, microseconds since 1970
	steadyBaseMicros                 int64        // see steadyMicros

	cacheCounters  CacheCounters
	values         *cache.Values // of the host's caches; nil before the first
	valueBytes     int64         // as charged to the memory budget
	expiredKeysBuf []byte        // scratch: keys that have expired

	lanes             []*Lane // of durable shards
	readers           readPool
	watchReads        chan struct{} // semaphore of maxWatchReads
	relayedPolls      chan struct{} // semaphore of maxRelayedPolls
	readerTimer       core.Timer
	expireReadersFn   func(*core.Loop)
	retryTimer        core.Timer
	checkingRetention bool   // the lanes are being asked for retention
	needsResume       bool   // aging was filled before the loop ran
	snapshotBuf       []byte // where those of folds are encoded
	changeBuf         []byte // and changes of a commit

	// In a cluster; see peers.go.
	peers          Peers                 // nil outside
	sharedPeers    atomic.Pointer[Peers] // the same, for other goroutines
	lanesByID      *xsync.MapOf[uint64, *Lane]
	clockSuspect   bool // see ReconcileOffCore
	unflushed      bool
	responses      []responseFrame
	frameHeaderBuf []byte   // scratch: of a frame
	framePartsBuf  [][]byte // likewise
	mu             sync.Mutex
	tasks          []func(*core.Loop) // see later; guarded by mu
	hasTasks       atomic.Bool        // there are some
}

// NewHost makes the host of one core. The caller adds it to the loop's agents before the group starts, behind those
// that send answers: an ack then leaves before the record is offered to many subscribers. It panics when cfg is not
// valid.
func NewHost(l *core.Loop, cfg HostConfig) *Host {
	if cfg.Slabs == nil {
		panic("BUG: replicate: HostConfig.Slabs is nil")
	}
	cfg.MaxHeld = cmp.Or(cfg.MaxHeld, 32768)
	cfg.MaxProducersPerShard = cmp.Or(cfg.MaxProducersPerShard, 4096)
	cfg.MaxProducers = cmp.Or(cfg.MaxProducers, 65536)
	h := &Host{loop: l, cfg: cfg, local: fanout.NewLocal(l, cfg.Slabs, cfg.Limits), passMicrosAt: -1, lastWorkPass: -1}
	h.SetLimitsOffCore(cfg.LogRetention, cfg.Groups)
	h.watchReads = make(chan struct{}, maxWatchReads)
	h.relayedPolls = make(chan struct{}, maxRelayedPolls)
	h.checkRetentionFn = h.checkRetention
	h.expireReadersFn = h.expireReaders
	h.expireHeldFn = h.expireHeld
	h.newStateMachines, h.lanesByID = newStateMachines, xsync.NewMapOf[uint64, *Lane]()
	return h
}

// SetLimitsOffCore replaces HostConfig.LogRetention and HostConfig.Groups, whose MaxAttempts must stay. Quiet shards
// that had no retention need Stream.ScheduleRetention.
func (h *Host) SetLimitsOffCore(retention Retention, groups GroupLimits) {
	h.limits.Store(&hostLimits{retention, groups.WithDefaults()})
}

// Core returns the core the host belongs to.
func (h *Host) Core() core.ID { return h.loop.ID() }

// Counters may be called and read from any goroutine.
func (h *Host) Counters() *fanout.Counters { return &h.local.Counters }

// CacheCounters may be called and read from any goroutine.
func (h *Host) CacheCounters() *CacheCounters { return &h.cacheCounters }

// Poll seals the frames of the pass and offers them, goes on with appends that were held back, gives memory back when
// the budget is exceeded, and hands what was appended to the lanes. The loop calls it.
func (h *Host) Poll(l *core.Loop) (progress int) {
	h.lastWorkPass = l.Now()
	work := h.dirty
	h.dirty, h.spareDirty = h.spareDirty[:0], work
	for i, s := range work {
		work[i] = nil
		s.work(l)
	}
	ledgers := h.dirtyChangelogs
	h.dirtyChangelogs, h.spareChangelogs = h.spareChangelogs[:0], ledgers
	for i, cl := range ledgers {
		ledgers[i] = nil
		cl.work(l)
	}
	for i, ws := range h.pendingWatches {
		h.pendingWatches[i] = nil
		ws.deliver()
	}
	h.pendingWatches = h.pendingWatches[:0]
	if h.local.OverBudget() {
		h.local.Trim()
	}
	return len(work) + h.commitLanes(l)
}

// requestPass makes another pass if Work has run in this one.
func (h *Host) requestPass(l *core.Loop) {
	if h.lastWorkPass == l.Now() {
		l.WakeOffCore()
	}
}

// addDirty puts s on the list for Work.
func (h *Host) addDirty(l *core.Loop, s *Shard) {
	if len(h.dirty) == 0 && h.lastWorkPass == l.Now() {
		// Work may have run in this pass already, and the loop park before the next one.
		l.WakeOffCore()
	}
	h.dirty = append(h.dirty, s)
	h.trackRetention(l, s)
}

// appendMicros returns the append time for this pass.
func (h *Host) appendMicros(l *core.Loop) int64 {
	if at := l.Now(); at != h.passMicrosAt {
		h.passMicrosAt = at
		h.passMicros = at.Microseconds()
		if h.cfg.NowMicros != nil {
			h.passMicros = h.cfg.NowMicros()
		}
	}
	return h.passMicros
}
