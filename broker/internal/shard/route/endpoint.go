package route

import (
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard/lane"
	"felix/core"
	"felix/core/pace"
	"felix/core/silence"
	"felix/replicate"
	"felix/wal/record"
)

// maxInboundCalls limits the calls of other nodes that run at a time. Further calls are rejected. The limit is high
// because each client of another node may be reading from this node.
const maxInboundCalls = 1 << 16

var (
	// errNotConnected means that the request was not sent.
	errNotConnected = errors.New("not connected")
	// errNoResponse means that the request may or may not have been executed.
	errNoResponse = errors.New("no response")
	errBusy       = errors.New("too many concurrent peer requests; retry")
)

// EndpointConfig configures an Endpoint. Its functions must be safe for concurrent use. A broker that never receives a
// frame needs no ProcessID, FindTarget, Transfers or Elapsed.
type EndpointConfig struct {
	Self replicate.NodeID
	// Handlers has one element for each method of a node that this broker serves.
	Handlers []Handler

	// ProcessID is random. It keeps the responses to a previous process from matching new calls.
	ProcessID uint64
	// Send transmits a frame at once. It returns false if the frame was dropped.
	Send func(to replicate.NodeID, channel int, head []byte, parts ...[]byte) bool
	// FindTarget returns the target with an ID, or nil. It may block briefly.
	FindTarget func(id uint64) Target
	NodeName   func(replicate.NodeID) string
	Transfers  *lane.Transfers
	Elapsed    func() time.Duration
}

// An Endpoint sends and serves the calls of one node. It is safe for concurrent use.
type Endpoint struct {
	config   EndpointConfig
	ctx      context.Context
	handlers map[string]Handler

	inbound      sync.WaitGroup
	inboundCount atomic.Int32

	mu      sync.Mutex
	lastID  uint64
	pending map[uint64]pendingCall
}

// A pendingCall is an outbound call that awaits its response.
type pendingCall struct {
	to       replicate.NodeID
	link     *Link       // nil unless the call is meant for the leader of that link's lane
	response chan []byte // capacity 1; receives nil if the call fails
}

// NewEndpoint returns an endpoint whose calls, in both directions, are canceled when ctx ends.
func NewEndpoint(ctx context.Context, c EndpointConfig) *Endpoint {
	e := &Endpoint{
		config: c, ctx: ctx, handlers: map[string]Handler{}, lastID: c.ProcessID >> 1, pending: map[uint64]pendingCall{},
	}
	for _, h := range c.Handlers {
		addHandler(e.handlers, h)
	}
	return e
}

func addHandler(handlers map[string]Handler, h Handler) {
	if handlers[h.name].serve != nil || leaderHandlers[h.name].serve != nil {
		panic("BUG: route: duplicate method " + h.name)
	}
	handlers[h.name] = h
}

// Wait blocks until the calls of other nodes have ended. No more frames may arrive.
func (e *Endpoint) Wait() { e.inbound.Wait() }

func (e *Endpoint) callSilence(node replicate.NodeID) silence.Source {
	return func() time.Duration { return e.config.Transfers.CallSilence(node) }
}

func channelOf(isUrgent bool) int {
	if isUrgent {
		return replicate.ChannelConsensus
	}
	return replicate.ChannelBulk
}

// roundTrip sends a call to another node, and waits up to CallTimeout for its encoded result. t may be nil.
func (e *Endpoint) roundTrip(
	ctx context.Context, to replicate.NodeID, t Target, method string, isUrgent bool, argument []byte,
) ([]byte, error) {
	ctx, cancel := silence.WithTimeout(ctx, CallTimeout, e.callSilence(to))
	defer cancel()
	c := pendingCall{to: to, response: make(chan []byte, 1)}
	var targetID uint64
	if t != nil {
		c.link, targetID = t.Link(), t.ID()
	}
	e.mu.Lock()
	e.lastID++
	id := e.lastID
	e.pending[id] = c
	e.mu.Unlock()
	defer e.complete(id, to, nil)

	head := record.AppendUvarints(nil, FrameCall, id, record.PackFlags(isUrgent), targetID)
	if !e.config.Send(to, channelOf(isUrgent), record.AppendBytes(head, method), argument) {
		return nil, errNotConnected
	}
	select {
	case response := <-c.response:
		if response != nil {
			return response, nil
		}
	case <-e.ctx.Done():
		return nil, core.ErrClosed
	case <-ctx.Done():
	}
	return nil, errNoResponse
}

// complete ends a pending call, unless it was sent to another node than the given one.
func (e *Endpoint) complete(id uint64, node replicate.NodeID, response []byte) {
	e.mu.Lock()
	defer e.mu.Unlock()
	if c, ok := e.pending[id]; ok && c.to == node {
		delete(e.pending, id)
		c.response <- response
	}
}

// Abandon fails the pending calls to a node.
func (e *Endpoint) Abandon(node replicate.NodeID) {
	e.abandon(func(c pendingCall) bool { return c.to == node })
}

// AbandonFormerLeaders fails the pending calls to those of the given nodes that no longer lead the call's target, so
// that Method.Call can try the next leader.
func (e *Endpoint) AbandonFormerLeaders(nodes []replicate.NodeID) {
	if len(nodes) > 0 {
		e.abandon(func(c pendingCall) bool {
			return c.link != nil && c.link.Leader().Node != c.to && slices.Contains(nodes, c.to)
		})
	}
}

func (e *Endpoint) abandon(isLost func(pendingCall) bool) {
	e.mu.Lock()
	defer e.mu.Unlock()
	for _, id := range slices.Sorted(maps.Keys(e.pending)) { // sorted for deterministic simulations
		if c := e.pending[id]; isLost(c) {
			delete(e.pending, id)
			c.response <- nil
		}
	}
}

// Receive handles a FrameCall or FrameResult, and takes ownership of it. It does not block. After an error the caller
// must close the connection.
func (e *Endpoint) Receive(from replicate.NodeID, frame []byte) error {
	f := record.NewDecoder(frame)
	kind, id := f.Uvarint(), f.Uvarint()
	if kind == FrameResult && !f.Failed() {
		e.complete(id, from, f.Rest())
		return nil
	}
	var isUrgent bool
	f.UnpackFlags(&isUrgent)
	targetID, method, argument := f.Uvarint(), string(f.Bytes()), f.Rest()
	if f.Failed() {
		return ErrBadFrame
	}
	head := record.AppendUvarints(nil, FrameResult, id)
	respond := func(result [][]byte) bool { return e.config.Send(from, channelOf(isUrgent), head, result...) }
	if e.inboundCount.Add(1) > maxInboundCalls {
		e.inboundCount.Add(-1)
		respond(encodeError(errBusy))
		return nil
	}
	e.inbound.Go(func() {
		defer e.inboundCount.Add(-1)
		start := e.config.Elapsed()
		commitSilence := func() time.Duration { return e.config.Transfers.CommitSilence(e.config.Self) }
		ctx, cancel := silence.WithTimeout(e.ctx, CallTimeout, commitSilence)
		defer cancel()
		result := e.serve(ctx, targetID, method, argument)
		// Retry, because the outbound connection may be full, or may come up a moment after the inbound connection.
		for !respond(result) {
			hasExpired := silence.HasExpired(CallTimeout, e.config.Elapsed()-start, e.callSilence(from))
			if hasExpired || !pace.Sleep(e.ctx, resendInterval) {
				return
			}
		}
	})
	return nil
}

// serve executes the call of another node, and returns its encoded result.
func (e *Endpoint) serve(ctx context.Context, targetID uint64, method string, argument []byte) [][]byte {
	if h, ok := e.handlers[method]; ok {
		return h.serve(ctx, nil, argument)
	}
	h, ok := leaderHandlers[method]
	if !ok {
		return encodeError(unknownMethod(method))
	}
	t := e.config.FindTarget(targetID)
	if t == nil {
		return encodeError(model.ErrNotLeader)
	}
	return h.serve(ctx, t, argument)
}
