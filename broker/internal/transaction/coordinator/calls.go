package coordinator

import (
	"context"
	"errors"
	"fmt"

	"felix/broker/internal/base/errcode"
	"felix/broker/internal/base/model"
	"felix/broker/internal/base/txn"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/route"
)

// This file takes requests to the broker that serves a shard of the cache.

var (
	enlistMethod   = newMethod("coordinator_enlist", (*Coordinator).serveEnlist)
	resolveMethod  = newMethod("coordinator_resolve", (*Coordinator).serveResolve)
	newKeyMethod   = newMethod("coordinator_new_key", (*Coordinator).serveNewKey)
	beginMethod    = newMethod("coordinator_begin", (*Coordinator).serveBegin)
	decideMethod   = newMethod("coordinator_decide", (*Coordinator).serveDecide)
	describeMethod = newMethod("coordinator_describe", (*Coordinator).serveDescribe)
	listMethod     = newMethod("coordinator_list", (*Coordinator).serveList)
	abortMethod    = newMethod("coordinator_abort", (*Coordinator).serveAbort)
)

// rejections lists the errors that a method returns. Any other error counts as txn.ErrUnavailable.
var rejections = []error{
	ErrDiskFull, ErrCommitted, ErrNotFound, ErrInvalidTimeout, ErrInvalidState,
	txn.ErrQuotaReached, txn.ErrStillEnding, txn.ErrNotOpen, txn.ErrUnknownProducer, txn.ErrFenced, txn.ErrUnavailable,
}

// asRejection returns an error that wraps only one of the rejections, or nil if err is nil.
func asRejection(err error) error {
	if rejection := errcode.Narrow(err, rejections...); rejection != nil || err == nil {
		return rejection
	}
	return fmt.Errorf("%w: %v", txn.ErrUnavailable, err)
}

// A method is an operation of the broker that serves a shard of the cache. It may be executed more than once.
type method[Q, R any] struct{ route.Method[Q, R] }

func newMethod[Q, R any](
	name string, serve func(*Coordinator, context.Context, *shard.Shard, Q) (R, error),
) *method[Q, R] {
	m := new(method[Q, R])
	m.Name = name
	shard.Handle(&m.Method, func(ctx context.Context, s *shard.Shard, q Q) (none R, _ error) {
		c, _ := s.Host().ServiceState(shard.TransactionService).(*Coordinator)
		if c == nil || s.Stream() != c.tables.Store() {
			return none, fmt.Errorf("%s does not store transactions", s.Target().Name())
		}
		result, err := serve(c, ctx, s, q)
		if errors.Is(err, ErrNotCoordinator) && ctx.Err() == nil {
			return none, model.ErrNotLeader
		}
		if err != nil {
			return none, asRejection(err)
		}
		return result, nil
	})
	return m
}

// call executes m on the broker that serves s.
func (m *method[Q, R]) call(ctx context.Context, s *shard.Shard, q Q) (R, error) {
	result, err := m.Call(ctx, s.Target(), q)
	return result, asRejection(err)
}

// callFor executes m on the coordinator of key.
func (m *method[Q, R]) callFor(ctx context.Context, c *Coordinator, key txn.Key, q Q) (none R, _ error) {
	s, err := c.Locate(ctx, key)
	if err != nil {
		return none, err
	}
	return m.call(ctx, s, q)
}
