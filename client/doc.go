// Package client is the public Go client of felix: it publishes to streams, subscribes to them, shares their work in
// groups and keeps values in caches, over TLS on TCP or over QUIC.
//
// It owns connections, routing, retries and the order of publishes on their way. It leaves the bytes of the protocol to
// netio/wire and the sockets to netio/tcp and netio/udp. It holds no global state, logs only to a logger it was given,
// and leaves no goroutine behind after Close.
//
//	c, err := client.Dial(ctx, "localhost:5000", client.WithToken(token))
//	ack, err := c.Publish(ctx, "orders", data, client.Key("k1"))
//	sub, err := c.Subscribe(ctx, "orders", client.FromEarliest())
//	for m, err := range sub.All(ctx) { ... }
//
//	g, err := c.Group("orders", "billing")          // each record to one consumer
//	for m, err := range g.Messages(ctx) { err = g.Ack(ctx, m) }
//	err = c.Cache("sessions").Put(ctx, "ann", data, time.Hour)
//
// # The way of a publish
//
//	caller   options -> message (on the stack) -> route (width and owners, asked once, then every 5 s)
//	         -> room in the stream's budget -> the newest frame of the shard's lane
//	writer   lanes in turn: a frame each, which gets its number and its request id -> one write of all that is there
//	reader   all answers of a read -> lanes -> publishes end -> room and window open again
//
// A lane (lane.go) is a client's way into one shard, the only queue of what is published to it, and the only place that
// sends again: a frame that was refused or lost goes back to its place. Once nothing of the lane is out any more, all
// that it holds is sent again, in order, over whatever connection serves the shard by then.
//
// Frames are numbered, per lane and from 0, under an id that the lane draws for itself, and the broker stores each
// number once. So what was lost on the way is sent again without harm, which is the default. Without numbers a frame
// whose outcome is not known fails (AtMostOnce), is sent again all the same (AtLeastOnce), or nobody asks (NoAck).
//
// A broker may forget a lane's numbers: with a stream in memory when it starts again, or for others when more than
// 4,096 producers write to the shard. The lane then draws another id and numbers anew what was certainly not stored;
// what may have been stored ends with ErrOutcomeUnknown.
//
// # Connections
//
//	Client -> broker    an address: the one dialled, or that of an owner of shards
//	       -> conn      the connection to it, made again when it was lost
//	       -> session   tcp.go: a TCP connection for each stream; quic.go: one QUIC connection with all streams
//	       -> stream    for publishes (pubstream.go), for a question at a time (conn.go), for requests to other clients,
//	                    caches and groups (requests.go), for the records of a consumer (consumer.go)
//
// Events come in feeds (events.go): a stream for all shards of a subscription that one broker serves, and never for two
// subscriptions, since one that is not read holds the broker back. A feed that ends leaves its shards to find another
// one, at the offsets where they are.
//
// Both sides send heartbeats on every TCP connection. A stream that has waited 8 s for a byte is lost, and its
// subscriptions, watches, consumers and requests continue on a new connection (Tuning.HeartbeatTimeout).
//
// # Clusters
//
// Dial takes one address or several, and tries every IP address of a DNS name. The client learns the other brokers,
// dials the leader of each shard, and follows when that changes. It verifies the cluster and the node at each address
// (pin.go). If an advertised address leads elsewhere, as it does behind a tunnel, the entry broker serves its shards.
// It leaves a broker that owes answers as soon as another one says that it does not hear it either (cluster.go).
//
// # Groups and caches
//
// Their requests are the published ones. Any number of them is under way on one stream to the owner of a shard.
//
// A consumer has a stream of its own for all shards (consumer.go). The broker sends as many records as the consumer may
// hold. Settles are answered in order and count for the delivery that they name; after a lost connection they are sent
// again. Leases outlive the stream and are renewed over the next one (lease.go). The consumer reports when it yields a
// record, and only then does the delivery count as an attempt.
//
// Writes to caches and counters, commits and conditional publishes are numbered (once.go), and sent again until they are
// answered: the broker applies each once.
//
// A watch (watch.go) has a stream for each shard. It knows the offset of the first change that it has not seen, and goes
// on there.
//
// # Identity
//
// Each stream begins with a token, and shows the next one between two frames when its source has another (identity.go).
// Since identity belongs to streams, clients of Client.As share a QUIC connection.
//
// # Threads
//
// Client and Publisher may be used from any goroutine; a Subscription is read by one at a time. Inside, each publish
// stream has a writer and a reader goroutine, a lane one while it looks for a stream, each feed one, each QUIC
// connection one. Everything that blocks returns within 100 ms when its context ends or the client is closed,
// also while the broker is frozen. The exception is Serve, which first finishes the requests that it has received.
//
// A program for which the time of a lone ack counts can start with more timer slack, as felixd does for itself (package
// affinity says why): TimerSlackNSec=200us in its systemd unit. Lone acks then take 52 us where they take 62.
//
// # Invariants
//
//  1. A publish ends exactly once: it is in one frame of one lane until then.
//  2. Publishes of one goroutine with one key are in one lane in the order of the calls, and numbered frames are stored
//     in that order whatever fails. Frames without numbers may be stored behind later ones when they are sent again.
//  3. A frame that may be stored is sent again only under its number, or with AtLeastOnce.
//  4. The mutex of a lane is taken before that of a stream, never behind it.
//  5. Memory that a Msg points into is never written again.
//  6. Records that a subscription missed are reported as a GapError, never passed over.
//     A subscription never continues in another Incarnation of its stream; it ends with ErrIncarnationChanged.
//  7. Close finishes every publish stream and reads to the broker's FIN before it closes the connection, which would
//     throw away what was written and not yet sent.
//  8. A stream carries publishes only after its broker has been verified (pin.go).
//
// # Limits
//
//	per stream of a broker    16 MiB of records that are published and not answered; then a publish waits for room
//	per lane                  64 frames that are sent and not answered, which is what a broker remembers
//	per frame                 1,024 records and 32 KiB, or one larger publish of up to 16 MiB
//	per publish stream        256 frames that are sent and not answered, or as granted
//	per Serve                 64 requests are handled at a time, 256 more wait
//	per Group                 64 unsettled records (Prefetch) or 16 MiB not yet yielded, then no more are sent
//	per stream or cache       1,024 writes of once.go are under way, more wait
//	per Watch                 64 changes wait to be read, then the broker holds back what follows
//	per connection            32 questions at a time, over TCP each on a connection of its own; 4 are kept
//	per subscription          16 reads, of 4 KiB to 1 MiB or one larger frame each; then nothing is read, and the broker
//	                          holds the rest back once the buffers of the transport are full
//	attempt at an address     6 s; an owner that has not answered after 1 s is served through the entry broker
//	streams remembered        4,096; owners' addresses 1,024; 64 addresses given to Dial and 15 advertised seeds
//
// # Decisions
//
//   - A connection per owner of shards: a broker names each core as an owner with a port of its own, so a record
//     crosses no core there. Four publish streams per connection: few streams make large writes.
//   - The broker sends events when the client has all its answers (events.go). Nobody may read before, and 5 of 5
//     subscriptions to 48 shards that held records hung (TestSubscribeToBacklog).
//   - One writer and one reader goroutine per stream, but for a Publish that is alone: it writes its record and reads the
//     answer itself (pubstream.go, lend). 109 -> 67 us, and 136 -> 90 us of CPU with the broker's, of which each wake-up
//     that is saved has a part (felix bench pub --publishers 1 --in-flight 1, 2 vCPUs, 2026-12-17).
//   - Records that wait for the writer share a frame, its answer and its fate. Nothing waits for a frame to fill. 1.00
//     -> 1.13 M records/s acked, 1.36 -> 1.69 M unacked (felix bench pub, 64 publishers x 64 in flight, 256 B).
//   - A frame names its shard and the width by which it was chosen, so that no announcement has to come before it.
//   - Requests are written by whoever sends them, and a server with Concurrency(1) handles them where it reads: 0.79
//     times the time of NATS, and 0.92 with a goroutine for each (256 B, lone).
//   - A consumer names the delivery in everything that ends it, so that a late Ack does not finish what another one has
//     by now.
//   - Cache.Delete reads the value and deletes that version: a broker that is asked again has the value no more.
//   - Keys are listed by a watch that ends once it has all values: there is no published request for them.
//   - Options of a publish are values, not functions, and what a publish needs until its end is recycled: it does not
//     allocate (TestAllocations). PublishAsync calls where answers are read; a goroutine for the calls would cost what
//     it saves. There are no futures: a channel that the function fills is one.
//
// Start reading at Client.Publish in publish.go, then lane.go and pubstream.go; for reading at
// Client.Subscribe.
package client
