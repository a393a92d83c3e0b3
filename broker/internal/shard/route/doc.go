// Package route takes requests to the leader of their lane or to a given node, and brings the responses back.
//
// Each lane has one Link on every broker. It knows the leader, assigns request IDs, tracks the requests in
// flight, and handles time-outs and lost peers. The Router of a core collects the frames of its links. The
// package does not know what a request does: a request supplies its own encoding, and is addressed to an
// opaque Target in the lane. Everything outside the data path is a Method, and passes through the node's Endpoint.
//
//	policy     entry point      used by                   order  after a lost response
//	ordered    Enqueue          appends, cache requests   kept   repeated if its Traits allow it
//	unordered  StartRelay       consumers                 none   repeated after Relayed.MarkResent
//	call       Method.Call      reads and administration  none   repeated unless AtMostOnce
//	           Method.CallNode  repair, backups, reports  none   not repeated
//
// To add an operation that may block, declare a Method. Register it with shard.Handle if a shard's leader executes it,
// and otherwise list its Handler in EndpointConfig.Handlers. A node that lacks a method returns ErrUnknownMethod.
// To add an operation of the data path, implement Ordered or Relayed for the sender and Inbound for the leader, and
// register its decoder with shard.HandleForwarded.
//
// # Threading
//
// A Link and its Router belong to the loop of the lane's core. Requests from other nodes are decoded and
// authorized on the goroutine of their connection. A call never passes through a loop, and travels on the bulk
// channel unless it is urgent, so a large read delays neither consensus nor appends.
//
// # Order across leader changes
//
//	Enqueue         -> Link.queue       -> one frame per loop pass -> the leader authorizes and executes
//	Request.Finish  <- Link.OnResponses <- one frame per loop pass <-
//
// A frame of ordered requests carries the term of its target leader, and a node that has stopped serving never
// resumes in the same term. A leader that rejects one request with NotLeader therefore rejects all later
// requests too. Nothing is sent to the next leader until all requests to the previous leader are resolved.
//
// # Order across moves
//
// A move fences a target, and then either replaces it by a successor in another lane or is rolled back.
//
//  1. Ordered requests wait in the link's queue on the broker that received them from the client. They are parked
//     there, which lets the requests of other targets pass. A fenced leader rejects forwarded requests with Moved.
//  2. A forwarded request carries the latest move whose outcome its sender knows. The leader compares that with
//     its fence, so once it has rejected a request, it rejects all later requests that carry the same move,
//     even after a rollback.
//  3. After the switch, each core sends a marker behind its last request to the old target. The old target then
//     hands its waiting requests over, and the successor serves nothing before it has them.
//
// # Formats
//
// The frames consist of the numbers, flags and length-prefixed byte strings of record.Decoder:
//
//	consensus frame  FrameConsensus, lane, Raft message
//	request frame    FrameRequests, lane, term, requests and cancellations
//	request          request ID, kind, target ID, last move, flags(has caller), [caller], the fields of the kind
//	cancellation     request ID, 0
//	response frame   FrameResponses, lane, responses
//	response         request ID, outcome, the fields of the kind as one byte string
//	call frame       FrameCall, call ID, flags(is urgent), target ID or 0, method name, argument as JSON
//	result frame     FrameResult, call ID, result
//	result           0, value as JSON, payload; or error code, message, details as JSON
//
// The term and the last move are 0 for unordered requests. A request without a caller has the caller of the
// previous request in the frame. The packages that define the kinds and the methods have their golden files.
//
// # Limits
//
// The limits on client requests also limit the outbound requests. A request waits LeaderWaitTimeout for a leader,
// and forwardTimeout or CallTimeout for its response. These times start again while data moves over a slow link of
// the leader; see lane.Transfers. inbound.go has the limits of the leader. A response waits up to forwardTimeout
// for a connection to the request's sender. A node executes at most maxInboundCalls calls of other nodes at a time.
package route
