package flx

import (
	"sync"

	"felix/broker/inner/service"
	"felix/broker/inner/shard"
	"felix/core"
	"felix/netio/flow"
)

// A publish is one publish frame, or a response that must keep its place among the responses to
// publishes. It is stored in its run. The reader fills it in, and the connection's loop then owns it.
type publish struct {
	service.Publish

	run           *publishRun
	requestID     uint64
	respondInJSON bool // the response is a JSON message instead of a binary ack
	responseReady bool // the response is known and may be written in its turn

	// rejected is the reason for the rejection, unless the reason is the shard's outcome.
	rejected *rejection
	// encodedResponse is a complete response that the reader has encoded. Such an entry is not a publish.
	encodedResponse []byte

	next *publish // next in the stream's queue of pending responses
}

// A publishRun is the publishes of one read of one stream: they cross to the session's loop together. It is recycled, with
// its chunk, when the last of them is finished and answered.
type publishRun struct {
	stream    *clientStream
	chunk     *flow.Chunk // what they were read into; nil when all of them are answers made by the reader
	publishes []publish
	refs      int // publishes not yet finished or not yet answered; owned by the session's loop

	batch service.Batch
}

// maxRunPublishes bounds a run, so that one stream's backlog leaves the loop to others in between.
const maxRunPublishes = 256

// A runPool recycles runs with the memory of their publishes. It may be used from any goroutine.
type runPool struct{ sync.Pool }

func (p *runPool) get(st *clientStream) *publishRun {
	r, _ := p.Get().(*publishRun)
	if r == nil {
		r = new(publishRun)
	}
	r.stream = st
	return r
}

// add returns a zero publish at the end of r. Pointers to earlier ones may move until r is posted.
// Invariant: what lies between the length and the capacity of pubs is zero.
func (r *publishRun) add() *publish {
	if len(r.publishes) < cap(r.publishes) {
		r.publishes = r.publishes[:len(r.publishes)+1]
	} else {
		r.publishes = append(r.publishes, publish{})
	}
	return &r.publishes[len(r.publishes)-1]
}

// Run implements core.Task. It submits the run's publishes in order, on the connection's loop.
func (r *publishRun) Run(l *core.Loop) {
	st := r.stream
	cs := st.conn.coreState
	r.refs = len(r.publishes) + 1 // the extra reference keeps r from being recycled during this call
	cs.active = true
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
		case p.rejected != nil:
			r.batch.CountRejected(p.WantsAck)
			p.OnComplete(l)
		default:
			r.batch.Add(l, &p.Publish, p)
		}
	}
	r.batch.End(l)
	r.unref()
}

// OnComplete implements service.Handler. The response may now be written in its turn.
func (p *publish) OnComplete(l *core.Loop) {
	st := p.run.stream
	cs := st.conn.coreState
	cs.active = true
	if p.Err != nil && (p.WantsAck || p.Idempotent) {
		p.rejected = rejectionFor(p.Err)
	}
	if p.Idempotent && p.Commit == nil && p.Outcome != shard.Appended {
		st.writer.propagateRejection(l, p)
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
	st.outbox.unackedWindow.Release(1)
	p.run.unref()
	if st.writer.readerDone {
		cs.queueResponses(st)
	}
}

// OnTimeout implements service.Handler. The client learns that the outcome is unknown.
func (p *publish) OnTimeout(_ *core.Loop, err error) {
	st := p.run.stream
	p.rejected = rejectionFor(err)
	p.responseReady = true
	p.run.refs++ // the response and the shard now release the run independently
	st.conn.coreState.queueResponses(st)
}

// unref is called when a publish has had its answer, or owes none any more.
func (r *publishRun) unref() {
	r.refs--
	if r.refs > 0 {
		return
	}
	server := r.stream.conn.server
	if r.chunk != nil {
		r.chunk.Release()
	}
	r.chunk, r.stream, r.batch = nil, nil, service.Batch{}
	clear(r.publishes)
	r.publishes = r.publishes[:0] // of a run that was never longer than maxRunPublishes, so its memory is bounded
	server.runs.Put(r)
}
