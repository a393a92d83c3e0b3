package flx

import (
	"sync"

	"felix/broker/internal/base/model"
	"felix/broker/internal/service"
	"felix/core"
	"felix/core/poison"
	"felix/netio/flow"
)

// A publish is a publish request in flight. It can also hold the encoded response to another
// request, which must be written in order with the publish responses. The stream's reader fills it
// in, and the connection's loop owns it once its publishRun is posted. It is part of that run, and is
// invalid once the run is recycled.
type publish struct {
	service.Publish

	run           *publishRun
	requestID     uint64
	respondInJSON bool // the response is a JSON message instead of a binary ack
	responseReady bool // the response may be written once all earlier responses are

	// rejection is the error for the client, unless the error follows from the shard's outcome.
	rejection *rejection
	// encodedResponse is a complete response that the reader has encoded. Such an entry is not a
	// publish.
	encodedResponse []byte

	// expansion holds the Records of a compressed publish until OnComplete. It is nil for other publishes.
	expansion *flow.Chunk

	next *publish // next in the stream's queue of pending responses
}

// A publishRun holds the publishes from one read of a stream, which are posted to the connection's
// loop together. The run is recycled and its chunk released when all of them have completed and
// their responses are encoded.
type publishRun struct {
	stream    *clientStream
	chunk     *flow.Chunk // holds the records; nil if the run has only ready-made responses
	publishes []publish
	refs      int // publishes that are incomplete or await encoding; owned by the connection's loop

	needsCompression bool  // set only by the reader's goroutine, never while the loop reads
	compressedBytes  int64 // reserved from the request budget for the results of the compression

	batch service.Batch
	guard poison.Guard
}

// maxPublishesPerRun limits the length of a publishRun, so that one stream's backlog cannot monopolize
// the loop.
const maxPublishesPerRun = 256

// A publishRunPool recycles publishRun values together with their slices. It is safe for concurrent
// use.
type publishRunPool struct{ sync.Pool }

func (p *publishRunPool) get(st *clientStream) *publishRun {
	r, _ := p.Get().(*publishRun)
	if r == nil {
		r = new(publishRun)
	}
	poison.Acquire(r, &r.guard)
	r.stream = st
	return r
}

// add appends a zero publish to r and returns it. It may invalidate pointers to earlier publishes.
// It relies on the elements between the length and the capacity of r.publishes being zero.
func (r *publishRun) add() *publish {
	if len(r.publishes) < cap(r.publishes) {
		r.publishes = r.publishes[:len(r.publishes)+1]
	} else {
		r.publishes = append(r.publishes, publish{})
	}
	return &r.publishes[len(r.publishes)-1]
}

// admitted yields the publishes that Run will submit.
func (r *publishRun) admitted(yield func(*service.Publish) bool) {
	for i := range r.publishes {
		if p := &r.publishes[i]; p.encodedResponse == nil && p.rejection == nil && !yield(&p.Publish) {
			return
		}
	}
}

// Run implements core.Task. It submits the run's publishes in order, on the connection's loop.
func (r *publishRun) Run(l *core.Loop) {
	st := r.stream
	cs := st.conn.coreState
	r.refs = len(r.publishes) + 1 // the extra reference keeps r from being recycled during this call
	cs.activeSinceLastPoll = true
	r.batch.Begin(l, cs.dispatcher, st.session)
	for i := range r.publishes {
		p := &r.publishes[i]
		p.run = r
		if p.WantsAck || p.encodedResponse != nil {
			st.writer.enqueuePublish(p)
		}
		if p.respondInJSON {
			cs.counters.jsonPublishes++
		}
		switch {
		case p.encodedResponse != nil:
			p.OnComplete(l)
		case p.rejection != nil:
			r.batch.CountRejected(p.WantsAck)
			p.OnComplete(l)
		default:
			r.batch.Add(l, &p.Publish, p)
		}
	}
	r.batch.End(l)
	r.unref()
}

// OnComplete implements service.Handler. It marks the response as ready, to be written in request
// order.
func (p *publish) OnComplete(l *core.Loop) {
	st := p.run.stream
	cs := st.conn.coreState
	cs.activeSinceLastPoll = true
	if p.Err != nil && (p.WantsAck || p.Idempotent) {
		p.rejection = rejectionFor(p.Err)
	}
	if p.Idempotent && p.Commit == nil && p.Outcome != model.Appended {
		st.writer.propagateRejection(l, p)
	}
	if p.expansion != nil {
		p.expansion.Release()
		p.expansion, p.Records = nil, nil
	}
	if p.TimedOut() {
		// OnTimeout has provided the response, but it may still be waiting for its turn.
		p.run.unref()
		return
	}
	p.responseReady = true
	if p.WantsAck || p.encodedResponse != nil {
		cs.queueResponses(st)
		return
	}
	st.outbox.unackedPublishWindow.Release(1)
	p.run.unref()
	if st.writer.readerDone {
		cs.queueResponses(st)
	}
}

// OnTimeout implements service.Handler. The client learns that the outcome is unknown.
func (p *publish) OnTimeout(_ *core.Loop, err error) {
	st := p.run.stream
	p.rejection = rejectionFor(err)
	p.responseReady = true
	p.run.refs++ // the response and the shard now release the run independently
	st.conn.coreState.queueResponses(st)
}

// unref drops one reference to the run. The last reference releases the chunk and recycles the run.
func (r *publishRun) unref() {
	r.guard.CheckInUse()
	r.refs--
	if r.refs > 0 {
		return
	}
	server := r.stream.conn.server
	if r.compressedBytes > 0 {
		r.stream.shares.Requests.Release(r.compressedBytes)
	}
	r.needsCompression, r.compressedBytes = false, 0
	if r.chunk != nil {
		r.chunk.Release()
	}
	r.chunk, r.stream, r.batch = nil, nil, service.Batch{}
	clear(r.publishes)
	r.publishes = r.publishes[:0] // maxPublishesPerRun limits the retained capacity
	poison.Release(r, &r.guard)
	server.publishRunPool.Put(r)
}
