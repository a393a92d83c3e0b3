package cut

import (
	"context"
	"fmt"
	"sync"
	"time"

	"felix/broker/internal/cluster"
	"felix/broker/internal/shard/route"
	"felix/wal"
)

// noticeTimeout limits a request whose failure is harmless.
const noticeTimeout = time.Second

// The values of Request.Op, which are part of the peer protocol.
const (
	opPrepare  = "prepare"
	opHold     = "hold"
	opRelease  = "release"
	opDirect   = "direct" // runs the first three operations for the parts of all brokers
	opDrop     = "drop"
	opRenew    = "renew"
	opSnapshot = "snapshot"
	opFetch    = "fetch"
)

// Method sends a Request to another broker.
var (
	Method = route.Method[Request, Response]{Name: "cut", IsUrgent: true}
	// ReadMethod is like Method for the operations that return bulk data.
	ReadMethod = route.Method[Request, Response]{Name: "cut_read"}
)

// A Request applies an operation to parts that its receiver leads.
type Request struct {
	Op     string             `json:"op"`
	Parts  []Part             `json:"parts"`
	Limit  time.Duration      `json:"limit_nanos,omitzero"` // hold
	Ranges []wal.MissingRange `json:"ranges,omitempty"`     // fetch
}

// A Response is the result of a Request.
type Response struct {
	Rest       time.Duration `json:"rest_nanos,omitzero"` // prepare: the time until the broker accepts a hold
	Revision   uint64        `json:"revision,omitzero"`   // release, direct: of the catalog, if its lane is a part
	route.Bulk               // snapshot, fetch
}

// Handle is the handler of Method. It blocks at most until ctx ends.
func (s *Service) Handle(ctx context.Context, r Request) (response Response, err error) {
	switch r.Op {
	case opPrepare:
		response.Rest, err = s.prepare(r.Parts)
	case opHold:
		err = s.hold(r.Parts, min(r.Limit, MaxDistantHold))
	case opRelease:
		response.Revision, err = s.release(ctx, r.Parts)
	case opDirect:
		response.Revision, err = s.holdAll(ctx, r.Parts, false, func() {})
	case opDrop:
		s.drop(r.Parts)
	case opRenew:
		err = s.renew(r.Parts)
	case opSnapshot, opFetch:
		response.Payload, err = s.read(r)
	default:
		err = fmt.Errorf("unknown operation %q of a backup; upgrade that node", r.Op)
	}
	return response, err
}

// call executes a request on a node.
func (s *Service) call(ctx context.Context, node cluster.NodeID, r Request) (Response, error) {
	method := &Method
	if r.Op == opSnapshot || r.Op == opFetch {
		method = &ReadMethod
	}
	return method.CallNode(ctx, s.config.Node.RPC(), node, r)
}

// Snapshot returns a copy of the snapshot that Take has pinned for a part.
func (s *Service) Snapshot(ctx context.Context, part Part) (*wal.Snapshot, error) {
	response, err := s.call(ctx, part.Node, Request{Op: opSnapshot, Parts: []Part{part}})
	if err != nil {
		return nil, err
	}
	return wal.ParseSnapshot(response.Payload)
}

// Fetch reads pinned data as wal.Pin.Fetch does. Its errors are meant for the operator, and have no type.
func (s *Service) Fetch(ctx context.Context, part Part, ranges []wal.MissingRange) ([]byte, error) {
	response, err := s.call(ctx, part.Node, Request{Op: opFetch, Parts: []Part{part}, Ranges: ranges})
	return response.Payload, err
}

// Renew restarts the leases of pins. It ignores errors, because the next use of a lost pin reports the loss.
func (s *Service) Renew(ctx context.Context, parts []Part) { s.notify(ctx, opRenew, parts) }

// Drop ends the holds and releases the pins of parts, even if ctx has ended. Those of an unreachable broker expire.
func (s *Service) Drop(ctx context.Context, parts []Part) {
	s.notify(context.WithoutCancel(ctx), opDrop, parts)
}

func (s *Service) notify(ctx context.Context, op string, parts []Part) {
	ctx, cancel := context.WithTimeout(ctx, noticeTimeout)
	defer cancel()
	var calls sync.WaitGroup
	for _, b := range s.brokersOf(parts) {
		calls.Go(func() { _, _ = s.call(ctx, b.node, Request{Op: op, Parts: b.parts}) })
	}
	calls.Wait()
}
