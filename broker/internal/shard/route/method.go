package route

import (
	"context"
	"encoding/json"
	"fmt"
	"time"

	"felix/core/silence"
	"felix/fanout"
	"felix/replicate"
)

// CallTimeout limits how long a caller waits for another node, and how long its handler may run. The progress of a
// slow link prolongs both; see package silence. LongCalls runs the operations that take longer.
const CallTimeout = 10 * time.Second

// A Method is a blocking operation of a broker, with the argument Q and the result R. It belongs either to the leader
// of a target (Register and Call) or to a node (Handler and CallNode).
//
// If this broker is the receiver, the handler runs on the calling goroutine, and nothing is encoded or copied. Between
// nodes, Q and R are encoded as JSON, except that a result of type []byte or an embedded Bulk is sent as it is. Package
// errcode lists the errors that keep their identity. A handler must validate its argument, and be safe for concurrent
// use. No call may be made on an event loop.
type Method[Q, R any] struct {
	// Name is unique, and is part of the peer protocol.
	Name string
	// IsUrgent marks a method whose calls do not wait behind bulk data. Its argument and its result must be small,
	// because they share a connection with heartbeats.
	IsUrgent bool
	// AtMostOnce keeps Call from repeating the method after its response was lost.
	AtMostOnce bool
	// ToLane makes Call try only the leader of the target's lane, once, even if a move has fenced the target.
	ToLane bool

	handleTarget func(context.Context, Target, Q) (R, error)
}

// A Handler executes the calls of one Method.
type Handler struct {
	name   string
	handle any // the typed function, for local calls of a node
	serve  func(ctx context.Context, t Target, argument []byte) (result [][]byte)
}

// Handler returns the handler of a node's method, for EndpointConfig.Handlers.
func (m *Method[Q, R]) Handler(handle func(context.Context, Q) (R, error)) Handler {
	h := m.newHandler(func(ctx context.Context, _ Target, q Q) (R, error) { return handle(ctx, q) })
	h.handle = handle
	return h
}

func (m *Method[Q, R]) newHandler(handle func(context.Context, Target, Q) (R, error)) Handler {
	return Handler{name: m.Name, serve: func(ctx context.Context, t Target, argument []byte) [][]byte {
		var q Q
		if err := json.Unmarshal(argument, &q); err != nil {
			return encodeError(fmt.Errorf("invalid argument of method %q: %w", m.Name, err))
		}
		result, err := handle(ctx, t, q)
		if err != nil {
			return encodeError(err)
		}
		return encodeResult(&result)
	}}
}

// CallNode makes one attempt to execute the method on a node, which may be this node. It blocks for at most
// CallTimeout without progress.
func (m *Method[Q, R]) CallNode(ctx context.Context, e *Endpoint, node replicate.NodeID, q Q) (none R, _ error) {
	if node != e.config.Self {
		return m.callRemote(ctx, e, nil, node, q)
	}
	handle, ok := e.handlers[m.Name].handle.(func(context.Context, Q) (R, error))
	if !ok {
		return none, unknownMethod(m.Name)
	}
	ctx, cancel := silence.WithTimeout(ctx, CallTimeout, e.callSilence(node))
	defer cancel()
	defer context.AfterFunc(e.ctx, cancel)()
	return handle(ctx, q)
}

// callRemote makes one attempt at another node. t is nil for the method of a node.
func (m *Method[Q, R]) callRemote(
	ctx context.Context, e *Endpoint, t Target, node replicate.NodeID, q Q,
) (result R, _ error) {
	response, err := e.roundTrip(ctx, node, t, m.Name, m.IsUrgent, mustEncodeJSON(q))
	if err == nil {
		err = parseResult(response, &result)
	}
	if _, isCursor := err.(*fanout.CursorError); err != nil && !isCursor {
		err = fmt.Errorf("node %s: %w", e.config.NodeName(node), err)
	}
	return result, err
}

func unknownMethod(name string) error {
	return fmt.Errorf("%w %q; upgrade this broker", ErrUnknownMethod, name)
}
