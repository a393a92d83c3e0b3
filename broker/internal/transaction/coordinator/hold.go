package coordinator

import (
	"context"
	"errors"
	"fmt"
	"time"

	"felix/broker/internal/base/txn"
	"felix/broker/internal/shard"
)

// This file serves the backups that earlier builds take without a cut, before compat.ConsistentCuts. Such a backup
// holds the decisions to commit in every shard, and waits for the markers of the earlier commits. If all its releases
// succeed, no transaction has committed in between.

// holdLease is how long a hold lasts unless it is released. It limits the delay of commits if the holder fails.
const holdLease = 5 * time.Second

var errHoldLost = errors.New("the hold on commits was interrupted")

// A hold delays a table's decisions to commit. It is not stored, so a new table does not know its token.
type hold struct {
	expiresAt time.Duration
	ended     chan struct{}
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
			t.holds[token] = &hold{expiresAt: c.config.Elapsed() + holdLease, ended: make(chan struct{})}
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
			return fmt.Errorf("%w by a change of the coordinator or by its limit of %v; retry", errHoldLost, holdLease)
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
