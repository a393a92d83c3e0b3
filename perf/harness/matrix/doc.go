// Matrix benchmarks felix over TCP, felix over QUIC and NATS with the same workloads, and measures
// the limits of the machine without a broker.
//
//	go run -C perf/harness ./matrix                       all pairs; 45 minutes on two idle CPUs
//	go run -C perf/harness ./matrix -only lone -runs 20   selected pairs
//	go run -C perf/harness ./matrix -runs 3 cells         queues and caches against streams
//	go run -C perf/harness ./matrix access                the cost of tokens and rules
//	go run -C perf/harness ./matrix cluster               three brokers, one, and NATS R3
//
// The rest of this comment describes the default scenario, nats. It rewrites three files after each
// round, so an interrupted session still leaves results:
//
//	perf/results/session.txt   every run, in Go's benchmark format, for "benchstat -col /broker"
//	perf/results/session.md    the medians, and the tables of README.md and docs/comparison.md
//	docs/nats.svg              a chart of the ratios
//
// # Processes
//
//	felixd                 (TLS on loopback, log in a temporary directory) <- client  <- perf/load
//	matrix serve-nats      (embedded nats-server, configured likewise)     <- nats.go <- perf/load
//	matrix serve-ceiling   (a minimal server on QUIC and TCP)              <- ceiling.go
//
// Each run starts and stops its own broker. In a round, every pair runs once on each side. The order
// of the sides rotates between rounds, so that changes in the machine's speed affect all sides
// alike. Round 0 is a warm-up. Package load provides the windows, schedules, clocks, counts and
// validity rules for all sides. A failed or invalid run is repeated at most three times; after that
// the pair keeps its earlier results and the report gives the reason.
//
// # How NATS is used
//
//   - A stream of 48 shards becomes 48 JetStream streams, or 48 core NATS subjects. A single
//     JetStream stream has one order and one lock, and would put NATS at a disadvantage.
//   - NATS has no batches. A batch becomes one publish per record into the buffer of nats.go, and
//     counts as acknowledged when all its records are.
//   - JetStream acknowledgements arrive through a handler, without a future per record. A single
//     publish in flight is a blocking call. Both are the cheapest ways that nats.go offers.
//   - In-memory streams keep 65,536 records and 64 MiB each and evict the oldest first, like felix.
//   - Publishers use as many connections as the felix client over TCP: four per listening core.
//   - Requests go to a second client, which echoes them. nats.go handles them sequentially. felix is
//     measured both with one handler and with its default number of handlers.
//   - Each work queue consumer has explicit acks, its own connection and its own JetStream stream,
//     so that consumers do not contend for a lock. NATS syncs those files periodically, whereas
//     felix confirms an ack only after it is on disk.
//   - A cache is a key-value bucket, either in memory or in files with an fsync per write.
//   - Records are counted at the server, from the streams' last sequence numbers or, for core NATS,
//     from in_msgs.
//
// # Statistics
//
// A row shows the median of each side and the advantage of felix over TCP, its client's default,
// relative to NATS. If the Mann-Whitney U test, which benchstat also uses, finds no difference at
// the 5 % level, the row reads "not significant".
package main
