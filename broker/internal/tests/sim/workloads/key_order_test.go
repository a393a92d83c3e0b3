package workloads

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
	"felix/broker/internal/queue"
	"felix/broker/internal/queue/queuestate"
	"felix/broker/internal/queue/queuetest"
	"felix/broker/internal/shard"
	"felix/broker/internal/tests/sim"
	"felix/wal/record"
)

// This file holds the simulated clients of a key-ordered group, and the checks of their deliveries. All times
// are true times, which no machine's clock affects.

const (
	jobGroup   = "ordered"
	jobKeys    = 6
	jobWorkers = 4
	// jobsInFlight is lower than jobKeys, so that records in a retry delay get deferred.
	jobsInFlight = 3
	// maxDriftPerMille is the largest value of Machine.Drift.
	maxDriftPerMille = 2
)

// A jobHistory holds the requests and responses of the key-ordered group.
type jobHistory struct {
	*sim.History
	blockOnDeadLetter bool

	mu           sync.Mutex
	jobs         map[record.Offset]*job
	publishedEnd record.Offset // follows the last acknowledged record
	isPublished  bool          // the publisher has stopped
	isDrained    bool          // the group has finished all records below drainedEnd
	drainedEnd   record.Offset
	lastInfo     queue.Info
}

// A job is the history of one record. A time is zero until its event has happened.
type job struct {
	deliveries  []*jobDelivery
	ackSent     time.Time // of the first ack
	ackReceived time.Time // of the first successful ack
	redriveSent time.Time // of the first redrive
}

// A jobDelivery is the delivery of one record to a worker.
type jobDelivery struct {
	offset             record.Offset
	pollSent, received time.Time
	// heldUntil is the end of the lease as counted from pollSent, or the earlier time at which the worker
	// began to settle the record.
	heldUntil time.Time
}

// The group has the cluster to itself, and each fault hits its leader, often during a move. TestSimulation runs
// the same clients among all others.
func TestSimulationOfKeyOrder(t *testing.T) {
	for seed := *sim.FirstSeed; seed < *sim.FirstSeed+max(*sim.Seeds/2, 1); seed++ {
		t.Run(fmt.Sprint(seed), func(t *testing.T) { sim.Run(t, seed, faultsOfJobLeader) })
	}
}

func faultsOfJobLeader(w *sim.World, b *sim.History) {
	h := startJobs(b)
	disturbJobLeader(w, b)
	b.StopClients()
	w.AwaitMovesAtRest()
	h.verify()
}

// disturbJobLeader grows the cluster to three machines, and injects faults at the leader of the group.
func disturbJobLeader(w *sim.World, b *sim.History) {
	w.Bootstrap(w.Machines[0])
	w.Join(w.NewMachine("b"))
	w.Join(w.NewMachine("c"))
	w.AwaitStable()
	setClockYearAhead := func(m *sim.Machine) func() {
		w.SetClockYearAhead(b, m)
		return func() {}
	}
	faults := []func(*sim.Machine) func(){
		w.Kill, w.PowerCut, w.PlannedStop, w.Isolate, w.MakeNetworkFlaky, w.SlowDisk, w.StepClock,
		w.ChangeAllAddrs, setClockYearAhead,
	}
	for range 8 {
		w.WaitUpTo(3 * time.Second)
		victim, _, _ := w.Roles(sim.JobStream)
		if victim == nil {
			continue
		}
		if p := victim.Process; w.Rand.IntN(2) == 0 {
			lanes := p.Catalog.Layout().DataLanes()
			request := catalog.MoveRequest{Stream: p.Stream(sim.JobStream), ToLane: lanes[w.Rand.IntN(len(lanes))].ID}
			b.Clients.Go(func() { p.Catalog.Moves.Start(p.Ctx, request) }) // may fail
			w.WaitUpTo(time.Millisecond << w.Rand.IntN(9))
		}
		undo := faults[w.Rand.IntN(len(faults))](victim)
		w.WaitUpTo(3 * time.Second)
		undo()
	}
}

// startJobs creates the stream and its group, and starts their clients. The seed selects the policy for
// dead letters. The world must have only one machine, so that every later machine knows the stream.
func startJobs(b *sim.History) *jobHistory { return startJobsWith(b, jobWorkers) }

// startJobsWith is like startJobs for the given number of native workers.
func startJobsWith(b *sim.History, workers int) *jobHistory {
	h := &jobHistory{History: b, blockOnDeadLetter: b.World.Seed%2 == 0, jobs: map[record.Offset]*job{}}
	p := b.World.Running()[0]
	config := model.StreamConfig{Tenant: "t", Namespace: "n", Name: sim.JobStream, Durable: true}
	b.World.Must(p.Catalog.CreateStreamWithParents(p.Ctx, config))
	b.World.Eventually("the group is configured", func() bool {
		return doJobs(p, &queue.Admin{Op: queue.Configure, Config: queuestate.Config{
			Ordering: queuestate.OrderingKey, BlockOnDeadLetter: h.blockOnDeadLetter, MaxInFlight: jobsInFlight,
			MaxAttempts: 3, RetryDelays: []time.Duration{0, 300 * time.Millisecond},
			Lease: 2 * time.Second, // for share consumers; the native workers choose their own
		}})
	})
	b.RunClient(h.publish)
	b.RunClient(h.redrive)
	for range workers {
		b.RunClient(h.work)
	}
	return h
}

// doJobs sends a request to the group, and reports whether it has succeeded.
func doJobs(p *sim.Process, r queue.Request) bool {
	r.Head().Group = jobGroup
	ctx, cancel := context.WithTimeout(p.Ctx, 5*time.Second+1)
	defer cancel()
	err := queuetest.Do(ctx, p.Shard(sim.JobStream, 0), r)
	return err == nil && p.Ctx.Err() == nil && r.Head().Outcome == model.Succeeded
}

// update calls f with the job at an offset, under the lock.
func (h *jobHistory) update(o record.Offset, f func(*job)) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.jobs[o] == nil {
		h.jobs[o] = new(job)
	}
	f(h.jobs[o])
}

// setOnce sets a zero time to the current time.
func setOnce(t *time.Time) {
	if t.IsZero() {
		*t = time.Now()
	}
}

// publish publishes a few records with random keys, some of which are delayed.
func (h *jobHistory) publish(p *sim.Process, rng *rand.Rand) (mayEnd bool) {
	if h.Done.Load() {
		h.mu.Lock()
		defer h.mu.Unlock()
		h.isPublished = true
		return true
	}
	batches := make([]*shard.Append, 1+rng.IntN(2))
	for i := range batches {
		var headers record.Headers
		if rng.IntN(5) == 0 {
			due := time.Now().Add(time.Duration(rng.Int64N(int64(4 * time.Second))))
			headers, _ = record.AddHeader(nil, record.DeliverAtHeader, record.FormatDeliveryTime(due))
		}
		key := ""
		if rng.IntN(8) > 0 {
			key = fmt.Sprint(rng.IntN(jobKeys))
		}
		records := record.AppendWithAttributes(nil, key, key != "", headers, fmt.Append(nil, rng.Uint64()))
		batches[i] = &shard.Append{Records: records, RecordCount: 1, HasAttributes: true}
	}
	for i, o := range p.Publish(p.Shard(sim.JobStream, 0), batches...) {
		if a := batches[i]; o == model.Appended {
			h.ExpectRecord(sim.Position{Stream: sim.JobStream, Shard: 0, Offset: a.BaseOffset},
				string(a.Records[record.LengthPrefixBytes:]))
			h.update(a.BaseOffset, func(*job) { h.publishedEnd = max(h.publishedEnd, a.BaseOffset+1) })
		}
	}
	return false
}

// work polls once and handles the records.
func (h *jobHistory) work(p *sim.Process, rng *rand.Rand) (mayEnd bool) {
	lease := []time.Duration{200 * time.Millisecond, time.Second, 4 * time.Second}[rng.IntN(3)]
	poll := &queue.Poll{MaxRecords: 1 + rng.IntN(3), Lease: lease}
	sent := time.Now()
	if doJobs(p, poll) {
		var held []*jobDelivery
		for _, run := range poll.Claims {
			for o := run.From; o < run.To; o++ {
				held = append(held, h.addDelivery(o, sent, sent.Add(lease)))
			}
		}
		for _, d := range held {
			sim.Sleep(time.Duration(rng.Int64N(int64(time.Millisecond) << rng.IntN(10))))
			h.settle(d, poll.DeliveryID, rng)
		}
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.isDrained
}

// addDelivery records that a worker has just received a record.
func (h *jobHistory) addDelivery(o record.Offset, pollSent, heldUntil time.Time) *jobDelivery {
	d := &jobDelivery{offset: o, pollSent: pollSent, received: time.Now(), heldUntil: heldUntil}
	h.update(o, func(j *job) { j.deliveries = append(j.deliveries, d) })
	return d
}

// chooseSettlement decides what a worker does with a record. Once the history is done, it always acknowledges.
func (h *jobHistory) chooseSettlement(rng *rand.Rand) (op queue.SettleOp, isAbandoned bool) {
	switch choice := rng.IntN(16); {
	case h.Done.Load(), choice >= 5:
		return queue.Ack, false
	case choice == 1:
		return queue.DeadLetter, false
	default:
		return queue.Nack, choice == 0
	}
}

// beginSettlement records that a worker is about to settle a delivery.
func (h *jobHistory) beginSettlement(d *jobDelivery, op queue.SettleOp) {
	h.update(d.offset, func(j *job) {
		if time.Now().Before(d.heldUntil) {
			d.heldUntil = time.Now()
		}
		if op == queue.Ack {
			setOnce(&j.ackSent)
		}
	})
}

// settle acknowledges, nacks, dead-letters or abandons a record, through a random node.
func (h *jobHistory) settle(d *jobDelivery, deliveryID uint64, rng *rand.Rand) {
	p := h.World.RandomProcess(rng)
	op, isAbandoned := h.chooseSettlement(rng)
	if p == nil || isAbandoned {
		return
	}
	r := &queue.Settle{Op: op, Offset: d.offset, DeliveryID: deliveryID}
	if op == queue.Nack {
		r.Delay = time.Duration(rng.IntN(3)) * time.Second
	}
	h.beginSettlement(d, op)
	if doJobs(p, r) && op == queue.Ack {
		h.update(d.offset, func(j *job) { setOnce(&j.ackReceived) })
	}
}

// redrive redrives all dead letters. After the last publish, it also detects that the group is drained.
func (h *jobHistory) redrive(p *sim.Process, _ *rand.Rand) (mayEnd bool) {
	if list := (&queue.Admin{Op: queue.ListDeadLetters}); doJobs(p, list) {
		for _, letter := range list.DeadLetters {
			h.update(letter.Offset, func(j *job) { setOnce(&j.redriveSent) })
			doJobs(p, &queue.Admin{Op: queue.Redrive, Offset: letter.Offset})
		}
	}
	describe := &queue.Admin{Op: queue.Describe}
	isDescribed := h.Done.Load() && doJobs(p, describe)
	h.mu.Lock()
	defer h.mu.Unlock()
	if !isDescribed || !h.isPublished || h.isDrained {
		return h.isDrained
	}
	info := describe.Info
	if fmt.Sprint(info) != fmt.Sprint(h.lastInfo) {
		h.World.Logf("the ordered group has %+v", info)
	}
	h.lastInfo = info
	unfinished := info.InFlight + info.AwaitingRedelivery + info.DeadLetters + info.Delayed + info.Lag()
	h.isDrained = unfinished == 0 && info.Tail >= h.publishedEnd
	h.drainedEnd = info.Tail
	return h.isDrained
}

// seconds returns a time as it appears in the log.
func (h *jobHistory) seconds(t time.Time) float64 { return t.Sub(h.World.StartedAt).Seconds() }

func (h *jobHistory) format(d *jobDelivery) string {
	return fmt.Sprintf("record %d (polled at %.6f, held from %.6f to %.6f)",
		d.offset, h.seconds(d.pollSent), h.seconds(d.received), h.seconds(d.heldUntil))
}

// verify checks the deliveries against the stored records. The clients must have stopped.
func (h *jobHistory) verify() {
	h.VerifyShard(sim.JobStream, 0)
	var stored []string
	h.World.Eventually("the leader's jobs are readable", func() (ok bool) {
		for _, p := range h.World.Running() {
			if s := p.Shard(sim.JobStream, 0); s.ServedLocally() {
				_, stored, ok = p.Contents(s)
			}
		}
		return ok
	})
	offsetsByKey := map[string][]record.Offset{}
	deliveries := 0
	for o := range h.drainedEnd {
		j := h.jobs[o]
		if j == nil || j.ackSent.IsZero() {
			h.World.T.Fatalf("record %d is finished, but no worker has acknowledged it", o)
		}
		key, headers, _ := record.SplitAttributes([]byte(stored[o]))
		dueMicros, _ := record.DeliveryMicros(headers)
		h.verifyJob(j, time.UnixMicro(dueMicros))
		if key != nil {
			for _, earlier := range offsetsByKey[string(key)] {
				h.verifyOrder(earlier, o)
				h.verifyNoOverlap(h.jobs[earlier], j)
			}
			offsetsByKey[string(key)] = append(offsetsByKey[string(key)], o)
		}
		h.verifyNoOverlap(j, j)
		deliveries += len(j.deliveries)
	}
	h.World.Logf("%d jobs had %d deliveries", h.drainedEnd, deliveries)
}

// verifyJob checks that a record is delivered neither before its delivery time nor after its ack. A clock
// may be ahead by its drift. A clock that is a year ahead gets no allowance, because the cluster must notice it.
func (h *jobHistory) verifyJob(j *job, due time.Time) {
	for _, d := range j.deliveries {
		drift := d.received.Sub(h.World.StartedAt) / 1000 * maxDriftPerMille
		if d.received.Add(drift).Before(due) {
			h.World.T.Errorf("%s is early: it is due at %.6f", h.format(d), h.seconds(due))
		}
		if !j.ackReceived.IsZero() && d.pollSent.After(j.ackReceived) {
			h.World.T.Errorf("%s was acknowledged at %.6f", h.format(d), h.seconds(j.ackReceived))
		}
	}
}

// verifyOrder checks that a record was complete when a later record of its key was delivered. A dead letter
// that does not block its key counts as complete, and its redrive is outside of the order.
func (h *jobHistory) verifyOrder(earlier, later record.Offset) {
	first := h.jobs[earlier]
	mayBePassed := !h.blockOnDeadLetter && !first.redriveSent.IsZero()
	for _, d := range h.jobs[later].deliveries {
		if !mayBePassed && d.received.Before(first.ackSent) {
			h.World.T.Errorf("%s is out of order: record %d was acknowledged at %.6f",
				h.format(d), earlier, h.seconds(first.ackSent))
		}
		for _, again := range first.deliveries {
			isRedriven := mayBePassed && again.received.After(first.redriveSent)
			if !isRedriven && again.pollSent.After(d.received) {
				h.World.T.Errorf("%s is out of order: it precedes %s", h.format(d), h.format(again))
			}
		}
	}
}

// verifyNoOverlap checks that no two deliveries of the jobs were held at the same time. Leases run on monotonic
// clocks, so they get no allowance for drift.
func (h *jobHistory) verifyNoOverlap(a, b *job) {
	for _, x := range a.deliveries {
		for _, y := range b.deliveries {
			wereHeld := x.received.Before(x.heldUntil) && y.received.Before(y.heldUntil)
			if x != y && wereHeld && x.received.Before(y.heldUntil) && y.received.Before(x.heldUntil) {
				h.World.T.Errorf("%s overlaps %s", h.format(x), h.format(y))
			}
		}
	}
}
