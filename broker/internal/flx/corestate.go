package flx

import (
	"sync/atomic"

	"felix/broker/internal/service"
	"felix/broker/internal/shard/route"
	"felix/core"
	"felix/netio/wire"
)

// A coreState holds the server's state for one core. The core's event loop owns it, and polls it at
// the end of each pass to write the queued responses.
type coreState struct {
	server     *Server
	dispatcher *service.Dispatcher

	streamsToFlush []*clientStream                      // streams with responses to write, without duplicates
	leaderCache    map[route.Leader]wire.ShardOwnerHint // see cachedLeaderOf

	counters            coreCounters
	activeSinceLastPoll bool // there was activity since the last Poll
	sharedCounters      sharedCoreCounters
}

// coreCounters are the statistics of one core. Only that core's event loop may access them.
type coreCounters struct {
	jsonPublishes uint64                 // publishes that get a JSON response
	calls         [numCallResults]uint64 // request-reply calls, by result
}

// sharedCoreCounters is a copy of coreCounters for other goroutines, updated once per pass.
type sharedCoreCounters struct {
	jsonPublishes atomic.Uint64
	calls         [numCallResults]atomic.Uint64
}

func newCoreState(s *Server, id core.ID) *coreState {
	return &coreState{server: s, dispatcher: s.service.Dispatcher(id)}
}

// queueResponses encodes the publish responses that are ready at the head of the stream's queue. It
// schedules the stream for the next Poll if there is output to write or the stream can be closed.
func (cs *coreState) queueResponses(st *clientStream) {
	w := &st.writer
	for p := w.oldestPublish; p != nil && p.responseReady; p = w.oldestPublish {
		w.oldestPublish = p.next
		if w.oldestPublish == nil {
			w.newestPublish = nil
		}
		w.encodedResponses = p.appendResponse(w.encodedResponses)
		w.heldWindowCredits++
		p.run.unref()
	}
	if !w.flushQueued && (len(w.encodedResponses) > 0 || st.writer.canClose()) {
		w.flushQueued = true
		cs.streamsToFlush = append(cs.streamsToFlush, st)
	}
}

// Poll implements core.Poller. It writes the responses of this pass, one write per stream.
func (cs *coreState) Poll(l *core.Loop) (did int) {
	// Update the counters first, so that a client that has a response finds it counted.
	if cs.activeSinceLastPoll || len(cs.streamsToFlush) > 0 {
		cs.activeSinceLastPoll = false
		cs.copyToSharedCounters()
		if limit := cs.server.service.Tenants().MemoryLimit; limit.IsOverBudget() {
			limit.Signal() // the listener closes connections in the background
		}
	}
	if len(cs.streamsToFlush) > 0 {
		did += len(cs.streamsToFlush)
		for i, st := range cs.streamsToFlush {
			cs.streamsToFlush[i] = nil
			st.writer.flushQueued = false
			st.writer.flush()
			if st.writer.isReadByLoop {
				l.ExpectInput()
			}
		}
		cs.streamsToFlush = cs.streamsToFlush[:0]
	}
	return did
}

func (cs *coreState) copyToSharedCounters() {
	c, seen := &cs.counters, &cs.sharedCounters
	seen.jsonPublishes.Store(c.jsonPublishes)
	for result, n := range c.calls {
		if n != seen.calls[result].Load() {
			seen.calls[result].Store(n)
		}
	}
}
