// Package sharequeue serves Kafka's share consumers (KIP-932) from felix's work queues. It translates their requests
// into those of package queue, and stores nothing itself. A share group is the native consumer group of the same name,
// so share consumers and Go workers take records from one queue, with the same retry delays, dead letters, delayed
// records and key order. Package groups keeps the members, and package kafka has the messages.
//
//	Kafka                          work queue
//	acquire                        a Poll with Prefetch, and StartAttempt once the response has been built
//	accept                         Ack
//	release                        Nack, with the group's retry delay
//	reject                         DeadLetter
//	renew                          Extend
//	acquisition lock               lease
//	delivery count                 attempts
//	share-partition start offset   the group's position
//
// # Sessions
//
// A [Session] is one consumer's state on one connection: the partitions that it fetches, and the records that it holds.
// Kafka's acknowledgements name only offsets, so the session remembers the delivery ID of each held record. A consumer
// can thus never settle a record that has been redelivered to another consumer. Acknowledgements are relayed to the
// partition's current leader, so they also succeed after a change of the leader or a move. If the outcome of an
// acknowledgement is unknown, its repetition counts a finished record as a success only during the first lease.
//
// A subscribed partition is in one of two states:
//
//	ready     It is in Session.ready, and the next fetch tries to claim from it. An empty claim starts a wait.
//	waiting   Its shard has a notification poll, which outlasts the request. Its completion makes the partition ready.
//
// A fetch therefore does no work for idle partitions, and serves the partitions that have a backlog in turn. The shard
// divides new records among the waiting consumers as offers. An offer that arrives between two fetches is declined at
// once, so that a busy consumer delays no other consumer.
//
// When a session ends, its records fail their attempt and are retried. If the consumer has merely lost its connection,
// it may still be working, so the records of an ordered group keep their leases until these expire.
//
// # Threading
//
// The connection's reader owns the Session, and blocks in its methods. Requests are submitted and completed on the
// connection's event loop. A request that has timed out is never accessed again.
//
// # Invariants
//
//  1. The Resolver authorizes every claim and every acknowledgement, so a revocation also affects a running long poll.
//  2. Claimed records are either held by the session or returned to their group without using an attempt. The caller
//     returns them if its client has disconnected during the fetch.
//  3. No request waits for the response budget while it holds a part of that budget.
//
// # Limits
//
// A session holds at most MaxHeldRecords, and a response has at most MaxResponseBytes or one larger record. The session
// forgets a record some time after its lease has expired; see expiredRecordRetention.
//
// # Decisions
//
//   - A long poll ends early while the session holds records. A connection executes one request at a time, and franz-go
//     fetches ahead, so its acknowledgements would wait for the whole long poll. In a key-ordered group, that poll is
//     waiting for those very acknowledgements.
//   - A response is sent as soon as any partition has records, regardless of min_bytes, because their leases are
//     already running.
package sharequeue
