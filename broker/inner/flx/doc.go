// Package flx implements the server side of FLX1, the protocol of felix's clients. It decodes
// requests, passes them to package service, and encodes the responses.
//
// Package netio accepts the connections, netio/wire is the codec, and package service authenticates,
// authorizes and dispatches the requests. Subscription queues are in package fanout.
//
// # Structure
//
// A Server has a conn for each connection, and a conn has a clientStream for each stream. A
// clientStream consists of these components:
//
//	authenticator      auth.go              the auth message and feature negotiation
//	reauthorizer       reauthorize.go       ends long-running operations that lost their permission
//	frameReader        reader.go            reads bytes and splits them into frames
//	messageHandler     request.go           parses JSON messages and selects their handler
//	shardRouter        router.go            selects the shard of a request
//	publishHandler     publish_handler.go   publishes and commits
//	cacheHandler       cache.go             caches, counters and keyed state
//	groupHandler       group.go             consumer groups; consume.go has streaming consumers
//	callHandler        call.go              request-reply calls between clients
//	subscribeHandler   subscribe.go         subscriptions and cache watches
//	readHandler        read.go              reads without a subscription
//	metadataHandler    metadata.go          creating, deleting and describing streams
//	outbox             outbox.go            hands the reader's output to the event loop
//	pendingRequests    pending.go           counts and limits requests without a response
//	responseWriter     writer.go            orders and writes responses
//
// # The path of a publish
//
//	stream's reader     frameReader borrows a chunk, reads into it and parses the frames in place;
//	                    publishHandler admits each publish and collects those of one read in a run;
//	                    outbox.flush posts the run, and runs the loop itself if the loop is idle
//	connection's loop   run.Run adds the publishes to a service.Batch
//	package service     reserves a slot, appends on the shard's core and calls publish.OnComplete
//	connection's loop   coreState.queueResponses encodes the responses in request order, and
//	                    coreState.Poll writes those of one pass with one write per stream
//
// Cache and group requests take the same path through package service. They need no slot, and their
// responses are written as soon as they are ready. Request-reply calls are relayed between the loops
// of two clients and never reach a shard.
//
// # Threads
//
// A connection belongs to the core whose socket accepted it. It has one goroutine per stream that
// reads and one per subscription that writes, and they post only to that core's inbox. The reader owns
// a publish until it posts the run. Nothing on the path of a publish takes a lock: the byte budgets
// are atomic counters with a queue for waiters.
//
// The loop writes responses itself with TryWriteAll, which never blocks. If the stream cannot take
// them, a goroutine performs a blocking write in the loop's place.
//
// # Transport
//
// Package netio describes how QUIC and TCP differ. Over TCP, a goodbye frame carries the close code.
// A client can request heartbeats on a TCP connection (heartbeat.go). The broker then closes the
// connection of a client that has gone silent behind a proxy, which releases its subscriptions and its
// place among the responders of a stream.
//
// The events of a subscription come on the stream on which it was made (feed.go), over QUIC to clients that offer
// FeatureInlineEvents. Published clients get them on a stream that the broker opens for each subscription.
//
// # States of a stream
//
//	unauthenticated --auth--> authenticated --FIN, reset, bad frame, drain--> finishing --last answer--> closed
//
// A finishing stream reads nothing more. Every publish it has accepted is answered before its sending side closes.
//
// # Invariants
//
//  1. A publish is finished exactly once, on its session's loop; its slot, its window credit and its share of the chunk
//     come back there and nowhere else.
//  2. Answers leave a stream in request order. An answer is owed for every acked publish and for nothing else.
//  3. A chunk is recycled when no publish read from it is open. Memory charged to the byte budgets is the memory of
//     the chunks that are out.
//  4. A stream reader holds a chunk only while it holds part of a frame or hands publishes on, never while it waits
//     at a frame boundary.
//  5. A frame with a flag the broker does not know is refused, never masked.
//  6. An acked publish waits at most QueueWait until its shard has taken it, and is then refused with nothing kept.
//     Idempotent batches that were sent behind a refused one are refused in the same way until it comes again, never
//     with sequence_gap (refused.go).
//  7. Identity belongs to the stream and may end before it: tenant, principal, flags and features come from the
//     stream's own auth. Its service.Session decides what it may do; this package never asks the catalog for a stream.
//  8. Whoever loses a right is refused from the next request on. What goes on without one, such as a subscription, ends
//     within a second: with forbidden, with revoked when whoever it is has lost all, or with its connection when the
//     session is over (draining).
//
// # Limits
//
// Limits holds every bound with its default; each says what happens there. Besides: chunks of 4 to 64 KiB, larger only
// for a frame that needs it; 4 KiB carried over between reads of a stream, up to a chunk of it while a larger one is
// waited for; 1,024 widths remembered per stream. A line of the log that a client causes is one of Limits.LogLinesPerMinute a
// minute for its cause; netio.PeerLog counts the others and says how many they were. A connection that has shown three bad
// tokens and no good one is closed a second later, and verifies none until then. A page that stream_read answers with
// has 4 MiB and 10,000 records at most and is cut to what fits a frame; pages hold 64 MiB together, further reads wait,
// and a client has 10 s to take one.
//
// Products of limits have limits of their own: settle_limits.go has those of settle frames, commit.go those of commits,
// and budgets.go those of consumers, polls and auth frames. reencode.go and netio.Conn.BeginWrite limit the memory of subscribers and
// watchers that do not read.
//
// A publish reserves, in this order, bytes of its connection, bytes of the process, its tenant's quota and a slot.
// Package service enforces the last two. A stream that has exceeded its quota with unacknowledged publishes pauses at
// the next frame boundary, so it can be ahead of the quota by one read: a chunk or one large frame. Unacknowledged
// publishes wait at each of these limits, or are dropped if Limits.ShedUnacked is set. netio.Memory describes the
// memory budget that contains all of this.
//
// # Decisions
//
//   - stream_read and offset_for_time wait for the disk in the goroutine of their stream, which the client opened for
//     them. A stream that publishes is refused one: its pages would wait among answers that are bounded in number only.
//   - Keys of at most 32 KiB are kept in the log and come back in stream_records, to clients that offer
//     FeatureRecordKey. The publisher, which is the principal of the stream's identity, and the append time come back
//     there and in event frames, to clients that offer those layouts. Such frames are encoded for each subscription;
//     all others share the stored ones.
//   - Records with attributes are stored with them, and go as they are to clients that offer FeatureAttributes. Others get
//     the payloads, in frames that are encoded for them (subscription.countPassthroughFrames).
//   - Answers are written by the loop. A goroutine hop per wake-up costs more than TryWriteAll, which copies up to a
//     packet into the frame that leaves next, or makes one system call over TCP.
//   - A subscription's event stream is opened after the subscription is registered and before subscribed is answered,
//     so that a cursor error opens no stream and a missing stream credit is seen by the one who asks.
//   - The live_offset clients are told is 2^52 above the tail (wire.LiveOffsetBias): published clients then leave
//     pacing to QUIC flow control and the broker's queue decides what a slow subscriber gets. WIRE section 9 has the
//     reasons.
//   - A subscriber of a durable stream that drops is ended with subscription_lagged in place of its first drop, behind
//     what was queued, when it can read that: it loses nothing, since what it lacks is in the log. Others see the hole.
//     What retention took is a hole for both.
package flx
