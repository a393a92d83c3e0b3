package route

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"time"

	"felix/broker/internal/base/model"
	"felix/core"
	"felix/core/pace"
	"felix/core/silence"
	"felix/fanout"
	"felix/replicate"
	"felix/wal/record"
)

// CallTimeout limits how long a caller waits for another node, and how long its handler may run. The progress of a
// slow link prolongs both; see package silence.
const CallTimeout = 10 * time.Second

// A Method is a blocking operation of the leader, with the argument Q and the result R. Between nodes, both
// are encoded as JSON, except that a result of type []byte is sent as it is. Package errcode lists the
// errors that keep their identity. A cluster.Method is the counterpart for a given node.
type Method[Q, R any] struct {
	// Name is unique, and is part of the peer protocol.
	Name string
	// AtMostOnce marks a method that must not be repeated after its response was lost.
	AtMostOnce bool
	// ToLane makes one attempt at the leader of the target's lane, even if a move has fenced the target.
	ToLane bool

	handle func(context.Context, Target, Q) (R, error)
}

// methods holds the handlers by name. It does not change after the initialization of the program.
var methods = map[string]func(ctx context.Context, t Target, argument []byte) (any, error){}

// Register sets the method's handler, and must be called from an init function. The handler runs off the
// loops, and must validate its argument. If it returns model.ErrNotLeader, the caller tries again.
func (m *Method[Q, R]) Register(handle func(context.Context, Target, Q) (R, error)) {
	if methods[m.Name] != nil {
		panic("BUG: route: duplicate method " + m.Name)
	}
	m.handle = handle
	methods[m.Name] = func(ctx context.Context, t Target, argument []byte) (any, error) {
		var q Q
		if err := json.Unmarshal(argument, &q); err != nil {
			return nil, fmt.Errorf("invalid request for %s: %w", t.Name(), err)
		}
		return m.callLocal(ctx, t, q)
	}
}

// unknownMethod returns the error for a method without a handler. Its text is part of the peer protocol, because
// earlier builds neither send nor know its code.
func unknownMethod(name string) error {
	return fmt.Errorf("%w %q; upgrade this broker", ErrUnknownMethod, name)
}

// ServeCall executes the call of another node, and returns the arguments for EncodeResult. It blocks.
func ServeCall(ctx context.Context, t Target, method string, argument []byte) (value any, payload []byte, err error) {
	handle := methods[method]
	if handle == nil {
		return nil, nil, unknownMethod(method)
	}
	value, err = handle(ctx, t, argument)
	if payload, isRaw := value.([]byte); isRaw {
		return nil, payload, err
	}
	return value, nil, err
}

// Call executes the method on the leader of t, which may be this node. It retries with exponential backoff
// while leadership changes, and then fails with ErrNoLeader. It fails with fanout.ErrDeleted instead of
// waiting for the leader of a deleted target. It must not be called on an event loop.
func (m *Method[Q, R]) Call(ctx context.Context, t Target, q Q) (none R, _ error) {
	if m.ToLane {
		return m.callLane(ctx, t, q)
	}
	backoff := pace.Backoff{Min: leaderPollInterval, Max: LeaderWaitTimeout}
	for pause := backoff.Min; pause < backoff.Max; pause = backoff.Next(pause) {
		var result R
		node, err := AwaitLeader(ctx, t)
		if node != 0 {
			result, err = m.callRemote(ctx, current(t), node, q)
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
		return m.callRemote(ctx, t, node, q)
	}
	return none, fmt.Errorf("lane %d: %w", k.lane.ID(), ErrNoLeader)
}

func (m *Method[Q, R]) callLocal(ctx context.Context, t Target, q Q) (none R, _ error) {
	if !m.ToLane && !t.ServedLocally() {
		return none, model.ErrNotLeader
	}
	return m.handle(ctx, t, q)
}

func (m *Method[Q, R]) callRemote(ctx context.Context, t Target, node replicate.NodeID, q Q) (result R, _ error) {
	c := &call{target: t, method: m.Name, argument: mustEncodeJSON(q), done: make(chan model.Outcome, 1)}
	c.flight = flight{to: node, waiter: c, isCall: true}
	payload, err := c.await(ctx, &result)
	if raw, isRaw := any(&result).(*[]byte); isRaw {
		*raw = payload
	}
	if _, isCursor := err.(*fanout.CursorError); err != nil && !isCursor {
		err = fmt.Errorf("node %s: %w", (*t.Link().router.peers.Load()).NodeName(node), err)
	}
	return result, err
}

// A call is one attempt of a Method at another node.
type call struct {
	flight   flight
	target   Target
	method   string
	argument []byte
	done     chan model.Outcome // capacity 1, so that a send never blocks the loop
	result   []byte             // valid after a receive from done
}

// await passes the call to the loop of its target, and returns the results of ParseResult.
func (c *call) await(ctx context.Context, value any) (payload []byte, err error) {
	k := c.target.Link()
	source := func() time.Duration { return k.transfers().CallSilence(c.flight.to) }
	ctx, cancel := silence.WithTimeout(ctx, CallTimeout, source) // in case the loop is stalled
	defer cancel()
	k.lane.Core().EnqueueOffCore(c.send)
	select {
	case o := <-c.done:
		switch o {
		case model.Succeeded:
			return c.parseResult(value)
		case model.NotLeader:
			return nil, errNotConnected
		}
	case <-(*k.router.peers.Load()).Done():
		return nil, core.ErrClosed
	case <-ctx.Done():
	}
	return nil, errNoResponse
}

// parseResult is like ParseResult, and also recognizes ErrUnknownMethod from a build that has no code for it.
func (c *call) parseResult(value any) (payload []byte, err error) {
	payload, err = ParseResult(c.result, value)
	if err != nil && err.Error() == unknownMethod(c.method).Error() {
		return nil, unknownMethod(c.method)
	}
	return payload, err
}

func (c *call) send(l *core.Loop) {
	k, f := c.target.Link(), &c.flight
	k.startFlight(l, f, CallTimeout)
	head := record.AppendUvarints(nil, FrameCall, k.lane.ID(), f.id, c.target.ID())
	if k.isClosed || !k.router.send(f.to, replicate.ChannelBulk, record.AppendBytes(head, c.method), c.argument) {
		k.endFlight(l, f.id, f.to, model.NotLeader, nil)
	}
}

func (c *call) onResponse(_ *core.Loop, o model.Outcome, body []byte) {
	c.result = body
	c.done <- o
}

// OnResultOffCore passes a result frame, without its kind and lane, to its caller. It does not block.
func (k *Link) OnResultOffCore(from replicate.NodeID, result []byte) {
	f := record.NewDecoder(result)
	if id := f.Uvarint(); !f.Failed() {
		k.lane.Core().EnqueueOffCore(func(l *core.Loop) { k.endFlight(l, id, from, model.Succeeded, f.Rest()) })
	}
}
