package service

import (
	"cmp"
	"context"
	"math/rand/v2"
	"slices"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/queue"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/logread"
	"felix/core"
	"felix/core/pace"
	"felix/core/silence"
	"felix/wal/record"
)

// This file has the blocking requests of a work queue's consumer. They work on any broker, and keep no state.

const (
	// firstShardTimeout keeps a long poll from waiting for a single shard that does not respond.
	firstShardTimeout = time.Second
	// lostOfferPause is the wait after another consumer has taken the offered records.
	lostOfferPause = 10 * time.Millisecond
	// claimedRecordBytes estimates the memory of a claimed record's description.
	claimedRecordBytes = 512
	// encodingFactor is the memory for encoding a claimed record, as a multiple of its size.
	encodingFactor = 3
)

// CheckGroupDelay rejects a lease or a redelivery delay that is below minDelay or above the shard's maximum.
func CheckGroupDelay(s *shard.Shard, group string, d, minDelay time.Duration) error {
	if maxDelay := queue.LimitsOf(s).MaxVisibility; d < minDelay || d > maxDelay {
		return errorf(KindInvalid, "group %s: a visibility timeout or delay must be from %v up to %v, got %v",
			group, minDelay, maxDelay, d)
	}
	return nil
}

// CheckNackDelay rejects a redelivery delay that no record of the shard would outlast.
func CheckNackDelay(s *shard.Shard, group string, d time.Duration) error {
	if maxAge := s.Retention().MaxAge; maxAge > 0 && d >= maxAge {
		return errorf(KindInvalid, "group %s: the retry delay is %v, but stream %s deletes records after %v; "+
			"shorten the delay or raise the stream's retention", group, d, s.Stream().Config.Name, maxAge)
	}
	return nil
}

// ReadClaims returns the records that a poll has claimed, like queue.Poll.RecordsOffCore. It blocks until it has
// reserved the bytes that memoryFor returns for them from s.Responses, and the caller must release those bytes. If ctx
// ends first, it returns the records to their group, and its result is empty.
func (s *Shares) ReadClaims(
	ctx context.Context, poll *queue.Poll, maxBytes, recordBytes int, memoryFor func([]queue.Record) int64,
) (records []queue.Record, reservedBytes int64, readErr error) {
	read := func() int64 {
		records, readErr = poll.RecordsOffCore(nil, maxBytes, recordBytes)
		poll.KeepClaims(records)
		return memoryFor(records)
	}
	var err error
	if poll.NeedsDiskRead {
		discard := func() { records = nil }
		reservedBytes, err = s.ReadWithinBudget(ctx, s.GroupReads, read, discard)
	} else { // the records refer to the shard's memory
		reservedBytes = read()
		err = s.Responses.Reserve(ctx, reservedBytes)
	}
	if err != nil {
		poll.ReturnClaimsOffCore()
		poll.KeepClaims(nil)
		return nil, 0, nil
	}
	return records, reservedBytes, readErr
}

// A Worker makes one request to a consumer group for a client that the caller has authorized. It is not safe for
// concurrent use.
type Worker struct {
	service *Service
	stream  *shard.Stream
	header  queue.Header
}

// NewWorker validates a request to a group. identity is the client's auth.Session.EncodedIdentity.
func (s *Service) NewWorker(stream *shard.Stream, group string, identity []byte) (*Worker, error) {
	if err := record.CheckName("group", group); err != nil {
		return nil, errorf(KindInvalid, "%v", err)
	}
	if !stream.Config.Durable {
		return nil, errorf(KindInvalid, "consumer groups require a durable stream, but stream %s is in memory; "+
			"create a durable stream", stream.Config.Name)
	}
	return &Worker{s, stream, queue.Header{Group: group, ForwardToLeader: true, CallerIdentity: identity}}, nil
}

// Settle executes r on the shard with the given index, and blocks until its result is committed. The error is an *Error
// or core.ErrClosed.
func (w *Worker) Settle(ctx context.Context, index uint32, r queue.Settle) error {
	if int(index) >= len(w.stream.Shards()) {
		return errorf(KindStaleDelivery, "stream %s has no shard %d; claim a job again", w.stream.Config.Name, index)
	}
	sh, minDelay := w.stream.Shards()[index], time.Duration(0)
	if r.Op == queue.Extend {
		minDelay = time.Millisecond
	}
	err := CheckGroupDelay(sh, w.header.Group, r.Delay, minDelay)
	if err == nil && r.Op == queue.Nack {
		err = CheckNackDelay(sh, w.header.Group, r.Delay)
	}
	if err != nil {
		return err
	}
	r.Header = w.header
	g := &GroupOperation{Request: &r, Shard: sh}
	d, done := w.service.dispatchers[sh.Owner()], make(completionChan, 1)
	if err := d.loop.PostOffCore(core.Func(func(l *core.Loop) { d.SubmitGroupDeferred(l, g, done) })); err != nil {
		return err
	}
	timeout := w.service.Limits().AckWait
	ctx, cancel := silence.WithTimeout(ctx, timeout, sh.Lane().SilenceOffCore)
	defer cancel()
	if done.wait(ctx) != nil {
		return TimeoutError(sh, timeout)
	}
	return GroupError(g.Shard, r.Group, &r.Status)
}

// A Claim describes the records that a Worker wants.
type Claim struct {
	MaxRecords  int // at least 1
	Lease, Wait time.Duration
	// Encode is called once if there are records, which are valid only during the call.
	Encode func(shard uint32, deliveryID uint64, records []queue.Record)
}

// Claim leases records of one shard. It blocks until there are records, c.Wait has passed, or ctx ends. If it has
// called c.Encode, it returns a function that returns the records to the group without counting the attempt. A failed
// shard causes an error only if no other shard had records.
func (w *Worker) Claim(ctx context.Context, c Claim) (undo func(), err error) {
	shards := slices.Clone(w.stream.Shards())
	rand.Shuffle(len(shards), func(i, j int) { shards[i], shards[j] = shards[j], shards[i] })
	if err := CheckGroupDelay(shards[0], w.header.Group, c.Lease, 0); err != nil {
		return nil, err
	}
	shares := w.service.NewRequestShares(w.stream)
	if !shares.ShardWaits.TryReserve(int64(len(shards))) {
		return nil, errorf(KindOverloaded, "too many consumers are waiting for records; try again")
	}
	defer shares.ShardWaits.Release(int64(len(shards)))
	cl := claimer{w, c, shares}
	if c.Wait > 0 {
		return cl.await(ctx, shards)
	}
	// Each round asks twice as many shards, so a backlog costs one poll, and an empty queue few round trips.
	for count := 1; len(shards) > 0; count = min(2*count, len(shards)) {
		undo, roundErr := cl.take(ctx, shards[:count], 0)
		if undo != nil {
			return undo, nil
		}
		err = cmp.Or(err, roundErr)
		shards = shards[count:]
	}
	return nil, err
}

// A claimer is a Claim in progress.
type claimer struct {
	*Worker
	claim  Claim
	shares *Shares
}

// await implements a long poll. It first tries a random shard, because the local shards would otherwise always respond
// first. It then waits for an offer of any shard, which leases nothing.
func (c claimer) await(ctx context.Context, shards []*shard.Shard) (undo func(), err error) {
	waiting, cancel := context.WithTimeout(ctx, min(c.claim.Wait, queue.LimitsOf(shards[0]).MaxWait))
	defer cancel()
	first, cancelFirst := context.WithTimeout(ctx, firstShardTimeout)
	defer cancelFirst()
	undo, err = c.take(first, shards[:1], 0)
	for undo == nil && waiting.Err() == nil {
		offer, offerErr := c.pollAny(waiting, shards, queue.Poll{Wait: true})
		if offer == nil {
			return nil, cmp.Or(offerErr, err)
		}
		undo, err = c.take(ctx, []*shard.Shard{offer.Shard}, offer.poll.OfferedRecords)
		if undo == nil {
			pace.Sleep(waiting, lostOfferPause)
		}
	}
	return undo, err
}

// take leases and encodes the available records of one of the shards.
func (c claimer) take(ctx context.Context, shards []*shard.Shard, offeredRecords int) (undo func(), err error) {
	timeout := c.service.Limits().AckWait
	limited, cancel := silence.WithTimeout(ctx, timeout, shards[0].Lane().SilenceOffCore)
	defer cancel()
	memoryFor := func(records []queue.Record) (bytes int64) {
		for i := range records {
			bytes += int64(claimedRecordBytes + encodingFactor*(len(records[i].Key)+len(records[i].Payload)))
		}
		return bytes
	}
	request := queue.Poll{MaxRecords: c.claim.MaxRecords, Lease: c.claim.Lease, ClaimedOffer: offeredRecords}
	for limited.Err() == nil {
		p, err := c.pollAny(limited, shards, request)
		if p == nil && limited.Err() == nil {
			return nil, err
		}
		if p == nil {
			break
		}
		records, reservedBytes, err := c.shares.ReadClaims(limited, &p.poll,
			logread.MaxPageBytes, claimedRecordBytes, memoryFor)
		if len(records) > 0 {
			c.claim.Encode(p.Shard.Index(), p.poll.DeliveryID, records)
			undo = p.poll.ReturnClaimsOffCore
		}
		p.poll.Release()
		c.shares.Responses.Release(reservedBytes)
		if undo != nil || err != nil {
			return undo, err
		}
		request.ClaimedOffer = 0 // Compaction or retention has removed the records, so the poll is repeated.
	}
	if ctx.Err() != nil {
		return nil, nil
	}
	return nil, TimeoutError(shards[0], timeout)
}

// pollAny sends a copy of request to each shard, and returns the first poll that has records or an offer. If all polls
// complete without any or ctx ends, it returns nil and the first error of a shard.
func (w *Worker) pollAny(ctx context.Context, shards []*shard.Shard, request queue.Poll) (*racingPoll, error) {
	d := w.service.dispatchers[shards[0].Owner()]
	race := &pollRace{
		dispatcher: d, polls: make([]racingPoll, len(shards)), pendingCount: len(shards), ended: make(chan struct{}),
	}
	request.Header = w.header
	err := d.loop.PostOffCore(core.Func(func(l *core.Loop) {
		for i, sh := range shards {
			p := &race.polls[i]
			*p = racingPoll{GroupOperation{Request: &p.poll, Shard: sh}, request, race}
			d.SubmitGroupDeferred(l, &p.GroupOperation, p)
		}
	}))
	if err != nil {
		return nil, err
	}
	select {
	case <-race.ended:
	case <-ctx.Done():
		if err := d.loop.PostOffCore(core.Func(race.end)); err != nil {
			return nil, err
		}
		<-race.ended
	}
	if race.winner != nil {
		return race.winner, nil
	}
	return nil, race.err
}

// A pollRace holds the polls of pollAny. The dispatcher's loop owns it, except that winner and err belong to the caller
// once ended is closed.
type pollRace struct {
	dispatcher   *Dispatcher
	polls        []racingPoll
	pendingCount int
	hasEnded     bool
	ended        chan struct{}
	winner       *racingPoll
	err          error
}

// end cancels the remaining polls, and wakes the caller.
func (r *pollRace) end(l *core.Loop) {
	if r.hasEnded {
		return
	}
	r.hasEnded = true
	for i := range r.polls {
		r.dispatcher.CancelPoll(l, &r.polls[i].GroupOperation)
	}
	close(r.ended)
}

type racingPoll struct {
	GroupOperation
	poll queue.Poll
	race *pollRace
}

// OnComplete implements Completer.
func (p *racingPoll) OnComplete(l *core.Loop) {
	race, poll := p.race, &p.poll
	race.pendingCount--
	switch {
	case poll.Outcome != model.Succeeded && !race.hasEnded:
		race.err = cmp.Or(race.err, GroupError(p.Shard, poll.Group, &poll.Status))
	case poll.Outcome != model.Succeeded:
	case !race.hasEnded && len(poll.Claims)+poll.OfferedRecords > 0:
		race.winner = p
		race.end(l)
	case len(poll.Claims) > 0:
		poll.ReturnClaims(l)
	default:
		poll.DeclineOffer(l)
	}
	if race.pendingCount == 0 {
		race.end(l)
	}
}
