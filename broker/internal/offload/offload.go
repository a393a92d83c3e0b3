package offload

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"felix/broker/internal/bucket"
	"felix/broker/internal/fair"
	"felix/broker/internal/model"
	"felix/broker/internal/objstore"
	"felix/broker/internal/shard"
	"felix/core"
	"felix/core/pace"
	"felix/netio/flow"
	"felix/wal"
	"felix/wal/record"
)

const (
	// The number of tasks that run at a time follows Config.MemoryBytes within these limits.
	minSlots, maxSlots = 2, 8
	// A shard counts as busy for busyTime after an upload that was due by size. It is then also examined every
	// tickInterval, because it can fill much of a small disk between two offers.
	busyTime     = 2 * time.Second
	tickInterval = 250 * time.Millisecond
	// forgetAfter is the time without an offer after which the state of a shard is freed.
	forgetAfter = 5 * time.Second
	// storeFailurePause is how long a slot stays unused after a failed upload. Otherwise every shard would read its
	// pending records again and again during an outage.
	storeFailurePause = time.Second
	// dropsPerTask limits the work of one task on an event loop.
	dropsPerTask = 128
	// failureLogsPerMinute limits the log lines of all shards, because an outage makes all of them fail.
	failureLogsPerMinute = 10
)

// retryBackoff gives the pauses after the failures of one shard.
var retryBackoff = pace.Backoff{Min: time.Second, Max: 8 * time.Second}

// A Bucket tells whether the cluster owns its prefix. *bucket.Bucket implements it, and no method blocks.
type Bucket interface {
	Record() bucket.Record
	Writable() (bucket.Timeline, error)
	MayDropLocal() error
}

// Config configures an Offloader. Any goroutine may call its functions.
type Config struct {
	Hosts    []*shard.Host
	Bucket   Bucket
	Store    objstore.Store
	Settings bucket.Settings
	// MemoryBytes limits the objects that are being uploaded, but two objects are always allowed.
	MemoryBytes int64
	// Pressure returns the highest Disk.Pressure among the replicas of a lane. It may be nil.
	Pressure func(lane uint64) int
	Elapsed  func() time.Duration // a monotonic clock
	Random   func() uint64        // makes keys unique
	Log      *slog.Logger         // optional
}

// An Offloader uploads the tiered shards that its broker serves. It is safe for concurrent use.
type Offloader struct {
	config   Config
	turns    *fair.Semaphore
	wake     chan struct{}
	granted  chan *task // has space for the tasks of all slots
	finished chan *task
	flushes  chan flushStep
	nextTick atomic.Pointer[chan struct{}] // is closed and replaced at every tick

	status                         atomic.Pointer[Status]
	uploadedObjects, uploadedBytes atomic.Uint64
	droppedBytes, failures         atomic.Uint64

	mu     sync.Mutex
	offers map[*shard.Host][]shard.TierWriter

	// The goroutine of Run owns the remaining fields.
	shards        map[*shard.Shard]*shardState
	logRate       flow.TokenBucket
	storeWorkedAt time.Duration // when a task last uploaded or found an object
}

// A shardState holds an Offloader's knowledge of a shard. Times are readings of Config.Elapsed.
type shardState struct {
	writer               shard.TierWriter // of the latest offer
	offeredAt, busyUntil time.Duration
	hasTask              bool
	lastJob              job
	flushEnd             record.Offset // the records below it are due at once
	// verifiedIn is the timeline in which the objects of all local copies were uploaded or found, at any time.
	verifiedIn    bucket.Timeline
	proof         proof
	hasLostObject bool
	check         check         // the next check; its span is empty unless a drop waits for it
	idleAt        time.Duration // when the shard last had neither a task nor a failure

	pendingBytes, droppableBytes   int64
	isUnderPressure, isDropDelayed bool

	// These fields describe a series of failures. Only the job that has failed waits for retryAt.
	err                          error
	failedJob                    job
	failingSince, pause, retryAt time.Duration
}

// New returns an offloader and registers it with the hosts. Run starts its work.
func New(config Config) *Offloader {
	config.Settings = config.Settings.WithDefaults()
	config.Log = cmp.Or(config.Log, slog.New(slog.DiscardHandler))
	slots := int(min(max(config.MemoryBytes/config.Settings.TierObjectBytes, minSlots), maxSlots))
	o := &Offloader{
		config: config, turns: fair.NewSemaphore(fair.Limits{Slots: slots}),
		wake: make(chan struct{}, 1), granted: make(chan *task, slots), finished: make(chan *task),
		flushes: make(chan flushStep),
		offers:  make(map[*shard.Host][]shard.TierWriter), shards: make(map[*shard.Shard]*shardState),
	}
	o.nextTick.Store(new(make(chan struct{})))
	for _, h := range config.Hosts {
		h.Offloader.Store(new(shard.Offloader(o)))
	}
	return o
}

// Offer implements shard.Offloader.
func (o *Offloader) Offer(h *shard.Host, shards []shard.TierWriter) {
	o.mu.Lock()
	o.offers[h] = shards
	o.mu.Unlock()
	select {
	case o.wake <- struct{}{}:
	default:
	}
}

// Run offloads shards until ctx ends, and then waits for its goroutines. It must be called once. It uses no timer
// while the broker serves no tiered shard.
func (o *Offloader) Run(ctx context.Context) {
	var tasks sync.WaitGroup
	defer tasks.Wait()
	var tick <-chan time.Time
	for ctx.Err() == nil {
		if tick == nil && len(o.shards) > 0 {
			tick = time.After(tickInterval)
		}
		select {
		case <-ctx.Done():
		case <-o.wake:
			o.examine(o.takeOffers(), true)
			o.publishStatus()
		case <-tick:
			tick = nil
			close(*o.nextTick.Swap(new(make(chan struct{}))))
			o.forgetShards()
			o.examine(o.busyShards(), false)
			o.publishStatus()
		case t := <-o.granted:
			tasks.Go(func() { o.runTask(ctx, t) })
		case t := <-o.finished:
			o.finish(t)
		case step := <-o.flushes:
			step.result <- o.flush(step)
		}
	}
}

// takeOffers returns the shards that have been offered since the previous call.
func (o *Offloader) takeOffers() (writers []shard.TierWriter) {
	o.mu.Lock()
	offers := o.offers
	o.offers = make(map[*shard.Host][]shard.TierWriter)
	o.mu.Unlock()
	for _, h := range o.config.Hosts {
		writers = append(writers, offers[h]...)
	}
	for _, w := range writers {
		o.track(w)
	}
	return writers
}

// track records the offer of a shard, and returns its state.
func (o *Offloader) track(w shard.TierWriter) *shardState {
	state := o.shards[w.Shard]
	if state == nil {
		state = new(shardState)
		o.shards[w.Shard] = state
	}
	state.writer = w
	state.offeredAt = o.config.Elapsed()
	return state
}

func (o *Offloader) forgetShards() {
	now := o.config.Elapsed()
	for s, state := range o.shards {
		if !state.hasTask && (!isServed(s) || now-state.offeredAt > forgetAfter) {
			delete(o.shards, s)
		}
	}
}

func isServed(s *shard.Shard) bool { return s.ServedLocally() && !s.Stream().Deleted() }

func (o *Offloader) busyShards() (writers []shard.TierWriter) {
	now := o.config.Elapsed()
	for _, state := range o.shards {
		if now < state.busyUntil {
			writers = append(writers, state.writer)
		}
	}
	return writers
}

// examine schedules the tasks and drops the local copies that are due, lane by lane. It sorts writers. isOffer is false
// for the examinations of busy shards between two offers.
func (o *Offloader) examine(writers []shard.TierWriter, isOffer bool) {
	slices.SortFunc(writers, func(a, b shard.TierWriter) int {
		return cmp.Or(cmp.Compare(a.Shard.LaneID(), b.Shard.LaneID()), cmp.Compare(a.Shard.ID(), b.Shard.ID()))
	})
	var plans []plan
	for i, w := range writers {
		plans = append(plans, newPlan(w, o.config.Settings))
		if i+1 == len(writers) || writers[i+1].Shard.LaneID() != w.Shard.LaneID() {
			o.examineLane(plans, isOffer)
			plans = plans[:0]
		}
	}
}

// A drop asks a shard to drop its local copies below end.
type drop struct {
	*plan
	state *shardState
	end   record.Offset
	bytes int64
}

func (o *Offloader) examineLane(plans []plan, isOffer bool) {
	lane := o.survey(plans, isOffer)
	// In this order, the permission of a new timeline is never taken for that of the previous timeline.
	mayDrop := o.config.Bucket.MayDropLocal() == nil
	timeline := o.config.Bucket.Record().Timeline
	now := o.config.Elapsed()
	var drops []drop
	for i := range plans {
		p := &plans[i]
		p.IsUrgent = lane.pressure > 0
		state := o.shards[p.Shard]
		state.observe(p, timeline, now)
		canDrop := mayDrop && p.hasLocalCopies() && p.directoryErr == nil && state.verifiedIn == timeline
		var end record.Offset
		if canDrop {
			end = p.dropEnd(&lane)
		}
		proven := state.proof.provenEnd(p.bounds.LiveStart, timeline, now)
		state.check = check{span: span{proven, end}, isFull: state.verifiedIn != timeline, mayRepair: state.hasLostObject}
		if !state.hasTask {
			o.schedule(state, state.dueJob(p, &lane, timeline), p.TierWriter, timeline)
		}
		if !canDrop {
			continue
		}
		state.droppableBytes = max(p.log.WAL().ContentsOffCore(p.log.ID).Bytes-p.pendingBytes, 0)
		if isOutage := now-max(state.idleAt, o.storeWorkedAt) > outageAfter; !isOutage || !p.IsUrgent {
			end = min(end, proven)
		}
		if end > p.bounds.LiveStart {
			drops = append(drops, drop{p, state, end, p.bytesBetween(p.bounds.LiveStart, end)})
		}
	}
	for chunk := range slices.Chunk(drops, dropsPerTask) {
		_ = plans[0].Shard.Host().RunOffCore(func(l *core.Loop) { o.applyDrops(l, chunk) }) // fails only at shutdown
	}
}

// survey examines the lane that the plans belong to.
func (o *Offloader) survey(plans []plan, isOffer bool) laneSurvey {
	lane, log := laneSurvey{earlyBytes: math.MaxInt64}, plans[0].log.WAL()
	if o.config.Pressure != nil {
		lane.pressure = min(max(o.config.Pressure(plans[0].Shard.LaneID()), 0), 100)
	}
	// Under low pressure, a busy shard must not lose more of its local copies than the others.
	if isOffer || lane.pressure >= highPressure {
		lane.dropPercent = lane.pressure
	}
	if !isOffer {
		return lane
	}
	if lane.pressure >= highPressure {
		lane.earlyBytes = earlyUploadBytes(plans, log.StatsOffCore().LiveBytes, o.config.Settings.TierObjectBytes)
	}
	if log.IsStandaloneOffCore() {
		lane.corruptions = log.ScrubFindingsOffCore()
	}
	for _, read := range plans[0].log.Scheduler.Corruptions() {
		missing := wal.MissingRange{Shard: read.Shard, From: read.From, To: read.To}
		lane.corruptions = append(lane.corruptions, wal.ScrubFinding{MissingRange: missing})
	}
	return lane
}

// observe updates the state from a new plan.
func (state *shardState) observe(p *plan, timeline bucket.Timeline, now time.Duration) {
	state.pendingBytes = p.pendingBytes
	state.droppableBytes = 0
	state.isDropDelayed = false
	state.isUnderPressure = p.IsUrgent
	if !state.hasTask && state.err == nil {
		state.idleAt = now
	}
	if p.bounds.LiveStart >= p.bounds.End {
		state.hasLostObject = false
	}
	if state.verifiedIn != timeline && !state.hasLostObject && p.directoryErr == nil && p.hasOnlyOwnCopies(timeline) {
		state.verifiedIn = timeline
	}
}

// dueJob returns the most important job that the shard needs.
func (state *shardState) dueJob(p *plan, lane *laneSurvey, timeline bucket.Timeline) job {
	switch {
	case p.directoryErr != nil, p.directory.End() > p.bounds.End:
		return jobRewrite
	case p.hasLocalCopies() && state.verifiedIn != timeline, state.check.from < state.check.to:
		return jobVerify
	case p.directory.NeedsPrune(p.bounds.Start) && state.lastJob != jobPrune && state.err == nil:
		// Prunes and uploads alternate, so that neither starves the other.
		return jobPrune
	case p.isUploadDue(lane.earlyBytes), p.from < min(p.to, state.flushEnd):
		return jobUpload
	case p.directory.End() > 0 && p.hasCorruptDirectory(lane):
		return jobRewrite
	case p.directory.NeedsPrune(p.bounds.Start):
		return jobPrune
	}
	return jobNone
}

// applyDrops runs on the loop of the shards, while Run waits. The next examination repeats a drop that fails.
func (o *Offloader) applyDrops(l *core.Loop, drops []drop) {
	for _, d := range drops {
		before := d.Shard.LiveStart()
		after, err := d.DropLocal(l, d.end)
		d.state.isDropDelayed = err != nil
		if after > before {
			share := float64(after-before) / float64(d.end-d.bounds.LiveStart)
			o.droppedBytes.Add(uint64(share * float64(d.bytes)))
		}
	}
}

// schedule queues a job, unless it pauses after a failure.
func (o *Offloader) schedule(state *shardState, j job, w shard.TierWriter, timeline bucket.Timeline) {
	if j == jobNone {
		state.err = nil
		return
	}
	if state.err != nil && j == state.failedJob && o.config.Elapsed() < state.retryAt {
		return
	}
	state.hasTask = true
	t := &task{job: j, writer: w, timeline: timeline, check: state.check}
	t.turn.OnGranted = func() { o.granted <- t }
	o.turns.Enqueue(fair.Owner{Name: w.Shard.Tenant().Name}, &t.turn)
}

func (o *Offloader) runTask(ctx context.Context, t *task) {
	t.endTurn = sync.OnceFunc(t.turn.Release)
	defer t.endTurn()
	t.err = o.perform(ctx, t)
	select {
	case o.finished <- t:
	case <-ctx.Done():
	}
	if errors.As(t.err, new(storeError)) {
		pace.Sleep(ctx, storeFailurePause)
	}
}

// finish records the result of a task. After a success, the shard continues without waiting for an offer.
func (o *Offloader) finish(t *task) {
	s := t.writer.Shard
	state := o.shards[s]
	state.hasTask = false
	state.lastJob = t.job
	if t.err != nil {
		if isServed(s) && !isInterruption(t.err) {
			o.recordFailure(state, t)
		}
		return
	}
	state.err = nil
	state.learn(t, o.config.Elapsed())
	if t.found != (span{}) {
		o.storeWorkedAt = o.config.Elapsed()
	}
	if t.isFullObject {
		state.busyUntil = o.config.Elapsed() + busyTime
	}
	if !s.Log().WAL().DiskFullOffCore() { // otherwise the shards must share the commit group of their drops
		o.examine([]shard.TierWriter{state.writer}, false)
	}
}

// isInterruption reports whether a task has ended for an ordinary reason, after which the next offer repeats it.
func isInterruption(err error) bool {
	return errors.As(err, new(*wal.TrimmedError)) || errors.Is(err, shard.ErrHistoryTrimmed) ||
		errors.Is(err, shard.ErrHistoryPaused) || errors.Is(err, model.ErrNotLeader) ||
		errors.Is(err, errNothingPending) || errors.Is(err, context.Canceled)
}

func (o *Offloader) recordFailure(state *shardState, t *task) {
	now := o.config.Elapsed()
	if state.err == nil {
		state.failingSince = now
		state.pause = 0
	}
	state.err = t.err
	state.failedJob = t.job
	// Package bucket logs the lack of ownership. Such an attempt costs nothing, so it needs no pause.
	if errors.Is(t.err, bucket.ErrNotOwner) {
		return
	}
	const cost = time.Minute / failureLogsPerMinute
	if state.pause == 0 && o.logRate.Take(now, cost, time.Minute-cost, time.Minute) == 0 {
		s := t.writer.Shard
		stream := &s.Stream().Config
		o.config.Log.Warn("offload: tiering failed and will be retried; `felix doctor` reports it if it persists",
			"tenant", stream.Tenant, "namespace", stream.Namespace, "stream", stream.Name, "shard", s.Index(),
			"error", t.err)
	}
	o.failures.Add(1)
	state.pause = retryBackoff.Next(state.pause)
	state.retryAt = now + state.pause
}
