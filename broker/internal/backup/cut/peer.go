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
	opPrepare = "prepare"
	opHold    = "hold"
	opRelease = "release"
	opDirect  = "direct" // runs the first three operations for the parts of all brokers
	opDrop    = "drop"
	opRenew   = "renew"
)

var (
	stepMethod = route.Method[Request, Response]{Name: "cut", IsUrgent: true}
	// readMethod returns the pinned snapshot of a part, or some of its data.
	readMethod = route.Method[readRequest, []byte]{Name: "cut_read"}
)

// Handlers returns the handlers for the calls of all brokers, including this one.
func (s *Service) Handlers() []route.Handler {
	return []route.Handler{stepMethod.Handler(s.Handle), readMethod.Handler(s.read)}
}

type readRequest struct {
	Part       Part               `json:"part"`
	IsSnapshot bool               `json:"snapshot,omitzero"`
	Ranges     []wal.MissingRange `json:"ranges,omitempty"`
}

// A Request applies an operation to parts that its receiver leads.
type Request struct {
	Op    string        `json:"op"`
	Parts []Part        `json:"parts"`
	Limit time.Duration `json:"limit_nanos,omitzero"` // hold
}

// A Response is the result of a Request.
type Response struct {
	Rest     time.Duration `json:"rest_nanos,omitzero"` // prepare: the time until the broker accepts a hold
	Revision uint64        `json:"revision,omitzero"`   // release, direct: of the catalog, if its lane is a part
}

// Handle executes a request on this broker. It blocks at most until ctx ends.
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
	default:
		err = fmt.Errorf("unknown operation %q of a backup; upgrade that node", r.Op)
	}
	return response, err
}

// call executes a request on a node.
func (s *Service) call(ctx context.Context, node cluster.NodeID, r Request) (Response, error) {
	return stepMethod.CallNode(ctx, s.config.Node.RPC(), node, r)
}

// Snapshot returns a copy of the snapshot that Take has pinned for a part.
func (s *Service) Snapshot(ctx context.Context, part Part) (*wal.Snapshot, error) {
	encoded, err := readMethod.CallNode(ctx, s.config.Node.RPC(), part.Node, readRequest{Part: part, IsSnapshot: true})
	if err != nil {
		return nil, err
	}
	return wal.ParseSnapshot(encoded)
}

// Fetch reads pinned data as wal.Pin.Fetch does. Its errors are meant for the operator, and have no type.
func (s *Service) Fetch(ctx context.Context, part Part, ranges []wal.MissingRange) ([]byte, error) {
	return readMethod.CallNode(ctx, s.config.Node.RPC(), part.Node, readRequest{Part: part, Ranges: ranges})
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
