package continuous

import (
	"context"
	"errors"
	"time"

	"felix/broker/internal/base/errcode"
	"felix/broker/internal/cluster"
	"felix/broker/internal/shard/route"
)

// An upload can take longer than route.CallTimeout. A call therefore runs in the background, and its sender polls it.
const (
	// callLease is the time without a poll after which a call is cancelled, and after which an unused pin is released.
	callLease = 2 * route.CallTimeout
	// noticeTimeout limits a call whose failure is harmless.
	noticeTimeout = time.Second
)

type none = struct{}

var (
	// prepareMethod returns a finding if the last object of the chain is missing or corrupt. The step then starts a new
	// chain.
	prepareMethod = newMethod("archiver_prepare", func(a *Archiver, ctx context.Context, r stepRequest) (string, error) {
		return a.uploader.prepare(ctx, r)
	})
	pinMethod = newMethod("archiver_pin", func(a *Archiver, ctx context.Context, id stepID) (none, error) {
		return none{}, a.uploader.pin(ctx, id)
	})
	uploadMethod = newMethod("archiver_upload", func(a *Archiver, ctx context.Context, id stepID) (stepResult, error) {
		return a.uploader.upload(ctx, id)
	})
	releaseMethod = newMethod("archiver_release", func(a *Archiver, _ context.Context, id stepID) (none, error) {
		a.uploader.release(id)
		return none{}, nil
	})
	pointMethod  = newMethod("archiver_point", (*Archiver).servePoint)
	reportMethod = newMethod("archiver_report", func(a *Archiver, _ context.Context, r report) (none, error) {
		a.status.accept(r)
		return none{}, nil
	})
	isDrainingMethod = newMethod("archiver_is_draining", func(a *Archiver, _ context.Context, _ none) (bool, error) {
		return a.isDraining.Load(), nil
	})
)

// Handlers returns the handlers for the calls of other brokers. a is nil on a broker without an object store.
func (a *Archiver) Handlers() []route.Handler {
	return []route.Handler{
		prepareMethod.handler(a), pinMethod.handler(a), uploadMethod.handler(a), releaseMethod.handler(a),
		pointMethod.handler(a), reportMethod.handler(a), isDrainingMethod.handler(a),
	}
}

// A method is an operation of an Archiver that may take any time.
type method[Q, R any] struct {
	route.Method[poll[Q], *R] // The result is nil while the call is running.

	execute func(*Archiver, context.Context, Q) (R, error)
}

// A poll waits for the result of a call. The first poll has the argument, and starts the call.
type poll[Q any] struct {
	ID       uint64 `json:"id"` // random
	Argument *Q     `json:"argument,omitzero"`
}

// A callResult holds the results of a method. Its result is a pointer.
type callResult struct {
	result any
	err    error
}

func newMethod[Q, R any](name string, execute func(*Archiver, context.Context, Q) (R, error)) *method[Q, R] {
	return &method[Q, R]{route.Method[poll[Q], *R]{Name: name}, execute}
}

// call executes m on a node, and blocks until it has ended.
func (m *method[Q, R]) call(ctx context.Context, a *Archiver, node cluster.NodeID, q Q) (zero R, _ error) {
	if node == a.config.Node.ID() {
		return m.execute(a, ctx, q) // needs neither polls nor a lease
	}
	for p := (poll[Q]{a.config.Random(), &q}); ; p.Argument = nil {
		result, err := m.CallNode(ctx, a.config.Node.RPC(), node, p)
		if err != nil {
			return zero, classifyCallError(err)
		}
		if result != nil {
			return *result, nil
		}
	}
}

// classifyCallError marks the error of a call to another node as temporary, unless that node has ruled that out.
func classifyCallError(err error) error {
	if errcode.Match(err, errcode.ErrBackupFailed, route.ErrUnknownMethod) != nil {
		return err
	}
	return temporaryError{err}
}

// notify is like call for a request that may be lost.
func (m *method[Q, R]) notify(ctx context.Context, a *Archiver, node cluster.NodeID, q Q) {
	ctx, cancel := context.WithTimeout(ctx, noticeTimeout)
	defer cancel()
	_, _ = m.call(ctx, a, node, q)
}

// handler returns a handler that blocks for at most route.PollWait.
func (m *method[Q, R]) handler(a *Archiver) route.Handler {
	return m.Handler(func(ctx context.Context, p poll[Q]) (*R, error) {
		call, err := m.findOrStart(a, p)
		if err != nil {
			return nil, err
		}
		o, hasEnded := call.Poll(ctx)
		if hasEnded {
			a.calls.Remove(p.ID)
		}
		result, _ := o.result.(*R)
		return result, o.err
	})
}

func (m *method[Q, R]) findOrStart(a *Archiver, p poll[Q]) (*route.LongCall[callResult], error) {
	if a == nil {
		return nil, lastingError("it has no object store; start every broker with the same object_store")
	}
	if call := a.calls.Find(p.ID); call != nil {
		return call, nil
	}
	if p.Argument == nil {
		return nil, errors.New("a request of the continuous backup was interrupted; try again")
	}
	return a.calls.Start(p.ID, func(ctx context.Context) callResult {
		result, err := m.execute(a, ctx, *p.Argument)
		if err != nil && !isTemporary(err) && ctx.Err() == nil {
			err = lastingError(err.Error())
		}
		return callResult{&result, err}
	})
}

// lastingError returns an error that does not count as temporary on the calling node.
func lastingError(message string) error {
	return &errcode.Error{Code: errcode.Of(errcode.ErrBackupFailed), Message: message}
}
