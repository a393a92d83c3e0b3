package route

import (
	"context"
	"errors"
	"fmt"
	"time"

	"felix/broker/internal/base/errcode"
	"felix/broker/internal/base/model"
	"felix/core/pace"
	"felix/fanout"
	"felix/replicate"
)

// leaderHandlers holds the methods of leaders by name. It does not change after the initialization of the program.
var leaderHandlers = map[string]Handler{}

// Register sets the handler of a leader's method, and must be called from an init function. If the handler returns
// model.ErrNotLeader, the caller tries again.
func (m *Method[Q, R]) Register(handle func(context.Context, Target, Q) (R, error)) {
	m.handleTarget = handle
	addHandler(leaderHandlers, m.newHandler(m.callLocal))
}

// Call executes the method on the leader of t, which may be this node. It retries with exponential backoff
// while leadership changes, and then fails with ErrNoLeader. It fails with fanout.ErrDeleted instead of
// waiting for the leader of a deleted target.
func (m *Method[Q, R]) Call(ctx context.Context, t Target, q Q) (none R, _ error) {
	if m.ToLane {
		return m.callLane(ctx, t, q)
	}
	backoff := pace.Backoff{Min: leaderPollInterval, Max: LeaderWaitTimeout}
	for pause := backoff.Min; pause < backoff.Max; pause = backoff.Next(pause) {
		var result R
		node, err := AwaitLeader(ctx, t)
		if node != 0 {
			result, err = m.callLeader(ctx, current(t), node, q)
		} else if err == nil {
			result, err = m.callLocal(ctx, current(t), q)
		}
		mayRepeat := errors.Is(err, errNoResponse) && !m.AtMostOnce && ctx.Err() == nil
		if !mayRepeat && !errors.Is(err, model.ErrNotLeader) {
			return result, err
		}
		if t.Deleted() {
			return none, fmt.Errorf("%s: %w", t.Name(), fanout.ErrDeleted)
		}
		time.Sleep(pause)
	}
	return none, fmt.Errorf("%s: %w", t.Name(), ErrNoLeader)
}

// AwaitLeader blocks until t has a leader, for at most LeaderWaitTimeout. It returns the leader's node ID, or
// 0 if this node is the leader or t was deleted. The result applies to the last successor of t, because t may
// move meanwhile. The error wraps ErrNoLeader.
func AwaitLeader(ctx context.Context, t Target) (replicate.NodeID, error) {
	for waited := time.Duration(0); !t.Deleted(); waited += leaderPollInterval {
		t = current(t)
		if t.ServedLocally() {
			break
		}
		if node := t.Link().remoteLeader(); node != 0 {
			return node, nil
		}
		if waited >= LeaderWaitTimeout || ctx.Err() != nil {
			return 0, fmt.Errorf("%s: %w", t.Name(), ErrNoLeader)
		}
		time.Sleep(leaderPollInterval)
	}
	return 0, nil
}

func (m *Method[Q, R]) callLane(ctx context.Context, t Target, q Q) (none R, _ error) {
	k := t.Link()
	if k.LeadsOffCore() {
		return m.callLocal(ctx, t, q)
	}
	if node := k.remoteLeader(); node != 0 {
		return m.callLeader(ctx, t, node, q)
	}
	return none, fmt.Errorf("lane %d: %w", k.lane.ID(), ErrNoLeader)
}

func (m *Method[Q, R]) callLocal(ctx context.Context, t Target, q Q) (none R, _ error) {
	if !m.ToLane && !t.ServedLocally() {
		return none, model.ErrNotLeader
	}
	return m.handleTarget(ctx, t, q)
}

func (m *Method[Q, R]) callLeader(ctx context.Context, t Target, leader replicate.NodeID, q Q) (R, error) {
	result, err := m.callRemote(ctx, (*t.Link().router.peers.Load()).Endpoint(), t, leader, q)
	if errors.Is(err, errNotConnected) { // Nothing was sent, so the caller may look for the leader again.
		err = &errcode.Error{Code: errcode.Of(model.ErrNotLeader), Message: err.Error()}
	}
	return result, err
}
