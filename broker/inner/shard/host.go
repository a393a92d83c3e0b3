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
	"felix/wal"
)

// agingInterval is how often shards with a bound on age look for records beyond it.
const agingInterval = time.Second

// HostConfig is what a Host is given. It is copied by NewHost.
type HostConfig struct {
	// Slabs is shared by all hosts. Required.
	Slabs *fanout.Slabs
	// Limits bounds rings and topics.
	Limits fanout.Limits
	// NowMicros returns the wall clock in microseconds since 1970, for append times. It is called on the loop, about
	// once per pass that appends. Nil means the loop's own clock.
	NowMicros func() int64
	// MaxHeld bounds the appends that wait at one shard while subscribers hold it back; beyond it they end Overloaded.
	// Zero means 32,768: all slots of 64 cores.
	MaxHeld int
	// ShardProducers and Producers bound the idempotent producers remembered by a shard and by a lane or core, about 1.3
	// KiB each once they have sent 64 batches. Beyond either the one whose newest batch is oldest is forgotten. Zero means
	// 4,096 and 65,536.
	ShardProducers, Producers int
	// LogRetention bounds durable streams where their own retention has a zero. Zero bounds nothing.
	LogRetention Retention
	// Groups bounds the consumer groups of durable streams.
	Groups GroupLimits
}

// hostBounds is HostConfig.LogRetention and HostConfig.Groups as they are in force.
type hostBounds struct {
	retention Retention
	groups    GroupLimits
}

// A Host is the shards of one core. It is an agent of the core's loop.
type Host struct {
	loop   *core.Loop
	cfg    HostConfig
	bounds atomic.Pointer[hostBounds]
	local  *fanout.Local

	copied       atomic.Int64 // values that watches begin with and have not taken yet, in bytes
	watched      []*watches   // have events to deliver at the end of the pass
	dirty, spare []*Shard     // shards with something to do at the end of the pass, and the memory of the last such list
	producers    producerList
	scratch      []*fanout.Frame
	keyedRecords []byte // buffer of storedRecords

	// now is the append time of records of the pass that began at stamped.
	now            int64
	stamped        time.Duration
	worked         time.Duration // beginning of the last pass in which Work ran
	aging          []*Shard      // shards with a bound on age and something in their ring, or with any bound and a log
	timer          core.Timer
	sweepAgingFunc func(*core.Loop)

	timed        []*Shard // shards that hold appends with a deadline
	deadline     core.Timer
	expireHeldFn func(*core.Loop)

	ledgers, spareLedgers []*ledger // with something to do at the end of the pass, and the memory of the last such list
	newFolds              func(*ledger)
	groups                GroupCounters
	groupCount            atomic.Int64 // groups of all shards; see GroupLimits.CoreGroups
	newest                int64        // written time of the newest group of the lanes, microseconds since 1970
	steady                int64        // see steadyMicros

	caches     CacheCounters
	values     *cache.Values // of the host's caches; nil before the first
	valueBytes int64         // as charged to the memory budget
	keys       []byte        // scratch: keys that have expired

	lanes             []*Lane // of durable shards
	readers           readers
	watchReads        chan struct{} // semaphore of maxWatchReads
	relayedPolls      chan struct{} // semaphore of maxRelayedPolls
	readerTimer       core.Timer
	expireReadersFunc func(*core.Loop)
	retry             core.Timer
	sweeping          bool   // the lanes are being asked for retention
	restored          bool   // aging was filled before the loop ran
	snapshot          []byte // where those of folds are encoded
	change            []byte // and changes of a commit

	// In a cluster; see peers.go.
	peers     Peers                 // nil outside
	cluster   atomic.Pointer[Peers] // the same, for other goroutines
	byID      *xsync.MapOf[uint64, *Lane]
	doubted   bool // see SteerOffCore
	unflushed bool
	answers   []answerFrame
	head      []byte   // scratch: of a frame
	parts     [][]byte // likewise
	mu        sync.Mutex
	errands   []func(*core.Loop) // see later; guarded by mu
	asked     atomic.Bool        // there are some
}

// NewHost makes the host of one core. The caller adds it to the loop's agents before the group starts, behind those
// that send answers: an ack then leaves before the record is offered to many subscribers. It panics when cfg is not
// valid.
func NewHost(l *core.Loop, cfg HostConfig) *Host {
	if cfg.Slabs == nil {
		panic("BUG: replicate: HostConfig.Slabs is nil")
	}
	cfg.MaxHeld = cmp.Or(cfg.MaxHeld, 32768)
	cfg.ShardProducers = cmp.Or(cfg.ShardProducers, 4096)
	cfg.Producers = cmp.Or(cfg.Producers, 65536)
	h := &Host{loop: l, cfg: cfg, local: fanout.NewLocal(l, cfg.Slabs, cfg.Limits), stamped: -1, worked: -1}
	h.SetBoundsOffCore(cfg.LogRetention, cfg.Groups)
	h.watchReads = make(chan struct{}, maxWatchReads)
	h.relayedPolls = make(chan struct{}, maxRelayedPolls)
	h.sweepAgingFunc = h.sweepAging
	h.expireReadersFunc = h.expireReaders
	h.expireHeldFn = h.expireHeld
	h.newFolds, h.byID = newFolds, xsync.NewMapOf[uint64, *Lane]()
	return h
}

// SetBoundsOffCore replaces HostConfig.LogRetention and HostConfig.Groups, whose MaxAttempts must stay. Quiet shards
// that had no retention need Stream.RetainSoon.
func (h *Host) SetBoundsOffCore(retention Retention, groups GroupLimits) {
	h.bounds.Store(&hostBounds{retention, groups.WithDefaults()})
}

// Core returns the core the host belongs to.
func (h *Host) Core() core.ID { return h.loop.ID() }

// Counters may be called and read from any goroutine.
func (h *Host) Counters() *fanout.Counters { return &h.local.Counters }

// Caches may be called and read from any goroutine.
func (h *Host) Caches() *CacheCounters { return &h.caches }

// Poll seals the frames of the pass and offers them, goes on with appends that were held back, gives memory back when
// the budget is exceeded, and hands what was appended to the lanes. The loop calls it.
func (h *Host) Poll(l *core.Loop) (did int) {
	h.worked = l.Now()
	work := h.dirty
	h.dirty, h.spare = h.spare[:0], work
	for i, s := range work {
		work[i] = nil
		s.work(l)
	}
	ledgers := h.ledgers
	h.ledgers, h.spareLedgers = h.spareLedgers[:0], ledgers
	for i, g := range ledgers {
		ledgers[i] = nil
		g.work(l)
	}
	for i, ws := range h.watched {
		h.watched[i] = nil
		ws.deliver()
	}
	h.watched = h.watched[:0]
	if h.local.OverBudget() {
		h.local.Trim()
	}
	return len(work) + h.commit(l)
}

// again makes another pass if Work has run in this one.
func (h *Host) again(l *core.Loop) {
	if h.worked == l.Now() {
		l.WakeOffCore()
	}
}

// add puts s on the list for Work.
func (h *Host) add(l *core.Loop, s *Shard) {
	if len(h.dirty) == 0 && h.worked == l.Now() {
		// Work may have run in this pass already, and the loop park before the next one.
		l.WakeOffCore()
	}
	h.dirty = append(h.dirty, s)
	h.age(l, s)
}

// micros returns the append time for this pass.
func (h *Host) micros(l *core.Loop) int64 {
	if at := l.Now(); at != h.stamped {
		h.stamped = at
		h.now = at.Microseconds()
		if h.cfg.NowMicros != nil {
			h.now = h.cfg.NowMicros()
		}
	}
	return h.now
}

// ages reports whether retention has to check s every agingInterval: its stream bounds the age of records and it holds
// some, or it has a log with any bound.
func (s *Shard) ages() bool {
	if s.log != nil { // of a cache, which only compaction makes shorter, start and appended stay 0
		return !s.gone && s.Here() && s.log.start < s.appended &&
			(s.logRetention() != (wal.Retention{}) || s.settledGroups() != "")
	}
	return s.stream.settings.Load().Retention.MaxAge > 0 && s.ring.Memory() > 0
}

// settledGroups names the groups that free what they have finished.
func (s *Shard) settledGroups() string { return s.stream.settings.Load().Retention.Settled }

// logRetention returns what bounds a durable shard.
func (s *Shard) logRetention() wal.Retention {
	r, defaults := s.stream.settings.Load().Retention, &s.host.bounds.Load().retention
	return wal.Retention{
		MaxAge: cmp.Or(r.MaxAge, defaults.MaxAge), MaxBytes: cmp.Or(r.MaxSizeBytes, defaults.MaxSizeBytes),
	}
}

// age has retention check s every agingInterval, while ages says so.
func (h *Host) age(l *core.Loop, s *Shard) {
	if s.aging || !s.ages() {
		return
	}
	s.aging = true
	h.aging = append(h.aging, s)
	if !h.timer.Armed() {
		l.Arm(&h.timer, agingInterval, h.sweepAgingFunc)
	}
}

func (h *Host) sweepAging(l *core.Loop) {
	now, kept := h.micros(l), h.aging[:0]
	var logs []retainee
	for _, s := range h.aging {
		if s.log == nil {
			s.ring.Trim(now)
		}
		if !s.ages() {
			s.aging = false
			continue
		}
		kept = append(kept, s)
		if s.log != nil && !h.sweeping {
			logs = append(logs, retainee{shard: s, retention: s.logRetention()})
			if h.doubted {
				logs[len(logs)-1].retention.MaxAge = 0
			}
		}
	}
	if len(logs) > 0 {
		h.sweepLogs(logs, now)
	}
	clear(h.aging[len(kept):])
	h.aging = kept
	if len(kept) > 0 {
		l.Arm(&h.timer, agingInterval, h.sweepAgingFunc)
	}
}
