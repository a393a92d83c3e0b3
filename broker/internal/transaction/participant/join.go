package participant

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"

	"felix/broker/internal/base/errcode"
	"felix/broker/internal/base/model"
	"felix/broker/internal/base/parallel"
	"felix/broker/internal/base/txn"
	"felix/broker/internal/base/txnindex"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/route"
	"felix/core"
	"felix/fanout"
)

const (
	// maxParallelCalls limits the goroutines of one Join.
	maxParallelCalls = 16
	// joinBytes is the state memory that a tenant must have left for a join. It covers a new index and a long key.
	joinBytes = 2048
)

var (
	guardCall   = route.Method[txn.Producer, uint64]{Name: "txn_guard"}
	confirmCall = route.Method[confirmRequest, uint64]{Name: "txn_confirm"}
)

func init() {
	shard.Handle(&guardCall, serveGuard)
	shard.Handle(&confirmCall, serveConfirm)
}

type confirmRequest struct {
	Transaction txn.Transaction `json:"transaction"`
	Token       uint64          `json:"token"`
}

// call executes a step of a join on the leader of s, and returns the errors of Join.
func call[Q any](ctx context.Context, m *route.Method[Q, uint64], s *shard.Shard, q Q) (uint64, error) {
	if !s.Stream().Config.Durable {
		return 0, fmt.Errorf("%s: %w", s.Target().Name(), txn.ErrInMemory)
	}
	token, err := m.Call(ctx, s.Target(), q)
	rejection := errcode.Narrow(err, txn.ErrQuotaReached, txn.ErrStillEnding, txn.ErrNotOpen, txnindex.ErrUnreadable)
	switch {
	case s.Stream().Deleted() || errors.Is(err, fanout.ErrDeleted):
		return 0, fanout.ErrDeleted
	case rejection != nil:
		return 0, rejection
	case err != nil:
		return 0, fmt.Errorf("%w: %w", model.ErrNotLeader, err)
	}
	return token, nil
}

// Participant returns the name of the records of s.
func Participant(s *shard.Shard) txn.Participant {
	return txn.Participant{Kind: txn.Records, Stream: s.Stream().ID, Shard: s.Index()}
}

// Joined returns the transaction of a producer if this broker leads s and s has joined it. It neither waits for the
// loop nor allocates. The shard checks the result again for each append.
func Joined(s *shard.Shard, key txn.Key, p txn.Producer) (id txn.ID, ok bool) {
	x := s.TransactionState().Index()
	if x == nil || !s.ServedLocally() {
		return txn.ID{}, false
	}
	return x.JoinedOffCore(key, p)
}

// Join makes one or more shards accept the batches of a producer's open transaction, and returns its ID. It works on
// any broker, and calls c.Enlist once, with the shards added to e.Participants.
//
// errs is nil if all shards have joined, and otherwise has an element for each shard. An error is that of Enlist, or
// wraps an error of package txn, fanout.ErrDeleted, txnindex.ErrUnreadable, or model.ErrNotLeader if a retry may succeed.
func Join(ctx context.Context, c txn.Coordinator, e txn.Enlistment, shards []*shard.Shard) (id txn.ID, errs []error) {
	errs = make([]error, len(shards))
	tokens := make([]uint64, len(shards))
	parallel.ForEach(len(shards), maxParallelCalls, func(i int) {
		tokens[i], errs[i] = call(ctx, &guardCall, shards[i], e.Producer)
	})
	if !slices.Contains(errs, nil) {
		return txn.ID{}, errs
	}
	e.Participants = slices.Clip(e.Participants)
	for i, s := range shards {
		if errs[i] == nil {
			e.Participants = append(e.Participants, Participant(s))
		}
	}
	id, err := c.Enlist(ctx, e)
	parallel.ForEach(len(shards), maxParallelCalls, func(i int) {
		if errs[i] == nil {
			errs[i] = err
		}
		if errs[i] == nil {
			errs[i] = confirm(ctx, shards[i], txn.Transaction{Key: e.Key, ID: id}, tokens[i])
		}
	})
	if errors.Join(errs...) == nil {
		return id, nil
	}
	return id, errs
}

// confirm completes a join of s, and remembers the standing guard in the response.
func confirm(ctx context.Context, s *shard.Shard, t txn.Transaction, token uint64) error {
	standing, err := call(ctx, &confirmCall, s, confirmRequest{t, token})
	if t.Key.IsNative {
		s.TransactionState().StandingGuard.Store(standing)
	}
	return err
}

// checkJoinMemory returns an error if the tenant lacks the memory for a join of p. It runs on the loop of s.
func checkJoinMemory(s *shard.Shard, p txn.Producer) error {
	if x := s.TransactionState().Index(); (x == nil || !x.IsOpen(p.ID)) && !s.Tenant().AllowsState(joinBytes) {
		return fmt.Errorf("%w: no state memory is left for %s; see `felix doctor`", txn.ErrQuotaReached, s.Target().Name())
	}
	return nil
}

func serveGuard(_ context.Context, s *shard.Shard, p txn.Producer) (uint64, error) {
	var token uint64
	err := changeIndex(s, func(l *core.Loop) (err error) {
		if err := checkJoinMemory(s, p); err != nil {
			return err
		}
		// A random token differs from those of other leaders, lanes and processes. Its value has no other effect.
		token, err = s.TransactionState().EnsureIndex().Guard(p.ID, rand.Uint64(), l.Now())
		return err
	})
	return token, err
}

func serveConfirm(_ context.Context, s *shard.Shard, q confirmRequest) (uint64, error) {
	key := q.Transaction.Key
	if q.Transaction.ID.Producer.ID == 0 || max(len(key.Tenant), len(key.Namespace), len(key.Name)) > txn.MaxNameBytes {
		return 0, fmt.Errorf("a transaction needs a producer, and names of at most %d bytes", txn.MaxNameBytes)
	}
	var standing uint64
	err := changeIndex(s, func(l *core.Loop) error {
		x := s.TransactionState().Index()
		if x == nil {
			return txnindex.ErrGuardLost
		}
		if x.IsStandingGuard(q.Token) {
			if err := checkJoinMemory(s, q.Transaction.ID.Producer); err != nil {
				return err
			}
		}
		if key.IsNative {
			standing = x.StandingGuard(rand.Uint64())
		}
		return x.Confirm(q.Transaction, q.Token, l.Now())
	})
	return standing, err
}

// changeIndex runs a step of a join on the loop of s.
func changeIndex(s *shard.Shard, change func(*core.Loop) error) error {
	if !hasDurableRecords(s) {
		return fmt.Errorf("%s is not a shard of a durable stream", s.Target().Name())
	}
	return onLeader(s, func(l *core.Loop) error {
		err := change(l)
		state := s.TransactionState()
		state.OnChanged()
		state.Shard.ScheduleChecks(l)
		return err
	})
}

func hasDurableRecords(s *shard.Shard) bool {
	config := &s.Stream().Config
	return config.Durable && config.Kind != model.KindCache
}

// onLeader runs f on the loop of s, if this broker serves s.
func onLeader(s *shard.Shard, f func(*core.Loop) error) (err error) {
	if failed := s.Host().RunOffCore(func(l *core.Loop) {
		err = s.UnavailableErr()
		if err == nil {
			err = f(l)
		}
	}); failed != nil {
		return failed
	}
	return err
}
