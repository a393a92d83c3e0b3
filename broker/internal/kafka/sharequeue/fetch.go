package sharequeue

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync/atomic"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/base/quota"
	"felix/broker/internal/queue"
	"felix/broker/internal/service"
	"felix/broker/internal/shard"
	"felix/core"
	"felix/core/pace"
	"felix/wal/record"
)

const (
	// MaxResponseBytes limits the records of a fetch, apart from its first record.
	MaxResponseBytes = 2 << 20
	// recordOverheadBytes is the approximate size of a record in a response without its contents.
	recordOverheadBytes = 64
	// responseCopies is the number of copies of a record while its response is built: the page that was read, the
	// record batch, and the frame.
	responseCopies = 3
	// maxClaimTime limits how long a fetch visits further ready partitions after its first records or its deadline.
	maxClaimTime = 50 * time.Millisecond
	// minWaitWhileHolding is the shortest long poll of a session that holds records; see Session.limitWait.
	minWaitWhileHolding = 5 * time.Millisecond
	// retryWait limits the long poll of a fetch with a partition that cannot wait, for example because of an error.
	retryWait = 100 * time.Millisecond
)

// ErrNoGroup is the error of a Delivery whose shard lacks the group. A fetch never creates a group, because it knows
// neither the position nor the settings; see service.GroupAdmin.Create.
var ErrNoGroup = errors.New("the partition has no such group")

// Limits holds the limits of one fetch. MaxRecords and MaxBytes must be positive.
type Limits struct {
	MaxRecords, MaxBytes int
	MaxWait              time.Duration
}

// A Delivery is the result of a fetch for one partition. It has either records or an error.
type Delivery struct {
	Key
	Shard   *shard.Shard   // may be nil after an error of the Resolver
	Records []queue.Record // sorted by offset; valid until Batch.Release
	Err     error          // from the Resolver, ErrNoGroup or a *service.Error

	partition *partition
	claim     *claim // nil if nothing was claimed
}

// A Batch is the result of a fetch. Its caller must call Hold or Return, and then Release.
type Batch struct {
	Deliveries []Delivery

	session       *Session
	reservedBytes int64
}

// A wait is a notification poll for one partition. It is not modified after its completion.
type wait struct {
	service.GroupOperation
	queue.Poll
	session   *Session
	partition *partition
	hasOffer  bool // the offer is still reserved; guarded by Session.mu until the reader has taken the wait
}

// OnComplete implements service.Completer.
func (w *wait) OnComplete(l *core.Loop) {
	s := w.session
	s.mu.Lock()
	isFetching := s.isFetching
	w.hasOffer = isFetching
	s.completed = append(s.completed, w)
	s.mu.Unlock()
	if !isFetching {
		w.DeclineOffer(l)
	}
	pace.Wake(s.wake)
}

func (w *wait) submit(l *core.Loop) {
	w.session.config.Dispatcher.SubmitGroupDeferred(l, &w.GroupOperation, w)
}

func (w *wait) cancel(l *core.Loop) { w.session.config.Dispatcher.CancelPoll(l, &w.GroupOperation) }

// giveUpOffer adds the task that passes the wait's offer to other consumers, if it has an offer. w may be nil.
func (w *wait) giveUpOffer(cleanup *tasks) {
	if w != nil && w.hasOffer {
		w.hasOffer = false
		cleanup.add(w.DeclineOffer)
	}
}

// A claim is a poll that leases records.
type claim struct {
	service.GroupOperation
	queue.Poll
	submittedAt time.Duration // on the clock of Config.Now
	done        chan struct{}
	// isDecided is set by the completion or by the reader's timeout, whichever comes first.
	isDecided atomic.Bool
}

// OnComplete implements service.Completer.
func (c *claim) OnComplete(l *core.Loop) {
	switch {
	case !c.isDecided.Swap(true):
		close(c.done)
	case c.Outcome == model.Succeeded && len(c.Claims) > 0:
		c.ReturnClaims(l)
	}
}

func (c *claim) recordCount() (n int) {
	for _, run := range c.Claims {
		n += int(run.To - run.From)
	}
	return n
}

// A fetch is the state of one call of Session.Fetch while it claims records.
type fetch struct {
	*Session
	resolve    Resolver
	remaining  Limits // MaxWait is not used
	deadline   time.Duration
	hasRecords bool
	deliveries []Delivery
	visited    []*partition // the ready partitions that have had their turn
	pending    tasks        // work for the loop that nothing waits for yet
}

// Fetch leases and reads records of the subscribed partitions. It blocks until a partition has records, limits.MaxWait
// has passed, or ctx ends. It also blocks on the disk and the response budget. The only error is that of the
// connection's context.
func (s *Session) Fetch(ctx context.Context, resolve Resolver, limits Limits) (*Batch, error) {
	s.forgetExpiredRecords()
	limits.MaxRecords = min(limits.MaxRecords, MaxHeldRecords-s.heldRecords)
	limits.MaxBytes = min(limits.MaxBytes, MaxResponseBytes)
	maxWait := s.limitWait(limits.MaxWait)
	b := &Batch{session: s}
	s.isSolo = s.isSolo && s.holdsRecords()
	if s.isSolo || limits.MaxRecords <= 0 {
		pace.Sleep(ctx, maxWait)
		return b, nil
	}
	f := fetch{Session: s, resolve: resolve, remaining: limits, deadline: s.config.Now() + maxWait}
	f.begin()
	f.claimRecords(ctx)
	f.end()
	b.Deliveries = f.deliveries
	if !f.hasRecords {
		return b, nil
	}
	if err := b.read(limits.MaxBytes); err != nil {
		b.Return()
		b.Release()
		return nil, err
	}
	return b, nil
}

// limitWait shortens the long poll of a consumer that holds records to the time since their delivery. An
// acknowledgement that has to wait for the poll thus at most doubles the time for which its record is held.
func (s *Session) limitWait(maxWait time.Duration) time.Duration {
	if !s.holdsRecords() {
		return maxWait
	}
	return min(maxWait, max(s.config.Now()-s.lastDelivery, minWaitWhileHolding))
}

func (f *fetch) begin() {
	f.mu.Lock()
	f.isFetching = true
	f.mu.Unlock()
	if !f.holdsRecords() {
		for w := range f.skippingSolo {
			f.pending.add(w.cancel)
		}
		clear(f.skippingSolo)
	}
}

// end declines the offers that the fetch has not used.
func (f *fetch) end() {
	f.mu.Lock()
	f.isFetching = false
	f.mu.Unlock()
	f.takeCompletedWaits()
	for _, p := range f.ready {
		p.endedWait.giveUpOffer(&f.pending)
	}
	f.ready = append(f.ready, f.visited...)
	f.postPending()
}

func (f *fetch) postPending() {
	f.post(f.pending)
	f.pending = nil
}

// takeCompletedWaits makes the partitions ready whose waits have completed.
func (f *fetch) takeCompletedWaits() {
	f.mu.Lock()
	completed := f.completed
	f.completed = nil
	f.mu.Unlock()
	for _, w := range completed {
		p := w.partition
		if p.wait != w { // The partition was unsubscribed.
			w.giveUpOffer(&f.pending)
			continue
		}
		delete(f.skippingSolo, w)
		p.wait = nil
		p.endedWait = w
		f.ready = append(f.ready, p)
	}
}

// claimRecords visits the ready partitions until the fetch is complete.
func (f *fetch) claimRecords(ctx context.Context) {
	for f.remaining.MaxRecords > 0 && f.remaining.MaxBytes > 0 && !f.isSolo && ctx.Err() == nil {
		f.takeCompletedWaits()
		if len(f.ready) == 0 {
			if f.hasRecords || !f.awaitCompletedWait(ctx) {
				return
			}
			continue
		}
		p := f.ready[0]
		f.ready[0] = nil
		f.ready = f.ready[1:]
		f.visit(p)
		if f.config.Now() > f.deadline+maxClaimTime {
			return
		}
	}
}

// awaitCompletedWait blocks until a wait may have completed. It returns false at the deadline or the end of ctx.
func (f *fetch) awaitCompletedWait(ctx context.Context) bool {
	f.postPending()
	remaining := f.deadline - f.config.Now()
	if remaining <= 0 {
		return false
	}
	timer := time.NewTimer(remaining)
	defer timer.Stop()
	select {
	case <-f.wake:
		return true
	case <-timer.C:
	case <-ctx.Done():
	}
	return false
}

// visit claims records from a ready partition. If there are none, the partition starts to wait.
func (f *fetch) visit(p *partition) {
	endedWait := p.endedWait
	p.endedWait = nil
	target, err := f.resolve(p.Key)
	if err != nil {
		endedWait.giveUpOffer(&f.pending)
		f.countStream(p, 0)
		f.fail(p, err)
		return
	}
	p.shard = target
	f.countStream(p, target.Stream().ID)
	c, err := f.claim(p, endedWait)
	if err != nil {
		f.fail(p, err)
		return
	}
	p.hasSoloReservation = c.SoloDeliveryPending && (p.hasSoloReservation || c.SoloDeliveryReserved)
	f.isSolo = c.SoloDeliveryReserved
	switch {
	case len(c.Claims) > 0:
		f.addClaim(p, c)
	case f.isSolo:
		f.visited = append(f.visited, p)
	case endedWait != nil && endedWait.Outcome != model.Succeeded && endedWait.Outcome != model.NotLeader:
		f.fail(p, service.GroupError(target, f.config.Group, &endedWait.Status))
	default:
		f.startWait(p, c.SoloDeliveryPending)
	}
}

// claim leases records of p and blocks until its shard has responded. endedWait may be nil.
func (f *fetch) claim(p *partition, endedWait *wait) (*claim, error) {
	c := &claim{submittedAt: f.config.Now(), done: make(chan struct{})}
	c.Poll = queue.Poll{
		Group: f.config.Group, MustExist: true, MemberID: f.config.MemberID, Prefetch: true,
		MaxRecords: min(f.remaining.MaxRecords, queue.MaxPollRecords), MaxBytes: f.remaining.MaxBytes,
		HoldsOtherRecords: f.hasRecords || f.holdsRecords(),
	}
	if endedWait != nil && endedWait.hasOffer && endedWait.OfferedRecords > 0 {
		c.ClaimedOffer = endedWait.OfferedRecords
		c.MaxRecords = min(c.MaxRecords, c.ClaimedOffer) // The other records are for the other waiting consumers.
	}
	c.Request = &c.Poll
	c.Shard = p.shard
	f.pending.add(func(l *core.Loop) { f.config.Dispatcher.SubmitGroupDeferred(l, &c.GroupOperation, c) })
	f.postPending()
	if !f.await(c.done, p.shard.Lane().SilenceOffCore) && !c.isDecided.Swap(true) {
		return nil, service.TimeoutError(p.shard, f.config.Timeout())
	}
	if c.Outcome == model.GroupNotFound {
		return nil, ErrNoGroup
	}
	return c, service.GroupError(c.Shard, f.config.Group, &c.Status)
}

// addClaim adds a claim with records to the result.
func (f *fetch) addClaim(p *partition, c *claim) {
	f.deliveries = append(f.deliveries, Delivery{Key: p.Key, Shard: c.Shard, partition: p, claim: c})
	f.visited = append(f.visited, p)
	f.hasRecords = true
	f.deadline = min(f.deadline, f.config.Now())
	f.remaining.MaxRecords -= c.recordCount()
	f.remaining.MaxBytes -= c.MemoryBytes
	if c.NeedsDiskRead { // The size of these records is unknown.
		f.remaining.MaxBytes = 0
	}
}

// fail adds the error of a partition to the result.
func (f *fetch) fail(p *partition, err error) {
	f.deliveries = append(f.deliveries, Delivery{Key: p.Key, Shard: p.shard, Err: err})
	f.retryInNextFetch(p)
}

// retryInNextFetch keeps p ready. The fetch still waits briefly, so that the client does not retry in a busy loop.
func (f *fetch) retryInNextFetch(p *partition) {
	f.visited = append(f.visited, p)
	f.deadline = min(f.deadline, f.config.Now()+retryWait)
}

// startWait lets p wait for records. If skipsSolo is true, it ignores the records that must be delivered alone.
func (f *fetch) startWait(p *partition, skipsSolo bool) {
	if !p.hasWaitReservation && !f.config.Shares.ShardWaits.TryReserve(1) {
		f.config.Client.Account.Usage.RecordHit(quota.Memory) // Kafka has no error for an overloaded consumer.
		f.retryInNextFetch(p)
		return
	}
	p.hasWaitReservation = true
	w := &wait{session: f.Session, partition: p}
	w.Poll = queue.Poll{
		Group: f.config.Group, MemberID: f.config.MemberID, Wait: true,
		HoldsOtherRecords: skipsSolo,
	}
	w.Request = &w.Poll
	w.Shard = p.shard
	p.wait = w
	if skipsSolo {
		f.skippingSolo[w] = struct{}{}
	}
	f.pending.add(w.submit)
}

// claimed yields the deliveries that have a claim.
func (b *Batch) claimed(yield func(*Delivery) bool) {
	for i := range b.Deliveries {
		if d := &b.Deliveries[i]; d.claim != nil && !yield(d) {
			return
		}
	}
}

// read reads up to maxBytes of the claimed records, and reserves the memory of their response. The other records
// return to their groups.
func (b *Batch) read(maxBytes int) (err error) {
	needsDiskRead := false
	for d := range b.claimed {
		needsDiskRead = needsDiskRead || d.claim.NeedsDiskRead
	}
	read := func() int64 { return responseCopies * int64(b.readRecords(maxBytes)) }
	discard := func() {
		for d := range b.claimed {
			d.Records = nil
		}
	}
	config := &b.session.config
	if needsDiskRead {
		b.reservedBytes, err = config.Shares.ReadWithinBudget(config.Context, config.Shares.GroupReads, read, discard)
		return err
	}
	bytes := read() // The records refer to the shards' memory.
	if err := config.Shares.Responses.Reserve(config.Context, bytes); err != nil {
		return err
	}
	b.reservedBytes = bytes
	return nil
}

// readRecords sets the Records of the deliveries, and returns their size. It may be repeated.
func (b *Batch) readRecords(maxBytes int) (bytes int) {
	var all []queue.Record
	for d := range b.claimed {
		first := len(all)
		all = slices.Grow(all, d.claim.recordCount())
		var err error
		all, err = d.claim.RecordsOffCore(all, maxBytes-bytes, recordOverheadBytes)
		d.Records = all[first:]
		d.Err = cmp.Or(d.Err, service.FetchError(d.Shard, err))
		d.claim.KeepClaims(d.Records)
		for i := range d.Records {
			bytes += len(d.Records[i].Payload) + len(d.Records[i].Key) + recordOverheadBytes
		}
		// After a seek, the claims of redriven dead letters can lie beyond or among those of new records.
		slices.SortFunc(d.Records, func(x, y queue.Record) int { return cmp.Compare(x.Offset, y.Offset) })
		d.Records = slices.CompactFunc(d.Records, func(x, y queue.Record) bool { return x.Offset == y.Offset })
	}
	return bytes
}

// Hold starts the attempts of the batch's records, and lets the consumer acknowledge them. It does not block.
func (b *Batch) Hold() {
	s, now := b.session, b.session.config.Now()
	var starts tasks
	for d := range b.claimed {
		if len(d.Records) == 0 {
			continue
		}
		c, p := d.claim, d.partition
		l := &lease{
			deliveryID: c.DeliveryID, duration: c.GrantedLease, isOrdered: c.IsOrdered,
			deadline: now + c.GrantedLease, minDeadline: c.submittedAt + c.GrantedLease,
		}
		if p.held == nil {
			p.held = make(map[record.Offset]*lease, len(d.Records))
		}
		start := &queue.SettleBatch{Header: s.relayedHeader()}
		s.heldRecords -= len(p.held)
		for i := range d.Records {
			p.held[d.Records[i].Offset] = l
			start.Settlements = appendSettlement(start.Settlements, queue.StartAttempt, d.Records[i].Offset, l)
		}
		s.heldRecords += len(p.held)
		s.heldUntil = max(s.heldUntil, l.deadline)
		s.lastDelivery = now
		if len(starts) == 0 || l.duration < s.leaseTime {
			s.leaseTime = l.duration
		}
		starts.add(s.submitTask(d.Shard, start))
	}
	s.post(starts)
}

// Return gives the batch's records back to their groups without using an attempt.
func (b *Batch) Return() {
	for d := range b.claimed {
		d.claim.ReturnClaimsOffCore()
	}
}

// Release frees the memory of the batch's records.
func (b *Batch) Release() {
	for d := range b.claimed {
		d.claim.Release()
	}
	if b.reservedBytes > 0 {
		b.session.config.Shares.Responses.Release(b.reservedBytes)
	}
	b.Deliveries = nil
	b.reservedBytes = 0
}
