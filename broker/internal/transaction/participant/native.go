package participant

import (
	"cmp"
	"context"
	"errors"
	"sync"

	"felix/broker/internal/base/parallel"
	"felix/broker/internal/base/txn"
	"felix/broker/internal/base/txnindex"
	"felix/broker/internal/shard"
)

// A NativeJoin joins shards to one attempt of a transaction of the Go client, under their standing guards if possible.
// The attempt must send each batch only once, and may commit only after all batches were acknowledged. A NativeJoin is
// not safe for concurrent use.
type NativeJoin struct {
	shards []*shard.Shard
	tokens []uint64 // of the standing guards; 0 if unknown

	started txn.ID // the argument of Start, or zero
	cancel  context.CancelFunc
	calls   sync.WaitGroup
	errs    []error // by shard; valid when calls is done
}

// NewNativeJoin must be called before the coordinator is asked to begin the transaction, because only a guard that is
// older than the transaction detects all of its markers. The caller must close the result.
func NewNativeJoin(shards []*shard.Shard) *NativeJoin {
	j := &NativeJoin{shards: shards, tokens: make([]uint64, len(shards)), errs: make([]error, len(shards))}
	for i, s := range shards {
		j.tokens[i] = s.TransactionState().StandingGuard.Load()
	}
	return j
}

// Start begins to join the shards in the background, and does not block. The coordinator need not have stored t yet,
// because a join stores nothing. Only the first call has an effect.
func (j *NativeJoin) Start(ctx context.Context, t txn.Transaction) {
	if j.cancel != nil {
		return
	}
	j.started = t.ID
	ctx, j.cancel = context.WithCancel(ctx)
	j.calls.Go(func() {
		parallel.ForEach(len(j.shards), maxParallelCalls, func(i int) {
			j.errs[i] = txnindex.ErrGuardLost
			if j.tokens[i] != 0 {
				j.errs[i] = confirm(ctx, j.shards[i], t, j.tokens[i])
			}
		})
	})
}

// Finish blocks until all shards accept the batches of t, which the coordinator must have stored with these shards. It
// uses Join for the shards without a valid standing guard, and returns one of the errors of Join.
func (j *NativeJoin) Finish(ctx context.Context, c txn.Coordinator, t txn.Transaction) error {
	j.Start(ctx, t)
	j.calls.Wait()
	var missing []*shard.Shard
	for i, err := range j.errs {
		switch {
		case j.started != t.ID || errors.Is(err, txnindex.ErrGuardLost):
			missing = append(missing, j.shards[i])
		case err != nil:
			return err
		}
	}
	if len(missing) == 0 {
		return nil
	}
	_, errs := Join(ctx, c, txn.Enlistment{Key: t.Key, Producer: t.ID.Producer}, missing)
	return cmp.Or(errs...)
}

// Close interrupts the calls of Start and waits for them. A join that gets neither a batch nor a marker expires.
func (j *NativeJoin) Close() {
	if j.cancel != nil {
		j.cancel()
	}
	j.calls.Wait()
}
