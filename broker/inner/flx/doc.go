// Package flx is where Go's goroutines meet the loops of the cores: QUIC and TCP listeners, connections, streams, the
// publish intake, and the answers.
//
// It owns sockets, connections and streams. It leaves shards and the catalog to replicate, subscriptions to fanout,
// bytes on the wire to netio/wire, budgets and rates to netio/flow, datagrams to netio/udp, and TLS over TCP to
// netio/tcp.
//
// # The way of a publish
//
//	stream reader     readFrames waits for a byte, borrows a chunk, reads what is there, parses every whole frame in place
//	                  and gathers the publishes of one read in a run
//	                  an idle loop runs on the reader's goroutine from here on (outbox.flush)
//	session's loop    run.Run: a slot or a place among the waiters for each publish, then its shard
//	  (other core)    coreBatch.Run: publishes for the shards of another core cross the ring together, and come back together
//	owner's loop      replicate.Shard.Append, which calls publish.OnAppended
//	session's loop    stream.settle: answers in request order; ingress.Work sends the answers of a pass in one write
//
// Requests that a client answers (call.go) cross the same loops and reach no shard. Those to caches and counters
// (cache.go) and to consumer groups (group.go) do; they need no slot, and their answers leave as they are ready. Felix's
// own consumers have a stream each, on which records come and what is settled goes (consume.go).
//
// # Threads
//
// A connection belongs to the core whose socket accepted it. Its goroutines (one per stream that reads, one per event
// stream that writes) post to that core's inbox only. A publish is owned by the reader until its run is posted, then
// by the loop it is on: the session's, the shard owner's, and the session's again. Nothing on that way takes a lock;
// the byte budgets and the connection counts are atomics with a queue behind them.
//
// The loop writes answers itself with TryWriteAll, which never blocks; a stream whose peer does not read, or that has
// 64 KiB of answers queued over QUIC, gets a goroutine that waits in its place. It ends with the stream.
//
// # Transport
//
// Connections and streams stand on the interfaces of transport.go. quic.go implements them over QUIC and tcp.go over
// TLS on TCP; no other file knows either. Every UDP port has a TCP port of the same number. A TCP connection is one stream:
//
//	QUIC                                TCP
//	a stream                            a connection; those that show one secret are one client (clients.go)
//	FIN                                 close_notify: every answer has been sent
//	close with a code                   the frame goodbye, then close_notify
//	STOP_SENDING                        nothing; what the client still sends is thrown away for 1 s, then it is closed
//	receive window                      buffers of the socket: small at first, 1 MiB each once they are used
//
// A client can request heartbeats on a TCP connection (heartbeat.go). The broker then closes the connection of a client
// that has gone silent behind a proxy, which releases its subscriptions and its place among the servers of a stream.
//
// The events of a subscription come on the stream on which it was made (feed.go), over QUIC to clients that offer
// FeatureFeeds. Published clients get them on a stream that the broker opens for each subscription.
//
// Whoever writes another transport promises this:
//
//   - Before a handshake costs anything the connection takes a slot of its core's limiter (limiter.go), and it gives
//     the slot back once, when it has ended.
//   - Context ends with the connection, whoever ends it. Every call that waits returns then.
//   - What a client has sent and nobody has read is bounded. The bound is granted to the slot and grows only when
//     memory.mayGrow allows it.
//   - TryWriteAll never waits, since it runs on a core's loop.
//   - CancelRead stops what comes in. Answers still reach the client, and Close lets it read all of them.
//   - An error ends its half of a stream, except for a read deadline that has passed.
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
//     stream's own auth. access.go decides what it may do; no other file asks the catalog for a stream.
//  8. Whoever loses a right is refused from the next request on. What goes on without one, such as a subscription, ends
//     within a second: with forbidden, with revoked when whoever it is has lost all, or with its connection when the
//     session is over (draining).
//
// # Limits
//
// Limits holds every bound with its default; each says what happens there. Besides: chunks of 4 to 64 KiB, larger only
// for a frame that needs it; 4 KiB carried over between reads of a stream, up to a chunk of it while a larger one is
// waited for; 1,024 widths remembered per stream. A line of the log that a client causes is one of Limits.LogLines a
// minute for its cause; peerlog.go counts the others and says how many they were. A connection that has shown three bad
// tokens and no good one is closed a second later, and verifies none until then. A page that stream_read answers with
// has 4 MiB and 10,000 records at most and is cut to what fits a frame; pages hold 64 MiB together, further reads wait,
// and a client has 10 s to take one.
//
// Products of limits have limits of their own: settle_limits.go has those of settle frames, commit.go those of commits,
// and budgets.go those of consumers, polls and auth frames. reencode.go and unread.go limit the memory of subscribers and
// watchers that do not read.
//
// A publish has, in this order: bytes of its connection, bytes of the process, its tenant's quota (quota.go), a slot.
// netio/flow has the budgets and rates. Beyond the quota acked publishes are refused with the time to wait. Those
// without ack are let through once they have been read, and their stream pauses at the next frame boundary until it has
// paid for them: each stream can be ahead of the quota by one read, which is a chunk or one large frame. Subscriptions
// wait for the tenant's rate before they write, and answers are owed to it like publishes without ack. What tenants
// store is checked against their quotas once a second. All of it, with event frames and receive windows, is inside the
// memory budget: memory.go says how it is divided and what happens at the bound. Publishes without ack wait at each of
// these bounds, or are dropped where Limits.ShedUnacked says so: counted by tenant, for which 4,096 accounts are kept
// and 100 are named, and by stream.
//
// # Decisions
//
//   - Two transports per listening core, one on the shared port and one on a port of its own. Connection IDs carry the
//     core in their first byte, so that a connection keeps its core when the client's address changes.
//   - stream_read and offset_for_time wait for the disk in the goroutine of their stream, which the client opened for
//     them. A stream that publishes is refused one: its pages would wait among answers that are bounded in number only.
//   - Keys of at most 32 KiB are kept in the log and come back in stream_records, to clients that offer
//     FeatureRecordKey. The publisher, which is the principal of the stream's identity, and the append time come back
//     there and in event frames, to clients that offer those layouts. Such frames are encoded for each subscription;
//     all others share the stored ones.
//   - Records with attributes are stored with them, and go as they are to clients that offer FeatureAttributes. Others get
//     the payloads, in frames that are encoded for them (subscription.asStored).
//   - Answers are written by the loop. A goroutine hop per wake-up costs more than TryWriteAll, which copies up to a
//     packet into the frame that leaves next, or makes one system call over TCP.
//   - The TCP connections of the shared port go to the cores in turn: SO_REUSEPORT would let another process of the same
//     user join the port. Four handshakes compute at a time for a core, the next connections wait in the kernel.
//   - A subscription's event stream is opened after the subscription is registered and before subscribed is answered,
//     so that a cursor error opens no stream and a missing stream credit is seen by the one who asks.
//   - The live_offset clients are told is 2^52 above the tail (wire.LiveOffsetUnreached): published clients then leave
//     pacing to QUIC flow control and the broker's queue decides what a slow subscriber gets. WIRE section 9 has the
//     reasons.
//   - A subscriber of a durable stream that drops is ended with subscription_lagged in place of its first drop, behind
//     what was queued, when it can read that: it loses nothing, since what it lacks is in the log. Others see the hole.
//     What retention took is a hole for both.
//
// Start reading at Server.Listen, then conn.go, stream.go, frames.go, access.go, intake.go, publish.go, ingress.go,
// waits.go, subscribe.go, call.go, commit.go, cache.go, group.go, consume.go, cachewatch.go; inspect.go and watch.go look at
// subscriptions from outside.
package flx
