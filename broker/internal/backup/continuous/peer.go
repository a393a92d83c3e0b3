package continuous

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"felix/broker/internal/backup"
	"felix/broker/internal/cluster"
	"felix/broker/internal/objstore/bucket"
	"felix/broker/internal/shard/route"
	"felix/wal"
)

// An upload can take longer than route.CallTimeout. A request therefore runs in the background, and its sender polls it.
const (
	// pollWait is how long a query waits for the result of its request.
	pollWait = route.CallTimeout / 4
	// callLease is the time without a query after which a request is cancelled, and after which an unused pin is released.
	callLease = 2 * route.CallTimeout
	// maxCalls limits the requests of other brokers that run at a time. Further requests are rejected.
	maxCalls = 4096
	// noticeTimeout limits a request whose failure is harmless.
	noticeTimeout = time.Second
)

// A PeerQuery is the part of a peer query that addresses the Archiver.
type PeerQuery struct {
	Archiver *Request `json:"archiver,omitempty"`
}

// A Request has an ID and one other field, which selects the operation.
type Request struct {
	ID uint64 `json:"id"` // random
	// Poll waits for the result of the earlier request with the same ID.
	Poll bool `json:"poll,omitzero"`

	Prepare   *stepRequest    `json:"prepare,omitempty"`
	Pin       *stepID         `json:"pin,omitempty"`
	Upload    *stepID         `json:"upload,omitempty"`
	Release   *stepID         `json:"release,omitempty"`
	Histories *historyRequest `json:"histories,omitempty"`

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
	Revisions  uint64     `json:"revisions,omitzero"`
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
	// controller then ends the timeline, or starts a base if it is of an earlier release.
	Chain backup.Chain `json:"chain"`
	// IsComplete is set if Chain has all data of the pinned snapshot, which ends at the log entry Index.
	IsComplete bool   `json:"complete,omitzero"`
	Index      uint64 `json:"index"`
	LiveBytes  int64  `json:"live_bytes"` // the size of the lane's retained data
}

// A historyRequest asks for the sum of the revisions of the streams' histories in a lane. Each change raises that sum.
type historyRequest struct {
	Lane            uint64   `json:"lane"`
	Streams         []uint64 `json:"streams"` // in ascending order
	PauseCompaction bool     `json:"pause_compaction,omitzero"`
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
	if node == localNode {
		return a.execute(ctx, r)
	}
	r.ID = a.config.Random()
	for ; ; r = (Request{ID: r.ID, Poll: true}) {
		var response Response
		if err := a.config.Node().Query(ctx, node, PeerQuery{&r}, &response); err != nil {
			return Response{}, temporaryError{err}
		}
		if response.Error != "" {
			err := fmt.Errorf("node %s: %s", a.config.Catalog.Layout().NodeName(node), response.Error)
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

// Handle responds to the query of another broker. It blocks for a few seconds at most.
func (a *Archiver) Handle(ctx context.Context, r Request) (Response, error) {
	if !r.Poll {
		err := a.calls.start(r.ID, func(ctx context.Context) Response {
			response, err := a.execute(ctx, r)
			if err != nil {
				return Response{Error: err.Error(), IsTemporary: isTemporary(err) || ctx.Err() != nil}
			}
			return response
		})
		if err != nil {
			return Response{}, err
		}
	}
	return a.calls.poll(ctx, r.ID)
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
	case r.Histories != nil:
		response.Revisions, err = a.uploader.sumRevisions(ctx, *r.Histories)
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

// A callTable holds the requests of other brokers until their results have been collected.
type callTable struct {
	elapsed func() time.Duration
	tasks   sync.WaitGroup

	mu    sync.Mutex
	ctx   context.Context         // ends all requests
	calls map[uint64]*inboundCall // nil unless the table is open
}

type inboundCall struct {
	cancel   context.CancelFunc
	result   chan Response // has capacity 1
	polledAt time.Duration
}

func (t *callTable) open(ctx context.Context) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.ctx = ctx
	t.calls = map[uint64]*inboundCall{}
}

// close waits for the running requests. The context of open must have ended.
func (t *callTable) close() {
	t.mu.Lock()
	t.calls = nil
	t.mu.Unlock()
	t.tasks.Wait()
}

func (t *callTable) start(id uint64, run func(context.Context) Response) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	switch {
	case t.calls == nil:
		return errors.New("the broker is starting or stopping; try again")
	case len(t.calls) >= maxCalls:
		return fmt.Errorf("%d requests of the continuous backup are running; try again", maxCalls)
	case t.calls[id] != nil:
		return nil
	}
	ctx, cancel := context.WithCancel(t.ctx)
	c := &inboundCall{cancel: cancel, result: make(chan Response, 1), polledAt: t.elapsed()}
	t.calls[id] = c
	t.tasks.Go(func() {
		defer cancel()
		c.result <- run(ctx)
	})
	return nil
}

func (t *callTable) poll(ctx context.Context, id uint64) (Response, error) {
	t.mu.Lock()
	c := t.calls[id]
	if c != nil {
		c.polledAt = t.elapsed()
	}
	t.mu.Unlock()
	if c == nil {
		return Response{}, errors.New("a request of the continuous backup was interrupted; try again")
	}
	ctx, cancel := context.WithTimeout(ctx, pollWait)
	defer cancel()
	select {
	case <-ctx.Done():
		return Response{IsRunning: true}, nil
	case response := <-c.result:
		t.mu.Lock()
		defer t.mu.Unlock()
		delete(t.calls, id)
		return response, nil
	}
}

// expire cancels the requests whose senders have stopped polling.
func (t *callTable) expire() {
	t.mu.Lock()
	defer t.mu.Unlock()
	for id, c := range t.calls {
		if t.elapsed()-c.polledAt > callLease {
			c.cancel()
			delete(t.calls, id)
		}
	}
}
