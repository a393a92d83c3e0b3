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

// A response holds either the result or the error of a method. An error without a code counts as txn.ErrUnavailable.
type response[R any] struct {
	Result R                                   `json:"result,omitzero"`
	Error  *errcode.Error[errcode.Transaction] `json:"error,omitzero"`
}

// A method is an operation of the broker that serves a shard of the cache. It may be executed more than once.
type method[Q, R any] struct{ route.Method[Q, response[R]] }

func newMethod[Q, R any](
	name string, serve func(*Coordinator, context.Context, *shard.Shard, Q) (R, error),
) *method[Q, R] {
	m := new(method[Q, R])
	m.Name = name
	shard.Handle(&m.Method, func(ctx context.Context, s *shard.Shard, q Q) (none response[R], _ error) {
		c, _ := s.Host().ServiceState(shard.TransactionService).(*Coordinator)
		if c == nil || s.Stream() != c.tables.Store() {
			return none, fmt.Errorf("%s does not store transactions", s.Target().Name())
		}
		result, err := serve(c, ctx, s, q)
		switch {
		case errors.Is(err, ErrNotCoordinator) && ctx.Err() == nil:
			return none, model.ErrNotLeader
		case err != nil:
			return response[R]{Error: errcode.Encode[errcode.Transaction](err)}, nil
		}
		return response[R]{Result: result}, nil
	})
	return m
}

// call executes m on the broker that serves s.
func (m *method[Q, R]) call(ctx context.Context, s *shard.Shard, q Q) (none R, _ error) {
	r, err := m.Call(ctx, s.Target(), q)
	switch {
	case err != nil:
		return none, fmt.Errorf("%w: %v", txn.ErrUnavailable, err)
	case r.Error != nil:
		return none, r.Error
	}
	return r.Result, nil
}

// callFor executes m on the coordinator of key.
func (m *method[Q, R]) callFor(ctx context.Context, c *Coordinator, key txn.Key, q Q) (none R, _ error) {
	s, err := c.Locate(ctx, key)
	if err != nil {
		return none, err
	}
	return m.call(ctx, s, q)
}
