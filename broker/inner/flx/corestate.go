package flx

import (
	"sync/atomic"

	"felix/broker/inner/service"
	"felix/broker/inner/shard"
	"felix/core"
	"felix/netio/wire"
)

// An coreState is the server's state on one core. It is a poller of the core's loop, which owns it,
// and writes the responses of each pass.
type coreState struct {
	server     *Server
	dispatcher *service.Dispatcher

	dirty  []*clientStream            // streams with responses to write, without duplicates
	owners map[shard.Route]wire.Owner // see forwardedTo

	counters coreCounters
	active   bool // there was activity since the last Poll
	shared   sharedCoreCounters
}

// coreCounters are the private counters of a coreState.
type coreCounters struct {
	json  uint64              // publishes that are answered in JSON
	calls [callResults]uint64 // request-reply calls, by result
}

// sharedCoreCounters is a copy of coreCounters for other goroutines, updated once per pass.
type sharedCoreCounters struct {
	json  atomic.Uint64
	calls [callResults]atomic.Uint64
}

func newCoreState(s *Server, id core.ID) *coreState {
	return &coreState{server: s, dispatcher: s.service.Dispatcher(id)}
}

// queueResponses encodes the answers at the front of the stream's order that are ready.
func (in *coreState) queueResponses(st *clientStream) {
	a := &st.writer
	for p := a.oldest; p != nil && p.answered; p = a.oldest {
		a.oldest = p.after
		if a.oldest == nil {
			a.newest = nil
		}
		a.encoded = p.appendAnswer(a.encoded)
		a.count++
		p.run.finished()
	}
	if !a.dirty && (len(a.encoded) > 0 || st.writer.canClose()) {
		a.dirty = true
		in.dirty = append(in.dirty, st)
	}
}

// Poll implements core.Poller. It writes the responses of this pass, one write per stream.
func (in *coreState) Poll(l *core.Loop) (did int) {
	// Update the counters first, so that a client that has a response finds it counted.
	if in.active || len(in.dirty) > 0 {
		in.active = false
		in.shareCounters()
		in.server.memory.CheckBudget()
	}
	if len(in.dirty) > 0 {
		did += len(in.dirty)
		for i, st := range in.dirty {
			in.dirty[i] = nil
			st.writer.dirty = false
			st.writer.flush()
		}
		in.dirty = in.dirty[:0]
	}
	return did
}

func (in *coreState) shareCounters() {
	c, seen := &in.counters, &in.shared
	seen.json.Store(c.json)
	for result, n := range c.calls {
		if n != seen.calls[result].Load() {
			seen.calls[result].Store(n)
		}
	}
}
