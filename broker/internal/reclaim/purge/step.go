package purge

import (
	"context"
	"errors"
	"fmt"
	"time"

	"felix/broker/api"
)

// stepPollWait is how long Handle waits for a step before it responds that the step is still
// running. It is well below the cluster's RPC timeout.
const stepPollWait = 2 * time.Second

// errUnsupported means that a response lacks the requested part.
var errUnsupported = errors.New("broker does not support storage requests; upgrade it")

// A Query is the envelope that distinguishes a Request from the other queries between brokers.
type Query struct {
	Storage *Request `json:"storage"`
}

// A Request asks a broker to run a step or, if Step is nil, for its disk use. It is part of the peer
// protocol.
type Request struct {
	Step *Step `json:"step,omitempty"`
}

// A Step is one of the three steps of a forced compaction. Its first four fields identify it.
type Step struct {
	Coordinator   string `json:"coordinator"`
	CompactionID  int64  `json:"compaction_id"`
	Name          string `json:"name"`                   // api.CompactionKeys, CompactionChangelogs or CompactionLanes
	IsSecondRound bool   `json:"second_round,omitempty"` // restricts step 1 to streams that have gained shards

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

// A runningStep is a step that this broker is running or has finished.
type runningStep struct {
	Step
	cancel context.CancelFunc
	ended  chan struct{}
	result StepResult // valid once ended is closed
}

// Handle responds to a request from a coordinator. It starts the requested step unless it has
// already done so, and waits up to stepPollWait for it. The step continues after ctx ends.
func (m *Manager) Handle(ctx context.Context, request Request) (Response, error) {
	if request.Step == nil {
		usage, err := m.config.Broker.Usage()
		return Response{Usage: &usage}, err
	}
	running, err := m.startStep(*request.Step)
	if err != nil {
		return Response{}, err
	}
	select {
	case <-running.ended:
		return Response{Step: &running.result}, nil
	case <-time.After(stepPollWait):
		return Response{Step: &StepResult{}}, nil
	case <-ctx.Done():
		return Response{}, ctx.Err()
	}
}

// startStep returns the running instance of step. A new step cancels its coordinator's previous step.
func (m *Manager) startStep(step Step) (*runningStep, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.ctx.Err() != nil {
		return nil, errStopping
	}
	if previous := m.steps[step.Coordinator]; previous != nil {
		if previous.CompactionID == step.CompactionID && previous.Name == step.Name &&
			previous.IsSecondRound == step.IsSecondRound {
			return previous, nil
		}
		previous.cancel()
	}
	ctx, cancel := context.WithCancel(m.ctx)
	running := &runningStep{Step: step, cancel: cancel, ended: make(chan struct{})}
	m.steps[step.Coordinator] = running
	m.goroutines.Go(func() {
		defer close(running.ended)
		result, err := m.runStep(ctx, step)
		switch {
		case err == nil:
			running.result = result
		case m.ctx.Err() != nil:
			running.result = StepResult{Ended: true, Error: errStopping.Error()}
		case ctx.Err() == nil:
			result.Error = err.Error()
			running.result = result
		}
		// Otherwise the step was replaced, possibly by a delayed request for an older step. Its
		// result says that it has not ended, so a coordinator that still wants it asks again.
	})
	return running, nil
}

func (m *Manager) runStep(ctx context.Context, step Step) (result StepResult, err error) {
	result.Ended = true
	switch step.Name {
	case api.CompactionKeys:
		result.Coverage, err = m.config.Broker.CompactKeys(ctx, step)
	case api.CompactionChangelogs:
		result.Committed, err = m.config.Broker.CompactChangelogs(ctx, step.CatalogRevision)
	case api.CompactionLanes:
		err = m.config.Broker.CompactLanes(ctx, step.Committed)
	default:
		err = fmt.Errorf("unknown step %q; upgrade this broker", step.Name)
	}
	return result, err
}
