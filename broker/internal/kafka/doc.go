// Package kafka implements the server side of the Kafka protocol, so that unmodified Kafka clients can
// use felix's streams. A topic is a stream, a partition is a shard, and the offsets are the same.
// docs/kafka.md describes the behaviour that users see.
//
// The package decodes requests, passes them to package service, and encodes the responses. Package netio
// accepts the connections, franz-go's kmsg is the codec for messages, and package netio/kafkabatch
// converts record batches. The log keeps its own format, so native clients read the same records.
//
// # Structure
//
// This package has the server, the loop that dispatches requests, authentication, Produce and Fetch:
//
//	server.go        the port, draining, and the periodic checks of all connections
//	conn.go          the loop that reads and dispatches the requests of a connection
//	loop_reader.go   serving requests on the event loop, with produce_loop.go and fetch_loop.go
//	apis.go          the table of APIs and versions
//	families.go      the families of APIs, and what each of them depends on
//	sasl.go          authentication
//	produce*.go      Produce and InitProducerId
//	fetch*.go        Fetch
//	list_offsets.go  ListOffsets
//	epochs.go        OffsetForLeaderEpoch
//
// The other parts are packages. Each imports only those above it:
//
//	codes       the Kafka error code for each error of the broker
//	connection  the socket, the client's session and budgets, and reading requests and writing responses
//	metadata    the brokers, leaders and topics as clients see them
//	adminapi    the APIs for topics, settings, ACLs, users and quotas, and those of operator tools
//	txnapi      the APIs of transactions, whose state is in package transaction/coordinator
//	groupapi    the APIs of consumer groups and share groups, whose state is in packages groups and sharequeue
//
// # Parts of a connection
//
// A conn only reads requests, dispatches them and writes responses. It consists of connection.Parts and of one value
// for each family of APIs, such as authenticator, produceAPI and groupapi.Groups. All of them share one allocation,
// and none refers to the conn. Only loopReader, which stands in for the conn on the event loop, uses all of them.
//
// A family has the handlers of its APIs, and owns the state that they keep between requests, such as a fetch session.
// Its other fields are its dependencies, which apiFamilies.init sets. For example, produceAPI has txnapi.Transactions
// authorize a transactional ID. State that lasts for one request is in a type such as fetchCall or adminapi.Request.
//
// # Threading
//
// Each connection has one goroutine, called its reader. It executes one request at a time, as a Kafka broker does,
// and blocks while that request waits. Produce is the exception: the reader reads further Produce requests while
// earlier requests wait for the disk, and the event loop of the connection's core writes their responses.
//
// After a Produce or a Fetch, the reader lends the connection to that loop; see package loopread. The loop serves
// uncompressed Produce requests that need no transaction coordinator, and fetches of records in memory, up to
// maxLoopBytes. It runs the same handlers, once it has made sure that they will not wait. It puts any other request
// back into the input, so that only the reader reports malformed or forbidden requests, decompresses batches and reads
// the disk.
//
// # Invariants
//
//  1. Responses are written in request order.
//  2. A connection has one session and one namespace. Before it has authenticated, it can only negotiate
//     versions and SASL, and the broker buffers at most service.MaxPreauthBytes for it.
//  3. A topic is authorized before it is looked up, so an error does not reveal whether it exists.
//  4. Memory is reserved before a request is read or decoded, from budgets that all protocols share.
//  5. The connection of a revoked or expired session is closed within a second.
//  6. Expensive work is limited per tenant, so that further connections give a tenant no larger share of it.
//
// # Fetch sessions
//
// A connection has at most one fetch session (KIP-227), which is charged to it and ends with it. Clients fetch from a
// broker over one connection, and send a full request after they reconnect. A cache for the whole broker would
// therefore add only an eviction policy and a way for tenants to displace each other's sessions.
//
// A partition of a session is active or idle. Each request authorizes, looks up and collects the active partitions, as
// a full request does. A partition becomes idle when it has no error, its position is the end of its shard, and the
// client knows its bounds. It becomes active when a request names it, when its shard commits, is trimmed or stops
// serving, or when the client's permissions or the tenant's streams change. Requests do no work for idle partitions.
//
// # Fetching from followers
//
// If a follower in the consumer's rack serves reads, the leader checks the position and then names that follower
// instead of returning records (KIP-392). A consumer that comes back without progress stays for a growing time.
//
// A follower that cannot serve a position responds with NOT_LEADER_OR_FOLLOWER. That error alone does not make franz-go
// leave a follower, so the response also names the leader as the preferred replica. Every second response omits the
// name, because franz-go otherwise ignores the error and would never refresh outdated metadata.
//
// # Compacted topics
//
// The records that have survived compaction by key are merged into batches with gaps in their offset deltas. A fetch
// inside a gap gets the next records, however far away they are, because some clients advance only with records. If no
// record follows, a commit marker takes the last offset of the gap; see addTailMarker. It does not count towards
// min_bytes. Without transactions, such a gap is rare in a topic, whose last record package compaction keeps.
//
// If the records were stored compressed, the batches are compressed in place after the read has given up its turn. The
// limits of a request apply to the size before that, so they also limit the work and the memory of the compression.
//
// # Fetching transactions
//
// Consumers receive markers as control batches, and discard aborted records themselves. Records of different
// transactions never share a batch. The list of aborted transactions names those that have a batch in the response, and
// counts towards its limits. Committed records that have survived compaction by key are plain records.
//
// # Tiered topics
//
// A partition whose next record is only in the object store has no records in a response until that record is cached. Its
// arrival ends a long poll. An outage of the store causes no error, because an error would end the long poll of the
// client's other partitions. A missing or corrupt object causes KAFKA_STORAGE_ERROR, like local corruption.
//
// # Leader changes
//
// NOT_LEADER_OR_FOLLOWER carries a hint that names the new leader; see package metadata.
//
// Without a hint, and after a failed dial, franz-go holds a partition's batches until its next Metadata request,
// which by default comes no sooner than 5 s after the previous request. A rolling restart changes leaders more often
// than that. A former leader therefore forwards batches for route.RedirectDelay, and stays up for that time if it is
// draining. A client that still uses it afterwards has metadata of at least that age, and refreshes it at once.
//
// franz-go also follows no hint while it repeats a Metadata request. After earlier restarts, that request can fail on
// several closed connections, and take 2 s or more. A draining broker therefore disconnects those producers as soon as it
// has transferred its leadership. They refresh their metadata in the background, while it still forwards their batches.
//
// Only idempotent batches for durable streams are forwarded. A client that finds the new leader early could otherwise
// overtake its own batches.
//
// # Transactions
//
// Package txn describes the protocol. Before the first batch of a transaction for a shard, the reader lets that shard
// join, and blocks on the coordinator meanwhile. This keeps the batches of the connection in order. Later batches
// find the join without blocking, and are pipelined like all others. A failed join counts as a failed batch in
// produce_sequences.go. If a shard has lost a join, the client gets a retriable error. The broker does not join
// again by itself, because the batch could then enter the next transaction of a client that keeps its epoch.
//
// Every request that names a transactional ID is authorized for it, and the coordinator verifies that the producer ID
// belongs to it. Consumers can read that producer ID, so the sequence numbers of transactional batches are kept under
// an ID with txnindex.SequenceIDBit, which no other Kafka batch can have.
//
// # Errors
//
// The protocol has no response that fits every request. A request that is malformed, too large, or of an
// unknown API or version therefore closes the connection, as it does in Kafka, and the broker logs the
// reason. All other errors are codes in the response.
//
// # Decisions
//
//   - Other requests are not forwarded. Kafka clients find a shard's leader with Metadata.
//   - A failover does not change the epoch of records. Consumers see only committed records, so it leaves no
//     truncation for them to detect.
//   - A Kafka client sees each node as one broker, although the node has several cores. Tools assume that
//     broker IDs are machines.
package kafka
