package flx

import (
	"sync/atomic"

	"felix/broker/inner/service"
	"felix/broker/inner/shard"
	"felix/core"
	"felix/netio/wire"
)

// A coreState is the server's state on one core. It is a poller of the core's loop, which owns it,
// and writes the responses of each pass.
type coreState struct {
	server     *Server
	dispatcher *service.Dispatcher

	streamsToFlush []*clientStream                     // streams with responses to write, without duplicates
	owners         map[shard.Route]wire.ShardOwnerHint // see cachedLeaderOf

	counters coreCounters
	active   bool // there was activity since the last Poll
	shared   sharedCoreCounters
}

// coreCounters are the private counters of a coreState.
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
	for p := w.oldest; p != nil && p.responseReady; p = w.oldest {
		w.oldest = p.next
		if w.oldest == nil {
			w.newest = nil
		}
		w.encoded = p.appendResponse(w.encoded)
		w.windowCredits++
		p.run.unref()
	}
	if !w.flushQueued && (len(w.encoded) > 0 || st.writer.canClose()) {
		w.flushQueued = true
		cs.streamsToFlush = append(cs.streamsToFlush, st)
	}
}

// Poll implements core.Poller. It writes the responses of this pass, one write per stream.
func (cs *coreState) Poll(l *core.Loop) (did int) {
	// Update the counters first, so that a client that has a response finds it counted.
	if cs.active || len(cs.streamsToFlush) > 0 {
		cs.active = false
		cs.shareCounters()
		cs.server.memory.CheckBudget()
	}
	if len(cs.streamsToFlush) > 0 {
		did += len(cs.streamsToFlush)
		for i, st := range cs.streamsToFlush {
			cs.streamsToFlush[i] = nil
			st.writer.flushQueued = false
			st.writer.flush()
		}
		cs.streamsToFlush = cs.streamsToFlush[:0]
	}
	return did
}

func (cs *coreState) shareCounters() {
	c, seen := &cs.counters, &cs.shared
	seen.jsonPublishes.Store(c.jsonPublishes)
	for result, n := range c.calls {
		if n != seen.calls[result].Load() {
			seen.calls[result].Store(n)
		}
	}
}
