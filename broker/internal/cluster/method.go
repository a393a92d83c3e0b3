package cluster

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"slices"

	"felix/broker/internal/shard/route"
)

// A Method is a blocking operation of a node, with the argument Q and the result R, which are encoded as JSON.
// A route.Method is its counterpart for the leader of a shard.
//
// A new method needs a gate, because earlier builds treat an unknown name as the empty name.
type Method[Q, R any] struct {
	// Name is unique, and is part of the peer protocol. The method with the empty name has no argument.
	Name string
	// IsUrgent, unless it is nil, selects the calls that do not wait behind bulk data. Their arguments and results
	// must be small, because they share a connection with heartbeats.
	IsUrgent func(Q) bool
}

// Bulk can be embedded in the result of a Method, to send data without an encoding.
type Bulk struct {
	Payload []byte `json:"-"`
}

func (b *Bulk) bulk() *Bulk { return b }

type hasBulk interface{ bulk() *Bulk }

// Call makes one attempt to execute the method on the node to. A call to another node blocks for at most
// route.CallTimeout without progress. Package errcode lists the errors that keep their identity. A call to l itself
// runs the handler directly, without an encoding and with ctx.
func (m Method[Q, R]) Call(ctx context.Context, l *LocalNode, to NodeID, q Q) (result R, _ error) {
	for _, h := range l.handlers {
		if handle, ok := h.handle.(func(context.Context, Q) (R, error)); ok && h.name == m.Name && to == l.ID() {
			return handle(ctx, q)
		}
	}
	n := l.member()
	if n == nil {
		return result, fmt.Errorf("node %d: %w %q", to, route.ErrUnknownMethod, m.Name)
	}
	payload, err := n.rpc.call(ctx, to, m.request(q), &result)
	if r, ok := any(&result).(hasBulk); ok {
		r.bulk().Payload = payload
	}
	return result, err
}

func (m Method[Q, R]) request(q Q) rpcRequest {
	arguments := map[string]Q{}
	if m.Name != "" {
		arguments[m.Name] = q
	}
	return rpcRequest{Query: mustEncodeJSON(arguments), IsUrgent: m.IsUrgent != nil && m.IsUrgent(q)}
}

// A Handler executes the calls of one Method.
type Handler struct {
	name   string
	handle any // the argument of Method.Handler
	serve  func(ctx context.Context, argument []byte) (result any, payload []byte, err error)
}

// Handler returns an element of Config.Handlers. handle must validate its argument, and be safe for concurrent use.
// Its context ends after route.CallTimeout; see LongCalls for operations that take longer.
func (m Method[Q, R]) Handler(handle func(context.Context, Q) (R, error)) Handler {
	return Handler{m.Name, handle, func(ctx context.Context, argument []byte) (_ any, payload []byte, _ error) {
		var q Q
		if err := json.Unmarshal(argument, &q); err != nil {
			return nil, nil, fmt.Errorf("invalid argument of method %q: %w", m.Name, err)
		}
		result, err := handle(ctx, q)
		if r, ok := any(&result).(hasBulk); ok {
			payload = r.bulk().Payload
		}
		return result, payload, err
	}}
}

// serveMethod passes the call in rpcRequest.Query to its handler.
func serveMethod(ctx context.Context, handlers []Handler, query []byte) (result any, payload []byte, err error) {
	var arguments map[string]json.RawMessage
	if err := json.Unmarshal(query, &arguments); err != nil {
		return nil, nil, err
	}
	// Earlier builds may add the name of another method with the value null.
	maps.DeleteFunc(arguments, func(_ string, argument json.RawMessage) bool { return string(argument) == "null" })
	if len(arguments) == 0 {
		arguments = map[string]json.RawMessage{"": []byte("{}")}
	}
	for _, h := range handlers {
		if argument, ok := arguments[h.name]; ok {
			return h.serve(ctx, argument)
		}
	}
	return nil, nil, fmt.Errorf("%w %q; upgrade that node", route.ErrUnknownMethod, slices.Sorted(maps.Keys(arguments)))
}
