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
//	messageHandler     messages.go          parses JSON messages and selects their handler
//	shardRouter        router.go            selects the shard of a request
//	publishHandler     publish_handler.go   publishes and commits; transact.go has transactions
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
//	                    publishHandler admits each publish and adds it to the publishRun of this read;
//	                    outbox.flush posts the run, and runs the loop itself if the loop is idle
//	connection's loop   publishRun.Run adds the publishes to a service.Batch
//	package service     reserves a slot, appends on the shard's core and calls publish.OnComplete
//	connection's loop   coreState.queueResponses encodes the responses in request order, and
//	                    coreState.Poll writes them at the end of the pass, one write per stream
//
// Cache and group requests take the same path through package service. They need no slot, and their
// responses are written as soon as they are ready. Request-reply calls are relayed between the loops
// of two clients and never reach a shard.
//
// # Threading
//
// A connection belongs to the core whose socket accepted it. It has one goroutine per stream that
// reads and one per subscription that writes, and they post only to that core's inbox. The reader owns
// a publish until it posts the run. The byte budgets are atomic counters, which take a mutex only
// while goroutines wait for them. A publish takes the transport's locks when its response is written. Subscriptions
// that share a client stream serialize their writes with eventMux.writeMu.
//
// A loop that can watch descriptors also reads the TCP streams that carry publishes, cache requests or settles, in
// place of their goroutines (reader_loop.go). A shard's loop writes new records to a few TCP subscribers
// (subscribe_loop.go).
//
// The loop writes responses itself with TryWriteAll, which never blocks. If the stream cannot accept
// them, a goroutine performs a blocking write in the loop's place.
//
// # Transport
//
// Package netio describes how QUIC and TCP differ. Over TCP, a goodbye frame carries the close code.
// A client can request heartbeats on a TCP connection (heartbeat.go). The broker then closes the
// connection of a client that has gone silent behind a proxy, which releases its subscriptions and its
// place among the responders of a stream.
//
// Over TCP, and over QUIC for clients that offer wire.FeatureInlineEvents, a subscription's events
// share the client stream on which it was created (event_mux.go). For the published clients, the
// broker opens a separate stream for each subscription.
//
// # States of a client stream
//
//	unauthenticated --auth--> authenticated --FIN, reset, bad frame, drain--> finishing --last response--> closed
//
// A finishing stream reads no more frames. Every publish that it has accepted gets its response
// before the sending side closes.
//
// # Invariants
//
//  1. A publish completes exactly once, on its connection's loop. Only that loop releases its slot,
//     its window credit and its reference to the chunk.
//  2. Every publish that requests an ack gets exactly one response, and a fire-and-forget publish
//     gets none. The responses to publishes are written in request order.
//  3. A chunk is recycled when every request that refers to it has completed. The byte budgets are
//     charged with the memory of the chunks that are in use.
//  4. A stream's reader holds a chunk only while it has an incomplete frame or is passing requests
//     on. It never holds a chunk while it waits at a frame boundary.
//  5. A frame with an unknown flag is rejected. The flag is never ignored.
//  6. If a publish requests an ack and its shard has not accepted it within Limits.QueueWait, it is
//     rejected, and none of its records are stored. Idempotent batches that follow a rejected batch
//     get the same error, never sequence_gap, until the client resends that batch
//     (rejected_batches.go).
//  7. Identity belongs to the client stream and may expire before the stream ends. Tenant, principal,
//     flags and features come from the stream's own auth message. Its service.Session decides what
//     it may do, and this package never looks up a stream in the catalog directly.
//  8. A client that loses a permission is rejected from its next request on. Running operations, such
//     as subscriptions, end within a second: with forbidden, with revoked if the principal has lost
//     all access, or by draining the connection if the session has expired.
//
// # Limits
//
// [service.Limits] lists the configurable limits. These limits are fixed:
//
//   - Chunks have 4 to 64 KiB, and are larger only for a frame that needs it.
//   - A reader carries up to 4 KiB of an incomplete frame between reads, or up to one chunk while it
//     waits for a larger chunk.
//   - A client stream remembers 1,024 shard layouts.
//   - A connection that has presented three invalid tokens and no valid token is closed one second
//     later, and no further tokens are verified for it.
//   - A stream_read page has at most 4 MiB and 10,000 records, and is truncated to fit a frame. A
//     stream is reset after a period of 10 s in which the write of a page has made no progress.
//
// Log lines that clients cause are limited to Limits.LogLinesPerMinute for each cause. netio.PeerLog
// counts the suppressed lines and reports their number.
//
// Each tenant and each connection gets a fair share of service.Budgets. A large response
// reserves its memory before it is encoded (response_memory.go), and a small response is charged when
// its write blocks. A stream that stalls in a frame or a response is ended while other clients wait
// for its memory; package flow has the rules. spare_chunks.go keeps the waiting streams of a QUIC
// connection from stalling its other streams.
//
// Products of limits are limited too: see settle_limits.go for settle frames, commit.go for commits,
// service.Budgets for consumers and polls, and auth_frames.go for auth frames.
//
// memory.go charges the fixed costs of client
// streams and subscriptions, and reencode.go the frames that are encoded for a client's layout.
//
// A publish reserves, in this order, bytes from its connection's share of the budget for
// requests, its tenant's quota and a slot. Package service enforces the last two. A stream that has
// exceeded its quota with fire-and-forget publishes pauses at the next frame boundary, so it can be
// ahead of the quota by one read: a chunk or one large frame. Fire-and-forget publishes wait at each
// of these limits, or are dropped if Limits.ShedUnacked is set. netio.Memory describes the overall
// memory budget.
//
// # Decisions
//
//   - stream_read and offset_for_time wait for the disk on the reader goroutine of a stream that the
//     client has opened for them. stream_read is rejected on a stream that publishes, because its
//     pages would wait in a queue that is limited only by count.
//   - Batch keys of up to 32 KiB are stored as such, and stream_records returns them to clients that
//     offer wire.FeatureRecordKey. The publisher's principal and the append time are returned there
//     too, and in event frames if the client offers those layouts. Such frames are encoded for each
//     subscription. All other subscriptions share the stored frames.
//   - Attributes are stored with their records. Clients that offer wire.FeatureRecordAttributes receive
//     the stored frames, and other clients receive frames that are encoded again with only the payloads.
//   - With wire.FeatureCompression, the reader goroutine validates compressed publishes (see
//     publish_compressed.go), and subscriptions receive compressed batches as they are stored. Such
//     batches are not adjacent in the ring, so the writer copies several into one write.
//   - The loop writes responses itself. Waking a goroutine costs more than TryWriteAll, which copies
//     at most one packet of data into the next QUIC frame, or makes one system call over TCP.
//   - A subscription's event stream is opened after the subscription is registered and before the
//     subscribed response. A cursor error therefore opens no stream, and a lack of stream credit is
//     reported in the response.
//   - The live_offset in the response is 2^52 above the tail (wire.LiveOffsetBias). The published
//     clients drop live events when their own queue is full, but apply backpressure to older events.
//     With the bias they always apply backpressure, so the broker's queue policy decides what a slow
//     subscriber receives.
//   - If a durable stream's policy would drop a record for a subscriber that supports
//     subscription_lagged, the subscription ends with that message after its queued events. The
//     client loses nothing, because it can resume from the log. Other clients see a gap in the
//     offsets. Records that retention has deleted are a gap for all clients. Offsets that compaction by key
//     has removed are reported as skipped instead (skipped.go).
package flx
