// Crash kills, freezes and partitions brokers under load, and verifies the data that survives.
//
//	go run -C perf/harness ./crash -h
//
// The applications and their checks are those of package felix/perf/harness/internal/swarm, which lists them under
// "Trials of a Driver". This program provides the brokers and the faults. A failure names a directory with the logs,
// metrics and goroutines of the brokers.
//
// # The kill scenario
//
// A standalone felixd is loaded, killed with SIGKILL at a random moment, restarted on the same
// ports, and read back completely:
//
//	start ── progress ── read back ── flood ── SIGKILL ── offline verify ──┐
//	  ▲  (sometimes killed again, during recovery)                         │
//	  └────────────────────────────────────────────────────────────────────┘
//
// There is one stream per fsync mode, and all three share the same lanes. Each has a subscriber and idempotent,
// at-least-once and at-most-once publishers, and the first also has the Kafka clients. Random shards move between the
// lanes during the flood, so the kills also interrupt moves. A further client lives for one flood, and is closed
// while the broker is down. During every fifth restart, the publishers send nothing new. After each kill:
//
//  1. A record that was acknowledged or delivered reads back unchanged at its offset. This holds in every fsync mode,
//     because killing a process does not lose the page cache.
//  2. The offsets of a shard are contiguous from 0, and no offset is used for two records.
//  3. Every stored record was sent and was not rejected. Only an at-least-once publish is stored twice.
//  4. Subscriptions and idempotent publishers continue without a gap or an error. Every publish of the closed client
//     ends.
//  5. Offline verification of the log finds no corruption, and at most a torn tail.
//
// # The jobs scenario
//
// Consumer processes work through a stream as one group (jobs.go). One consumer is killed every
// second, and the broker is restarted several times, gracefully or with SIGKILL. In the end every
// record must be acked or dead-lettered, and no record may have been redelivered after its ack.
//
// # The cluster scenarios
//
// These inject faults into three brokers (cluster.go, cluster_faults.go). The swarm's publishers, subscriber, work
// queues and Kafka clients share one stream, and further clients contend for a cache. Beside them, a
// load.DeliveryVerifier keeps a publish in flight in every shard of its own stream, and measures the longest wait for
// an ack. The verifier and the Kafka clients must make progress while one broker is still down, frozen or isolated.
//
// The scenarios in moves.go move the shards of these workloads, and interrupt the moves.
//
// The scenario cluster/transactions runs only the workload of package txncheck, and cluster/mixed adds it to the others.
// The scenarios in transaction_bugs.go add deliberate bugs to the broker, and fail unless that package finds each one.
//
// The scenario cluster/upgrade injects no fault. It replaces the build of one broker at a time, without a rest between
// two brokers. A Go client and a franz-go client with default options publish records of mixed sizes meanwhile.
// No publish may fail or take more than a second, and all records must read back once and in order.
//
// The scenario old-data fills one and three brokers of an earlier commit, and stops them. The working tree must serve
// all their data from their directories, a backup and their bucket. The two builds must reject each other as peers.
//
// # Decisions
//
//   - The kill comes up to 3 ms after a random number of acknowledgements. The seed determines both
//     values, but not how the machine interleaves the processes.
//   - A data directory is replaced after 20 cycles. That keeps the complete read-back cheap, and a
//     thousand cycles do not fill the disk.
//   - Power failures need a file system that loses unsynced writes, so package wal tests them.
//     Killing a process covers the rest: the catalog, locks, ports, sockets and clients.
package main
