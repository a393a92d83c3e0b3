package swarm

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"felix/client"
	"felix/core/pace"
)

// This file checks consumer groups whose brokers may be frozen or isolated.

// extension is the time by which a check extends a lease, and the longest time that a job takes.
const extension = 2 * time.Second

// A runningJob is a delivery whose handler has not returned.
type runningJob struct {
	at  position
	key shardKey
	// isLeased asks the brokers whether they still honour the lease of the delivery.
	isLeased func() bool
}

// A leaseChecker checks the deliveries of a key-ordered group. A broker that was frozen may send an old delivery late,
// and a handler may outlive its lease. Both are harmless, so such a delivery counts only if it is still leased. It is
// safe for concurrent use.
type leaseChecker struct {
	mu        sync.Mutex
	running   []*runningJob
	newest    map[shardKey]position // of the deliveries
	succeeded map[position]bool
}

func newLeaseChecker() *leaseChecker {
	return &leaseChecker{newest: make(map[shardKey]position), succeeded: make(map[position]bool)}
}

// begin returns an error if a job overtakes an earlier job of its key, is overtaken, or overlaps with another.
func (c *leaseChecker) begin(job *runningJob) error {
	c.mu.Lock()
	newest, isKnown := c.newest[job.key]
	overtakes := isKnown && newest.offset < job.at.offset && !c.succeeded[newest]
	if newest.offset <= job.at.offset {
		c.newest[job.key] = job.at
	}
	others := slices.Clone(c.running)
	c.running = append(c.running, job)
	c.mu.Unlock()

	if overtakes {
		return fmt.Errorf("%v was delivered before %v of its key was complete", job.at, newest)
	}
	if newest.offset > job.at.offset && job.isLeased() {
		return fmt.Errorf("%v is leased after %v of its key was delivered", job.at, newest)
	}
	for _, other := range others {
		if other.key == job.key && job.isLeased() && other.isLeased() {
			return fmt.Errorf("the leases of %v and %v of one key overlap", other.at, job.at)
		}
	}
	return nil
}

// end must be called before the handler of a job returns.
func (c *leaseChecker) end(job *runningJob, result verdict) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.running = slices.DeleteFunc(c.running, func(other *runningJob) bool { return other == job })
	if result == succeed {
		c.succeeded[job.at] = true
	}
}

// checkFinished returns an error if no handler has succeeded for the newest job of a key. All jobs must be settled.
func (c *leaseChecker) checkFinished([]extent) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, at := range c.newest {
		if !c.succeeded[at] {
			return fmt.Errorf("%v is finished, but no handler has succeeded", at)
		}
	}
	return nil
}

// newDrivenQueue returns a queue for the trial of a Driver.
func (a *app) newDrivenQueue(s *stream, isOrdered bool) *workQueue {
	q := a.newWorkQueue(s)
	q.isOrdered = isOrdered
	q.leases = newLeaseChecker()
	s.addAudit(q.leases.checkFinished)
	return q
}

// processUnderFaults checks the lease of a delivery, and works on it. A few jobs take so long that they span a leader
// change, and some fail.
func (q *workQueue) processUnderFaults(ctx context.Context, g *client.Group, claim *client.Claim) verdict {
	job := &runningJob{
		at: position{claim.Shard, uint64(claim.Offset)}, key: shardKey{claim.Shard, string(claim.Key)},
		isLeased: func() bool { return g.Extend(ctx, *claim, extension) == nil },
	}
	if q.isAcknowledged(job.at) && job.isLeased() {
		q.failf("%v is leased again after its ack had been confirmed", job.at)
	}
	if !q.isOrdered || len(claim.Key) == 0 {
		return succeed
	}
	q.must("check a lease", q.leases.begin(job))
	if q.chance(0.005) {
		pace.Sleep(q.activity, q.upTo(extension))
	}
	pace.Sleep(q.activity, q.upTo(5*time.Millisecond))
	result := succeed
	if q.activity.Err() == nil && q.chance(0.1) {
		result = retryLater
	}
	q.leases.end(job, result)
	return result
}
