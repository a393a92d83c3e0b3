package service

import (
	"sync"

	"felix/core"
)

// A Completer receives the end of a request.
type Completer interface {
	// OnComplete is called exactly once, on the core that submitted the request, when the service
	// and the shard have finished with it. The request then belongs to the caller again.
	OnComplete(l *core.Loop)
}

// CompleterFunc adapts a function to the Completer interface.
type CompleterFunc func(l *core.Loop)

// OnComplete calls f.
func (f CompleterFunc) OnComplete(l *core.Loop) { f(l) }

// A Handler is a Completer for a request that can time out.
type Handler interface {
	Completer
	// OnTimeout is called on the core that submitted the request if the shard has not responded
	// within Limits.AckWait. err has KindTimeout. The shard still owns the request and may apply
	// it, and OnComplete follows when it has responded.
	OnTimeout(l *core.Loop, err error)
}

// A Dispatcher sends the requests of one core's clients to the cores that own their shards, and
// completes them when they return. It is a poller of its core's loop, and its methods must be called
// on that loop unless their names end in OffCore.
type Dispatcher struct {
	service *Service
	loop    *core.Loop
	core    core.ID
	slots   *core.Slots

	// toOwner and toOrigin collect the publishes of the current pass, indexed by destination core.
	// Poll sends them.
	toOwner, toOrigin []*coreBatch
	openBatches       int // number of non-nil entries in both

	inFlight   deadlineList[*Batch]     // batches with incomplete publishes; Limits.AckWait
	queued     deadlineList[*Batch]     // batches with acknowledged publishes that wait for a slot; Limits.QueueWait
	operations deadlineList[*operation] // cache and group operations that can time out; Limits.AckWait

	counters      publishCounters
	countersDirty bool // counters or slots have changed since shared was updated
	shared        sharedCounters
}

func newDispatcher(s *Service, loop *core.Loop) *Dispatcher {
	cores := len(s.config.Group.Loops())
	d := &Dispatcher{
		service:  s,
		loop:     loop,
		core:     loop.ID(),
		slots:    core.NewSlots(s.limits.Load().Slots),
		toOwner:  make([]*coreBatch, cores),
		toOrigin: make([]*coreBatch, cores),
	}
	d.inFlight.onTimer = d.expirePublishes
	d.queued.onTimer = d.rejectQueuedPublishes
	d.operations.onTimer = d.expireOperations
	return d
}

// Slots returns the core's publish slots, so that a test can occupy them. Stats reflects the changes
// that the caller makes in the current task.
func (d *Dispatcher) Slots() *core.Slots {
	d.countersDirty = true
	return d.slots
}

// Poll implements core.Poller. It sends the publishes that this pass has collected for other cores,
// and makes the counters visible to Stats.
func (d *Dispatcher) Poll(l *core.Loop) (work int) {
	if d.openBatches > 0 {
		work = d.openBatches
		d.openBatches = 0
		sendBatches(l, d.toOwner)
		sendBatches(l, d.toOrigin)
	}
	if d.countersDirty {
		d.countersDirty = false
		d.shared.update(&d.counters, d.slots.Stats())
	}
	return work
}

// An executor is a request that can be handed to its shard on the owner core. When the shard
// responds, the executor calls roundTrip.respond.
type executor interface {
	execute(l *core.Loop)
}

// A sendMode selects how a roundTrip moves between cores.
type sendMode uint8

const (
	// sendDirect makes a plain function call if origin and owner are the same core, and otherwise
	// sends one task in each direction.
	sendDirect sendMode = iota
	// sendBatched is like sendDirect, but shares the task with the other requests of the same pass.
	sendBatched
	// sendDeferred sends a task in each direction even within one core.
	sendDeferred
)

// A roundTrip carries a request from its origin core to the core that owns its shard, and back. It
// is embedded in the request, and belongs to whichever core it is currently on.
type roundTrip struct {
	request   executor
	done      Completer // nil if the response is not needed
	origin    *Dispatcher
	next      *roundTrip // in a coreBatch
	mode      sendMode
	returning bool // the shard has responded
}

// dispatch starts the round trip of a request to the owner core.
func (d *Dispatcher) dispatch(
	l *core.Loop, t *roundTrip, owner core.ID, mode sendMode, request executor, done Completer,
) {
	*t = roundTrip{request: request, done: done, origin: d, mode: mode}
	t.moveTo(l, owner)
}

// respond returns the request to its origin. It is called on the owner core.
func (t *roundTrip) respond(l *core.Loop) {
	if t.done != nil {
		t.returning = true
		t.moveTo(l, t.origin.core)
	}
}

// moveTo makes the destination core run t.
func (t *roundTrip) moveTo(l *core.Loop, destination core.ID) {
	switch {
	case destination == l.ID() && t.mode != sendDeferred:
		t.Run(l)
	case t.mode == sendBatched:
		t.origin.service.dispatchers[l.ID()].addToBatch(t, destination)
	default:
		l.Send(destination, t)
	}
}

// Run implements core.Task. It executes the request on the owner core, or completes it on the origin.
func (t *roundTrip) Run(l *core.Loop) {
	if t.returning {
		t.done.OnComplete(l)
	} else {
		t.request.execute(l)
	}
}

// A coreBatch is a list of requests that cross from one core to another as a single task.
type coreBatch struct{ first, last *roundTrip }

var coreBatchPool = sync.Pool{New: func() any { return new(coreBatch) }}

// addToBatch appends t to the batch that the next Poll sends to the destination core.
func (d *Dispatcher) addToBatch(t *roundTrip, destination core.ID) {
	batches := d.toOwner
	if t.returning {
		batches = d.toOrigin
	}
	b := batches[destination]
	if b == nil {
		b = coreBatchPool.Get().(*coreBatch)
		b.first = t
		batches[destination] = b
		d.openBatches++
	} else {
		b.last.next = t
	}
	b.last = t
}

func sendBatches(l *core.Loop, batches []*coreBatch) {
	for destination, b := range batches {
		if b != nil {
			batches[destination] = nil
			l.Send(core.ID(destination), b)
		}
	}
}

// Run implements core.Task. It runs the requests of the batch in order.
func (b *coreBatch) Run(l *core.Loop) {
	t := b.first
	*b = coreBatch{}
	coreBatchPool.Put(b)
	for t != nil {
		next := t.next // t may be reused as soon as it has run
		t.next = nil
		t.Run(l)
		t = next
	}
}
