package broker

import (
	"context"
	"sync"
	"sync/atomic"
)

// A lifecycleState is a stage in the life of a Broker. A broker passes through the stages in the
// order below and never goes back.
type lifecycleState int32

const (
	stateStarting lifecycleState = iota
	stateServing
	stateDraining
	stateClosed
)

// A lifecycle tracks the stage of a broker. It is safe for concurrent use.
type lifecycle struct {
	current             atomic.Int32 // holds a lifecycleState
	drainDurationMillis atomic.Int64 // duration of Drain; 0 until it has finished
}

func (l *lifecycle) state() lifecycleState { return lifecycleState(l.current.Load()) }

// advance moves the lifecycle forward to s, unless it is already there or further. It returns
// false if the broker is closed.
func (l *lifecycle) advance(s lifecycleState) bool {
	for {
		old := l.current.Load()
		if lifecycleState(old) == stateClosed {
			return false
		}
		if old >= int32(s) || l.current.CompareAndSwap(old, int32(s)) {
			return true
		}
	}
}

// A taskGroup runs background tasks until the broker closes.
type taskGroup struct {
	ctx     context.Context
	cancel  context.CancelFunc
	running sync.WaitGroup
}

func newTaskGroup() *taskGroup {
	ctx, cancel := context.WithCancel(context.Background())
	return &taskGroup{ctx: ctx, cancel: cancel}
}

// start runs task on a new goroutine. The task must return when its context ends.
func (g *taskGroup) start(task func(context.Context)) { g.running.Go(func() { task(g.ctx) }) }

// stop ends the context of the tasks, and waits until they have returned.
func (g *taskGroup) stop() {
	g.cancel()
	g.running.Wait()
}
