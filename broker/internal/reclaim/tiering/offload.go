package tiering

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/objstore"
	"felix/broker/internal/objstore/bucket"
	"felix/broker/internal/reclaim/worker"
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
	// minReadSlots is the lower limit for read-only tasks, which have slots of their own.
	minReadSlots = 4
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
	// A job that keeps failing after its downloads repeats them at about retryBytesPerSecond, and at least once in
	// maxRetryPause.
	retryBytesPerSecond = 32 << 10
	maxRetryPause       = 15 * time.Minute
	// failureLogsPerMinute limits the log lines of all shards, because an outage makes all of them fail.
	failureLogsPerMinute = 10
)

// retryBackoff gives the pauses after the failures of one shard.
var retryBackoff = pace.Backoff{Min: time.Second, Max: 8 * time.Second}

// recheckBackoff gives the pauses after the checks of a shard whose drops have failed, because each check is a
// download.
var recheckBackoff = pace.Backoff{Min: time.Second, Max: time.Minute}

// A Bucket tells whether the cluster owns its prefix. *bucket.Bucket implements it, and no method blocks.
type Bucket interface {
	Record() bucket.Record
	Writable() (bucket.Timeline, error)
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
	// IsUnrecoverable is cluster.LocalNode.IsUnrecoverable.
	IsUnrecoverable func(lane uint64, r wal.MissingRange) bool
	Elapsed         func() time.Duration // a monotonic clock
	Random          func() uint64        // makes keys unique
	Log             *slog.Logger         // optional
}

// An Offloader uploads the tiered shards that its broker serves. It is safe for concurrent use.
type Offloader struct {
	config    Config
	worker    *worker.Worker[shard.TierWriter]
	writePool *worker.Pool
	readPool  *worker.Pool // of the read-only tasks
	marker    *marker
	nextTick  atomic.Pointer[chan struct{}] // is closed and replaced at every tick

	status                         atomic.Pointer[Status]
	uploadedObjects, uploadedBytes atomic.Uint64
	droppedBytes, failures         atomic.Uint64

	// The goroutine of Run owns the remaining fields.
	shards  map[*shard.Shard]*shardState
	logRate flow.TokenBucket
}

// A shardState holds an Offloader's knowledge of a shard. Times are readings of Config.Elapsed.
type shardState struct {
	writer               shard.TierWriter // of the latest offer
	offeredAt, busyUntil time.Duration
	hasTask, hasReadTask bool
	lastJob              job           // of the tasks that are not read-only
	flushEnd             record.Offset // the records below it are due at once
	isFlushing           bool

	suspects        suspects
	nextReaderAudit time.Duration
	knowledge

	pendingBytes                   int64
	isUnderPressure, isDropDelayed bool
	failures                       [jobCount]failure
}

// An era is a time in which this broker leads a shard without interruption, and in which the timeline stays the same
// and no upload is forgotten.
type era struct {
	period   uint32 // see shard.Shard.ServingPeriod
	timeline bucket.Timeline
	rewrites int
}

// knowledge is the part of a shardState that is valid for one era.
type knowledge struct {
	era        era
	isAudited  bool
	proof      proof
	droppedEnd record.Offset // of the latest drop, which the bounds may not show yet
	pacer      dropPacer
	limits     model.Tiering // to which pacer belongs
	// The next check waits for recheckAt if the proof of the previous check has expired unused.
	recheckPause, recheckAt time.Duration
}

// A failure describes the consecutive failures of a job. It is zero if there are none.
type failure struct {
	err                   error
	since, pause, retryAt time.Duration
}

// New returns an offloader and registers it with the hosts. Run starts its work.
func New(config Config) *Offloader {
	config.Settings = config.Settings.WithDefaults()
	config.Log = cmp.Or(config.Log, slog.New(slog.DiscardHandler))
	slots := int(min(max(config.MemoryBytes/config.Settings.TierObjectBytes, minSlots), maxSlots))
	o := &Offloader{config: config, shards: make(map[*shard.Shard]*shardState)}
	o.worker = worker.New(config.Hosts, o.examineOffers)
	o.writePool = o.worker.NewPool(slots)
	o.readPool = o.worker.NewPool(max(slots, minReadSlots))
	o.marker = newMarker(&o.config)
	o.nextTick.Store(new(make(chan struct{})))
	for _, h := range config.Hosts {
		h.RegisterOffCore(shard.TieringService, shard.Service{State: o, Maintain: func(l *core.Loop) {
			if shards := h.TierWriters(l); len(shards) > 0 {
				o.worker.Offer(h, shards)
			}
		}})
		if cache := h.Config().Tier; cache != nil {
			cache.OnUnreadable(o.reportFailedRead)
		}
	}
	return o
}

// Run offloads shards until ctx ends, and then waits for its goroutines. It must be called once. It uses no timer
// while the broker serves no tiered shard.
func (o *Offloader) Run(ctx context.Context) {
	var marking sync.WaitGroup
	marking.Go(func() { o.marker.run(ctx) })
	o.worker.Run(ctx)
	marking.Wait()
}

func (o *Offloader) examineOffers(writers []shard.TierWriter) {
	for _, w := range writers {
		o.track(w)
	}
	o.examine(writers, true)
	o.publishStatus()
}

// tick runs every tickInterval while any shard is tracked.
func (o *Offloader) tick() {
	close(*o.nextTick.Swap(new(make(chan struct{}))))
	o.forgetShards()
	o.examine(o.busyShards(), false)
	o.publishStatus()
	if len(o.shards) > 0 {
		o.worker.SetTimer(tickInterval, o.tick)
	}
}

// track records the offer of a shard, and returns its state.
func (o *Offloader) track(w shard.TierWriter) *shardState {
	state := o.shards[w.Shard]
	if state == nil {
		state = new(shardState)
		o.shards[w.Shard] = state
		o.worker.SetTimer(tickInterval, o.tick)
	}
	state.writer = w
	state.offeredAt = o.config.Elapsed()
	return state
}

func (o *Offloader) forgetShards() {
	now := o.config.Elapsed()
	for s, state := range o.shards {
		isIdle := !state.hasTask && !state.hasReadTask
		if isIdle && (!isServed(s) || now-state.offeredAt > forgetAfter && !hasLocalCopies(s)) {
			delete(o.shards, s)
		}
	}
}

func hasLocalCopies(s *shard.Shard) bool {
	bounds := s.Log().HistoryBounds()
	return bounds.LiveStart < bounds.End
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
		plans = append(plans, newPlan(w, &o.config))
		if i+1 == len(writers) || writers[i+1].Shard.LaneID() != w.Shard.LaneID() {
			o.examineLane(plans, isOffer)
			plans = plans[:0]
		}
	}
}

// A drop asks a shard to drop the local copies that a proof covers.
type drop struct {
	proof
	writer shard.TierWriter
	state  *shardState
	bytes  int64
}

func (o *Offloader) examineLane(plans []plan, isOffer bool) {
	lane := o.survey(plans, isOffer)
	timeline, err := o.config.Bucket.Writable()
	isOwner := err == nil
	if !isOwner {
		timeline = o.config.Bucket.Record().Timeline
	}
	now := o.config.Elapsed()
	var drops []drop
	for i := range plans {
		p := &plans[i]
		p.IsUrgent = lane.pressure > 0
		state := o.shards[p.Shard]
		state.observe(p, timeline, now)
		if !state.hasTask {
			o.scheduleWrite(state, p, &lane)
		}
		if p.localCopies().isEmpty() || p.directoryErr != nil {
			state.failures[jobVerify], state.failures[jobAudit] = failure{}, failure{}
			continue
		}
		if isOwner && !state.isAudited && !state.hasReadTask {
			state.isAudited = o.schedule(state, &task{job: jobAudit, writer: p.TierWriter})
		}
		if !p.settings.IsEnabled {
			state.failures[jobVerify] = failure{}
			continue
		}
		if s := state.proof; s.isEmpty() {
			o.scheduleCheck(state, p, &lane, isOffer)
		} else if isOwner {
			drops = append(drops, drop{s, p.TierWriter, state, p.bytesBetween(s.from, s.to)})
		}
	}
	for chunk := range slices.Chunk(drops, dropsPerTask) {
		_ = plans[0].Shard.Host().RunOffCore(func(l *core.Loop) { o.applyDrops(l, chunk) }) // fails only at shutdown
	}
	for _, d := range drops { // a large drop does not wait for an offer between its checks
		if rest := d.rest; !rest.isEmpty() && d.state.droppedEnd == rest.from && !d.state.hasReadTask {
			o.schedule(d.state, &task{job: jobVerify, writer: d.writer, check: rest})
		}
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
	lane.corruptions = plans[0].Shard.Lane().IrreparableFindingsOffCore()
	for _, read := range plans[0].log.Scheduler.Corruptions() {
		missing := wal.MissingRange{Shard: read.Shard, From: read.From, To: read.To}
		lane.corruptions = append(lane.corruptions, wal.ScrubFinding{MissingRange: missing})
	}
	return lane
}

// observe updates the state from a new plan.
func (state *shardState) observe(p *plan, timeline bucket.Timeline, now time.Duration) {
	state.pendingBytes = p.pendingBytes
	state.isDropDelayed = false
	state.isUnderPressure = p.IsUrgent
	current := era{p.Shard.ServingPeriod.Load(), timeline, state.era.rewrites}
	if state.era != current {
		state.knowledge = knowledge{era: current}
	}
	if state.limits != p.settings {
		state.limits = p.settings
		state.pacer = dropPacer{}
	}
	copies := p.localCopies()
	state.suspects.restrictTo(copies)
	state.isAudited = state.isAudited || copies.isEmpty()
	state.proof.to = min(state.proof.to, state.suspects.keepFrom())
	if !state.proof.isEmpty() && now >= state.proof.expiresAt {
		state.proof = proof{}
		state.recheckAt = now + state.recheckPause
		state.recheckPause = recheckBackoff.Next(state.recheckPause)
	}
}

// scheduleWrite queues the most important job that changes the shard. Jobs that are due together alternate, so that
// none starves another.
func (o *Offloader) scheduleWrite(state *shardState, p *plan, lane *laneSurvey) {
	due := state.dueWrites(p, lane)
	for _, j := range []job{jobUpload, jobRepair, jobRewrite, jobPrune} {
		if !slices.Contains(due, j) {
			state.failures[j] = failure{}
		}
	}
	next := slices.Index(due, state.lastJob) + 1
	for _, j := range slices.Concat(due[next:], due[:next]) {
		t := &task{job: j, writer: p.TierWriter}
		if j == jobRepair {
			t.suspect = state.suspects[0]
		}
		if o.schedule(state, t) {
			return
		}
	}
}

// dueWrites returns the jobs that the shard needs and that change it, the most important first.
func (state *shardState) dueWrites(p *plan, lane *laneSurvey) (due []job) {
	if p.directoryErr != nil || p.directory.End() > p.bounds.End {
		return []job{jobRewrite}
	}
	if len(state.suspects) > 0 {
		due = append(due, jobRepair)
	}
	if p.directory.NeedsPrune(p.bounds.Start) {
		due = append(due, jobPrune)
	}
	if p.isUploadDue(lane.earlyBytes) || p.from < min(p.to, state.flushEnd) {
		due = append(due, jobUpload)
	}
	if p.directory.End() > 0 && p.hasCorruptDirectory(lane) {
		due = append(due, jobRewrite)
	}
	return due
}

// scheduleCheck queues the check that must precede a drop, if any local copy is due.
func (o *Offloader) scheduleCheck(state *shardState, p *plan, lane *laneSurvey, isOffer bool) {
	c := p.dueDrop(lane, max(p.bounds.LiveStart, state.droppedEnd), state.suspects.keepFrom())
	if isOffer {
		state.pacer.observeOffer(c.limit)
	}
	c.maySplit = c.maySplit || state.isFlushing
	switch {
	case c.isEmpty() || !state.pacer.allow(&c):
		if isOffer {
			state.failures[jobVerify] = failure{}
		}
	case !state.hasReadTask && (state.isFlushing || o.config.Elapsed() >= state.recheckAt):
		o.schedule(state, &task{job: jobVerify, writer: p.TierWriter, check: c})
	}
}

// applyDrops runs on the loop of the shards, while Run waits. The next examination repeats a drop that fails.
func (o *Offloader) applyDrops(l *core.Loop, drops []drop) {
	for _, d := range drops {
		before := d.writer.Shard.Durable().LiveStart()
		if before < d.from { // the proof does not cover the oldest local copies
			d.state.proof = proof{}
			d.state.droppedEnd = before
			continue
		}
		after, err := d.writer.DropLocal(l, d.to)
		d.state.isDropDelayed = err != nil
		if err == nil {
			d.state.proof = proof{}
			d.state.droppedEnd = after
			d.state.recheckPause = 0
		}
		if after > before {
			share := float64(after-before) / float64(d.to-d.from)
			o.droppedBytes.Add(uint64(share * float64(d.bytes)))
		}
	}
}

// schedule queues a task and returns true, unless its job pauses after a failure.
func (o *Offloader) schedule(state *shardState, t *task) bool {
	if f := &state.failures[t.job]; f.err != nil && o.config.Elapsed() < f.retryAt {
		return false
	}
	pool := o.writePool
	if t.job.isReadOnly() {
		pool = o.readPool
		state.hasReadTask = true
	} else {
		state.hasTask = true
	}
	t.era = state.era
	t.writer.IsUrgent = t.writer.IsUrgent || t.job == jobAudit || t.job == jobRepair
	pool.Enqueue(t.writer.Shard.Tenant().Name, func(ctx context.Context, release func()) {
		t.releaseSlot = release
		o.runTask(ctx, t)
	})
	return true
}

func (o *Offloader) runTask(ctx context.Context, t *task) {
	t.err = o.perform(ctx, t)
	_ = o.worker.Call(ctx, func() { o.finish(t) }) // fails only at shutdown
	if errors.As(t.err, new(storeError)) {
		pace.Sleep(ctx, storeFailurePause)
	}
}

// finish records the result of a task. After a success, the shard continues without waiting for an offer.
func (o *Offloader) finish(t *task) {
	s := t.writer.Shard
	state := o.shards[s]
	state.learn(t)
	// A repair cannot replace the records that have left the disks.
	if node := t.reading.corrupt; t.reading.cause != nil && node.From < s.Log().HistoryBounds().LiveStart {
		o.marker.add(node.Key())
	}
	if t.err != nil {
		if isServed(s) && !isInterruption(t.err) {
			o.recordFailure(&state.failures[t.job], t)
		}
		return
	}
	state.failures[t.job] = failure{}
	if t.isFullObject {
		state.busyUntil = o.config.Elapsed() + busyTime
	}
	if !s.Log().WAL().DiskFullOffCore() { // otherwise the shards must share the commit group of their drops
		o.examine([]shard.TierWriter{state.writer}, false)
	}
}

// learn records the end of a task, and its findings.
func (state *shardState) learn(t *task) {
	if t.job.isReadOnly() {
		state.hasReadTask = false
	} else {
		state.hasTask = false
		state.lastJob = t.job
	}
	switch {
	case t.job == jobRepair:
		state.suspects.learn(t)
	case t.hasStartedOver:
		next := state.era
		next.rewrites++
		state.knowledge = knowledge{era: next}
	case t.job == jobAudit:
		state.isAudited = state.isAudited && t.err == nil
		for _, e := range t.missing {
			state.suspects.add(suspect{span: span{e.From, e.To}})
		}
	case t.job == jobVerify && t.err == nil && t.era == state.era:
		state.proof = proof{span: t.reading.intact, expiresAt: t.confirmedAt + proofLifetime}
		if t.reading.cause == nil && t.reading.next.isEmpty() {
			state.proof.rest = t.check
			state.proof.rest.from = t.reading.intact.to
		}
		state.pacer.learn(t.reading)
		if t.reading.cause != nil {
			state.suspects.add(t.reading.suspect())
			state.isAudited = false // whatever has destroyed this object may have destroyed others
		}
	}
}

// isInterruption reports whether a task has ended for an ordinary reason, after which the next offer repeats it.
func isInterruption(err error) bool {
	return errors.As(err, new(*wal.TrimmedError)) || errors.Is(err, shard.ErrHistoryTrimmed) ||
		errors.Is(err, shard.ErrHistoryPaused) || errors.Is(err, model.ErrNotLeader) ||
		errors.Is(err, errNothingPending) || errors.Is(err, context.Canceled)
}

func (o *Offloader) recordFailure(f *failure, t *task) {
	now := o.config.Elapsed()
	if f.err == nil {
		f.since = now
	}
	f.err = t.err
	if t.job == jobVerify {
		f.err = fmt.Errorf("local copies stay on the disks until their objects can be verified: %w", t.err)
	}
	// Package bucket logs the lack of ownership. Such an attempt costs nothing, so it needs no pause.
	if errors.Is(t.err, bucket.ErrNotOwner) {
		return
	}
	const cost = time.Minute / failureLogsPerMinute
	if f.pause == 0 && o.logRate.Take(now, cost, time.Minute-cost, time.Minute) == 0 {
		s := t.writer.Shard
		stream := &s.Stream().Config
		o.config.Log.Warn("tiering: a task failed and will be retried; `felix doctor` reports it if it persists",
			"tenant", stream.Tenant, "namespace", stream.Namespace, "stream", stream.Name, "shard", s.Index(),
			"error", f.err)
	}
	o.failures.Add(1)
	backoff := retryBackoff
	backoff.Max = min(max(backoff.Max, time.Duration(t.reading.bytes/retryBytesPerSecond)*time.Second), maxRetryPause)
	f.pause = backoff.Next(f.pause)
	f.retryAt = now + f.pause
}

// oldestFailure returns the failure that has lasted the longest, or the zero value.
func (state *shardState) oldestFailure() (oldest failure) {
	for _, f := range state.failures {
		if f.err != nil && (oldest.err == nil || f.since < oldest.since) {
			oldest = f
		}
	}
	return oldest
}
