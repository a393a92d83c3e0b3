package flx

import (
	"time"

	"felix/broker/internal/base/model"
	"felix/core"
	"felix/netio/wire"
)

// maxRegisterAttempts limits how often a subscribe or cache_watch request is routed. An attempt is
// repeated if its shard has stopped serving between the routing and the registration.
const maxRegisterAttempts = 3

// responderReturnTime is how long the responders of a shard that has moved are expected to need for
// registering again. Callers are told to retry during that time. It covers the Go client's longest
// default backoff of 2 s and its dial timeout of 6 s.
const responderReturnTime = 8 * time.Second

var errRespondersMoving = &rejection{
	code: wire.CodeShardUnavailable, reason: wire.ReasonMoving, retryAfterMillis: 10,
	message: "the stream's first shard is moving, and its responders have not registered again yet",
}

// awaitResponders records that the responders of a stream were evicted, until one of them returns or
// responderReturnTime has passed.
func (s *Server) awaitResponders(l *core.Loop, stream uint64) {
	timer := new(core.Timer)
	s.streamsAwaitingResponders.Store(stream, timer)
	l.Arm(timer, responderReturnTime, func(*core.Loop) { s.streamsAwaitingResponders.CompareAndDelete(stream, timer) })
}

func (s *Server) isAwaitingResponders(stream uint64) bool {
	_, isAwaiting := s.streamsAwaitingResponders.Load(stream)
	return isAwaiting
}

// rerouteOnce submits a request again if its shard stopped serving after the request was routed, and
// reports whether it will do so. The shard may continue on this broker, to which a client cannot be
// redirected. A poll instead gets a response without records.
func (req *groupRequest) rerouteOnce() bool {
	if req.Outcome != model.NotLeader || req.poll != nil || req.wasRerouted {
		return false
	}
	st := req.stream
	if st.writer.sendFailed {
		return false // The reader may have exited, and the connection with it.
	}
	req.wasRerouted = true
	st.conn.goroutines.Go(func() { // safe: the reader does not exit before this response
		req.Shard, req.rejection = st.router.requireLeader(req.Shard)
		_ = st.conn.postToCore(st.conn.core, req) // the loop outlives every connection
	})
	return true
}
