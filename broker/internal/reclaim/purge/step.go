package purge

import (
	"context"
	"errors"
	"fmt"

	"felix/broker/api"
	"felix/broker/internal/shard/route"
)

// errUnsupported means that a response lacks the requested part.
var errUnsupported = errors.New("broker does not support storage requests; upgrade it")

// Method sends a Request to the Manager of another broker.
var Method = route.Method[Request, Response]{Name: "storage"}

// A Request asks a broker to run a step or, if Step is nil, for its disk use. It is part of the peer
// protocol.
type Request struct {
	Step *Step `json:"step,omitempty"`
}

// A Step is one of the three steps of a purge. Its first four fields identify it.
type Step struct {
	Initiator string `json:"coordinator"`
	PurgeID   int64  `json:"compaction_id"`
	Name      string `json:"name"` // api.PurgeKeys, PurgeChangelogs or PurgeLanes

	CatalogRevision uint64      `json:"catalog_revision,omitempty"` // the input of steps 1 and 2
	StreamID        uint64      `json:"stream_id,omitempty"`        // restricts step 1, unless it is AllStreams
	Committed       LaneIndexes `json:"committed,omitempty"`        // the input of step 3
}

// A Response has the one field that the Request asked for.
type Response struct {
	Usage *api.BrokerStorage `json:"usage,omitempty"`
	Step  *StepResult        `json:"step,omitempty"`
}

// A StepResult is the state of a step on one broker.
type StepResult struct {
	Ended     bool         `json:"ended"`
	Error     string       `json:"error,omitempty"`
	Committed LaneIndexes  `json:"committed,omitempty"` // the output of step 2
	Coverage  LaneCoverage `json:"coverage,omitempty"`  // the output of step 1
}

// A stepID identifies a Step.
type stepID struct {
	initiator string
	purgeID   int64
	name      string
}

// Handle is the handler of Method. It starts the requested step unless it has already done so, and
// waits up to route.PollWait for it. The step continues after ctx ends.
func (m *Manager) Handle(ctx context.Context, request Request) (Response, error) {
	if request.Step == nil {
		usage, err := m.config.Broker.Usage()
		return Response{Usage: &usage}, err
	}
	running, err := m.startStep(*request.Step)
	if err != nil {
		return Response{}, err
	}
	result, _ := running.Poll(ctx) // The zero result says that the step has not ended.
	return Response{Step: &result}, ctx.Err()
}

// startStep returns the running instance of step. A new step cancels its initiator's previous step.
func (m *Manager) startStep(step Step) (*route.LongCall[StepResult], error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.ctx.Err() != nil {
		return nil, errStopping
	}
	id := stepID{step.Initiator, step.PurgeID, step.Name}
	if previous := m.latestSteps[step.Initiator]; previous != id {
		m.steps.Remove(previous)
		m.latestSteps[step.Initiator] = id
	}
	return m.steps.Start(id, func(ctx context.Context) StepResult {
		result, err := m.runStep(ctx, step)
		switch {
		case err == nil:
			return result
		case m.ctx.Err() != nil:
			return StepResult{Ended: true, Error: errStopping.Error()}
		case ctx.Err() != nil:
			// The step was replaced, possibly by a delayed request for an older step. Its result
			// says that it has not ended, so an initiator that still wants it asks again.
			return StepResult{}
		}
		result.Error = err.Error()
		return result
	})
}

func (m *Manager) runStep(ctx context.Context, step Step) (result StepResult, err error) {
	result.Ended = true
	switch step.Name {
	case api.PurgeKeys:
		result.Coverage, err = m.config.Broker.CompactKeys(ctx, step)
	case api.PurgeChangelogs:
		result.Committed, err = m.config.Broker.RewriteChangelogs(ctx, step.CatalogRevision)
	case api.PurgeLanes:
		err = m.config.Broker.DefragmentLanes(ctx, step.Committed)
	default:
		err = fmt.Errorf("unknown step %q; upgrade this broker", step.Name)
	}
	return result, err
}
