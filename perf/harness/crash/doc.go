// Crash kills, freezes and partitions brokers under load, and verifies the data that survives.
//
//	go run -C perf/harness ./crash -h
//
// # The kill scenario
//
// A standalone felixd is loaded, killed with SIGKILL at a random moment, restarted on the same
// ports, and read back completely:
//
//	start ── settle ── verify ── load ── SIGKILL ── offline verify ──┐
//	  ▲  (sometimes killed again, during recovery)                   │
//	  └──────────────────────────────────────────────────────────────┘
//
// The oracle (oracle.go) stores the offset and checksum of every record that was acknowledged or
// delivered to a subscriber. Every read is checked against it. After each kill:
//
//  1. An acknowledged record reads back unchanged at its offset. This holds in every fsync mode,
//     because killing a process does not lose the page cache.
//  2. A record that a subscriber received reads back unchanged at its offset.
//  3. The offsets of a shard are contiguous from 0, and no offset is used for two records.
//  4. Every stored record was sent and was not rejected.
//  5. An idempotent publisher's batch is stored once and in order, however often it was sent. An
//     at-most-once publisher's batch is never stored twice.
//  6. Subscriptions and idempotent publishers that outlive the kill continue without a gap or an
//     error.
//  7. Offline verification of the log finds no corruption, and at most a torn tail.
//
// There is one stream per fsync mode, and all three share the same lanes. One client lives as long
// as the data directory and has an idempotent publisher and a subscription for each stream. A
// second client lives for one cycle and loads one stream with at-most-once, at-least-once and
// idempotent publishers. It is closed after the kill and resends nothing. Random shards move between
// the lanes during the load, so the kills also interrupt moves.
//
// # The jobs scenario
//
// Consumer processes work through a stream as one group (jobs.go). One consumer is killed every
// second, and the broker is restarted several times, gracefully or with SIGKILL. In the end every
// record must be acked or dead-lettered, and no record may have been redelivered after its ack.
//
// # The cluster scenarios
//
// These inject faults into three brokers (cluster.go, cluster_faults.go) while these workloads and the
// Kafka clients run:
//
//   - A load.DeliveryVerifier publishes and subscribes, and none of its operations may fail.
//   - Clients put and get cache keys, and their history must be linearizable.
//   - A work queue is consumed, and a record must stay finished once Ack has returned nil
//     (cluster_queue.go).
//   - A key-ordered group consumes keyed records, some of which are delayed (cluster_ordered.go). The leases
//     of one key must not overlap, its records must complete in order, and none may arrive early. The
//     producer keeps restarting and repeats its last records, and no message ID may be stored twice.
//
// The scenarios in moves.go move the shards of these workloads, and interrupt the moves.
//
// The scenario cluster/transactions runs only the workload of package txncheck, and cluster/mixed adds it to the others.
// The scenarios in transaction_bugs.go add deliberate bugs to the broker, and fail unless that package finds each one.
//
// The scenarios in upgrade.go inject no fault. They replace the build of one broker at a time, without a rest between
// two brokers. A Go client and a franz-go client with default options publish records of mixed sizes meanwhile.
// No publish may fail or take more than a second, and all records must read back once and in order. After each
// step, both clients also try a transaction, which must be rejected until its cluster version is active.
//
// # The Kafka clients
//
// franz-go clients use one topic in the kill scenario and in all cluster scenarios (kafka_clients.go). The
// producers are idempotent, use all codecs and keep several batches in flight. Some of them live for only a few
// batches, so that first batches meet leader changes. One group uses the classic protocol and another the
// consumer protocol (KIP-848). Their members commit after every poll, and one member of each group keeps joining
// and leaving. Every broker is also asked continuously for the offsets of both groups. kafka_oracle.go checks:
//
//  1. Every record is acknowledged, and is stored once, unchanged and at its acknowledged offset.
//  2. The records of a producer are in order in each partition.
//  3. A group receives every record. It skips none, and a new owner of a partition does not start below an
//     acknowledged commit.
//  4. OffsetFetch never returns less than an earlier acknowledged commit or an earlier OffsetFetch.
//  5. Consumers get only the errors that an outage or a rebalance explains, and never OFFSET_OUT_OF_RANGE.
//  6. After each fault, both groups commit new records in every partition. In a cluster they must do so while
//     one broker is still down, frozen or isolated.
//
// # Decisions
//
//   - The kill comes up to 3 ms after a random number of acknowledgements. The seed determines both
//     values, but not how the machine interleaves the processes.
//   - The verifier finds the end of a shard by publishing a marker. Every offset below the
//     marker's must be readable.
//   - A data directory is replaced after 20 cycles. That keeps the complete read-back cheap, and a
//     thousand cycles do not fill the disk.
//   - Power failures need a file system that loses unsynced writes, so package wal tests them.
//     Killing a process covers the rest: the catalog, locks, ports, sockets and clients.
package main
