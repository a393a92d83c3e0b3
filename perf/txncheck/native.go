package txncheck

import (
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"time"

	"felix/client"
	"felix/core/pace"
)

const (
	queueName = "transfers"
	// queueLease is short enough for the faults to let leases expire.
	queueLease = time.Second
	// maxClaims is the largest number of claims in one transaction.
	maxClaims = 8
)

func positionOf(stream string, m client.Msg) position {
	return position{partition{stream, int32(m.Shard)}, int64(m.Offset)}
}

func (w *write) options() (key, shard client.RecordOption) {
	return client.Key(w.key()), client.ToShard(uint32(w.partition.shard))
}

// fail reports the error that has ended a client, unless the workload was closed.
func (w *Workload) fail(name string, err error) {
	if w.ctx.Err() == nil {
		w.history.report(ClientFailure, "%s: %v", name, err)
	}
}

// subscribe starts a subscription of r to each stream.
func (w *Workload) subscribe(r *reader) error {
	for i, stream := range Streams {
		var subscription *client.Subscription
		err := w.retry(func() (err error) {
			subscription, err = w.config.Clients[i%len(w.config.Clients)].Subscribe(w.ctx, stream, client.FromEarliest())
			return err
		})
		if err != nil {
			return err
		}
		w.consumers.Go(func() {
			defer subscription.Close()
			for m, err := range subscription.All(w.ctx) {
				if err != nil {
					w.fail(r.name, err)
					return
				}
				w.history.onRead(r, positionOf(stream, m), m.Data)
			}
		})
	}
	return nil
}

// publish writes plain records between the transactional ones, and runs transactions without claims.
func (w *Workload) publish() {
	for rng := w.newRand("publisher"); w.pause(rng); {
		if rng.IntN(3) > 0 {
			_, _ = w.publishPlain(w.randomPartition(rng, Streams...), w.randomWrite(rng)) // a failure stays in doubt
			continue
		}
		t := w.history.begin("the Go publisher", "")
		for range 1 + rng.IntN(5) {
			w.history.add(t, w.randomPartition(rng, Streams...), w.randomWrite(rng))
		}
		if w.transact(pick(rng, w.config.Clients), t, nil) {
			w.history.count("Go commits without claims")
		}
	}
}

func (w *Workload) publishPlain(p partition, content write) (offset int64, err error) {
	t := w.history.begin("the plain publisher", "")
	record := w.history.add(t, p, content)
	w.history.setState(t, inDoubt)
	key, shard := record.options()
	ack, err := w.config.Clients[0].Publish(w.ctx, p.stream, record.value(), key, shard)
	if err == nil {
		w.history.onStored(record, int64(ack.Offset))
		w.history.setState(t, committed)
	}
	return int64(ack.Offset), err
}

// transact publishes the writes of t and acknowledges the claims. It reports whether the commit was acknowledged.
func (w *Workload) transact(c *client.Client, t *transaction, claims []client.Claim) bool {
	w.history.setState(t, inDoubt)
	err := c.Transact(w.ctx, func(tx *client.Tx) error {
		for _, record := range t.writes {
			key, shard := record.options()
			if err := tx.Publish(record.partition.stream, record.value(), key, shard); err != nil {
				return err
			}
		}
		return tx.Ack(claims...)
	})
	w.config.Logf("transaction %d of %s: %v", t.number, t.owner, err)
	switch {
	case err == nil:
		w.history.setState(t, committed)
	case errors.Is(err, client.ErrOutcomeUnknown):
		w.history.count("Go commits in doubt")
	case errors.Is(err, client.ErrStaleClaim):
		w.history.setState(t, aborted)
		w.history.count("stale claims")
	default:
		w.history.setState(t, aborted)
		w.history.count("failed Go commits")
	}
	return err == nil
}

// startTransfers creates the work queue, and starts a worker for each client.
func (w *Workload) startTransfers() error {
	settings := client.GroupSettings{MaxAttempts: math.MaxUint16, RetryDelays: []time.Duration{time.Millisecond}}
	for i, c := range w.config.Clients {
		group, err := c.Group(Source, queueName, client.Visibility(queueLease), client.Prefetch(4*maxClaims))
		if err != nil {
			return err
		}
		if err := w.retry(func() error { return group.Configure(w.ctx, settings) }); err != nil {
			return err
		}
		w.queue = group
		name := fmt.Sprint("worker-", i)
		k := &worker{Workload: w, name: name, rng: w.newRand(name), client: c, group: group}
		k.claims = make(chan client.Claim, maxClaims-1)
		w.consumers.Go(k.receive)
		w.consumers.Go(k.run)
	}
	return nil
}

// A worker transfers amounts from Source to Target.
type worker struct {
	*Workload
	name   string
	rng    *rand.Rand
	client *client.Client
	group  *client.Group
	claims chan client.Claim
}

func (k *worker) receive() {
	defer close(k.claims)
	for claim, err := range k.group.Messages(k.ctx) {
		if err != nil {
			k.fail(k.name, err)
			return
		}
		k.claims <- claim
	}
}

func (k *worker) run() {
	defer k.group.Close()
	for first := range k.claims {
		claims := []client.Claim{first}
		for range len(k.claims) {
			claims = append(claims, <-k.claims)
		}
		k.transfer(claims)
	}
}

// transfer splits the amount of each claim between two records. It ignores the errors of Nack, because
// Finish notices a record that is never redelivered.
func (k *worker) transfer(claims []client.Claim) {
	t := k.history.begin(k.name, "")
	for _, claim := range claims {
		source := k.history.onDelivered(k.name, positionOf(Source, claim.Msg), claim.Data)
		if source == nil || source.amount == 0 {
			continue
		}
		part := k.rng.IntN(source.amount)
		for _, amount := range []int{part, source.amount - part} {
			content := k.randomWrite(k.rng)
			content.amount = amount
			content.source = source
			k.history.add(t, k.randomPartition(k.rng, Target), content)
		}
	}
	if k.rng.IntN(10) == 0 { // one lease ends at about the time of the commit
		claim := pick(k.rng, claims)
		delay := time.Duration(k.rng.Int64N(int64(3 * time.Millisecond)))
		k.consumers.Go(func() {
			pace.Sleep(k.ctx, delay)
			_ = k.group.Nack(k.ctx, claim, 0)
		})
	}
	if k.transact(k.client, t, claims) {
		k.history.count(transfers)
		return
	}
	for _, claim := range claims {
		_ = k.group.Nack(k.ctx, claim, 0)
	}
}

// checkQueueEmpty returns an error while the work queue has unfinished records.
func (w *Workload) checkQueueEmpty() error {
	shards, err := w.queue.Describe(w.ctx)
	for _, s := range shards {
		if s.DeadLetters > 0 || s.LostRecords > 0 {
			w.history.report(LostWrite, "the work queue has dead letters or lost records: %+v", s)
		}
		if s.Committed < s.Tail || s.Lag > 0 || s.InFlight > 0 {
			return fmt.Errorf("the work queue is not empty: %+v", s)
		}
	}
	return err
}
