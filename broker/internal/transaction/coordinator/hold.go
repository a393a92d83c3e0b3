package coordinator

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"felix/broker/internal/base/parallel"
	"felix/broker/internal/base/txn"
	"felix/broker/internal/shard"
)

// HoldLease is how long a hold lasts unless it is released. It limits the delay of commits if the holder fails.
const HoldLease = 5 * time.Second

var errHoldLost = errors.New("the hold on commits was interrupted")

// A hold delays a table's decisions to commit. It is not stored, so a new table does not know its token.
type hold struct {
	expiresAt time.Duration
	ended     chan struct{}
}

// HoldCommits serves the backups of cluster versions before compat.ConsistentCuts.
// It delays new decisions to commit in the whole cluster, and returns once all earlier commits have all their
// markers. The caller must call release once, within HoldLease of this call. If release returns nil, no transaction has
// committed between the two calls. After an error of either call, the caller may start again.
func (c *Coordinator) HoldCommits(ctx context.Context) (release func(context.Context) error, err error) {
	store := c.tables.Store()
	if store == nil {
		return c.checkUnused, nil
	}
	var tokens [shardCount]uint64
	release = func(ctx context.Context) error {
		return forEachShard(store, func(s *shard.Shard) error {
			if tokens[s.Index()] == 0 {
				return errHoldLost
			}
			_, err := releaseMethod.call(ctx, s, releaseRequest{Token: tokens[s.Index()]})
			return err
		})
	}
	// The trial keeps an unavailable coordinator or participant from delaying the commits of all others.
	for _, isTrial := range []bool{true, false} {
		err := forEachShard(store, func(s *shard.Shard) (err error) {
			tokens[s.Index()], err = holdMethod.call(ctx, s, holdRequest{IsTrial: isTrial})
			return err
		})
		if err != nil {
			_ = release(ctx) // The remaining holds expire.
			return nil, fmt.Errorf("hold the commits of transactions: %w", err)
		}
	}
	return release, nil
}

// checkUnused returns an error unless the cluster has never had a transaction.
func (c *Coordinator) checkUnused(ctx context.Context) error {
	if err := c.catchUp(ctx); err != nil {
		return err
	}
	if c.IsInUse() {
		return fmt.Errorf("%w by the first use of transactions; retry", errHoldLost)
	}
	return nil
}

// forEachShard calls f concurrently for all shards of the cache, and returns the first error.
func forEachShard(store *shard.Stream, f func(*shard.Shard) error) error {
	var errs [shardCount]error
	parallel.ForEach(shardCount, shardCount, func(i int) { errs[i] = f(store.Shards()[i]) })
	return cmp.Or(errs[:]...)
}

type holdRequest struct {
	// IsTrial only waits for the markers of the earlier commits, and returns no token.
	IsTrial bool `json:"trial,omitzero"`
}

// serveHold chooses the token itself, so that a late copy of the request cannot replace a hold that was lost.
func (c *Coordinator) serveHold(ctx context.Context, s *shard.Shard, r holdRequest) (token uint64, err error) {
	var held *table
	committing := make(map[txn.Key]retryAfter)
	err = c.run(ctx, s, "", func(t *table) error {
		held = t
		if !r.IsTrial {
			token = randomID()
			t.holds[token] = &hold{expiresAt: c.config.Elapsed() + HoldLease, ended: make(chan struct{})}
		}
		for e := range t.active {
			if e.state == PrepareCommit {
				committing[e.key] = t.retryWhenClosed(e.ended)
			}
		}
		return nil
	})
	if held == nil {
		return 0, err
	}
	ctx, cancel := context.WithTimeout(ctx, conflictWait)
	defer cancel()
	for key, wait := range committing {
		if err == nil && wait(ctx) != nil {
			err = fmt.Errorf("%w: the commit of %q has not reached all its shards and groups", txn.ErrStillEnding, key)
		}
	}
	if !held.LockIfValid() {
		return 0, ErrNotCoordinator
	}
	defer held.mu.Unlock()
	if err != nil {
		held.endHold(token)
	}
	return token, err
}

type releaseRequest struct {
	Token uint64 `json:"token"`
}

func (c *Coordinator) serveRelease(ctx context.Context, s *shard.Shard, r releaseRequest) (struct{}, error) {
	return struct{}{}, c.run(ctx, s, "", func(t *table) error {
		t.expireHolds()
		if t.holds[r.Token] == nil {
			return fmt.Errorf("%w by a change of the coordinator or by its limit of %v; retry", errHoldLost, HoldLease)
		}
		t.endHold(r.Token)
		return nil
	})
}

func (t *table) endHold(token uint64) {
	if h := t.holds[token]; h != nil {
		close(h.ended)
		delete(t.holds, token)
	}
}

func (t *table) expireHolds() {
	for token, h := range t.holds {
		if t.config.Elapsed() >= h.expiresAt {
			t.endHold(token)
		}
	}
}

// requireNoHold makes the operation wait while commits are held.
func (t *table) requireNoHold() error {
	for _, h := range t.holds {
		return t.retryWhenClosed(h.ended)
	}
	return nil
}
