package purge

import (
	"context"
	"fmt"

	"felix/broker/api"
	"felix/broker/internal/shard/route"
)

var (
	usageMethod = route.Method[struct{}, api.BrokerStorage]{Name: "storage_usage"}
	stepMethod  = route.Method[Step, StepResult]{Name: "purge_step"}
)

// Handlers returns the handlers for the calls of [Local].
func (m *Manager) Handlers() []route.Handler {
	usage := func(context.Context, struct{}) (api.BrokerStorage, error) { return m.config.Broker.Usage() }
	return []route.Handler{usageMethod.Handler(usage), stepMethod.Handler(m.serveStep)}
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

// serveStep starts a step unless it has already done so, and waits up to route.PollWait for it. The step continues
// after ctx ends.
func (m *Manager) serveStep(ctx context.Context, step Step) (StepResult, error) {
	running, err := m.startStep(step)
	if err != nil {
		return StepResult{}, err
	}
	result, _ := running.Poll(ctx) // The zero result says that the step has not ended.
	return result, ctx.Err()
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
