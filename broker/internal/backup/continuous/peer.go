package continuous

import (
	"context"
	"errors"
	"fmt"
	"time"

	"felix/broker/internal/backup"
	"felix/broker/internal/cluster"
	"felix/broker/internal/objstore/bucket"
	"felix/broker/internal/shard/route"
	"felix/wal"
)

// An upload can take longer than route.CallTimeout. A request therefore runs in the background, and its sender polls it.
const (
	// callLease is the time without a query after which a request is cancelled, and after which an unused pin is released.
	callLease = 2 * route.CallTimeout
	// noticeTimeout limits a request whose failure is harmless.
	noticeTimeout = time.Second
)

// Method sends a Request to the Archiver of another broker.
var Method = route.Method[Request, Response]{Name: "archiver"}

// A Request has an ID and one other field, which selects the operation.
type Request struct {
	ID uint64 `json:"id"` // random
	// Poll waits for the result of the earlier request with the same ID.
	Poll bool `json:"poll,omitzero"`

	Prepare *stepRequest `json:"prepare,omitempty"`
	Pin     *stepID      `json:"pin,omitempty"`
	Upload  *stepID      `json:"upload,omitempty"`
	Release *stepID      `json:"release,omitempty"`

	Point      *pointRequest `json:"point,omitempty"`
	Report     *report       `json:"report,omitempty"`
	IsDraining bool          `json:"is_draining,omitzero"`
}

// A Response is the result of a Request.
type Response struct {
	IsRunning   bool   `json:"running,omitzero"` // The sender must poll.
	Error       string `json:"error,omitzero"`
	IsTemporary bool   `json:"temporary,omitzero"`

	// Corruption is set by Prepare if the last object of the chain is missing or corrupt. The step then starts a new chain.
	Corruption string     `json:"corruption,omitzero"`
	Step       stepResult `json:"step,omitzero"`
	Report     report     `json:"report,omitzero"`
	IsDraining bool       `json:"is_draining,omitzero"`
}

// A track is a sequence of steps that run one after another. A lane has one for the rounds and one for a new base.
type track struct {
	Lane   uint64 `json:"lane"`
	IsBase bool   `json:"base,omitzero"`
}

type stepID struct {
	track
	Token uint64 `json:"token"` // random
}

type stepRequest struct {
	stepID
	Timeline bucket.Timeline `json:"timeline"`
	Chain    backup.Chain    `json:"chain"`
	// LostInOldChain lists the only records that a new base may lack.
	LostInOldChain []wal.MissingRange `json:"lost_in_old_chain,omitempty"`
}

type stepResult struct {
	// Chain extends or replaces the chain of the request. It is empty if the lane has lost entries of that chain. The
	// controller then ends the timeline.
	Chain backup.Chain `json:"chain"`
	// IsComplete is set if Chain has all data of the pinned snapshot, which ends at the log entry Index.
	IsComplete bool   `json:"complete,omitzero"`
	Index      uint64 `json:"index"`
	LiveBytes  int64  `json:"live_bytes"` // the size of the lane's retained data
}

type pointRequest struct {
	Verify bool `json:"verify,omitzero"`
	Base   bool `json:"base,omitzero"`
}

// A temporaryError is caused by a change in the cluster, such as an election or a move, so a prompt retry is worthwhile.
type temporaryError struct{ error }

func (e temporaryError) Unwrap() error { return e.error }

func isTemporary(err error) bool { return errors.As(err, new(temporaryError)) }

// call executes a request on a node, and blocks until it has ended.
func (a *Archiver) call(ctx context.Context, node cluster.NodeID, r Request) (Response, error) {
	if node == a.config.Node.ID() {
		return a.execute(ctx, r)
	}
	r.ID = a.config.Random()
	for ; ; r = (Request{ID: r.ID, Poll: true}) {
		response, err := Method.CallNode(ctx, a.config.Node.RPC(), node, r)
		if err != nil {
			return Response{}, temporaryError{err}
		}
		if response.Error != "" {
			err := fmt.Errorf("node %s: %s", a.config.Node.Layout().NodeName(node), response.Error)
			if response.IsTemporary {
				err = temporaryError{err}
			}
			return Response{}, err
		}
		if !response.IsRunning {
			return response, nil
		}
	}
}

// notify is like call for a request that may be lost and has no result.
func (a *Archiver) notify(ctx context.Context, node cluster.NodeID, r Request) {
	ctx, cancel := context.WithTimeout(ctx, noticeTimeout)
	defer cancel()
	_, _ = a.call(ctx, node, r)
}

// Handle is the handler of Method. It blocks for at most route.PollWait.
func (a *Archiver) Handle(ctx context.Context, r Request) (Response, error) {
	call, err := a.findOrStart(r)
	if err != nil {
		return Response{}, err
	}
	response, hasEnded := call.Poll(ctx)
	if !hasEnded {
		return Response{IsRunning: true}, nil
	}
	a.calls.Remove(r.ID)
	return response, nil
}

func (a *Archiver) findOrStart(r Request) (*route.LongCall[Response], error) {
	if call := a.calls.Find(r.ID); call != nil {
		return call, nil
	}
	if r.Poll {
		return nil, errors.New("a request of the continuous backup was interrupted; try again")
	}
	return a.calls.Start(r.ID, func(ctx context.Context) Response {
		response, err := a.execute(ctx, r)
		if err != nil {
			return Response{Error: err.Error(), IsTemporary: isTemporary(err) || ctx.Err() != nil}
		}
		return response
	})
}

func (a *Archiver) execute(ctx context.Context, r Request) (response Response, err error) {
	switch {
	case r.Prepare != nil:
		response.Corruption, err = a.uploader.prepare(ctx, *r.Prepare)
	case r.Pin != nil:
		err = a.uploader.pin(ctx, *r.Pin)
	case r.Upload != nil:
		response.Step, err = a.uploader.upload(ctx, *r.Upload)
	case r.Release != nil:
		a.uploader.release(*r.Release)
	case r.Point != nil:
		response.Report, err = a.servePoint(ctx, *r.Point)
	case r.Report != nil:
		a.status.accept(*r.Report)
	case r.IsDraining:
		response.IsDraining = a.isDraining.Load()
	default:
		err = errors.New("unknown request of the continuous backup; upgrade that node")
	}
	return response, err
}
