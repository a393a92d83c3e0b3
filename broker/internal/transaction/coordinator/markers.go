package coordinator

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/base/parallel"
	"felix/broker/internal/base/txn"
	"felix/broker/internal/cache"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/route"
	"felix/core/pace"
)

// This file takes decisions to the participants: the coordinator sends them, and the resolver asks for them.

const (
	// maxSenders limits the concurrent markers of one transaction, and the concurrent calls of the resolver.
	maxSenders = 64
	// markerWarningDelay is how long a marker may fail before that is logged.
	markerWarningDelay = 30 * time.Second
	// resolveInterval is how often the resolver runs, and the age at which it first asks about a transaction. It asks
	// again whenever the age has doubled, or has grown by maxResolveInterval.
	resolveInterval, maxResolveInterval = 2 * time.Second, 30 * time.Second
)

var markerBackoff = pace.Backoff{Min: 10 * time.Millisecond, Max: time.Second}

// startMarkers sends the markers of the decided transaction in the background, and then completes it. decision is the write
// to wait for, or nil if the decision is committed.
func (e *entry) startMarkers(decision *cache.ExclusiveWrite) {
	t := e.table
	e.ended = make(chan struct{})
	marker := txn.Marker{ID: e.id, Decision: e.state.decision()}
	participants := e.participants // It no longer changes.
	t.coordinator.tasks.Go(func() {
		if decision != nil && decision.Wait(t.ctx) != model.Succeeded {
			return // The next table finds out whether the decision was stored.
		}
		isSent := t.coordinator.sendMarkers(t.ctx, e.key, slices.Collect(maps.Keys(participants)), marker)
		if isSent && t.LockIfValid() {
			e.complete()
			t.mu.Unlock()
		}
	})
}

// sendMarkers repeats a marker until all participants have stored it. It returns false if ctx ends first.
func (c *Coordinator) sendMarkers(ctx context.Context, key txn.Key, missing []txn.Participant, m txn.Marker) bool {
	warnAt := c.config.Elapsed() + markerWarningDelay
	var warning sync.Once
	for pause := markerBackoff.Min; ; pause = markerBackoff.Next(pause) {
		errs := make([]error, len(missing))
		parallel.ForEach(len(missing), maxSenders, func(i int) { errs[i] = c.sendMarker(ctx, key, missing[i], m) })
		var failed []txn.Participant
		var cause error
		for i, err := range errs {
			if err != nil {
				failed = append(failed, missing[i])
				cause = err
			}
		}
		if len(failed) == 0 {
			return true
		}
		if !pace.Sleep(ctx, pause) {
			return false
		}
		if c.config.Elapsed() >= warnAt {
			warning.Do(func() {
				c.config.Log.Warn("cannot end a transaction in all of its shards and groups; retrying",
					"transactional_id", key.String(), "decision", m.Decision.String(), "missing", len(failed), "error", cause)
			})
		}
		missing = failed
	}
}

func (c *Coordinator) sendMarker(ctx context.Context, key txn.Key, p txn.Participant, m txn.Marker) error {
	if err := ctx.Err(); err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, route.CallTimeout)
	defer cancel()
	return c.resources[p.Kind].End(ctx, key, p, m)
}

// awaitBriefly waits up to conflictWait for a result of entry.requireMarkers.
func awaitBriefly(ctx context.Context, markers error) {
	if wait, mustWait := markers.(retryAfter); mustWait {
		ctx, cancel := context.WithTimeout(ctx, conflictWait)
		defer cancel()
		_ = wait(ctx) // The decision holds even if a marker is late.
	}
}

type resolveRequest struct {
	Transaction txn.Transaction `json:"transaction"`
	Participant txn.Participant `json:"participant"`
}

// Resolve implements txn.Coordinator. While t is open, the result is Undecided even if t does not include p, because p may
// still be enlisted.
func (c *Coordinator) Resolve(ctx context.Context, t txn.Transaction, p txn.Participant) (txn.Decision, error) {
	return resolveMethod.callFor(ctx, c, t.Key, resolveRequest{Transaction: t, Participant: p})
}

func (c *Coordinator) serveResolve(ctx context.Context, s *shard.Shard, r resolveRequest) (d txn.Decision, err error) {
	err = c.run(ctx, s, r.Transaction.Key.Tenant, func(t *table) error {
		d = txn.Abort
		e := t.entries[r.Transaction.Key] // The decision of an obsolete entry still holds.
		if e != nil && e.id == r.Transaction.ID && (e.state == Ongoing || e.includes(r.Participant)) {
			d = e.state.decision()
		}
		return nil
	})
	return d, err
}

// runResolver ends the transactions that local participants keep open although they are decided or forgotten.
func (c *Coordinator) runResolver(ctx context.Context) {
	// A recovery can lose the creation of the cache, although participants have open transactions.
	for ctx.Err() == nil && !c.IsInUse() && !c.config.Catalog.Lanes.AnyWasRecoveredAfter(0) {
		waitCtx, cancel := context.WithTimeout(ctx, resolveInterval)
		c.tables.AwaitStore(waitCtx)
		cancel()
	}
	for _, resource := range c.resources {
		c.tasks.Go(func() {
			var dueAges map[resolveRequest]time.Duration
			for pace.Sleep(ctx, resolveInterval) {
				dueAges = c.resolveOpen(ctx, resource, dueAges)
			}
		})
	}
}

// resolveOpen makes one pass over a resource. dueAges has the ages at which undecided transactions are examined again, and
// the result replaces it. The next pass repeats whatever has failed.
func (c *Coordinator) resolveOpen(
	ctx context.Context, resource txn.Resource, dueAges map[resolveRequest]time.Duration,
) map[resolveRequest]time.Duration {
	list, err := resource.ListOpen(ctx)
	if err != nil {
		c.config.Log.Debug("cannot list open transactions; retrying", "error", err)
		return dueAges
	}
	list = slices.DeleteFunc(list, func(o txn.Open) bool { return o.Age < resolveInterval })
	var mu sync.Mutex
	next := make(map[resolveRequest]time.Duration)
	parallel.ForEach(len(list), maxSenders, func(i int) {
		open := list[i]
		r := resolveRequest{Transaction: open.Transaction, Participant: open.Participant}
		due := min(dueAges[r], open.Age+maxResolveInterval) // The age starts again with each leadership.
		if open.Age >= due && ctx.Err() == nil && c.resolve(ctx, open) == nil {
			due = open.Age + min(open.Age, maxResolveInterval)
		}
		mu.Lock()
		defer mu.Unlock()
		next[r] = due
	})
	return next
}

// resolve applies the decision for an open transaction, if there is one.
func (c *Coordinator) resolve(ctx context.Context, open txn.Open) error {
	d, err := c.Resolve(ctx, open.Transaction, open.Participant)
	if err != nil || d == txn.Undecided {
		return err
	}
	if err := c.sendMarker(ctx, open.Key, open.Participant, txn.Marker{ID: open.ID, Decision: d}); err != nil {
		return err
	}
	c.resolved.Add(1)
	return nil
}
