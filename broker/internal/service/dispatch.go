package service

import (
	"sync"

	"felix/core"
	"felix/core/poison"
)

// A Completer is notified when a request has completed.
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

	heldBackCount int // publishes that wait for their tenant's share of the slots

	// outgoingRequests and outgoingResponses collect the publishes that must move to another core,
	// indexed by that core. Poll sends them at the end of the loop iteration.
	outgoingRequests, outgoingResponses []*crossCoreBatch
	unsentBatchCount                    int // number of non-nil entries in both

	inFlightBatches    deadlineList[*Batch]     // batches with incomplete publishes; Limits.AckWait
	queuedBatches      deadlineList[*Batch]     // batches that request acks and wait for a slot; Limits.QueueWait
	inFlightOperations deadlineList[*operation] // cache and group operations that can time out; Limits.AckWait

	counters       publishCounters
	countersDirty  bool // the counters or slots have changed since the last Poll
	sharedCounters sharedCounters
}

func newDispatcher(s *Service, loop *core.Loop) *Dispatcher {
	cores := len(s.config.Cores.Loops())
	d := &Dispatcher{
		service:           s,
		loop:              loop,
		core:              loop.ID(),
		slots:             core.NewSlots(s.limits.Load().Slots),
		outgoingRequests:  make([]*crossCoreBatch, cores),
		outgoingResponses: make([]*crossCoreBatch, cores),
	}
	d.inFlightBatches.onTimer = d.expirePublishes
	d.queuedBatches.onTimer = d.rejectQueuedPublishes
	d.inFlightOperations.onTimer = d.expireOperations
	return d
}

// Slots returns the core's publish slots, so that a test can occupy them. Stats reflects the changes
// that the caller makes in the current task.
func (d *Dispatcher) Slots() *core.Slots {
	d.countersDirty = true
	return d.slots
}

// Poll implements core.Poller. It sends the publishes that this loop iteration has collected for
// other cores, and makes the counters visible to Stats.
func (d *Dispatcher) Poll(l *core.Loop) (work int) {
	if d.unsentBatchCount > 0 {
		work = d.unsentBatchCount
		d.unsentBatchCount = 0
		sendBatches(l, d.outgoingRequests)
		sendBatches(l, d.outgoingResponses)
	}
	if d.countersDirty {
		d.countersDirty = false
		slots := d.slots.Stats()
		slots.Waiting += d.heldBackCount
		d.sharedCounters.update(&d.counters, slots)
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
	// sendDirect uses a plain function call if the client and the shard are on the same core.
	// Otherwise it sends one task for the request and another for the response.
	sendDirect sendMode = iota
	// sendBatched is like sendDirect, but all requests of a loop iteration for the same core share
	// one task.
	sendBatched
	// sendDeferred sends a task in each direction even within one core.
	sendDeferred
)

// A roundTrip carries a request from the client's core (the origin) to the core that owns its
// shard, and carries the response back. It is embedded in the request, and only the core that
// currently has it may access it.
type roundTrip struct {
	request    executor  // nil unless the request is in flight
	done       Completer // nil if the response is not needed
	origin     *Dispatcher
	next       *roundTrip // in a crossCoreBatch
	mode       sendMode
	isResponse bool // the shard has responded
}

// dispatch sends a request to the core that owns its shard, using t to track it. done is called on
// this core when the shard has responded.
func (d *Dispatcher) dispatch(
	l *core.Loop, t *roundTrip, owner core.ID, mode sendMode, request executor, done Completer,
) {
	if t.request != nil {
		panic("BUG: service: a request was submitted again before its completion")
	}
	*t = roundTrip{request: request, done: done, origin: d, mode: mode}
	t.sendToCore(l, owner)
}

// respond sends the completed request back to the core that submitted it. It is called on the
// shard's core.
func (t *roundTrip) respond(l *core.Loop) {
	if t.request == nil || t.isResponse {
		panic("BUG: service: a shard responded to a request that it does not own")
	}
	if t.done != nil {
		t.isResponse = true
		t.sendToCore(l, t.origin.core)
	}
}

// sendToCore makes the destination core run t.
func (t *roundTrip) sendToCore(l *core.Loop, destination core.ID) {
	switch {
	case destination == l.ID() && t.mode != sendDeferred:
		t.Run(l)
	case t.mode == sendBatched:
		t.origin.service.dispatchers[l.ID()].addToBatch(t, destination)
	default:
		l.Send(destination, t)
	}
}

// Run implements core.Task. On the shard's core it executes the request. Back on the core that
// submitted the request, it calls the Completer.
func (t *roundTrip) Run(l *core.Loop) {
	if t.isResponse {
		t.request = nil
		t.done.OnComplete(l)
	} else {
		t.request.execute(l)
	}
}

// A crossCoreBatch is a list of requests that cross from one core to another as a single task. The
// sending core takes it from a pool, and the receiving core returns it before it runs the requests.
type crossCoreBatch struct {
	first, last *roundTrip
	guard       poison.Guard
}

var crossCoreBatchPool = sync.Pool{New: func() any { return new(crossCoreBatch) }}

// addToBatch appends t to the batch that the next Poll sends to the destination core.
func (d *Dispatcher) addToBatch(t *roundTrip, destination core.ID) {
	batches := d.outgoingRequests
	if t.isResponse {
		batches = d.outgoingResponses
	}
	b := batches[destination]
	if b == nil {
		b = crossCoreBatchPool.Get().(*crossCoreBatch)
		poison.Acquire(b, &b.guard)
		b.first = t
		batches[destination] = b
		d.unsentBatchCount++
	} else {
		b.last.next = t
	}
	b.last = t
}

func sendBatches(l *core.Loop, batches []*crossCoreBatch) {
	for destination, b := range batches {
		if b != nil {
			batches[destination] = nil
			l.Send(core.ID(destination), b)
		}
	}
}

// Run implements core.Task. It runs the requests of the batch in order.
func (b *crossCoreBatch) Run(l *core.Loop) {
	b.guard.CheckInUse()
	t := b.first
	*b = crossCoreBatch{}
	poison.Release(b, &b.guard)
	crossCoreBatchPool.Put(b)
	for t != nil {
		next := t.next // t may be reused as soon as it has run
		t.next = nil
		t.Run(l)
		t = next
	}
}
