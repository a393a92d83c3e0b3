package client

// Notes for maintainers. The documentation for users is in doc.go.
//
// This package implements connections, routing, retries and the ordering of in-flight publishes.
// The protocol codec is in netio/wire, and the sockets are in netio/tcp and netio/udp. To follow a
// publish, read Client.Publish in publish.go, then shardqueue.go and publishstream.go. To follow a
// subscription, read Client.Subscribe in subscribe.go, then subscriptionstream.go and
// subscription.go.
//
// # Terms
//
//	streamOrCache     the client's state for one stream or cache: route, shard queues, buffer budget
//	route             the shard count of a stream or cache and the owner of each shard
//	owner             the broker, or the core of a broker, that leads a shard
//	entry broker      the broker that the client reached through a seed address; it resolves routes
//	                  and serves the shards whose owner is unknown or unreachable
//	transport stream  a QUIC stream or a TCP connection; unrelated to the user's streams
//	interim stream    a stream that a request uses until the stream to its owner is open
//	query             a request on a control stream, which carries one request at a time
//	client clock      Client.elapsed, the monotonic time since the client was created
//
// # The path of a publish
//
//	caller   options -> message (on the stack) -> route (cached, refreshed every 5 s)
//	         -> reserve bytes in the stream's budget -> append to the newest frame of the shard queue
//	writer   takes one frame from each shard queue in round-robin order, assigns its sequence
//	         number and request ID, and sends all collected frames in one write
//	reader   parses all acks of one read -> shard queues -> completes the publishes
//	         -> releases the budget and the window
//
// A shard queue holds all unacknowledged frames for one shard, and is the only component that
// resends them. A rejected or lost frame keeps its position in the queue. Once the queue has no
// frame in flight, it resends all of its frames in order, over the connection that serves the shard
// at that time.
//
// By default frames are idempotent. Each shard queue picks a random producer ID and numbers its
// frames from 0, and the broker stores each sequence number once. Without sequence numbers, a frame
// with an unknown outcome fails (AtMostOnce), is resent anyway (AtLeastOnce), or is never
// acknowledged in the first place (NoAck).
//
// A broker can lose the state of a producer: for an in-memory stream when it restarts, and for any
// stream when more than 4,096 producers write to the shard. The shard queue then picks a new
// producer ID and renumbers the frames that were certainly not stored. Frames that may have been
// stored fail with ErrOutcomeUnknown.
//
// # Connections
//
//	Client -> remoteBroker     the entry broker, or the address of a shard owner (broker.go)
//	       -> conn             the current connection to that broker, replaced when lost (conn.go)
//	       -> session          one TCP connection per stream (tcp.go) or one QUIC connection (quic.go)
//	       -> transportStream  carries publishes (publishstream.go), one query at a time (query.go),
//	                           multiplexed requests (requests.go), the events of a subscription
//	                           (subscriptionstream.go) or the records of a consumer (consumer.go)
//
// dial.go establishes a connection, handshake.go authenticates each of its streams, and framereader.go parses
// their frames. route.go caches the owners of the shards.
//
// A subscription stream is the transport stream for all shards of a subscription that one broker
// serves. Subscriptions never share a subscription stream, because backpressure from a slow
// subscriber would stall the other subscriber. When a subscription stream ends, its shards
// resubscribe at their current offsets.
//
// Both sides send heartbeats on every TCP connection. A stream that receives nothing for 8 s
// (Tuning.HeartbeatTimeout) counts as lost, and its subscriptions, watches, consumers and requests
// continue on a new connection.
//
// # Clusters
//
// The client learns the other nodes from the topology, dials the leader of each shard, and follows
// leader changes. It verifies the cluster and the node behind each address (pin.go). If an
// advertised address leads to a different broker, as it can behind a tunnel, the entry broker
// serves the affected shards. If responses are overdue, the client probes that node and compares it
// with other nodes (monitor.go). It then avoids a node that the others no longer advertise, or to which
// its own path is broken (avoid.go). While a stream to an owner opens, requests use any open stream
// (interim.go). docs/design/failover.md describes the resulting behaviour.
//
// # Consumer groups and caches
//
// Cache requests and group administration use the standard FLX1 messages. Any number of them can be
// in flight on the single request stream to each shard owner.
//
// A consumer has a transport stream of its own for all shards (consumer.go). The broker sends
// records up to the prefetch limit. To settle a record means to report its state to the broker,
// for example with an ack. The broker responds to settles in order, and each settle applies only to
// the delivery that it names. Settles are resent after a lost connection. Leases outlive the stream
// and are renewed over the next stream (lease.go). The consumer reports when it yields a record to
// the program, and only then does the delivery count as an attempt. A lease is counted from a local
// event that precedes its grant, and never from the arrival of its delivery (lease_clock.go).
// A renewal whose response waits behind a large delivery is repeated on another stream (lease_bypass.go).
//
// Cache writes, counter updates, commits and conditional publishes carry a producer ID and a
// sequence number (idempotent.go), so they can be resent until the broker responds.
//
// A watch (watch.go) uses one transport stream per shard. It tracks the offset of the first unseen
// change and resumes there.
//
// # Authentication
//
// Each transport stream starts with a token. When the token source returns a new token, the client
// sends it between two frames (auth.go). Because authentication is per stream, clients created by
// Client.As can share a QUIC connection.
//
// # Goroutines
//
// Each publish stream has a writer and a reader goroutine. Each request stream, subscription
// stream, watched shard and QUIC connection has one goroutine, and each consumer has two. A shard
// queue has a goroutine only while it looks for a publish stream. Client.spawn starts background
// goroutines so that Close can wait for them.
//
// # Invariants
//
//  1. A publish completes exactly once. Until then it is in exactly one frame of one shard queue.
//  2. Publishes by one goroutine with the same key enter one shard queue in call order. Idempotent
//     frames are stored in that order despite any failure. Other frames may be stored after later
//     frames when they are resent.
//  3. A frame that may have been stored is resent only with its original sequence number, or with
//     AtLeastOnce.
//  4. Lock order: shardQueue.mu before publishStream.mu.
//  5. Memory that a Msg refers to is never overwritten.
//  6. A subscription reports missed records as a GapError and never skips them silently. It never
//     continues in another Incarnation of its stream, but ends with ErrIncarnationChanged.
//  7. Close half-closes every publish stream and reads until the broker's FIN before it closes the
//     connection, because closing discards data that was written but not yet sent.
//  8. A transport stream carries publishes only after its broker has been verified (pin.go).
//
// # Limits
//
//	per stream or cache 16 MiB of unacknowledged records; further publishes block
//	                    1,024 idempotent writes in flight; further writes block
//	per shard queue     64 frames in flight, which is the broker's deduplication window
//	per frame           1,024 records and 32 KiB, or a single larger publish of up to 16 MiB
//	per publish stream  as many frames in flight as the broker grants (normally 256), otherwise 64
//	per Serve           64 concurrent handlers and 256 queued requests
//	per Group           64 unsettled records (Prefetch) or 16 MiB not yet yielded; the broker then pauses
//	per Watch           64 buffered changes, then backpressure
//	per subscription    16 buffered reads of 4 KiB to 1 MiB (or one larger frame) each, then backpressure
//	per connection      32 concurrent queries, each on its own control stream; 4 idle streams are kept
//	per dial attempt    6 s; after 1 s the entry broker serves the shards of an unresponsive owner
//	cached              4,096 routes, 1,024 owner addresses, 64 addresses from Dial, 15 advertised seeds
//
// # Design decisions
//
//   - The client connects to every shard owner. A broker advertises each core as an owner with its
//     own port, so a record does not cross cores there. A connection has only four publish streams,
//     because fewer streams result in larger writes.
//   - The broker sends events only after the client has received all subscribe responses (subscriptionstream.go).
//     The program cannot read events before Subscribe returns, so without this rule 5 of 5
//     subscriptions to 48 non-empty shards deadlocked (TestSubscribeToBacklog).
//   - A Publish call that is the only user of its stream bypasses the writer and reader goroutines
//     (readhandoff.go). Avoiding the wake-ups reduced latency from 109 us to 67 us, and the CPU time
//     of client and broker together from 136 us to 90 us (felix bench pub --publishers 1
//     --in-flight 1, 2 vCPUs, 2026-12-17).
//   - Records that wait for the writer share a frame and therefore its outcome. The client never
//     lingers to fill a frame. Sharing raised throughput from 1.00 to 1.13 M records/s with acks, and
//     from 1.36 to 1.69 M without (felix bench pub, 64 publishers x 64 in flight, 256 B).
//   - A frame carries its shard and the shard count that was used for routing, so no setup message
//     has to precede it.
//   - Callers write their own requests, and a server with Concurrency(1) runs the handler on the
//     reader goroutine. A round trip takes 0.79 times as long as with NATS, compared with 0.92 times
//     with a goroutine per request (256 B, one request at a time).
//   - Every settle names its delivery, so that a late Ack cannot finish a record that has since been
//     delivered to another consumer.
//   - Cache.Delete reads the value and then deletes that version, because the broker could not
//     return the old value in response to a resent delete.
//   - Cache.Keys is a watch that stops after the initial values, because FLX1 has no request that
//     lists keys.
//   - Publish options are values rather than functions, and per-publish state is pooled, so a
//     publish does not allocate (TestAllocations). PublishAsync runs callbacks on the reader
//     goroutine, because a separate goroutine would cost as much as it saves. There are no futures;
//     a callback that sends to a channel serves the same purpose.
