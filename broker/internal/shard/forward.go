package shard

import (
	"bytes"
	"errors"
	"fmt"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard/route"
	"felix/core"
)

// This file makes shards the targets of package route, and resolves and authorizes the requests that other
// nodes forward.

// A routeTarget is a Shard with the methods of route.Target.
type routeTarget Shard

// Target returns the shard as the target of requests to its leader. Any goroutine may call it.
func (s *Shard) Target() route.Target { return (*routeTarget)(s) }

// Of reverses Shard.Target.
func Of(t route.Target) *Shard { return (*Shard)(t.(*routeTarget)) }

func (t *routeTarget) ID() uint64          { return model.ShardID(t.stream.ID, t.index) }
func (t *routeTarget) Name() string        { return t.stream.ShardName(t.index) }
func (t *routeTarget) Link() *route.Link   { return (*Shard)(t).Lane().link }
func (t *routeTarget) ServedLocally() bool { return (*Shard)(t).ServedLocally() }
func (t *routeTarget) Deleted() bool       { return t.stream.Deleted() }
func (t *routeTarget) Closed() bool        { return t.deleted }
func (t *routeTarget) Order() *route.Order { return &t.order }

func (t *routeTarget) Successor() route.Target {
	if next := t.Move.successor.Load(); next != nil {
		return next.Target()
	}
	return nil
}

// MustQueue reports whether an ordered request must be passed to route.Enqueue, because this broker cannot
// serve it directly. A leader also uses the queue while older requests are still in it, to preserve their order.
func (s *Shard) MustQueue() bool {
	ln := s.Lane()
	if ln == nil || s.deleted {
		return false
	}
	return ln.link.HasQueued() || !s.ServedLocally() || s.order.AwaitsPredecessor || s.order.IsRetired
}

// decoders holds the arguments of HandleForwarded, by route.Kind.
var decoders [256]func(*Forwarded) error

// HandleForwarded registers the decoder of a kind of request, and must be called from an init function. decode
// runs off the loop. It reads the request's fields and returns the result of AcceptOrdered or AcceptUnordered.
// An error closes the connection.
func HandleForwarded(kind route.Kind, decode func(*Forwarded) error) {
	if decoders[kind] != nil {
		panic(fmt.Sprintf("BUG: shard: duplicate request kind %d", kind))
	}
	decoders[kind] = decode
}

// An Inbound is a request that another node has forwarded to a shard.
type Inbound interface {
	route.Inbound
	// Bind stores the request's shard and validates the request. Shards, the log and the wire encoders panic
	// on invalid input, and a faulty peer must not be able to crash this broker.
	Bind(*Shard) error
}

// A Forwarded is a frame of requests from another node.
type Forwarded struct {
	route.RequestFrame
	directory Directory
	lane      *Lane

	// The latest permission that the current caller was found to have.
	allowedStream *Stream
	allowedAccess model.Access
}

// ParseRequestsOffCore decodes, validates and authorizes a request frame without its kind and lane. The
// result is a task that executes the requests.
func (ln *Lane) ParseRequestsOffCore(d Directory, from NodeID, requests []byte) (*Forwarded, error) {
	f := &Forwarded{RequestFrame: ln.link.ReadRequestsOffCore(from, requests), directory: d, lane: ln}
	for f.Next() {
		if f.IsNewCaller {
			f.allowedStream = nil
		}
		if decoders[f.Kind] == nil {
			return nil, fmt.Errorf("%w: unknown request kind %d", route.ErrBadFrame, f.Kind)
		}
		if err := decoders[f.Kind](f); err != nil {
			return nil, fmt.Errorf("%w: forwarded request: %w", route.ErrBadFrame, err)
		}
	}
	if !f.Done() {
		return nil, route.ErrBadFrame
	}
	return f, nil
}

var errBadFields = errors.New("a field is truncated or out of range, or a flag is unknown")

// AcceptOrdered adds a decoded request, which has the given forwarding state and needs access. It first waits
// until this broker knows that the stream has senderShards shards, which may be 0.
func (f *Forwarded) AcceptOrdered(
	in Inbound, state *route.ForwardState, access model.Access, senderShards uint32,
) error {
	if f.Failed() {
		return errBadFields
	}
	s, rejection := f.resolveOrdered(senderShards)
	if s == nil {
		f.AddOrdered(in, state, nil, rejection)
		return nil
	}
	if s.raftLane.Load() != f.lane {
		return fmt.Errorf("%s is not in lane %d", s.Target().Name(), f.lane.ID())
	}
	f.AddOrdered(in, state, &s.order, f.authorize(s.stream, access))
	return in.Bind(s)
}

// resolveOrdered returns the shard that the current request names, or nil and the outcome with which to
// reject the request. If the sender knows of a later move or growth, it waits for the catalog. Responding with
// Moved instead would let the following requests overtake this request once the catalog has caught up.
func (f *Forwarded) resolveOrdered(senderShards uint32) (*Shard, model.Outcome) {
	d := f.directory
	s, outcome := findTarget(d, f.TargetID)
	if s == nil {
		return nil, outcome
	}
	if stream := s.stream; stream.ShardCount() < senderShards {
		if !d.AwaitCatalog(func() bool { return stream.ShardCount() >= senderShards || stream.Deleted() }) {
			return nil, model.NoLeader
		}
		s = s.Current()
	}
	if s.Move.lastMove.Load() < f.LastMove {
		behind := s
		if !d.AwaitCatalog(func() bool { return behind.Move.HasEnded(f.LastMove) }) {
			return nil, model.NoLeader
		}
		s = s.Current()
	}
	switch {
	case s.stream.Deleted():
		return nil, model.StreamDeleted
	case s.Placement().Generation > f.LastMove:
		return nil, model.Moved
	}
	return s, model.Pending
}

// AcceptUnordered adds a decoded request that needs access. wait is nil unless it is a long poll; see
// route.RequestFrame.AddUnordered.
func (f *Forwarded) AcceptUnordered(in Inbound, access model.Access, wait *core.Timer) error {
	if f.Failed() {
		return errBadFields
	}
	s, rejection := findTarget(f.directory, f.TargetID)
	if s != nil {
		if err := in.Bind(s); err != nil {
			return err
		}
		rejection = model.NotLeader // if one of the two nodes has not applied a move yet
		if s.raftLane.Load() == f.lane {
			rejection = f.authorize(s.stream, access)
		}
	}
	f.AddUnordered(in, wait, rejection)
	return nil
}

// authorize returns Pending if the current caller has the permission, and otherwise Forbidden.
func (f *Forwarded) authorize(stream *Stream, access model.Access) model.Outcome {
	last := &f.allowedAccess
	switch {
	case len(f.Caller) == 0:
	case stream == f.allowedStream && access.Object == last.Object && access.Op == last.Op &&
		bytes.Equal(access.Name, last.Name):
	case f.directory.Authorize(f.Caller, stream, access):
		f.allowedStream = stream
		f.allowedAccess = access
	default:
		return model.Forbidden
	}
	return model.Pending
}

// findTarget is Directory.Shard for the result of route.Target.ID.
func findTarget(d Directory, id uint64) (*Shard, model.Outcome) {
	stream, index, _ := model.ParseStorageID(id)
	return d.Shard(stream, index)
}
