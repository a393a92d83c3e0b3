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

	run       *run
	requestID uint64
	json      bool // the response is a JSON message instead of a binary ack
	answered  bool // the response is known and may be written in its turn

	// failed is the reason for the rejection, unless the reason is the shard's outcome.
	failed *refusal
	// raw is a complete response that the reader has encoded. Such an entry is not a publish.
	raw []byte

	after *publish // next in the stream's queue of pending responses
}

// A run is the publishes of one read of one stream: they cross to the session's loop together. It is recycled, with
// its chunk, when the last of them is finished and answered.
type run struct {
	stream *clientStream
	chunk  *flow.Chunk // what they were read into; nil when all of them are answers made by the reader
	pubs   []publish
	open   int // publishes not yet finished or not yet answered; owned by the session's loop

	batch service.Batch
}

// maxRunPublishes bounds a run, so that one stream's backlog leaves the loop to others in between.
const maxRunPublishes = 256

// A runPool recycles runs with the memory of their publishes. It may be used from any goroutine.
type runPool struct{ sync.Pool }

func (p *runPool) get(st *clientStream) *run {
	r, _ := p.Get().(*run)
	if r == nil {
		r = new(run)
	}
	r.stream = st
	return r
}

// add returns a zero publish at the end of r. Pointers to earlier ones may move until r is posted.
// Invariant: what lies between the length and the capacity of pubs is zero.
func (r *run) add() *publish {
	if len(r.pubs) < cap(r.pubs) {
		r.pubs = r.pubs[:len(r.pubs)+1]
	} else {
		r.pubs = append(r.pubs, publish{})
	}
	return &r.pubs[len(r.pubs)-1]
}

// Run implements core.Task. It submits the run's publishes in order, on the connection's loop.
func (r *run) Run(l *core.Loop) {
	st := r.stream
	in := st.conn.coreState
	r.open = len(r.pubs) + 1 // the extra reference keeps r from being recycled during this call
	in.active = true
	r.batch.Begin(l, in.dispatcher, st.session)
	for i := range r.pubs {
		p := &r.pubs[i]
		p.run = r
		if p.Acked || p.raw != nil {
			st.writer.expect(p)
		}
		if p.json {
			in.counters.json++
		}
		switch {
		case p.raw != nil:
			p.OnComplete(l)
		case p.failed != nil:
			r.batch.CountRejected(p.Acked)
			p.OnComplete(l)
		default:
			r.batch.Add(l, &p.Publish, p)
		}
	}
	r.batch.End(l)
	r.finished()
}

// OnComplete implements service.Handler. The response may now be written in its turn.
func (p *publish) OnComplete(l *core.Loop) {
	st := p.run.stream
	in := st.conn.coreState
	in.active = true
	if p.Err != nil && (p.Acked || p.Idempotent) {
		p.failed = refusalFor(p.Err)
	}
	if p.Idempotent && p.Commit == nil && p.Outcome != shard.Appended {
		st.writer.keepOrder(l, p)
	}
	if p.TimedOut() {
		// OnTimeout has provided the response, but it may still be waiting for its turn.
		p.run.finished()
		return
	}
	p.answered = true
	if p.Acked || p.raw != nil {
		in.queueResponses(st)
		return
	}
	st.outbox.unackedWindow.Release(1)
	p.run.finished()
	if st.writer.readerDone {
		in.queueResponses(st)
	}
}

// OnTimeout implements service.Handler. The client learns that the outcome is unknown.
func (p *publish) OnTimeout(_ *core.Loop, err error) {
	st := p.run.stream
	p.failed = refusalFor(err)
	p.answered = true
	p.run.open++ // the response and the shard now release the run independently
	st.conn.coreState.queueResponses(st)
}

// finished is called when a publish has had its answer, or owes none any more.
func (r *run) finished() {
	r.open--
	if r.open > 0 {
		return
	}
	server := r.stream.conn.server
	if r.chunk != nil {
		r.chunk.Release()
	}
	r.chunk, r.stream, r.batch = nil, nil, service.Batch{}
	clear(r.pubs)
	r.pubs = r.pubs[:0] // of a run that was never longer than maxRunPublishes, so its memory is bounded
	server.runs.Put(r)
}
